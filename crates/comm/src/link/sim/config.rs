//! Simulator configuration: the network, stragglers, and parsers for their command-line options.

use super::faults::Fault;
use super::random::Rng;
use crate::{Error, Result, Time};

/// The configuration of a simulated cluster. Equal configurations produce identical runs.
#[derive(Clone, Debug, PartialEq)]
pub struct SimConfig {
    /// Number of ranks, from 1 to 4096. Each is a thread, and one runs at a time.
    pub ranks: usize,
    /// The seed for all random choices: delays, stragglers and the order of simultaneous events.
    pub seed: u64,
    /// The network model.
    pub network: Network,
    /// The ranks that compute slowly.
    pub stragglers: Stragglers,
    /// Relative jitter of compute times, from 0 to 1. The duration of each computation is multiplied by a
    /// uniform random factor within 1 ± jitter. Without jitter, all seeds would explore the same order of
    /// events.
    pub compute_jitter: f64,
    /// The faults to inject.
    pub faults: Vec<Fault>,
    /// Whether every delivery is written to [`super::Report::transcript`].
    pub record: bool,
}

impl SimConfig {
    /// Returns a fault-free cluster of `ranks` equally fast ranks on a 1 Gbit/s network with 100 µs latency.
    pub fn new(ranks: usize, seed: u64) -> SimConfig {
        SimConfig {
            ranks,
            seed,
            network: Network::default(),
            stragglers: Stragglers::None,
            compute_jitter: 0.02,
            faults: Vec::new(),
            record: false,
        }
    }

    /// Checks every field against its range.
    ///
    /// # Errors
    /// Returns [`Error::Launch`], naming the field and its allowed values.
    pub fn check(&self) -> Result<()> {
        if !(1..=4096).contains(&self.ranks) {
            return Err(config_error(format!(
                "invalid number of simulated ranks {}: expected 1 to 4096",
                self.ranks
            )));
        }
        if !(0.0..=1.0).contains(&self.compute_jitter) {
            return Err(config_error(format!(
                "invalid compute jitter {}: expected 0 to 1",
                self.compute_jitter
            )));
        }
        self.network.check()?;
        self.stragglers.check(self.ranks)?;
        self.faults.iter().try_for_each(|fault| fault.check(self.ranks))
    }
}

/// A network of full-duplex network interface cards (NICs), one per rank, connected by a non-blocking switch.
/// A NIC handles one frame at a time in each direction, so all peers of a rank share its bandwidth.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Network {
    /// Bandwidth of each NIC in each direction. Must be positive.
    pub bandwidth_bits_per_second: f64,
    /// Time for the first byte to travel from one NIC to another.
    pub latency_seconds: f64,
    /// Relative jitter: a frame takes latency · (1 + u · jitter), with u uniform in 0..1. Frames on one link
    /// stay in order.
    pub jitter: f64,
}

impl Default for Network {
    /// Returns a network with 1 Gbit/s of bandwidth, 100 µs of latency and 10% jitter.
    fn default() -> Network {
        Network { bandwidth_bits_per_second: 1e9, latency_seconds: 100e-6, jitter: 0.1 }
    }
}

impl Network {
    /// Parses a specification such as `1gbit,0.5ms`: a bandwidth per second (`kbit`, `mbit`, `gbit`), a
    /// latency (`s`, `ms`, `us`) and a jitter (`%` of the latency). Each may appear once, in any order;
    /// omitted values keep their defaults.
    ///
    /// # Errors
    /// Returns [`Error::Launch`], naming the invalid item and the expected syntax.
    ///
    /// # Examples
    /// ```
    /// use dunlin_comm::link::sim::Network;
    /// let network = Network::parse("10gbit,0.5ms,5%").unwrap();
    /// assert_eq!(network.bandwidth_bits_per_second, 1e10);
    /// assert_eq!(network.latency_seconds, 0.0005);
    /// assert_eq!(network.jitter, 0.05);
    /// ```
    pub fn parse(text: &str) -> Result<Network> {
        /// The suffix, the index into `values` and the scale of each unit. Longer suffixes come first,
        /// because `ms` ends in `s`.
        const UNITS: [(&str, usize, f64); 8] = [
            ("kbit", 0, 1e3),
            ("mbit", 0, 1e6),
            ("gbit", 0, 1e9),
            ("ms", 1, 1e-3),
            ("us", 1, 1e-6),
            ("µs", 1, 1e-6),
            ("s", 1, 1.0),
            ("%", 2, 0.01),
        ];
        const EXPECTED: &str = "expected a comma-separated bandwidth (1gbit), latency (0.5ms) and jitter (10%), each at most \
         once";
        let mut values = [None; 3];
        for item in text.split(',') {
            let item = item.trim();
            let invalid = |reason: &str| {
                config_error(format!("invalid network {text:?}: {item:?} {reason}; {EXPECTED}"))
            };
            let unit = UNITS
                .iter()
                .find_map(|(unit, field, scale)| Some((item.strip_suffix(unit)?.trim_end(), *field, *scale)));
            let (number, field, scale) = unit.ok_or_else(|| invalid("has no known unit"))?;
            let number: f64 = number.parse().map_err(|_| invalid("does not start with a number"))?;
            if values[field].replace(number * scale).is_some() {
                return Err(invalid("repeats an earlier setting"));
            }
        }
        let default = Network::default();
        let network = Network {
            bandwidth_bits_per_second: values[0].unwrap_or(default.bandwidth_bits_per_second),
            latency_seconds: values[1].unwrap_or(default.latency_seconds),
            jitter: values[2].unwrap_or(default.jitter),
        };
        network.check().map(|()| network)
    }

    fn check(&self) -> Result<()> {
        let Network { bandwidth_bits_per_second: bandwidth, latency_seconds: latency, jitter } = *self;
        if bandwidth.is_nan() || bandwidth <= 0.0 {
            return Err(config_error(format!(
                "invalid bandwidth {bandwidth} bit/s: expected a value above 0"
            )));
        }
        if !(0.0..=3600.0).contains(&latency) {
            return Err(config_error(format!("invalid latency {latency} s: expected 0 to 3600 s")));
        }
        if !(0.0..=100.0).contains(&jitter) {
            return Err(config_error(format!(
                "invalid jitter {jitter}: expected 0 to 100 times the latency"
            )));
        }
        Ok(())
    }
}

/// The straggler model. A factor of 5 makes a computation take five times as long.
#[derive(Clone, Debug, PartialEq)]
pub enum Stragglers {
    /// No stragglers.
    None,
    /// Ranks that are always slow, each with its factor.
    Fixed(Vec<(usize, f64)>),
    /// Any call of [`crate::Comm::pause`] on any rank may be slow.
    Random {
        /// The probability that a call is slow, from 0 to 1.
        probability: f64,
        /// How many times longer the call takes.
        factor: f64,
    },
    /// One slow rank at a time, drawn for each training clock. The simulator itself ignores this variant: the
    /// training loop draws the rank and charges it `factor` times the cost.
    Rotating {
        /// How many times longer the chosen rank computes.
        factor: f64,
    },
}

impl Stragglers {
    /// Parses `none`, `0.1:5x` (each call takes 5 times as long with probability 0.1), `rotating:4x` or
    /// `rank3:2x,rank5:10x`.
    ///
    /// # Errors
    /// Returns [`Error::Launch`], naming the invalid item and the expected syntax.
    ///
    /// # Examples
    /// ```
    /// use dunlin_comm::link::sim::Stragglers;
    /// assert_eq!(Stragglers::parse("0.1:5x").unwrap(), Stragglers::Random { probability: 0.1, factor: 5.0 });
    /// assert_eq!(Stragglers::parse("rank3:2x").unwrap(), Stragglers::Fixed(vec![(3, 2.0)]));
    /// ```
    pub fn parse(text: &str) -> Result<Stragglers> {
        const EXPECTED: &str =
            "expected none, 0.1:5x (probability:factor), rotating:4x or rank3:2x,rank5:10x";
        let invalid =
            |reason: String| config_error(format!("invalid stragglers {text:?}: {reason}; {EXPECTED}"));
        if text.trim() == "none" {
            return Ok(Stragglers::None);
        }
        let mut slow_ranks = Vec::new();
        let items: Vec<&str> = text.split(',').map(str::trim).collect();
        for item in &items {
            let (target, factor) =
                item.split_once(':').ok_or_else(|| invalid(format!("{item:?} has no colon")))?;
            let factor: f64 = (factor.strip_suffix('x').unwrap_or(factor).parse())
                .map_err(|_| invalid(format!("{factor:?} is not a factor")))?;
            let stragglers = match (target, target.strip_prefix("rank")) {
                (_, Some(rank)) => {
                    let rank = rank.parse().map_err(|_| invalid(format!("{target:?} is not a rank")))?;
                    slow_ranks.push((rank, factor));
                    continue;
                }
                ("rotating", _) => Stragglers::Rotating { factor },
                _ => {
                    let probability = target.parse();
                    let probability =
                        probability.map_err(|_| invalid(format!("{target:?} is not a probability")))?;
                    Stragglers::Random { probability, factor }
                }
            };
            if items.len() > 1 {
                return Err(invalid(format!(
                    "{item:?} must be used alone, because only ranks can be listed"
                )));
            }
            return stragglers.check(usize::MAX).map(|()| stragglers);
        }
        let stragglers = Stragglers::Fixed(slow_ranks);
        stragglers.check(usize::MAX).map(|()| stragglers)
    }

    fn check(&self, ranks: usize) -> Result<()> {
        let check_factor = |factor: f64| match factor > 0.0 && factor <= 1e6 {
            true => Ok(()),
            false => Err(config_error(format!(
                "invalid straggler factor {factor}: expected a value above 0 and at most 1e6"
            ))),
        };
        match self {
            Stragglers::None => Ok(()),
            Stragglers::Rotating { factor } => check_factor(*factor),
            Stragglers::Random { probability, factor } => match (0.0..=1.0).contains(probability) {
                true => check_factor(*factor),
                false => {
                    Err(config_error(format!("invalid straggler probability {probability}: expected 0 to 1")))
                }
            },
            Stragglers::Fixed(list) => list.iter().try_for_each(|(rank, factor)| match *rank < ranks {
                true => check_factor(*factor),
                false => {
                    Err(config_error(format!("invalid straggler rank {rank}: expected 0 to {}", ranks - 1)))
                }
            }),
        }
    }

    /// Returns the slowdown factor for the next computation of `rank`.
    pub(super) fn factor(&self, rank: usize, rng: &mut Rng) -> f64 {
        match self {
            Stragglers::None | Stragglers::Rotating { .. } => 1.0,
            Stragglers::Fixed(list) => {
                list.iter().filter(|(target, _)| *target == rank).map(|(_, factor)| factor).product()
            }
            Stragglers::Random { probability, factor } => match rng.uniform() < *probability {
                true => *factor,
                false => 1.0,
            },
        }
    }
}

pub(super) fn config_error(reason: String) -> Error {
    Error::Launch(reason)
}

/// Converts `seconds` to nanoseconds of virtual time, saturating at the ends of the range.
pub(super) fn nanos(seconds: f64) -> u64 {
    Time::from_seconds(seconds).0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message<T: std::fmt::Debug>(result: Result<T>) -> String {
        result.unwrap_err().to_string()
    }

    #[test]
    fn parses_network_specifications() {
        let parse = |text| Network::parse(text).unwrap();
        let network = parse("1gbit,0.5ms");
        assert_eq!((network.bandwidth_bits_per_second, network.latency_seconds), (1e9, 0.0005));
        assert_eq!(network.jitter, Network::default().jitter, "omitted values keep their defaults");
        assert_eq!(parse("20us, 100mbit").latency_seconds, 20.0 * 1e-6);
        assert_eq!(parse("2s").latency_seconds, 2.0);
        assert_eq!(parse("0%").jitter, 0.0);
    }

    #[test]
    fn network_errors_name_the_invalid_item() {
        for (text, item) in [
            ("1gbit,0.5parsec", "0.5parsec"),
            ("fast", "fast"),
            ("", "\"\""),
            ("xms", "xms"),
            ("1ms,2ms", "2ms"),
        ] {
            let error = message(Network::parse(text));
            assert!(error.contains(item) && error.contains("expected"), "{text}: {error}");
        }
        assert!(message(Network::parse("0gbit")).contains("above 0"));
        assert!(message(Network::parse("-1ms")).contains("0 to 3600"));
        assert!(message(Network::parse("nanms")).contains("NaN"));
    }

    #[test]
    fn parses_straggler_specifications() {
        let parse = |text| Stragglers::parse(text).unwrap();
        assert_eq!(parse("none"), Stragglers::None);
        assert_eq!(parse("0.1:5x"), Stragglers::Random { probability: 0.1, factor: 5.0 });
        assert_eq!(parse("rotating:4x"), Stragglers::Rotating { factor: 4.0 });
        assert_eq!(parse("rank3:2x, rank5:1.5"), Stragglers::Fixed(vec![(3, 2.0), (5, 1.5)]));
    }

    #[test]
    fn straggler_errors_name_the_invalid_item() {
        for (text, item) in [
            ("5x", "no colon"),
            ("0.1:fast", "fast"),
            ("often:5x", "often"),
            ("rank:5x", "not a rank"),
            ("0.1:5x,0.2:3x", "0.1:5x"),
            ("rank1:2x,rotating:3x", "rotating"),
            ("1.5:5x", "0 to 1"),
            ("0.5:0x", "above 0"),
        ] {
            let error = message(Stragglers::parse(text));
            assert!(error.contains(item) && error.contains("expected"), "{text}: {error}");
        }
    }

    #[test]
    fn every_field_is_checked() {
        let config = SimConfig::new(3, 1);
        config.check().unwrap();
        assert!(message(SimConfig::new(0, 1).check()).contains("4096"));
        let slow = SimConfig { stragglers: Stragglers::Fixed(vec![(3, 2.0)]), ..config.clone() };
        assert!(message(slow.check()).contains("expected 0 to 2"));
        let self_loop = Fault::Cut { a: 1, b: 1, at: Time(0) };
        assert!(SimConfig { faults: vec![self_loop], ..config }.check().is_err());
    }
}
