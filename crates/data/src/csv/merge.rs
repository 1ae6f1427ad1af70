//! Combination of the parsed splits of a table into a dataset.

use super::categories;
use super::columns::Plan;
use super::labels::{
    LabelSet, find_similar, fractional_label_error, regression_targets, resolve_classes,
    rewritten_label_warning,
};
use super::layout::Layout;
use super::parse_stats::ParseStats;
use super::parser::ParsedSplit;
use super::scale_check;
use super::vocabulary::{has_variants, normalize};
use super::words::Words;
use crate::collective::Assignment;
use crate::dictionary::Entries;
use crate::one_hot_names::OneHotNames;
use crate::precision::PrecisionCheck;
use crate::reader::{LoadedData, Reader};
use crate::row_builder::{LabelIndex, RowBuilder, finish_splits};
use crate::spellings::find_equivalent;
use crate::splits::Splits;
use crate::{Category, DetectedFormat, KeyRole, Missing, Names, Notes, Schema};
use dunlin_error::{Error, Result};
use std::sync::Arc;

/// The number of categories per column that are compared regardless of case and spacing.
const MAX_COMPARED_CATEGORIES: usize = 1000;

/// Builds the dataset from the local splits. `precision` covers all splits. All ranks must call this.
pub(super) fn finish(
    mut parsed: Vec<ParsedSplit>,
    precision: &PrecisionCheck,
    splits: &Splits,
    (mut plan, layout): (Plan, &Layout),
    reader: Reader,
) -> Result<LoadedData> {
    let (Reader { options, training_data, .. }, source) = (reader, splits.name());
    let data_error = |message: String| Error::Data(format!("{source}: {message}"));
    let (mut schema, has_header) = (schema(&plan, layout, reader), !layout.dialect.names.is_empty());
    let counters = parsed.iter_mut().filter_map(|split| split.words.take()).collect();
    let mut words =
        plan.has_text().then(|| Words::resolve(counters, splits, (&plan, layout), reader)).transpose()?;
    plan.word_count = words.as_ref().map_or(0, |words| words.schema.words.len());
    let (mut builders, stats, label_set, values) =
        merge_splits(parsed, &splits.assignment, &plan, reader, &source)?;
    if stats.rows == 0 && has_header {
        if let Some(data) = reader.empty_data().filter(|_| stats.dropped_rows.is_empty()) {
            let mut notes = Notes::default();
            notes.understood.remarks = stats.value_warnings(&plan);
            return Ok(LoadedData { data, notes, schema, file_count: 0 });
        }
        return Err(data_error(format!("no rows; {}", stats.reason_for_no_rows(options.missing))));
    }
    schema.decimal_comma = schema.decimal_comma.or(reader.inherited_decimal_comma(&stats.late_decimals));
    let header = (!reader.is_dataframe).then_some(has_header);
    if let Some(mut words) = words.take_if(|_| reader.reads_documents()) {
        let data = words.take_documents(splits, reader)?;
        let mut remarks = remarks(&mut plan, &stats, &values, reader);
        remarks.extend(words.warning(splits)?);
        let notes = Notes {
            understood: DetectedFormat { header, remarks, ..DetectedFormat::default() },
            ..Notes::default()
        };
        return Ok(LoadedData {
            data,
            notes,
            schema: Schema { text: Some(words.schema), ..schema },
            file_count: 0,
        });
    }
    // Compute the means even if no training value is missing, because later input may need them for
    // imputation.
    if training_data.is_none() && plan.numeric_count > 0 {
        plan.names.means = means(&builders, &splits.assignment, plan.numeric_count, stats.rows)?;
        if options.missing == Missing::Mean {
            builders.iter_mut().for_each(|rows| rows.set_imputed_values(&plan.names.means));
        }
    }
    if let Some(mut words) = words {
        words.add_features(&mut builders, &mut plan, reader)?;
        plan.remarks.extend(words.warning(splits)?);
        schema.text = Some(words.schema);
    }
    let needs_classes = options.needs_class_labels();
    if training_data.is_none() && plan.names.label.is_none() && (needs_classes || options.is_regression()) {
        return Err(data_error(
            "this model needs labels, but no label column is selected; use --label NAME".into(),
        ));
    }
    let (mut labels, mut classes, unknown_labels) =
        resolve_classes(&label_set, &plan, reader).map_err(data_error)?;
    if let Some(targets) = regression_targets(&label_set, &plan).filter(|_| training_data.is_none()) {
        if needs_classes {
            return Err(data_error(fractional_label_error(
                &label_set,
                plan.names.label.as_deref().unwrap_or_default(),
            )));
        }
        if !options.ignores_labels() {
            builders.iter_mut().for_each(|rows| rows.set_targets(&targets));
            (labels, classes) = (LabelIndex::default(), Vec::new());
        }
    }
    let is_unlabeled = stats.unlabeled_rows == stats.rows;
    if training_data.is_none() && is_unlabeled {
        labels = LabelIndex::from_values(vec![0]);
    }
    let mut remarks = remarks(&mut plan, &stats, &values, reader);
    remarks.extend(precision.finish(&source, options, |column| plan.names.column_name(column))?);
    let similar = find_similar(classes.iter().map(String::as_str))
        .or_else(|| find_equivalent(classes.iter().map(|class| (0, class.as_str())), normalize).remove(&0));
    if let (Some([one, other]), None) = (similar, training_data) {
        remarks.push(format!("labels {one:?} and {other:?} differ only in formatting"));
    }
    if training_data.is_none() && needs_classes && classes.is_empty() {
        remarks.extend(rewritten_label_warning(&label_set, &plan));
    }
    if plan.is_label_declared_text {
        schema.declare_text(KeyRole::Label);
    }
    let mut names = Names { classes, ..plan.names };
    schema.one_hot_values = Arc::new(values);
    if !reader.keeps_names_compact {
        names = OneHotNames::new(&names, Some(&schema)).expand(None).into_owned();
        schema.one_hot_values = Arc::default();
    }
    let label = names.label.clone().filter(|_| training_data.is_none() || !is_unlabeled);
    let (data, notes) = finish_splits((builders, &splits.assignment), &source, &labels, names, reader)?;
    remarks.extend(notes.understood.remarks);
    let notes = Notes {
        dropped_entries: notes.dropped_entries + plan.unknown_columns as u64 * stats.rows,
        unknown_rows: notes.unknown_rows.saturating_sub(stats.unlabeled_rows),
        unknown_labels: if unknown_labels.is_empty() { notes.unknown_labels } else { unknown_labels },
        unlabelled: stats.unlabeled_rows,
        left_out: stats.dropped_rows,
        understood: DetectedFormat { header, label, remarks, ..DetectedFormat::default() },
        ..notes
    };
    Ok(LoadedData { data, notes, schema, file_count: 0 })
}

/// Maps the categories and labels of the local splits to those of the whole table. Returns the local rows, the counts
/// and labels of the whole table, and on rank 0 the values of its one-hot features.
fn merge_splits(
    parsed: Vec<ParsedSplit>,
    splits: &Assignment,
    plan: &Plan,
    reader: Reader,
    source: &str,
) -> Result<(Vec<RowBuilder>, ParseStats, LabelSet, Entries)> {
    let (mut builders, encoders, mut split_stats): (Vec<_>, Vec<_>, Vec<_>) =
        parsed.into_iter().map(|split| (split.rows, split.categories, split.stats)).collect();
    let resolved = categories::resolve(encoders, splits, plan, reader, source)?;
    builders.iter_mut().for_each(|rows| rows.ensure_columns(resolved.width));
    builders.iter_mut().zip(resolved.features).for_each(|(rows, features)| rows.map_one_hot(features));
    split_stats
        .iter_mut()
        .zip(resolved.unseen)
        .for_each(|(stats, unseen)| stats.unusable_values.extend(unseen));
    let (split_stats, mut labels) = (splits.all_gather(split_stats)?, LabelSet::default());
    let positions = |stats: &ParseStats| stats.labels.iter().map(|label| labels.position(label)).collect();
    let positions: Vec<Vec<u32>> = split_stats.iter().map(positions).collect();
    builders.iter_mut().zip(splits.local()).for_each(|(rows, split)| rows.map_labels(&positions[split]));
    Ok((
        builders,
        split_stats.into_iter().fold(ParseStats::default(), ParseStats::append),
        labels,
        resolved.values,
    ))
}

/// Returns the mean of each of the numeric `columns` over the `rows` of all splits, ignoring missing values.
fn means(builders: &[RowBuilder], splits: &Assignment, columns: usize, rows: u64) -> Result<Vec<f32>> {
    let (sums, missing) = splits.fold((vec![0.0; columns], vec![0; columns]), |local, (sums, missing)| {
        builders[local].add_column_sums(sums, missing)
    })?;
    Ok(sums
        .into_iter()
        .zip(missing)
        .map(|(sum, missing)| (sum / rows.saturating_sub(missing).max(1) as f64) as f32)
        .collect())
}

/// Returns the warnings and notes about the parsed rows.
fn remarks(plan: &mut Plan, stats: &ParseStats, values: &Entries, reader: Reader) -> Vec<String> {
    let mut remarks = std::mem::take(&mut plan.remarks);
    remarks.extend(stats.row_warnings(plan, reader.options.missing));
    let mut values_to_compare = vec![Vec::new(); plan.names.categories.len()];
    for (index, column) in values.columns().iter().enumerate() {
        if values_to_compare[*column as usize].len() < MAX_COMPARED_CATEGORIES {
            values_to_compare[*column as usize].push(values.value(index));
        }
    }
    let mut equivalent = find_equivalent(values.iter().filter(|(_, value)| has_variants(value)), normalize);
    for (index, (Category { column, .. }, values)) in
        plan.names.categories.iter().zip(values_to_compare).enumerate()
    {
        remarks.extend(similar_categories_warning(
            column,
            find_similar(values.into_iter()).or(equivalent.remove(&index)),
        ));
    }
    let variances = std::mem::take(&mut plan.variances);
    remarks.extend(scale_check::warning(variances, reader.options.units, stats.rows as f64));
    remarks.extend(stats.value_warnings(plan));
    remarks
}

pub(super) fn similar_categories_warning(column: &str, values: Option<[&str; 2]>) -> Option<String> {
    values.map(|[one, other]| format!("column {column:?}: {one:?} and {other:?} are separate categories"))
}

fn schema(plan: &Plan, layout: &Layout, reader: Reader) -> Schema {
    let formats = plan.column_names.iter().zip(&plan.formats);
    let marks = formats
        .clone()
        .filter_map(|(column_name, format)| Some((column_name.clone(), format.decimal_comma?)));
    let formats = formats.filter(|(_, format)| !format.unit.is_empty());
    Schema {
        has_subheader: !layout.subheader.is_empty(),
        subheader: layout.subheader.clone(),
        header: Some(!layout.dialect.names.is_empty()),
        // Typed columns are formatted with decimal points, which says nothing about the user's
        // files, so only a decimal comma is stored.
        decimal_comma: plan.decimal_comma.filter(|comma| *comma || !reader.is_dataframe),
        column_decimal_comma: marks.collect(),
        columns: plan.column_names.clone(),
        units: formats.map(|(column_name, format)| (column_name.clone(), format.unit.clone())).collect(),
        time_units: plan.time_units.clone(),
        ..Schema::default()
    }
}
