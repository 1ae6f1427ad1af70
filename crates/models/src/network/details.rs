//! What all networks tell about themselves.

use crate::details::{metric, setting, table, test_metric};
use crate::linear::CLASS_WEIGHT;
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{MetricNote, ModelInfo, Predicted, Setting, TableNote};
use dunlin::data::Kind;

/// The settings of [`super::settings::Training`], in their order.
const TRAINING: [Setting; 10] = [
    setting(
        "batch",
        "auto, or 1 to the rows of the data",
        "samples of a step, in all lanes together; auto: a hundredth of the rows, from 8 to 64",
    ),
    setting(
        "optimiser",
        "adamw, sgd or rmsprop",
        "how a step follows from the gradient; sgd has Nesterov's momentum",
    ),
    setting("rate", "auto, or above 0, below 1000", "length of steps; auto: 0.001, for sgd 0.05"),
    setting(
        "schedule",
        "linear, cosine, constant, or epochs such as 10,15",
        "how the rate falls towards the last epoch; after each of the epochs it is a tenth of what it was",
    ),
    setting("warmup", "0 or more, steps", "in which the rate grows from 0"),
    setting("momentum", "0 to below 1", "for sgd: how much of a step the next one keeps"),
    setting("weight_decay", "0 or more", "how fast weights shrink; a mean loss has the weight 1"),
    setting("clip", "0 or more", "longer gradients (of the mean loss) are shortened to this; 0 for none"),
    setting(
        "average",
        "0 to below 1",
        "keeps the mean of the parameters of the last steps, and tells and predicts by it: 0.999 for about 1,000 steps; 0 for none",
    ),
    CLASS_WEIGHT,
];

/// The settings of a network that has `own` beside those of all.
pub(crate) const fn before_training(own: Setting) -> [Setting; 11] {
    let [a, b, c, d, e, f, g, h, i, j] = TRAINING;
    [own, a, b, c, d, e, f, g, h, i, j]
}

/// The tables.
pub(crate) const TABLES: [TableNote; 8] = [
    table(
        "parameters",
        "1 x all",
        "weights and biases, layer after layer; saved one by one as dense1.weight, (outputs, inputs), ...",
    ),
    table(
        "gradient",
        "1 x (all + 2)",
        "of the loss, how many samples it is of, and their loss; working memory, not saved",
    ),
    table(
        "input",
        "2 x columns",
        "what is taken from each column, and what it is multiplied by then; regression appends the mean and deviation of the target",
    ),
    table("progress", "1 x 1", "steps done; working memory, not saved"),
    table("first_moment", "1 x all", "what the optimiser remembers; likewise"),
    table("second_moment", "1 x all", "likewise"),
    table("velocity", "1 x all", "with optimiser=sgd; likewise"),
    table("average", "1 x all", "with average above 0: the mean of the parameters of the last steps"),
];

/// The metrics.
pub(crate) const METRICS: [MetricNote; 4] = [
    metric(
        "train_objective",
        "mean -log p(class), in nats, of the training rows as they were learned from in this epoch (regression: half the squared \
         error of the standardized target); falls",
    ),
    metric("train_accuracy", "share of these rows whose likeliest class was theirs, 0 to 1; rises"),
    test_metric(
        "test_accuracy",
        "the same of test rows, after the epoch; a class not seen in training is an error; rises",
    ),
    test_metric("test_log_loss", "mean -log p(class), in nats, of test rows whose class is known; falls"),
];

/// What a network called `name` tells, but for its settings and an example.
pub(crate) const fn about(name: &'static str, line: &'static str) -> ModelInfo {
    ModelInfo {
        diverged_advice: "lower `rate`, or set clip=1",
        tables: &TABLES,
        metrics: &METRICS,
        predicts: "one number a class, in the order of the labels: its probability; they add up to 1",
        predicted: Predicted::Classes,
        takes_weights: true,
        ..ModelInfo::new(
            name,
            line,
            Kind::Labelled,
            &[StrategyKind::AllReduce, StrategyKind::Replicas, StrategyKind::Bsp],
        )
    }
}
