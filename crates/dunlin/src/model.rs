//! Type-erased models for model registries, and saved models.

mod defaults;
mod erased;
mod trained;
mod validate;

pub use defaults::{default_eval_every, lanes_for};
use erased::ErasedAlgorithm;
pub(crate) use erased::{DynAlgorithm, State};

use crate::Sums;
use crate::algorithm::metadata::{ModelInfo, Predicted, migrate_settings};
use crate::algorithm::strategy_spec::StrategySpec;
use crate::algorithm::{Algorithm, Build, Settings, StrategyKind, TrainingContext, Unit};
use crate::data::{Data, Kind, Missing, Names, Pairing, ReadOptions, Schema, Shape};
use crate::run::Run;
use crate::table::io::{self, write_atomically};
use crate::table::{Params, TableSpec};
use crate::util::humanize;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::path::Path;

/// Metrics by name.
pub type Metrics = Vec<(&'static str, f64)>;

/// A callback that receives a row index and its predicted values.
pub type Predictions<'a> = &'a mut dyn FnMut(usize, &[f32]);

/// A callback that receives the name and text of a human-readable file.
pub type Texts<'a> = &'a mut dyn FnMut(&str, String);

/// An entry in a model registry, created by [`model`].
#[derive(Clone, Copy, Debug)]
pub struct Model {
    /// The name that selects the model.
    pub name: &'static str,
    /// A one-line summary.
    pub about: &'static str,
    /// The kind of data it takes.
    pub data: Kind,
    /// The strategies it allows; the first is the default.
    pub strategies: &'static [StrategyKind],
    /// Default number of blocks per lane, if the model has a preference.
    pub blocks_per_lane: Option<usize>,
    /// Default maximum number of epochs.
    pub epochs: usize,
    /// Whether rotating tables stay partitioned across workers under `rotation`.
    pub spreads: bool,
    /// Whether a lane may work on two epochs at once.
    pub(crate) interleaves_passes: bool,
    /// Advice shown when training diverges.
    pub(crate) diverged_advice: &'static str,
    /// The model's static metadata.
    pub details: &'static ModelInfo,
    /// Returns all settings with their defaults.
    pub defaults: fn() -> Value,
    /// Type-checks settings and fills in the defaults.
    check: fn(Value) -> std::result::Result<Value, String>,
    reading: fn(&Value, &mut ReadOptions) -> Result<()>,
    gains: fn(&Value, Option<&Shape>) -> Result<bool>,
    create: Create,
}

/// Returns the registry entry of algorithm `A`.
pub const fn model<A: Algorithm>() -> Model {
    entry::<A, A::Config>(|settings, context| {
        let config = config::<A, A::Config>(settings)?;
        Ok(Box::new(ErasedAlgorithm::new(model::<A>(), context, || A::new(&config, context))?))
    })
}

/// Returns the entry of algorithm `A`, configured by settings of type `S` instead of [`Algorithm::Config`].
pub const fn model_with<A: Algorithm, S: Build<A>>() -> Model {
    entry::<A, S>(|settings, context| {
        let config = config::<A, S>(settings)?;
        Ok(Box::new(ErasedAlgorithm::new(model_with::<A, S>(), context, || config.build(context))?))
    })
}

/// A constructor of a type-erased algorithm from its JSON settings.
type Create = fn(&Value, &TrainingContext) -> Result<Box<dyn DynAlgorithm>>;

const fn entry<A: Algorithm, S: Settings>(create: Create) -> Model {
    Model {
        name: A::ABOUT.name,
        about: A::ABOUT.line,
        data: A::ABOUT.data,
        strategies: A::ABOUT.strategies,
        blocks_per_lane: A::ABOUT.blocks_per_lane,
        epochs: A::ABOUT.epochs,
        spreads: A::ABOUT.measures_by_lap,
        interleaves_passes: A::ABOUT.interleaves_passes,
        diverged_advice: A::ABOUT.diverged_advice,
        details: A::ABOUT,
        defaults: || serde_json::to_value(S::default()).unwrap_or_default(),
        check: |value| {
            let config: S = serde_json::from_value(value).map_err(|error| error.to_string())?;
            serde_json::to_value(config).map_err(|error| error.to_string())
        },
        reading: |settings, options| {
            config::<A, S>(settings)?.reading(options);
            Ok(())
        },
        gains: |settings, shape| Ok(config::<A, S>(settings)?.gains_from_workers(shape)),
        create,
    }
}

fn config<A: Algorithm, S: Settings>(settings: &Value) -> Result<S> {
    serde_json::from_value(settings.clone())
        .map_err(|error| Error::Usage(format!("settings of {}: {error}", A::ABOUT.name)))
}

impl Model {
    /// Constructs the algorithm from its settings and the training context.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with the invalid setting, its value and the allowed values.
    pub(crate) fn create(
        &self,
        settings: &Value,
        context: &TrainingContext,
    ) -> Result<Box<dyn DynAlgorithm>> {
        (self.create)(settings, context)
    }

    /// Returns the model's tables for these settings and this data shape, assuming a single lane.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with the invalid setting, its value and the allowed values.
    pub fn tables(&self, settings: &Value, shape: &Shape) -> Result<Vec<TableSpec>> {
        Ok(self.create(settings, &TrainingContext::alone(self.strategies[0], shape))?.plan().tables.clone())
    }

    /// Returns the default settings with the (key, value) `pairs` applied. A value is parsed as JSON if
    /// possible, and is otherwise a string.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] for an unknown key, with a suggestion, or for a value of the wrong type.
    pub fn settings<'a>(&self, pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Value> {
        let mut settings = (self.defaults)();
        for (key, text) in pairs {
            let known: Vec<String> =
                settings.as_object().into_iter().flat_map(|map| map.keys().cloned()).collect();
            let Some(slot) = settings.get_mut(key) else {
                let suggestion = humanize::did_you_mean(key, &known);
                let known = known.join(", ");
                return Err(Error::Usage(format!(
                    "{} has no setting {key}{suggestion} (it has {known})",
                    self.name
                )));
            };
            let default = slot.to_string();
            let description = self.details.settings.iter().find(|setting| setting.name == key);
            let allowed =
                description.map_or(String::new(), |setting| format!("expected {}; ", setting.range));
            *slot = serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.into()));
            settings = (self.check)(settings).map_err(|reason| {
                let reason = humanize::describe_types(&reason);
                Error::Usage(format!("--set {key}={text}: {reason} ({allowed}the default is {default})"))
            })?;
        }
        Ok(settings)
    }

    /// Returns whether several workers on one machine train data of this shape faster than one. For `None`,
    /// returns whether any such data exists.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the settings are invalid.
    pub fn gains_from_workers(&self, settings: &Value, shape: Option<&Shape>) -> Result<bool> {
        (self.gains)(settings, shape)
    }

    /// Returns `options` with the read options that the model and its `settings` require.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the settings are invalid.
    pub fn reading(&self, settings: &Value, options: ReadOptions) -> Result<ReadOptions> {
        let mut options = ReadOptions { kind: Some(self.data), ..options };
        (self.reading)(settings, &mut options)?;
        Ok(options)
    }

    /// Completes and migrates the settings `stored` that an earlier run stored.
    pub(crate) fn migrate_settings(&self, stored: &Value, is_old: bool) -> Value {
        migrate_settings(stored, (self.defaults)(), self.details.settings, is_old)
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
    let tables = out.join(io::MODEL);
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
            write_atomically(&tables, &tensors)?;
            io::checksum(&tensors)
        }
        None => io::checksum_of_file(&tables)?,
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

/// Name of the file of a model's card.
const CARD: &str = "model.json";

/// Name of the file with the names of rows, columns and classes.
const NAMES: &str = "names.json";

/// The current format version of `model.json`.
const CARD_FORMAT: u32 = 2;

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

    /// Returns the shape and names of the training data, without blocks, as a reference for reading further
    /// data.
    pub fn like(&self) -> Data {
        Data { shape: self.card.shape.clone(), names: self.names.clone(), blocks: Vec::new() }
    }

    /// Returns the schema of the training data, for use with a [`Reader`](crate::data::Reader).
    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    /// Returns the options for reading evaluation data. The encoding, header and decimal mark are left to the file and the schema.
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

    /// Returns the offset that is added to regression outputs. If it is not zero, use [`SavedModel::predict_f64`].
    pub fn target_origin(&self) -> f64 {
        self.names.target_origin(&self.card.shape)
    }

    /// Predicts in double precision, which large targets such as Unix times need.
    ///
    /// # Errors
    /// Returns the errors of [`SavedModel::predict`].
    pub fn predict_f64(&self, data: &Data, out: &mut dyn FnMut(usize, &[f64])) -> Result<()> {
        let (origin, mut wide) = (self.target_origin(), Vec::new());
        let mut widen = |row: usize, values: &[f32]| {
            wide.clear();
            wide.extend(values.iter().map(|value| origin + f64::from(*value)));
            out(row, &wide);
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

    /// Returns the test metrics on `data`, for models that also need the training data with the same blocks
    /// ([`ModelInfo::measures_beside`]).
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
