//! Prediction and evaluation on several threads and ranks, and within a memory budget.
//!
//! The data is processed in tasks whose results are combined in input order. If the tables do not fit, each task
//! reads the rows that it needs ([`TableAccess`]). Results depend on neither the budget nor the number of threads.

mod ranks;
mod report;

pub use ranks::{check_same, check_same_data};

use super::saved::NameForm;
use super::{Metrics, Model, SavedModel, tables};
use crate::algorithm::{TableAccess, Unit};
use crate::data::distributed::Group;
use crate::data::{
    Batches, Block, Contents, Documents, Kind, Notes, Ratings, Reader, Scratch, SparseRows, UNKNOWN,
};
use crate::loading::read_batches;
use crate::run::memory::scratch_folder;
use crate::table::io::TablesReader;
use crate::table::{Axis, Params, Storage, TableSpec};
use crate::util::humanize::format_bytes;
use crate::util::parallel::Emit;
use crate::{Data, Error, Result, Sums};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::path::Path;

/// The maximum size of the data for one pass over the class blocks. Evaluation sums depend on it, and on
/// the boundaries between ranks.
const MAX_BATCH_BYTES: usize = 16 << 20;
/// The memory for the class scores of one task, and that for its unwritten output, if the budget allows it.
const MAX_BUFFER_BYTES: usize = 64 << 20;
/// The size from which encoded rows are passed on.
const CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of users in a block of ratings that is grouped by user.
const MAX_USERS_PER_BLOCK: usize = 1024;
/// The mean number of training ratings in such a block, if the users have too many for [`MAX_USERS_PER_BLOCK`].
const RATINGS_PER_BLOCK: usize = 1 << 17;
/// The memory for the buffers of a thread that parses input.
const PARSER_BYTES: usize = 32 << 20;
/// The memory for each user and item on a thread that parses ratings. Every thread indexes the IDs of its own part.
const PARSER_BYTES_PER_ID: usize = 64;
/// A divisible model is streamed unless the budget is at least this multiple of its size.
const MIN_BUDGET_RATIO: usize = 3;

/// The resources that inference may use.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Limits {
    /// The memory budget in bytes for tables, data and output. The names of users, items and categories are not
    /// counted.
    pub memory: Option<u64>,
    /// The maximum number of threads.
    pub threads: usize,
}

impl Limits {
    /// Creates limits with at least one thread.
    pub fn new(memory: Option<u64>, threads: usize) -> Limits {
        Limits { memory, threads: threads.max(1) }
    }
}

/// A function that appends the encoding of a row's predicted values to a buffer, given the index of the row.
pub type RowEncoder<'a> = &'a (dyn Fn(usize, &[f32], &mut Vec<u8>) + Sync);

/// The encoded predictions or recommendations for consecutive rows.
#[derive(Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EncodedRows {
    /// The output of the encoder.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
    /// The number of predicted values per row.
    pub width: usize,
}

impl EncodedRows {
    /// Moves the leading bytes to `emit` in chunks of the size that [`Predictor::threads_and_backlog`] assumes, even if that
    /// divides a row.
    ///
    /// # Errors
    /// Returns the errors of `emit`.
    pub fn emit_full_chunks(&mut self, emit: Emit<EncodedRows>) -> Result<()> {
        let (full_bytes, width) = (self.bytes.len() / CHUNK_BYTES * CHUNK_BYTES, self.width);
        let full = self.bytes.drain(..full_bytes);
        full.as_slice()
            .chunks(CHUNK_BYTES)
            .try_for_each(|chunk| emit(EncodedRows { bytes: chunk.into(), width }))
    }
}

/// The position of a predicted row.
#[derive(Clone, Copy)]
struct RowPosition<'a> {
    block: &'a Block,
    /// The index of the row in `block`.
    index: usize,
    /// The number of rows in all earlier blocks.
    offset: usize,
}

/// A function that adds a row's predicted values to a chunk of output, and returns whether the chunk is full.
type AddRow<'a, T> = &'a (dyn Fn(&mut T, RowPosition, &[f32]) -> bool + Sync);

/// Consecutive blocks, and the rows among them that one thread processes.
struct Task {
    blocks: Range<usize>,
    rows: Range<usize>,
    /// The number of rows in all earlier blocks.
    offset: usize,
}

/// A saved model whose large tables stay on disk if they do not fit in the budget.
#[derive(Debug)]
pub struct Predictor {
    saved: SavedModel,
    file: TablesReader,
    limits: Limits,
    is_streamed: bool,
}

fn table_bytes(spec: &TableSpec) -> usize {
    spec.rows * spec.bytes_per_row()
}

fn model_bytes(saved: &SavedModel) -> usize {
    saved.algorithm.plan().tables.iter().filter(|spec| spec.saved).map(table_bytes).sum()
}

/// Works like [`format_bytes`] but rounds up, so that a budget of that size holds `bytes`.
fn format_min_bytes(bytes: usize) -> String {
    let precision = if bytes >= 1_000_000_000 { 10_000_000 } else { 100_000 };
    format_bytes((bytes + 1).next_multiple_of(precision) as f64)
}

impl Predictor {
    /// Opens the model in the run directory `out`. Tables that exceed a third of the budget are streamed if the
    /// model allows it.
    ///
    /// # Errors
    /// Returns the errors of [`SavedModel::load`], or [`Error::Usage`] if the model needs more memory.
    pub fn open(out: &Path, models: &[Model], limits: Limits) -> Result<Predictor> {
        let (saved, file) = SavedModel::open(out, models, NameForm::Compact)?;
        let bytes = model_bytes(&saved);
        let is_divisible = saved.algorithm.table_access() != TableAccess::Whole;
        let is_streamed =
            is_divisible && limits.memory.is_some_and(|memory| memory < (MIN_BUDGET_RATIO * bytes) as u64);
        if let Some(memory) = limits.memory.filter(|memory| !is_streamed && *memory < bytes as u64) {
            // The size of the input's blocks is unknown until it has been read, which would delay the error.
            return Err(Error::Usage(format!(
                "--memory {} is too small: this {} model takes {}; with the buffers for its input, allow at least {}",
                format_bytes(memory as f64),
                saved.card.model,
                format_bytes(bytes as f64),
                format_min_bytes(bytes + PARSER_BYTES)
            )));
        }
        let mut predictor = Predictor { saved, file, limits, is_streamed };
        let is_needed =
            |spec: &TableSpec| !is_divisible || spec.saved && !(is_streamed && tables::is_divisible(spec));
        predictor.saved.load_tables(&predictor.file, &is_needed)?;
        Ok(predictor)
    }

    /// Returns the model, for its card, names and options. Its tables may have no rows, so use the methods of
    /// this type for inference. Its names may be [compact](crate::data::OneHotNames), so a reader needs its schema too.
    pub fn model(&self) -> &SavedModel {
        &self.saved
    }

    /// Returns the directory for data that stays on disk, if there is a budget.
    pub fn scratch(&self) -> Option<Scratch> {
        self.limits.memory.map(|_| Scratch::new(&scratch_folder()))
    }

    /// Reads `source` within the limits. The result is that of [`Reader::read_batches`] for any number of threads.
    ///
    /// # Errors
    /// Returns the errors of [`Reader::read_batches`].
    pub fn read(&self, reader: Reader, source: &str) -> Result<(Batches, Notes)> {
        let shape = &self.saved.card.shape;
        let ids = if shape.kind == Kind::Ratings { shape.rows + shape.columns } else { 0 };
        let threads =
            self.schedule(PARSER_BYTES + ids * PARSER_BYTES_PER_ID).map_or(1, |(threads, _)| threads);
        read_batches(reader.with_memory_budget(self.limits.memory), source, self.scratch().as_ref(), threads)
    }

    /// Returns [`SavedModel::training_metadata`] with empty blocks that divide the users into ranges. A reader that
    /// is given this as its training data groups the ratings into the same ranges.
    pub fn metadata_with_user_blocks(&self) -> Data {
        let (users, block_users) = (self.saved.card.shape.rows, self.users_per_block());
        let block = |(first_row, id): (usize, u32)| Block {
            id,
            first_row,
            end_row: users.min(first_row + block_users),
            contents: Contents::Ratings(Ratings::default()),
        };
        Data {
            blocks: (0..users).step_by(block_users).zip(0..).map(block).collect(),
            ..self.saved.training_metadata()
        }
    }

    fn users_per_block(&self) -> usize {
        let shape = &self.saved.card.shape;
        let ratings_per_user = shape.entries / shape.rows.max(1);
        (RATINGS_PER_BLOCK / ratings_per_user.max(1)).clamp(1, MAX_USERS_PER_BLOCK)
    }

    /// Returns the number of threads that fit in the budget if each needs `task_bytes`, and the size of each of
    /// the two buffers that a thread may use in addition.
    fn schedule(&self, task_bytes: usize) -> Result<(usize, usize)> {
        let Some(memory) = self.limits.memory else { return Ok((self.limits.threads, MAX_BUFFER_BYTES)) };
        let saved = self.saved.params.replicas.iter().filter(|replica| replica.spec.saved);
        let resident: usize = saved.map(|replica| replica.values.bytes().len()).sum();
        let available = (memory as usize).saturating_sub(resident);
        if available < task_bytes {
            // A larger budget may end the streaming, and must then hold the whole model too.
            let model = model_bytes(&self.saved);
            let may_load_model = self.is_streamed && model + task_bytes > MIN_BUDGET_RATIO * model;
            let minimum = task_bytes + if may_load_model { model } else { resident };
            return Err(Error::Usage(format!(
                "--memory {} is too small: this {} model and its input need at least {}",
                format_bytes(memory as f64),
                self.saved.card.model,
                format_min_bytes(minimum)
            )));
        }
        let threads = (available / (task_bytes + task_bytes / 2).max(1)).clamp(1, self.limits.threads);
        Ok((threads, ((available / threads - task_bytes) / 4).min(MAX_BUFFER_BYTES)))
    }

    /// Returns the tables that [`TableAccess`] divides, with their indices.
    fn divisible_tables(&self) -> impl Iterator<Item = (usize, &TableSpec)> {
        self.saved.algorithm.plan().tables.iter().enumerate().filter(|(_, spec)| tables::is_divisible(spec))
    }

    /// Divides this rank's blocks of `data` into tasks. Returns them and the memory that the largest needs.
    fn plan(&self, data: &Batches, group: Group) -> Result<(Vec<Task>, usize)> {
        let access = self.saved.algorithm.table_access();
        let max_bytes = if matches!(access, TableAccess::ClassBlocks(_)) { MAX_BATCH_BYTES } else { 0 };
        let mut offset = data.rows_by_rank(group)?.iter().take(group.rank()).sum();
        let (mut tasks, mut bytes, mut largest) = (Vec::<Task>::new(), 0, 0);
        for block in group.local_blocks(data.len()) {
            let rows = data.rows(block);
            bytes += data.bytes(block);
            match tasks.last_mut().filter(|_| bytes < max_bytes) {
                Some(task) => (task.blocks.end, task.rows.end) = (block + 1, task.rows.end + rows),
                None => {
                    tasks.push(Task { blocks: block..block + 1, rows: 0..rows, offset });
                    bytes = data.bytes(block);
                }
            }
            (offset, largest) = (offset + rows, largest.max(bytes));
        }
        let most_rows = tasks.iter().map(|task| task.rows.len()).max().unwrap_or(0);
        let rows = match access {
            // The model transposes each block.
            TableAccess::ClassBlocks(classes) => classes * (1 + usize::from(self.is_streamed)),
            TableAccess::RatedRows if self.is_streamed => most_rows,
            _ => 0,
        };
        let model = self.divisible_tables().map(|(_, spec)| rows.min(2 * spec.rows) * spec.bytes_per_row());
        Ok((tasks, 2 * largest + model.sum::<usize>()))
    }

    /// Divides the classes into blocks of `size`, unless the whole model is in memory. Calls `visit` for each block
    /// with its tables, its index and the number of blocks.
    fn for_each_class_block(&self, size: usize, visit: &mut dyn FnMut(&Params, usize, usize)) -> Result<()> {
        if !self.is_streamed {
            visit(&self.saved.params, 0, 1);
            return Ok(());
        }
        let classes = self.saved.card.shape.classes.len();
        for (index, first) in (0..classes).step_by(size).enumerate() {
            let mut params = tables::without_divisible(&self.saved.params);
            for (table, spec) in self.divisible_tables() {
                let values = self.file.read_rows(spec, &mut (first..classes.min(first + size)))?;
                params.replicas[table] = tables::partial(spec, first, values);
            }
            visit(&params, index, classes.div_ceil(size));
        }
        Ok(())
    }

    /// Calls `work` with `block` and the tables that it needs. If those are streamed, they have only the rows of
    /// the block's users and items, which are renumbered to match.
    fn with_rated_rows(
        &self,
        block: &Block,
        work: &mut dyn FnMut(&Block, &Params) -> Result<()>,
    ) -> Result<()> {
        let (true, Contents::Ratings(ratings)) = (self.is_streamed, &block.contents) else {
            return work(block, &self.saved.params);
        };
        let [(users, user_rows), (items, item_rows)] =
            [&ratings.users, &ratings.items].map(|ids| renumber(ids));
        let mut params = tables::without_divisible(&self.saved.params);
        for (table, spec) in self.divisible_tables() {
            let rows = if spec.axis == Axis::Example { &user_rows } else { &item_rows };
            params.replicas[table] =
                tables::partial(spec, 0, self.file.read_rows(spec, &mut rows.iter().copied())?);
        }
        let contents = Contents::Ratings(Ratings { users, items, ratings: ratings.ratings.clone() });
        work(&Block { contents, ..*block }, &params)
    }

    /// Predicts all rows of `data`, encodes them on the worker threads and passes them to `write` on rank 0, in order.
    /// The values exclude [`SavedModel::target_origin`]. If there are no rows, `write` is called once, with their width.
    ///
    /// # Errors
    /// Returns the errors of `write` and of the model, or [`Error::Usage`] if the budget is too small.
    pub fn predict(
        &self,
        data: &Batches,
        group: Group,
        encode: RowEncoder,
        write: Emit<EncodedRows>,
    ) -> Result<()> {
        if data.is_empty() {
            return write(EncodedRows { width: self.prediction_width()?, ..EncodedRows::default() });
        }
        let add = |chunk: &mut EncodedRows, row: RowPosition, values: &[f32]| {
            encode(row.offset + row.index, values, &mut chunk.bytes);
            chunk.width = values.len();
            chunk.bytes.len() >= CHUNK_BYTES
        };
        self.map_predictions(data, self.plan(data, group)?, group, &add, write)
    }

    /// Returns the number of predicted values per row. Models do not declare it, so this predicts a blank row.
    fn prediction_width(&self) -> Result<usize> {
        let (shape, offsets) = (self.saved.card.shape.clone(), vec![0, 0]);
        let contents = match shape.kind {
            Kind::Ratings => {
                Contents::Ratings(Ratings { users: vec![0], items: vec![0], ratings: vec![0.0] })
            }
            Kind::Documents => Contents::Documents(Documents { offsets, ..Documents::default() }),
            _ => Contents::Sparse(SparseRows { offsets, classes: vec![0], ..SparseRows::default() }),
        };
        let blocks = vec![Block { id: 0, first_row: 0, end_row: 1, contents }];
        let (row, mut width) = (Batches::from(Data { shape, names: Default::default(), blocks }), 0);
        self.predict(&row, Group::single(), &|_, _, _| {}, &mut |rows| {
            width = rows.width;
            Ok(())
        })?;
        Ok(width)
    }

    /// Predicts the rows of a [plan](Predictor::plan), collects them in chunks on the worker threads and passes those to
    /// `write` in order.
    fn map_predictions<T: Default + Send + Serialize + DeserializeOwned>(
        &self,
        data: &Batches,
        (mut tasks, task_bytes): (Vec<Task>, usize),
        group: Group,
        add: AddRow<T>,
        write: Emit<T>,
    ) -> Result<()> {
        let (algorithm, classes) = (&*self.saved.algorithm, self.saved.card.shape.classes.len().max(1));
        let (threads, buffer_bytes) = self.schedule(task_bytes)?;
        if let TableAccess::ClassBlocks(_) = algorithm.table_access() {
            let max_rows = (buffer_bytes / (classes * size_of::<f32>())).max(1);
            let divide = |task: Task| {
                let rows = task.rows.len();
                let step = rows.div_ceil(rows.div_ceil(max_rows).next_multiple_of(threads).max(1)).max(1);
                (0..rows).step_by(step).map(move |first| Task {
                    blocks: task.blocks.clone(),
                    rows: first..rows.min(first + step),
                    offset: task.offset,
                })
            };
            tasks = tasks.into_iter().flat_map(divide).collect();
        }
        let produce = |task: usize, emit: Emit<T>| {
            let Task { blocks, rows, offset } = &tasks[task];
            let block = data.concat(blocks.clone())?;
            let (mut chunk, mut index, mut outcome) = (None, rows.start, Ok(()));
            let mut out = |_: usize, values: &[f32]| {
                if outcome.is_err() {
                    return;
                }
                let row = RowPosition { block: &block, index, offset: *offset };
                index += 1;
                if add(chunk.get_or_insert_with(T::default), row, values) {
                    outcome = chunk.take().map_or(Ok(()), &mut *emit);
                }
            };
            if let TableAccess::ClassBlocks(size) = algorithm.table_access() {
                let mut scores = vec![0.0; rows.len() * classes];
                self.for_each_class_block(size, &mut |params, _, _| {
                    algorithm.class_scores(&block, rows.clone(), params, &mut scores);
                })?;
                for (row, scores) in scores.chunks_exact_mut(classes).enumerate() {
                    algorithm.finish_scores(scores);
                    out(row, scores);
                }
            } else {
                self.with_rated_rows(&block, &mut |block, params| {
                    algorithm.predict(block, params, &mut out)
                })?;
            }
            outcome?;
            chunk.map_or(Ok(()), emit)
        };
        self.map_on_ranks(group, tasks.len(), (threads, backlog(buffer_bytes)), &produce, write)
    }

    /// Returns the test metrics on `data`. A model that ranks items needs the `seen` ratings to exclude, and both
    /// must have been read with [`Predictor::metadata_with_user_blocks`], unless `seen` is a single block. A rank
    /// needs only its local blocks of both.
    ///
    /// # Errors
    /// Returns the errors of [`SavedModel::evaluate`], an error if a file cannot be read, or [`Error::Usage`] if the budget
    /// is too small.
    pub fn evaluate(&mut self, data: &Batches, seen: Option<&Batches>, group: Group) -> Result<Metrics> {
        let (tasks, task_bytes) = self.plan(data, group)?;
        let threads = match seen {
            Some(seen) => {
                let ranking_bytes = self.ranking_bytes(data, seen);
                self.load_items(ranking_bytes)?;
                self.threads_for(ranking_bytes)?
            }
            None => self.threads_for(task_bytes)?,
        };
        let (this, algorithm) = (&*self, &*self.saved.algorithm);
        let produce = |task: usize, emit: Emit<Sums>| {
            let (block, mut sums) = (data.concat(tasks[task].blocks.clone())?, Sums::default());
            algorithm.model().details.check_weights(!block.weights().is_empty())?;
            match (algorithm.table_access(), seen) {
                (_, Some(seen)) => this.measure_ranking(&block, seen, &mut sums)?,
                (TableAccess::ClassBlocks(size), None) => {
                    this.for_each_class_block(size, &mut |params, visit, visits| {
                        let unit = Unit { row_block: visit, visit, visits, ..Unit::single_lane(&block) };
                        algorithm.measure(&unit, params, None, &mut sums);
                    })?
                }
                _ => this.with_rated_rows(&block, &mut |block, params| {
                    algorithm.measure(&Unit::single_lane(block), params, None, &mut sums);
                    Ok(())
                })?,
            }
            emit(sums)
        };
        let mut total = Sums::default();
        self.map_on_ranks(group, tasks.len(), (threads, 16), &produce, &mut |sums| {
            total.merge(&sums);
            Ok(())
        })?;
        Ok(self.saved.test_metrics(&group.broadcast(0, Some(total))?))
    }

    /// Evaluates a block of users against all items.
    fn measure_ranking(&self, block: &Block, seen: &Batches, sums: &mut Sums) -> Result<()> {
        let (seen, mut partial) = (seen.load(seen.block_of_user(block.first_row))?, None);
        if self.is_streamed {
            let params = partial.insert(Params { replicas: self.saved.params.replicas.clone(), lanes: 1 });
            for (table, spec) in self.divisible_tables().filter(|(_, spec)| spec.axis == Axis::Example) {
                let values = self.file.read_rows(spec, &mut (block.first_row..block.end_row))?;
                params.replicas[table] = tables::partial(spec, block.first_row, values);
            }
        }
        let unit = Unit { beside: Some(&seen), ..Unit::single_lane(block) };
        self.saved.algorithm.measure(&unit, partial.as_ref().unwrap_or(&self.saved.params), None, sums);
        Ok(())
    }

    fn item_bytes(&self) -> usize {
        self.divisible_tables()
            .filter(|(_, spec)| spec.axis == Axis::Feature)
            .map(|(_, spec)| table_bytes(spec))
            .sum()
    }

    /// Loads the item tables of a recommender if they are on disk, since its evaluation needs all items.
    fn load_items(&mut self, ranking_bytes: usize) -> Result<()> {
        if self.is_streamed && self.saved.card.shape.kind == Kind::Ratings {
            self.schedule(self.item_bytes() + ranking_bytes)?;
            self.saved.load_tables(&self.file, &|spec| spec.saved && spec.axis == Axis::Feature)?;
        }
        Ok(())
    }

    /// Returns the memory for ranking items on one thread, which also holds and sorts a block of `data` and one of `seen`.
    fn ranking_bytes(&self, data: &Batches, seen: &Batches) -> usize {
        self.saved.algorithm.ranking_bytes(self.saved.card.shape.rows.min(self.users_per_block()))
            + 3 * data.max_bytes()
            + 2 * seen.max_bytes()
    }

    /// Returns the number of threads that fit in the budget if each needs `bytes`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the budget is too small for one.
    pub fn threads_for(&self, bytes: usize) -> Result<usize> {
        Ok(self.schedule(bytes)?.0)
    }

    /// Returns the result of [`Predictor::threads_for`], and the number of [`EncodedRows`] that each thread may queue.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the budget is too small for one thread.
    pub fn threads_and_backlog(&self, bytes: usize) -> Result<(usize, usize)> {
        let (threads, buffer_bytes) = self.schedule(bytes)?;
        Ok((threads, backlog(buffer_bytes)))
    }

    /// Returns the values of `rows` of an `f32` table in row-major order, wherever the table is.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read.
    pub fn rows(&self, table: usize, rows: &[u32]) -> Result<Vec<f32>> {
        let spec = &self.saved.params.replicas[table].spec;
        let values: Storage = self.file.read_rows(spec, &mut rows.iter().map(|row| *row as usize))?;
        let params = Params { replicas: vec![tables::partial(spec, 0, values)], lanes: 1 };
        let (table, mut values) = (params.table::<f32>(0), Vec::with_capacity(rows.len() * spec.width));
        table.range().for_each(|row| values.extend_from_slice(table.row(row)));
        Ok(values)
    }
}

/// Returns the number of chunks that a thread with a buffer of this size may queue.
fn backlog(buffer_bytes: usize) -> usize {
    1 + buffer_bytes / (4 * CHUNK_BYTES) // A vector's capacity can be twice its length.
}

/// Returns the rank of each ID among the distinct known IDs, and those IDs in ascending order.
fn renumber(ids: &[u32]) -> (Vec<u32>, Vec<usize>) {
    let mut keys: Vec<u64> =
        ids.iter().zip(0..).map(|(id, at): (&u32, u64)| u64::from(*id) << 32 | at).collect();
    keys.sort_unstable();
    let (mut ranks, mut distinct) = (vec![UNKNOWN; ids.len()], Vec::new());
    for key in keys.into_iter().take_while(|key| (key >> 32) as u32 != UNKNOWN) {
        if distinct.last() != Some(&((key >> 32) as usize)) {
            distinct.push((key >> 32) as usize);
        }
        ranks[key as u32 as usize] = distinct.len() as u32 - 1;
    }
    (ranks, distinct)
}
