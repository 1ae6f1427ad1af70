//! A model without its types: what a list of models holds, and a saved model.

mod defaults;
mod erased;
mod trained;
mod validate;

pub use defaults::{default_eval_every, lanes_for};
use erased::Made;
pub(crate) use erased::{Learner, State};

use crate::Sums;
use crate::algorithm::metadata::{About, Predicted, as_meant};
use crate::algorithm::strategy_spec::StrategySpec;
use crate::algorithm::{Algorithm, Build, Conditions, Settings, StrategyKind, Unit};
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

/// What receives predictions: row, values.
pub type Predictions<'a> = &'a mut dyn FnMut(usize, &[f32]);

/// What receives readable files: name, text.
pub type Texts<'a> = &'a mut dyn FnMut(&str, String);

/// An entry in the list of models; made by [`model`].
#[derive(Clone, Copy, Debug)]
pub struct Model {
    /// The word that chooses it.
    pub name: &'static str,
    /// One line.
    pub about: &'static str,
    /// The kind of data it takes.
    pub data: Kind,
    /// The strategies it allows; the first is the default.
    pub strategies: &'static [StrategyKind],
    /// Blocks a lane by default, if the model wants a certain number.
    pub blocks_per_lane: Option<usize>,
    /// Epochs at most, unless the user says how many.
    pub epochs: usize,
    /// True if, under `rotation`, tables that go round are never whole in one place.
    pub spreads: bool,
    /// True if a worker may be in several passes at once.
    pub(crate) interleaves_passes: bool,
    /// What to do if numbers grow without end.
    pub(crate) diverged_advice: &'static str,
    /// What it tells about itself.
    pub details: &'static About,
    /// All settings with their defaults.
    pub defaults: fn() -> Value,
    /// Checks settings against their types; complete on return.
    check: fn(Value) -> std::result::Result<Value, String>,
    reading: fn(&Value, &mut ReadOptions) -> Result<()>,
    gains: fn(&Value, Option<&Shape>) -> Result<bool>,
    create: Create,
}

/// The entry of algorithm `A`.
pub const fn model<A: Algorithm>() -> Model {
    entry::<A, A::Config>(|settings, at| {
        let config = config::<A, A::Config>(settings)?;
        Ok(Box::new(Made::new(model::<A>(), at, || A::new(&config, at))?))
    })
}

/// Returns the entry of algorithm `A`, configured by settings of type `S` instead of [`Algorithm::Config`].
pub const fn model_with<A: Algorithm, S: Build<A>>() -> Model {
    entry::<A, S>(|settings, at| {
        let config = config::<A, S>(settings)?;
        Ok(Box::new(Made::new(model_with::<A, S>(), at, || config.build(at))?))
    })
}

/// A constructor of a type-erased algorithm from its JSON settings.
type Create = fn(&Value, &Conditions) -> Result<Box<dyn Learner>>;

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
    /// The model of these settings, for these data and this way to train it.
    ///
    /// # Errors
    /// [`Error::Usage`] naming the setting, what was given and what is allowed.
    pub(crate) fn create(&self, settings: &Value, at: &Conditions) -> Result<Box<dyn Learner>> {
        (self.create)(settings, at)
    }

    /// The tables that it has with these settings for data of this shape, where one lane trains alone.
    ///
    /// # Errors
    /// [`Error::Usage`] naming the setting, what was given and what is allowed.
    pub fn tables(&self, settings: &Value, shape: &Shape) -> Result<Vec<TableSpec>> {
        Ok(self.create(settings, &Conditions::alone(self.strategies[0], shape))?.plan().tables.clone())
    }

    /// The settings that `pairs` of key and value make of the defaults. A value is a number, true, false, or else
    /// text.
    ///
    /// # Errors
    /// [`Error::Usage`] for an unknown key, with a near name, or a value of another type.
    pub fn settings<'a>(&self, pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Value> {
        let mut settings = (self.defaults)();
        for (key, text) in pairs {
            let known: Vec<String> =
                settings.as_object().into_iter().flat_map(|map| map.keys().cloned()).collect();
            let Some(place) = settings.get_mut(key) else {
                let near = humanize::did_you_mean(key, &known);
                let known = known.join(", ");
                return Err(Error::Usage(format!(
                    "{} has no setting {key}{near} (it has {known})",
                    self.name
                )));
            };
            let default = place.to_string();
            let told = self.details.settings.iter().find(|setting| setting.name == key);
            let allowed = told.map_or(String::new(), |setting| format!("allowed is {}; ", setting.range));
            *place = serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.into()));
            settings = (self.check)(settings).map_err(|why| {
                let why = humanize::of_types(&why);
                Error::Usage(format!("--set {key}={text}: {why} ({allowed}the default is {default})"))
            })?;
        }
        Ok(settings)
    }

    /// True if several workers on one machine train data of this shape faster than one does; `None` asks whether there are
    /// such data at all.
    ///
    /// # Errors
    /// [`Error::Usage`] if these are not the model's settings.
    pub fn gains_from_workers(&self, settings: &Value, shape: Option<&Shape>) -> Result<bool> {
        (self.gains)(settings, shape)
    }

    /// `options` with what the model and its `settings` say of how data are read.
    ///
    /// # Errors
    /// [`Error::Usage`] if these are not the model's settings.
    pub fn reading(&self, settings: &Value, options: ReadOptions) -> Result<ReadOptions> {
        let mut options = ReadOptions { kind: Some(self.data), ..options };
        (self.reading)(settings, &mut options)?;
        Ok(options)
    }

    /// All settings of an earlier run of this model that wrote down `then`, as they were meant.
    pub(crate) fn as_meant(&self, then: &Value, is_old: bool) -> Value {
        as_meant(then, (self.defaults)(), self.details.settings, is_old)
    }

    /// Writes a model that was trained on `data` into the run folder `out`: what a person reads of it, then what [`SavedModel::load`]
    /// reads, the card last. Without `params` the tables are there already, and what a person reads is left out.
    ///
    /// # Errors
    /// [`Error::Io`] naming the file.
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
    /// [`Error::Io`] naming the file.
    pub fn save_with_schema(
        &self,
        out: &Path,
        run: &Run,
        (shape, names, schema): (&Shape, &Names, &Schema),
        params: Option<&Params>,
    ) -> Result<()> {
        let at = run.conditions(shape, !run.is_limited());
        let learner = params.map(|_| self.create(&run.settings, &at)).transpose()?;
        write_model(out, Card::new(run, shape), (names, schema), learner.as_deref().zip(params))
    }

    /// The model of a card, as one that is trained no further.
    fn alone(&self, card: &Card) -> Result<Box<dyn Learner>> {
        let strategy = card.run.strategy.as_ref().map_or(self.strategies[0], StrategySpec::kind);
        self.create(&card.settings, &Conditions::alone(strategy, &card.shape))
    }
}

/// Writes the files of a model: what a person reads of it, the tables, the names, and the card last. Without `trained` the tables are
/// there already.
fn write_model(
    out: &Path,
    mut card: Card,
    (names, schema): (&Names, &Schema),
    trained: Option<(&dyn Learner, &Params)>,
) -> Result<()> {
    let tables = out.join(io::MODEL);
    card.xxh3 = Some(match trained {
        Some((learner, params)) => {
            let mut written = Ok(());
            learner.readable(&card.shape, names, params, &mut |name, text| {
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
    write_atomically(&out.join(CARD), &json_in_lines(&card)?)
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

/// For files that people look into.
fn json_in_lines(value: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec_pretty(value).map_err(|error| Error::Damaged(error.to_string()))
}

/// The card of a saved model: everything but the numbers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Card {
    /// The number of the format; the first had none.
    #[serde(default)]
    pub format: u32,
    /// Version of the program that wrote it; for people.
    pub version: String,
    /// The model's name.
    pub model: String,
    /// Its settings.
    pub settings: Value,
    /// Of the run that made it, what is needed to use it.
    pub run: CardRun,
    /// Shape of the training data.
    pub shape: Shape,
    /// xxh3-64 of `model.safetensors`, in hexadecimal; models of older programs have none.
    #[serde(default)]
    pub xxh3: Option<String>,
}

/// How the run that made a model read its data. Cards of older programs have the whole run here.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CardRun {
    /// How others are read like them.
    pub read: ReadOptions,
    /// How updates travelled: what `auto` came to mean may depend on it.
    #[serde(default)]
    pub strategy: Option<StrategySpec>,
}

/// Name of the file of a model's card.
const CARD: &str = "model.json";

/// Name of the file with the names of rows, columns and classes.
const NAMES: &str = "names.json";

/// The format of `model.json` that is written.
const CARD_FORMAT: u32 = 2;

/// A model in a run folder: `model.json` (the card), `names.json` (original ids), `model.safetensors`.
#[derive(Debug)]
pub struct SavedModel {
    /// The card.
    pub card: Card,
    /// Names of rows and columns of the training data.
    pub names: Names,
    /// The tables.
    pub params: Params,
    learner: Box<dyn Learner>,
    pub(crate) schema: Schema,
}

impl SavedModel {
    /// Reads the model of run folder `out`; `models` are those that this program knows.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Damaged`] naming the file; [`Error::Usage`] if the folder has no model.
    pub fn load(out: &Path, models: &[Model]) -> Result<SavedModel> {
        let read = |name: &str| {
            let path = out.join(name);
            std::fs::read(&path).map_err(|source| match source.kind() {
                std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory => Error::Usage(format!(
                    "{}: no {name} there; a run folder has one once training has ended",
                    out.display()
                )),
                _ => Error::Io { what: format!("cannot read {}", path.display()), source },
            })
        };
        SavedModel::from_files(&out.display().to_string(), &read, models)
    }

    /// Data without blocks that stand for the training data when others are read like them.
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

    /// Predictions for all rows of `data`, in order.
    ///
    /// # Errors
    /// [`Error::Usage`] where the model predicts nothing.
    pub fn predict(&self, data: &Data, out: Predictions) -> Result<()> {
        if self.target_origin() != 0.0 {
            return self.predict_f64(data, &mut |row, values| out(row, &[values[0] as f32]));
        }
        data.blocks.iter().try_for_each(|block| self.learner.predict(block, &self.params, out))
    }

    /// Returns the offset that is added to regression outputs. If it is not zero, use [`SavedModel::predict_f64`].
    pub fn target_origin(&self) -> f64 {
        self.names.target_origin(&self.card.shape)
    }

    /// Predicts in double precision, which large targets such as Unix times need.
    ///
    /// # Errors
    /// As [`SavedModel::predict`].
    pub fn predict_f64(&self, data: &Data, out: &mut dyn FnMut(usize, &[f64])) -> Result<()> {
        let (origin, mut wide) = (self.target_origin(), Vec::new());
        let mut widen = |row: usize, values: &[f32]| {
            wide.clear();
            wide.extend(values.iter().map(|value| origin + f64::from(*value)));
            out(row, &wide);
        };
        data.blocks.iter().try_for_each(|block| self.learner.predict(block, &self.params, &mut widen))
    }

    /// Returns the meaning of the predicted values, which for `mlp` depends on the task.
    pub fn predicted(&self) -> Predicted {
        let predicted = self.learner.model().details.predicted;
        if self.card.run.read.targets && predicted.is_of_classes() {
            Predicted::Named(&["target"])
        } else {
            predicted
        }
    }

    /// The test metrics on `data`.
    ///
    /// # Errors
    /// If the model cannot be made again.
    pub fn evaluate(&self, data: &Data) -> Result<Metrics> {
        self.evaluate_beside(data, None)
    }

    /// The same with the training data at hand, in the same blocks, for models that ask for them
    /// ([`About::measures_beside`]).
    ///
    /// # Errors
    /// As [`SavedModel::evaluate`].
    pub fn evaluate_beside(&self, data: &Data, trained: Option<&Data>) -> Result<Metrics> {
        let mut sums = Sums::default();
        for (at, block) in data.blocks.iter().enumerate() {
            let beside = trained.and_then(|trained| trained.blocks.get(at));
            self.learner.measure(&Unit { beside, ..Unit::alone(block) }, &self.params, None, &mut sums);
        }
        let metrics = self.learner.metrics(&Sums::default(), Some(&sums), &self.params).metrics.into_iter();
        Ok(metrics.filter(|(name, _)| name.starts_with("test") || name.starts_with("heldout")).collect())
    }
}
