//! Names and parsing of synchronization strategies.

use crate::replica::{self, ReplicaSpec};
use crate::schedule::Schedule;
use crate::util::humanize::did_you_mean;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::{Display, Formatter};
use std::str::FromStr;

/// A family of synchronization strategies. Each model lists the families for which it is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StrategyKind {
    /// Parameter server in lockstep.
    Bsp,
    /// Parameter server with bounded staleness and pulls.
    Ssp,
    /// Parameter server with bounded staleness and eager pushes.
    Essp,
    /// Parameter server with unbounded staleness.
    Asp,
    /// One all-reduce per clock.
    AllReduce,
    /// Row blocks that rotate between lanes, synchronously or asynchronously.
    Rotation,
    /// Rounds that update variables chosen by a scheduler.
    Scheduled,
    /// Every lane has its own replica of the parameters, and the replicas are synchronized by local SGD,
    /// gossip or a similar algorithm.
    Replicas,
}

impl StrategyKind {
    /// Returns the family's name.
    pub fn name(self) -> &'static str {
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

    /// Returns a list of the family's strategies for use in messages.
    pub fn display_names(self) -> &'static str {
        match self {
            StrategyKind::Replicas => "allreduce:every, gossip, easgd, downpour, auto",
            kind => kind.name(),
        }
    }

    /// Returns one example of each strategy in the family, in `--strategy` syntax.
    pub fn examples(self) -> Vec<&'static str> {
        match self {
            StrategyKind::Rotation => vec!["rotation", "rotation:async"],
            StrategyKind::Replicas => crate::replica::spec::EXAMPLES.to_vec(),
            kind => vec![kind.name()],
        }
    }
}

/// The names of all strategies, without options.
const STRATEGY_NAMES: [&str; 11] = [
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

/// Default staleness bound of `ssp` and `essp`.
pub const DEFAULT_STALENESS: u64 = 4;

/// A synchronization strategy with its options, as given to `--strategy`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum StrategySpec {
    /// Parameter server in lockstep: a read at clock c includes exactly the updates of earlier clocks and the
    /// lane's own.
    Bsp,
    /// Parameter server with bounded staleness; stale rows are pulled.
    Ssp(Staleness),
    /// Like `Ssp`, but rows are pushed as soon as the slowest lane advances.
    Essp(Staleness),
    /// Parameter server with unbounded staleness.
    Asp,
    /// A replica on every worker, with one all-reduce per clock.
    AllReduce,
    /// Row blocks rotate between lanes in lockstep, and each is in one place at a time.
    Rotation,
    /// Rotation without barriers: row blocks move to whichever lane is ready.
    RotationAsync,
    /// Each round updates variables chosen by a scheduler, based on the sums of all lanes.
    Scheduled(Schedule),
    /// Every lane has its own parameters, which are synchronized by the given algorithm.
    Replicas(ReplicaSpec),
}

/// A staleness bound S: a read at clock c includes all updates of clocks before c − S.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Staleness {
    /// The bound for tables without their own.
    pub clocks: u64,
    /// Bounds of individual tables, by name.
    pub tables: BTreeMap<String, u64>,
}

impl Staleness {
    /// Returns the bound of the table `name`.
    pub fn for_table(&self, name: &str) -> u64 {
        self.tables.get(name).copied().unwrap_or(self.clocks)
    }
}

impl StrategySpec {
    /// Returns whether a read may lack updates of earlier clocks.
    pub fn is_stale(&self) -> bool {
        matches!(self, StrategySpec::Ssp(_) | StrategySpec::Essp(_) | StrategySpec::Asp)
    }

    /// Returns the largest staleness bound of any table, or `None` if it is unbounded.
    pub fn staleness(&self) -> Option<u64> {
        match self {
            StrategySpec::Ssp(staleness) | StrategySpec::Essp(staleness) => {
                staleness.tables.values().copied().chain([staleness.clocks]).max()
            }
            StrategySpec::Asp => None,
            _ => Some(0),
        }
    }

    /// Returns whether each lane runs its own optimizer, and the replicas are averaged without an outer optimizer.
    pub(crate) fn averages_replicas(&self) -> bool {
        match self {
            StrategySpec::Replicas(ReplicaSpec::Local { momentum, rate, .. }) => {
                (*momentum, *rate) == (0.0, 1.0)
            }
            StrategySpec::Replicas(spec) => !matches!(spec, ReplicaSpec::Backup { .. } | ReplicaSpec::Auto),
            _ => false,
        }
    }

    /// Returns whether row blocks rotate between lanes.
    pub fn rotates(&self) -> bool {
        self.kind() == StrategyKind::Rotation
    }

    /// Returns whether the strategy uses parameter-server shards, which may run on dedicated ranks.
    pub fn has_servers(&self) -> bool {
        matches!(self, StrategySpec::Bsp | StrategySpec::Ssp(_) | StrategySpec::Essp(_) | StrategySpec::Asp)
    }

    /// Returns whether runs with the same number of lanes are bitwise reproducible regardless of timing.
    pub fn is_reproducible(&self) -> bool {
        match self {
            StrategySpec::Replicas(spec) => spec.is_reproducible(),
            spec => !spec.is_stale() && *spec != StrategySpec::RotationAsync,
        }
    }

    /// Returns whether all lanes advance in lockstep, at least in some phases.
    pub(crate) fn is_lockstep(&self) -> bool {
        match self {
            StrategySpec::Replicas(spec) => spec.is_lockstep(),
            spec => spec.is_reproducible(),
        }
    }

    /// Returns whether replicas can exchange values in `format` under this strategy.
    pub fn supports(&self, format: crate::codec::quantization::Format) -> bool {
        !matches!(self, StrategySpec::Replicas(spec) if !spec.supports(format))
    }

    /// Returns the strategy's family.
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
        f.write_str(self.kind().name())?;
        if *self == StrategySpec::RotationAsync {
            return f.write_str(":async");
        }
        if let StrategySpec::Scheduled(schedule) = self {
            let is_default = *schedule == Schedule::default();
            return if is_default { Ok(()) } else { write!(f, ":{schedule}") };
        }
        let (StrategySpec::Ssp(staleness) | StrategySpec::Essp(staleness)) = self else { return Ok(()) };
        write!(f, ":{}", staleness.clocks)?;
        staleness.tables.iter().try_for_each(|(table, clocks)| write!(f, ",{table}={clocks}"))
    }
}

impl FromStr for StrategySpec {
    type Err = Error;

    /// Parses `bsp`, `ssp`, `ssp:S`, `ssp:S,TABLE=S,...`, the same for `essp`, `asp`, `allreduce`,
    /// `rotation`, `rotation:async`, `scheduled`, `scheduled:POLICY,OPTION=X,...`, and the forms of
    /// [`ReplicaSpec::parse`].
    fn from_str(text: &str) -> Result<StrategySpec> {
        let (name, options) =
            text.split_once(':').map_or((text, None), |(name, options)| (name, Some(options)));
        let without_options = |spec| match options {
            None => Ok(spec),
            Some(options) => Err(Error::Usage(format!("strategy {text}: {name} takes no \":{options}\""))),
        };
        if let Some(spec) = ReplicaSpec::parse(name, options) {
            let invalid = |reason| Error::Usage(format!("strategy {text}: {reason}"));
            return spec.map(StrategySpec::Replicas).map_err(invalid);
        }
        match name {
            "bsp" => without_options(StrategySpec::Bsp),
            "asp" => without_options(StrategySpec::Asp),
            "allreduce" => without_options(StrategySpec::AllReduce),
            "rotation" => match options {
                None => Ok(StrategySpec::Rotation),
                Some("async") => Ok(StrategySpec::RotationAsync),
                Some(options) => Err(Error::Usage(format!(
                    "strategy {text}: rotation takes no \":{options}\"; expected rotation or rotation:async"
                ))),
            },
            "ssp" => parse_staleness(text, options).map(StrategySpec::Ssp),
            "essp" => parse_staleness(text, options).map(StrategySpec::Essp),
            "scheduled" => match options.map_or_else(|| Ok(Schedule::default()), Schedule::parse) {
                Ok(schedule) => Ok(StrategySpec::Scheduled(schedule)),
                Err(Error::Usage(reason)) => Err(Error::Usage(format!("strategy {text}: {reason}"))),
                Err(other) => Err(other),
            },
            _ => Err(Error::Usage(format!(
                "strategy {text}{}: expected bsp, ssp:S, essp:S, asp, allreduce, rotation, \
                 rotation:async or scheduled:POLICY (S = staleness in clocks, e.g. ssp:4); neural \
                 networks also support {}",
                did_you_mean(name, &STRATEGY_NAMES),
                replica::spec::ALLOWED
            ))),
        }
    }
}

fn parse_staleness(text: &str, options: Option<&str>) -> Result<Staleness> {
    let parse_clocks = |part: &str| {
        let allowed = "staleness must be an integer from 0 to 1000000 clocks, e.g. ssp:4 or ssp:4,totals=0";
        let clocks = part.parse().ok().filter(|clocks| *clocks <= 1_000_000);
        clocks.ok_or_else(|| Error::Usage(format!("strategy {text}: \"{part}\"; {allowed}")))
    };
    let mut staleness = Staleness { clocks: DEFAULT_STALENESS, tables: BTreeMap::new() };
    for part in options.iter().flat_map(|options| options.split(',')) {
        match part.split_once('=') {
            Some((table, clocks)) => drop(staleness.tables.insert(table.into(), parse_clocks(clocks)?)),
            None => staleness.clocks = parse_clocks(part)?,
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
    fn specs_round_trip_through_text() {
        for text in
            ["bsp", "ssp:4", "essp:0", "asp", "allreduce", "rotation", "rotation:async", "ssp:4,totals=0"]
        {
            assert_eq!(text.parse::<StrategySpec>().unwrap().to_string(), text);
        }
        assert_eq!("ssp".parse::<StrategySpec>().unwrap().to_string(), "ssp:4");
    }

    #[test]
    fn invalid_specs_list_the_allowed_values() {
        let message = |text: &str| text.parse::<StrategySpec>().unwrap_err().to_string();
        assert!(message("bps").contains("expected bsp, ssp:S"));
        assert!(message("bsp:3").contains("bsp takes no \":3\""));
        assert!(message("rotation:sync").contains("expected rotation or rotation:async"));
        assert!(message("ssp:-1").contains("\"-1\"; staleness must be an integer"));
        assert!(message("ssp:x=").contains("\"\"; staleness must be"));
        assert!(message("ssp:1000001").contains("from 0 to 1000000"));
        assert!("ssp:1000000".parse::<StrategySpec>().is_ok());
    }

    #[test]
    fn schedules_round_trip_through_text() {
        for text in [
            "scheduled",
            "scheduled:all",
            "scheduled:want=8",
            "scheduled:dependency,want=32,depth=2,shards=2,theta=0.1,eta=0.05",
            "scheduled:workingset,theta=0.25",
        ] {
            assert_eq!(text.parse::<StrategySpec>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_schedules_list_the_allowed_values() {
        let message = |text: &str| text.parse::<StrategySpec>().unwrap_err().to_string();
        assert!(
            message("scheduled:prority").contains("did you mean priority?"),
            "{}",
            message("scheduled:prority")
        );
        assert!(message("schedule").contains("did you mean scheduled?"));
        assert!(message("scheduled:random,wnat=3").contains("did you mean want?"));
        assert!(
            message("scheduled:random,want=0")
                .contains("\"want=0\"; expected the number of variables per round, from 1 to 4096")
        );
        assert!(message("scheduled:random,theta=2").contains("1 disables the check"));
        assert!(message("scheduled:random,depth=x").contains("from 1 to 16"));
        assert!(message("scheduled:random,priority").contains("may be followed only by want="));
        assert!(message("scheduled:").contains("no policy"));
        assert!(message("scheduled:eta=nan").contains("from 0 to 1"));
    }
}
