//! `dunlin data`: summarizes a dataset, or writes synthetic data to a file for use by other programs.

use crate::flags::ReadArgs;
use dunlin::data::{Format, LoadedData, ReadOptions, Reader, describe_data, summary, write};
use dunlin::table::io::cannot_write;
use dunlin::{Error, Result};
use dunlin_os::fs::OutputFile;
use dunlin_runtime::console::print_line;
use dunlin_runtime::output_paths::check_file;
use std::io::{BufWriter, Write};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin data ratings.tsv.gz
  dunlin data 'synth:mf?users=1000&items=500&n=100000&seed=1' --write ratings.tsv")]
pub(crate) struct DataCommand {
    /// A file (optionally .gz or .zst), - for standard input, sample:digits or synth:KIND?key=value&...
    source: String,
    #[command(flatten)]
    read_args: ReadArgs,
    /// Treat labels as regression targets, as for lasso, instead of classes
    #[arg(long)]
    targets: bool,
    /// Write the data to this file in svmlight, ratings or docword format
    #[arg(long)]
    write: Option<PathBuf>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

impl DataCommand {
    pub(crate) fn run(self) -> Result<()> {
        self.write
            .iter()
            .try_for_each(|path| check_file("--write", path, || self.read_args.inputs(&self.source)))?;
        let options =
            ReadOptions { targets: self.targets, ..self.read_args.apply_to(ReadOptions::default())? };
        let LoadedData { data, notes, .. } = Reader::new(&options).with_compact_names().read(&self.source)?;
        if let Some(path) = &self.write {
            let format = match data.shape.kind {
                dunlin::data::Kind::Labelled => Format::Svmlight,
                dunlin::data::Kind::Ratings => Format::Ratings,
                dunlin::data::Kind::Documents => Format::Docword,
            };
            let mut output = OutputFile::create(path).map_err(cannot_write(path))?;
            let mut file = BufWriter::new(output.file());
            write(&data, format, &mut file).map_err(|error| match error {
                Error::Io { source, .. } => cannot_write(path)(source),
                other => other,
            })?;
            file.flush().map_err(cannot_write(path))?;
            drop(file);
            output.commit().map_err(cannot_write(path))?;
        }
        let summary = summary(&data);
        if !self.json {
            return print_line(&format!("{summary}\nread as          {}", describe_data(&data, &notes)));
        }
        let mut report = serde_json::json!(summary);
        let detected = serde_json::json!(notes.understood);
        for (key, value) in detected.as_object().into_iter().flatten() {
            report[key] = value.clone();
        }
        print_line(&report)
    }
}
