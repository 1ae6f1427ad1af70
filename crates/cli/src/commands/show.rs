//! `dunlin show`: summarizes a running or finished run.

use super::ui::check_directories;
use dunlin::Result;
use dunlin::table::io::cannot_write;
use dunlin_os::fs::OutputFile;
use dunlin_report::RunState;
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::dashboard::read_report;
use dunlin_runtime::output_paths;
use dunlin_store::{Storage, Store, is_url};
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin show runs-out/first
  dunlin show runs-out/first --html             (writes runs-out/first/report.html)
  dunlin show runs-out/first --json | jq .metrics")]
pub(crate) struct Show {
    /// Run directory, or its URL
    run: PathBuf,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Write the page of `dunlin ui` as a self-contained file [default: report.html in the run directory]
    #[arg(long, value_name = "FILE", num_args = 0..=1)]
    html: Option<Option<PathBuf>>,
}

impl Show {
    pub(crate) fn run(self) -> Result<()> {
        check_directories(std::slice::from_ref(&self.run))?;
        let report = read_report(&self.run)?;
        if let Some(error) = report.ledger_error() {
            log_line(&format!("the ledger is omitted: {error}"));
        }
        if self.json {
            print_line(&report.to_json())?;
        } else {
            print_line(&report.to_text().trim_end())?;
        }
        if let Some(file) = &self.html {
            let file = file.clone().unwrap_or_else(|| self.run.join("report.html"));
            if !is_url(&file.to_string_lossy()) {
                output_paths::check_file("--html", &file, || output_paths::stored_inputs(&self.run))?;
            }
            save_html(&file, &report.to_html(&self.run.display().to_string()), self.json)?;
        }
        Ok(())
    }
}

/// Warns if the model in the run directory `run` is older than the metrics that `show` reports.
pub(super) fn warn_about_outdated_model(run: &Path) {
    if let Some(warning) = RunState::outdated_model_warning(run) {
        log_line(&format!("dunlin: warning: {warning}"));
    }
}

/// Writes an HTML report and prints its path, to standard error if standard output carries JSON.
pub(crate) fn save_html(file: &Path, html: &str, is_json: bool) -> Result<()> {
    match is_url(&file.to_string_lossy()) {
        true => Store::open(file)?.put("", html.as_bytes())?,
        false => OutputFile::write(file, html.as_bytes()).map_err(cannot_write(file))?,
    }
    let line = format!("wrote {}", file.display());
    if is_json {
        log_line(&line);
        return Ok(());
    }
    print_line(&line)
}
