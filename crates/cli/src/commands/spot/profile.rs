//! `dunlin spot profile`: estimates the throughput of every pipeline layout from per-layer timings.

use dunlin::{Error, Result};
use dunlin_report::profile::ProfileReport;
use dunlin_runtime::console::print_line;
use dunlin_runtime::spot_inputs::spot_error;
use dunlin_spot::pipeline::{self, Calibration, LayerTable, Measurement, Partitioning, Recompute, Settings};
use std::fs::File;
use std::io::{BufReader, stdin};
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin spot profile gpt-1.5b --machines 16
  dunlin spot profile layers.csv --fit measured.csv --csv > profile.csv

A layer table is a CSV file. It starts with name,value settings (model, global_batch, micro_batch, sequence, hidden; optional memory_gib,
bytes_per_parameter, tied_embedding, all_reduce_gbit, network), followed by the header
layer,count,forward_ms,backward_ms,optimizer_ms,activation_mib,parameters and one line per layer, in order.")]
pub(crate) struct Profile {
    /// Layer table: a CSV file, - for standard input, or a built-in table (gpt-1.5b, gpt-2, gpt-2.7b or
    /// gpt-6.7b)
    layers: String,
    /// Maximum number of machines in a layout
    #[arg(long, default_value_t = 32)]
    machines: u32,
    /// How to partition layers into stages: balanced (minimizes the slowest stage) or even
    #[arg(long, default_value = "balanced")]
    cut: String,
    /// Activation recomputation: rule (when activations in flight exceed memory), always or never
    #[arg(long, default_value = "rule")]
    recompute: String,
    /// Multiplier for all compute times, such as 0.5 for machines twice as fast as the profiled ones
    #[arg(long, default_value_t = 1.0, conflicts_with = "fit")]
    compute_scale: f64,
    /// Fit the multiplier to measured iteration times: CSV with
    /// model,global_batch,micro_batch,dp,pp,iter_ms,...
    #[arg(long, value_name = "FILE")]
    fit: Option<PathBuf>,
    /// Print one JSON object
    #[arg(long, conflicts_with = "csv")]
    json: bool,
    /// Print CSV for use with --profile, omitting layouts that do not fit in memory
    #[arg(long)]
    csv: bool,
}

impl Profile {
    pub(crate) fn run(self) -> Result<()> {
        let table = self.table()?;
        let mut settings = Settings {
            cut: Partitioning::parse(&self.cut).map_err(spot_error)?,
            recompute: Recompute::parse(&self.recompute).map_err(spot_error)?,
            compute_scale: self.compute_scale,
        };
        let fit = self.fit.as_ref().map(|path| fit_to_file(&table, &settings, path)).transpose()?;
        if let Some(fit) = &fit {
            settings.compute_scale = fit.compute_scale;
        }
        let entries = pipeline::simulate_all_layouts(&table, &settings, self.machines).map_err(spot_error)?;
        let report = ProfileReport::new(&table, &settings, fit.as_ref(), &entries, self.machines);
        if self.csv {
            print_line(&report.to_csv())
        } else if self.json {
            print_line(&report.to_json())
        } else {
            print_line(&report.to_text())
        }
    }

    fn table(&self) -> Result<LayerTable> {
        let name = self.layers.as_str();
        let read = match LayerTable::built_in(name) {
            Some(shipped) => shipped,
            None if name == "-" => LayerTable::read(stdin().lock(), "standard input"),
            None => {
                let known = LayerTable::built_in_names().collect::<Vec<_>>().join(", ");
                let not_found = format!(
                    "cannot read the layer table {name}: no such file (the built-in tables are {known})"
                );
                LayerTable::read(open(Path::new(name), not_found)?, name)
            }
        };
        read.map_err(spot_error)
    }
}

/// Opens a file. A directory also opens successfully and fails only when it is read.
fn open(path: &Path, not_found: String) -> Result<BufReader<File>> {
    match File::open(path) {
        Ok(file) => Ok(BufReader::new(file)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Err(Error::Usage(not_found)),
        Err(error) => Err(Error::io(format!("cannot read {}", path.display()))(error)),
    }
}

fn fit_to_file(table: &LayerTable, settings: &Settings, path: &Path) -> Result<Calibration> {
    let name = path.display().to_string();
    let file = open(path, format!("--fit {name}: no such file"))?;
    let measured = Measurement::read(file, &name, &table.model).map_err(spot_error)?;
    pipeline::fit(table, settings, &measured).map_err(spot_error)
}
