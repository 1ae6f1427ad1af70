//! The human-readable files that are saved next to a model.

use super::{DynAlgorithm, tables};
use crate::algorithm::TableAccess;
use crate::data::progress::{self, Pass};
use crate::data::{OneHotNames, Shape};
use crate::table::io::TablesReader;
use crate::table::{Params, Storage};
use crate::util::parallel::{Emit, available_threads, map_in_order};
use crate::{Error, Result};
use dunlin_os::fs::AtomicFile;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::Write;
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
    let cannot_write = |name: &str| Error::io(format!("cannot write {}", out.join(name).display()));
    let format = |params: &Params, emit: Emit<(String, String)>| {
        let mut outcome = Ok(());
        algorithm.readable(shape, names, params, &mut |name, text| {
            if outcome.is_ok() {
                outcome = emit((name.into(), text));
            }
        });
        outcome
    };
    let mut files: BTreeMap<String, AtomicFile> = BTreeMap::new();
    let mut append = |(name, text): (String, String)| {
        let file = match files.entry(name.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(AtomicFile::create(&out.join(&name)).map_err(cannot_write(&name))?)
            }
        };
        file.file().write_all(text.as_bytes()).map_err(cannot_write(&name))
    };
    match (algorithm.table_access(), source) {
        (TableAccess::Whole, Tables::Memory(params)) => format(params, &mut append)?,
        (TableAccess::Whole, Tables::File(_)) => {}
        _ => {
            let (specs, mut tasks) = (&algorithm.plan().tables, Vec::new());
            for (table, spec) in specs.iter().enumerate().filter(|(_, spec)| tables::is_divisible(spec)) {
                let step = TASK_BYTES.div_ceil(spec.bytes_per_row());
                tasks.extend(
                    (0..spec.rows).step_by(step).map(|first| (table, first..spec.rows.min(first + step))),
                );
            }
            let _pass = Pass::join(&|| tasks.len() as u64);
            let produce = |task: usize, emit: Emit<(String, String)>| {
                let (table, mut rows) = tasks[task].clone();
                let (spec, first) = (&specs[table], rows.start);
                let values = match source {
                    Tables::File(file) => file.read_rows(spec, &mut rows)?,
                    Tables::Memory(params) => {
                        Storage::from_buffer(spec.element, params.replicas[table].row_bytes(rows).into())
                    }
                };
                let mut params = Params { replicas: specs.iter().map(tables::empty).collect(), lanes: 1 };
                params.replicas[table] = tables::partial(spec, first, values);
                format(&params, emit).inspect(|()| progress::advance(1))
            };
            map_in_order(tasks.len(), (available_threads().min(MAX_THREADS), 4), &produce, &mut append)?;
        }
    }
    files.into_iter().try_for_each(|(name, file)| file.commit().map_err(cannot_write(&name)))
}
