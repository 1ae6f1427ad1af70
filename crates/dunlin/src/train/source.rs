//! The data of a run, shared by the ranks of a process.

use super::block_pool::{self, Head, How, Stock};
use super::fingerprint::fingerprint_of;
use super::interrupt::StopToken;
use super::lane::Lane;
use super::migration::may_move;
use super::recovery::Left;
use super::tables::is_spread;
use crate::algorithm::Cut;
use crate::data::{Block, Data, Names, Schema, Scratch, Shape, Store, Understood, mix, mix_on_disk};
use crate::model::Learner;
use crate::run::Run;
use crate::run::event::DataFacts;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use std::ops::{ControlFlow, Range};
use std::path::Path;

/// Training and test data as they were read, to be shared by the ranks of a process: each takes its blocks. So a source is
/// good for one run, unless it is kept ([`Source::kept`]).
#[derive(Debug)]
pub struct Source {
    pub(super) shape: Shape,
    pub(super) names: Names,
    pub(super) stock: Stock,
    pub(super) fingerprint: String,
    understood: Understood,
    schema: Schema,
    /// What a run that lost a rank has left.
    pub(super) left: Left,
    pub(super) stop: StopToken,
}

impl Source {
    /// From data that were read. Labelled training rows are mixed, always in the same way: files are often sorted
    /// by class, and lanes that see some of the classes only make slow progress together.
    pub fn new(train: Data, test: Option<Data>) -> Source {
        let train = mix(train);
        let all = |hash: &mut dyn FnMut(&Block)| -> Result<()> {
            train.blocks.iter().for_each(hash);
            Ok(())
        };
        let fingerprint = fingerprint_of(all).unwrap_or_default(); // blocks in memory do not fail
        Source::mixed(train, test, fingerprint)
    }

    /// As [`Source::new`], for a run within this process that writes no run folder: nobody will ask whether other data are the same, so
    /// that they need no [`fingerprint`](Source::fingerprint), which takes longer than to mix them.
    pub fn in_passing(train: Data, test: Option<Data>) -> Source {
        Source::mixed(mix(train), test, String::new())
    }

    fn mixed(train: Data, test: Option<Data>, fingerprint: String) -> Source {
        let (shape, names) = (train.shape.clone(), train.names.clone());
        let stock = Stock::in_memory(train, test);
        let (understood, left, stop) = (Understood::default(), Left::default(), StopToken::default());
        Source { shape, names, stock, fingerprint, understood, schema: Schema::default(), left, stop }
    }

    /// From data that are on disk ([`crate::data::read_to_disk`]), in files of `scratch`. As [`Source::new`]: the same
    /// rows in the same blocks.
    ///
    /// # Errors
    /// [`Error::Io`] and [`Error::Damaged`] with the place of a scratch file.
    pub fn on_disk(
        (train, store): (Data, Store),
        test: Option<(Data, Store)>,
        scratch: &Scratch,
    ) -> Result<Source> {
        let (Data { shape, names, .. }, store) = mix_on_disk(train, store, scratch)?;
        let stock = Stock::on_disk(store, test.map(|(_, store)| store), scratch);
        let fingerprint = fingerprint_of(|hash| {
            stock.each(0..stock.blocks(), &mut |block| {
                hash(block);
                ControlFlow::Continue(())
            })
        })?;
        let (understood, left, stop) = (Understood::default(), Left::default(), StopToken::default());
        Ok(Source { shape, names, stock, fingerprint, understood, schema: Schema::default(), left, stop })
    }

    /// The same with validation data, such as [`hold_out`](crate::data::hold_out) takes out of the training data: runs tell their metrics
    /// beside those of test data, as `validation_...`.
    ///
    /// # Errors
    /// [`Error::Usage`] if the training data are on disk.
    pub fn validated_on(self, data: Data) -> Result<Source> {
        Ok(Source { stock: self.stock.with_validation(data)?, ..self })
    }

    /// The same for data that are on disk.
    ///
    /// # Errors
    /// [`Error::Usage`] if the training data are in memory.
    pub fn validated_on_disk(self, store: Store) -> Result<Source> {
        Ok(Source { stock: self.stock.with_validation_on_disk(store)?, ..self })
    }

    /// Writes what [`Source::new`] would hold to the file `path`, with test data and validation data, from which other processes train: each reads what its own lanes need.
    ///
    /// # Errors
    /// [`Error::Io`] with the file.
    pub fn pack(train: Data, held_out: [Option<Data>; 2], path: &Path) -> Result<()> {
        Source::pack_with_schema(train, held_out, &Schema::default(), path)
    }

    /// Writes the same file as [`Source::pack`], including the schema of the training data.
    ///
    /// # Errors
    /// [`Error::Io`] with the file.
    pub fn pack_with_schema(
        train: Data,
        held_out: [Option<Data>; 2],
        schema: &Schema,
        path: &Path,
    ) -> Result<()> {
        block_pool::write(train, held_out, schema, path)
    }

    /// What [`Source::pack`] has written; `None` if `path` is another kind of file, or none.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Damaged`] with the file.
    pub fn packed(path: &Path) -> Result<Option<Source>> {
        let Some((Head { shape, names, fingerprint, schema, .. }, stock)) = Stock::packed(path)? else {
            return Ok(None);
        };
        let (understood, left, stop) = (Understood::default(), Left::default(), StopToken::default());
        Ok(Some(Source { shape, names, stock, fingerprint, understood, schema, left, stop }))
    }

    /// The same, with how the training data's text was understood, for the [`Outcome`](crate::run::event::Outcome).
    pub fn read_as(self, understood: Understood) -> Source {
        Source { understood, ..self }
    }

    /// Attaches the schema of the training data, which is saved with the model.
    pub fn with_schema(self, schema: Schema) -> Source {
        Source { schema, ..self }
    }

    /// Returns the schema of the training data.
    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    /// The same; runs on it end once `token` says so.
    pub fn stopped_by(self, token: &StopToken) -> Source {
        Source { stop: token.clone(), ..self }
    }

    /// The same, good for any number of runs: each works on a copy of its own, so that the data are in memory twice. Data on
    /// disk are good for one run all the same.
    pub fn kept(self) -> Source {
        Source { stock: self.stock.kept(), ..self }
    }

    /// True if `run`, which lost a rank or others, can begin again on this source as rank `rank`: the last one has left all that it needs.
    pub fn has_lanes(&self, run: &Run, rank: usize) -> bool {
        self.left.has_lanes(run, rank)
    }

    /// The same data, read again: lanes go on from where they were on the `earlier` source, if they can.
    pub fn go_on_from(self, earlier: &Source) -> Source {
        self.left.go_on_from(&earlier.left);
        self
    }

    /// Frees the memory of lanes that the next run will not have here.
    pub fn forget_lanes(&self) {
        self.left.forget_lanes();
    }

    /// How many clocks the lanes here had done when the last run lost a rank; `None` if they go on from a checkpoint, or begin again.
    pub fn left_at(&self) -> Option<u64> {
        self.left.clock()
    }

    pub(super) fn facts(&self) -> DataFacts {
        let Shape { rows, columns, classes, .. } = &self.shape;
        let labels =
            (0..classes.len().min(20)).map(|class| self.names.class_name(&self.shape, class)).collect();
        let Understood { header, label, encoding, remarks } = self.understood.clone();
        let (rows, columns, classes) = (*rows, *columns, classes.len());
        DataFacts { rows, columns, classes, labels, header, label, encoding, remarks }
    }

    /// The training data's shape.
    pub fn shape(&self) -> &Shape {
        &self.shape
    }

    /// The training data's names.
    pub fn names(&self) -> &Names {
        &self.names
    }

    /// A number in hexadecimal that differs if the training data, or the blocks that they are cut into, do; empty for data
    /// [in passing](Source::in_passing).
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Number of training blocks.
    pub fn blocks(&self) -> usize {
        self.stock.blocks()
    }

    /// Bytes of the largest block, if the blocks are on disk.
    pub fn largest_block(&self) -> Option<usize> {
        self.stock.largest()
    }

    /// Refuses to train where ranks that read for themselves have read other data than rank 0.
    ///
    /// # Errors
    /// [`Error::Usage`] at rank 0 with the first such rank and its host.
    pub(super) fn check_same(&self, comm: &mut Comm, run: &Run) -> Result<()> {
        if comm.place().is_one_process() || comm.rank() >= run.workers {
            return Ok(());
        }
        let own = (&self.fingerprint, dunlin_comm::launch::environment::host_name());
        for message in comm.gather(0, Message::new(&own, Buffer::new()))? {
            let (fingerprint, host): (String, String) = message.head()?;
            if fingerprint != self.fingerprint {
                return Err(Error::Usage(format!(
                    "rank {} on the host {host} has read other training data from {} than rank 0; every host needs the same copy \
                     under the same path",
                    message.from, run.train
                )));
            }
        }
        Ok(())
    }

    /// Where others take their lanes, and this worker has them.
    ///
    /// # Blocking
    /// As [`Source::take_lanes`].
    pub(super) fn let_others_take(&self, comm: &mut Comm, algorithm: &dyn Learner) -> Result<()> {
        comm.barrier()?;
        if algorithm.plan().cut == Cut::Columns { Ok(comm.barrier()?) } else { Ok(()) }
    }

    /// Takes the lanes `hosted` for this worker, their blocks cut into cells along the columns `cells`, if there are any.
    ///
    /// # Blocking
    /// On the other ranks: those of one process share the blocks.
    pub(super) fn take_lanes(
        &self,
        comm: &mut Comm,
        algorithm: &dyn Learner,
        run: &Run,
        hosted: Range<usize>,
        cells: Option<&[Range<usize>]>,
    ) -> Result<Vec<Lane>> {
        comm.barrier()?; // nobody takes blocks before all have counted
        let how = How { lanes: run.lanes, seed: run.seed, cells, cuts_test: is_spread(run, algorithm) };
        if algorithm.plan().cut == Cut::Columns {
            let lanes = self.stock.take_columns(algorithm, hosted, &how, &self.shape)?;
            comm.barrier()?; // all have copied their columns
            self.stock.forget();
            return Ok(lanes);
        }
        let lanes = self.stock.take_lanes(algorithm, hosted, &how, may_move(run))?;
        if !comm.place().is_one_process() {
            self.stock.forget();
        }
        Ok(lanes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::{Contents, Pairing, ReadOptions, read};
    use std::path::PathBuf;

    fn place(name: &str) -> PathBuf {
        std::env::temp_dir().join(format!("dunlin-packed-{name}-{}", std::process::id()))
    }

    #[test]
    fn data_come_back_as_they_were() {
        let path = place("whole");
        let pairs = ReadOptions { pairing: Pairing::Adjacent, blocks: 7, ..ReadOptions::default() };
        let plain = ReadOptions { blocks: 7, ..ReadOptions::default() };
        for (source, options) in [
            ("sample:digits", &plain),
            ("synth:softmax?n=300&columns=50&nonzeros=5&classes=4", &plain),
            ("synth:mf?n=900&users=50&items=20", &plain),
            ("synth:lda?docs=40&words=60&length=30", &plain),
            ("synth:dml?n=200", &pairs),
        ] {
            let data = read(source, options, None).unwrap();
            let test = read(source, options, Some(&data)).unwrap();
            let (shape, names) = (data.shape.clone(), data.names.clone());
            Source::pack(data.clone(), [Some(test), None], &path).unwrap();
            let fingerprint = Source::new(data, None).fingerprint;
            let found = Source::packed(&path).unwrap().unwrap();
            assert_eq!((&found.shape, &found.names, &found.fingerprint), (&shape, &names, &fingerprint));
            let blocks = fingerprint_of(|hash| {
                found.stock.each(0..found.blocks(), &mut |block| {
                    hash(block);
                    ControlFlow::Continue(())
                })
            });
            assert_eq!((blocks.unwrap(), found.stock.held_out()), (fingerprint, [true, false]), "{source}");
        }
        std::fs::remove_file(&path).unwrap();
    }

    #[test]
    fn what_is_no_such_file_is_left_to_others_and_damage_is_told() {
        let path = place("half");
        assert!(Source::packed(&path).unwrap().is_none());
        std::fs::write(&path, "1 2 3\n").unwrap();
        assert!(Source::packed(&path).unwrap().is_none());
        Source::pack(read("sample:digits", &ReadOptions::default(), None).unwrap(), [None, None], &path)
            .unwrap();
        let whole = std::fs::read(&path).unwrap();
        std::fs::write(&path, &whole[..whole.len() - 100]).unwrap();
        assert!(Source::packed(&path).unwrap_err().to_string().contains("half"));
        let mut changed = whole;
        changed[1000] ^= 1;
        std::fs::write(&path, changed).unwrap();
        let source = Source::packed(&path).unwrap().unwrap();
        let read = source.stock.each(0..source.blocks(), &mut |_| ControlFlow::Continue(()));
        assert!(read.unwrap_err().to_string().contains("checksum"));
        std::fs::remove_file(&path).unwrap();
    }

    /// As a program has written them that knew no weights.
    #[test]
    fn data_without_weights_have_the_number_that_they_always_had() {
        let sparse = "synth:softmax?n=300&columns=50&nonzeros=5&classes=4";
        for (source, pairing, wanted) in [
            ("sample:digits", Pairing::None, "4180950f9b609555"),
            ("sample:digits", Pairing::Adjacent, "ecb3d96d160ae361"),
            (sparse, Pairing::None, "2189b6ada07e3769"),
        ] {
            let options = ReadOptions { blocks: 3, pairing, ..ReadOptions::default() };
            let mut data = read(source, &options, None).unwrap();
            assert_eq!(Source::new(data.clone(), None).fingerprint(), wanted, "{source}");
            if let Contents::Dense(rows) = &mut data.blocks[0].contents {
                rows.weights = vec![1.0; rows.classes.len()];
                assert_ne!(Source::new(data, None).fingerprint(), wanted, "{source}");
            }
        }
    }
}
