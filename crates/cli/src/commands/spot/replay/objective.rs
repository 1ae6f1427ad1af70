//! The objective and price options of `dunlin spot replay`.

use dunlin::{Error, Result};
use dunlin_runtime::spot_inputs::{read_prices, spot_error};
use dunlin_spot::cost::CostModel;
use dunlin_spot::market::{Market, PriceSeries};
use dunlin_spot::objective::Objective;
use dunlin_spot::policy::Notice;
use dunlin_spot::profile::Profile;
use dunlin_spot::replay::{Replay, Supply, Terms, replay_on};
use dunlin_spot::trace::generate::Bootstrap;
use dunlin_spot::trace::{Availability, ByZone};

/// The maximum value of `--draws`.
const MAX_DRAWS: u64 = 10_000;

/// The objective and price flags.
#[derive(Debug, clap::Args)]
pub(super) struct ObjectiveArgs {
    /// Objective of the dunlin policy: samples, dollars (lowest cost per sample), dollars:WORTH (the value of
    /// a million samples) or deadline:SAMPLES@HOURS
    #[arg(long, default_value = "samples")]
    objective: String,
    /// Price history: CSV with the columns seconds (or date), zone and dollars_per_hour, or - for standard
    /// input
    #[arg(long, value_name = "FILE")]
    prices: Option<String>,
    /// With a deadline: estimate the probability of meeting it from this many traces resampled from the given
    /// one
    #[arg(long, value_name = "N", default_value_t = 0)]
    draws: u64,
}

/// The parsed objective and prices.
pub(super) struct ParsedObjective<'a> {
    args: &'a ObjectiveArgs,
    pub(super) objective: Objective,
    series: Option<PriceSeries>,
}

impl ObjectiveArgs {
    /// Returns the price file, if prices do not come from the profile.
    pub(super) fn prices(&self) -> Option<&str> {
        self.prices.as_deref()
    }

    /// Returns the objective as the user wrote it.
    pub(super) fn objective(&self) -> &str {
        &self.objective
    }

    /// Describes the non-default options for the table header.
    pub(super) fn summary(&self) -> String {
        let prices = self.prices.as_ref().map_or(String::new(), |file| format!(" · prices {file}"));
        let objective =
            if self.objective == "samples" { String::new() } else { format!(" · {}", self.objective) };
        prices + &objective
    }

    /// Returns the headers of the additional columns.
    pub(super) fn head(&self) -> &'static [&'static str] {
        match self.objective.split(':').next() {
            Some("dollars") => &["released", "$"],
            Some("deadline") => &["released", "done h", "$ so far", "chance"],
            _ => &[],
        }
    }

    /// Parses the objective and reads the prices.
    pub(super) fn read(&self) -> Result<ParsedObjective<'_>> {
        let objective = Objective::parse(&self.objective).map_err(spot_error)?;
        let is_deadline = matches!(objective, Objective::Deadline { .. });
        if self.draws > MAX_DRAWS || (self.draws > 0 && !is_deadline) {
            return Err(Error::Usage(format!(
                "invalid value '{}' for --draws: expected at most {MAX_DRAWS}, together with \
                 --objective deadline:SAMPLES@HOURS",
                self.draws
            )));
        }
        let series = self.prices.as_deref().map(read_prices).transpose()?;
        Ok(ParsedObjective { args: self, objective, series })
    }
}

impl ParsedObjective<'_> {
    /// Returns the market for a trace, if prices were given.
    pub(super) fn market(
        &self,
        profile: &Profile,
        trace: &Availability,
        zones: Option<&ByZone>,
        supply: Supply,
    ) -> Result<Option<Market>> {
        let Some(series) = &self.series else { return Ok(None) };
        Market::new(Some(series), trace, zones, profile.dollars_per_hour, supply)
            .map(Some)
            .map_err(spot_error)
    }

    /// Returns, for each policy, the fraction of resampled traces on which it meets the deadline. Returns
    /// `None` unless `--draws` is set.
    pub(super) fn chances(
        &self,
        policies: &[&str],
        trace: &Availability,
        costs: &CostModel,
        notice: Notice,
        supply: Supply,
    ) -> Result<Option<Vec<f64>>> {
        let Objective::Deadline { seconds, .. } = self.objective else { return Ok(None) };
        if self.args.draws == 0 {
            return Ok(None);
        }
        let intervals = (seconds * 1000.0 / trace.interval_ms as f64).ceil() as usize;
        let mut done = vec![0u32; policies.len()];
        for seed in 0..self.args.draws {
            let drawn = Bootstrap::fit(trace, trace.highest()).generate(intervals, seed);
            let market = self.market(costs.profile(), &drawn, None, supply)?;
            let terms = Terms { objective: self.objective, supply, market: market.as_ref() };
            for (policy, done) in policies.iter().zip(&mut done) {
                let replay = replay_on(policy, &drawn, costs, notice, terms).map_err(spot_error)?;
                *done += u32::from(replay.finish.is_some_and(|finish| finish.seconds.is_some()));
            }
        }
        Ok(Some(done.into_iter().map(|done| f64::from(done) / self.args.draws as f64).collect()))
    }

    /// Returns the additional cells, in the order of [`ObjectiveArgs::head`].
    pub(super) fn cells(&self, replay: &Replay, chance: Option<f64>) -> Vec<String> {
        let released = format!("{:.1}", replay.hours.released);
        match self.objective {
            Objective::Samples => Vec::new(),
            Objective::Dollars { .. } => vec![released, format!("{:.2}", replay.dollars)],
            Objective::Deadline { .. } => {
                let finish = replay.finish.as_ref();
                let done = finish.and_then(|finish| finish.seconds);
                vec![
                    released,
                    done.map_or("-".into(), |seconds| format!("{:.2}", seconds / 3600.0)),
                    finish.map_or("-".into(), |finish| format!("{:.2}", finish.dollars)),
                    chance
                        .or(finish.and_then(|finish| finish.chance))
                        .map_or("-".into(), |chance| format!("{chance:.3}")),
                ]
            }
        }
    }

    /// Returns the footnotes for the additional columns.
    pub(super) fn notes(&self) -> Vec<String> {
        let chance = if self.args.draws > 0 {
            format!("chance: fraction of {} resampled traces on which the deadline is met.", self.args.draws)
        } else {
            "chance: dunlin's estimate at its first decision; use --draws N to estimate it for all \
             policies."
                .into()
        };
        match self.objective {
            Objective::Samples => Vec::new(),
            Objective::Dollars { .. } => {
                vec!["Only dunlin optimizes cost and releases unused machines.".into()]
            }
            Objective::Deadline { samples, seconds } => vec![
                format!(
                    "done h: time to train {samples} samples, if within {} h. $ so far: cost until \
                     then, or until the deadline.",
                    seconds / 3600.0
                ),
                chance,
            ],
        }
    }
}
