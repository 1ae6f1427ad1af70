//! What the linear models (`softmax`, `ds-softmax`, `logistic`, `svm`) share: their common settings in words, checks of
//! these and of the data, and weights for people to read.

pub(crate) mod factor;
pub(crate) mod losses;
pub(crate) mod pass;
pub(crate) mod plbfgs;
pub(crate) mod primal;
pub(crate) mod search;
pub(crate) mod selection;
pub(crate) mod settings;

use crate::details::setting;
use crate::kernel::Rows;
use dunlin::algorithm::metadata::Setting;
use dunlin::data::{Block, Kind, Names, UNKNOWN};
use dunlin::{Error, Result, Shape, Sums, Table};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// `c`, which [`check`] checks.
pub(crate) const C: Setting = setting(
    "c",
    "auto, or above 0, at most 1e9",
    "weight C of the loss, a sum over rows, against the penalty; auto: 1, with tabular data standardized",
)
.before("1.0");

/// `bias`, for models whose `Config` has a [`Bias`].
pub(crate) const INTERCEPT: Setting = setting(
    "bias",
    "auto, free, true or false",
    "adds an intercept: free is unpenalized (solver=plbfgs or newton), true is penalized like a weight; auto: free if the \
     solver supports it, else true",
)
.before("false");

/// The intercept that a linear model has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "Value")]
pub enum Bias {
    /// `auto`: free if the solver can do that, else penalised. Either way there is a row of weights for it, so that a stored
    /// model does not depend on the solver.
    Auto,
    /// `free`: one that is not penalised.
    Free,
    /// `true`: the weights of a column of ones, penalised like all others.
    Costly,
    /// `false`: none.
    None,
}

impl Bias {
    /// True if it is free where the solver can do that: no column then needs to keep its distance from 0.
    pub(crate) fn may_be_free(self) -> bool {
        matches!(self, Bias::Auto | Bias::Free)
    }

    /// True if there is a column of ones.
    pub(crate) fn is_there(self) -> bool {
        self != Bias::None
    }

    /// What it is with a solver that can leave it out of the penalty, or cannot.
    ///
    /// # Errors
    /// [`Error::Usage`] if it is to be what the solver cannot do. `model` opens the message.
    pub(crate) fn with(self, model: &str, can_be_free: bool) -> Result<Bias> {
        match self {
            Bias::Auto if can_be_free => Ok(Bias::Free),
            Bias::Auto => Ok(Bias::Costly),
            Bias::Free if !can_be_free => Err(Error::Usage(format!(
                "{model}: bias = free needs solver = newton (l2 only) or plbfgs; allowed: auto, true or false"
            ))),
            _ => Ok(self),
        }
    }
}

impl From<bool> for Bias {
    fn from(is_there: bool) -> Bias {
        if is_there { Bias::Costly } else { Bias::None }
    }
}

impl TryFrom<Value> for Bias {
    type Error = String;

    fn try_from(value: Value) -> std::result::Result<Bias, String> {
        match &value {
            Value::Bool(is_there) => Ok((*is_there).into()),
            Value::String(word) if word == "auto" => Ok(Bias::Auto),
            Value::String(word) if word == "free" => Ok(Bias::Free),
            _ => Err(format!("{value}; allowed: auto, free, true or false")),
        }
    }
}

impl From<Bias> for Value {
    fn from(bias: Bias) -> Value {
        match bias {
            Bias::Auto => "auto".into(),
            Bias::Free => "free".into(),
            Bias::Costly => true.into(),
            Bias::None => false.into(),
        }
    }
}

/// `tolerance`, which [`check`] checks.
pub(crate) const TOLERANCE: Setting =
    setting("tolerance", "above 0, below 1", "the run has converged once relative_gap is at most this");

/// Refuses settings and data that no linear model can do with: `c`, `tolerance`, rows without classes, fewer than two of
/// them. `model` opens the message.
///
/// # Errors
/// [`Error::Usage`] with the setting or the kind of data, [`Error::Data`] with the labels there are.
pub(crate) fn check(model: &str, c: f64, tolerance: f64, shape: &Shape) -> Result<()> {
    let usage = |text: String| Err(Error::Usage(format!("{model}: {text}")));
    if !(c > 0.0 && c <= 1e9) {
        return usage(format!("c = {c}; allowed: above 0, at most 1e9"));
    }
    if !(tolerance > 0.0 && tolerance < 1.0) {
        return usage(format!("tolerance = {tolerance}; allowed: above 0, below 1"));
    }
    let Shape { kind, classes, .. } = shape;
    if *kind != Kind::Labelled {
        return usage(format!("data of kind {kind:?}; needed: rows with a class each (Labelled)"));
    }
    if classes.len() < 2 {
        return Err(Error::Data(format!(
            "{model}: the only label is {classes:?}; at least two classes are needed"
        )));
    }
    Ok(())
}

/// `class_weight`, which the reader of the data multiplies into the weights of rows.
pub(crate) const CLASS_WEIGHT: Setting = setting(
    "class_weight",
    "none, balanced or a=2,b=1",
    "what a training row of a class counts, beside a weight of its own; balanced: every class as much as the next",
);

/// Adds how many rows there are, of a class that training saw, and told rightly as `is_right(row)` says: each row by its weight.
pub(crate) fn count(block: &Block, is_right: impl Fn(usize) -> bool, sums: &mut Sums) {
    let [mut rows, mut known, mut correct] = [0.0; 3];
    for (row, class) in block.classes().iter().enumerate() {
        let weight = block.weight(row);
        rows += weight;
        known += if *class == UNKNOWN { 0.0 } else { weight };
        correct += if is_right(row) { weight } else { 0.0 };
    }
    sums.add("rows", rows);
    sums.add("known", known);
    sums.add("correct", correct);
}

/// The mean over all rows of what was summed up as `name`; 0 where there are none.
pub(crate) fn per_row(sums: &Sums, name: &str) -> f64 {
    let rows = sums.get("rows");
    if rows > 0.0 { sums.get(name) / rows } else { 0.0 }
}

/// `total / count` as a metric called `name`; nothing where there is nothing to measure, for 0 would be taken for a
/// value, often the best there is.
pub(crate) fn mean_of(name: &'static str, total: f64, count: f64) -> Option<(&'static str, f64)> {
    (count > 0.0).then(|| (name, total / count))
}

/// The metrics of test rows, from their sums `rows`, `known` (class seen in training), `correct` and, for models that know
/// probabilities, `loss`. None is of nothing; `test_unseen_labels` is there only if there are such rows.
pub(crate) fn test_metrics(test: &Sums) -> Vec<(&'static str, f64)> {
    let [rows, known, correct] = ["rows", "known", "correct"].map(|name| test.get(name));
    let has_loss = test.iter().any(|(name, _)| name == "loss");
    let metrics = [
        mean_of("test_accuracy", correct, rows),
        mean_of("test_log_loss", test.get("loss"), known).filter(|_| has_loss),
        (rows > known).then_some(("test_unseen_labels", rows - known)),
    ];
    metrics.into_iter().flatten().collect()
}

/// Refuses columns and classes that the shape does not know, and what is no finite number. `model` opens the message.
///
/// # Errors
/// [`Error::Data`] with the row.
pub(crate) fn check_rows(model: &str, block: &Block, features: usize, classes: usize) -> Result<()> {
    let place = format!("{model}: block {} (rows {}..{})", block.id, block.first_row, block.end_row);
    let Some((mut rows, labels)) = Rows::new(block) else {
        return Err(Error::Data(format!("{place} holds no labelled rows")));
    };
    for (row, class) in labels.iter().enumerate() {
        let (columns, values) = rows.row(row);
        let place = || format!("{model}: row {}", block.first_row + row);
        if *class as usize >= classes {
            return Err(Error::Data(format!("{}: class {class} of {classes}", place())));
        }
        if let Some(column) = columns.iter().find(|column| **column as usize >= features) {
            return Err(Error::Data(format!("{}: column {column} of {features} (from 0)", place())));
        }
        if let Some(value) = values.iter().find(|value| !value.is_finite()) {
            return Err(Error::Data(format!("{}: value {value}; finite numbers are allowed", place())));
        }
    }
    Ok(())
}

/// Whether the `relative_gap` among the metrics is at most `tolerance`; `None` if there is none.
pub(crate) fn is_near(metrics: &[(&'static str, f64)], tolerance: f64) -> Option<bool> {
    metrics.iter().find(|(name, _)| *name == "relative_gap").map(|(_, gap)| *gap <= tolerance)
}

/// The text of `weights.tsv`: for each (class, column of the table) the features with the 20 largest and the 20
/// smallest weights. Row `bias` of the table, if any, is the bias; it is told for the numbers of the file, also where features were
/// read from an origin.
pub(crate) fn weights_text(
    shape: &Shape,
    names: &Names,
    weights: Table<f32>,
    bias: Option<usize>,
    columns: &[(usize, usize)],
) -> String {
    let feature = |row: usize| if Some(row) == bias { "(bias)".into() } else { names.column(row) };
    let mut text = String::from("class\tfeature\tweight\n");
    for (class, column) in columns {
        let values: Vec<f32> = (0..weights.rows()).map(|row| weights.row(row)[*column]).collect();
        let class = names.class(shape, *class);
        let moved: f64 =
            names.origins.iter().zip(&values).map(|(origin, value)| origin * f64::from(*value)).sum();
        for row in extremes(&values, 20) {
            let value = match Some(row) == bias && moved != 0.0 {
                true => (f64::from(values[row]) - moved).to_string(),
                false => values[row].to_string(),
            };
            text += &format!("{class}\t{}\t{value}\n", feature(row));
        }
        if bias.is_none() && moved != 0.0 {
            text += &format!("{class}\t(bias)\t{}\n", -moved);
        }
    }
    text
}

/// Places of the `n` largest and the `n` smallest of `values`, all if there are no more, from the largest down.
pub(crate) fn extremes(values: &[f32], n: usize) -> Vec<usize> {
    let down = |a: &usize, b: &usize| values[*b].total_cmp(&values[*a]).then(a.cmp(b));
    let mut places: Vec<usize> = (0..values.len()).collect();
    if places.len() > 2 * n {
        places.select_nth_unstable_by(n, down);
        let middle = places.len() - n;
        places[n..].select_nth_unstable_by(middle - n, down);
        places.drain(n..middle);
    }
    places.sort_unstable_by(down);
    places
}
