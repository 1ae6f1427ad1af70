//! `mlp`, a multilayer perceptron: fully connected layers with ReLU activations.

use crate::details::{metric, setting, test_metric};
use crate::nn::dense::Dense;
use crate::nn::details::{self, base_model_info, with_training_settings};
use crate::nn::layers::Layer;
use crate::nn::settings::{self, Config, TrainingConfig};
use crate::nn::task::Task;
use crate::nn::{Architecture, Network};
use dunlin::algorithm::metadata::{MetricNote, ModelInfo, Setting};
use dunlin::data::ReadOptions;
use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model::<Mlp>();

/// The `mlp` model, which is a [`Network`] with the layers of [`MlpArchitecture`].
pub(crate) type Mlp = Network<MlpArchitecture>;

/// The architecture of `mlp`.
pub(crate) struct MlpArchitecture;

/// The settings specific to `mlp`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ModelSettings {
    /// Widths of the hidden layers, such as `512,512`. Default `256,128`.
    pub(crate) hidden: HiddenSizes,
    /// `auto`, `classification` or `regression`. Default `auto`.
    pub(crate) task: Task,
}

impl settings::ModelSettings for ModelSettings {
    const MIN_PARALLEL_ROWS: Option<usize> = None;
    const SCALES_RATE: bool = true;

    fn reading(&self, options: &mut ReadOptions) {
        if self.task == Task::Regression {
            options.shift_targets();
        }
    }
}

impl Default for ModelSettings {
    fn default() -> ModelSettings {
        ModelSettings { hidden: HiddenSizes(vec![256, 128]), task: Task::Auto }
    }
}

/// A comma-separated list of layer widths.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "serde_json::Value", into = "String")]
pub(crate) struct HiddenSizes(pub(crate) Vec<usize>);

impl TryFrom<serde_json::Value> for HiddenSizes {
    type Error = String;

    fn try_from(value: serde_json::Value) -> std::result::Result<HiddenSizes, String> {
        let text = value.as_str().map_or_else(|| value.to_string(), String::from);
        let size = |text: &str| text.trim().parse().ok().filter(|size| (1..=1_000_000).contains(size));
        let sizes: Option<Vec<usize>> = text.split(',').filter(|text| !text.is_empty()).map(size).collect();
        sizes.filter(|sizes| sizes.len() <= 100).map(HiddenSizes).ok_or_else(|| {
            format!("{text:?} is not a list such as 512,512 of at most 100 sizes from 1 to 1000000")
        })
    }
}

impl From<HiddenSizes> for String {
    fn from(hidden: HiddenSizes) -> String {
        hidden.0.iter().map(usize::to_string).collect::<Vec<_>>().join(",")
    }
}

const TASK: Setting = setting(
    "task",
    "auto, classification or regression",
    "whether the label is a class or a number to predict; auto classifies, but rejects labels that look like quantities",
)
.before("classification")
.hint("the labels are treated as classes; to predict a number, use --set task=regression");

const METRICS: &[MetricNote] = &{
    let [a, b, c, d] = details::METRICS;
    let train = metric(
        "train_rmse",
        "task=regression: root mean squared error during the epoch, in the target's unit",
    );
    [
        a,
        b,
        c,
        d,
        train,
        test_metric("test_rmse", "task=regression: root mean squared error on test rows, after the epoch"),
    ]
};

const SETTINGS: &[Setting] = &{
    let [hidden, a, b, c, d, e, f, g, h, i, j, k] = with_training_settings(setting(
        "hidden",
        "comma-separated sizes of at least 1",
        "widths of the hidden layers; empty for none",
    ));
    [hidden, TASK, a, b, c, d, e, f, g, h, i, j, k]
};

impl Architecture for MlpArchitecture {
    const ABOUT: &'static ModelInfo = &ModelInfo {
        settings: SETTINGS,
        metrics: METRICS,
        predicts: "the probability of each class, in the order of the labels; with task=regression, the target",
        example: "dunlin train mlp --train sample:digits --test sample:digits-test --epochs 10",
        ..base_model_info(
            "mlp",
            "multilayer perceptron for classification or regression, by stochastic gradients",
        )
    };
    type Config = Config<ModelSettings>;
    const IS_IMAGE: bool = false;

    fn training(config: &Config<ModelSettings>) -> &TrainingConfig {
        &config.training
    }

    fn task(config: &Config<ModelSettings>) -> Task {
        config.model.task
    }

    fn layers(config: &Config<ModelSettings>, columns: usize, classes: usize) -> Result<Vec<Box<dyn Layer>>> {
        if columns == 0 {
            return Err(Error::Data("mlp: the data has no feature columns besides the label".into()));
        }
        let (mut layers, mut inputs) = (Vec::<Box<dyn Layer>>::new(), columns);
        for outputs in &config.model.hidden.0 {
            layers.push(Box::new(Dense { inputs, outputs: *outputs, relu: true }));
            inputs = *outputs;
        }
        layers.push(Box::new(Dense { inputs, outputs: classes, relu: false }));
        Ok(layers)
    }
}
