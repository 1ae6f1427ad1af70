//! A short description of a model, condensed from its text exports.

use super::{MODEL_GROUP, Table, number, weight};
use dunlin::model::SavedModel;
use dunlin::{Error, Result};
use dunlin_store::RunReader;
use dunlin_text::{FieldSplitter, Separator};
use serde_json::{Value, json};
use std::io::{self, BufRead, BufReader};
use std::path::Path;

/// The maximum number of weights of a model with one output, and of classes, topics, components or clusters.
const MAX_ENTRIES: usize = 20;
/// The number of weights per class, if several classes have weights.
const WEIGHTS_PER_CLASS: usize = 3;
/// The exports that describe a model. Each model writes at most one of them.
const EXPORTS: [&str; 6] =
    ["weights.tsv", "coefficients.tsv", "topics.txt", "components.tsv", "atoms.tsv", "centres.tsv"];

/// The largest weights, the topics or the cluster sizes of a model. It is empty for other models.
#[derive(Clone, Debug, Default)]
pub struct ModelSummary(Contents);

#[derive(Clone, Debug, Default)]
enum Contents {
    #[default]
    Empty,
    /// The weights of each class, or of a regression model, by descending magnitude.
    Weights(Vec<(Option<String>, Vec<Weight>)>),
    /// The noun for a topic or component, and the description of each.
    Factors(&'static str, Vec<String>),
    ClusterSizes(Vec<f64>),
}

/// The name of a feature and its weight.
type Weight = (String, f64);

impl ModelSummary {
    /// Summarizes the exports in the run at a path or URL.
    ///
    /// # Errors
    /// Returns an error if an export cannot be read.
    pub fn read(run: &Path) -> Result<ModelSummary> {
        let files = RunReader::open(run)?.files(MODEL_GROUP)?;
        let names = files.list("")?;
        for name in EXPORTS.into_iter().filter(|export| names.iter().any(|name| name == export)) {
            if let Some(reader) = files.reader(name)? {
                let error = Error::io(format!("cannot read {}", files.locate(name).display()));
                return condense(name, &mut BufReader::new(reader)).map(ModelSummary).map_err(error);
            }
        }
        Ok(ModelSummary::default())
    }

    /// Summarizes a model in memory.
    pub fn of(model: &SavedModel) -> ModelSummary {
        let mut summary = ModelSummary::default();
        // The exports of a recommender are as large as the model, and have no summary.
        if model.card.shape.kind != dunlin::data::Kind::Ratings {
            model.exports(&mut |name, text| {
                if EXPORTS.contains(&name) {
                    summary.0 = condense(name, &mut text.as_bytes()).unwrap_or_default(); // Memory cannot fail.
                }
            });
        }
        summary
    }

    /// Returns an object with one of the keys `weights`, `topics`, `components` and `cluster_sizes`, or none.
    pub fn to_json(&self) -> Value {
        match &self.0 {
            Contents::Empty => json!({}),
            Contents::Weights(classes) => {
                let weights = classes.iter().flat_map(|(class, weights)| {
                    weights
                        .iter()
                        .map(move |(name, value)| json!({"class": class, "feature": name, "weight": value}))
                });
                json!({"weights": weights.collect::<Value>()})
            }
            Contents::Factors(noun, descriptions) => json!({format!("{noun}s"): descriptions}),
            Contents::ClusterSizes(sizes) => json!({"cluster_sizes": sizes}),
        }
    }

    /// Returns the summary as a table, unless it is empty.
    pub fn table(&self) -> Option<Table> {
        let title = |title: &str, count: usize| match count > MAX_ENTRIES {
            true => format!("{title} ({MAX_ENTRIES} of {count})"),
            false => title.into(),
        };
        Some(match &self.0 {
            Contents::Empty => return None,
            Contents::Weights(classes) => {
                let skipped = usize::from(classes.first()?.0.is_none());
                let rows = classes.iter().flat_map(|(class, weights)| {
                    let row = |(name, value): &Weight| {
                        class.iter().cloned().chain([name.clone(), number(*value)]).collect()
                    };
                    weights.iter().map(row)
                });
                let header = ["class", "feature", "weight"].into_iter().skip(skipped);
                Table::new("Largest weights, per unit of the feature".into(), 2 - skipped, header, rows)
            }
            Contents::Factors(noun, descriptions) => {
                let rows = descriptions
                    .iter()
                    .enumerate()
                    .map(|(index, text)| vec![index.to_string(), text.clone()]);
                let title = title(&format!("Largest entries of the {noun}s"), descriptions.len());
                Table::new(title, 2, [*noun, "entries"], rows.take(MAX_ENTRIES))
            }
            Contents::ClusterSizes(sizes) => {
                let mut clusters: Vec<(usize, f64)> = sizes.iter().copied().enumerate().collect();
                clusters.sort_by(|a, b| b.1.total_cmp(&a.1));
                let total: f64 = sizes.iter().sum();
                let row = |(cluster, size): (usize, f64)| {
                    vec![cluster.to_string(), weight(size), format!("{:.1}%", 100.0 * size / total)]
                };
                let rows = clusters.into_iter().take(MAX_ENTRIES).map(row);
                Table::new(
                    title("Cluster sizes in training", sizes.len()),
                    1,
                    ["cluster", "rows", "share"],
                    rows,
                )
            }
        })
    }
}

/// Condenses the export `name`. Rows that do not have the expected form are skipped.
fn condense(name: &str, text: &mut dyn BufRead) -> io::Result<Contents> {
    let mut descriptions = Vec::new();
    match name {
        "topics.txt" => {
            for line in text.split(b'\n') {
                let line = String::from_utf8_lossy(&line?).into_owned();
                descriptions.extend(line.split_once(" tokens):").map(|(_, words)| words.trim().to_string()));
            }
            Ok(Contents::Factors("topic", descriptions))
        }
        "components.tsv" | "atoms.tsv" => {
            for_each_row(text, &mut |fields| {
                let entries: Vec<&str> = fields.iter().skip(2).map(String::as_str).collect();
                descriptions.push(entries.join(" ").trim_end().into());
                true
            })?;
            Ok(Contents::Factors("component", descriptions))
        }
        "centres.tsv" => {
            let mut sizes = Vec::new();
            for_each_row(text, &mut |fields| {
                sizes.extend(fields.get(1).and_then(|size| size.parse::<f64>().ok()));
                true
            })?;
            Ok(Contents::ClusterSizes(sizes))
        }
        _ => largest_weights(text).map(Contents::Weights),
    }
}

/// Returns the largest weights of the first classes, without the intercepts.
fn largest_weights(text: &mut dyn BufRead) -> io::Result<Vec<(Option<String>, Vec<Weight>)>> {
    let mut classes: Vec<(Option<String>, Vec<Weight>)> = Vec::new();
    for_each_row(text, &mut |fields| {
        let [class @ .., name, value] = fields else { return true };
        let Ok(value) = value.parse::<f64>() else { return true };
        if value == 0.0 || name == "(bias)" || name == "(intercept)" {
            return true;
        }
        if classes.last().is_none_or(|(last, _)| last.as_ref() != class.first()) {
            classes.push((class.first().cloned(), Vec::new()));
        }
        if let Some((_, weights)) = classes.last_mut() {
            let rank = weights.partition_point(|(_, larger)| larger.abs() >= value.abs());
            weights.insert(rank, (name.clone(), value));
            weights.truncate(MAX_ENTRIES);
        }
        classes.len() <= MAX_ENTRIES
    })?;
    classes.truncate(MAX_ENTRIES);
    if classes.len() > 1 {
        classes.iter_mut().for_each(|(_, weights)| weights.truncate(WEIGHTS_PER_CLASS));
    }
    Ok(classes)
}

/// Passes the fields of each row after the header to `visit`, until it returns false.
fn for_each_row(text: &mut dyn BufRead, visit: &mut dyn FnMut(&[String]) -> bool) -> io::Result<()> {
    let (mut splitter, mut is_header) = (FieldSplitter::new(Separator::Byte(b'\t')), true);
    for line in text.split(b'\n') {
        if splitter.add(&line?).map_err(io::Error::other)? && !std::mem::take(&mut is_header) {
            let fields: Vec<String> =
                splitter.fields().map(|field| String::from_utf8_lossy(field).into()).collect();
            if !visit(&fields) {
                break;
            }
        }
    }
    Ok(())
}
