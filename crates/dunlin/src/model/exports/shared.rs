//! Exports that all workers write together, if they share the model's directory.
//!
//! The offset of a row's text is known only when all earlier rows have been formatted. To bound their memory, the
//! workers therefore take consecutive rows from the saved tables in *rounds*:
//!
//! 1. Rank 0, which alone has the IDs of users and items, sends each worker those of its rows.
//! 2. The workers format their rows and exchange the lengths of their texts.
//! 3. Each worker writes its texts behind those of the lower ranks.
//!
//! Finally, each worker verifies the writes of the previous one.

use super::{Tables, Task, Text, format};
use crate::data::distributed::Group;
use crate::data::progress::{self, Pass};
use crate::data::{Names, Shape};
use crate::model::DynAlgorithm;
use crate::placement::share;
use crate::table::io::{MODEL, SharedFile, TablesReader, WrittenRange, cannot_write};
use crate::table::{Axis, TableSpec};
use crate::util::parallel::{Emit, available_threads, map_in_order};
use crate::{Error, Result};
use dunlin_os::fs::AtomicFile;
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The maximum number of tasks per worker and round.
const TASKS_PER_ROUND: usize = 8;

/// A list of IDs without an allocation for each, which rank 0 would have to make for all workers.
#[derive(Serialize, Deserialize)]
struct PackedIds {
    text: String,
    lengths: Vec<usize>,
}

impl PackedIds {
    fn new(ids: &[String]) -> PackedIds {
        PackedIds { text: ids.concat(), lengths: ids.iter().map(String::len).collect() }
    }

    /// Returns the IDs, or `None` if the lengths do not match the text.
    fn unpack(&self) -> Option<Vec<String>> {
        let mut rest = &self.text[..];
        let next = |length: &usize| {
            let id;
            (id, rest) = rest.split_at_checked(*length)?;
            Some(id.to_string())
        };
        self.lengths.iter().map(next).collect()
    }
}

/// One worker's view of a saved model with [`TableAccess::RatedRows`](crate::algorithm::TableAccess).
struct Exporter<'a> {
    algorithm: &'a dyn DynAlgorithm,
    shape: &'a Shape,
    tables: TablesReader,
    /// The names of the files to write.
    files: Vec<String>,
}

/// Writes the exports of the tables in the directory `out`. Only rank 0 needs the `names`. Returns `false` and leaves
/// no files if any worker cannot do its part. Rank 0 should then write them alone, and report its own error if any.
///
/// # Blocking
/// Waits for all workers.
pub(crate) fn write_shared(
    group: Group,
    out: &Path,
    algorithm: &dyn DynAlgorithm,
    (shape, names): (&Shape, &Names),
) -> Result<bool> {
    let tasks = Task::all(&algorithm.plan().tables);
    let prepared = Exporter::open(out, algorithm, shape, &tasks).ok().and_then(|exporter| {
        let paths: Vec<_> = exporter.files.iter().map(|name| out.join(name)).collect();
        let created = paths.iter().filter(|_| group.rank() == 0).map(|path| AtomicFile::create(path).ok());
        let created = created.collect::<Option<Vec<_>>>()?;
        Some((exporter, paths, created))
    });
    let Some((exporter, paths, created)) = if_all_succeed(group, prepared)? else { return Ok(false) };
    let files = paths.iter().map(|path| SharedFile::open(path).ok()).collect();
    let Some(written) = exporter.write_rounds(group, &tasks, names, files)? else { return Ok(false) };
    let mut messages = vec![Vec::new(); group.size()];
    messages[(group.rank() + 1) % group.size()] = written;
    let is_intact = group
        .all_to_all(messages)?
        .iter()
        .all(|written| paths.iter().zip(written).all(|(path, ranges)| SharedFile::contains(path, ranges)));
    if if_all_succeed(group, is_intact.then_some(()))?.is_none() {
        return Ok(false);
    }
    created.into_iter().zip(&paths).try_for_each(|(file, path)| file.commit().map_err(cannot_write(path)))?;
    Ok(true)
}

impl<'a> Exporter<'a> {
    fn open(
        out: &Path,
        algorithm: &'a dyn DynAlgorithm,
        shape: &'a Shape,
        tasks: &[Task],
    ) -> Result<Exporter<'a>> {
        let tables = TablesReader::open_unverified(&out.join(MODEL))?;
        let mut files = Vec::new();
        // The first row of each table reveals its files.
        for task in tasks.iter().filter(|task| task.rows.start == 0) {
            let params =
                Task { rows: 0..1, ..*task }.load(&algorithm.plan().tables, Tables::File(&tables))?;
            algorithm
                .readable(shape, &Names::default(), &params, &mut |name, _| files.push(name.to_string()));
        }
        files.sort();
        files.dedup();
        Ok(Exporter { algorithm, shape, tables, files })
    }

    fn specs(&self) -> &[TableSpec] {
        &self.algorithm.plan().tables
    }

    /// Writes this worker's share of the `tasks`. `files` is `None` once this worker has had an error. Returns the ranges
    /// that it has written to each file, or `None` if any worker has had an error.
    fn write_rounds(
        &self,
        group: Group,
        tasks: &[Task],
        names: &Names,
        mut files: Option<Vec<SharedFile>>,
    ) -> Result<Option<Vec<Vec<WrittenRange>>>> {
        let rounds = tasks.len().div_ceil(group.size() * TASKS_PER_ROUND);
        let _pass = Pass::join(&|| rounds as u64);
        let mut sizes = vec![0u64; self.files.len()];
        for round in 0..rounds {
            group.report_progress();
            let tasks = &tasks[share(tasks.len(), rounds, round)];
            let ids = self.scatter_ids(group, tasks, names)?;
            let texts = self.format(&tasks[share(tasks.len(), group.size(), group.rank())], &ids).ok();
            let length = |texts: &Vec<String>| texts.iter().map(|text| text.len() as u64).sum();
            let lengths: Option<Vec<u64>> =
                texts.as_ref().filter(|_| files.is_some()).map(|texts| texts.iter().map(length).collect());
            let lengths: Option<Vec<_>> = group.concat(vec![lengths])?.into_iter().collect();
            let Some((lengths, texts)) = lengths.zip(texts) else { return Ok(None) };
            for (rank, lengths) in lengths.into_iter().enumerate() {
                if rank == group.rank() {
                    files.take_if(|files| write_texts(files, &sizes, &texts).is_err());
                }
                sizes.iter_mut().zip(lengths).for_each(|(size, length)| *size = size.saturating_add(length));
            }
            progress::advance(1);
        }
        if_all_succeed(
            group,
            files.and_then(|files| files.into_iter().map(|file| file.finish().ok()).collect()),
        )
    }

    /// Returns the IDs for each task in this worker's share of the `tasks`.
    fn scatter_ids(&self, group: Group, tasks: &[Task], names: &Names) -> Result<Vec<PackedIds>> {
        let ids = |Task { table, rows }: &Task| {
            let ids = if self.specs()[*table].axis == Axis::Example { &names.rows } else { &names.columns };
            PackedIds::new(ids.get(rows.clone()).unwrap_or_default())
        };
        group.scatter(|rank| tasks[share(tasks.len(), group.size(), rank)].iter().map(ids).collect())
    }

    /// Returns the texts of the `tasks` for each file.
    fn format(&self, tasks: &[Task], ids: &[PackedIds]) -> Result<Vec<Vec<String>>> {
        let produce = |index: usize, emit: Emit<Text>| {
            let (task, mut names) = (&tasks[index], Names::default());
            let mut params = task.load(self.specs(), Tables::File(&self.tables))?;
            let table = &mut params.replicas[task.table];
            let mut ids = ids.get(index).and_then(PackedIds::unpack).unwrap_or_default();
            if ids.len() != task.rows.len() {
                return Err(Error::Damaged("some rows have no IDs".into()));
            }
            // Renumber the rows to match the IDs. Row 0 stays reserved, because a file's header precedes it.
            if table.first > 0 {
                table.first = 1;
                ids.insert(0, String::new());
            }
            *(if table.spec.axis == Axis::Example { &mut names.rows } else { &mut names.columns }) = ids;
            format(self.algorithm, (self.shape, &names), &params, emit)
        };
        let mut texts = vec![Vec::new(); self.files.len()];
        map_in_order(tasks.len(), (available_threads(), TASKS_PER_ROUND), &produce, &mut |(name, text)| {
            let file = self.files.binary_search(&name);
            texts[file.map_err(|_| Error::Damaged(format!("unexpected export {name}")))?].push(text);
            Ok(())
        })?;
        Ok(texts)
    }
}

/// Writes the `texts` of each file, starting at its entry in `offsets`.
fn write_texts(files: &mut [SharedFile], offsets: &[u64], texts: &[Vec<String>]) -> Result<()> {
    for ((file, mut offset), texts) in files.iter_mut().zip(offsets.iter().copied()).zip(texts) {
        for text in texts {
            file.write_at(offset, text.as_bytes())?;
            offset += text.len() as u64;
        }
    }
    Ok(())
}

/// Returns this worker's `value`, or `None` if any worker has none.
fn if_all_succeed<T>(group: Group, value: Option<T>) -> Result<Option<T>> {
    let succeeded = group.all_reduce(value.is_some(), |all, other| *all &= other)?;
    Ok(value.filter(|_| succeeded))
}
