//! `dunlin export`: converts a trained model to a format that other programs run.

use super::show::warn_about_outdated_model;
use dunlin::Result;
use dunlin::data::check_overwrite;
use dunlin::model::SavedModel;
use dunlin_runtime::console::log_line;
use dunlin_runtime::output_paths::stored_inputs;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub(crate) struct Export {
    /// Run directory of the trained model, or its URL
    run: PathBuf,
    /// Write an ONNX file that includes imputation, standardization and category encoding
    #[arg(long, required = true)]
    onnx: bool,
    /// File to write
    #[arg(long, value_name = "FILE", default_value = "model.onnx")]
    output: PathBuf,
}

impl Export {
    pub(crate) fn run(self) -> Result<()> {
        check_overwrite("--output", &self.output, || stored_inputs(&self.run))?;
        warn_about_outdated_model(&self.run);
        dunlin_onnx::export(&SavedModel::load(&self.run, dunlin_models::MODELS)?, &self.output)?;
        log_line(&format!("dunlin: wrote {}", self.output.display()));
        Ok(())
    }
}
