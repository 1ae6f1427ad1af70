//! The visit log: recorded by every rank and replayed by a single worker.
//!
//! A visit has a position in its lane's sequence (the order of the lines) and in its token's sequence (pass,
//! then hop). Any order that preserves both sequences, and creates each view of the merged tables after the
//! same number of merges, gives a bitwise identical result.
//! ```text
//! dunlin order 3: 4 lanes, 32 row blocks, seed 7, data 0c5d17a2b3e4f601, mf {"rank":32}, 160 visits
//! lane  row_block  lap  hop  merged                 (tab-separated)
//! 0     3          0    0    0
//! ```
//!
//! The column `lap` holds the index of the pass, counting the initialization passes of `Algorithm::begin`.
//! Format 2 lacks the model and its settings.

use crate::model::{Model, setting_pairs};
use crate::rng::Stream;
use crate::run::{Run, model_settings};
use crate::{Error, Result};
use dunlin_comm::{Buffer, Message};
use serde_json::Value;
use std::collections::VecDeque;
use std::fmt::Write;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

/// One visit of a row block to a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Visit {
    /// The lane.
    pub lane: usize,
    /// The row block.
    pub row_block: usize,
    /// The index of the ring pass, in which every row block visits every lane once.
    #[doc(alias = "pass")]
    pub lap: u64,
    /// Number of lanes that the row block had already visited in this pass.
    pub hop: usize,
    /// Number of passes that were merged when the lane's view of the merged tables was created.
    pub merged: u64,
}

/// Encodes a rank's visits as a message.
pub fn to_message(visits: &[Visit]) -> Message {
    let mut body = Buffer::new();
    for visit in visits {
        body.extend(&[visit.lane as u64, visit.row_block as u64, visit.lap, visit.hop as u64, visit.merged]);
    }
    Message::new(&(visits.len() as u64), body)
}

/// Decodes the visits of a message from [`to_message`].
///
/// # Errors
/// Returns [`dunlin_comm::Error::BadMessage`] if the message is malformed.
pub fn from_message(message: &Message) -> Result<Vec<Visit>> {
    let count = message.head::<u64>()? as usize;
    Ok(from_numbers(message.numbers::<u64>(0, count.saturating_mul(5))?))
}

/// Decodes the body of a message from [`to_message`], ignoring its header.
///
/// # Errors
/// Returns [`dunlin_comm::Error::BadMessage`] if the body is malformed.
pub fn from_body(message: &Message) -> Result<Vec<Visit>> {
    Ok(from_numbers(message.numbers::<u64>(0, message.body.len() / 40 * 5)?))
}

fn from_numbers(numbers: &[u64]) -> Vec<Visit> {
    let visit = |n: &[u64; 5]| Visit {
        lane: n[0] as usize,
        row_block: n[1] as usize,
        lap: n[2],
        hop: n[3] as usize,
        merged: n[4],
    };
    numbers.as_chunks().0.iter().map(visit).collect()
}

/// The header of a visit log. A run can replay the log only if all fields match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogHeader<'a> {
    /// Number of lanes.
    pub lanes: usize,
    /// Number of row blocks.
    pub row_blocks: usize,
    /// The run's seed.
    pub seed: u64,
    /// Fingerprint of the training data.
    pub data: &'a str,
}

impl LogHeader<'_> {
    /// Returns the start of the first line of a log in this `format`.
    fn line(&self, format: u8) -> String {
        let LogHeader { lanes, row_blocks, seed, data } = self;
        format!("dunlin order {format}: {lanes} lanes, {row_blocks} row blocks, seed {seed}, data {data}")
    }
}

/// Writes the visits of all lanes in format 2. The visits of each lane must be in order.
///
/// # Errors
/// Returns [`Error::Io`] if the file cannot be written.
pub fn write(path: &Path, header: &LogHeader, visits: &[Visit]) -> Result<()> {
    write_lines(path, &header.line(2), visits)
}

/// Works like [`write`], but also records the model and the settings of `run`.
pub(crate) fn write_run(path: &Path, header: &LogHeader, run: &Run, visits: &[Visit]) -> Result<()> {
    write_lines(path, &format!("{}, {} {}", header.line(3), run.model, run.settings), visits)
}

/// Returns the settings with which `model` replays the log at `path`, as pairs for [`Model::settings`].
///
/// A log in format 2 gets the defaults of the releases that wrote it. If the log is invalid, there are no pairs, and
/// [`ReplayLog::read`] reports the problem.
///
/// # Errors
/// Returns [`Error::Usage`] if the log is of another model.
pub fn recorded_settings(path: &Path, model: &Model) -> Result<Vec<(String, String)>> {
    let first = first_line(path).unwrap_or_default();
    let stored = match parse_settings(&first) {
        Some((name, settings)) if name == model.name => model_settings(&settings),
        Some((name, _)) => {
            let (path, model) = (path.display(), model.name);
            return Err(Error::Usage(format!(
                "--replay {path}: this is a log of {name}, so {model} cannot replay it"
            )));
        }
        None if first.starts_with("dunlin order 2:") => (model.config_defaults)(),
        None => return Ok(Vec::new()),
    };
    Ok(setting_pairs(&model.migrate_settings(&stored, false)))
}

fn first_line(path: &Path) -> Option<String> {
    BufReader::new(File::open(path).ok()?).lines().next()?.ok()
}

/// Returns the model and its settings from the `first` line of a log in format 3.
fn parse_settings(first: &str) -> Option<(&str, Value)> {
    let (fields, _count) = first.strip_prefix("dunlin order 3:")?.rsplit_once(", ")?;
    let (fields, settings) = fields.split_at(fields.find(" {")?);
    Some((fields.rsplit_once(' ')?.1, serde_json::from_str(settings).ok()?))
}

fn write_lines(path: &Path, header: &str, visits: &[Visit]) -> Result<()> {
    let mut text = format!("{header}, {} visits\nlane\trow_block\tlap\thop\tmerged\n", visits.len());
    for Visit { lane, row_block, lap: pass, hop, merged } in visits {
        let _ = writeln!(text, "{lane}\t{row_block}\t{pass}\t{hop}\t{merged}");
    }
    std::fs::write(path, text).map_err(Error::io(format!("writing {}", path.display())))
}

/// The remaining visits of a log that is being replayed.
#[derive(Clone, Debug)]
pub struct ReplayLog {
    lanes: Vec<VecDeque<Visit>>,
    file_name: String,
    /// The settings of the run that wrote the log. Format 2 has none.
    settings: Option<Value>,
    /// Chooses among the runnable visits. Every choice gives the same result.
    rng: Stream,
}

impl ReplayLog {
    /// Reads a visit log whose header must match `header`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] or [`Error::Data`] with the file, the line and the problem.
    pub fn read(path: &Path, header: &LogHeader) -> Result<ReplayLog> {
        let file_name = path.display().to_string();
        let invalid = |description: String| Error::Data(format!("--replay {file_name}: {description}"));
        let bytes = std::fs::read(path).map_err(|error| invalid(format!("cannot read it: {error}")))?;
        let text = String::from_utf8(bytes)
            .map_err(|_| invalid("not a text file; pass a file written by --log-order".into()))?;
        let mut lines = text.lines().enumerate();
        let first = lines.next().map_or("", |(_, line)| line);
        let settings = parse_settings(first).map(|(_, settings)| settings);
        let count = parse_header(first, if settings.is_some() { 3 } else { 2 }, &file_name, header)?;
        let LogHeader { lanes, row_blocks, seed, .. } = *header;
        let mut by_lane = vec![VecDeque::new(); lanes];
        for (line, text) in lines.skip(1) {
            let visit = parse(text).filter(|visit| visit.lane < lanes && visit.row_block < row_blocks);
            let Some(visit) = visit else {
                let excerpt: String = text.chars().take(100).collect();
                return Err(Error::Data(format!(
                    "--replay {file_name}:{}: \"{excerpt}\"; expected five integers, starting with a lane \
                     below {lanes} and a row block below {row_blocks}",
                    line + 1
                )));
            };
            by_lane[visit.lane].push_back(visit);
        }
        let found: usize = by_lane.iter().map(VecDeque::len).sum();
        if found != count || !text.ends_with('\n') {
            return Err(invalid(format!(
                "the file is truncated or modified: its header declares {count} visits, but it contains \
                 {found}"
            )));
        }
        Ok(ReplayLog { lanes: by_lane, file_name, settings, rng: crate::rng::stream(seed, "replay", &[]) })
    }

    /// Returns a warning if `run` has other settings, or another parent, than the log records.
    pub(crate) fn settings_warning(&self, run: &Run, model: &Model) -> Option<String> {
        let migrated = |settings| Run { settings: model.migrate_settings(settings, false), ..run.clone() };
        let (option, current, recorded) =
            migrated(&run.settings).first_difference(&migrated(self.settings.as_ref()?))?;
        Some(format!(
            "--replay {}: the log was written with {option} {recorded}, but this run has {current}, so the model will differ",
            self.file_name
        ))
    }

    /// Removes and returns the next visit of a random lane for which `is_runnable` is true.
    pub(super) fn take(&mut self, is_runnable: impl Fn(&Visit) -> bool) -> Option<Visit> {
        let next_visits = self.lanes.iter().filter_map(VecDeque::front);
        let ready: Vec<usize> =
            next_visits.filter(|visit| is_runnable(visit)).map(|visit| visit.lane).collect();
        let lane = *ready.get(self.rng.below(ready.len().max(1)))?;
        self.lanes[lane].pop_front()
    }

    /// Returns the error for a replay that cannot proceed.
    pub(super) fn stuck_error(&self) -> Error {
        let description = match self.lanes.iter().filter_map(VecDeque::front).min_by_key(|visit| visit.lap) {
            None => "the log ends before this run does; use fewer --epochs".to_string(),
            Some(Visit { lane, row_block, lap: pass, hop, .. }) => format!(
                "lane {lane} cannot receive row block {row_block} next, as visit {} of pass {pass}; \
                 replay with the --eval-every of the run that wrote the log",
                hop + 1
            ),
        };
        Error::Usage(format!("--replay {}: {description}", self.file_name))
    }
}

/// Checks the first line of a log in this `format` against `header`, and returns its visit count.
fn parse_header(first: &str, format: u8, file_name: &str, header: &LogHeader) -> Result<usize> {
    if first.starts_with("dunlin order 1:") {
        return Err(Error::Usage(format!(
            "--replay {file_name}:1: the log is from an older dunlin and does not identify its data; record \
             it again with --log-order"
        )));
    }
    let expected = header.line(3);
    let rest = first.strip_prefix(&header.line(format));
    let count = rest.filter(|rest| rest.starts_with(", ")).and_then(|rest| rest.strip_suffix(" visits"));
    count.and_then(|count| count.rsplit_once(", ")?.1.parse().ok()).ok_or_else(|| {
        let excerpt: String = first.chars().take(120).collect();
        Error::Usage(format!(
            "--replay {file_name}:1: found \"{excerpt}\", but this run writes \"{expected}\"; replay with the \
             same data, settings, lanes and seed"
        ))
    })
}

fn parse(line: &str) -> Option<Visit> {
    let mut numbers = line.split('\t').map(|field| field.parse::<u64>().ok());
    let mut next = || numbers.next().flatten();
    let visit = Visit {
        lane: next()? as usize,
        row_block: next()? as usize,
        lap: next()?,
        hop: next()? as usize,
        merged: next()?,
    };
    numbers.next().is_none().then_some(visit)
}

// Aliases for the names of earlier releases.
#[doc(hidden)]
pub use self::{LogHeader as Head, ReplayLog as Script};
