//! Compares gradients and optimizer steps with PyTorch, and tests training end to end.

use super::input::{Input, InputBatch};
use super::optimizer::OptimizerStep;
use super::pass::Pass;
use super::settings::{AutoNumber, Config, Optimizer, TrainingConfig};
use super::{Architecture, GRADIENT, INPUT_SCALE, Network, PARAMETERS, layers};
use crate::testing::{context, data};
use crate::{lenet, mlp};
use dunlin::algorithm::serial::Serial;
use dunlin::comm::Cluster;
use dunlin::data::{Contents, DenseRows, ReadOptions, read};
use dunlin::run::event::Outcome;
use dunlin::table::Replica;
use dunlin::train::Source;
use dunlin::{Algorithm, Block, Params};

/// Generates the same pseudo-random values as `reference.py`.
fn pseudo_random(count: usize, seed: usize) -> Vec<f32> {
    (0..count).map(|index| ((7919 * index + 104_729 * seed) % 1009) as f32 / 1009.0 - 0.5).collect()
}

fn checksum(values: &[f32], seed: usize) -> f64 {
    let weights = pseudo_random(values.len(), seed);
    values.iter().zip(weights).map(|(value, weight)| f64::from(*value) * f64::from(weight)).sum()
}

fn initial_parameters(count: usize) -> Vec<f32> {
    pseudo_random(count, 5).into_iter().map(|number| 0.4 * number).collect()
}

/// Returns a block with the given class labels.
fn block(classes: &[u32]) -> Block {
    let rows = DenseRows { classes: classes.to_vec(), ..DenseRows::default() };
    Block { id: 0, first_row: 0, end_row: classes.len(), contents: Contents::Dense(rows) }
}

/// Returns PyTorch's reference value for `key` and `network`.
fn expected(network: &str, key: &str) -> f64 {
    let lines = include_str!("tests/reference.tsv").lines();
    let line =
        lines.map(|line| line.split('\t').collect::<Vec<_>>()).find(|line| line[..2] == [network, key]);
    line.unwrap()[2].parse().unwrap()
}

#[track_caller]
fn assert_near(actual: f64, expected: f64) {
    assert!((actual - expected).abs() <= 2e-5 * expected.abs().max(1.0), "{actual}, PyTorch has {expected}");
}

#[test]
fn lenet_gradients_match_pytorch() {
    let config = Config::<lenet::ModelSettings>::default();
    let layers = lenet::LeNetArchitecture::layers(&config, 256, 4).unwrap();
    let parameters = initial_parameters(layers::total_parameters(&layers));
    let mut pass = Pass::new(&layers);
    pass.input = InputBatch::Dense(pseudo_random(3 * 256, 1));
    pass.forward(&layers, &parameters, 3);
    let stats = pass.cross_entropy_loss(&block(&[3, 2, 0]), [1, 2, 0].into_iter(), 4);
    assert_near(stats.loss, expected("lenet", "loss"));
    let mut gradient = vec![0.0; parameters.len()];
    pass.backward(&layers, &parameters, &mut gradient, 3, |_, _| {});
    let mut rest = &gradient[..];
    for (index, (name, shape)) in layers::named_shapes(&layers).iter().enumerate() {
        let (tensor_gradient, others) = rest.split_at(shape.iter().product());
        assert!(tensor_gradient.iter().any(|value| *value != 0.0), "{name}");
        assert_near(checksum(tensor_gradient, index), expected("lenet", &index.to_string()));
        rest = others;
    }
}

#[test]
fn ten_steps_of_every_optimizer_match_pytorch() {
    for (name, optimizer) in
        [("sgd", Optimizer::Sgd), ("rmsprop", Optimizer::RmsProp), ("adamw", Optimizer::AdamW)]
    {
        let training = TrainingConfig {
            optimizer,
            rate: AutoNumber(Some(0.02)),
            weight_decay: 0.01,
            schedule: "constant".into(),
            ..TrainingConfig::default()
        };
        let config = Config {
            model: mlp::ModelSettings { hidden: mlp::HiddenSizes(vec![5]), ..Default::default() },
            training,
        };
        let rows = data(&vec![vec![0.0; 6]; 4], 1, true, &[0, 1, 2]);
        let (network, plan) = Network::<mlp::MlpArchitecture>::new(&config, &context(&rows.shape)).unwrap();
        let replicas = plan.tables.into_iter().map(|spec| Replica::new(spec, false)).collect();
        let mut params = Params { replicas, lanes: 1 };
        let length = layers::total_parameters(&network.layers);
        params.table_mut::<f32>(PARAMETERS).row_mut(0).copy_from_slice(&initial_parameters(length));
        for step in 0..10 {
            network.with_pass(|pass| {
                pass.input = InputBatch::Dense(pseudo_random(4 * 6, step));
                let [parameters, mut gradient] = params.tables_mut([PARAMETERS, GRADIENT]);
                pass.forward(&network.layers, parameters.row(0), 4);
                pass.cross_entropy_loss(&block(&[0, 1, 2, 1]), 0..4, 3);
                pass.backward(&network.layers, parameters.row(0), gradient.row_mut(0), 4, |_, _| {});
                gradient.row_mut(0)[length] = 4.0;
            });
            OptimizerStep { training: &config.training, epoch: 0.0, epochs: 1, rate_factor: 1.0 }
                .apply("mlp", &mut params)
                .unwrap();
        }
        assert_near(checksum(params.table::<f32>(PARAMETERS).row(0), 9), expected(name, "parameters"));
    }
}

fn train(
    model: &str,
    overrides: &[(&str, &str)],
    strategy: &str,
    lanes: usize,
    epochs: usize,
) -> dunlin::Result<Outcome> {
    let mut run = crate::run(model, "sample:digits")?;
    run.settings = crate::find(model)?.settings(overrides.iter().copied())?;
    run.read = ReadOptions { blocks: 8 * lanes, ..run.read };
    (run.workers, run.lanes, run.strategy) = (lanes, lanes, strategy.parse()?);
    run.stop.epochs = epochs;
    let train = read(&run.train, &run.read, None)?;
    let test = read("sample:digits-test", &run.read, Some(&train))?;
    crate::train(&Cluster::Threads(lanes), &run, &Source::new(train, Some(test)))
}

#[test]
fn digits_are_learned_under_every_strategy() {
    for (strategy, lanes) in [
        ("allreduce", 1),
        ("allreduce", 3),
        ("bsp", 2),
        ("allreduce:every=4", 3),
        ("allreduce:every=8,momentum=0,rate=1", 2),
        ("gossip", 3),
        ("gossip:exponential", 4),
        ("gossip:pairs", 3),
        ("easgd:2", 3),
        ("downpour", 3),
    ] {
        let overrides = [("rate", "0.003"), ("hidden", "64")];
        let outcome = train("mlp", &overrides, strategy, lanes, 20).unwrap();
        assert!(outcome.metrics["test_accuracy"] > 0.93, "{strategy}, {lanes} lanes: {:?}", outcome.metrics);
    }
}

#[test]
fn sparse_batches_train_like_dense_ones() {
    // The first column is centered, so it is an input even where it is zero.
    let row = |index: usize| {
        let mut row = vec![0.0; 1000];
        row[0] = (index % 4) as f32;
        (row[1 + 7 * index % 13], row[999 - index % 5]) = (1.5, -(index as f32));
        row
    };
    let rows: Vec<Vec<f32>> = (0..40).map(row).collect();
    let settings = mlp::MODEL.settings([("hidden", "20"), ("batch", "8")]).unwrap();
    let config = serde_json::from_value(settings).unwrap();
    let [dense, sparse] = [true, false].map(|is_dense| {
        let data = data(&rows, 1, is_dense, &[0, 1]);
        let mut run = Serial::<Network<mlp::MlpArchitecture>>::new(&config, data, 1, 5, 1).unwrap();
        crate::testing::train(&mut run, 3);
        let mut batch = InputBatch::Dense(Vec::new());
        Input::new(&run.blocks()[0], &run.params, INPUT_SCALE, 1000).fill(&mut batch, 0..1);
        assert_eq!(matches!(batch, InputBatch::Dense(_)), is_dense);
        run.params.table::<f32>(PARAMETERS).row(0).to_vec()
    });
    assert!(dense == sparse);
}

#[test]
fn invalid_settings_report_allowed_values() {
    let assert_error = |model: &str, overrides: &[(&str, &str)], expected: &str| {
        let text = train(model, overrides, "allreduce", 1, 1).unwrap_err().to_string();
        assert!(text.contains(expected), "{text}");
    };
    assert_error("lenet", &[], "8 x 8 pixels; at least 16 x 16");
    assert_error("lenet", &[("image", "28x28")], "this size does not match rows of 64 values");
    assert_error("lenet", &[("image", "8")], "allowed: auto, height x width");
    assert_error("mlp", &[("batch", "100000")], "an integer from 1 to the");
    assert_error("mlp", &[("batch", "2.5")], "an integer from 1 to the");
    assert_error("mlp", &[("hidden", "0")], "is not a list such as 512,512");
    assert_error("mlp", &[("momentum", "1")], "from 0 to below 1");
    assert_error("mlp", &[("schedule", "soon")], "allowed: linear, cosine, constant");
    assert_error("mlp", &[("rate", "-1")], "above 0 and below 1000");
    assert_error("mlp", &[("rates", "1")], "did you mean rate?");
    let error =
        train("mlp", &[("rate", "900"), ("optimiser", "sgd")], "allreduce:every=4", 2, 3).unwrap_err();
    assert!(error.status() == 5 && error.to_string().contains("in lane"), "{error}");
}

/// Parameter averaging changes the evaluation but not the training steps.
#[test]
fn parameter_averaging_affects_only_evaluation() {
    let baseline = train("mlp", &[("hidden", "32")], "allreduce", 1, 3).unwrap();
    let averaged = train("mlp", &[("hidden", "32"), ("average", "0.98")], "allreduce", 1, 3).unwrap();
    assert_eq!(
        baseline.metrics["train_objective"], averaged.metrics["train_objective"],
        "averaging must not change the training steps"
    );
    assert_ne!(baseline.metrics["test_log_loss"], averaged.metrics["test_log_loss"]);
}
