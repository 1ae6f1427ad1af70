//! Trained models: their file format, saving, loading and inference.

use super::{DynAlgorithm, Metrics, Model, Predictions};
use crate::algorithm::metadata::Predicted;
use crate::algorithm::strategy_spec::StrategySpec;
use crate::algorithm::{TrainingContext, Unit};
use crate::data::{Data, Missing, Names, Pairing, ReadOptions, Schema, Shape};
use crate::run::Run;
use crate::table::io::{self, write_atomically};
use crate::table::{Params, Replica};
use crate::{Error, Result, Sums};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::path::Path;

/// Name of the file that holds a model's metadata, its [`Card`].
const CARD: &str = "model.json";

/// Name of the file with the names of rows, columns and classes.
const NAMES: &str = "names.json";

/// The current format version of `model.json`.
const CARD_FORMAT: u32 = 2;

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
            settings: run.settings.clone(),
            run: CardRun { read: run.read.clone(), strategy: Some(run.strategy.clone()) },
            shape: shape.clone(),
            xxh3: None,
        }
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

/// A trained model, stored as `model.json` (the card), `names.json` (original IDs) and `model.safetensors`.
#[derive(Debug)]
pub struct SavedModel {
    /// The card.
    pub card: Card,
    /// Names of rows and columns of the training data.
    pub names: Names,
    /// The tables.
    pub params: Params,
    algorithm: Box<dyn DynAlgorithm>,
    pub(crate) schema: Schema,
}

impl SavedModel {
    /// Loads the model in the run directory `out`. `models` lists the known models.
    ///
    /// # Errors
    /// Returns [`Error::Io`] or [`Error::Damaged`] naming the file, or [`Error::Usage`] if the directory has
    /// no model.
    pub fn load(out: &Path, models: &[Model]) -> Result<SavedModel> {
        let read = |name: &str| {
            let path = out.join(name);
            std::fs::read(&path).map_err(|source| match source.kind() {
                std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory => Error::Usage(format!(
                    "{}: {name} not found; a run directory contains it only after training has finished",
                    out.display()
                )),
                _ => Error::Io { what: format!("cannot read {}", path.display()), source },
            })
        };
        SavedModel::from_files(&out.display().to_string(), &read, models)
    }

    /// Writes the model and its human-readable files to the directory `out`, which is created if necessary.
    ///
    /// # Errors
    /// Returns [`Error::Io`] naming the path.
    pub fn save(&self, out: &Path) -> Result<()> {
        std::fs::create_dir_all(out).map_err(Error::io(format!("cannot create {}", out.display())))?;
        write_model(
            out,
            self.card.clone(),
            (&self.names, &self.schema),
            Some((&*self.algorithm, &self.params)),
        )
    }

    /// Returns the names and contents of the files that [`SavedModel::from_files`] needs, for storage outside
    /// a directory.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if serialization fails, which indicates a bug.
    pub fn files(&self) -> Result<[(&'static str, Vec<u8>); 3]> {
        let tables = io::to_bytes(&self.params, |replica| replica.spec.saved)?;
        let card = Card { xxh3: Some(io::checksum(&tables)), ..self.card.clone() };
        Ok([
            (io::MODEL, tables),
            (NAMES, json(&NamesFile { names: &self.names, schema: &self.schema })?),
            (CARD, pretty_json(&card)?),
        ])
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
        let damaged = |name: &str, error: serde_json::Error| {
            Error::Damaged(format!("{}: {error}", Path::new(source).join(name).display()))
        };
        let mut card: Card = serde_json::from_slice(&read(CARD)?).map_err(|e| damaged(CARD, e))?;
        if card.format > CARD_FORMAT {
            return Err(Error::Usage(format!(
                "{source}: model.json has format {}, but dunlin {} reads only formats up to \
                 {CARD_FORMAT}; use a newer version",
                card.format,
                env!("CARGO_PKG_VERSION")
            )));
        }
        let names = read(NAMES)?;
        let StoredSchema { schema } = serde_json::from_slice(&names).map_err(|e| damaged(NAMES, e))?;
        let schema = schema.or_options(&card.run.read);
        let names = serde_json::from_slice(&names).map_err(|e| damaged(NAMES, e))?;
        let model = models
            .iter()
            .find(|model| model.name == card.model)
            .copied()
            .ok_or_else(|| Error::Damaged(format!("{source}: unknown model {:?}", card.model)))?;
        card.settings = model.migrate_settings(&card.settings, card.format < CARD_FORMAT);
        let algorithm = model.create_for_inference(&card)?;
        let replicas = algorithm.plan().tables.iter().map(|spec| Replica::new(spec.clone(), false));
        let mut params = Params { replicas: replicas.collect(), lanes: 1 };
        let source = Path::new(source).join(io::MODEL).display().to_string();
        let tables = read(io::MODEL)?;
        let actual = io::checksum(&tables);
        if let Some(expected) = card.xxh3.as_ref().filter(|expected| **expected != actual) {
            return Err(Error::Damaged(format!(
                "{source}: damaged: its checksum is {actual}, but model.json lists {expected}"
            )));
        }
        io::from_bytes(&tables, &source, &mut params, |replica| replica.spec.saved)?;
        Ok(SavedModel { card, names, params, algorithm, schema })
    }

    /// Returns the shape and names of the training data, without blocks. Readers use it as a reference, so
    /// that test data gets the same column and class indices.
    pub fn like(&self) -> Data {
        Data { shape: self.card.shape.clone(), names: self.names.clone(), blocks: Vec::new() }
    }

    /// Returns the schema of the training data, for use with a [`Reader`](crate::data::Reader).
    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    /// Returns the options for reading evaluation data. The encoding, header and decimal mark are left to the
    /// file and the schema.
    pub fn evaluation_options(&self) -> ReadOptions {
        let kind = Some(self.card.shape.kind);
        ReadOptions { kind, encoding: None, header: None, decimal_comma: None, ..self.card.run.read.clone() }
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
        if self.card.run.read.targets && predicted.is_of_classes() {
            Predicted::Named(&["target"])
        } else {
            predicted
        }
    }

    /// Returns the test metrics on `data`.
    ///
    /// # Errors
    /// Returns an error if the model cannot be reconstructed.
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
            let beside = trained.and_then(|trained| trained.blocks.get(index));
            self.algorithm.measure(&Unit { beside, ..Unit::alone(block) }, &self.params, None, &mut sums);
        }
        let metrics = self.algorithm.metrics(&Sums::default(), Some(&sums), &self.params).metrics.into_iter();
        Ok(metrics.filter(|(name, _)| name.starts_with("test") || name.starts_with("heldout")).collect())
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
            card,
            names: names.clone(),
            params: Params { replicas, lanes: 1 },
            algorithm,
            schema: Schema::default(),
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
        (shape, names, schema): (&Shape, &Names, &Schema),
        params: Option<&Params>,
    ) -> Result<()> {
        let context = run.training_context(shape, !run.has_memory_limit());
        let algorithm = params.map(|_| self.create(&run.settings, &context)).transpose()?;
        write_model(out, Card::new(run, shape), (names, schema), algorithm.as_deref().zip(params))
    }

    /// Constructs the algorithm of a saved model for inference.
    fn create_for_inference(&self, card: &Card) -> Result<Box<dyn DynAlgorithm>> {
        let strategy = card.run.strategy.as_ref().map_or(self.strategies[0], StrategySpec::kind);
        self.create(&card.settings, &TrainingContext::alone(strategy, &card.shape))
    }
}

/// Writes the human-readable files, the tables, the names and finally the card. If `trained` is `None`, the
/// tables must already be there.
fn write_model(
    out: &Path,
    mut card: Card,
    (names, schema): (&Names, &Schema),
    trained: Option<(&dyn DynAlgorithm, &Params)>,
) -> Result<()> {
    let tables_path = out.join(io::MODEL);
    card.xxh3 = Some(match trained {
        Some((algorithm, params)) => {
            let mut written = Ok(());
            algorithm.readable(&card.shape, names, params, &mut |name, text| {
                if written.is_ok() {
                    written = write_atomically(&out.join(name), text.as_bytes());
                }
            });
            written?;
            let tensors = io::to_bytes(params, |replica| replica.spec.saved)?;
            write_atomically(&tables_path, &tensors)?;
            io::checksum(&tensors)
        }
        None => io::checksum_of_file(&tables_path)?,
    });
    write_atomically(&out.join(NAMES), &json(&NamesFile { names, schema })?)?;
    write_atomically(&out.join(CARD), &pretty_json(&card)?)
}

/// The contents of `names.json`.
#[derive(Serialize)]
struct NamesFile<'a> {
    #[serde(flatten)]
    names: &'a Names,
    schema: &'a Schema,
}

fn json(value: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(|error| Error::Damaged(error.to_string()))
}

/// Serializes `value` as indented JSON, for files that users read.
fn pretty_json(value: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec_pretty(value).map_err(|error| Error::Damaged(error.to_string()))
}

/// The part of `names.json` that [`Names`] does not cover. Older models lack it.
#[derive(Deserialize)]
struct StoredSchema {
    #[serde(default)]
    schema: Schema,
}
