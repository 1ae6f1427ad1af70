//! The settings of [`Kmeans`](super::Kmeans).

use crate::factors::check_initial;
use dunlin::algorithm::Settings;
use dunlin::algorithm::warm_start::{Absent, WarmStartRules};
use dunlin::data::{ReadOptions, ScaleSensitivity};
use serde::{Deserialize, Serialize};

/// Settings of [`Kmeans`](super::Kmeans).
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// Number of clusters K, 1 to the number of rows. Default 8.
    pub clusters: usize,
    /// The mini-batch size over all lanes, in whole blocks. 0 selects Lloyd's algorithm, which processes all
    /// rows in each clock. Default 0.
    pub batch: usize,
    /// `plusplus` or `random`. Default `plusplus`.
    pub start: InitMethod,
}

/// The initialization method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InitMethod {
    /// Greedy k-means++: each center is the best of several rows, drawn in proportion to their squared
    /// distance from the earlier centers. Initializing K centers takes 3 K − 2 clocks.
    Plusplus,
    /// Rows sampled at random, which takes one clock.
    Random,
}

impl Default for Config {
    fn default() -> Config {
        Config { clusters: 8, batch: 0, start: InitMethod::Plusplus }
    }
}

impl Settings for Config {
    fn reading(&self, options: &mut ReadOptions) {
        options.any_labels = true;
        options.from_origins = true;
        options.units = ScaleSensitivity::Distances;
    }
}

/// The default number of candidates per center. It fills one SIMD vector, and exceeds scikit-learn's default
/// of 2 + ln(clusters) for up to a million clusters.
const DEFAULT_TRIALS: usize = 16;
const MAX_TRIALS: usize = 64;

/// All settings. This extends the public [`Config`], which cannot gain fields without breaking its users.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Options {
    #[serde(flatten)]
    pub(super) config: Config,
    /// The number of candidates that k-means++ compares for each center. Saved settings without this key get
    /// 1.
    #[serde(default = "default_trials_for_saved_settings")]
    pub(super) trials: usize,
    /// Training stops once the squared movements of all centers sum to at most this value.
    pub(super) tolerance: f64,
    /// Initial centers, which replace `start`.
    #[serde(rename = "initial")]
    pub(super) initial_centers: Option<Vec<Vec<f32>>>,
    /// Whether several lanes divide the features of wide sparse data. Saved settings without this key get `false`.
    #[serde(default)]
    pub(super) shard_features: bool,
}

fn default_trials_for_saved_settings() -> usize {
    1
}

impl Default for Options {
    fn default() -> Options {
        Options {
            config: Config::default(),
            trials: DEFAULT_TRIALS,
            tolerance: 0.0,
            initial_centers: None,
            shard_features: true,
        }
    }
}

impl Options {
    /// Returns a description of the first invalid setting.
    pub(super) fn check(&self, features: usize) -> Result<(), String> {
        let Options { trials, tolerance, .. } = *self;
        if !(1..=MAX_TRIALS).contains(&trials) {
            return Err(format!("trials = {trials}; it must be 1 to {MAX_TRIALS}"));
        }
        if !(tolerance.is_finite() && tolerance >= 0.0) || (tolerance > 0.0 && self.config.batch > 0) {
            return Err(format!("tolerance = {tolerance}; it must be at least 0, and 0 if batch is set"));
        }
        let Some(centers) = &self.initial_centers else { return Ok(()) };
        check_initial(centers, self.config.clusters, features)?;
        let offsets = centers.iter().flat_map(|center| center.iter().zip(&centers[0]));
        let spread = offsets.map(|(value, first)| (value - first).abs()).fold(0.0, f32::max);
        match centers[0].iter().position(|value| spread > 0.0 && value.abs() * f32::EPSILON > 1e-3 * spread) {
            Some(feature) => Err(format!(
                "initial: feature {feature} is too far from 0 for single precision; subtract its mean from the data and the centers"
            )),
            None => Ok(()),
        }
    }
}

impl Settings for Options {
    fn reading(&self, options: &mut ReadOptions) {
        self.config.reading(options);
        // Initial centers are given in the coordinates of the file, so the reader must not shift the columns.
        options.from_origins = self.initial_centers.is_none();
    }

    fn prepare_warm_start(&mut self) -> dunlin::Result<Option<WarmStartRules>> {
        self.initial_centers = None; // The parent's centers replace them.
        Ok(Some(WarmStartRules::new(Absent::Weakened, &["clusters"]).with_reconstruction_weight(1.0)))
    }
}
