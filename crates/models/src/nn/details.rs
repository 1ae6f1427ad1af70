//! Descriptions of the settings, tables and metrics that all neural networks share.

use crate::details::{metric, setting, table, test_metric};
use crate::linear::CLASS_WEIGHT;
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{MetricNote, ModelInfo, Predicted, Setting, TableNote};
use dunlin::data::Kind;

/// The settings of [`super::settings::TrainingConfig`], in their order.
const TRAINING_SETTINGS: [Setting; 11] = [
    setting(
        "batch",
        "auto, or 1 to the number of rows",
        "global batch size over all lanes; auto: 1% of the rows, clamped to 8 to 64",
    ),
    setting("optimiser", "adamw, sgd or rmsprop", "update rule; sgd uses Nesterov momentum"),
    setting("rate", "auto, or above 0, below 1000", "learning rate; auto: 0.001, or 0.05 for sgd"),
    setting("scale_rate", "true or false", "for rate=auto, except with sgd: multiply it by √lanes, up to 8, under gossip, easgd, downpour and local:T").before("false"),
    setting(
        "schedule",
        "linear, cosine, constant, or epochs such as 10,15",
        "learning-rate schedule; with a list, the rate is divided by 10 after each listed epoch",
    ),
    setting("warmup", "0 or more, steps", "number of steps over which the learning rate rises from 0"),
    setting("momentum", "0 to below 1", "momentum coefficient of sgd"),
    setting("weight_decay", "0 or more", "weight decay, relative to the mean loss"),
    setting("clip", "0 or more", "maximum norm of the mean loss's gradient; 0 disables clipping"),
    setting(
        "average",
        "0 to below 1",
        "decay of a moving average of the parameters, used for evaluation and prediction: 0.999 \
         averages about 1,000 steps; 0 disables it",
    ),
    CLASS_WEIGHT,
];

/// Returns the model-specific setting `model_setting` followed by the shared training settings.
pub(crate) const fn with_training_settings(model_setting: Setting) -> [Setting; 12] {
    let [a, b, c, d, e, f, g, h, i, j, k] = TRAINING_SETTINGS;
    [model_setting, a, b, c, d, e, f, g, h, i, j, k]
}

/// The descriptions of the tables.
pub(crate) const TABLES: [TableNote; 8] = [
    table(
        "parameters",
        "1 x parameters",
        "weights and biases of all layers; saved as separate tensors such as dense1.weight, with shape \
         (outputs, inputs)",
    ),
    table(
        "gradient",
        "1 x (parameters + 2)",
        "loss gradient, then the sample count and the summed loss; working memory, not saved",
    ),
    table(
        "input",
        "2 x columns",
        "offset and multiplier of each column; regression appends the target's mean and standard \
         deviation",
    ),
    table("progress", "1 x 1", "number of completed steps; working memory, not saved"),
    table("first_moment", "1 x parameters", "moving average of gradients; working memory, not saved"),
    table(
        "second_moment",
        "1 x parameters",
        "moving average of squared gradients; working memory, not saved",
    ),
    table("velocity", "1 x parameters", "momentum buffer of optimiser=sgd; working memory, not saved"),
    table("average", "1 x parameters", "with average above 0: the moving average of the parameters"),
];

/// The descriptions of the metrics.
pub(crate) const METRICS: [MetricNote; 4] = [
    metric(
        "train_objective",
        "mean -log p(class), in nats, accumulated over this epoch's training batches (regression: half \
         the squared error of the standardized target); falls as the model improves",
    ),
    metric(
        "train_accuracy",
        "fraction of this epoch's training rows classified correctly, 0 to 1; higher is better",
    ),
    test_metric(
        "test_accuracy",
        "fraction of test rows classified correctly after the epoch; classes not seen in training count \
         as errors; higher is better",
    ),
    test_metric(
        "test_log_loss",
        "mean -log p(class), in nats, of test rows whose class is known; falls as the model improves",
    ),
];

/// Returns the metadata of the network `name`, without its settings and example.
pub(crate) const fn base_model_info(name: &'static str, summary: &'static str) -> ModelInfo {
    ModelInfo {
        diverged_advice: "lower `rate`, or set clip=1",
        tables: &TABLES,
        metrics: &METRICS,
        predicts: "one probability per class, in the order of the labels; they sum to 1",
        predicted: Predicted::Classes,
        takes_weights: true,
        ..ModelInfo::new(
            name,
            summary,
            Kind::Labelled,
            &[StrategyKind::AllReduce, StrategyKind::Replicas, StrategyKind::Bsp],
        )
    }
}
