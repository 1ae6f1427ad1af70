//! Exports that all workers write together, if they share the model's directory.
//!
//! The offset of a row's text is known only when all earlier rows have been formatted. To bound their memory, the
//! workers therefore take consecutive rows from the saved tables in *rounds*:
//!
//! 1. Rank 0, which alone has the IDs of users and items, sends each worker those of its rows.
//! 2. The workers format their rows and exchange the lengths of their texts.
//! 3. Each worker writes its texts behind those of the lower ranks.
//!
//! Finally, each worker verifies the writes of the next one.

use super::{Tables, Task, Text, cannot_write, format};
use crate::data::progress::{self, Pass};
use crate::data::{Names, Shape};
use crate::model::DynAlgorithm;
use crate::placement::share;
use crate::table::io::{MODEL, SharedFile, TablesReader, WrittenRange};
use crate::table::{Axis, TableSpec};
use crate::util::channel::CONTROL;
use crate::util::parallel::{Emit, available_threads, map_in_order};
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use dunlin_os::fs::AtomicFile;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::Path;

/// The maximum number of tasks per worker and round.
const TASKS_PER_ROUND: usize = 8;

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
    comm: &mut Comm,
    out: &Path,
    algorithm: &dyn DynAlgorithm,
    (shape, names): (&Shape, &Names),
) -> Result<bool> {
    let tasks = Task::all(&algorithm.plan().tables);
    let prepared = Exporter::open(out, algorithm, shape, &tasks).ok().and_then(|exporter| {
        let paths: Vec<_> = exporter.files.iter().map(|name| out.join(name)).collect();
        let created = paths.iter().filter(|_| comm.rank() == 0).map(|path| AtomicFile::create(path).ok());
        let created = created.collect::<Option<Vec<_>>>()?;
        Some((exporter, paths, created))
    });
    let Some((exporter, paths, created)) = if_all_succeed(comm, prepared)? else { return Ok(false) };
    let files = paths.iter().map(|path| SharedFile::open(path).ok()).collect();
    let Some(written) = exporter.write_rounds(comm, &tasks, names, files)? else { return Ok(false) };
    comm.set_status("verifying the exports");
    let next = &written[(comm.rank() + 1) % written.len()];
    let is_intact = paths.iter().zip(next).all(|(path, ranges)| SharedFile::contains(path, ranges));
    if if_all_succeed(comm, is_intact.then_some(()))?.is_none() {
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
    /// that each worker has written to each file, or `None` if any has had an error.
    fn write_rounds(
        &self,
        comm: &mut Comm,
        tasks: &[Task],
        names: &Names,
        mut files: Option<Vec<SharedFile>>,
    ) -> Result<Option<Vec<Vec<Vec<WrittenRange>>>>> {
        let rounds = tasks.len().div_ceil(comm.size() * TASKS_PER_ROUND);
        let _pass = Pass::join(&|| rounds as u64);
        let mut sizes = vec![0u64; self.files.len()];
        for round in 0..rounds {
            comm.set_status("writing the exports");
            let tasks = &tasks[share(tasks.len(), rounds, round)];
            let ids = self.scatter_ids(comm, tasks, names)?;
            let texts = self.format(&tasks[share(tasks.len(), comm.size(), comm.rank())], &ids).ok();
            let length = |texts: &Vec<String>| texts.iter().map(|text| text.len() as u64).sum();
            let lengths: Option<Vec<u64>> =
                texts.as_ref().filter(|_| files.is_some()).map(|texts| texts.iter().map(length).collect());
            let Some((lengths, texts)) = all_gather(comm, lengths)?.zip(texts) else { return Ok(None) };
            for (rank, lengths) in lengths.into_iter().enumerate() {
                if rank == comm.rank() {
                    files.take_if(|files| write_texts(files, &sizes, &texts).is_err());
                }
                sizes.iter_mut().zip(lengths).for_each(|(size, length)| *size = size.saturating_add(length));
            }
            progress::advance(1);
        }
        all_gather(comm, files.and_then(|files| files.into_iter().map(|file| file.finish().ok()).collect()))
    }

    /// Returns the IDs for each task in this worker's share of the `tasks`.
    fn scatter_ids(&self, comm: &mut Comm, tasks: &[Task], names: &Names) -> Result<Vec<Message>> {
        let (rank, size) = (comm.rank(), comm.size());
        for worker in (0..size).filter(|_| rank == 0) {
            for Task { table, rows } in &tasks[share(tasks.len(), size, worker)] {
                let ids =
                    if self.specs()[*table].axis == Axis::Example { &names.rows } else { &names.columns };
                comm.send(
                    worker,
                    CONTROL,
                    Message::new(&ids.get(rows.clone()).unwrap_or_default(), Buffer::new()),
                )?;
            }
        }
        share(tasks.len(), size, rank)
            .map(|_| Ok(comm.recv(CONTROL, Some(0), "the IDs to export")?))
            .collect()
    }

    /// Returns the texts of the `tasks` for each file.
    fn format(&self, tasks: &[Task], ids: &[Message]) -> Result<Vec<Vec<String>>> {
        let produce = |index: usize, emit: Emit<Text>| {
            let (task, mut names) = (&tasks[index], Names::default());
            let mut params = task.load(self.specs(), Tables::File(&self.tables))?;
            let table = &mut params.replicas[task.table];
            let mut ids: Vec<String> = ids[index].head()?;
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

/// Returns the `value` of every worker, or `None` if any has none.
fn all_gather<T: Serialize + DeserializeOwned>(comm: &mut Comm, value: Option<T>) -> Result<Option<Vec<T>>> {
    let messages = comm.all_gather(Message::new(&value, Buffer::new()))?;
    messages.iter().map(|message| Ok(message.head::<Option<T>>()?)).collect()
}

/// Returns this worker's `value`, or `None` if any worker has none.
fn if_all_succeed<T>(comm: &mut Comm, value: Option<T>) -> Result<Option<T>> {
    Ok(all_gather(comm, value.as_ref().map(drop))?.and(value))
}
