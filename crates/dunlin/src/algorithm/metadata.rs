//! What a model tells a person about itself: `dunlin models NAME` prints it. Types and defaults are not said here;
//! they are those of the model's `Config`.

use crate::algorithm::strategy_spec::StrategyKind;
use crate::data::Kind;
use serde_json::{Map, Value};

/// A field of a model's `Config`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Its name, as in `--set NAME=VALUE`.
    pub name: &'static str,
    /// The values it may take, with their unit if they have one.
    pub range: &'static str,
    /// What it decides.
    pub meaning: &'static str,
    /// For one that is newer than checkpoints that people have: the value that these runs had, as `--set` would say it.
    /// So for `auto` where it has come to choose otherwise: the value that it meant then.
    pub before: Option<&'static str>,
    /// What a run that keeps the default tells at its start, where the default decides much.
    pub hint: Option<&'static str>,
}

impl Setting {
    /// The same, with [`Setting::before`].
    pub const fn before(self, value: &'static str) -> Setting {
        Setting { before: Some(value), ..self }
    }

    /// The same, with [`Setting::hint`].
    pub const fn hint(self, text: &'static str) -> Setting {
        Setting { hint: Some(text), ..self }
    }
}

/// A shared table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableNote {
    /// Its name, as in `--strategy ssp:4,NAME=0` and in `model.safetensors`.
    pub name: &'static str,
    /// How many rows of how many elements, in words.
    pub shape: &'static str,
    /// What a row holds.
    pub meaning: &'static str,
}

/// A metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetricNote {
    /// Its name, as in `--until NAME<=X`.
    pub name: &'static str,
    /// Its formula or meaning, with unit and where its optimum is: one that `rises` in these words is the better the greater it is,
    /// any other the better the less it is.
    pub meaning: &'static str,
    /// True if it is there only with `--test`.
    pub needs_test: bool,
}

impl MetricNote {
    /// True if more of it is better.
    pub fn rises(&self) -> bool {
        self.meaning.contains("rises")
    }
}

/// What a metric of test data is called where it is one of validation data: `validation_rmse` for `test_rmse`.
pub fn validation_name(name: &str) -> String {
    let kind = ["test_", "heldout_"].iter().find_map(|data| name.strip_prefix(data));
    format!("validation_{}", kind.unwrap_or(name))
}

/// What the numbers of a line of `dunlin predict` are called.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Predicted {
    /// One for each class, called as its label; for two classes it may be one alone, above 0 for the second.
    Classes,
    /// The same, but margins, of any size, and no probabilities.
    Margins,
    /// These.
    Named(&'static [&'static str]),
    /// Many of a kind, counted from 0.
    #[default]
    Values,
    /// Many of this kind, counted from 0.
    Each(&'static str),
}

impl Predicted {
    /// True if the numbers choose a class.
    pub fn is_of_classes(self) -> bool {
        matches!(self, Predicted::Classes | Predicted::Margins)
    }
}

/// What is the same for every run of a model, told once: help, checks and the engine read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct About {
    /// The word that chooses it.
    pub name: &'static str,
    /// One line for the list of models.
    pub line: &'static str,
    /// The kind of data it takes.
    pub data: Kind,
    /// The strategies that its mathematics allows; the first is the default.
    pub strategies: &'static [StrategyKind],
    /// Blocks that the data of a lane are cut into unless the user says how many; `None` leaves it to the engine.
    /// A model that works on all rows of a lane together wants one.
    pub blocks_per_lane: Option<usize>,
    /// Epochs at most, unless the user says how many (`--epochs`).
    pub epochs: usize,
    /// True if, under `rotation`, it measures with the rows of one row block at hand ([`Algorithm::measure`](crate::Algorithm::measure)),
    /// and `metrics` reads no table that rotates. Such tables are never whole in one place while training, so that the model may be
    /// larger than a worker.
    pub measures_by_lap: bool,
    /// True if rows may have weights ([`Block::weights`](crate::Block::weights)): one of weight w counts like w rows.
    pub takes_weights: bool,
    /// True if test blocks are measured with the training block of the same rows at hand ([`Unit::beside`](crate::Unit::beside)).
    pub measures_beside: bool,
    /// Under `rotation:async`: true if a lane may be visited in one pass before the last visit of the pass before, so
    /// that units of two values of [`Unit::epoch`](crate::Unit::epoch) take turns on a block. False has every lane end a
    /// pass first: right for models that gather something from the first [`Unit::visit`](crate::Unit::visit) of a pass to the last.
    pub interleaves_passes: bool,
    /// What to change when the loss explodes.
    pub diverged_advice: &'static str,
    /// All fields of `Config`, in its order.
    pub settings: &'static [Setting],
    /// All shared tables that it may have.
    pub tables: &'static [TableNote],
    /// All metrics that it may have.
    pub metrics: &'static [MetricNote],
    /// What a line of `dunlin predict` holds.
    pub predicts: &'static str,
    /// What its numbers are called.
    pub predicted: Predicted,
    /// A command line that runs as it stands.
    pub example: &'static str,
}

impl About {
    /// A model called `name`, which does in `line` words what it does, on such data, under these strategies. It works its data in
    /// whatever blocks, for 20 epochs, and tells no more of itself.
    pub const fn new(
        name: &'static str,
        line: &'static str,
        data: Kind,
        strategies: &'static [StrategyKind],
    ) -> About {
        About {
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

    /// True for a metric of test data.
    pub fn needs_test(&self, metric: &str) -> bool {
        match self.metrics.iter().find(|note| note.name == metric) {
            Some(note) => note.needs_test,
            None => metric.starts_with("test") || metric.starts_with("heldout"),
        }
    }

    /// What is told of a metric, also where it is one of validation data.
    pub fn metric(&self, name: &str) -> Option<&'static MetricNote> {
        let is_it =
            |note: &&MetricNote| note.name == name || (note.needs_test && validation_name(note.name) == name);
        self.metrics.iter().find(is_it)
    }

    /// The metrics that tell how good it is on data that it has not learned from, the one first that tells it best: a loss sees every change,
    /// which a share of right answers does not.
    pub fn of_unseen_data(&self) -> Vec<&'static str> {
        let mut notes: Vec<&MetricNote> = self.metrics.iter().filter(|note| note.needs_test).collect();
        notes.sort_by_key(|note| note.rises());
        notes.into_iter().map(|note| note.name).collect()
    }
}

/// All settings of an earlier run that wrote down `then`: what it lacks had the value [`Setting::before`], or that of
/// `defaults`. So had `auto`, if the run is `is_old`.
pub(crate) fn as_meant(then: &Value, defaults: Value, settings: &[Setting], is_old: bool) -> Value {
    let before = |name: &str| {
        let text = settings.iter().find(|setting| setting.name == name)?.before?;
        Some(serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.into())))
    };
    let Value::Object(defaults) = defaults else { return then.clone() };
    let meant = defaults.into_iter().map(|(name, default)| {
        let value = match then.get(&name) {
            Some(Value::String(word)) if is_old && word == "auto" => before(&name).unwrap_or("auto".into()),
            Some(value) => value.clone(),
            None => before(&name).unwrap_or(default),
        };
        (name, value)
    });
    let mut meant: Map<String, Value> = meant.collect();
    for (name, value) in then.as_object().into_iter().flatten() {
        meant.entry(name.clone()).or_insert_with(|| value.clone()); // no setting any more: shows as a difference
    }
    Value::Object(meant)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_setting_that_came_later_means_what_was_done_before() {
        let setting = |name, before| Setting { name, range: "", meaning: "", before, hint: None };
        let settings = [
            setting("sampler", Some("sparse")),
            setting("solver", Some("dual")),
            setting("rate", None),
            setting("c", None),
        ];
        let defaults = json!({"sampler": "auto", "solver": "auto", "rate": 0.1, "c": 1.0});
        let meant = |then: Value, is_old| as_meant(&then, defaults.clone(), &settings, is_old);
        let expected = json!({"sampler": "sparse", "solver": "dual", "rate": 0.5, "c": 1.0});
        assert_eq!(meant(json!({"solver": "auto", "rate": 0.5}), true), expected);
        assert_eq!(meant(json!({"solver": "auto"}), false)["solver"], "auto", "it says what it means by now");
        assert_eq!(meant(json!({"solver": "lbfgs"}), true)["solver"], "lbfgs");
    }
}
