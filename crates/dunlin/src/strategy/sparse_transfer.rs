//! Sparse transfer of row blocks: a worker receives only the features that it uses.
//!
//! A worker's data touches only some features, such as the words of its documents or the items that its users
//! rated. If the model guarantees that a visit leaves all other features alone
//! ([`crate::algorithm::Plan::keeps_to_its_features`]), the rest of a row block can bypass that worker. Each
//! feature goes directly to the next worker that uses it, so a row block arrives in pieces from several
//! workers. Its *home* worker, where it starts each ring pass and rests at synchronization points, receives
//! all features, including unused ones. The block is complete there, so synchronization, checkpoints and
//! migration never see pieces.
//!
//! If each of P workers touches a fraction t of the features, a ring pass transfers 1 + (P − 1) t times the
//! model size instead of P times. Every feature visits the same lanes in the same order as with full row
//! blocks, so results are bitwise identical.
//!
//! A feature is a row of a feature-axis table, or a column of an output-axis table, whose rows are classes.
//! Every worker touches the entries beyond the features, such as a bias.

use super::index_set::IndexSet;
use crate::Result;
use crate::data::Block;
use crate::table::{Axis, Params, TableSpec};
use crate::util::channel::FEATURE_USAGE;
use bytemuck::{cast_slice, cast_slice_mut};
use dunlin_comm::{Buffer, Comm, Locality, Message};
use dunlin_os::memory::prefer_huge_pages;
use std::iter::once;
use std::ops::Range;

/// The fraction of touched features above which a worker receives full row blocks. The first value applies
/// within one host, where extraction costs about as much as it saves, and the second over a network.
const MAX_TOUCHED_FRACTION: [f64; 2] = [0.5, 0.75];

/// Minimum bytes of a row block per worker. Below this, sending the full block is faster than sending pieces.
const MIN_BYTES_PER_WORKER: usize = 1024;

/// Minimum bytes of a row block that is sent in one piece for stripping its padding to be worthwhile.
const MIN_STRIPPED_BYTES: usize = 8 << 10;

/// The fraction of padding above which stripping it is worthwhile over a network.
const MAX_PADDING_FRACTION: f64 = 0.125;

/// The unit of extraction in bytes. An element occupies one or two words.
const WORD_BYTES: usize = 4;
/// Runs that are shorter than this on average are copied word by word, which avoids a `memcpy` call and a
/// mispredicted branch per run.
const MIN_MEAN_RUN_WORDS: usize = 8;

/// The memory layout of a rotating table.
#[derive(Clone, Debug)]
struct Layout {
    /// Whether features are columns rather than rows.
    by_columns: bool,
    /// Four-byte words per row, including padding; `width` excludes the padding.
    stride: usize,
    width: usize,
    /// Four-byte words per element.
    words_per_element: usize,
}

impl Layout {
    fn new(spec: &TableSpec) -> Layout {
        let words_per_element = spec.element.bytes() / WORD_BYTES;
        let (stride, width) = (spec.stride() * words_per_element, spec.width * words_per_element);
        Layout { by_columns: spec.axis == Axis::Output, stride, width, words_per_element }
    }

    fn features(&self, spec: &TableSpec) -> usize {
        if self.by_columns { spec.width } else { spec.rows }
    }

    fn is_padded(&self) -> bool {
        (self.stride - self.width) as f64 > MAX_PADDING_FRACTION * self.stride as f64
    }
}

/// The features that each worker's data touch.
#[derive(Clone, Debug)]
pub struct FeatureUsage {
    /// One set of features below `bound` per worker.
    touched: Vec<IndexSet>,
    bound: usize,
    /// One layout per rotating table.
    layouts: Vec<Layout>,
}

/// The features that a set of blocks touches.
#[derive(Debug)]
pub(crate) struct TouchedFeatures {
    set: IndexSet,
    /// Number of features in the data. Every worker touches the columns beyond them.
    features: usize,
    bound: usize,
}

impl TouchedFeatures {
    /// Creates an empty set for data with `features` columns.
    pub(crate) fn new(params: &Params, rotating: &[usize], features: usize) -> TouchedFeatures {
        let specs = rotating.iter().map(|table| &params.replicas[*table].spec);
        let bound = specs.map(|spec| Layout::new(spec).features(spec)).max().unwrap_or(0);
        let mut set = IndexSet::new(bound);
        (features..bound).for_each(|column| set.insert(column));
        TouchedFeatures { set, features: features.min(bound), bound }
    }

    /// Adds the features of `block`.
    pub(crate) fn add(&mut self, block: &Block) {
        self.set.insert_features_of(block, self.features);
    }
}

impl FeatureUsage {
    /// Exchanges the touched features between all workers. Returns `None` if sending full row blocks is
    /// better.
    ///
    /// # Blocking
    /// Waits for all workers.
    ///
    /// # Errors
    /// Returns [`dunlin_comm::Error::Lost`] or [`dunlin_comm::Error::Timeout`], or an error if a received set
    /// is invalid.
    pub(crate) fn exchange(
        comm: &mut Comm,
        params: &Params,
        rotating: &[usize],
        local: TouchedFeatures,
        (workers, row_blocks): (usize, usize),
    ) -> Result<Option<FeatureUsage>> {
        let rank = comm.rank();
        let mut is_one_host = comm.locality() == Locality::Host;
        for other in (0..workers).filter(|other| *other != rank) {
            comm.send(other, FEATURE_USAGE, Message::new(&(&local.set, is_one_host), Buffer::new()))?;
        }
        let mut touched = Vec::with_capacity(workers);
        for worker in 0..workers {
            if worker == rank {
                touched.push(local.set.clone());
                continue;
            }
            let message = comm.recv(FEATURE_USAGE, Some(worker), "the features that its data touches")?;
            let (set, is_peer_local): (IndexSet, bool) = message.head()?;
            if !set.is_below(local.bound) {
                return Err(message.bad(format!("features that are not below {}", local.bound)).into());
            }
            is_one_host &= is_peer_local;
            touched.push(set);
        }
        let specs: Vec<&TableSpec> = rotating.iter().map(|table| &params.replicas[*table].spec).collect();
        let bytes: usize = specs.iter().map(|spec| spec.rows * spec.bytes_per_row()).sum();
        let block_bytes = bytes / row_blocks.max(1);
        if block_bytes < workers * MIN_BYTES_PER_WORKER {
            if block_bytes < MIN_STRIPPED_BYTES {
                return Ok(None);
            }
            // Send row blocks in one piece, but possibly without their padding.
            touched.fill(IndexSet::all(local.bound));
        }
        Ok(FeatureUsage::new(touched, local.bound, &specs, is_one_host))
    }

    /// Creates the usage map for the rotating tables `specs`. Returns `None` if sending full row blocks is
    /// better.
    fn new(
        mut touched: Vec<IndexSet>,
        bound: usize,
        specs: &[&TableSpec],
        is_one_host: bool,
    ) -> Option<FeatureUsage> {
        let max_fraction = MAX_TOUCHED_FRACTION[usize::from(!is_one_host)];
        let layouts: Vec<Layout> = specs.iter().map(|spec| Layout::new(spec)).collect();
        let all = IndexSet::all(bound);
        for set in &mut touched {
            if set.count() as f64 > max_fraction * bound as f64 {
                set.clone_from(&all);
            }
        }
        let is_padded = !is_one_host && layouts.iter().any(Layout::is_padded);
        let is_useful = is_padded || touched.iter().any(|set| *set != all);
        is_useful.then_some(FeatureUsage { touched, bound, layouts })
    }

    fn workers(&self) -> usize {
        self.touched.len()
    }

    /// Returns the features that `worker` receives of row blocks whose home is `home`.
    pub(super) fn features_for(&self, worker: usize, home: usize) -> IndexSet {
        match self.touched.get(worker) {
            Some(touched) if worker != home => touched.clone(),
            _ => IndexSet::all(self.bound),
        }
    }

    /// Returns the workers to which `from` sends a row block whose home is `home`, and the features for each.
    /// The next worker on the ring, `from - 1`, always gets a message, even an empty one. `from` itself comes
    /// last if it is the home and keeps some features.
    pub(super) fn receivers(&self, from: usize, home: usize) -> Vec<(usize, IndexSet)> {
        self.route(from, home, self.workers() - 1)
    }

    /// Returns the workers from which `to` receives a row block of `home`, and the features from each. This
    /// is the inverse of [`FeatureUsage::receivers`].
    pub(super) fn senders(&self, to: usize, home: usize) -> Vec<(usize, IndexSet)> {
        self.route(to, home, 1)
    }

    /// Walks the ring from `start` to `home` in steps of `step` workers, and assigns each feature of `start`
    /// to the first worker that also has it.
    fn route(&self, start: usize, home: usize, step: usize) -> Vec<(usize, IndexSet)> {
        let (mut pieces, mut remaining, mut worker) = (Vec::new(), self.features_for(start, home), start);
        loop {
            worker = (worker + step) % self.workers();
            let piece = remaining.intersection(&self.features_for(worker, home));
            remaining = remaining.difference(&piece);
            if pieces.is_empty() || !piece.is_empty() {
                pieces.push((worker, piece));
            }
            if worker == home || remaining.is_empty() {
                return pieces;
            }
        }
    }

    /// Returns the row ranges, relative to the start of `rows`, and the word ranges within each row that hold
    /// `features`.
    fn ranges_of(&self, slot: usize, rows: &Range<usize>, features: &IndexSet) -> [Vec<Range<usize>>; 2] {
        let Layout { by_columns, width, words_per_element, .. } = self.layouts[slot];
        if by_columns {
            let runs = features.runs(0..width / words_per_element);
            let words =
                runs.into_iter().map(|run| run.start * words_per_element..run.end * words_per_element);
            return [once(0..rows.len()).collect(), words.collect()];
        }
        let runs = features.runs(rows.clone()).into_iter();
        [runs.map(|run| run.start - rows.start..run.end - rows.start).collect(), once(0..width).collect()]
    }

    /// Returns the size in bytes of `features` in `rows` of rotating table `slot`.
    pub(super) fn bytes(&self, slot: usize, rows: &Range<usize>, features: &IndexSet) -> usize {
        let length = |ranges: &[Range<usize>]| ranges.iter().map(Range::len).sum::<usize>();
        let [rows, words] = self.ranges_of(slot, rows, features);
        length(&rows) * length(&words) * WORD_BYTES
    }

    /// Extracts `features`, without padding, from `values`, which holds `rows` of rotating table
    /// `slot`.
    pub(super) fn extract(
        &self,
        slot: usize,
        rows: &Range<usize>,
        features: &IndexSet,
        values: &[u8],
    ) -> Buffer {
        let mut piece = Buffer::zeroed(self.bytes(slot, rows, features));
        prefer_huge_pages(piece.bytes_mut());
        let (values, words): (&[u32], &mut [u32]) = (cast_slice(values), cast_slice_mut(piece.bytes_mut()));
        self.for_each_run(
            slot,
            rows,
            features,
            #[inline(always)]
            move |start, position, length| {
                words[position..position + length].copy_from_slice(&values[start..start + length]);
            },
        );
        piece
    }

    /// Writes a piece from [`FeatureUsage::extract`] back into `values`. Its size must equal
    /// [`FeatureUsage::bytes`].
    pub(super) fn scatter(
        &self,
        slot: usize,
        rows: &Range<usize>,
        features: &IndexSet,
        piece: &Buffer,
        values: &mut [u8],
    ) {
        let (words, values): (&[u32], &mut [u32]) = (cast_slice(piece.bytes()), cast_slice_mut(values));
        self.for_each_run(
            slot,
            rows,
            features,
            #[inline(always)]
            move |start, position, length| {
                values[start..start + length].copy_from_slice(&words[position..position + length]);
            },
        );
    }

    /// Calls `run` for every run of `features`, with its offset in the row block, its offset in a piece and its
    /// length, all in words.
    #[inline(always)]
    fn for_each_run(
        &self,
        slot: usize,
        rows: &Range<usize>,
        features: &IndexSet,
        mut run: impl FnMut(usize, usize, usize),
    ) {
        let stride = self.layouts[slot].stride;
        let [rows, words] = self.ranges_of(slot, rows, features);
        let (rows, mut position) = (rows.into_iter().flatten(), 0);
        if words.iter().map(Range::len).sum::<usize>() >= MIN_MEAN_RUN_WORDS * words.len() {
            for row in rows {
                for words in &words {
                    run(row * stride + words.start, position, words.len());
                    position += words.len();
                }
            }
            return;
        }
        let offsets: Vec<usize> = words.into_iter().flatten().collect();
        for row in rows {
            for offset in &offsets {
                run(row * stride + offset, position, 1);
                position += 1;
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
