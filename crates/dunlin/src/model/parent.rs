//! The parent of a run: the trained model that it starts from (`--from`).
//!
//! A [`ParentCard`] supplies the run's settings and read options before any data is read. [`Parent::extend`] then
//! matches the training data with the parent's users, columns and classes.

mod matching;
mod reindex;

use super::saved::NAMES;
use super::{Card, DynAlgorithm, Metrics, Model, SavedModel, registry, setting_pairs};
use crate::algorithm::Unit;
use crate::algorithm::warm_start::{Absent, WarmStart};
use crate::data::{Block, Data, Kind, ReadOptions, Rows, Schema, TrainingPairs, UNKNOWN};
use crate::evaluation::MIN_PROBABILITY;
use crate::run::{PARENT_KEY, ParentId, RatingsOrigin, Run};
use crate::{Error, Result, Sums};
use dunlin_store::{RunReader, Store};
use matching::Matching;
use reindex::Reindex;
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;

/// The names of the summed weights of the held-out rows whose class the parent has, and that only the new model has.
const OLD_CLASS_ROWS: &str = "old_class_rows";
const NEW_CLASS_ROWS: &str = "new_class_rows";
/// The name of the weighted sum of squares in the columns that the parent lacks.
const NEW_COLUMN_SQUARES: &str = "new_column_squares";

/// The parts of the parent's `run.json` that identify its training data.
#[derive(Default, serde::Deserialize)]
struct StoredRun {
    #[serde(flatten)]
    run: Run,
    pairs: Option<TrainingPairs>,
    working_directory: Option<String>,
}

/// The part of the parent's `names.json` that describes its columns. Loading the model reports any damage.
#[derive(Default, serde::Deserialize)]
struct StoredSchema {
    schema: Schema,
}

/// The metadata of a model that a run may start from.
#[derive(Clone, Debug)]
pub struct ParentCard {
    card: Card,
    id: ParentId,
    /// The read options, with names in place of the positions of columns.
    options: ReadOptions,
}

impl ParentCard {
    /// Reads the card of the model in a run directory, or of the current version in a [registry].
    ///
    /// # Errors
    /// Returns the errors of [`SavedModel::load`].
    pub fn read(location: &Path, models: &[Model]) -> Result<ParentCard> {
        let location = registry::resolve(location)?;
        let card = Card::read(&location, models)?;
        let files = RunReader::open(&location)?;
        let (metadata, names) = (files.get(registry::RUN_METADATA)?, files.get(NAMES)?);
        let StoredSchema { schema } =
            names.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
        let options = card.run.read.clone().with_names_of(&schema);
        let StoredRun { run, pairs, working_directory } =
            metadata.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
        let (location, xxh3) = (absolute(&location)?, card.xxh3.clone().unwrap_or_default());
        let mut id = ParentId { location, xxh3, ..run.parent().unwrap_or_default() };
        if card.shape.kind == Kind::Ratings {
            id.origins.resize(id.training_data.len(), None);
            id.origins.push(Some(RatingsOrigin {
                schema,
                ..RatingsOrigin::new(run.read, pairs, working_directory)
            }));
        }
        id.training_data.push(run.train);
        Ok(ParentCard { id, card, options })
    }

    /// Returns the card of a model in memory.
    pub fn of(parent: &SavedModel) -> ParentCard {
        let (card, training_data) = (parent.card.clone(), vec![String::new()]);
        let xxh3 = card.xxh3.clone().unwrap_or_default();
        let options = card.run.read.clone().with_names_of(parent.schema());
        ParentCard { id: ParentId { xxh3, training_data, ..ParentId::default() }, card, options }
    }

    /// Returns the contents of the model's `model.json`.
    pub fn card(&self) -> &Card {
        &self.card
    }

    /// Returns the location and checksum of the model.
    pub fn id(&self) -> &ParentId {
        &self.id
    }

    /// Returns the read options that a run inherits: those that give the columns their meaning. The format, encoding,
    /// header and decimal mark are left to the new file.
    pub fn read_options(&self) -> ReadOptions {
        let ReadOptions { label, weight, missing, ignore, columns, categorical, zero_based, .. } =
            self.options.clone();
        ReadOptions {
            label,
            weight,
            missing,
            ignore,
            columns,
            categorical,
            zero_based,
            ..ReadOptions::default()
        }
    }

    /// Returns the [`Run::settings`] of a run of `model` that starts from this parent: the parent's settings with
    /// `overrides` applied as in [`Model::settings`], and the reference to the parent.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the parent is another model, or if the model or a setting rules out a warm start.
    pub fn settings<'a>(
        &self,
        model: &Model,
        overrides: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Value> {
        if model.name != self.card.model {
            let (parent, name) = (&self.card.model, model.name);
            return Err(self.id.error(&format!("this is a {parent} model, so {name} cannot start from it")));
        }
        let mut pairs = setting_pairs(&self.card.settings);
        let inherited = pairs.len();
        pairs.extend(overrides.into_iter().map(|(name, text)| (name.into(), text.into())));
        let settings = model.settings(pairs.iter().map(|(name, text)| (name.as_str(), text.as_str())))?;
        let (mut settings, rules) = (model.prepare_warm_start)(&settings)?;
        let is_given =
            |name: &str| pairs[inherited..].iter().any(|(given, text)| given == name && text != "null");
        for [_, preferred] in
            rules.alternatives.iter().filter(|[name, preferred]| is_given(name) && !is_given(preferred))
        {
            settings[preferred] = Value::Null;
        }
        for name in rules.fixed_settings {
            let (requested, required) = (&settings[name], &self.card.settings[name]);
            if requested != required {
                return Err(self.id.error(&format!(
                    "the parent has {name} = {required}, which cannot change to {requested}; remove the setting, or \
                     train from scratch"
                )));
            }
        }
        settings[PARENT_KEY] = json!(self.id);
        Ok(settings)
    }

    /// Checks that the run directory `out` is not that of the parent.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if it is.
    pub fn check_output(&self, out: &Path) -> Result<()> {
        match absolute(out)? == self.id.location {
            true => {
                Err(self.id.error("a run never overwrites its parent; choose another directory with --out"))
            }
            false => Ok(()),
        }
    }
}

/// Returns a form of the path or URL `location` that does not depend on the working directory.
pub(super) fn absolute(location: &Path) -> Result<String> {
    let store = Store::open(location)?;
    let path = store.local_dir().and_then(|dir| dir.canonicalize().ok());
    Ok(path.as_deref().unwrap_or(store.location()).to_string_lossy().into_owned())
}

impl ParentId {
    fn error(&self, problem: &str) -> Error {
        Error::Usage(format!(
            "--from{}{}: {problem}",
            if self.location.is_empty() { "" } else { " " },
            self.location
        ))
    }
}

/// A parent that has been matched with the training data of a run. Attach it to the run's
/// [`Source`](crate::train::Source).
#[derive(Debug)]
pub struct Parent {
    pub(crate) start: Arc<WarmStart>,
    /// The parent's algorithm, for evaluating it.
    algorithm: Box<dyn DynAlgorithm>,
    reconstruction_weight: f64,
    summary: String,
    warnings: Vec<String>,
}

impl Parent {
    /// Loads the model that `run` starts from, if it has one.
    ///
    /// # Errors
    /// Returns the errors of [`SavedModel::load`], or [`Error::Usage`] if another model has taken its place.
    pub fn load_model(run: &Run, models: &[Model]) -> Result<Option<SavedModel>> {
        let Some(id) = run.parent() else { return Ok(None) };
        if run.has_memory_limit() {
            return Err(id.error("the parent and the data must be in memory; remove --memory"));
        }
        let saved = SavedModel::load(Path::new(&id.location), models)?;
        match saved.card.xxh3.as_deref().unwrap_or_default() == id.xxh3 {
            true => Ok(Some(saved)),
            false => Err(id.error(&format!(
                "this is not the model that the run started from, whose checksum is {}; restore that model",
                id.xxh3
            ))),
        }
    }

    /// Matches the users, columns and classes of `train` with those of the parent `saved` by name, and adds those that
    /// only the parent has to `train` and to the `validation` data that was held out from it. Read `train`
    /// with [`Reader::with_parent`](crate::data::Reader::with_parent), and test data afterwards, so that it gets the
    /// same indices.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `run` cannot start from the parent on this data.
    pub fn extend(
        saved: SavedModel,
        run: &Run,
        train: &mut Data,
        validation: Option<&mut Data>,
    ) -> Result<Parent> {
        let id = run.parent().ok_or_else(|| Error::Usage("the settings of the run name no parent".into()))?;
        let SavedModel { card, names, params, algorithm, .. } = saved;
        let model = algorithm.model();
        let (_, rules) = (model.prepare_warm_start)(&run.settings)?;
        if card.run.read.targets != run.read.targets {
            return Err(id.error(
                "a model cannot change between classification and regression; keep the parent's task",
            ));
        }
        let mut parent = Data { shape: card.shape, names, blocks: Vec::new() };
        let mut matching =
            Matching::new(&mut parent, train, &run.read).map_err(|problem| id.error(&problem))?;
        let (summary, absent) = (matching.summary(), matching.absent());
        let warning = match (absent, rules.absent) {
            (None, _) | (_, Absent::Unchanged) => None,
            (Some(absent), Absent::Weakened) => Some(format!(
                "the training data lacks {absent}. They remain in the model, but {} unlearns them as it fits the new \
                 data; to prevent that, train on the earlier data too",
                model.name
            )),
            (Some(absent), Absent::Rejected) => {
                return Err(id.error(&format!(
                    "the training data lacks {absent}, and with these settings {} would forget them; train on the \
                     earlier data too",
                    model.name
                )));
            }
        };
        let warnings: Vec<String> = matching.warnings.drain(..).chain(warning).collect();
        matching.apply(train, validation);
        let start = Arc::new(matching.into_warm_start(parent, params, train));
        // Report what the model rejects now, before the run has created its directory.
        model.create(&run.settings, &run.training_context(&train.shape, true))?.warm_start(&start)?;
        Ok(Parent { start, algorithm, reconstruction_weight: rules.reconstruction_weight, summary, warnings })
    }

    /// Returns how many of the users, columns and classes are new, for display.
    pub fn summary(&self) -> &str {
        &self.summary
    }

    /// Returns the warnings for the user, for example that the new model will unlearn what the training data lacks.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Evaluates the parent on a held-out block of the run. `beside` is as in [`Unit::beside`].
    pub(crate) fn measure(&self, block: &Block, beside: Option<&Block>, sums: &mut Sums) {
        if self.algorithm.measure_as_parent(&self.start, block, sums) {
            return;
        }
        let (mut old_rows, mut new_rows) = (0.0, 0.0);
        for (row, class) in block.classes().iter().enumerate().filter(|(_, class)| **class != UNKNOWN) {
            match self.start.class(*class as usize) {
                Some(_) => old_rows += block.weight(row),
                None => new_rows += block.weight(row),
            }
        }
        sums.add(OLD_CLASS_ROWS, old_rows);
        sums.add(NEW_CLASS_ROWS, new_rows);
        self.measure_new_columns(block, sums);
        let reindex = Reindex::to_parent(&self.start);
        let (block, beside) = (reindex.block(block), beside.map(|block| reindex.block(block)));
        let unit = Unit { beside: beside.as_ref(), ..Unit::single_lane(&block) };
        self.algorithm.measure(&unit, &self.start.params, None, sums);
    }

    /// Adds up what the parent does not see of a held-out block.
    fn measure_new_columns(&self, block: &Block, sums: &mut Sums) {
        let is_new = |column: usize| column < self.start.columns.len() && self.start.column(column).is_none();
        if let Some(rows) = Rows::of(block).filter(|_| self.reconstruction_weight > 0.0) {
            let mut squares = 0.0;
            for row in 0..rows.count() {
                rows.for_each_entry(row, |column, value| {
                    squares +=
                        if is_new(column) { block.weight(row) * f64::from(value).powi(2) } else { 0.0 };
                });
            }
            sums.add(NEW_COLUMN_SQUARES, squares);
        }
    }

    /// Returns the parent's test metrics for the sums of [`Parent::measure`].
    pub(crate) fn metrics(&self, sums: &Sums) -> Metrics {
        let mut metrics = self.algorithm.metrics(&Sums::default(), Some(sums), &self.start.params).metrics;
        metrics.retain(|(name, _)| self.algorithm.model().details.needs_test(name));
        // The parent skips the classes that it lacks. To cover the same rows as the new model, count them as
        // predictions of probability 0.
        let (old_rows, new_rows) = (sums.get(OLD_CLASS_ROWS), sums.get(NEW_CLASS_ROWS));
        for (_, loss) in metrics.iter_mut().filter(|(name, _)| *name == "test_log_loss" && new_rows > 0.0) {
            *loss = (old_rows * *loss - new_rows * MIN_PROBABILITY.ln()) / (old_rows + new_rows);
        }
        // The parent reconstructs the columns that it lacks as zeros.
        for (_, objective) in metrics.iter_mut().filter(|(name, _)| *name == "test_objective") {
            *objective += self.reconstruction_weight * sums.get(NEW_COLUMN_SQUARES)
                / sums.get("rows").max(f64::MIN_POSITIVE);
        }
        metrics
    }
}

/// Returns the plural noun for the columns of data of this kind.
fn column_noun(kind: Kind) -> &'static str {
    match kind {
        Kind::Labelled => "features",
        Kind::Ratings => "items",
        Kind::Documents => "words",
    }
}
