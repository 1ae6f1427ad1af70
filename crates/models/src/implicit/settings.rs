//! Settings of `implicit`, and warnings about them.

use dunlin::algorithm::Settings;
use dunlin::algorithm::warm_start::{Absent, WarmStartRules};
use dunlin::data::ReadOptions;
use dunlin::{Error, Result, Shape};
use serde::{Deserialize, Serialize};

/// The mean count, also after its multiplication by α, above which the automatic penalty is too weak.
const LARGE_MEAN_COUNT: f64 = 20.0;
/// The range of the automatic number of conjugate-gradient steps per epoch.
const MIN_AUTO_CG_STEPS: usize = 3;
const MAX_AUTO_CG_STEPS: usize = 32;
const MAX_CG_STEPS: usize = 1024;

/// Settings of [`Implicit`](super::Implicit).
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// Factors per user and item, 1 to 1024. Default 32.
    pub rank: usize,
    /// Confidence scale α: a count c has weight 1 + α c. Above 0. Default 1.
    pub alpha: f64,
    /// L2 penalty λ on the factors, at least 0; 0 chooses it from the data. Default 0.
    pub regularisation: f64,
    /// Length of the lists that the test metrics evaluate, 1 to 1000. Default 10.
    pub k: usize,
}

impl Default for Config {
    fn default() -> Config {
        Config { rank: 32, alpha: 1.0, regularisation: 0.0, k: 10 }
    }
}

impl Settings for Config {
    fn reading(&self, options: &mut ReadOptions) {
        options.deeds = true;
    }

    /// Estimates the work as `rank` products per count. Workers synchronize at least four times per epoch, and
    /// each repeats the per-item work.
    fn gains_from_workers(&self, shape: Option<&Shape>) -> bool {
        let is_large = |shape: &Shape| shape.entries * self.rank >= 50_000_000;
        shape.is_none_or(|shape| is_large(shape) && shape.entries >= shape.columns * self.rank)
    }
}

impl Config {
    fn check(&self) -> Result<()> {
        let usage = |text: String| Err(Error::Usage(format!("implicit: {text}")));
        if !(1..=1024).contains(&self.rank) {
            return usage(format!("rank = {}; it must be 1 to 1024", self.rank));
        }
        if !(1..=1000).contains(&self.k) {
            return usage(format!("k = {}; it must be 1 to 1000", self.k));
        }
        if !(self.alpha.is_finite() && self.alpha > 0.0) {
            return usage(format!("alpha = {}; it must be a finite number above 0", self.alpha));
        }
        if !(self.regularisation.is_finite() && self.regularisation >= 0.0) {
            let penalty = self.regularisation;
            return usage(format!("regularisation = {penalty}; it must be a finite number of at least 0"));
        }
        Ok(())
    }

    /// Returns the conjugate-gradient steps per epoch for pairs with this mean count.
    ///
    /// The condition number of a user's or item's system grows with the confidences, and the steps that
    /// solve it with the square root of the condition number.
    fn suitable_cg_steps(&self, mean_count: f64) -> usize {
        let mean_confidence = 1.0 + self.alpha * mean_count.max(0.0);
        ((mean_confidence.sqrt() - MIN_AUTO_CG_STEPS as f64) as usize)
            .clamp(MIN_AUTO_CG_STEPS, MAX_AUTO_CG_STEPS)
    }

    /// Returns a warning if repeated lines make the counts so large that they need over twice the `cg_steps`.
    pub(super) fn cg_steps_warning(&self, mean_count: f64, cg_steps: usize) -> Option<String> {
        let suitable = self.suitable_cg_steps(mean_count);
        (suitable > 2 * cg_steps).then(|| {
            format!(
                "the mean count of a pair is {mean_count:.0}, which {cg_steps} conjugate gradient steps per epoch fit \
                 slowly; set cg_steps={suitable}"
            )
        })
    }

    /// Returns a warning if the counts are far larger than the automatic penalty assumes, as play counts are.
    pub(super) fn confidence_warning(&self, mean_count: f64) -> Option<String> {
        let is_large = self.alpha.min(1.0) * mean_count > LARGE_MEAN_COUNT;
        (is_large && self.regularisation == 0.0).then(|| {
            format!(
                "the mean count of a pair is {mean_count:.0}, but the default penalty suits counts near 1; \
                 recommendations are probably better with alpha={:.0e}",
                mean_count.recip()
            )
        })
    }
}

/// The quantity that the automatic λ is based on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Density {
    /// Like [`Density::Pairs`], and how unevenly the pairs are spread over the items.
    PerItem,
    /// Distinct pairs of a user and an item with a positive total count.
    Pairs,
    /// Lines of the file. This is the default for saved settings without a `density` key.
    #[default]
    Lines,
}

/// All settings. This extends the public [`Config`], which cannot gain fields without breaking its users.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Options {
    #[serde(flatten)]
    pub(crate) config: Config,
    #[serde(default)]
    pub(crate) density: Density,
    /// Conjugate-gradient steps per epoch; 0 chooses them from the confidences.
    #[serde(default = "legacy_cg_steps")]
    pub(crate) cg_steps: usize,
    /// Whether the lanes divide a large catalog of items. Off if missing.
    #[serde(default)]
    pub(crate) shard_features: bool,
    /// Whether λ is multiplied by the number of pairs of each user and item.
    #[serde(default)]
    pub(crate) weighted_penalty: bool,
}

/// Returns the steps of saved settings without a `cg_steps` key.
fn legacy_cg_steps() -> usize {
    3
}

impl Options {
    pub(super) fn check(&self) -> Result<()> {
        if self.cg_steps > MAX_CG_STEPS {
            let steps = self.cg_steps;
            return Err(Error::Usage(format!(
                "implicit: cg_steps = {steps}; it must be 0 to {MAX_CG_STEPS}"
            )));
        }
        if self.weighted_penalty && self.config.regularisation == 0.0 {
            return Err(Error::Usage(
                "implicit: weighted_penalty has no automatic λ; set regularisation, for example to 0.1"
                    .into(),
            ));
        }
        self.config.check()
    }

    /// Returns the number of conjugate-gradient steps per epoch. The pairs have not been counted yet, so it assumes
    /// that each has one line.
    pub(super) fn resolve_cg_steps(&self, shape: &Shape) -> usize {
        if self.cg_steps > 0 { self.cg_steps } else { self.config.suitable_cg_steps(shape.mean_target) }
    }
}

impl Default for Options {
    fn default() -> Options {
        Options {
            config: Config::default(),
            density: Density::PerItem,
            cg_steps: 0,
            shard_features: true,
            weighted_penalty: false,
        }
    }
}

impl Settings for Options {
    fn reading(&self, options: &mut ReadOptions) {
        self.config.reading(options);
    }

    fn gains_from_workers(&self, shape: Option<&Shape>) -> bool {
        self.config.gains_from_workers(shape)
    }

    /// Requires the earlier data, because every pair that the data lacks counts as a lack of interest.
    fn prepare_warm_start(&mut self) -> Result<Option<WarmStartRules>> {
        Ok(Some(WarmStartRules::new(Absent::Rejected, &["rank"])))
    }
}
