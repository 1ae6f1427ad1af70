//! The human-readable files that are saved next to a model.

mod shared;

pub(crate) use shared::write_shared;

use super::registry::RECOMMENDER_FILES;
use super::{Checksums, DynAlgorithm, Model, tables};
use crate::Result;
use crate::algorithm::TableAccess;
use crate::data::progress::{self, Pass};
use crate::data::{Names, OneHotNames, Shape};
use crate::evaluation::RunEvaluation;
use crate::table::io::{TablesReader, cannot_write};
use crate::table::{Params, Storage, TableSpec};
use crate::util::parallel::{Emit, available_threads, map_in_order};
use dunlin_os::fs::AtomicFile;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::Write;
use std::ops::Range;
use std::path::Path;

/// The approximate total size in bytes of the table rows that one task formats.
const TASK_BYTES: usize = 256 << 10;

/// The maximum number of threads. More would only wait for the disk.
const MAX_THREADS: usize = 16;

/// The location of the tables to export.
#[derive(Clone, Copy)]
pub(super) enum Tables<'a> {
    Memory(&'a Params),
    File(&'a TablesReader),
}

impl Model {
    /// Returns the names of this model's exports in `out` that would remain if the files in `draft` were moved there.
    pub(super) fn outdated_exports(&self, out: &Path, draft: &Path) -> Vec<&'static str> {
        self.exports.iter().copied().filter(is_outdated(out, draft)).collect()
    }

    /// Returns the names of the files in the run directory `out` that would describe an earlier model if the model in
    /// `draft` were moved there.
    pub fn outdated_run_files(&self, out: &Path, draft: &Path) -> Vec<&'static str> {
        let evaluation = Some(RunEvaluation::FILE).filter(is_outdated(out, draft));
        let mut names = self.outdated_exports(out, draft);
        names.extend(outdated_recommender_files(out, draft).chain(evaluation));
        names
    }
}

/// Returns the names of the recommender's files in `out` that belong to another model than the one in `draft`, and
/// that `draft` does not replace.
pub(super) fn outdated_recommender_files(out: &Path, draft: &Path) -> impl Iterator<Item = &'static str> {
    let checksums = Checksums::read(out).zip(Checksums::read(draft));
    let is_same_model = checksums.is_some_and(|(earlier, new)| earlier.identifies(&new));
    RECOMMENDER_FILES.into_iter().filter(move |_| !is_same_model).filter(is_outdated(out, draft))
}

/// Returns a test for the names of the files that are in `out`, but not in `draft`.
fn is_outdated(out: &Path, draft: &Path) -> impl Fn(&&str) -> bool {
    move |name| out.join(name).exists() && !draft.join(name).exists()
}

/// The name of a file, and text to append to it.
type Text = (String, String);

/// A range of table rows that is formatted at once.
struct Task {
    table: usize,
    rows: Range<usize>,
}

impl Task {
    /// Divides the tables into tasks, in the order of their text.
    fn all(specs: &[TableSpec]) -> Vec<Task> {
        let mut tasks = Vec::new();
        for (table, spec) in specs.iter().enumerate().filter(|(_, spec)| tables::is_divisible(spec)) {
            let step = TASK_BYTES.div_ceil(spec.bytes_per_row());
            let starts = (0..spec.rows).step_by(step);
            tasks.extend(starts.map(|first| Task { table, rows: first..spec.rows.min(first + step) }));
        }
        tasks
    }

    /// Returns tables that have only the rows of this task.
    fn load(&self, specs: &[TableSpec], source: Tables) -> Result<Params> {
        let (spec, mut rows) = (&specs[self.table], self.rows.clone());
        let values = match source {
            Tables::File(file) => file.read_rows(spec, &mut rows)?,
            Tables::Memory(params) => {
                Storage::from_buffer(spec.element, params.replicas[self.table].row_bytes(rows).into())
            }
        };
        let mut params = Params { replicas: specs.iter().map(tables::empty).collect(), lanes: 1 };
        params.replicas[self.table] = tables::partial(spec, self.rows.start, values);
        Ok(params)
    }
}

/// Passes the texts for `params` to `emit`.
fn format(
    algorithm: &dyn DynAlgorithm,
    (shape, names): (&Shape, &Names),
    params: &Params,
    emit: Emit<Text>,
) -> Result<()> {
    let mut outcome = Ok(());
    algorithm.readable(shape, names, params, &mut |name, text| {
        if outcome.is_ok() {
            outcome = emit((name.into(), text));
        }
    });
    outcome
}

/// Writes the files to the directory `out`. If the model allows it, ranges of rows are formatted in parallel.
pub(super) fn write(
    out: &Path,
    algorithm: &dyn DynAlgorithm,
    (shape, names): (&Shape, OneHotNames),
    source: Tables,
) -> Result<()> {
    let needed = match source {
        Tables::Memory(params) if names.is_compact() => algorithm.named_columns(params),
        _ => None,
    };
    let names = &*names.expand(needed.as_deref());
    let cannot_write = |name: &str| cannot_write(&out.join(name));
    let mut files: BTreeMap<String, AtomicFile> = BTreeMap::new();
    let mut append = |(name, text): Text| {
        let file = match files.entry(name.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(AtomicFile::create(&out.join(&name)).map_err(cannot_write(&name))?)
            }
        };
        file.file().write_all(text.as_bytes()).map_err(cannot_write(&name))
    };
    match (algorithm.table_access(), source) {
        (TableAccess::Whole, Tables::Memory(params)) => {
            format(algorithm, (shape, names), params, &mut append)?
        }
        (TableAccess::Whole, Tables::File(_)) => {}
        _ => {
            let specs = &algorithm.plan().tables;
            let tasks = Task::all(specs);
            let _pass = Pass::join(&|| tasks.len() as u64);
            let produce = |task: usize, emit: Emit<Text>| {
                let params = tasks[task].load(specs, source)?;
                format(algorithm, (shape, names), &params, emit).inspect(|()| progress::advance(1))
            };
            map_in_order(tasks.len(), (available_threads().min(MAX_THREADS), 4), &produce, &mut append)?;
        }
    }
    files.into_iter().try_for_each(|(name, file)| file.commit().map_err(cannot_write(&name)))
}
