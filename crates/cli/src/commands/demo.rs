//! `dunlin demo`: a short demonstration on a bundled dataset.

use crate::commands::train::Train;
use crate::flags::TrainFlags;
use dunlin::Result;
use dunlin_runtime::console::print_line;

#[derive(Debug, clap::Args)]
pub(crate) struct Demo {}

impl Demo {
    pub(crate) fn run(self) -> Result<()> {
        print_line(
            &"Handwritten digits (UCI optdigits, 1,438 training and 359 test images), multinomial logistic regression,",
        )?;
        print_line(
            &"4 workers with one lane each. Synchronous parameter server and all-reduce should give \
             identical results.\n",
        )?;
        let mut objectives = Vec::new();
        for (strategy, cluster) in
            [("bsp", "threads"), ("allreduce", "threads"), ("bsp", "processes"), ("bsp", "sim:4")]
        {
            let flags = TrainFlags {
                model: Some("softmax".into()),
                train: vec!["sample:digits".into()],
                test: vec!["sample:digits-test".into()],
                workers: Some(4),
                strategy: Some(strategy.into()),
                cluster: Some(cluster.into()),
                epochs: Some(30),
                eval_every: Some(30),
                ..TrainFlags::default()
            };
            let outcome = Train { flags, quiet: true, ..Train::default() }.train()?.into_outcome();
            let metric = |name: &str| outcome.metrics.get(name).copied().unwrap_or(f64::NAN);
            let time_unit = if cluster.starts_with("sim") { "virtual seconds" } else { "seconds" };
            print_line(&format!(
                "{strategy:<10} {cluster:<10} test accuracy {:.4}  objective {:.6}  in {:.3} {time_unit}",
                metric("test_accuracy"),
                metric("train_objective"),
                outcome.seconds
            ))?;
            objectives.push(metric("train_objective").to_bits());
        }
        let are_identical = objectives.windows(2).all(|pair| pair[0] == pair[1]);
        print_line(&format!(
            "\nAll four objectives {}.",
            if are_identical { "are bitwise identical" } else { "DIFFER; this is a bug" }
        ))?;
        print_line(&"Next:")?;
        print_line(
            &"  dunlin train softmax --train sample:digits --test sample:digits-test --workers 2 --out runs-out/first",
        )?;
        print_line(&"  dunlin eval runs-out/first sample:digits-test")?;
        print_line(&"  dunlin models            list the built-in models")?;
        print_line(&"  dunlin train --help      list all options")
    }
}
