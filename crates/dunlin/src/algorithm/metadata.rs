//! Descriptions of a model's settings, tables and metrics, as printed by `dunlin models NAME`. Types and
//! defaults come from the model's `Config` instead.

use crate::algorithm::strategy_spec::StrategyKind;
use crate::data::{Kind, ReadOptions};
use crate::{Error, Result};
use serde_json::{Map, Value};

/// The description of one field of a model's `Config`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Its name, as in `--set NAME=VALUE`.
    pub name: &'static str,
    /// The allowed values, with their unit if any.
    pub range: &'static str,
    /// Its effect.
    pub meaning: &'static str,
    /// The value that reproduces the behavior of releases that did not have this setting, in `--set` syntax.
    /// If the meaning of `auto` has changed, this is the value that `auto` used to select.
    #[doc(alias = "legacy_value")]
    pub before: Option<&'static str>,
    /// A hint shown at the start of runs that keep the default, for settings where the default matters.
    pub hint: Option<&'static str>,
}

impl Setting {
    /// Sets [`Setting::before`].
    pub const fn before(self, value: &'static str) -> Setting {
        Setting { before: Some(value), ..self }
    }

    /// Sets [`Setting::hint`].
    pub const fn hint(self, text: &'static str) -> Setting {
        Setting { hint: Some(text), ..self }
    }
}

/// The description of a shared table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableNote {
    /// Its name, as in `--strategy ssp:4,NAME=0` and in `model.safetensors`.
    pub name: &'static str,
    /// A description of its dimensions.
    pub shape: &'static str,
    /// The meaning of a row.
    pub meaning: &'static str,
}

/// The description of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetricNote {
    /// Its name, as in `--until NAME<=X`.
    pub name: &'static str,
    /// Its formula or meaning, with unit and optimum. Early stopping maximizes the metric if this text
    /// contains "higher is better" or "rises", and otherwise minimizes it.
    pub meaning: &'static str,
    /// Whether it is reported only with `--test`.
    pub needs_test: bool,
}

impl MetricNote {
    /// Returns whether higher values are better.
    pub fn higher_is_better(&self) -> bool {
        self.meaning.contains("higher is better") || self.meaning.contains("rises")
    }
}

/// Returns the validation name of a test metric, such as `validation_rmse` for `test_rmse`.
pub fn validation_name(name: &str) -> String {
    let suffix = ["test_", "heldout_"].iter().find_map(|prefix| name.strip_prefix(prefix));
    format!("validation_{}", suffix.unwrap_or(name))
}

/// The meaning and names of the values in a line of output from `dunlin predict`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Predicted {
    /// One value per class, named after its label. With two classes there may be a single value, positive for
    /// the second class.
    Classes,
    /// Like `Classes`, but unbounded margins instead of probabilities.
    Margins,
    /// Values with these names.
    Named(&'static [&'static str]),
    /// Unnamed values, numbered from 0.
    #[default]
    Values,
    /// Values with this prefix, numbered from 0.
    Each(&'static str),
}

impl Predicted {
    /// Returns whether the values select a class.
    pub fn is_classification(self) -> bool {
        matches!(self, Predicted::Classes | Predicted::Margins)
    }
}

/// Static metadata of a model, used by the help text, validation and the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelInfo {
    /// The name that selects the model.
    pub name: &'static str,
    /// A one-line summary for the list of models.
    pub line: &'static str,
    /// The kind of data it takes.
    pub data: Kind,
    /// The strategies for which the algorithm is valid. The first is the default.
    pub strategies: &'static [StrategyKind],
    /// Default number of blocks per lane; `None` lets the engine choose. A model that processes all rows of a
    /// lane together should use 1.
    pub blocks_per_lane: Option<usize>,
    /// Default for `--epochs`.
    pub epochs: usize,
    /// Whether, under `rotation`, [`Algorithm::measure`](crate::Algorithm::measure) needs only one row block
    /// at a time and `metrics` reads no rotating table. Rotating tables then stay partitioned during
    /// training, so the model may exceed a worker's memory.
    #[doc(alias = "evaluates_by_row_block")]
    pub measures_by_lap: bool,
    /// Whether the model supports sample weights ([`Block::weights`](crate::Block::weights)). A row of weight
    /// w counts as w rows.
    pub takes_weights: bool,
    /// Whether evaluating a test block needs the training block with the same rows
    /// ([`Unit::beside`](crate::Unit::beside)).
    #[doc(alias = "needs_training_block")]
    pub measures_beside: bool,
    /// Under `rotation:async`: whether a lane may start an epoch before it has finished the previous one, so
    /// that units of two values of [`Unit::epoch`](crate::Unit::epoch) alternate on a block. Use false for
    /// models that accumulate state from the first [`Unit::visit`](crate::Unit::visit) of an epoch to the
    /// last.
    pub interleaves_passes: bool,
    /// Advice shown when training diverges.
    pub diverged_advice: &'static str,
    /// All fields of `Config`, in declaration order.
    pub settings: &'static [Setting],
    /// All shared tables that it may have.
    pub tables: &'static [TableNote],
    /// All metrics that it may have.
    pub metrics: &'static [MetricNote],
    /// A description of a line of `dunlin predict`.
    pub predicts: &'static str,
    /// The names of the predicted values.
    pub predicted: Predicted,
    /// An example command that runs unchanged.
    pub example: &'static str,
}

impl ModelInfo {
    /// Returns metadata with the given name, one-line summary, data kind and strategies. The other fields get
    /// defaults: any number of blocks, 20 epochs and no descriptions.
    pub const fn new(
        name: &'static str,
        line: &'static str,
        data: Kind,
        strategies: &'static [StrategyKind],
    ) -> ModelInfo {
        ModelInfo {
            name,
            line,
            data,
            strategies,
            blocks_per_lane: None,
            epochs: 20,
            measures_by_lap: false,
            takes_weights: false,
            measures_beside: false,
            interleaves_passes: false,
            diverged_advice: "use more --clocks-per-epoch or fewer --lanes",
            settings: &[],
            tables: &[],
            metrics: &[],
            predicts: "",
            predicted: Predicted::Values,
            example: "",
        }
    }

    /// Returns whether the model predicts a target or a rating on data that is read with `options`.
    pub fn is_regression(&self, options: &ReadOptions) -> bool {
        options.targets || (self.data == Kind::Ratings && !self.measures_beside)
    }

    /// Returns an error if some rows `have_weights` that the model or its metrics would ignore.
    pub(crate) fn check_weights(&self, have_weights: bool) -> Result<()> {
        if have_weights && !self.takes_weights {
            let name = self.name;
            return Err(Error::Usage(format!(
                "{name}: the rows have weights, but {name} does not support sample weights; remove \
                 them, or choose a model that does (see `dunlin models NAME`)"
            )));
        }
        Ok(())
    }

    /// Returns whether `metric` is computed on test data.
    pub fn needs_test(&self, metric: &str) -> bool {
        match self.metrics.iter().find(|note| note.name == metric) {
            Some(note) => note.needs_test,
            None => metric.starts_with("test") || metric.starts_with("heldout"),
        }
    }

    /// Returns the description of a metric, which may be given by its validation name.
    pub fn metric(&self, name: &str) -> Option<&'static MetricNote> {
        let is_match =
            |note: &&MetricNote| note.name == name || (note.needs_test && validation_name(note.name) == name);
        self.metrics.iter().find(is_match)
    }

    /// Returns the held-out metrics, most informative first. Losses precede scores such as accuracy, because
    /// a loss reflects every change.
    pub fn held_out_metrics(&self) -> Vec<&'static str> {
        let mut notes: Vec<&MetricNote> = self.metrics.iter().filter(|note| note.needs_test).collect();
        notes.sort_by_key(|note| note.higher_is_better());
        notes.into_iter().map(|note| note.name).collect()
    }
}

/// Completes and migrates the settings that an earlier run stored. A missing setting gets its
/// [`Setting::before`] value, or else its default. If `is_old_format` is true, the value `auto` is also
/// replaced by the [`Setting::before`] value, if there is one.
pub(crate) fn migrate_settings(
    stored: &Value,
    defaults: Value,
    settings: &[Setting],
    is_old_format: bool,
) -> Value {
    let legacy_value = |name: &str| {
        let text = settings.iter().find(|setting| setting.name == name)?.before?;
        Some(serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.into())))
    };
    let Value::Object(defaults) = defaults else { return stored.clone() };
    let migrated = defaults.into_iter().map(|(name, default)| {
        let value = match stored.get(&name) {
            Some(Value::String(value_text)) if is_old_format && value_text == "auto" => {
                legacy_value(&name).unwrap_or("auto".into())
            }
            Some(value) => value.clone(),
            None => legacy_value(&name).unwrap_or(default),
        };
        (name, value)
    });
    let mut migrated: Map<String, Value> = migrated.collect();
    for (name, value) in stored.as_object().into_iter().flatten() {
        // Keep removed settings, so that they are reported as a difference.
        migrated.entry(name.clone()).or_insert_with(|| value.clone());
    }
    Value::Object(migrated)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn missing_settings_get_their_legacy_values() {
        let setting = |name, before| Setting { name, range: "", meaning: "", before, hint: None };
        let settings = [
            setting("sampler", Some("sparse")),
            setting("solver", Some("dual")),
            setting("rate", None),
            setting("c", None),
        ];
        let defaults = json!({"sampler": "auto", "solver": "auto", "rate": 0.1, "c": 1.0});
        let migrated = |stored: Value, is_old_format| {
            migrate_settings(&stored, defaults.clone(), &settings, is_old_format)
        };
        let expected = json!({"sampler": "sparse", "solver": "dual", "rate": 0.5, "c": 1.0});
        assert_eq!(migrated(json!({"solver": "auto", "rate": 0.5}), true), expected);
        assert_eq!(
            migrated(json!({"solver": "auto"}), false)["solver"],
            "auto",
            "a current format keeps auto"
        );
        assert_eq!(migrated(json!({"solver": "lbfgs"}), true)["solver"], "lbfgs");
    }
}
