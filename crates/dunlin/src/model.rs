//! Type-erased models for model registries, and saved models.

mod defaults;
mod erased;
mod exports;
mod parent;
mod predictor;
pub mod registry;
mod saved;
mod tables;
mod validate;

pub use defaults::{default_eval_every, lanes_for};
pub(crate) use erased::{DynAlgorithm, LocalState};
pub(crate) use exports::write_shared as write_shared_exports;
pub use parent::{Parent, ParentCard};
pub use predictor::{EncodedRows, Limits, Predictor, RowEncoder, check_same, check_same_data};
pub use saved::{Card, CardRun, Checksums, SavedModel};

use crate::algorithm::metadata::{ModelInfo, migrate_settings};
use crate::algorithm::warm_start::{self, WarmStartRules};
use crate::algorithm::{Algorithm, Build, Settings, StrategyKind, TrainingContext};
use crate::data::{Kind, ReadOptions, Shape};
use crate::run::Run;
use crate::run::{PARENT_KEY, model_settings};
use crate::table::TableSpec;
use crate::util::humanize;
use crate::{Error, Result};
use erased::ErasedAlgorithm;
use serde_json::{Number, Value};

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
    #[doc(alias = "partitioned")]
    pub spreads: bool,
    /// Whether a lane may work on two epochs at once.
    pub(crate) interleaves_passes: bool,
    /// Advice shown when training diverges.
    pub(crate) diverged_advice: &'static str,
    /// The model's static metadata.
    #[doc(alias = "metadata")]
    pub details: &'static ModelInfo,
    /// The names of the human-readable files that the model may save.
    pub exports: &'static [&'static str],
    /// Returns all settings with their defaults.
    pub defaults: fn() -> Value,
    /// Returns the defaults of [`Algorithm::Config`], which lack the settings that were added after its release.
    pub(crate) config_defaults: fn() -> Value,
    /// Type-checks settings and fills in the defaults.
    check: fn(Value) -> std::result::Result<Value, String>,
    /// Calls [`Settings::reading`].
    apply_read_options: fn(&Value, &mut ReadOptions) -> Result<()>,
    /// Calls [`Settings::gains_from_workers`].
    gains_from_workers: fn(&Value, Option<&Shape>) -> Result<bool>,
    /// Calls [`Settings::prepare_warm_start`], and returns the adapted settings too.
    prepare_warm_start: fn(&Value) -> Result<(Value, WarmStartRules)>,
    /// Calls [`Settings::prepare_for_many_blocks`], and returns the adapted settings.
    prepare_for_many_blocks: fn(&Value, StrategyKind) -> Result<Option<Value>>,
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
        exports: A::EXPORTS,
        defaults: || serde_json::to_value(S::default()).unwrap_or_default(),
        config_defaults: || serde_json::to_value(A::Config::default()).unwrap_or_default(),
        check: |value| {
            let config: S = serde_json::from_value(value).map_err(|error| error.to_string())?;
            serde_json::to_value(config).map_err(|error| error.to_string())
        },
        apply_read_options: |settings, options| {
            config::<A, S>(settings)?.reading(options);
            Ok(())
        },
        gains_from_workers: |settings, shape| Ok(config::<A, S>(settings)?.gains_from_workers(shape)),
        prepare_warm_start: |settings| {
            let mut config = config::<A, S>(settings)?;
            let rules = config.prepare_warm_start()?.ok_or_else(|| warm_start::unsupported(A::ABOUT.name))?;
            Ok((serde_json::to_value(config).unwrap_or_default(), rules))
        },
        prepare_for_many_blocks: |settings, strategy| {
            let mut config = config::<A, S>(settings)?;
            Ok(config
                .prepare_for_many_blocks(strategy)
                .then(|| serde_json::to_value(config).unwrap_or_default()))
        },
        create,
    }
}

fn config<A: Algorithm, S: Settings>(settings: &Value) -> Result<S> {
    let mut config: S = serde_json::from_value(model_settings(settings))
        .map_err(|error| Error::Usage(format!("settings of {}: {error}", A::ABOUT.name)))?;
    if settings.get(PARENT_KEY).is_some() {
        config.prepare_warm_start()?;
    }
    Ok(config)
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
        Ok(self
            .create(settings, &TrainingContext::single_lane(self.strategies[0], shape))?
            .plan()
            .tables
            .clone())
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
            // JSON does not allow numbers such as `.5`.
            let number = text.parse().ok().filter(|_| text.contains('.')).and_then(Number::from_f64);
            *slot = serde_json::from_str(text)
                .unwrap_or_else(|_| number.map_or_else(|| text.into(), Value::Number));
            settings = (self.check)(settings).map_err(|reason| {
                // Serde's list of variants would repeat the allowed values, and can be incomplete.
                let reason = match description.is_some() && reason.starts_with("unknown variant") {
                    true => "unknown value".into(),
                    false => humanize::describe_types(&reason),
                };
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
        (self.gains_from_workers)(settings, shape)
    }

    /// Adapts the settings of `run` to its number of blocks, and returns whether they support it; see
    /// [`Settings::prepare_for_many_blocks`].
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the settings are invalid.
    pub fn adapt_to_blocks(&self, run: &mut Run) -> Result<bool> {
        // A warm start has already chosen its solver.
        if run.read.blocks > run.lanes && run.settings.get(PARENT_KEY).is_none() {
            let Some(settings) = (self.prepare_for_many_blocks)(&run.settings, run.strategy.kind())? else {
                return Ok(false);
            };
            run.settings = settings;
        }
        Ok(true)
    }

    /// Returns the default maximum number of epochs for a run with these `settings`, which may name a parent.
    pub fn default_epochs(&self, settings: &Value) -> usize {
        let rules = settings.get(PARENT_KEY).and_then(|_| (self.prepare_warm_start)(settings).ok());
        rules.and_then(|(_, rules)| rules.epochs).unwrap_or(self.epochs)
    }

    /// Returns `options` with the read options that the model and its `settings` require.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the settings are invalid.
    pub fn reading(&self, settings: &Value, options: ReadOptions) -> Result<ReadOptions> {
        let mut options = ReadOptions { kind: Some(self.data), ..options };
        (self.apply_read_options)(settings, &mut options)?;
        Ok(options)
    }

    /// Completes and migrates the settings `stored` that an earlier run stored.
    pub(crate) fn migrate_settings(&self, stored: &Value, is_old: bool) -> Value {
        migrate_settings(stored, (self.defaults)(), self.details.settings, is_old)
    }
}

/// Returns the pairs from which [`Model::settings`] builds `settings`.
pub(crate) fn setting_pairs(settings: &Value) -> Vec<(String, String)> {
    let entries = settings.as_object().into_iter().flatten();
    entries.map(|(name, value)| (name.clone(), value.to_string())).collect()
}
