//! `dunlin spot trace`: summarizes an availability trace, scores forecasts on it, or generates a similar
//! trace.

use super::milliseconds;
use crate::commands::show::save_html;
use dunlin::{Error, Result};
use dunlin_report::trace::TraceReport;
use dunlin_runtime::console::print_line;
use dunlin_runtime::output_paths;
use dunlin_runtime::spot_inputs::{read_trace, spot_error};
use dunlin_spot::forecast::Benchmark;
use dunlin_spot::trace::generate::Generator;
use dunlin_spot::trace::{Availability, Content, ReadOptions, Statistics};
use std::io::{BufWriter, Write};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "A trace consists of event rows `ms,add|remove,machine[,zone]`, minutes `minute,count[,added,removed]`, polls
`date,time,count`, or a JSON series; the format is auto-detected.

Examples:
  dunlin spot trace sample:p3
  dunlin spot trace sample:p3 --forecasts --html trace.html
  dunlin spot trace sample:p3 --segment 330..390 --json
  dunlin spot trace --generate bootstrap --fit sample:p3 --seed 7 > new.csv"
)]
pub(crate) struct TraceCommand {
    /// Trace file, or - for standard input
    file: Option<String>,
    /// Length of an interval, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60.0)]
    interval: f64,
    /// Seconds between the values of a JSON array that has no timing information [default: none]
    #[arg(long, value_name = "SECONDS")]
    gap: Option<f64>,
    /// Maximum number of machines; a trace that exceeds it is rejected [default: the trace's maximum]
    #[arg(long, value_name = "MACHINES")]
    capacity: Option<u32>,
    /// Use only this zero-based range of intervals, excluding TO
    #[arg(long, value_name = "FROM..TO")]
    segment: Option<String>,
    /// Score the forecasters on the trace
    #[arg(long)]
    forecasts: bool,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Write an HTML report with the machine count over time, event sizes and gaps
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Generate a new trace as event rows: poisson, batched, diurnal, zones or bootstrap
    #[arg(long, value_name = "GENERATOR", requires = "fit", conflicts_with_all = ["file", "json", "html", "forecasts"])]
    generate: Option<String>,
    /// Trace to fit the generator to
    #[arg(long, value_name = "FILE", requires = "generate")]
    fit: Option<String>,
    /// Random seed for the generated trace
    #[arg(long, default_value_t = 0, requires = "generate")]
    seed: u64,
    /// Length of the generated trace in intervals [default: the length of the fitted trace]
    #[arg(long, requires = "generate")]
    intervals: Option<usize>,
}

impl TraceCommand {
    pub(crate) fn run(self) -> Result<()> {
        match (&self.generate, &self.fit, &self.file) {
            (Some(generator), Some(fit), _) => self.write_generated(generator, fit),
            (None, _, Some(file)) => self.show(file),
            _ => Err(Error::Usage(
                "no trace specified; pass a file, or --generate GENERATOR --fit FILE; see --help for \
                 usage"
                    .into(),
            )),
        }
    }

    fn show(&self, file: &str) -> Result<()> {
        if let Some(html_path) = &self.html {
            output_paths::check_file("--html", html_path, || vec![file.into()])?;
        }
        let report = self.report(file)?;
        if self.json {
            print_line(&report.to_json())?;
        } else {
            print_line(&report.to_text().trim_end())?;
        }
        match &self.html {
            Some(file) => save_html(file, &report.to_html(), self.json),
            None => Ok(()),
        }
    }

    fn report(&self, file: &str) -> Result<TraceReport> {
        let interval_ms = milliseconds("--interval", self.interval)?;
        let source = read_trace(file, &self.options()?)?;
        let full_trace = source.availability(interval_ms).map_err(spot_error)?;
        let availability = self.select_segment(&full_trace)?;
        let statistics = match (&source.content, &self.segment) {
            (Content::Events(trace), None) => Statistics::of_trace(trace, interval_ms).map_err(spot_error)?,
            _ => Statistics::of(&availability),
        };
        let benchmark = self
            .forecasts
            .then(|| Benchmark::run(&availability, self.capacity))
            .transpose()
            .map_err(spot_error)?;
        Ok(TraceReport::new(file, source, availability, statistics, benchmark))
    }

    fn options(&self) -> Result<ReadOptions> {
        let interval_ms = self.gap.map(|gap| milliseconds("--gap", gap)).transpose()?;
        Ok(ReadOptions { interval_ms, capacity: self.capacity })
    }

    /// Returns the intervals that `--segment` selects.
    fn select_segment(&self, full_trace: &Availability) -> Result<Availability> {
        let Some(segment) = &self.segment else { return Ok(full_trace.clone()) };
        let bounds =
            segment.split_once("..").and_then(|(from, to)| Some((from.parse().ok()?, to.parse().ok()?)));
        let (from, to) = bounds.ok_or_else(|| {
            Error::Usage(format!(
                "invalid value '{segment}' for --segment: expected a range of intervals such as 330..390"
            ))
        })?;
        full_trace.segment(from, to).map_err(spot_error)
    }

    /// Writes a generated trace to standard output.
    fn write_generated(&self, generator: &str, fit: &str) -> Result<()> {
        let generator = Generator::named(generator).map_err(spot_error)?;
        let interval_ms = milliseconds("--interval", self.interval)?;
        let full_trace = read_trace(fit, &self.options()?)?.availability(interval_ms).map_err(spot_error)?;
        let reference = self.select_segment(&full_trace)?;
        let capacity = self.capacity.unwrap_or_else(|| reference.peak());
        let intervals = self.intervals.unwrap_or(reference.intervals.len());
        let trace = generator.generate(&reference, capacity, intervals, self.seed).map_err(spot_error)?;
        let mut rows = BufWriter::new(std::io::stdout().lock());
        writeln!(rows, "# made by dunlin spot trace --generate {} --seed {}", generator.name, self.seed)
            .and_then(|()| trace.write(&mut rows))
            .and_then(|()| rows.flush())
            .map_err(Error::io("cannot write to standard output"))
    }
}
