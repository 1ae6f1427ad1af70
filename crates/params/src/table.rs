//! Shared parameters, stored as tables of rows that a model accesses like global variables.
//!
//! A model declares its tables ([`TableSpec`]) and gets typed handles ([`Table`], [`TableMut`]) from
//! [`Params`]. Each table is one flat array whose rows are aligned to whole or half cache lines. With more
//! than one lane (logical worker), updates must be tracked: a second array, the *base*, holds the table as of
//! the start of the current clock (training step), and one flag per row records writes. A row's update is row
//! − base. Outside a lane's clock, both arrays are equal.

mod geometry;
mod handle;
pub mod io;
mod memo;
mod storage;
pub mod sums;

pub use dunlin_os::memory::{prefer_huge_pages, prefetch, prefetch_at, prefetch_slice, vec_to_fill};
pub(crate) use geometry::with_type;
pub use geometry::{CHUNK_BYTES, Geometry, shard_of};
pub use handle::{StridedRows, Table, TableMut};
pub use storage::{AlignedVec, Element, Storage};

use serde::{Deserialize, Serialize};

/// The entity that a table's rows correspond to, which determines where they are stored and which lanes read
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Axis {
    /// One row per data row (user). Rows stay with the lane that owns the data and are not synchronized.
    Example,
    /// One row per column of the data (feature, item, word).
    Feature,
    /// One row per class.
    Output,
    /// Rows that every lane reads.
    Whole,
}

impl Axis {
    /// Returns whether such rows rotate between lanes under `rotation`.
    pub fn rotates(self) -> bool {
        matches!(self, Axis::Feature | Axis::Output)
    }
}

/// The way in which the updates of lanes are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Merge {
    /// base + the sum of the lanes' updates.
    Sum,
    /// base + the mean of the lanes' updates.
    Mean,
}

/// The type of a table's elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Type {
    /// 32-bit float.
    F32,
    /// 64-bit float.
    F64,
    /// 32-bit integer count.
    I32,
}

/// The initialization of a table.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Init {
    /// All zero.
    Zero,
    /// Uniform in [−scale, scale), from the stream of (seed, table, row).
    Uniform {
        /// Half the width of the interval.
        scale: f64,
    },
    /// Like `Uniform`, but the last element of a row is in [−last, last). Use it when that element has a
    /// different unit.
    UniformAnd {
        /// Half the width of the interval.
        scale: f64,
        /// Half the width of the interval for the last element.
        last: f64,
    },
    /// Normal with mean 0, from the stream of (seed, table, row).
    Normal {
        /// Standard deviation.
        deviation: f64,
    },
}

/// The declaration of a shared table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TableSpec {
    /// Its name in messages and in saved models.
    pub name: String,
    /// Number of rows.
    pub rows: usize,
    /// Elements per row.
    pub width: usize,
    /// Type of the elements.
    pub element: Type,
    /// The entity that the rows correspond to.
    pub axis: Axis,
    /// The way in which updates are combined.
    pub merge: Merge,
    /// The initialization.
    pub init: Init,
    /// Whether the table is saved with the model. Working memory, such as gradients or solver state, is only
    /// checkpointed.
    pub saved: bool,
    /// For a one-row table that concatenates several tensors: the name and shape under which each is saved.
    /// Any remainder of the row is not saved. Empty for a plain table.
    pub parts: Vec<(String, Vec<usize>)>,
}

impl TableSpec {
    /// Returns a zero-initialized `f32` table on the feature axis whose updates are summed.
    pub fn new(name: &str, rows: usize, width: usize) -> TableSpec {
        TableSpec {
            name: name.into(),
            rows,
            width,
            element: Type::F32,
            axis: Axis::Feature,
            merge: Merge::Sum,
            init: Init::Zero,
            saved: true,
            parts: Vec::new(),
        }
    }

    /// Sets the axis.
    pub fn axis(self, axis: Axis) -> TableSpec {
        TableSpec { axis, ..self }
    }

    /// Sets the way in which updates are combined.
    pub fn merge(self, merge: Merge) -> TableSpec {
        TableSpec { merge, ..self }
    }

    /// Sets the initialization.
    pub fn init(self, init: Init) -> TableSpec {
        TableSpec { init, ..self }
    }

    /// Sets the element type.
    pub fn element(self, element: Type) -> TableSpec {
        TableSpec { element, ..self }
    }

    /// Splits the table into named tensors for saving.
    pub fn parts(self, parts: Vec<(String, Vec<usize>)>) -> TableSpec {
        TableSpec { parts, ..self }
    }

    /// Marks the table as working memory, which is not saved with the model.
    pub fn working(self) -> TableSpec {
        TableSpec { saved: false, ..self }
    }

    /// Returns the bytes per row, including padding.
    pub fn bytes_per_row(&self) -> usize {
        self.stride() * self.element.bytes()
    }

    /// Returns the elements per row, including padding. The width is rounded up to whole cache lines, or to
    /// half lines if whole ones would waste more than a quarter. Widths up to 4 are rounded to a power of
    /// two.
    ///
    /// # Examples
    /// ```
    /// use dunlin_params::table::TableSpec;
    /// let stride = |width| TableSpec::new("t", 1, width).stride();
    /// assert_eq!([1, 3, 10, 20, 32, 100].map(stride), [1, 4, 16, 24, 32, 112]);
    /// ```
    pub fn stride(&self) -> usize {
        let elements_per_line = match self.element {
            Type::F32 | Type::I32 => 16,
            Type::F64 => 8,
        };
        if self.width <= 4 {
            return self.width.max(1).next_power_of_two();
        }
        let full_lines = self.width.next_multiple_of(elements_per_line);
        if (full_lines - self.width) * 4 > full_lines {
            self.width.next_multiple_of(elements_per_line / 2)
        } else {
            full_lines
        }
    }
}

/// A rank's copy of one table.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The table's declaration.
    pub spec: TableSpec,
    /// The elements of all rows, including padding. Under `rotation`, it holds only the row block (range of
    /// rows) that the lane currently owns, which starts at row [`Replica::first`].
    pub values: Storage,
    /// The first row in `values`, which is 0 unless `values` holds only one row block.
    pub first: usize,
    /// The rows as of the start of this clock; empty if the table is not tracked.
    pub base: Storage,
    /// Per row: 1 if it was written in this clock.
    pub touched: Vec<u8>,
    /// For each chunk of the table, whether `values` still holds an update that was extracted for sending and
    /// that the sum over all lanes will overwrite. Empty if no chunk does.
    #[doc(alias = "pending_chunks")]
    pub left: Vec<bool>,
    /// Whether updates are tracked.
    pub tracked: bool,
}

impl Replica {
    /// Creates a zeroed copy, with a base for computing updates if `tracked` is true.
    pub fn new(spec: TableSpec, tracked: bool) -> Replica {
        let length = spec.rows * spec.stride();
        let values = Storage::zeroed(spec.element, length);
        let base = Storage::zeroed(spec.element, if tracked { length } else { 0 });
        let touched = vec![0; spec.rows];
        Replica { spec, values, first: 0, base, touched, left: Vec::new(), tracked }
    }

    /// Pre-faults a tracked table by writing to every page. Otherwise each page would be read first and
    /// written later, which interrupts the other CPU cores once per page when threads share the address
    /// space.
    pub fn prefault(&mut self) {
        for storage in [&mut self.values, &mut self.base] {
            let bytes = std::hint::black_box(storage.bytes_mut());
            bytes.chunks_mut(4096).for_each(|page| page[0] = 0);
        }
    }

    /// Initializes the rows `rows`. Each depends only on (seed, table, row).
    pub fn initialize(&mut self, table: usize, seed: u64, rows: std::ops::Range<usize>) {
        self.spec.init_into(table, seed, rows.map(|row| (row - self.first, row)), &mut self.values);
    }

    /// Gives the first rows the initial values that `rows` have in a complete table.
    pub fn initialize_as(&mut self, table: usize, seed: u64, rows: impl Iterator<Item = usize>) {
        self.spec.init_into(table, seed, rows.enumerate(), &mut self.values);
    }
}

impl TableSpec {
    /// Returns the initial values of `rows`. `table` is the index of this table in the model.
    pub fn initial_values(&self, table: usize, seed: u64, rows: std::ops::Range<usize>) -> Storage {
        let mut values = Storage::zeroed(self.element, rows.len() * self.stride());
        self.init_into(table, seed, rows.enumerate(), &mut values);
        values
    }

    /// Initializes `rows`, each given by its position in `values` and its index in the table.
    fn init_into(
        &self,
        table: usize,
        seed: u64,
        rows: impl Iterator<Item = (usize, usize)>,
        values: &mut Storage,
    ) {
        if self.init == Init::Zero {
            return;
        }
        let stream = |row: usize| crate::rng::stream(seed, "init", &[table as u64, row as u64]);
        let row_streams = rows.map(|(position, row)| (position, stream(row)));
        match values {
            Storage::F32(array) => init_rows(array.as_mut_slice(), self, row_streams),
            Storage::F64(array) => init_rows(array.as_mut_slice(), self, row_streams),
            Storage::I32(array) => init_rows(array.as_mut_slice(), self, row_streams),
        }
    }
}

/// Initializes rows, each at its index and from its own random stream.
fn init_rows<T: Element>(
    values: &mut [T],
    spec: &TableSpec,
    row_streams: impl Iterator<Item = (usize, crate::rng::Stream)>,
) {
    let (stride, width, init) = (spec.stride(), spec.width, spec.init);
    for (row, mut rng) in row_streams {
        let numbers = &mut values[row * stride..][..width];
        match init {
            Init::Zero => numbers.fill(T::zeroed()),
            Init::Uniform { scale } => {
                numbers.iter_mut().for_each(|n| *n = T::from_f64(scale * (2.0 * rng.unit() - 1.0)));
            }
            Init::UniformAnd { scale, last } => {
                for (index, number) in numbers.iter_mut().enumerate() {
                    let scale = if index + 1 == width { last } else { scale };
                    *number = T::from_f64(scale * (2.0 * rng.unit() - 1.0));
                }
            }
            Init::Normal { deviation } => {
                numbers.iter_mut().for_each(|n| *n = T::from_f64(deviation * rng.normal()));
            }
        }
    }
}

impl Replica {
    /// Returns the padded bytes of `rows`.
    pub fn row_bytes(&self, rows: std::ops::Range<usize>) -> &[u8] {
        let row_bytes = self.spec.bytes_per_row();
        &self.values.bytes()[rows.start * row_bytes..rows.end * row_bytes]
    }

    /// Overwrites the rows starting at `first_row` with bytes from [`Replica::row_bytes`]. Returns false if
    /// they do not fit.
    pub fn set_row_bytes(&mut self, first_row: usize, bytes: &[u8]) -> bool {
        let row_bytes = self.spec.bytes_per_row();
        let start = first_row.checked_mul(row_bytes).filter(|_| bytes.len().is_multiple_of(row_bytes));
        let range = start.and_then(|start| Some(start..start.checked_add(bytes.len())?));
        let target = range.and_then(|range| self.values.bytes_mut().get_mut(range));
        target.map(|target| target.copy_from_slice(bytes)).is_some()
    }
}

/// A rank's copies of all tables, as passed to a model's methods.
#[derive(Debug)]
pub struct Params {
    /// The copies, by table index.
    pub replicas: Vec<Replica>,
    /// Number of lanes whose updates are combined in a clock.
    pub lanes: usize,
}

impl Params {
    /// Returns a read handle for the table at index `table`.
    ///
    /// # Panics
    /// Panics if the table does not exist or its elements are not `T`, which is a bug in the model.
    #[inline]
    pub fn table<T: Element>(&self, table: usize) -> Table<'_, T> {
        let replica = &self.replicas[table];
        let Some(values) = T::slot(&replica.values) else { wrong_type(&replica.spec, T::TYPE) };
        let (stride, width) = (replica.spec.stride(), replica.spec.width);
        Table { values: values.as_slice(), offset: replica.first * stride, stride, width }
    }

    /// Returns the result of `compute`, which must depend only on the table at index `table`. The result is kept
    /// until the next write access to that table, so work in proportion to its size is not repeated for every block.
    ///
    /// Results are identified by their type, so each use needs a type of its own.
    pub fn derived<T: Send + Sync + 'static>(&self, table: usize, compute: impl FnOnce() -> T) -> &T {
        self.replicas[table].values.memo().get_or_init(compute)
    }

    /// Returns a write handle for the table at index `table`.
    ///
    /// # Panics
    /// Panics like [`Params::table`].
    #[inline]
    pub fn table_mut<T: Element>(&mut self, table: usize) -> TableMut<'_, T> {
        let [handle] = self.tables_mut([table]);
        handle
    }

    /// Returns write handles for several tables of one element type.
    ///
    /// # Panics
    /// Panics like [`Params::table`], or if a table is listed twice.
    #[inline]
    pub fn tables_mut<T: Element, const N: usize>(&mut self, tables: [usize; N]) -> [TableMut<'_, T>; N] {
        match self.replicas.get_disjoint_mut(tables) {
            Ok(replicas) => replicas.map(handle),
            Err(_) => panic!("tables {tables:?}: a table does not exist or is listed twice"),
        }
    }
}

fn handle<T: Element>(replica: &mut Replica) -> TableMut<'_, T> {
    let (stride, width) = (replica.spec.stride(), replica.spec.width);
    let Replica { spec, values, first, touched, .. } = replica;
    let Some(values) = T::slot_mut(values) else { wrong_type(spec, T::TYPE) };
    TableMut { values: values.as_mut_slice(), offset: *first * stride, touched, stride, width }
}

#[cold]
fn wrong_type(spec: &TableSpec, requested: Type) -> ! {
    panic!("table {} holds {:?}, not {requested:?}", spec.name, spec.element)
}

// Aliases for the names of earlier releases.
#[doc(hidden)]
pub use self::AlignedVec as Lines;
