//! `dunlin promote`, `dunlin rollback` and `dunlin versions`: manage the current model of a registry.

use super::show::warn_about_outdated_model;
use dunlin::Result;
use dunlin::model::registry::{self, Version};
use dunlin_models::MODELS;
use dunlin_runtime::console::print_line;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  dunlin promote runs/june production
  dunlin predict production new.csv")]
pub(crate) struct Promote {
    /// Run directory of the trained model, or its URL
    run: PathBuf,
    #[command(flatten)]
    target: RegistryArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RegistryArgs {
    /// Directory or URL of the registry, which predict, eval, recommend and --from accept in place of a run
    registry: PathBuf,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

impl Promote {
    pub(crate) fn run(self) -> Result<()> {
        warn_about_outdated_model(&self.run);
        self.target.print_current(&registry::promote(&self.run, &self.target.registry, MODELS)?)
    }
}

impl RegistryArgs {
    pub(crate) fn roll_back(self) -> Result<()> {
        self.print_current(&registry::roll_back(&self.registry, MODELS)?)
    }

    pub(crate) fn print_history(self) -> Result<()> {
        let history = registry::history(&self.registry)?;
        for (entry, position) in history.iter().zip(1..) {
            let action = if entry.is_rollback { "rolled back to" } else { "promoted" };
            let marker = if position == history.len() { " (current)" } else { "" };
            match self.json {
                true => print_line(&serde_json::json!(entry))?,
                false => print_line(&format!("{action:<14} {}{marker}", describe(&entry.current)))?,
            }
        }
        Ok(())
    }

    fn print_current(&self, version: &Version) -> Result<()> {
        match self.json {
            true => print_line(&serde_json::json!(version)),
            false => print_line(&format!("{} is at {}", self.registry.display(), describe(version))),
        }
    }
}

fn describe(version: &Version) -> String {
    format!("version {}: {} from {}", version.version, version.model, version.source)
}
