//! The data of a run, shared by the ranks of a process.

use super::block_pool::{self, BlockPool, ClaimOptions, Header};
use super::fingerprint::{blockwise_fingerprint, fingerprint_of, is_blockwise};
use super::interrupt::StopToken;
use super::lane::Lane;
use super::lane_migration::may_migrate;
use super::recovery_state::RecoveryState;
use super::tables::is_partitioned;
use crate::algorithm::Cut;
use crate::data::distributed::{Backup, Dataset, Group, Part};
use crate::data::{
    Block, BlockStore, Data, DetectedFormat, Names, OneHotNames, Schema, Scratch, Shape, TrainingPairs,
    shuffle_on_disk, shuffle_rows,
};
use crate::loading::with_workers;
use crate::model::{DynAlgorithm, Parent};
use crate::run::Run;
use crate::run::event::DataSummary;
use crate::run::memory::MemoryInputs;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::OnceLock;

/// Training and held-out data, shared by the ranks of a process.
///
/// Each rank moves its blocks out of the source, so a source serves one run unless it is made reusable with
/// [`Source::reusable`].
#[derive(Debug)]
pub struct Source {
    pub(super) shape: Shape,
    /// The names in the training data. They omit the one-hot features if `schema` stores those in compact
    /// form.
    pub(super) names: Names,
    /// All names, once they have been requested.
    complete_names: OnceLock<Names>,
    pub(super) pool: BlockPool,
    pub(super) fingerprint: String,
    training_pairs: Option<TrainingPairs>,
    test_files: usize,
    detected_format: DetectedFormat,
    schema: Schema,
    /// State preserved from a run that was aborted by a worker failure.
    pub(super) recovery: RecoveryState,
    pub(super) stop: StopToken,
    /// Whether the pool has only the blocks of this rank's lanes.
    is_distributed: bool,
    /// Copies of blocks from which a distributed source is rebuilt after a membership change.
    backup: Option<Backup>,
    parent: Option<Parent>,
}

impl Source {
    /// Creates a source from in-memory data.
    ///
    /// Labeled training rows are shuffled deterministically, because files are often sorted by class and
    /// lanes that each see only some classes converge slowly.
    pub fn new(train: Data, test: Option<Data>) -> Source {
        let train = shuffle_rows(train);
        let for_each_block = |hash: &mut dyn FnMut(&Block)| -> Result<()> {
            train.blocks.iter().for_each(hash);
            Ok(())
        };
        let fingerprint = fingerprint_of(for_each_block).unwrap_or_default(); // Hashing in-memory blocks cannot fail.
        Source::from_shuffled(train, test, fingerprint)
    }

    /// Creates a source like [`Source::new`], but skips the [`fingerprint`](Source::fingerprint), which takes
    /// longer than the shuffle. Use it only for in-process runs without a run directory, where nothing
    /// compares fingerprints.
    pub fn without_fingerprint(train: Data, test: Option<Data>) -> Source {
        Source::from_shuffled(shuffle_rows(train), test, String::new())
    }

    fn from_shuffled(mut train: Data, test: Option<Data>, fingerprint: String) -> Source {
        let (shape, names) = (train.shape.clone(), std::mem::take(&mut train.names));
        Source::from_pool((shape, names), BlockPool::in_memory(train, test), fingerprint)
    }

    fn from_pool((shape, names): (Shape, Names), pool: BlockPool, fingerprint: String) -> Source {
        Source {
            shape,
            names,
            complete_names: OnceLock::new(),
            pool,
            fingerprint,
            training_pairs: None,
            test_files: 0,
            detected_format: DetectedFormat::default(),
            schema: Schema::default(),
            recovery: RecoveryState::default(),
            stop: StopToken::default(),
            is_distributed: false,
            backup: None,
            parent: None,
        }
    }

    /// Creates this rank's source from its part of a `dataset`, which `group` has loaded. A run on it must have the
    /// same ranks and lanes, unless the group has one rank. All ranks must call this.
    ///
    /// The fingerprint gets the same format as an `earlier` one of the same run, if that is given. `scratch` is the
    /// directory of on-disk data.
    ///
    /// # Errors
    /// Returns an error if the disk or a rank fails, or if another rank has sent an invalid block.
    pub fn from_dataset(
        dataset: Dataset,
        earlier: Option<&str>,
        scratch: Option<&Scratch>,
        group: Group,
    ) -> Result<Source> {
        if group.size() > 1 {
            check_blocks(&dataset, group)?;
        }
        let Dataset { train, test, validation, schema, format, test_files, .. } = dataset;
        let blockwise =
            is_blockwise(&train, earlier).then(|| blockwise_fingerprint(&train, group)).transpose()?;
        let Part { mut data, store, .. } = train;
        let metadata = (data.shape.clone(), std::mem::take(&mut data.names));
        let pool = match store.zip(scratch) {
            Some((store, scratch)) => BlockPool::on_disk(store, test.and_then(|test| test.store), scratch),
            None => BlockPool::in_memory(data, test.map(|test| test.data)),
        };
        let pool = match validation {
            Some(Part { store: Some(store), .. }) => pool.with_validation_on_disk(store)?,
            Some(Part { data, .. }) => pool.with_validation(data)?,
            None => pool,
        };
        let fingerprint =
            blockwise.map_or_else(|| sequential_fingerprint(&pool, (group, &metadata.0)), Ok)?;
        let source =
            Source::from_pool(metadata, pool, fingerprint).with_detected_format(format).with_schema(schema);
        Ok(Source { is_distributed: group.size() > 1, test_files, ..source })
    }

    /// Attaches the copies from which [`Source::restore`] rebuilds the data.
    pub fn with_backup(self, backup: Option<Backup>) -> Source {
        Source { backup, ..self }
    }

    /// Rebuilds the dataset for a new `group` from the backups of the ranks' `previous` sources. Returns it with its
    /// fingerprint, or `None` if the input must be read again. All ranks must call this.
    ///
    /// # Errors
    /// Returns an error if the disk or a rank fails.
    pub fn restore(
        previous: Option<&Source>,
        scratch: Option<&Scratch>,
        group: Group,
    ) -> Result<Option<(Dataset, String)>> {
        let fingerprint = group.broadcast(0, Some(previous.map(|source| source.fingerprint.clone())))?;
        let previous = previous.filter(|source| Some(&source.fingerprint) == fingerprint.as_ref());
        let mut dataset =
            Backup::restore(previous.and_then(|source| source.backup.as_ref()), scratch, group)?;
        if let Some((dataset, previous)) = dataset.as_mut().zip(previous) {
            (dataset.train.data.names, dataset.schema) = (previous.names.clone(), previous.schema.clone());
            dataset.test_files = previous.test_files;
        }
        // `from_dataset` skips this check for one rank, which may still have received its copies from others.
        dataset.iter().filter(|_| group.size() == 1).try_for_each(|dataset| check_blocks(dataset, group))?;
        Ok(dataset.zip(fingerprint))
    }

    /// Calls `body` with the group of ranks that together hold all blocks of this source.
    pub(super) fn with_holders<T>(&self, comm: &mut Comm, run: &Run, body: impl FnOnce(Group) -> T) -> T {
        if self.is_distributed {
            with_workers(comm, run, "preparing the data", body)
        } else {
            body(Group::single())
        }
    }

    /// Creates a source from on-disk data ([`crate::data::read_to_disk`]), using files in `scratch`. The
    /// blocks contain the same rows as with [`Source::new`].
    ///
    /// # Errors
    /// Returns [`Error::Io`] or [`Error::Damaged`] if a scratch file cannot be used.
    pub fn on_disk(
        (train, store): (Data, BlockStore),
        test: Option<(Data, BlockStore)>,
        scratch: &Scratch,
    ) -> Result<Source> {
        let (Data { shape, names, .. }, store) = shuffle_on_disk(train, store, scratch)?;
        let pool = BlockPool::on_disk(store, test.map(|(_, store)| store), scratch);
        let fingerprint = sequential_fingerprint(&pool, (Group::single(), &shape))?;
        Ok(Source::from_pool((shape, names), pool, fingerprint))
    }

    /// Adds validation data, for example from [`hold_out`](crate::data::hold_out). Runs report its metrics as
    /// `validation_...`, next to the test metrics.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the training data is on disk.
    pub fn validated_on(self, data: Data) -> Result<Source> {
        Ok(Source { pool: self.pool.with_validation(data)?, ..self })
    }

    /// Adds on-disk validation data.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the training data is in memory.
    pub fn validated_on_disk(self, store: BlockStore) -> Result<Source> {
        Ok(Source { pool: self.pool.with_validation_on_disk(store)?, ..self })
    }

    /// Serializes the shuffled training data and the test and validation data to `path`. Other processes can
    /// train from that file, each reading only the blocks of its own lanes.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the file cannot be written.
    pub fn pack(train: Data, held_out: [Option<Data>; 2], path: &Path) -> Result<()> {
        Source::pack_with_schema(train, held_out, &Schema::default(), path)
    }

    /// Writes the same file as [`Source::pack`], including the schema of the training data.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the file cannot be written.
    pub fn pack_with_schema(
        train: Data,
        held_out: [Option<Data>; 2],
        schema: &Schema,
        path: &Path,
    ) -> Result<()> {
        block_pool::write(train, held_out, schema, path)
    }

    /// Opens a file written by [`Source::pack`]. Returns `None` if `path` is missing or has another format.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if reading fails, or [`Error::Damaged`] if the file is corrupt.
    pub fn packed(path: &Path) -> Result<Option<Source>> {
        let Some((Header { shape, names, fingerprint, schema, .. }, pool)) =
            BlockPool::open_block_file(path)?
        else {
            return Ok(None);
        };
        Ok(Some(Source::from_pool((shape, names), pool, fingerprint).with_schema(schema)))
    }

    /// Attaches the detected format of the training data, which is reported in the
    /// [`Outcome`](crate::run::event::Outcome).
    pub fn with_detected_format(self, detected_format: DetectedFormat) -> Source {
        Source { detected_format, ..self }
    }

    /// Attaches the schema of the training data, which is saved with the model.
    pub fn with_schema(self, schema: Schema) -> Source {
        Source { schema, ..self }
    }

    /// Returns the inputs for estimating the memory that `algorithm` needs with this data.
    pub(super) fn memory_inputs(&self, algorithm: &dyn DynAlgorithm, run: &Run) -> MemoryInputs {
        algorithm.memory_inputs(run, self.largest_block().unwrap_or(0), (&self.shape, &self.names))
    }

    /// Returns the schema of the training data.
    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    /// Attaches the checksums of the user-item pairs, which are stored in the run directory.
    pub fn with_training_pairs(self, training_pairs: Option<TrainingPairs>) -> Source {
        Source { training_pairs, ..self }
    }

    /// Returns the checksums that [`Source::with_training_pairs`] has attached.
    pub fn training_pairs(&self) -> Option<TrainingPairs> {
        self.training_pairs
    }

    /// Records the number of files of the test data.
    pub fn with_test_files(self, test_files: usize) -> Source {
        Source { test_files, ..self }
    }

    /// Returns the number of files of the test data on all hosts, or 0 if it was not read from files.
    pub fn test_files(&self) -> usize {
        self.test_files
    }

    /// Attaches the parent that [`Parent::extend`] has matched with this data. A run starts from it if its settings
    /// name a [parent](Run::parent).
    pub fn with_parent(self, parent: Option<Parent>) -> Source {
        Source { parent, ..self }
    }

    /// Returns the parent that `run` starts from, if it has one.
    pub(super) fn parent_of(&self, run: &Run) -> Result<Option<&Parent>> {
        let missing = || Error::Usage("--from: the data has not been matched with the parent".into());
        run.parent().map(|_| self.parent.as_ref().ok_or_else(missing)).transpose()
    }

    /// Attaches a token that stops runs on this source.
    pub fn stopped_by(self, token: &StopToken) -> Source {
        Source { stop: token.clone(), ..self }
    }

    /// Makes the source reusable for any number of runs. Each run works on a copy, which doubles the memory
    /// used by the data. On-disk data still serves only one run.
    pub fn reusable(self) -> Source {
        Source { pool: self.pool.reusable(), ..self }
    }

    /// Returns whether the aborted previous run preserved all lanes that `rank` needs to restart `run` on
    /// this source.
    pub fn has_lanes(&self, run: &Run, rank: usize) -> bool {
        self.recovery.has_lanes(run, rank)
    }

    /// Adopts the lane state preserved in `earlier`, which must hold the same data, so that lanes continue
    /// where they stopped if possible.
    pub fn recover_from(self, earlier: &Source) -> Source {
        self.recovery.recover_from(&earlier.recovery);
        self
    }

    /// Frees the preserved lanes, for use when the next run will not host them here.
    pub fn forget_lanes(&self) {
        self.recovery.forget_lanes();
    }

    /// Returns the number of clocks that the local lanes had completed when a worker failed, or `None` if
    /// they will resume from a checkpoint or from scratch.
    pub fn recovered_clock(&self) -> Option<u64> {
        self.recovery.clock()
    }

    pub(super) fn summary(&self) -> DataSummary {
        let Shape { rows, columns, classes, .. } = &self.shape;
        let labels =
            (0..classes.len().min(20)).map(|class| self.names.class_name(&self.shape, class)).collect();
        let DetectedFormat { header, label, encoding, remarks } = self.detected_format.clone();
        let (rows, columns, classes) = (*rows, *columns, classes.len());
        DataSummary { rows, columns, classes, labels, header, label, encoding, remarks }
    }

    /// Returns the shape of the training data.
    pub fn shape(&self) -> &Shape {
        &self.shape
    }

    /// Returns the names in the training data. If the ranks have loaded it together, only rank 0 has those of
    /// categories, users and items.
    pub fn names(&self) -> &Names {
        let names = OneHotNames::new(&self.names, Some(&self.schema));
        if names.is_compact() {
            self.complete_names.get_or_init(|| names.expand(None).into_owned())
        } else {
            &self.names
        }
    }

    /// Returns the names without creating those of one-hot features, which [`OneHotNames`] can take from the schema.
    pub fn compact_names(&self) -> &Names {
        &self.names
    }

    /// Returns a hash of the training data and its partitioning into blocks. It is empty for a
    /// source created by [`Source::without_fingerprint`].
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Returns the number of training blocks.
    pub fn blocks(&self) -> usize {
        self.pool.blocks()
    }

    /// Returns the size of the largest block in bytes, if the blocks are on disk.
    pub fn largest_block(&self) -> Option<usize> {
        self.pool.largest_block()
    }

    /// Checks that ranks that load their own data have read the same data as rank 0.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] on rank 0, naming the first rank that differs and its host.
    pub(super) fn check_same_data(&self, comm: &mut Comm, run: &Run) -> Result<()> {
        if comm.locality().is_one_process() || comm.rank() >= run.workers {
            return Ok(());
        }
        let local = (&self.fingerprint, dunlin_os::process::host_name());
        for message in comm.gather(0, Message::new(&local, Buffer::new()))? {
            let (fingerprint, host): (String, String) = message.head()?;
            if fingerprint != self.fingerprint {
                return Err(Error::Usage(format!(
                    "the training data that rank {} on host {host} read from {} differs from that of \
                     rank 0; every host needs an identical copy at the same path, which must not change during the run",
                    message.from, run.train
                )));
            }
        }
        Ok(())
    }

    /// Enters the same barriers as [`Source::take_lanes`]. A worker that already has its lanes calls this, so
    /// that workers that are claiming theirs do not wait forever.
    ///
    /// # Blocking
    /// Waits for all other ranks.
    pub(super) fn join_claim_barriers(&self, comm: &mut Comm, algorithm: &dyn DynAlgorithm) -> Result<()> {
        comm.barrier()?;
        if algorithm.plan().cut == Cut::Columns { Ok(comm.barrier()?) } else { Ok(()) }
    }

    /// Takes the blocks of the `hosted` lanes. If `cells` is given, splits each block into one piece (a
    /// *cell*) per column range in it.
    ///
    /// # Blocking
    /// Waits for the other ranks, because ranks in one process share the blocks.
    pub(super) fn take_lanes(
        &self,
        comm: &mut Comm,
        algorithm: &dyn DynAlgorithm,
        run: &Run,
        hosted: Range<usize>,
        cells: Option<&[Range<usize>]>,
    ) -> Result<Vec<Lane>> {
        comm.barrier()?; // All ranks must finish planning before any takes its blocks.
        self.pool.finish_surveys();
        let options = ClaimOptions {
            lanes: run.lanes,
            seed: run.seed,
            cells,
            splits_held_out: is_partitioned(run, algorithm),
        };
        if algorithm.plan().cut == Cut::Columns {
            let take = |group: Group| self.pool.take_columns(algorithm, hosted, &options, &self.shape, group);
            let lanes = self.with_holders(comm, run, take)?;
            comm.barrier()?; // All ranks have copied their columns.
            self.pool.release();
            return Ok(lanes);
        }
        let lanes = self.pool.take_lanes(algorithm, hosted, &options, may_migrate(run))?;
        if !comm.locality().is_one_process() {
            self.pool.release();
        }
        Ok(lanes)
    }
}

fn sequential_fingerprint(pool: &BlockPool, holders: (Group, &Shape)) -> Result<String> {
    fingerprint_of(|hash| {
        pool.for_each_shared_block(holders, 0..pool.blocks(), &mut |block| {
            hash(block);
            ControlFlow::Continue(())
        })
    })
}

/// Checks the indices in this rank's blocks, whose rows came from the network.
fn check_blocks(dataset: &Dataset, group: Group) -> Result<()> {
    let shape = &dataset.train.data.shape;
    for (list, part) in dataset.parts().into_iter().enumerate().filter_map(|(list, part)| Some((list, part?)))
    {
        for index in group.local_blocks(part.data.blocks.len()) {
            block_pool::check_received(&*part.block(index)?, shape, list > 0)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::{Contents, Pairing, ReadOptions, read};
    use dunlin_os::temp_dir::TempDir;

    #[test]
    fn packed_data_round_trips() {
        let dir = TempDir::new("packed").unwrap();
        let path = dir.path().join("blocks");
        let pairs = ReadOptions { pairing: Pairing::Adjacent, blocks: 7, ..ReadOptions::default() };
        let unpaired = ReadOptions { blocks: 7, ..ReadOptions::default() };
        for (source, options) in [
            ("sample:digits", &unpaired),
            ("synth:softmax?n=300&columns=50&nonzeros=5&classes=4", &unpaired),
            ("synth:mf?n=900&users=50&items=20", &unpaired),
            ("synth:lda?docs=40&words=60&length=30", &unpaired),
            ("synth:dml?n=200", &pairs),
        ] {
            let data = read(source, options, None).unwrap();
            let test = read(source, options, Some(&data)).unwrap();
            let (shape, names) = (data.shape.clone(), data.names.clone());
            Source::pack(data.clone(), [Some(test), None], &path).unwrap();
            let fingerprint = Source::new(data, None).fingerprint;
            let loaded = Source::packed(&path).unwrap().unwrap();
            assert_eq!((&loaded.shape, &loaded.names, &loaded.fingerprint), (&shape, &names, &fingerprint));
            let blocks = fingerprint_of(|hash| {
                loaded.pool.for_each_block(0..loaded.blocks(), &mut |block| {
                    hash(block);
                    ControlFlow::Continue(())
                })
            });
            assert_eq!(blocks.unwrap(), fingerprint, "{source}");
            assert!(loaded.pool.has_test() && !loaded.pool.has_validation(), "{source}");
        }
    }

    #[test]
    fn other_formats_are_skipped_and_corruption_is_reported() {
        let dir = TempDir::new("packed").unwrap();
        let path = dir.path().join("damaged.blocks");
        assert!(Source::packed(&path).unwrap().is_none());
        std::fs::write(&path, "1 2 3\n").unwrap();
        assert!(Source::packed(&path).unwrap().is_none());
        Source::pack(read("sample:digits", &ReadOptions::default(), None).unwrap(), [None, None], &path)
            .unwrap();
        let original = std::fs::read(&path).unwrap();
        std::fs::write(&path, &original[..original.len() - 100]).unwrap();
        assert!(Source::packed(&path).unwrap_err().to_string().contains("damaged.blocks"));
        let mut changed = original;
        changed[1000] ^= 1;
        std::fs::write(&path, changed).unwrap();
        let source = Source::packed(&path).unwrap().unwrap();
        let read = source.pool.for_each_block(0..source.blocks(), &mut |_| ControlFlow::Continue(()));
        assert!(read.unwrap_err().to_string().contains("checksum"));
    }

    /// The expected values come from a release without sample weights.
    #[test]
    fn fingerprint_of_unweighted_data_is_stable() {
        let sparse = "synth:softmax?n=300&columns=50&nonzeros=5&classes=4";
        for (source, pairing, expected) in [
            ("sample:digits", Pairing::None, "4180950f9b609555"),
            ("sample:digits", Pairing::Adjacent, "ecb3d96d160ae361"),
            (sparse, Pairing::None, "2189b6ada07e3769"),
        ] {
            let options = ReadOptions { blocks: 3, pairing, ..ReadOptions::default() };
            let mut data = read(source, &options, None).unwrap();
            assert_eq!(Source::new(data.clone(), None).fingerprint(), expected, "{source}");
            if let Contents::Dense(rows) = &mut data.blocks[0].contents {
                rows.weights = vec![1.0; rows.classes.len()];
                assert_ne!(Source::new(data, None).fingerprint(), expected, "{source}");
            }
        }
    }
}
