//! The input of a format reader, divided into splits that ranks parse independently.
//!
//! A split is a byte range of the concatenated files. Its bounds are first spaced evenly and then moved to
//! the start of a row. If quoted fields contain line breaks, the start of a row can only be guessed. Parsing
//! the preceding split verifies the guess: if that split ends inside a quoted field, it is extended to the
//! end of the file and parsed again. The same applies to input to predict that ends in empty rows, which are
//! padding at the end of a file but data elsewhere.

mod boundary;
mod file_set;

use crate::collective::{Assignment, Group, SharedError, malformed_message};
use crate::input::{
    EncodingOverride, FileSegment, Input, MAX_REMARKS, Replay, fallback_encoding, needs_encoding,
};
use crate::progress::Pass;
use crate::{DetectedFormat, storage};
use arrow_array::RecordBatch;
pub(crate) use boundary::Boundary;
use dunlin_error::{Error, Result};
pub use file_set::{FileSet, Manifest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ops::{ControlFlow, Range};

/// The size in bytes below which a range of files is not divided further.
const MIN_SPLIT_BYTES: u64 = 64 << 10;

/// The input that a group of ranks reads.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Inputs<'a> {
    /// Any source that [`Reader::read`](crate::Reader::read) accepts. It can be read only by a group of one rank.
    Source(&'a str),
    /// Files that are [splittable](FileSet::is_splittable).
    Files(&'a FileSet),
}

/// The input of a format reader, divided into splits.
pub(crate) struct Splits<'a> {
    /// The start of the first file, for detecting the format. All ranks have it.
    pub(crate) head: Input,
    /// The rank that parses each split.
    pub(crate) assignment: Assignment<'a>,
    /// The name of the first file.
    first_file: String,
    /// The last encoding other than UTF-8 among the parsed files, and any remark about it.
    pub(crate) encoding: DetectedFormat,
    split_source: SplitSource<'a>,
}

enum SplitSource<'a> {
    /// One split that consists of the whole input, which may be a stream. The first pass consumes `head`.
    Undivided {
        replay: Replay<'a>,
        is_head_consumed: bool,
    },
    Files(Files<'a>),
    /// One split that consists of a DataFrame.
    Frame(FileRange<'a>),
}

struct Files<'a> {
    set: &'a FileSet,
    encoding: EncodingOverride,
    /// The position of each file in the concatenation of all files, followed by their total size.
    offsets: Vec<u64>,
    /// The position at which each split starts, followed by the total size.
    bounds: Vec<u64>,
}

/// The part of a file that belongs to a split.
pub(crate) struct FileRange<'a> {
    pub(crate) name: &'a str,
    /// The size of the whole file.
    pub(crate) size: u64,
    pub(crate) bytes: Range<u64>,
    /// The rows, if they are in memory. They then count as a file of one byte.
    pub(crate) frame: Option<&'a RecordBatch>,
}

/// The result of parsing a split, in the form in which it is sent to the other ranks.
#[derive(Serialize, Deserialize)]
enum SplitOutcome {
    /// The encoding of the split, and its [remarks](Input::remarks).
    Parsed(DetectedFormat, Vec<String>),
    /// The split ended inside a row.
    Misaligned,
    Failed(SharedError),
    /// See [`Splits::try_parse`].
    Retryable(String),
}

/// The combined result of all splits, if none of them returned an error.
enum CombinedOutcome {
    /// All splits were parsed, and this is their [encoding](Splits::encoding).
    Parsed(DetectedFormat),
    /// The split with this index ended inside a row.
    Misaligned(usize),
    Retryable(String),
}

/// A value, or a problem with the data that other parsing rules may resolve.
pub(crate) type ParseAttempt<T> = std::result::Result<T, String>;

impl<'a> Splits<'a> {
    /// Creates one split from `input`, which `replay` can reopen.
    pub(crate) fn undivided(input: Input, replay: Replay<'a>) -> Splits<'a> {
        Splits {
            first_file: input.name().into(),
            head: input,
            assignment: Assignment::single(),
            encoding: DetectedFormat::default(),
            split_source: SplitSource::Undivided { replay, is_head_consumed: false },
        }
    }

    /// Creates one split from a DataFrame, which is read as a [`FileRange`].
    pub(crate) fn of_frame(name: &'a str, frame: &'a RecordBatch) -> Result<Splits<'a>> {
        Ok(Splits {
            first_file: name.into(),
            head: Input::from_head(name, Vec::new())?,
            assignment: Assignment::single(),
            encoding: DetectedFormat::default(),
            split_source: SplitSource::Frame(FileRange { name, size: 1, bytes: 0..1, frame: Some(frame) }),
        })
    }

    /// Opens a set of files, which must be [divided](Splits::divide) before they are parsed. The encodings have
    /// the same meaning as in [`fallback_encoding`].
    pub(crate) fn open(
        set: &'a FileSet,
        group: Group<'a>,
        (explicit, training_encoding): (Option<&str>, Option<&str>),
    ) -> Result<Splits<'a>> {
        let encoding = match fallback_encoding(explicit, training_encoding) {
            None => EncodingOverride::for_all(explicit),
            Some(fallback) => {
                let local = set.files.iter().filter(|file| set.first_rank_with(file) == group.rank());
                let mut names: Vec<String> = local.map(|file| file.name.clone()).collect();
                names.retain(|name| needs_encoding(fallback, |encoding| Input::open_as(name, encoding)));
                EncodingOverride::for_files(fallback, group.concat(names)?)
            }
        };
        let first = &set.files[0];
        let owner = set.first_rank_with(first);
        let head =
            group.compute_on(owner, || Input::open_as(&first.name, encoding.of(&first.name))?.into_head())?;
        Splits::with_head(set, group, head, encoding)
    }

    /// Opens a set of Parquet or Arrow files, which must be [divided](Splits::divide). Their splits are read as [`FileRange`]s.
    pub(crate) fn open_columnar(set: &'a FileSet, group: Group<'a>) -> Result<Splits<'a>> {
        Splits::with_head(set, group, Vec::new(), EncodingOverride::default())
    }

    fn with_head(
        set: &'a FileSet,
        group: Group<'a>,
        head: Vec<u8>,
        encoding: EncodingOverride,
    ) -> Result<Splits<'a>> {
        let first = &set.files[0];
        let owner = set.first_rank_with(first);
        let mut offsets = vec![0];
        set.files.iter().for_each(|file| offsets.push(offsets[offsets.len() - 1] + file.bytes));
        Ok(Splits {
            head: Input::from_head(&first.name, head)?,
            assignment: Assignment { group, owners: vec![owner] },
            first_file: first.name.clone(),
            encoding: DetectedFormat::default(),
            split_source: SplitSource::Files(Files { set, encoding, offsets, bounds: Vec::new() }),
        })
    }

    pub(crate) fn group(&self) -> Group<'a> {
        self.assignment.group
    }

    pub(crate) fn first_file(&self) -> &str {
        &self.first_file
    }

    /// Returns the paths or patterns that select the input, one per line.
    pub(crate) fn source(&self) -> &str {
        match &self.split_source {
            SplitSource::Undivided { .. } | SplitSource::Frame(_) => self.head.name(),
            SplitSource::Files(files) => &files.set.source,
        }
    }

    /// Returns the names of the files, if the input consists of files.
    pub(crate) fn file_names(&self) -> Vec<&str> {
        match &self.split_source {
            SplitSource::Undivided { replay, .. } => replay.files.iter().map(String::as_str).collect(),
            SplitSource::Files(files) => files.set.files.iter().map(|file| file.name.as_str()).collect(),
            SplitSource::Frame(_) => Vec::new(),
        }
    }

    /// Returns the name of the whole dataset, for messages after it has been parsed.
    pub(crate) fn name(&self) -> String {
        self.source().replace('\n', ", ")
    }

    /// Returns whether the whole input can be parsed more than once.
    pub(crate) fn is_repeatable(&self) -> bool {
        match &self.split_source {
            SplitSource::Undivided { replay, .. } => replay.is_complete(),
            SplitSource::Files(_) | SplitSource::Frame(_) => true,
        }
    }

    /// Returns the total size of the files, or `None` if the input is not divided.
    pub(crate) fn divided_bytes(&self) -> Option<u64> {
        match &self.split_source {
            SplitSource::Undivided { .. } | SplitSource::Frame(_) => None,
            SplitSource::Files(files) => Some(files.set.bytes()),
        }
    }

    /// Divides the files among the ranks that have them, at positions where `boundary` allows it.
    pub(crate) fn divide(&mut self, boundary: Boundary) -> Result<()> {
        let SplitSource::Files(files) = &mut self.split_source else { return Ok(()) };
        let group = self.assignment.group;
        let (starts, owners) = assign_splits(files.set, group.size());
        self.assignment.owners = owners;
        let aligned = self.assignment.local().map(|split| files.align(starts[split], boundary)).collect();
        files.bounds = self.assignment.all_gather(group.share_error(aligned)?)?;
        files.bounds.push(files.set.bytes());
        self.remove_empty_splits();
        Ok(())
    }

    fn remove_empty_splits(&mut self) {
        let SplitSource::Files(Files { bounds, .. }) = &mut self.split_source else { return };
        let (mut starts, mut owners) = (vec![0], Vec::new());
        for (end, owner) in bounds[1..].iter().zip(&self.assignment.owners) {
            if *end > starts[starts.len() - 1] {
                starts.push(*end);
                owners.push(*owner);
            }
        }
        (*bounds, self.assignment.owners) = (starts, owners);
    }

    /// Extends `split`, which ends inside a row, to the end of its last file.
    pub(crate) fn extend_to_end_of_file(&mut self, split: usize) {
        if let SplitSource::Files(files) = &mut self.split_source {
            files.bounds[split + 1] = files.offsets[files.file_at(files.bounds[split + 1] - 1) + 1];
        }
        self.remove_empty_splits();
    }

    /// Opens `split` for an additional pass.
    ///
    /// Splits other than the first start with an empty file that has the name of the first file. A reader can
    /// therefore skip the header and concatenate the remaining files in the same way for every split.
    pub(crate) fn reopen(&self, split: usize) -> Result<Input> {
        match &self.split_source {
            SplitSource::Undivided { replay, .. } => replay.reopen(),
            SplitSource::Frame(_) => Err(self.head.file_error("a DataFrame cannot be read as text")),
            SplitSource::Files(files) => {
                let segments = files
                    .ranges(split)
                    .map(|range| FileSegment::new(range.name, range.bytes, range.size))
                    .collect();
                let placeholder = (split > 0).then_some(self.first_file.as_str());
                Input::open_segments(&files.set.source, segments, placeholder, &files.encoding)
            }
        }
    }

    /// Calls `parse` with the index of each local split, whether it is the last one, and its input. Returns the
    /// results. If any split fails, all ranks return the error of the first one.
    pub(crate) fn parse<T>(
        &mut self,
        mut parse: impl FnMut(usize, bool, &mut Input) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.try_parse(|split, is_last, input| parse(split, is_last, input).map(Ok))?.map_err(Error::Data)
    }

    /// Works like [`Splits::parse`], but `parse` may also return a problem that the caller can resolve.
    pub(crate) fn try_parse<T>(
        &mut self,
        mut parse: impl FnMut(usize, bool, &mut Input) -> Result<ParseAttempt<T>>,
    ) -> Result<ParseAttempt<Vec<T>>> {
        if let SplitSource::Undivided { replay, is_head_consumed } = &mut self.split_source {
            if std::mem::replace(is_head_consumed, true) {
                self.head = replay.reopen()?;
            }
            let _pass = Pass::join(&|| storage::total_bytes(replay.files));
            let parsed = parse(0, true, &mut self.head);
            // A change alone is not an error, because earlier releases have read files that were still growing.
            let change_warning = replay.changed_file().map(|name| {
                format!("{name} changed while it was being read, so its rows may be incomplete or mixed")
            });
            let parsed = match (parsed, &change_warning) {
                (Err(Error::Data(problem)), Some(change)) => Err(Error::Data(format!("{problem}; {change}"))),
                (Ok(Err(problem)), Some(change)) => Ok(Err(format!("{problem}; {change}"))),
                (parsed, _) => parsed,
            }?;
            self.encoding = encoding_of(&self.head);
            self.encoding.remarks.extend(self.head.remarks().into_iter().chain(change_warning));
            return Ok(parsed.map(|value| vec![value]));
        }
        loop {
            let (mut values, last) = (Vec::new(), self.assignment.owners.len() - 1);
            let combined = self.parse_text(&mut |split, input| {
                Ok(parse(split, split == last, input)?.map(|value| values.push(value)))
            })?;
            match combined {
                CombinedOutcome::Parsed(encoding) => {
                    self.encoding = encoding;
                    return Ok(Ok(values));
                }
                CombinedOutcome::Misaligned(split) => self.extend_to_end_of_file(split),
                CombinedOutcome::Retryable(problem) => return Ok(Err(problem)),
            }
        }
    }

    /// Works like [`Splits::try_parse`] for [columnar](Splits::open_columnar) files.
    pub(crate) fn try_parse_ranges<T>(
        &self,
        mut parse: impl FnMut(&[FileRange]) -> Result<ParseAttempt<T>>,
    ) -> Result<ParseAttempt<Vec<T>>> {
        if let SplitSource::Frame(range) = &self.split_source {
            return Ok(parse(std::slice::from_ref(range))?.map(|value| vec![value]));
        }
        let (files, mut values) = (self.files()?, Vec::new());
        let combined = self.parse_local(&mut |split| {
            let parsed = parse(&files.ranges(split).collect::<Vec<_>>());
            files.check_unchanged(split)?;
            Ok(parsed?.map(|value| values.push(value)).map_or_else(SplitOutcome::Retryable, |()| {
                SplitOutcome::Parsed(DetectedFormat::default(), Vec::new())
            }))
        })?;
        match combined {
            CombinedOutcome::Parsed(_) => Ok(Ok(values)),
            CombinedOutcome::Retryable(problem) => Ok(Err(problem)),
            CombinedOutcome::Misaligned(_) => Err(malformed_message()),
        }
    }

    /// Passes `state` through the ranges of all splits in order, until `step` breaks or fails. Returns the state
    /// or the error on all ranks.
    pub(crate) fn scan_ranges<S: Serialize + DeserializeOwned>(
        &self,
        mut state: S,
        mut step: impl FnMut(&mut S, &FileRange) -> Result<ControlFlow<()>>,
    ) -> Result<S> {
        if let SplitSource::Frame(range) = &self.split_source {
            return step(&mut state, range).map(|_| state);
        }
        let (files, local): (_, Vec<usize>) = (self.files()?, self.assignment.local().collect());
        let (state, error) =
            self.assignment.fold_until((state, None::<SharedError>), &mut |position, (state, error)| {
                Ok(files.ranges(local[position]).try_for_each(|range| {
                    step(state, &range).unwrap_or_else(|cause| {
                        // A file that is being rewritten looks damaged, so report a change in preference to
                        // the decoding error.
                        *error =
                            Some((&files.check_unchanged(local[position]).err().unwrap_or(cause)).into());
                        ControlFlow::Break(())
                    })
                }))
            })?;
        error.map_or(Ok(state), |error| Err(error.into()))
    }

    fn files(&self) -> Result<&Files<'a>> {
        match &self.split_source {
            SplitSource::Files(files) => Ok(files),
            _ => Err(self.head.file_error("a stream cannot be read in ranges")),
        }
    }

    /// Parses the local splits until one fails. If splits fail on several ranks, all ranks return the failure
    /// of the earliest split.
    fn parse_local(
        &self,
        parse_split: &mut dyn FnMut(usize) -> Result<SplitOutcome>,
    ) -> Result<CombinedOutcome> {
        let (mut outcomes, mut has_failed) = (Vec::new(), false);
        let bounds = &self.files()?.bounds;
        let pass =
            Pass::join(&|| self.assignment.local().map(|split| bounds[split + 1] - bounds[split]).sum());
        for split in self.assignment.local() {
            let outcome = (!has_failed)
                .then(|| parse_split(split).unwrap_or_else(|error| SplitOutcome::Failed((&error).into())));
            has_failed = !matches!(outcome, Some(SplitOutcome::Parsed(..)));
            outcomes.push(outcome);
        }
        drop(pass); // Otherwise, a faster thread could add the next pass to this one.
        let (mut encoding, mut remarks) = (DetectedFormat::default(), Vec::new());
        for (split, outcome) in self.assignment.all_gather(outcomes)?.into_iter().enumerate() {
            match outcome.ok_or_else(malformed_message)? {
                SplitOutcome::Parsed(detected, split_remarks) => {
                    remarks.extend(split_remarks);
                    if detected.encoding.is_some() || encoding.encoding.is_none() {
                        encoding = detected;
                    }
                }
                SplitOutcome::Misaligned => return Ok(CombinedOutcome::Misaligned(split)),
                SplitOutcome::Retryable(problem) => return Ok(CombinedOutcome::Retryable(problem)),
                SplitOutcome::Failed(error) => return Err(error.into()),
            }
        }
        encoding.remarks.extend(remarks.into_iter().take(MAX_REMARKS));
        Ok(CombinedOutcome::Parsed(encoding))
    }

    /// Runs [`Splits::parse_local`] for text files.
    fn parse_text(
        &self,
        parse: &mut dyn FnMut(usize, &mut Input) -> Result<ParseAttempt<()>>,
    ) -> Result<CombinedOutcome> {
        let files = self.files()?;
        self.parse_local(&mut |split| {
            let mut input = self.reopen(split)?;
            let parsed = parse(split, &mut input);
            files.check_unchanged(split)?;
            Ok(match parsed {
                Ok(Ok(())) => SplitOutcome::Parsed(encoding_of(&input), input.remarks()),
                _ if input.has_ended_within_file() => SplitOutcome::Misaligned,
                Ok(Err(problem)) => SplitOutcome::Retryable(problem),
                Err(error) => return Err(error),
            })
        })
    }
}

fn encoding_of(input: &Input) -> DetectedFormat {
    let mut format = DetectedFormat::default();
    input.non_utf8_encoding().into_iter().for_each(|detected| format.record_encoding(detected));
    format
}

/// Returns the unaligned start and the owner of each split. Consecutive files that are on the same ranks are
/// divided evenly among those ranks. If the files are small, only the least loaded of those ranks get a
/// split.
fn assign_splits(set: &FileSet, ranks: usize) -> (Vec<u64>, Vec<usize>) {
    let (mut starts, mut owners, mut loads, mut position) = (Vec::new(), Vec::new(), vec![0; ranks], 0);
    for run in set.colocated_runs() {
        let (mut candidates, bytes) =
            (set.ranks_with(&run[0]), run.iter().map(|file| file.bytes).sum::<u64>());
        candidates.sort_by_key(|rank| loads[*rank]);
        candidates.truncate((bytes / MIN_SPLIT_BYTES).max(1) as usize);
        candidates.sort_unstable();
        let count = candidates.len() as u64;
        for (rank, part) in candidates.into_iter().zip(0..) {
            starts.push(position + bytes * part / count);
            owners.push(rank);
            loads[rank] += bytes / count;
        }
        position += bytes;
    }
    (starts, owners)
}

impl Files<'_> {
    /// Returns the index of the file that contains `position`.
    fn file_at(&self, position: u64) -> usize {
        self.offsets.partition_point(|offset| *offset <= position) - 1
    }

    /// Moves `position` to the start of a row of its file, or to either end of that file.
    fn align(&self, position: u64, boundary: Boundary) -> Result<u64> {
        let index = self.file_at(position);
        let (file, start) = (&self.set.files[index], self.offsets[index]);
        Ok(start + boundary.align(file, position - start, self.encoding.of(&file.name))?)
    }

    /// Returns the indices of the files that `split` overlaps.
    fn indices(&self, split: usize) -> Range<usize> {
        self.file_at(self.bounds[split])..self.file_at(self.bounds[split + 1] - 1) + 1
    }

    fn check_unchanged(&self, split: usize) -> Result<()> {
        self.set.files[self.indices(split)].iter().try_for_each(|file| file.check_unchanged())
    }

    /// Returns the parts of files that make up `split`.
    fn ranges(&self, split: usize) -> impl Iterator<Item = FileRange<'_>> {
        let (start, end) = (self.bounds[split], self.bounds[split + 1]);
        self.indices(split).map(move |index| {
            let (file, offset) = (&self.set.files[index], self.offsets[index]);
            let bytes = start.saturating_sub(offset)..(end - offset).min(file.bytes);
            FileRange { name: &file.name, size: file.bytes, bytes, frame: None }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestDir;

    fn open_undivided(files: &[String]) -> Splits<'_> {
        let mut replay = Replay::new(|_| Input::open(&files[0]));
        replay.files = files;
        Splits::undivided(replay.open(None, None).unwrap(), replay)
    }

    #[test]
    fn an_undivided_file_that_changes_while_it_is_parsed_is_reported() {
        let directory = TestDir::with_files(&[("rows.csv", "1,2\n")]);
        let files = [directory.path("rows.csv")];
        for is_changed in [false, true] {
            let mut splits = open_undivided(&files);
            let change = || std::fs::write(&files[0], "1,2\n3,4\n").unwrap();
            splits.parse(|_, _, _| Ok(is_changed.then(change))).unwrap();
            assert_eq!(splits.encoding.remarks.concat().contains("changed while"), is_changed);
        }
    }

    #[test]
    fn an_undivided_file_that_changes_after_it_is_opened_is_reported() {
        let directory = TestDir::with_files(&[("rows.csv", "1,2\n")]);
        let files = [directory.path("rows.csv")];
        for is_changed in [false, true] {
            let mut splits = open_undivided(&files);
            if is_changed {
                std::fs::write(&files[0], "1,2\n3,4\n").unwrap();
            }
            let error = splits.parse(|_, _, _| Err::<(), _>(Error::Data("bad row".into()))).unwrap_err();
            assert_eq!(error.to_string().contains("changed while"), is_changed);
            splits.parse(|_, _, _| Ok(())).unwrap();
            assert_eq!(splits.encoding.remarks.concat().contains("changed while"), is_changed);
        }
    }
}
