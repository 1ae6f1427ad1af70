//! Checks that the options of a run are valid and consistent with each other.

use super::{Run, Slow};
use crate::algorithm::strategy_spec::{StrategyKind, StrategySpec};
use crate::util::humanize::parse_bytes;
use crate::{Error, Result};

/// Maximum number of epochs, chosen so that the clock count cannot overflow even with one clock per block.
const MAX_EPOCHS: usize = 1_000_000_000;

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
    /// Checks that the options are consistent, for data with `blocks` blocks.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with the invalid value and what is allowed.
    pub fn check(&self, blocks: usize) -> Result<()> {
        let invalid = |text: String| Err(Error::Usage(text));
        if self.workers == 0 || self.workers > 1000 {
            return invalid(format!("--workers {}: must be from 1 to 1000", self.workers));
        }
        if self.lanes < self.workers {
            let (lanes, workers) = (self.lanes, self.workers);
            return invalid(format!(
                "--lanes {lanes} for --workers {workers}: every worker needs at least one lane"
            ));
        }
        if self.lanes > blocks {
            let lanes = self.lanes;
            return invalid(format!(
                "--lanes {lanes}: the data has {blocks} blocks, and every lane needs at least one; use at most \
                 {blocks} lanes, or more --blocks if the data has enough rows or users"
            ));
        }
        if self.servers > 1000 {
            return invalid(format!("--servers {}: must be from 0 to 1000", self.servers));
        }
        self.out.as_deref().map_or(Ok(()), crate::util::location::reject_unsupported_url)?;
        self.check_strategy()?;
        self.check_validation()?;
        let counts = [
            ("--epochs", self.stop.epochs),
            ("--eval-every", self.eval_every),
            ("--checkpoint-epochs", self.checkpoint.epochs),
        ];
        if let Some((flag, count)) = counts.iter().find(|(_, count)| *count > MAX_EPOCHS) {
            return invalid(format!("{flag} {count}: must be at most {MAX_EPOCHS}"));
        }
        if self.clocks_per_epoch == Some(0) || self.eval_every == 0 {
            return invalid("--clocks-per-epoch and --eval-every: must be at least 1".into());
        }
        if let Some(slow) =
            self.slow.iter().find(|slow| matches!(slow, Slow::Rank { rank, .. } if *rank >= self.workers))
        {
            return invalid(format!(
                "--slow {slow}: no such worker; there are {}, numbered from 0",
                self.workers
            ));
        }
        if self.checkpoint_dir().is_none()
            && (self.checkpoint.epochs > 0 || self.checkpoint.seconds.is_some())
        {
            return invalid(
                "--checkpoint-epochs and --checkpoint-seconds: set --out to the run directory for the \
                 checkpoints"
                    .into(),
            );
        }
        if self.resume && self.checkpoint_dir().is_none() {
            return invalid("--resume: set --out to the run directory to resume".into());
        }
        Ok(())
    }

    /// Checks the options that depend on the strategy but not on the data.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with the invalid value and what is allowed.
    pub fn check_strategy(&self) -> Result<()> {
        let (servers, lanes, strategy) = (self.servers, self.lanes, &self.strategy);
        if servers > 0 && (lanes == 1 || !strategy.has_servers()) {
            return Err(Error::Usage(format!(
                "--servers {servers} with --lanes {lanes} and --strategy {strategy}: there is nothing \
                 to serve; servers need at least two lanes and bsp, ssp, essp or asp"
            )));
        }
        self.check_visit_log()?;
        self.check_transfer()?;
        self.check_bandwidth()?;
        if let (Some(clocks), StrategySpec::Scheduled(_)) = (self.clocks_per_epoch, strategy) {
            return Err(Error::Usage(format!(
                "--clocks-per-epoch {clocks} with --strategy {strategy}: an epoch consists of enough \
                 rounds to make one update per variable; use want= to set the number of variables per \
                 round"
            )));
        }
        match self.clocks_per_epoch.filter(|_| self.rotates()) {
            None => Ok(()),
            Some(clocks) if *strategy == StrategySpec::RotationAsync => Err(Error::Usage(format!(
                "--clocks-per-epoch {clocks} with --strategy rotation:async: an epoch is one visit of \
                 each row block to each lane; remove the option"
            ))),
            Some(clocks) => Err(Error::Usage(format!(
                "--clocks-per-epoch {clocks} with --strategy rotation: an epoch has R sub-steps, one \
                 for each of the R row blocks (with --lanes {lanes}, R is {} or, if the tables are \
                 large, a multiple of it); remove the option",
                2 * lanes
            ))),
        }
    }

    /// Checks `--log-order` and `--replay`, which apply only to `rotation:async`.
    fn check_visit_log(&self) -> Result<()> {
        let is_async = self.rotates() && self.strategy == StrategySpec::RotationAsync;
        let options = [("--log-order", &self.log_order), ("--replay", &self.replay)];
        for (flag, path) in
            options.into_iter().filter_map(|(flag, path)| Some((flag, path.as_ref()?.display())))
        {
            if !is_async {
                let (strategy, lanes) = (&self.strategy, self.lanes);
                return Err(Error::Usage(format!(
                    "{flag} {path} with --strategy {strategy} and --lanes {lanes}: the order of visits \
                     is always the same; this option needs rotation:async and at least two lanes"
                )));
            }
            if self.resume {
                return Err(Error::Usage(format!(
                    "{flag} {path} with --resume: a visit log covers a run from its start; remove one \
                     of the options, or start a new run in another --out"
                )));
            }
            if flag == "--replay" && self.workers > 1 {
                let (workers, lanes) = (self.workers, self.lanes);
                return Err(Error::Usage(format!(
                    "{flag} {path} with --workers {workers}: a replay runs on one worker; use --workers \
                     1 --lanes {lanes}"
                )));
            }
        }
        Ok(())
    }

    /// Checks that the strategy supports the requested quantization.
    fn check_transfer(&self) -> Result<()> {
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
            _ if !transfer.is_supported_by_servers() => {
                return Err(Error::Usage(format!(
                    "--compression {transfer} with --strategy {strategy}: expected f32, bf16 or f16"
                )));
            }
            StrategyKind::Bsp | StrategyKind::Ssp | StrategyKind::Essp | StrategyKind::Asp => return Ok(()),
        };
        Err(Error::Usage(format!(
            "--compression {transfer} with --lanes {lanes} and --strategy {strategy}: {reason}; quantization \
             needs at least two lanes and bsp, ssp, essp or asp"
        )))
    }

    /// Checks the format for a replica strategy, which sends a single array.
    fn check_replica_transfer(&self) -> Result<()> {
        let Run { transfer, strategy, .. } = self;
        let reason = match (transfer.tables.is_empty(), strategy.supports(transfer.format)) {
            (true, true) => return Ok(()),
            (true, false) => {
                "auto supports only f32; the other strategies also support bf16, f16 and int8; top \
                 needs allreduce or allreduce:every=T"
            }
            (false, _) => "replicas send a single array, so per-table formats are not supported",
        };
        Err(Error::Usage(format!("--compression {transfer} with --strategy {strategy}: {reason}")))
    }

    /// Checks that early updates are possible, which requires stale reads and another worker.
    fn check_bandwidth(&self) -> Result<()> {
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
