//! Parses and prints the `--strategy` values that select a replica algorithm, such as `gossip` or `easgd:4`.

use super::gossip::{Gossip, Graph, Pairs};
use super::{AllReduce, ReplicaSync, auto::Auto, downpour::Downpour, easgd::Easgd, local_sgd::LocalSgd};
use crate::codec::quantization::Format;
use std::fmt::{Display, Formatter};

/// A strategy under which every lane has its own parameters.
#[derive(Clone, Debug, PartialEq)]
pub enum ReplicaSpec {
    /// Local SGD: independent steps, followed by averaging or an outer optimizer step.
    Local {
        /// Steps between averaging rounds.
        every: u64,
        /// Momentum of the outer step; 0 for none.
        momentum: f32,
        /// Learning rate of the outer step; 1 for plain averaging.
        rate: f32,
    },
    /// All-reduce that does not wait for the slowest workers of a step.
    Backup {
        /// Number of workers that a step does not wait for.
        count: usize,
    },
    /// Push-sum gossip.
    Gossip {
        /// Steps between messages.
        every: u64,
        /// The peer selection rule.
        graph: Graph,
    },
    /// Symmetric gossip, in which random pairs average their parameters.
    Pairs {
        /// Steps between exchanges.
        every: u64,
    },
    /// Elastic averaging SGD.
    Elastic {
        /// Steps between exchanges with the center.
        every: u64,
    },
    /// An asynchronous parameter server.
    Downpour,
    /// Lockstep at first, then as little synchronization as is worthwhile.
    Auto,
}

/// Parsing never produces a NaN momentum or rate.
impl Eq for ReplicaSpec {}

/// The list of replica strategies, for error messages.
pub const ALLOWED: &str = "allreduce:every=T, local:T, diloco:T, allreduce:backup=B, gossip, gossip:exponential, gossip:pairs, easgd:T, downpour and auto";

/// One example of each replica strategy.
pub const EXAMPLES: &[&str] =
    &["allreduce:every=8", "allreduce:backup=1", "gossip", "easgd:4", "downpour", "auto"];

/// Default steps between exchanges. More frequent exchanges cost more than they gain, and on slow networks
/// they also reduce accuracy.
const DEFAULT_INTERVAL: u64 = 4;
/// Default momentum and rate of the outer step. With these values, local SGD with `adamw` reaches the same
/// quality as an all-reduce in every step. Plain averaging does worse.
pub(super) const DEFAULT_OUTER_STEP: [f32; 2] = [0.9, 0.7];
/// Maximum number of steps between exchanges.
const MAX_INTERVAL: u64 = 1_000_000;

impl ReplicaSpec {
    /// Parses a strategy's `name` and the `options` that follow its colon. Returns `None` if it is not a
    /// replica strategy.
    ///
    /// # Errors
    /// The inner error describes the problem and the allowed values.
    pub fn parse(name: &str, options: Option<&str>) -> Option<Result<ReplicaSpec, String>> {
        let spec = match (name, options) {
            ("allreduce", None) => return None,
            ("allreduce", Some(options)) => match options.strip_prefix("backup=") {
                Some(count) => parse_backup(count),
                None => parse_local_sgd(options),
            },
            ("diloco", options) => parse_local_sgd(&format!("every={}", options.unwrap_or_default())),
            ("local", options) => parse_interval(options.unwrap_or_default())
                .map(|every| ReplicaSpec::Local { every, momentum: 0.0, rate: 1.0 }),
            ("gossip", options) => parse_gossip(options.unwrap_or_default()),
            ("easgd", options) => match options {
                None => Ok(ReplicaSpec::Elastic { every: DEFAULT_INTERVAL }),
                Some(options) => parse_interval(options.trim_start_matches("every="))
                    .map(|every| ReplicaSpec::Elastic { every }),
            },
            ("auto", None) => Ok(ReplicaSpec::Auto),
            ("auto", Some(options)) => Err(format!("auto takes no \":{options}\"")),
            ("downpour", None) => Ok(ReplicaSpec::Downpour),
            ("downpour", Some(options)) => Err(format!("downpour takes no \":{options}\"")),
            _ => return None,
        };
        Some(spec)
    }

    /// Returns whether the strategy supports `format`. `top` is unsuitable for strategies that send
    /// parameters rather than differences.
    pub fn supports(&self, format: Format) -> bool {
        match self {
            ReplicaSpec::Local { .. } | ReplicaSpec::Backup { .. } => true,
            ReplicaSpec::Auto => format == Format::F32,
            _ => format != Format::Top,
        }
    }

    /// Returns whether results are reproducible regardless of timing.
    pub fn is_reproducible(&self) -> bool {
        matches!(self, ReplicaSpec::Local { .. } | ReplicaSpec::Pairs { .. })
    }

    /// Returns whether a lane can advance without waiting for others.
    pub fn is_asynchronous(&self) -> bool {
        !self.is_reproducible() && self.backup().is_none()
    }

    /// Returns the number of workers that a step does not wait for, under `allreduce:backup`.
    pub fn backup(&self) -> Option<usize> {
        match self {
            ReplicaSpec::Backup { count } => Some(*count),
            _ => None,
        }
    }

    /// Returns whether all lanes advance in lockstep, at least in some phases.
    pub fn is_lockstep(&self) -> bool {
        !self.is_asynchronous() || *self == ReplicaSpec::Auto
    }

    /// Creates the synchronization algorithm.
    pub fn build(&self) -> Box<dyn ReplicaSync> {
        match *self {
            ReplicaSpec::Local { every, momentum, rate } => {
                Box::new(LocalSgd { every, momentum, rate, ways: Vec::new() })
            }
            ReplicaSpec::Backup { .. } => Box::new(AllReduce),
            ReplicaSpec::Gossip { every, graph } => Box::new(Gossip { every, graph }),
            ReplicaSpec::Pairs { every } => Box::new(Pairs { every }),
            ReplicaSpec::Elastic { every } => Box::new(Easgd { every, asked: Vec::new() }),
            ReplicaSpec::Downpour => Box::new(Downpour::default()),
            ReplicaSpec::Auto => Box::new(Auto::default()),
        }
    }
}

fn parse_interval(text: &str) -> Result<u64, String> {
    let steps = text.parse().ok().filter(|steps| (1..=MAX_INTERVAL).contains(steps));
    steps.ok_or_else(|| format!("\"{text}\"; expected a number of steps from 1 to {MAX_INTERVAL}"))
}

fn parse_backup(text: &str) -> Result<ReplicaSpec, String> {
    let count = text.parse().ok().filter(|count| *count > 0);
    let invalid = || {
        format!(
            "\"backup={text}\"; expected the number of workers that a step does not wait for, at least \
             1, and no other options, as in allreduce:backup=1"
        )
    };
    count.map(|count| ReplicaSpec::Backup { count }).ok_or_else(invalid)
}

/// Parses the comma-separated options `every=T`, `momentum=M` and `rate=R`.
fn parse_local_sgd(text: &str) -> Result<ReplicaSpec, String> {
    let (mut every, mut momentum, mut rate) = (8, DEFAULT_OUTER_STEP[0], DEFAULT_OUTER_STEP[1]);
    for part in text.split(',') {
        let number = |value: &str, max: f32| {
            let number = value.parse().ok().filter(|number: &f32| (0.0..=max).contains(number));
            number.ok_or_else(|| format!("\"{part}\"; expected a number from 0 to {max}"))
        };
        match part.split_once('=') {
            Some(("every", value)) => every = parse_interval(value)?,
            None if part.parse::<u64>().is_ok() => every = parse_interval(part)?,
            Some(("momentum", value)) => momentum = number(value, 0.999)?,
            Some(("rate", value)) => rate = number(value, 10.0)?,
            _ => {
                return Err(format!(
                    "\"{part}\"; allreduce accepts every=T, momentum=M and rate=R, as in \
                     allreduce:every=50,momentum=0,rate=1, or backup=B"
                ));
            }
        }
    }
    Ok(ReplicaSpec::Local { every, momentum, rate })
}

/// Parses the comma-separated options `exponential`, `pairs` and `every=T`.
fn parse_gossip(text: &str) -> Result<ReplicaSpec, String> {
    let (mut every, mut graph, mut pairs) = (DEFAULT_INTERVAL, Graph::Uniform, false);
    for part in text.split(',').filter(|part| !part.is_empty()) {
        match part.split_once('=') {
            None if part == "pairs" => pairs = true,
            None if part == "exponential" => graph = Graph::Exponential,
            Some(("every", value)) => every = parse_interval(value)?,
            _ => {
                return Err(format!(
                    "\"{part}\"; gossip accepts pairs, exponential and every=T, as in \
                     gossip:pairs,every=2"
                ));
            }
        }
    }
    match pairs {
        true if graph == Graph::Exponential => {
            Err("pairs are chosen at random and cannot be combined with exponential".into())
        }
        true => Ok(ReplicaSpec::Pairs { every }),
        false => Ok(ReplicaSpec::Gossip { every, graph }),
    }
}

impl Display for ReplicaSpec {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        let (name, every) = match self {
            ReplicaSpec::Local { every, momentum, rate } => {
                write!(f, "allreduce:every={every}")?;
                let has_default_outer_step = [*momentum, *rate] == DEFAULT_OUTER_STEP;
                return if has_default_outer_step {
                    Ok(())
                } else {
                    write!(f, ",momentum={momentum},rate={rate}")
                };
            }
            ReplicaSpec::Backup { count } => return write!(f, "allreduce:backup={count}"),
            ReplicaSpec::Elastic { every } => return write!(f, "easgd:{every}"),
            ReplicaSpec::Downpour => return f.write_str("downpour"),
            ReplicaSpec::Auto => return f.write_str("auto"),
            ReplicaSpec::Gossip { every, graph: Graph::Uniform } => ("", every),
            ReplicaSpec::Gossip { every, graph: Graph::Exponential } => ("exponential", every),
            ReplicaSpec::Pairs { every } => ("pairs", every),
        };
        let every = if *every == DEFAULT_INTERVAL { String::new() } else { format!("every={every}") };
        let options_text: Vec<&str> = [name, &every].into_iter().filter(|name| !name.is_empty()).collect();
        f.write_str("gossip")?;
        if options_text.is_empty() { Ok(()) } else { write!(f, ":{}", options_text.join(",")) }
    }
}

// Aliases for the names of earlier releases.
#[doc(hidden)]
pub use self::EXAMPLES as WORDS;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specs_round_trip_or_are_rejected() {
        let parse = |text: &str| {
            let (name, options) =
                text.split_once(':').map_or((text, None), |(name, options)| (name, Some(options)));
            ReplicaSpec::parse(name, options)
        };
        for text in EXAMPLES.iter().copied().chain([
            "allreduce:every=50,momentum=0,rate=1",
            "gossip:exponential",
            "gossip:pairs,every=3",
            "gossip:every=2",
        ]) {
            assert_eq!(parse(text).unwrap().unwrap().to_string(), text);
        }
        assert_eq!(parse("easgd").unwrap().unwrap().to_string(), "easgd:4");
        assert!(parse("allreduce").is_none() && parse("bsp").is_none());
        for text in [
            "allreduce:x",
            "gossip:ring",
            "gossip:pairs,exponential",
            "easgd:0",
            "downpour:3",
            "allreduce:every=",
            "allreduce:backup=0",
        ] {
            assert!(parse(text).unwrap().is_err(), "{text}");
        }
    }
}
