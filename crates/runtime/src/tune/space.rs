//! The candidates of a search, and the default ranges of each model.

use super::Search;
use dunlin::data::{Block, Contents, Data, ReadOptions};
use dunlin::model::Model;
use dunlin::run::Run;
use dunlin::{Error, Result};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::str::FromStr;

/// The number of features up to which sparse rows still count as a table, whose columns may have different units.
const MAX_SPARSE_TABLE_COLUMNS: usize = 1000;

/// The name of the setting that standardizes the features of a linear classifier.
pub(super) const STANDARDIZE: &str = "standardise";

/// A setting and the values to try.
#[derive(Clone, Debug, PartialEq)]
pub struct Dimension {
    name: String,
    values: Vec<Value>,
}

impl FromStr for Dimension {
    type Err = Error;

    /// Parses `KEY=A,B,...`, or `KEY=[A,B,...]` with a JSON list.
    fn from_str(text: &str) -> Result<Dimension> {
        let parse = |text: &str| serde_json::from_str(text).unwrap_or_else(|_| Value::from(text.trim()));
        let dimension = text.split_once('=').and_then(|(name, list)| {
            let values: Vec<Value> = match list.starts_with('[') {
                true => serde_json::from_str(list).ok()?,
                false => list
                    .split(',')
                    .map(|value| (!value.is_empty()).then(|| parse(value)))
                    .collect::<Option<_>>()?,
            };
            (!values.is_empty()).then(|| Dimension { name: name.into(), values })
        });
        dimension.ok_or_else(|| {
            Error::Usage(format!(
                "--search {text}: expected a setting and its values, such as c=0.1,1,10 or 'hidden=[\"64\",\"64,32\"]'"
            ))
        })
    }
}

/// A combination of settings.
pub(super) struct Candidate {
    /// The values of the searched settings.
    pub(super) values: Map<String, Value>,
    /// All settings of the model.
    pub(super) settings: Value,
}

/// The candidates of a search.
pub(super) struct Grid {
    /// The grid or a random sample of it. With the default ranges, the default settings come first.
    pub(super) candidates: Vec<Candidate>,
    /// Whether the candidates are all combinations of the default ranges.
    pub(super) is_complete_default: bool,
    /// Whether the data has numeric columns, which may have different units.
    pub(super) is_table: bool,
}

/// Returns a value in the syntax of `--set`.
pub(super) fn setting_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), String::from)
}

/// Returns the default ranges. Clustering and factorization models have none, because their held-out objective improves
/// with their size.
fn default_ranges(model: &str, is_table: bool) -> Value {
    let c = json!([0.001, 0.01, 0.1, 1, 10, 100, 1000]);
    match model {
        // Without standardization, `auto` would select `newton`, which needs up to ten times as many epochs.
        "softmax" if is_table => json!({"c": c, STANDARDIZE: [true, false], "solver": ["plbfgs"]}),
        "logistic" | "svm" | "ds-softmax" if is_table => json!({"c": c, STANDARDIZE: [true, false]}),
        "logistic" | "softmax" | "svm" | "ds-softmax" => json!({"c": c}),
        // Each candidate chooses its own penalty by cross-validation.
        "lasso" => json!({"l1_ratio": [0, 0.1, 0.5, 0.9]}),
        "mlp" => json!({
            "hidden": ["64", "256,128", "512,256"], "rate": [0.0003, 0.001, 0.003, 0.01], "weight_decay": [0.0001, 0.1],
        }),
        "lenet" => json!({"rate": [0.0003, 0.001, 0.003, 0.01], "weight_decay": [0.0001, 0.1]}),
        "mf" => {
            json!({"rank": [8, 32, 128], "rate": [0.03, 0.06], "regularisation": [0.02, 0.06, 0.1, 0.15]})
        }
        "implicit" => json!({"rank": [16, 32, 64], "alpha": [0.3, 1, 10], "regularisation": [0, 3, 30]}),
        "lda" | "lda-vb" => json!({"topics": [10, 30, 100], "alpha": [0.02, 0.1, 0.5], "beta": [0.01, 0.1]}),
        _ => json!({}),
    }
}

/// Returns the requested dimensions, or else the default ranges of the settings that are not fixed.
fn dimensions(model: &Model, search: &Search, is_table: bool) -> Result<Vec<Dimension>> {
    if !search.dimensions.is_empty() {
        return Ok(search.dimensions.clone());
    }
    let ranges = default_ranges(model.name, is_table);
    let ranges = ranges.as_object().into_iter().flatten();
    let uses_als = search.fixed.iter().any(|(name, text)| name == "solver" && text == "als");
    let ranges = ranges.filter(|(name, _)| !(uses_als && *name == "rate"));
    let ranges = ranges.filter(|(name, _)| search.fixed.iter().all(|(fixed, _)| fixed != *name));
    let dimensions: Vec<Dimension> = ranges
        .filter_map(|(name, values)| {
            Some(Dimension { name: name.clone(), values: values.as_array()?.clone() })
        })
        .collect();
    match dimensions.iter().any(|dimension| dimension.values.len() > 1) {
        true => Ok(dimensions),
        false => Err(Error::Usage(format!(
            "{0} has no default ranges to search, or --set has fixed them all; name a setting and its values with \
             --search (see `dunlin models {0}`)",
            model.name
        ))),
    }
}

/// Checks the searched settings as far as that is possible without data.
pub(super) fn check(model: &Model, run: &Run, search: &Search) -> Result<()> {
    dimensions(model, search, true)?;
    for (index, Dimension { name, values }) in search.dimensions.iter().enumerate() {
        let earlier = search.dimensions[..index].iter().map(|dimension| &dimension.name);
        if earlier.chain(search.fixed.iter().map(|(name, _)| name)).any(|other| other == name) {
            return Err(Error::Usage(format!(
                "the setting {name} is given twice; use --search or --set once for it"
            )));
        }
        for value in values {
            candidate(model, run, search, Map::from_iter([(name.clone(), value.clone())]))?;
        }
    }
    Ok(())
}

/// Completes `values` with the fixed and default settings.
fn candidate(model: &Model, run: &Run, search: &Search, values: Map<String, Value>) -> Result<Candidate> {
    let searched: Vec<_> = values.iter().map(|(name, value)| (name.clone(), setting_text(value))).collect();
    let pairs = search.fixed.iter().chain(&searched).map(|(name, text)| (name.as_str(), text.as_str()));
    let settings = model
        .settings(pairs)
        .map_err(|error| Error::Usage(error.to_string().replacen("--set", "--search", 1)))?;
    // The units affect only warnings.
    let read = ReadOptions { units: run.read.units, ..model.reading(&settings, run.read.clone())? };
    if read != run.read {
        let searched: Vec<String> = searched.iter().map(|(name, text)| format!("{name}={text}")).collect();
        return Err(Error::Usage(format!(
            "--search {}: this changes how the data is read, but all trials share one copy; fix it with --set, and run one \
             search for each value",
            searched.join(" ")
        )));
    }
    Ok(Candidate { values, settings })
}

/// Returns whether the data is a table with numeric columns. Standardization leaves 0/1 features unchanged.
fn is_numeric_table(Data { shape, names, blocks }: &Data) -> bool {
    let is_numeric = |block: &Block| {
        let values: &[f32] = match &block.contents {
            Contents::Sparse(rows) => &rows.values,
            Contents::Dense(rows) => &rows.values,
            _ => &[],
        };
        values.iter().any(|value| *value != 0.0 && *value != 1.0)
    };
    let is_dense = 2 * shape.entries / shape.rows.max(1) >= shape.columns;
    // Categorical columns can make a table arbitrarily wide.
    let is_table = is_dense || shape.columns <= MAX_SPARSE_TABLE_COLUMNS || !names.categories.is_empty();
    is_table && blocks.iter().any(is_numeric)
}

/// Returns the candidates of `search` for the training `data`.
pub(super) fn grid(model: &Model, run: &Run, search: &Search, data: &Data) -> Result<Grid> {
    let (shape, is_table, mut candidates) = (&data.shape, is_numeric_table(data), Vec::new());
    if search.dimensions.is_empty() {
        model.tables(&run.settings, shape)?;
        candidates.push(Candidate { values: Map::new(), settings: run.settings.clone() });
    }
    let dimensions = dimensions(model, search, is_table)?;
    let size = dimensions.iter().try_fold(1usize, |size, dimension| size.checked_mul(dimension.values.len()));
    let size = size.filter(|size| *size <= u32::MAX as usize).ok_or_else(|| {
        Error::Usage("--search: the grid has more than four billion combinations; use fewer values".into())
    })?;
    let (mut rng, mut points) = (dunlin::rng::stream(run.seed, "search", &[]), BTreeSet::new());
    while points.len() < size.min(search.trials - candidates.len()) {
        points.insert(rng.below(size));
    }
    let is_complete_default = search.dimensions.is_empty() && points.len() == size;
    for mut point in points {
        let value = |Dimension { name, values }: &Dimension| {
            let index = point % values.len();
            point /= values.len();
            (name.clone(), values[index].clone())
        };
        let candidate = candidate(model, run, search, dimensions.iter().rev().map(value).collect())?;
        match model.tables(&candidate.settings, shape) {
            Ok(_) if candidates.iter().any(|earlier| earlier.settings == candidate.settings) => {}
            Ok(_) => candidates.push(candidate),
            // A default range may conflict with a fixed setting, such as a solver that cannot standardize.
            Err(_) if search.dimensions.is_empty() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Grid { candidates, is_complete_default, is_table })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn als_has_no_learning_rate_to_search() {
        let model = dunlin_models::MODELS.iter().find(|model| model.name == "mf").unwrap();
        let search = Search { fixed: vec![("solver".into(), "als".into())], ..Search::default() };
        let names: Vec<String> =
            dimensions(model, &search, false).unwrap().into_iter().map(|it| it.name).collect();
        assert_eq!(names, ["rank", "regularisation"]);
    }

    #[test]
    fn every_default_value_is_a_valid_setting() {
        for model in dunlin_models::MODELS {
            let dimensions = dimensions(model, &Search::default(), true).unwrap_or_default();
            let search = Search { dimensions, ..Search::default() };
            let is_searchable = !["dml", "kmeans", "nmf", "sparse-coding"].contains(&model.name);
            let checked = check(model, &model.run("").unwrap(), &search);
            assert_eq!(checked.is_ok(), is_searchable, "{}: {checked:?}", model.name);
        }
    }
}
