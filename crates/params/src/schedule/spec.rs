//! Parses the options of `--strategy scheduled:...` into a [`Schedule`], and resolves them into a [`Plan`]
//! for a given number of variables and lanes.

use crate::{Error, Result};
use std::fmt::{Display, Formatter};
use std::ops::Range;

/// The rule that selects the next variables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// All variables in every round.
    All,
    /// Variables in cyclic order.
    RoundRobin,
    /// Variables drawn uniformly at random in each round.
    Random,
    /// Variables drawn in proportion to the absolute value of their last change, plus a constant η.
    Priority,
    /// Like `Priority`, restricted to nearly uncorrelated variables.
    Dependency,
    /// Repeated sweeps over the variables that are nonzero or have changed, with occasional full sweeps.
    /// Restricted to nearly uncorrelated variables.
    WorkingSet,
}

impl Policy {
    /// All policies.
    pub const ALL: [Policy; 6] = [
        Policy::All,
        Policy::RoundRobin,
        Policy::Random,
        Policy::Priority,
        Policy::Dependency,
        Policy::WorkingSet,
    ];

    /// Returns the policy's name.
    pub fn name(self) -> &'static str {
        match self {
            Policy::All => "all",
            Policy::RoundRobin => "roundrobin",
            Policy::Random => "random",
            Policy::Priority => "priority",
            Policy::Dependency => "dependency",
            Policy::WorkingSet => "workingset",
        }
    }
}

/// Scheduling options, such as `POLICY,want=32,depth=1,shards=1,theta=0.1,eta=0.2`. Omitted options get
/// defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    /// The selection policy.
    pub policy: Option<Policy>,
    /// Variables per round.
    #[doc(alias = "picks_per_round")]
    pub want: Option<u32>,
    /// Number of rounds in flight.
    pub depth: Option<u32>,
    /// Number of schedulers, which each own a slice of the variables and take turns.
    pub shards: Option<u32>,
    /// The bound on the correlation of two variables in a round, in millionths.
    pub theta: Option<u32>,
    /// The constant η that is added to every priority, in millionths of the mean absolute change.
    pub eta: Option<u32>,
}

const MILLION: f64 = 1e6;

/// Maximum value of `want`.
const MAX_PICKS_PER_ROUND: u32 = 4096;

impl Schedule {
    /// Parses the text after `scheduled:`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with a message to append to the strategy's name.
    #[doc(hidden)]
    pub fn parse(text: &str) -> Result<Schedule> {
        let mut schedule = Schedule::default();
        for (index, part) in text.split(',').enumerate() {
            match part.split_once('=') {
                Some((key, value)) => schedule.set(key, value)?,
                None if index == 0 => schedule.policy = Some(parse_policy(part)?),
                None => {
                    return Err(Error::Usage(format!(
                        "\"{part}\"; the policy may be followed only by {OPTIONS}"
                    )));
                }
            }
        }
        Ok(schedule)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<()> {
        let reject = |allowed: &str| Error::Usage(format!("\"{key}={value}\"; {allowed}"));
        let integer = |allowed: Range<u32>, allowed_text: &str| {
            let number = value.parse().ok().filter(|number| allowed.contains(number));
            number.map(Some).ok_or_else(|| reject(allowed_text))
        };
        let real = |min: f64, allowed_text: &str| {
            let number = value.parse().ok().filter(|number: &f64| (min..=1.0).contains(number));
            number.map(|number| Some((number * MILLION).round() as u32)).ok_or_else(|| reject(allowed_text))
        };
        match key {
            "want" => {
                self.want = integer(
                    1..MAX_PICKS_PER_ROUND + 1,
                    "expected the number of variables per round, from 1 to 4096",
                )?
            }
            "depth" => self.depth = integer(1..17, "expected the number of rounds in flight, from 1 to 16")?,
            "shards" => self.shards = integer(1..65, "expected the number of variable slices, from 1 to 64")?,
            "theta" => {
                self.theta =
                    real(1e-6, "expected a correlation bound above 0 and at most 1; 1 disables the check")?
            }
            "eta" => self.eta = real(0.0, "expected a multiple of the mean change, from 0 to 1")?,
            _ => {
                let suggestion =
                    dunlin_text::humanize::did_you_mean(key, &["want", "depth", "shards", "theta", "eta"]);
                return Err(Error::Usage(format!("no option {key}{suggestion}; expected {OPTIONS}")));
            }
        }
        Ok(())
    }

    /// Returns the bound on the correlation within a round of parallel updates, or `None` if it is not checked.
    pub fn correlation_bound(&self) -> Option<f64> {
        let theta = match self.policy.unwrap_or(Policy::Dependency) {
            Policy::All => None,
            Policy::Dependency | Policy::WorkingSet => self.theta.or(Some(100_000)),
            _ => self.theta,
        };
        theta.map(|theta| f64::from(theta) / MILLION).filter(|theta| *theta < 1.0)
    }

    /// Resolves the options for `variables` variables and `lanes` lanes.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if there are too few variables.
    ///
    /// # Examples
    /// ```
    /// use dunlin_params::schedule::Schedule;
    /// let schedule = Schedule { want: Some(8), ..Schedule::default() };
    /// let plan = schedule.resolve(100, 2).unwrap();
    /// assert_eq!((plan.want, plan.candidates, plan.theta), (8, 12, Some(0.1)));
    /// assert_eq!(plan.clocks_per_epoch(), 14, "13 rounds of 8, and one that only checks the first candidates");
    /// assert_eq!(schedule.resolve(100, 1).unwrap().theta, None, "sequential updates need no check");
    /// ```
    pub fn resolve(&self, variables: usize, lanes: usize) -> Result<Plan> {
        let policy = self.policy.unwrap_or(Policy::Dependency);
        let (depth, shards) = (self.depth.unwrap_or(1) as usize, self.shards.unwrap_or(1) as usize);
        let shard_len = variables / shards;
        let is_serial = lanes == 1;
        if shard_len < depth + 1 || (policy == Policy::All && (depth > 1 || shards > 1)) {
            let reason = match policy {
                Policy::All => "updating all variables at once leaves none for a second round or shard",
                _ => "every shard needs more variables than there are rounds in flight",
            };
            return Err(Error::Usage(format!(
                "--strategy scheduled:{self}: {variables} variables, {shards} shards, depth {depth}; {reason}"
            )));
        }
        let theta = self.correlation_bound().filter(|_| !is_serial);
        let picks_per_round = match policy {
            Policy::All => variables,
            _ => (self.want.unwrap_or(32) as usize).min(shard_len / (depth + 1)),
        };
        let candidates = if theta.is_some() {
            (picks_per_round + picks_per_round / 2).min(shard_len / (depth + 1))
        } else {
            picks_per_round
        };
        let eta = f64::from(self.eta.unwrap_or(200_000)) / MILLION;
        let depth = if is_serial { 1 } else { depth };
        Ok(Plan { policy, variables, want: picks_per_round, candidates, depth, shards, theta, eta })
    }
}

const OPTIONS: &str = "want=, depth=, shards=, theta= and eta=, e.g. scheduled:dependency,want=32,theta=0.1";

fn parse_policy(name: &str) -> Result<Policy> {
    let names = Policy::ALL.map(Policy::name);
    let found = Policy::ALL.into_iter().find(|policy| policy.name() == name);
    found.ok_or_else(|| {
        let suggestion = dunlin_text::humanize::did_you_mean(name, &names);
        let names = names.join(", ");
        Error::Usage(format!(
            "no policy {name}{suggestion}; expected one of {names}, optionally followed by {OPTIONS}"
        ))
    })
}

impl Display for Schedule {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        let count = |key: &str, value: Option<u32>| value.map(|value| format!("{key}={value}"));
        let real = |key: &str, value: Option<u32>| {
            value.map(|value| format!("{key}={}", f64::from(value) / MILLION))
        };
        let parts = [
            self.policy.map(|policy| policy.name().to_string()),
            count("want", self.want),
            count("depth", self.depth),
            count("shards", self.shards),
            real("theta", self.theta),
            real("eta", self.eta),
        ];
        f.write_str(&parts.into_iter().flatten().collect::<Vec<_>>().join(","))
    }
}

/// A fully resolved [`Schedule`].
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The selection policy.
    pub policy: Policy,
    /// Number of variables.
    pub variables: usize,
    /// Maximum number of variables updated per round.
    #[doc(alias = "picks_per_round")]
    pub want: usize,
    /// Number of candidates drawn per round, some of which may be skipped.
    pub candidates: usize,
    /// Number of rounds in flight. A push may miss the changes of the previous depth − 1 rounds.
    pub depth: usize,
    /// Number of schedulers that take turns.
    pub shards: usize,
    /// The bound on the correlation of two variables in a round; `None` disables the check.
    pub theta: Option<f64>,
    /// The constant η that is added to every priority, as a multiple of the mean absolute change.
    pub eta: f64,
}

/// Maximum number of updating rounds before the pipeline drains and the run can stop; see
/// [`Plan::segment_clocks`].
const MAX_SEGMENT_ROUNDS: usize = 256;

impl Plan {
    /// Returns the number of segments per epoch, and of updating rounds per segment.
    fn segments(&self) -> (usize, usize) {
        let rounds = self.variables.div_ceil(self.want);
        let segments = rounds.div_ceil(MAX_SEGMENT_ROUNDS);
        (segments, rounds.div_ceil(segments))
    }

    /// Returns the number of clocks in a *segment*, the span between two points at which the pipeline is
    /// empty. If correlations are checked, the first clock updates nothing and only computes the correlations
    /// of the first candidates.
    pub fn segment_clocks(&self) -> usize {
        self.segments().1 + usize::from(self.theta.is_some())
    }

    /// Returns the number of clocks (rounds) per epoch. If every round is full, an epoch has at least as many
    /// updates as variables.
    pub fn clocks_per_epoch(&self) -> usize {
        self.segments().0 * self.segment_clocks()
    }

    /// Returns the variables of shard `shard`.
    pub fn slice(&self, shard: usize) -> Range<usize> {
        crate::placement::share(self.variables, self.shards, shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_covers_the_variables_or_is_rejected() {
        let plan = |text: &str, variables, lanes| Schedule::parse(text).unwrap().resolve(variables, lanes);
        for (text, variables) in
            [("dependency", 1), ("random,depth=4", 4), ("priority,shards=8", 15), ("all,depth=2", 9)]
        {
            let message = plan(text, variables, 2).unwrap_err().to_string();
            assert!(message.contains(&format!("{variables} variables")), "{message}");
        }
        for variables in 2..200 {
            for text in ["dependency", "random", "all", "workingset,depth=1,want=64"] {
                let plan = plan(text, variables, 3).unwrap();
                assert!(plan.want >= 1 && plan.candidates >= plan.want, "{text}, {variables}: {plan:?}");
                let (segments, rounds) = plan.segments();
                assert!(segments * rounds * plan.want >= variables && rounds <= MAX_SEGMENT_ROUNDS);
            }
        }
        assert_eq!(plan("random,want=1", 1000, 2).unwrap().clocks_per_epoch(), 1000);
        assert_eq!(plan("dependency,want=1", 1000, 2).unwrap().clocks_per_epoch(), 1004);
    }
}
