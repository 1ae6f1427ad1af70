//! Strategies as models and users name them.

use crate::replica::{self, ReplicaSpec};
use crate::schedule::Schedule;
use crate::util::humanize::did_you_mean;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::{Display, Formatter};
use std::str::FromStr;

/// How updates travel, as a model names it. Which of them its mathematics allows is the model's to say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StrategyKind {
    /// Parameter server, lock-step.
    Bsp,
    /// Parameter server, bounded staleness, pulled.
    Ssp,
    /// Parameter server, bounded staleness, pushed ahead of need.
    Essp,
    /// Parameter server, no bound.
    Asp,
    /// Replicas and an all-reduce a clock.
    AllReduce,
    /// Blocks of rows that go round the lanes, in lock-step or not.
    Rotation,
    /// Some variables a round, chosen by a scheduler.
    Scheduled,
    /// Parameters of its own for every lane, which are averaged in one way or another.
    Replicas,
}

impl StrategyKind {
    /// The word for it.
    pub fn word(self) -> &'static str {
        match self {
            StrategyKind::Bsp => "bsp",
            StrategyKind::Ssp => "ssp",
            StrategyKind::Essp => "essp",
            StrategyKind::Asp => "asp",
            StrategyKind::AllReduce => "allreduce",
            StrategyKind::Rotation => "rotation",
            StrategyKind::Scheduled => "scheduled",
            StrategyKind::Replicas => "gossip",
        }
    }

    /// All of this kind, in words.
    pub fn told(self) -> &'static str {
        match self {
            StrategyKind::Replicas => "allreduce:every, gossip, easgd, downpour, auto",
            kind => kind.word(),
        }
    }

    /// One strategy of each sort that there is of this kind, as users name them.
    pub fn words(self) -> Vec<&'static str> {
        match self {
            StrategyKind::Rotation => vec!["rotation", "rotation:async"],
            StrategyKind::Replicas => crate::replica::spec::WORDS.to_vec(),
            kind => vec![kind.word()],
        }
    }
}

/// The first words of all strategies.
const WORDS: [&str; 11] = [
    "bsp",
    "ssp",
    "essp",
    "asp",
    "allreduce",
    "rotation",
    "scheduled",
    "gossip",
    "easgd",
    "downpour",
    "auto",
];

/// Bound of `ssp` and `essp` if none is given.
pub const DEFAULT_STALENESS: u64 = 4;

/// A strategy, as a user names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum StrategySpec {
    /// Parameter server in lock-step: a read at clock c holds exactly all updates of clocks before c and the
    /// lane's own.
    Bsp,
    /// Parameter server with bounded staleness, rows pulled when they are too old.
    Ssp(Staleness),
    /// The same, rows pushed as soon as the slowest lane has moved on.
    Essp(Staleness),
    /// Parameter server without a bound.
    Asp,
    /// A replica on every worker and one all-reduce a clock.
    AllReduce,
    /// Blocks of rows go round the lanes in lock-step; each is in one place at any time.
    Rotation,
    /// The same without barriers: rows wander over the lanes as these are ready for them.
    RotationAsync,
    /// Some variables a round, chosen by a scheduler; the sums of all lanes decide what becomes of them.
    Scheduled(Schedule),
    /// Every lane has parameters of its own, and these are brought to agree.
    Replicas(ReplicaSpec),
}

/// How many clocks old a read may be: at least all updates of clocks before c − S are in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Staleness {
    /// S, for tables that have no bound of their own.
    pub clocks: u64,
    /// S of single tables, by name.
    pub tables: BTreeMap<String, u64>,
}

impl Staleness {
    /// S of the table called `name`.
    pub fn of(&self, name: &str) -> u64 {
        self.tables.get(name).copied().unwrap_or(self.clocks)
    }
}

impl StrategySpec {
    /// True if a read may lack updates of earlier clocks.
    pub fn is_stale(&self) -> bool {
        matches!(self, StrategySpec::Ssp(_) | StrategySpec::Essp(_) | StrategySpec::Asp)
    }

    /// How many clocks old a read may be, in the table that may be oldest; `None` if there is no bound.
    pub fn staleness(&self) -> Option<u64> {
        match self {
            StrategySpec::Ssp(staleness) | StrategySpec::Essp(staleness) => {
                staleness.tables.values().copied().chain([staleness.clocks]).max()
            }
            StrategySpec::Asp => None,
            _ => Some(0),
        }
    }

    /// True if blocks of rows go round the lanes.
    pub fn rotates(&self) -> bool {
        self.kind() == StrategyKind::Rotation
    }

    /// True if shards serve the tables, which ranks of their own may have.
    pub fn has_servers(&self) -> bool {
        matches!(self, StrategySpec::Bsp | StrategySpec::Ssp(_) | StrategySpec::Essp(_) | StrategySpec::Asp)
    }

    /// True if runs with the same lanes end in the same bits, whoever is quick.
    pub fn repeats(&self) -> bool {
        match self {
            StrategySpec::Replicas(spec) => spec.repeats(),
            spec => !spec.is_stale() && *spec != StrategySpec::RotationAsync,
        }
    }

    /// True if all lanes are at the same clock, or may come to be.
    pub(crate) fn keeps_step(&self) -> bool {
        match self {
            StrategySpec::Replicas(spec) => spec.keeps_step(),
            spec => spec.repeats(),
        }
    }

    /// True if numbers between replicas may travel in `format`.
    pub fn suits(&self, format: crate::codec::quantization::Format) -> bool {
        !matches!(self, StrategySpec::Replicas(spec) if !spec.suits(format))
    }

    /// Which kind it is, as models name it.
    pub fn kind(&self) -> StrategyKind {
        match self {
            StrategySpec::Bsp => StrategyKind::Bsp,
            StrategySpec::Ssp(_) => StrategyKind::Ssp,
            StrategySpec::Essp(_) => StrategyKind::Essp,
            StrategySpec::Asp => StrategyKind::Asp,
            StrategySpec::AllReduce => StrategyKind::AllReduce,
            StrategySpec::Rotation | StrategySpec::RotationAsync => StrategyKind::Rotation,
            StrategySpec::Scheduled(_) => StrategyKind::Scheduled,
            StrategySpec::Replicas(_) => StrategyKind::Replicas,
        }
    }
}

impl Display for StrategySpec {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        if let StrategySpec::Replicas(spec) = self {
            return spec.fmt(f);
        }
        f.write_str(self.kind().word())?;
        if *self == StrategySpec::RotationAsync {
            return f.write_str(":async");
        }
        if let StrategySpec::Scheduled(schedule) = self {
            let is_plain = *schedule == Schedule::default();
            return if is_plain { Ok(()) } else { write!(f, ":{schedule}") };
        }
        let (StrategySpec::Ssp(staleness) | StrategySpec::Essp(staleness)) = self else { return Ok(()) };
        write!(f, ":{}", staleness.clocks)?;
        staleness.tables.iter().try_for_each(|(table, clocks)| write!(f, ",{table}={clocks}"))
    }
}

impl FromStr for StrategySpec {
    type Err = Error;

    /// `bsp`, `ssp`, `ssp:S`, `ssp:S,TABLE=S,...`, `essp...` likewise, `asp`, `allreduce`, `rotation`,
    /// `rotation:async`, `scheduled`, `scheduled:POLICY,OPTION=X,...`; those of [`ReplicaSpec::parse`].
    fn from_str(text: &str) -> Result<StrategySpec> {
        let (word, rest) = text.split_once(':').map_or((text, None), |(word, rest)| (word, Some(rest)));
        let plain = |spec| match rest {
            None => Ok(spec),
            Some(rest) => Err(Error::Usage(format!("strategy {text}: {word} takes no \":{rest}\""))),
        };
        if let Some(spec) = ReplicaSpec::parse(word, rest) {
            let wrong = |why| Error::Usage(format!("strategy {text}: {why}"));
            return spec.map(StrategySpec::Replicas).map_err(wrong);
        }
        match word {
            "bsp" => plain(StrategySpec::Bsp),
            "asp" => plain(StrategySpec::Asp),
            "allreduce" => plain(StrategySpec::AllReduce),
            "rotation" => match rest {
                None => Ok(StrategySpec::Rotation),
                Some("async") => Ok(StrategySpec::RotationAsync),
                Some(rest) => Err(Error::Usage(format!(
                    "strategy {text}: rotation takes no \":{rest}\"; there is rotation and rotation:async"
                ))),
            },
            "ssp" => parse_staleness(text, rest).map(StrategySpec::Ssp),
            "essp" => parse_staleness(text, rest).map(StrategySpec::Essp),
            "scheduled" => match rest.map_or_else(|| Ok(Schedule::default()), Schedule::parse) {
                Ok(schedule) => Ok(StrategySpec::Scheduled(schedule)),
                Err(Error::Usage(why)) => Err(Error::Usage(format!("strategy {text}: {why}"))),
                Err(other) => Err(other),
            },
            _ => Err(Error::Usage(format!(
                "strategy {text}{}: there is bsp, ssp:S, essp:S, asp, allreduce, rotation, rotation:async and scheduled:POLICY (S = clocks of staleness, e.g. ssp:4); and for \
                 networks {}",
                did_you_mean(word, &WORDS),
                replica::spec::ALLOWED
            ))),
        }
    }
}

fn parse_staleness(text: &str, rest: Option<&str>) -> Result<Staleness> {
    let number = |part: &str| {
        let allowed =
            "a staleness is a whole number of clocks from 0 to 1000000, e.g. ssp:4 or ssp:4,totals=0";
        let clocks = part.parse().ok().filter(|clocks| *clocks <= 1_000_000);
        clocks.ok_or_else(|| Error::Usage(format!("strategy {text}: \"{part}\"; {allowed}")))
    };
    let mut staleness = Staleness { clocks: DEFAULT_STALENESS, tables: BTreeMap::new() };
    for part in rest.iter().flat_map(|rest| rest.split(',')) {
        match part.split_once('=') {
            Some((table, clocks)) => drop(staleness.tables.insert(table.into(), number(clocks)?)),
            None => staleness.clocks = number(part)?,
        }
    }
    Ok(staleness)
}

impl TryFrom<String> for StrategySpec {
    type Error = Error;
    fn try_from(text: String) -> Result<StrategySpec> {
        text.parse()
    }
}

impl From<StrategySpec> for String {
    fn from(spec: StrategySpec) -> String {
        spec.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_come_back_as_they_were_written() {
        for text in
            ["bsp", "ssp:4", "essp:0", "asp", "allreduce", "rotation", "rotation:async", "ssp:4,totals=0"]
        {
            assert_eq!(text.parse::<StrategySpec>().unwrap().to_string(), text);
        }
        assert_eq!("ssp".parse::<StrategySpec>().unwrap().to_string(), "ssp:4");
    }

    #[test]
    fn other_words_are_refused_with_what_is_allowed() {
        let message = |text: &str| text.parse::<StrategySpec>().unwrap_err().to_string();
        assert!(message("bps").contains("there is bsp, ssp:S"));
        assert!(message("bsp:3").contains("bsp takes no \":3\""));
        assert!(message("rotation:sync").contains("there is rotation and rotation:async"));
        assert!(message("ssp:-1").contains("\"-1\"; a staleness is a whole number"));
        assert!(message("ssp:x=").contains("\"\"; a staleness"));
        assert!(message("ssp:1000001").contains("from 0 to 1000000"));
        assert!("ssp:1000000".parse::<StrategySpec>().is_ok());
    }
}
