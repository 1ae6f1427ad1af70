//! Trained models: their file format, saving, loading and inference.

use super::exports::outdated_recommender_files;
use super::exports::{self, Tables};
use super::{DynAlgorithm, Metrics, Model, Predictions, registry, tables};
use crate::algorithm::metadata::Predicted;
use crate::algorithm::strategy_spec::StrategySpec;
use crate::algorithm::{TrainingContext, Unit};
use crate::data::{Data, Missing, Names, OneHotNames, Pairing, ReadOptions, Schema, Shape};
use crate::run::{ParentId, Run, model_settings};
use crate::table::io::{self, TablesReader, write_atomically};
use crate::table::{Params, Replica, Storage, TableSpec};
use crate::util::parallel::{Emit, available_threads, map_in_order};
use crate::{Error, Result, Sums};
use dunlin_os::fs::{AtomicFile, lock};
use dunlin_os::temp_dir::TempDir;
use dunlin_os::time::sleep;
use dunlin_store::{RunReader, Storage as _, move_files};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Name of the file that holds a model's metadata, its [`Card`].
pub(super) const CARD: &str = "model.json";

/// Name of the file with the names of rows, columns and classes.
pub(super) const NAMES: &str = "names.json";

/// The current format version of `model.json`.
const CARD_FORMAT: u32 = 2;

/// The time that a reader of mismatched files gives a writer to finish moving its files into place.
const REPLACEMENT_WAIT: Duration = Duration::from_millis(50);
/// The number of times that a reader starts again because the model has been replaced.
const MAX_REREADS: usize = 10;
/// The time that a writer waits for another one to move its files into place.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The metadata of a saved model, stored in `model.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Card {
    /// The format version; absent in the first format.
    #[serde(default)]
    pub format: u32,
    /// The release that wrote it; informational only.
    pub version: String,
    /// The model's name.
    pub model: String,
    /// Its settings.
    pub settings: Value,
    /// The parts of the run that are needed to use the model.
    pub run: CardRun,
    /// Shape of the training data.
    pub shape: Shape,
    /// xxh3-64 of `model.safetensors` in hexadecimal; absent in models from older releases.
    #[serde(default)]
    pub xxh3: Option<String>,
}

impl Card {
    /// Returns the card of the model that `run` trains on data of this shape.
    fn new(run: &Run, shape: &Shape) -> Card {
        Card {
            format: CARD_FORMAT,
            version: env!("CARGO_PKG_VERSION").into(),
            model: run.model.clone(),
            settings: model_settings(&run.settings),
            run: CardRun { read: run.read.clone(), strategy: Some(run.strategy.clone()) },
            shape: shape.clone(),
            xxh3: None,
        }
    }

    /// Reads the card in the run directory `out`.
    pub(super) fn read(out: &Path, models: &[Model]) -> Result<Card> {
        let json = RunReader::open(out)?.get(CARD)?.ok_or_else(|| not_found(out, CARD))?;
        Ok(Card::parse(&out.to_string_lossy(), &json, models)?.0)
    }

    /// Parses the `model.json` of `source` and migrates its settings. Also returns its entry in `models`.
    fn parse(source: &str, json: &[u8], models: &[Model]) -> Result<(Card, Model)> {
        let mut card: Card = parse_json(source, CARD, json)?;
        if card.format > CARD_FORMAT {
            return Err(Error::Usage(format!(
                "{source}: model.json has format {}, but dunlin {} reads only formats up to \
                 {CARD_FORMAT}; use a newer version",
                card.format,
                env!("CARGO_PKG_VERSION")
            )));
        }
        let model = models
            .iter()
            .find(|model| model.name == card.model)
            .copied()
            .ok_or_else(|| Error::Damaged(format!("{source}: unknown model {:?}", card.model)))?;
        card.settings = model.migrate_settings(&card.settings, card.format < CARD_FORMAT);
        Ok((card, model))
    }

    /// Returns the contents of `model.json`.
    fn to_json(&self, additions: CardAdditions) -> Result<Vec<u8>> {
        #[derive(Serialize)]
        struct Contents<'a> {
            #[serde(flatten)]
            card: &'a Card,
            #[serde(flatten)]
            additions: CardAdditions,
        }
        serde_json::to_vec_pretty(&Contents { card: self, additions })
            .map_err(|error| Error::Damaged(error.to_string()))
    }
}

/// The read options and strategy of the run that trained a model. Cards from older releases store the whole
/// run here.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CardRun {
    /// The options with which further data should be read.
    pub read: ReadOptions,
    /// The strategy, on which the meaning of `auto` settings may depend.
    #[serde(default)]
    pub strategy: Option<StrategySpec>,
}

/// The checksums in `model.json`, which together identify a model. Earlier releases stored fewer.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Checksums {
    /// The checksum of `model.safetensors`.
    pub xxh3: Option<String>,
    /// The checksum of `names.json`.
    pub names_xxh3: Option<String>,
}

impl Checksums {
    /// Returns the checksums of the model in a local `directory`, if it has a readable card.
    pub(super) fn read(directory: &Path) -> Option<Checksums> {
        serde_json::from_slice(&std::fs::read(directory.join(CARD)).ok()?).ok()
    }

    /// Returns whether these checksums, which may be from an earlier release, identify the model with the `new` ones.
    pub(super) fn identifies(&self, new: &Checksums) -> bool {
        self.xxh3 == new.xxh3 && (self.names_xxh3.is_none() || self.names_xxh3 == new.names_xxh3)
    }
}

/// The form in which the names of one-hot features are loaded; see [`OneHotNames`].
#[derive(Clone, Copy, PartialEq)]
pub(super) enum NameForm {
    Complete,
    Compact,
}

/// A trained model, stored as `model.json` (the card), `names.json` (original IDs) and `model.safetensors`.
#[derive(Debug)]
pub struct SavedModel {
    /// The card.
    pub card: Card,
    /// Names of rows and columns of the training data.
    pub names: Names,
    /// The tables.
    pub params: Params,
    pub(super) algorithm: Box<dyn DynAlgorithm>,
    pub(crate) schema: Schema,
    parent: Option<ParentId>,
    names_xxh3: Option<String>,
    /// The location from which it was loaded, and the directory to which that referred then.
    origin: Option<(PathBuf, PathBuf)>,
}

impl SavedModel {
    /// Loads the model in the run directory `out`, which may be a URL or a [registry]. `models` lists the known models.
    ///
    /// # Errors
    /// Returns [`Error::Io`] or [`Error::Damaged`] naming the file, or [`Error::Usage`] if the directory has
    /// no model.
    pub fn load(out: &Path, models: &[Model]) -> Result<SavedModel> {
        let (mut saved, file) = SavedModel::open(out, models, NameForm::Complete)?;
        saved.load_tables(&file, &|_| true)?;
        Ok(saved)
    }

    /// Verifies the files in `out`. Returns the model without the rows of its tables, and the file that has them.
    pub(super) fn open(out: &Path, models: &[Model], form: NameForm) -> Result<(SavedModel, TablesReader)> {
        let read_card = || RunReader::open(registry::resolve(out).ok()?).ok()?.get(CARD).ok()?;
        let mut previous_card = None;
        // The files may have been replaced while they were read. A failure is final once the card stays the same.
        for _ in 0..MAX_REREADS {
            let result = SavedModel::open_once(out, models, form);
            if !result.as_ref().is_err_and(may_be_due_to_replacement) {
                return result;
            }
            sleep(REPLACEMENT_WAIT);
            if std::mem::replace(&mut previous_card, read_card()) == previous_card {
                return result;
            }
        }
        SavedModel::open_once(out, models, form)
    }

    fn open_once(location: &Path, models: &[Model], form: NameForm) -> Result<(SavedModel, TablesReader)> {
        let is_link = location.components().as_path().is_symlink(); // This ignores a trailing slash.
        let target = is_link.then(|| location.canonicalize().ok()).flatten();
        let out = &*registry::resolve(target.as_deref().unwrap_or(location))?;
        let files = RunReader::open(out)?.files(CARD)?;
        let read = |name: &str| files.get(name)?.ok_or_else(|| not_found(out, name));
        let saved = SavedModel::without_tables(&files.to_string(), &read, models, form)?;
        let source = files.locate(io::MODEL);
        // The reader keeps the downloaded file open, so its directory can be removed.
        let download = files.local_dir().is_none().then(|| TempDir::new("model")).transpose()?;
        let path = download.as_ref().map_or(source.clone(), |dir| dir.path().join(io::MODEL));
        let exists = match download {
            Some(_) => files.download(io::MODEL, &path)?,
            None => files.size(io::MODEL)?.is_some(),
        };
        if !exists {
            return Err(not_found(out, io::MODEL));
        }
        let file =
            TablesReader::open(&path, &|checksum| verify(&source, checksum, saved.card.xxh3.as_deref()))?;
        Ok((SavedModel { origin: Some((location.into(), out.into())), ..saved }, file))
    }

    /// Calls `read` with the run directory that `location` refers to. If this model was loaded from `location`, that is its
    /// own directory, even if another version has been promoted or a symbolic link has been changed since.
    ///
    /// # Errors
    /// Returns the errors of `read` and [`registry::resolve`], or [`Error::Usage`] if another model has replaced this one.
    pub fn read_beside<T>(&self, location: &Path, read: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let Some((_, directory)) = self.origin.as_ref().filter(|(origin, _)| origin == location) else {
            return read(&registry::resolve(location)?);
        };
        let result = read(directory)?;
        let card = RunReader::open(directory)?
            .get(CARD)?
            .and_then(|json| serde_json::from_slice::<Card>(&json).ok());
        match card.and_then(|card| card.xxh3).zip(self.card.xxh3.as_ref()) {
            Some((stored, own)) if stored != *own => Err(Error::Usage(format!(
                "{}: another model has replaced the one that was loaded; load it again",
                directory.display()
            ))),
            _ => Ok(result),
        }
    }

    /// Returns the contents of the file `name` in the directory that [`SavedModel::read_beside`] selects, if it exists.
    ///
    /// # Errors
    /// Returns the errors of [`SavedModel::read_beside`].
    pub fn file_beside(&self, location: &Path, name: &str) -> Result<Option<Vec<u8>>> {
        self.read_beside(location, |directory| RunReader::open(directory)?.get(name))
    }

    /// Loads the selected tables from `file`. Tables that are not saved with the model are filled with zeros.
    pub(super) fn load_tables(
        &mut self,
        file: &TablesReader,
        is_selected: &dyn Fn(&TableSpec) -> bool,
    ) -> Result<()> {
        for replica in self.params.replicas.iter_mut().filter(|replica| is_selected(&replica.spec)) {
            *replica = Replica::new(replica.spec.clone(), false);
            if replica.spec.saved {
                replica.values = Storage::zeroed(replica.spec.element, 0); // Never hold two copies.
                replica.values = file.read_table(&replica.spec)?;
            }
        }
        Ok(())
    }

    /// Writes the model and its human-readable files to the directory `out`, which is created if necessary. An earlier
    /// model there is replaced only after all files have been written.
    ///
    /// # Errors
    /// Returns [`Error::Io`] naming the path, or [`Error::Usage`] if `out` is a registry or the run directory of another model.
    pub fn save(&self, out: &Path) -> Result<()> {
        self.replace(out, &[self.algorithm.model()], |_, _| Ok(()))
    }

    /// Works like [`SavedModel::save`]. If the earlier model is one of `models`, its other exports are removed.
    ///
    /// `add_files` receives a temporary directory with the new files, and their checksums. What it writes there is
    /// moved to `out` together with them.
    ///
    /// # Errors
    /// Returns the errors of [`SavedModel::save`] and of `add_files`.
    pub fn replace(
        &self,
        out: &Path,
        models: &[Model],
        add_files: impl FnOnce(&Path, Checksums) -> Result<()>,
    ) -> Result<()> {
        crate::util::location::require_local(out)?;
        std::fs::create_dir_all(out).map_err(Error::io(format!("cannot create {}", out.display())))?;
        registry::check_not_registry(out)?;
        // The run's evaluation, checkpoints and seen items would be taken for those of this model.
        let is_this_model =
            || Card::read(out, &[self.algorithm.model()]).is_ok_and(|card| card.xxh3 == self.card.xxh3);
        if out.join(registry::RUN_METADATA).exists() && !is_this_model() {
            return Err(Error::Usage(format!(
                "{}: this is the run directory of another model; save to another directory",
                out.display()
            )));
        }
        let draft = TempDir::new_in(out, "model")?;
        let checksums = write_model(
            draft.path(),
            (self.card.clone(), self.parent.clone()),
            (&self.names, &self.schema),
            Some(&self.params),
            Some(&*self.algorithm),
        )?;
        add_files(draft.path(), checksums)?;
        let _lock = lock_directory(out).map_err(io::cannot_write(out))?;
        let earlier = Card::read(out, models).ok();
        let earlier = earlier.and_then(|card| models.iter().find(|model| model.name == card.model));
        let exports = earlier.iter().flat_map(|model| model.outdated_exports(out, draft.path()));
        for name in exports.chain(outdated_recommender_files(out, draft.path())) {
            std::fs::remove_file(out.join(name)).map_err(io::cannot_write(out))?;
        }
        move_files(draft.path(), out, CARD)
    }

    /// Returns the checksums of the files from which this model was loaded.
    pub fn checksums(&self) -> Checksums {
        Checksums { xxh3: self.card.xxh3.clone(), names_xxh3: self.names_xxh3.clone() }
    }

    /// Returns the names and contents of the files that [`SavedModel::from_files`] needs, for storage outside
    /// a directory.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if serialization fails, which indicates a bug.
    pub fn files(&self) -> Result<[(&'static str, Vec<u8>); 3]> {
        let tables = io::to_bytes(&self.params, |replica| replica.spec.saved)?;
        let card = Card { xxh3: Some(io::checksum(&tables)), ..self.card.clone() };
        let mut names = Vec::new();
        OneHotNames::new(&self.names, Some(&self.schema))
            .write_json(&self.schema, &mut names)
            .map_err(Error::io(NAMES))?;
        let additions = CardAdditions { parent: self.parent.clone(), names_xxh3: Some(io::checksum(&names)) };
        Ok([(io::MODEL, tables), (NAMES, names), (CARD, card.to_json(additions)?)])
    }

    /// Loads a model whose files are supplied by `read`. `source` names the source in errors, and `models`
    /// lists the known models.
    ///
    /// # Errors
    /// Returns any error from `read`, or [`Error::Damaged`] naming the file.
    pub fn from_files(
        source: &str,
        read: &dyn Fn(&str) -> Result<Vec<u8>>,
        models: &[Model],
    ) -> Result<SavedModel> {
        let mut saved = SavedModel::without_tables(source, read, models, NameForm::Complete)?;
        let (source, tables) = (Path::new(source).join(io::MODEL), read(io::MODEL)?);
        verify(&source, &io::checksum(&tables), saved.card.xxh3.as_deref())?;
        saved
            .params
            .replicas
            .iter_mut()
            .for_each(|replica| *replica = Replica::new(replica.spec.clone(), false));
        io::from_bytes(&tables, &source.to_string_lossy(), &mut saved.params, |replica| replica.spec.saved)?;
        Ok(saved)
    }

    /// Loads the card and the names. The tables have no rows.
    fn without_tables(
        source: &str,
        read: &dyn Fn(&str) -> Result<Vec<u8>>,
        models: &[Model],
        form: NameForm,
    ) -> Result<SavedModel> {
        let json = read(CARD)?;
        let (card, model) = Card::parse(source, &json, models)?;
        let CardAdditions { parent, names_xxh3 } = parse_json(source, CARD, &json)?;
        let json = read(NAMES)?;
        let (names, schema) = Names::parse_with_schema(&json, form == NameForm::Compact)
            .map_err(invalid_json(source, NAMES))?;
        verify(&Path::new(source).join(NAMES), &io::checksum(&json), names_xxh3.as_deref())?;
        let schema = schema.or_options(&card.run.read);
        let algorithm = model.create_for_inference(&card)?;
        let params =
            Params { replicas: algorithm.plan().tables.iter().map(tables::empty).collect(), lanes: 1 };
        Ok(SavedModel { card, names, params, algorithm, schema, parent, names_xxh3, origin: None })
    }

    /// Returns the model that training started from, if any.
    pub fn parent(&self) -> Option<&ParentId> {
        self.parent.as_ref()
    }

    /// Returns the shape and names of the training data, without blocks. Pass it to a reader, so that
    /// test data gets the same column and class indices.
    pub fn training_metadata(&self) -> Data {
        Data { shape: self.card.shape.clone(), names: self.names.clone(), blocks: Vec::new() }
    }

    /// Returns the schema of the training data, for use with a [`Reader`](crate::data::Reader).
    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    /// Returns the options for reading evaluation data. The encoding, header, decimal mark and vocabulary are
    /// left to the file and the schema.
    pub fn evaluation_options(&self) -> ReadOptions {
        let kind = Some(self.card.shape.kind);
        let options = self.card.run.read.clone();
        ReadOptions { kind, encoding: None, header: None, decimal_comma: None, vocabulary: None, ..options }
    }

    /// Returns the options for reading rows to predict, which never drop or pair rows.
    pub fn prediction_options(&self) -> ReadOptions {
        let options = self.evaluation_options();
        let missing = if options.missing == Missing::Drop { Missing::Refuse } else { options.missing };
        ReadOptions { pairing: Pairing::None, missing, ..options }
    }

    /// Passes the prediction for each row of `data` to `out`, in order.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the model makes no predictions.
    pub fn predict(&self, data: &Data, out: Predictions) -> Result<()> {
        if self.target_origin() != 0.0 {
            return self.predict_f64(data, &mut |row, values| out(row, &[values[0] as f32]));
        }
        data.blocks.iter().try_for_each(|block| self.algorithm.predict(block, &self.params, out))
    }

    /// Returns the offset that is added to regression outputs. If it is not zero, use
    /// [`SavedModel::predict_f64`].
    pub fn target_origin(&self) -> f64 {
        self.names.target_origin(&self.card.shape)
    }

    /// Predicts in double precision, which large targets such as Unix times need.
    ///
    /// # Errors
    /// Returns the errors of [`SavedModel::predict`].
    pub fn predict_f64(&self, data: &Data, out: &mut dyn FnMut(usize, &[f64])) -> Result<()> {
        let (origin, mut widened) = (self.target_origin(), Vec::new());
        let mut widen = |row: usize, values: &[f32]| {
            widened.clear();
            widened.extend(values.iter().map(|value| origin + f64::from(*value)));
            out(row, &widened);
        };
        data.blocks.iter().try_for_each(|block| self.algorithm.predict(block, &self.params, &mut widen))
    }

    /// Returns the meaning of the predicted values, which for `mlp` depends on the task.
    pub fn predicted(&self) -> Predicted {
        let predicted = self.algorithm.model().details.predicted;
        if self.card.run.read.targets && predicted.is_classification() {
            Predicted::Named(&["target"])
        } else {
            predicted
        }
    }

    /// Returns the test metrics on `data`.
    ///
    /// # Errors
    /// Returns an error if the model cannot be reconstructed, or if `data` has weights that the model does not support.
    pub fn evaluate(&self, data: &Data) -> Result<Metrics> {
        self.evaluate_beside(data, None)
    }

    /// Returns the test metrics on `data`, for models that also need the training data
    /// ([`measures_beside`](crate::algorithm::metadata::ModelInfo::measures_beside)). Each block of `trained`
    /// must cover the same rows as the block of `data` with the same index.
    ///
    /// # Errors
    /// Returns the errors of [`SavedModel::evaluate`].
    pub fn evaluate_beside(&self, data: &Data, trained: Option<&Data>) -> Result<Metrics> {
        let mut sums = Sums::default();
        for (index, block) in data.blocks.iter().enumerate() {
            self.algorithm.model().details.check_weights(!block.weights().is_empty())?;
            let beside = trained.and_then(|trained| trained.blocks.get(index));
            self.algorithm.measure(
                &Unit { beside, ..Unit::single_lane(block) },
                &self.params,
                None,
                &mut sums,
            );
        }
        Ok(self.test_metrics(&sums))
    }

    /// Returns the metrics for the `sums` over all test data.
    pub(super) fn test_metrics(&self, sums: &Sums) -> Metrics {
        let metrics = self.algorithm.metrics(&Sums::default(), Some(sums), &self.params).metrics.into_iter();
        metrics.filter(|(name, _)| name.starts_with("test") || name.starts_with("heldout")).collect()
    }
}

impl Model {
    /// Builds the model that [`SavedModel::load`] would return if `params`, trained by `run`, had been saved.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if the tables do not belong to this model.
    pub fn trained(
        &self,
        run: &Run,
        (shape, names): (&Shape, &Names),
        params: &Params,
    ) -> Result<SavedModel> {
        let card = Card::new(run, shape);
        let algorithm = self.create_for_inference(&card)?;
        let mut replicas = Vec::new();
        for spec in &algorithm.plan().tables {
            let mut replica = Replica::new(spec.clone(), false);
            if spec.saved {
                let source = params.replicas.iter().find(|source| source.spec.name == spec.name);
                let source = source.filter(|source| {
                    (source.spec.rows, source.spec.width, source.spec.element)
                        == (spec.rows, spec.width, spec.element)
                });
                let is_set =
                    source.is_some_and(|source| replica.set_row_bytes(0, source.row_bytes(0..spec.rows)));
                if !is_set {
                    return Err(Error::Damaged(format!(
                        "table {} is missing or does not match the model {}",
                        spec.name, self.name
                    )));
                }
            }
            replicas.push(replica);
        }
        Ok(SavedModel {
            names_xxh3: None,
            card,
            names: names.clone(),
            params: Params { replicas, lanes: 1 },
            algorithm,
            schema: Schema::default(),
            parent: run.parent(),
            origin: None,
        })
    }

    /// Writes a trained model to the run directory `out`: first the human-readable files, then those for
    /// [`SavedModel::load`], with the card last. If `params` is `None`, the tables must already be there and
    /// the human-readable files are skipped.
    ///
    /// # Errors
    /// Returns [`Error::Io`] naming the file.
    pub fn save(
        &self,
        out: &Path,
        run: &Run,
        (shape, names): (&Shape, &Names),
        params: Option<&Params>,
    ) -> Result<()> {
        self.save_with_schema(out, run, (shape, names, &Schema::default()), params)
    }

    /// Saves a model as [`Model::save`] does, together with the schema of its training data.
    ///
    /// # Errors
    /// Returns [`Error::Io`] naming the file.
    pub fn save_with_schema(
        &self,
        out: &Path,
        run: &Run,
        data: (&Shape, &Names, &Schema),
        params: Option<&Params>,
    ) -> Result<()> {
        self.save_with_exports(out, run, data, params, params.is_some())
    }

    /// Saves a model as [`Model::save_with_schema`] does, but writes the human-readable files only if `exports` is
    /// set. If `params` is `None`, they are generated from the tables in `out`, provided that the model can read
    /// those in parts ([`TableAccess`](crate::algorithm::TableAccess)).
    ///
    /// # Errors
    /// Returns [`Error::Io`] naming the file.
    pub fn save_with_exports(
        &self,
        out: &Path,
        run: &Run,
        (shape, names, schema): (&Shape, &Names, &Schema),
        params: Option<&Params>,
        exports: bool,
    ) -> Result<()> {
        let context = run.training_context(shape, !run.has_memory_limit());
        let algorithm = exports.then(|| self.create(&run.settings, &context)).transpose()?;
        write_model(out, (Card::new(run, shape), run.parent()), (names, schema), params, algorithm.as_deref())
            .map(drop)
    }

    /// Constructs the algorithm of a saved model for inference.
    fn create_for_inference(&self, card: &Card) -> Result<Box<dyn DynAlgorithm>> {
        let strategy = card.run.strategy.as_ref().map_or(self.strategies[0], StrategySpec::kind);
        self.create(&card.settings, &TrainingContext::single_lane(strategy, &card.shape))
    }
}

/// Writes the tables, the names, the human-readable files of `exporter` and finally the card. If `params` is
/// `None`, the tables must already be there.
fn write_model(
    out: &Path,
    (mut card, parent): (Card, Option<ParentId>),
    (names, schema): (&Names, &Schema),
    params: Option<&Params>,
    exporter: Option<&dyn DynAlgorithm>,
) -> Result<Checksums> {
    let (tables_path, names) = (out.join(io::MODEL), OneHotNames::new(names, Some(schema)));
    let export = |tables: Tables| {
        exporter.map_or(Ok(()), |algorithm| exports::write(out, algorithm, (&card.shape, names), tables))
    };
    let write_tables = || match params {
        Some(params) => {
            export(Tables::Memory(params))?;
            io::write_saved(&tables_path, params)
        }
        None => {
            let checksum = std::cell::Cell::new(String::new());
            let file = TablesReader::open(&tables_path, &|actual| {
                checksum.set(actual.into());
                Ok(())
            })?;
            export(Tables::File(&file)).map(|()| checksum.take())
        }
    };
    let mut checksum = None;
    let write = |task: usize, emit: Emit<String>| match task {
        0 => emit(write_tables()?),
        _ => write_names(&out.join(NAMES), names, schema),
    };
    map_in_order(2, (available_threads(), 1), &write, &mut |written| {
        checksum = Some(written);
        Ok(())
    })?;
    card.xxh3 = checksum;
    let names_xxh3 = Some(io::checksum_of_file(&out.join(NAMES))?);
    write_atomically(
        &out.join(CARD),
        &card.to_json(CardAdditions { parent, names_xxh3: names_xxh3.clone() })?,
    )?;
    Ok(Checksums { xxh3: card.xxh3, names_xxh3 })
}

/// Returns whether reading a model can fail with `error` because its files are being replaced.
fn may_be_due_to_replacement(error: &Error) -> bool {
    match error {
        Error::Io { source, .. } => source.kind() == std::io::ErrorKind::StaleNetworkFileHandle,
        _ => matches!(error, Error::Damaged(_) | Error::Usage(_) | Error::Data(_)),
    }
}

/// Locks `out` until the result is dropped, which keeps two writers from mixing their files.
fn lock_directory(out: &Path) -> std::io::Result<File> {
    let directory = File::open(Path::new(".").join(out))?; // An empty path is the working directory.
    // Some network file systems cannot lock a directory. The checksums still reveal a mixture.
    if let Ok(false) = lock(&directory, |waited| waited < LOCK_TIMEOUT) {
        return Err(std::io::Error::other("another process is saving a model there"));
    }
    Ok(directory)
}

/// Compares the checksum of the file `path` with the one in the card, which older releases may have omitted.
fn verify(path: &Path, actual: &str, expected: Option<&str>) -> Result<()> {
    match expected.filter(|expected| *expected != actual) {
        Some(expected) => Err(Error::Damaged(format!(
            "{}: damaged: its checksum is {actual}, but model.json lists {expected}; if saving was interrupted, save the \
             model again or resume its run",
            path.display()
        ))),
        None => Ok(()),
    }
}

fn write_names(path: &Path, names: OneHotNames, schema: &Schema) -> Result<()> {
    let write = || {
        let mut file = AtomicFile::create(path)?;
        names.write_json(schema, file.file())?;
        file.commit()
    };
    write().map_err(Error::io(format!("cannot write {}", path.display())))
}

fn not_found(out: &Path, name: &str) -> Error {
    Error::Usage(format!(
        "{}: {name} not found; a run directory contains it only after training has finished, and only for a \
         built-in model (a PyTorch script saves its own)",
        out.display()
    ))
}

/// Parses `json`, the contents of the file `name` in `source`.
fn parse_json<T: DeserializeOwned>(source: &str, name: &str, json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(invalid_json(source, name))
}

fn invalid_json(source: &str, name: &str) -> impl FnOnce(serde_json::Error) -> Error {
    move |error| Error::Damaged(format!("{}: {error}", Path::new(source).join(name).display()))
}

/// The part of `model.json` that [`Card`] does not cover.
#[derive(Serialize, Deserialize)]
struct CardAdditions {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    parent: Option<ParentId>,
    /// The checksum of `names.json`, which earlier releases did not store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    names_xxh3: Option<String>,
}
