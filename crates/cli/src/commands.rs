//! The subcommands. Each has a module, a variant of [`Command`] and an arm in [`Command::run`].

mod audit;
mod compare;
pub(crate) mod data;
mod demo;
mod doctor;
mod export;
mod job;
mod models;
mod plan;
mod predict;
mod recommend;
mod registry;
mod run;
mod show;
mod spot;
mod train;
mod tune;
mod ui;

use dunlin::Result;

/// A subcommand of `dunlin`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Train a model
    Train(Box<train::Train>),
    /// Search a model's settings on validation data, and train the best
    Tune(Box<tune::Tune>),
    /// Train on remote hosts over SSH, or launch any command as several local ranks
    Run(run::RunCommand),
    /// Show, follow, stop or fetch a job that runs on remote hosts
    Job(job::JobCommand),
    /// Check hosts and their network connections before a run
    Doctor(doctor::Doctor),
    /// Make predictions with a trained model, one line per row
    Predict(predict::Predict),
    /// Recommend items to users, or find similar items, with a trained mf or implicit model
    Recommend(recommend::Recommend),
    /// Evaluate a trained model on test data
    Eval(predict::Eval),
    /// Export a trained model to ONNX
    Export(export::Export),
    /// Make a trained model the current version in a registry, atomically
    Promote(registry::Promote),
    /// Restore the previous version in a registry, atomically
    Rollback(registry::RegistryArgs),
    /// List the promotions and rollbacks of a registry
    Versions(registry::RegistryArgs),
    /// Summarize a running or finished run as a table or an HTML report
    Show(show::Show),
    /// Serve a live dashboard and Prometheus metrics for one or more runs
    Ui(ui::Ui),
    /// Verify that a spot run trained on every sample once per epoch, and report machine usage and cost
    Audit(audit::Audit),
    /// Train with several synchronization strategies and compare the results
    Compare(Box<compare::Compare>),
    /// Estimate the epoch time for different cluster sizes and strategies
    Plan(Box<plan::Plan>),
    /// List the built-in models, or describe one model's settings
    Models(models::Models),
    /// Summarize a dataset, or write synthetic data to a file
    Data(data::DataCommand),
    /// Train on spot instances, analyze availability traces and plan pipeline layouts
    Spot(spot::Spot),
    /// Run a short demo on a bundled dataset (under 30 seconds)
    Demo(demo::Demo),
}

impl Command {
    /// Returns whether the command loads data without a memory limit, so that huge pages make it faster at no risk.
    fn prefers_huge_pages(&self) -> bool {
        match self {
            Command::Train(command) => !command.flags.may_limit_memory(),
            Command::Predict(predict::Predict { limits, .. })
            | Command::Eval(predict::Eval { limits, .. })
            | Command::Recommend(recommend::Recommend { limits, .. }) => limits.memory.is_none(),
            Command::Tune(_) | Command::Data(_) => true,
            _ => false,
        }
    }

    pub(crate) fn run(self) -> Result<()> {
        if self.prefers_huge_pages() {
            dunlin_os::memory::reexec_with_huge_pages();
        }
        match self {
            Command::Train(command) => command.run(),
            Command::Tune(command) => command.run(),
            Command::Run(command) => command.run(),
            Command::Job(command) => command.run(),
            Command::Doctor(command) => command.run(),
            Command::Predict(command) => command.run(),
            Command::Recommend(command) => command.run(),
            Command::Eval(command) => command.run(),
            Command::Export(command) => command.run(),
            Command::Promote(command) => command.run(),
            Command::Rollback(command) => command.roll_back(),
            Command::Versions(command) => command.print_history(),
            Command::Show(command) => command.run(),
            Command::Ui(command) => command.run(),
            Command::Audit(command) => command.run(),
            Command::Compare(command) => command.run(),
            Command::Plan(command) => command.run(),
            Command::Models(command) => command.run(),
            Command::Data(command) => command.run(),
            Command::Spot(command) => command.run(),
            Command::Demo(command) => command.run(),
        }
    }
}
