//! Strategies for replicas as users name them.

use super::gossip::{Gossip, Graph, Pairs};
use super::{Agree, AllReduce, auto::Auto, downpour::Downpour, easgd::Elastic, local_sgd::Local};
use crate::codec::quantization::Format;
use std::fmt::{Display, Formatter};

/// A strategy under which every lane has parameters of its own.
#[derive(Clone, Debug, PartialEq)]
pub enum ReplicaSpec {
    /// Alone for some steps, then the mean of all, or an outer step from there.
    Local {
        /// Steps from one meeting to the next.
        every: u64,
        /// Momentum of the outer step; 0 for none.
        momentum: f32,
        /// Its rate; 1 for none.
        rate: f32,
    },
    /// As under `allreduce`, but for the slowest workers of a step.
    Backup {
        /// How many of them are not waited for.
        count: usize,
    },
    /// Push-sum.
    Gossip {
        /// Steps from one letter to the next.
        every: u64,
        /// Whom lanes write to.
        graph: Graph,
    },
    /// Pairs that take their mean.
    Pairs {
        /// Steps from one meeting to the next.
        every: u64,
    },
    /// Elastic averaging.
    Elastic {
        /// Steps from one exchange with the centre to the next.
        every: u64,
    },
    /// An asynchronous parameter server.
    Downpour,
    /// In lock-step first, then as seldom as pays.
    Auto,
}

/// Momentum and rate are numbers.
impl Eq for ReplicaSpec {}

/// What there is, for messages.
pub const ALLOWED: &str = "allreduce:every=T, allreduce:backup=B, gossip, gossip:exponential, gossip:pairs, easgd:T, downpour and auto";

/// One of each, for whoever asks for all.
pub const WORDS: &[&str] =
    &["allreduce:every=8", "allreduce:backup=1", "gossip", "easgd:4", "downpour", "auto"];

/// Steps from one exchange to the next, where nobody says: oftener costs more than it gains, on slow networks also accuracy.
const OFTEN: u64 = 4;
/// Momentum and rate of the outer step, where nobody says: with adamw lanes learn as much so as in lock-step, and less without.
pub(super) const OUTER: [f32; 2] = [0.9, 0.7];
/// The most steps between two meetings.
const MOST: u64 = 1_000_000;

impl ReplicaSpec {
    /// What `word` and what stands after its colon name; `None` if `word` is another kind of strategy.
    ///
    /// # Errors
    /// What is wrong, and what is allowed.
    pub fn parse(word: &str, rest: Option<&str>) -> Option<Result<ReplicaSpec, String>> {
        let spec = match (word, rest) {
            ("allreduce", None) => return None,
            ("allreduce", Some(rest)) => match rest.strip_prefix("backup=") {
                Some(count) => backup(count),
                None => local(rest),
            },
            ("gossip", rest) => gossip(rest.unwrap_or_default()),
            ("easgd", rest) => match rest {
                None => Ok(ReplicaSpec::Elastic { every: OFTEN }),
                Some(rest) => {
                    steps(rest.trim_start_matches("every=")).map(|every| ReplicaSpec::Elastic { every })
                }
            },
            ("auto", None) => Ok(ReplicaSpec::Auto),
            ("auto", Some(rest)) => Err(format!("auto takes no \":{rest}\"")),
            ("downpour", None) => Ok(ReplicaSpec::Downpour),
            ("downpour", Some(rest)) => Err(format!("downpour takes no \":{rest}\"")),
            _ => return None,
        };
        Some(spec)
    }

    /// True if numbers may travel in `format`: of parameters as they are a hundredth would not do.
    pub fn suits(&self, format: Format) -> bool {
        match self {
            ReplicaSpec::Local { .. } | ReplicaSpec::Backup { .. } => true,
            ReplicaSpec::Auto => format == Format::F32,
            _ => format != Format::Top,
        }
    }

    /// True if what lanes learn does not depend on who is quick.
    pub fn repeats(&self) -> bool {
        matches!(self, ReplicaSpec::Local { .. } | ReplicaSpec::Pairs { .. })
    }

    /// True if a lane may go on whether others do or not.
    pub fn is_free(&self) -> bool {
        !self.repeats() && self.backup().is_none()
    }

    /// How many workers a step does not wait for, if all others are waited for.
    pub fn backup(&self) -> Option<usize> {
        match self {
            ReplicaSpec::Backup { count } => Some(*count),
            _ => None,
        }
    }

    /// True if all lanes do the same step at a time, or may come to.
    pub fn keeps_step(&self) -> bool {
        !self.is_free() || *self == ReplicaSpec::Auto
    }

    /// The strategy itself.
    pub fn agree(&self) -> Box<dyn Agree> {
        match *self {
            ReplicaSpec::Local { every, momentum, rate } => {
                Box::new(Local { every, momentum, rate, ways: Vec::new() })
            }
            ReplicaSpec::Backup { .. } => Box::new(AllReduce),
            ReplicaSpec::Gossip { every, graph } => Box::new(Gossip { every, graph }),
            ReplicaSpec::Pairs { every } => Box::new(Pairs { every }),
            ReplicaSpec::Elastic { every } => Box::new(Elastic { every, asked: Vec::new() }),
            ReplicaSpec::Downpour => Box::new(Downpour::default()),
            ReplicaSpec::Auto => Box::new(Auto::default()),
        }
    }
}

fn steps(text: &str) -> Result<u64, String> {
    let steps = text.parse().ok().filter(|steps| (1..=MOST).contains(steps));
    steps.ok_or_else(|| format!("\"{text}\"; a number of steps from 1 to {MOST}"))
}

fn backup(text: &str) -> Result<ReplicaSpec, String> {
    let count = text.parse().ok().filter(|count| *count > 0);
    let wrong = || {
        format!(
            "\"backup={text}\"; how many of the workers a step does not wait for, at least 1, and nothing beside it, as in allreduce:backup=1"
        )
    };
    count.map(|count| ReplicaSpec::Backup { count }).ok_or_else(wrong)
}

/// `every=T`, `momentum=M`, `rate=R`, with commas between.
fn local(text: &str) -> Result<ReplicaSpec, String> {
    let (mut every, mut momentum, mut rate) = (8, OUTER[0], OUTER[1]);
    for part in text.split(',') {
        let number = |value: &str, most: f32| {
            let number = value.parse().ok().filter(|number: &f32| (0.0..=most).contains(number));
            number.ok_or_else(|| format!("\"{part}\"; a number from 0 to {most}"))
        };
        match part.split_once('=') {
            Some(("every", value)) => every = steps(value)?,
            None if part.parse::<u64>().is_ok() => every = steps(part)?,
            Some(("momentum", value)) => momentum = number(value, 0.999)?,
            Some(("rate", value)) => rate = number(value, 10.0)?,
            _ => {
                return Err(format!(
                    "\"{part}\"; after allreduce: there is every=T, momentum=M and rate=R, as in \
                     allreduce:every=50,momentum=0,rate=1, or backup=B"
                ));
            }
        }
    }
    Ok(ReplicaSpec::Local { every, momentum, rate })
}

/// `exponential`, `pairs`, `every=T`, with commas between.
fn gossip(text: &str) -> Result<ReplicaSpec, String> {
    let (mut every, mut graph, mut pairs) = (OFTEN, Graph::Uniform, false);
    for part in text.split(',').filter(|part| !part.is_empty()) {
        match part.split_once('=') {
            None if part == "pairs" => pairs = true,
            None if part == "exponential" => graph = Graph::Exponential,
            Some(("every", value)) => every = steps(value)?,
            _ => {
                return Err(format!(
                    "\"{part}\"; after gossip: there is pairs, exponential and every=T, as in gossip:pairs,every=2"
                ));
            }
        }
    }
    match pairs {
        true if graph == Graph::Exponential => {
            Err("pairs are drawn by chance; exponential is for gossip without them".into())
        }
        true => Ok(ReplicaSpec::Pairs { every }),
        false => Ok(ReplicaSpec::Gossip { every, graph }),
    }
}

impl Display for ReplicaSpec {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        let (word, every) = match self {
            ReplicaSpec::Local { every, momentum, rate } => {
                write!(f, "allreduce:every={every}")?;
                let plain = [*momentum, *rate] == OUTER;
                return if plain { Ok(()) } else { write!(f, ",momentum={momentum},rate={rate}") };
            }
            ReplicaSpec::Backup { count } => return write!(f, "allreduce:backup={count}"),
            ReplicaSpec::Elastic { every } => return write!(f, "easgd:{every}"),
            ReplicaSpec::Downpour => return f.write_str("downpour"),
            ReplicaSpec::Auto => return f.write_str("auto"),
            ReplicaSpec::Gossip { every, graph: Graph::Uniform } => ("", every),
            ReplicaSpec::Gossip { every, graph: Graph::Exponential } => ("exponential", every),
            ReplicaSpec::Pairs { every } => ("pairs", every),
        };
        let every = if *every == OFTEN { String::new() } else { format!("every={every}") };
        let words: Vec<&str> = [word, &every].into_iter().filter(|word| !word.is_empty()).collect();
        f.write_str("gossip")?;
        if words.is_empty() { Ok(()) } else { write!(f, ":{}", words.join(",")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_come_back_as_they_were_written_or_are_refused() {
        let parse = |text: &str| {
            let (word, rest) = text.split_once(':').map_or((text, None), |(word, rest)| (word, Some(rest)));
            ReplicaSpec::parse(word, rest)
        };
        for text in WORDS.iter().copied().chain([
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
