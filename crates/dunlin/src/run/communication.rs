//! Validation of `--transfer` and `--bandwidth`.

use super::Run;
use crate::algorithm::strategy_spec::StrategyKind;
use crate::util::humanize::parse_bytes;
use crate::{Error, Result};

/// Parses a bandwidth such as `50MB/s` into bytes per second.
///
/// # Errors
/// Returns [`Error::Usage`] with the allowed units.
pub fn parse_bandwidth(text: &str) -> Result<u64> {
    let bytes = text.trim().strip_suffix("/s").and_then(|size| parse_bytes("--bandwidth", size).ok());
    bytes.ok_or_else(|| {
        Error::Usage(format!(
            "--bandwidth {text}: expected a positive number and a unit per second, such as 50MB/s or \
             800kB/s (units: B, kB, MB, GB, KiB, MiB, GiB)"
        ))
    })
}

impl Run {
    /// Checks that the strategy supports the requested quantization.
    pub(super) fn check_transfer(&self) -> Result<()> {
        let Run { transfer, strategy, lanes, .. } = self;
        let reason = match strategy.kind() {
            _ if transfer.is_exact() => return Ok(()),
            _ if *lanes == 1 => "a single lane sends no updates",
            StrategyKind::Replicas => return self.check_replica_transfer(),
            StrategyKind::AllReduce => return Ok(()), // `Model::check_transfer` decides this case.
            StrategyKind::Rotation => {
                "rotation sends the rows themselves, so quantization errors could not be fed back"
            }
            StrategyKind::Scheduled => "the messages are f64 sums",
            _ if !transfer.suits_servers() => {
                return Err(Error::Usage(format!(
                    "--transfer {transfer} with --strategy {strategy}: expected f32, bf16 or f16"
                )));
            }
            StrategyKind::Bsp | StrategyKind::Ssp | StrategyKind::Essp | StrategyKind::Asp => return Ok(()),
        };
        Err(Error::Usage(format!(
            "--transfer {transfer} with --lanes {lanes} and --strategy {strategy}: {reason}; quantization \
             needs at least two lanes and bsp, ssp, essp or asp"
        )))
    }

    /// Checks the format for a replica strategy, which sends a single array.
    fn check_replica_transfer(&self) -> Result<()> {
        let Run { transfer, strategy, .. } = self;
        let reason = match (transfer.tables.is_empty(), strategy.suits(transfer.format)) {
            (true, true) => return Ok(()),
            (true, false) => {
                "auto supports only f32; the other strategies also support bf16, f16 and int8; top \
                 needs allreduce or allreduce:every=T"
            }
            (false, _) => "replicas send a single array, so per-table formats are not supported",
        };
        Err(Error::Usage(format!("--transfer {transfer} with --strategy {strategy}: {reason}")))
    }

    /// Checks that early updates are possible, which requires stale reads and another worker.
    pub(super) fn check_bandwidth(&self) -> Result<()> {
        let Some(bandwidth) = self.bandwidth else { return Ok(()) };
        let Run { strategy, workers, .. } = self;
        let reason = match strategy.kind() {
            StrategyKind::Bsp | StrategyKind::AllReduce => {
                "a read must contain exactly the updates of earlier clocks, so none may arrive early"
            }
            StrategyKind::Rotation | StrategyKind::Scheduled | StrategyKind::Replicas => {
                "this strategy has no updates to send early"
            }
            _ if *workers == 1 => "there is no other worker to send updates to",
            StrategyKind::Ssp | StrategyKind::Essp | StrategyKind::Asp => return Ok(()),
        };
        Err(Error::Usage(format!(
            "--bandwidth {bandwidth}B/s with --workers {workers} and --strategy {strategy}: {reason}; it \
             needs at least two workers and ssp, essp or asp"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bandwidths_are_parsed_or_rejected() {
        assert_eq!(parse_bandwidth("50MB/s").unwrap(), 50_000_000);
        assert_eq!(parse_bandwidth("1.5 KiB/s").unwrap(), 1536);
        for text in ["", "50MB", "50/s", "-1MB/s", "MB/s", "0B/s", "50MB/min"] {
            let error = parse_bandwidth(text).unwrap_err().to_string();
            assert!(error.contains("--bandwidth") && error.contains("50MB/s"), "{error}");
        }
    }

    #[test]
    fn bandwidth_is_rejected_without_early_updates() {
        let run = |strategy: &str, workers| {
            let strategy = strategy.parse().unwrap();
            Run { strategy, workers, lanes: 4, bandwidth: Some(1000), ..Run::default() }.check_strategy()
        };
        for strategy in ["ssp:2", "essp:1", "asp"] {
            assert!(run(strategy, 2).is_ok());
            assert!(run(strategy, 1).unwrap_err().to_string().contains("no other worker to send updates to"));
        }
        assert!(run("bsp", 2).unwrap_err().to_string().contains("none may arrive early"));
        assert!(run("rotation", 2).unwrap_err().to_string().contains("no updates to send early"));
    }
}
