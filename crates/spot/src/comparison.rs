//! Compares policies on one trace, for `dunlin spot replay`.
//!
//! An [`Experiment`] describes the conditions. Running it gives a [`Comparison`], which holds each policy's
//! replay, the throughputs of the reference policies, and an [`Ablation`]. Names such as `dunlin`, `reactive`
//! and `ideal` are those of [`POLICIES`](crate::policy::POLICIES).

use crate::Result;
use crate::cost::CostModel;
use crate::market::{Market, PriceSeries};
use crate::objective::Objective;
use crate::policy::Notice;
use crate::replay::{Replay, ReplayOptions, Supply, replay, replay_with_options};
use crate::trace::generate::Bootstrap;
use crate::trace::{Availability, ZoneCounts};

/// The conditions under which policies are compared.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Experiment<'a> {
    /// The spot machines, before `supply` is applied.
    pub trace: &'a Availability,
    /// The model's profile and migration costs.
    pub costs: &'a CostModel,
    /// The preemption notice that the policies get.
    pub notice: Notice,
    /// The objective of the `dunlin` policy. Default: samples trained.
    pub objective: Objective,
    /// On-demand machines and boot time. Default: none.
    pub supply: Supply,
    /// Spot prices over time. Default: the profile's constant price.
    pub prices: Option<&'a PriceSeries>,
    /// The zones of the trace's machines, which are matched with the zones of `prices`. Default: unknown.
    pub zones: Option<&'a ZoneCounts>,
    /// Number of bootstrapped traces from which to estimate the probability of meeting a deadline. Default:
    /// 0.
    pub draws: u64,
}

/// The results of an [`Experiment`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Comparison {
    /// The usable machines, after applying [`Experiment::supply`].
    pub trace: Availability,
    /// The replay of each policy, in the order requested.
    pub replays: Vec<Replay>,
    /// For each replay, the fraction of bootstrapped traces on which its policy meets the deadline. `None`
    /// without a deadline or without draws.
    pub deadline_probabilities: Option<Vec<f64>>,
    /// The contribution of each technique. `None` unless the objective is samples, `reactive`,
    /// `reactive-live`, `dunlin` and `ideal` were all replayed, and `ideal` beats `reactive`.
    pub ablation: Option<Ablation>,
    references: References,
}

/// The throughputs that policies are compared with, in samples per second.
#[derive(Clone, Copy, Debug)]
struct References {
    ideal: f64,
    parcae: f64,
    parcae_truth: f64,
}

/// The throughput that each technique gains, as a fraction of the gap between `reactive` and `ideal`.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Ablation {
    /// The gain of `reactive-live` without a notice over `reactive`.
    pub live_migration: f64,
    /// The further gain of `reactive-live` from knowing an interval's preemptions and arrivals before it
    /// chooses the layout.
    pub notice: f64,
    /// The gain of `dunlin` over `reactive-live` when both have that knowledge.
    pub planning_with_notice: f64,
    /// The gain of `dunlin` over `reactive-live` when neither has a notice.
    pub planning_without_notice: f64,
}

impl<'a> Experiment<'a> {
    /// Creates an experiment with the default objective, supply and prices.
    pub fn new(trace: &'a Availability, costs: &'a CostModel, notice: Notice) -> Experiment<'a> {
        let (objective, supply) = Default::default();
        Experiment { trace, costs, notice, objective, supply, prices: None, zones: None, draws: 0 }
    }

    /// Replays each of `policies` and compares the results.
    ///
    /// # Errors
    /// Returns the errors of [`Market::new`] and [`replay_with_options`].
    pub fn run(&self, policies: &[&str]) -> Result<Comparison> {
        let market = self.market(self.trace, self.zones)?;
        let replay_policy = |policy: &&str| self.replay(policy, self.trace, market.as_ref());
        let replays = policies.iter().map(replay_policy).collect::<Result<Vec<_>>>()?;
        let deadline_probabilities = self.deadline_probabilities(policies)?;
        let trace = self.supply.usable(self.trace)?;
        let references = References::new(&trace, self.costs, &replays)?;
        let has_ablation = self.objective == Objective::Samples
            && Ablation::POLICIES.iter().all(|policy| policies.contains(policy));
        let ablation =
            if has_ablation { Ablation::new(&trace, self.costs, &replays, self.notice)? } else { None };
        Ok(Comparison { trace, replays, deadline_probabilities, ablation, references })
    }

    fn replay(&self, policy: &str, trace: &Availability, market: Option<&Market>) -> Result<Replay> {
        let options = ReplayOptions { objective: self.objective, supply: self.supply, market };
        replay_with_options(policy, trace, self.costs, self.notice, options)
    }

    /// Returns the market for `trace`, if there are prices.
    fn market(&self, trace: &Availability, zones: Option<&ZoneCounts>) -> Result<Option<Market>> {
        let dollars = self.costs.profile().dollars_per_hour;
        self.prices.map(|prices| Market::new(Some(prices), trace, zones, dollars, self.supply)).transpose()
    }

    fn deadline_probabilities(&self, policies: &[&str]) -> Result<Option<Vec<f64>>> {
        let Objective::Deadline { seconds, .. } = self.objective else { return Ok(None) };
        if self.draws == 0 {
            return Ok(None);
        }
        let intervals = (seconds * 1000.0 / self.trace.interval_ms as f64).ceil() as usize;
        let bootstrap = Bootstrap::fit(self.trace, self.trace.peak());
        let mut successes = vec![0u32; policies.len()];
        for seed in 0..self.draws {
            let trace = bootstrap.generate(intervals, seed);
            let market = self.market(&trace, None)?;
            for (policy, count) in policies.iter().zip(&mut successes) {
                let replay = self.replay(policy, &trace, market.as_ref())?;
                *count += u32::from(replay.finish.is_some_and(|outcome| outcome.seconds.is_some()));
            }
        }
        Ok(Some(successes.into_iter().map(|count| f64::from(count) / self.draws as f64).collect()))
    }
}

impl Comparison {
    /// Returns the throughput of `replay` as a fraction of the throughput of `ideal`, or 0 if that is 0.
    pub fn fraction_of_ideal(&self, replay: &Replay) -> f64 {
        let ideal = self.references.ideal;
        if ideal > 0.0 { replay.samples_per_second / ideal } else { 0.0 }
    }

    /// Returns how much of the gap between `parcae` and `parcae` with a perfect forecast `replay` closes: 0
    /// if it matches the former and 1 if it matches the latter. Returns `None` if the two are too close to
    /// compare.
    pub fn gap_closed(&self, replay: &Replay) -> Option<f64> {
        let References { parcae, parcae_truth, .. } = self.references;
        let gap = parcae_truth - parcae;
        (gap > 1e-6 * parcae_truth).then(|| (replay.samples_per_second - parcae) / gap)
    }
}

impl References {
    fn new(trace: &Availability, costs: &CostModel, replays: &[Replay]) -> Result<References> {
        // In its paper, Parcae plans an interval without knowing its preemptions, so `parcae` is replayed
        // again without a notice. The other references do not depend on the notice.
        Ok(References {
            ideal: throughput("ideal", trace, costs, Notice::None, replays)?,
            parcae: throughput("parcae", trace, costs, Notice::None, &[])?,
            parcae_truth: throughput("parcae-truth", trace, costs, Notice::None, replays)?,
        })
    }
}

impl Ablation {
    /// The policies that the ablation compares. Two of them are replayed again with a different notice.
    const POLICIES: [&str; 4] = ["reactive", "reactive-live", "dunlin", "ideal"];

    /// Computes the ablation, reusing `replays`, which were run with `notice`. Returns `None` if `ideal` is
    /// no better than `reactive`.
    fn new(
        trace: &Availability,
        costs: &CostModel,
        replays: &[Replay],
        notice: Notice,
    ) -> Result<Option<Ablation>> {
        let rate = |policy: &str, policy_notice: Notice| {
            throughput(
                policy,
                trace,
                costs,
                policy_notice,
                if policy_notice == notice { replays } else { &[] },
            )
        };
        // `reactive` and `ideal` always observe the current interval.
        let reactive = rate("reactive", notice)?;
        let gap = rate("ideal", notice)? - reactive;
        if gap <= 1e-6 * reactive || gap <= 0.0 {
            return Ok(None);
        }
        let live = rate("reactive-live", Notice::None)?;
        let live_with_notice = rate("reactive-live", Notice::AtEvent)?;
        let dunlin = rate("dunlin", Notice::None)?;
        let dunlin_with_notice = rate("dunlin", Notice::AtEvent)?;
        Ok(Some(Ablation {
            live_migration: (live - reactive) / gap,
            notice: (live_with_notice - live) / gap,
            planning_with_notice: (dunlin_with_notice - live_with_notice) / gap,
            planning_without_notice: (dunlin - live) / gap,
        }))
    }
}

/// Returns the throughput of `policy` under `notice`, reusing its result in `replays` if there is one.
fn throughput(
    policy: &str,
    trace: &Availability,
    costs: &CostModel,
    notice: Notice,
    replays: &[Replay],
) -> Result<f64> {
    match replays.iter().find(|replay| replay.policy == policy) {
        Some(cached) => Ok(cached.samples_per_second),
        None => Ok(replay(policy, trace, costs, notice)?.samples_per_second),
    }
}
