//! Detection of the header, number format and columns of a ratings file. New data may have too few rows for
//! detection, so the training schema resolves any ambiguity.

use super::columns::{
    ABSENT, ColumnPositions, RATING, ROLES, TIME, assign_roles_by_name, column_names, is_identifier,
    requested_columns,
};
use super::matching::{NewFile, count_known, find_training_columns, training_positions};
use crate::Schema;
use crate::collective::Group;
use crate::column_lookup::by_name_or_position;
use crate::csv::numbers::{DecimalEvidence, MarkCheck};
use crate::input::Input;
use crate::multi_file::{find_repeated_header, include_leading_rows};
use crate::reader::{Purpose, Reader};
use dunlin_error::{Error, Result};
use dunlin_text::{AmbiguousDialect, Decimals, Dialect, Hints, Row, rows, sniff};

/// The number of rows that the layout is inferred from.
const SAMPLE_ROWS: usize = 200;

pub(super) struct Layout {
    pub(super) dialect: Dialect,
    pub(super) columns: ColumnPositions,
    /// The check of the ratings' decimal marks, unless `--decimal` has settled them.
    pub(super) mark_check: Option<MarkCheck>,
    /// The hints for detecting the dialect of the remaining files of a dataset.
    pub(super) hints: Hints,
    pub(super) schema: Schema,
    pub(super) warnings: Vec<String>,
    pub(super) may_have_swapped_ids: bool,
}

impl Layout {
    /// Returns whether the column names cannot be a pair of unknown IDs that was mistaken for a header.
    pub(super) fn has_certain_header(&self, reader: Reader) -> bool {
        let names = &self.dialect.names;
        reader.is_dataframe
            || reader.options.header == Some(true)
            || names.iter().any(|name| super::is_user_name(name))
            || reader.schema.is_some_and(|schema| super::find_training_user(names, schema).is_some())
    }

    /// Detects the layout from `head`, the first lines of `input`. All ranks must call this.
    pub(super) fn detect(input: &Input, head: &str, reader: Reader, group: Group) -> Result<Layout> {
        let empty = Schema::default();
        let training_schema = reader.schema.unwrap_or(&empty);
        let mut hints = reader.options.hints(true);
        let training_decimals = training_decimal_comma(reader).filter(|_| hints.decimals.is_none());
        let mut dialect = detect_dialect(head, hints, (reader, group), training_schema)?;
        if dialect.is_err() {
            hints.decimals = hints.decimals.or(training_decimals.map(decimals));
            dialect = detect_dialect(head, hints, (reader, group), training_schema)?;
        }
        let mut dialect = dialect.map_err(|ambiguity| input.file_error(ambiguity))?;
        let warning = find_repeated_header(head, &mut dialect, reader, |head| {
            detect_dialect(head, hints, (reader, group), training_schema).map(|retried| retried.ok())
        })?;
        include_leading_rows(head, &mut dialect, reader);
        let sample: Vec<Row> =
            rows(head, &dialect).take(SAMPLE_ROWS).map_while(std::result::Result::ok).collect();
        let mut layout = Layout::from_sample(input.name(), dialect, (&sample, &[]), hints, (reader, group))?;
        layout.warnings.extend(warning);
        Ok(layout)
    }

    /// Chooses the columns and the number format of a table that starts with the rows in `sample`. For `moved`, see
    /// [`NewFile::moved`].
    pub(super) fn from_sample(
        file: &str,
        mut dialect: Dialect,
        (sample, moved): (&[Row], &[usize]),
        hints: Hints,
        (reader, group): (Reader, Group),
    ) -> Result<Layout> {
        let empty = Schema::default();
        let training_schema = reader.schema.unwrap_or(&empty);
        let training_decimals =
            training_decimal_comma(reader).filter(|_| reader.options.decimal_comma.is_none());
        let new_file = NewFile { file, dialect: &dialect, sample, moved, reader, group, training_schema };
        let mut columns = new_file.find_columns()?;
        check_table_options(&dialect, &columns, reader)?;
        let may_have_swapped_ids = new_file.may_have_swapped_ids(columns.by_role);
        let mut warning = None;
        if is_rating_guessed(&dialect, &columns, reader, training_schema) {
            let name = &columns.rating;
            if reader.options.is_implicit_feedback() && is_identifier(name) && !reader.legacy_rules {
                (columns.by_role[RATING], columns.remark) = (ABSENT, None);
            } else if reader.purpose != Purpose::Prediction {
                warning = Some(format!(
                    "column {name:?} is used as the rating because it is the only other numeric column"
                ));
            }
        }
        warning = warning.or_else(|| missing_counts_warning(&dialect, &columns, reader, training_schema));
        let mut evidence = DecimalEvidence::default();
        let ratings =
            sample.iter().filter_map(|row| row.fields.get(columns.by_role[RATING])).map(String::as_str);
        ratings.clone().for_each(|field| evidence.add(field));
        if let Some(training_schema) = training_decimals {
            dialect.decimals = decimals(evidence.is_decimal_comma().unwrap_or(training_schema));
        }
        let mark_check = (reader.options.decimal_comma.is_none() && !reader.legacy_rules)
            .then(|| MarkCheck::new(dialect.decimals, ratings));
        let mut schema = Schema {
            header: Some(!dialect.names.is_empty()),
            decimal_comma: match dialect.decimals {
                Decimals::Plain => evidence.is_decimal_comma(),
                decimals => Some(decimals == Decimals::Comma),
            },
            columns: column_names(&dialect),
            roles: ROLES
                .map(String::from)
                .into_iter()
                .zip(columns.by_role)
                .filter(|(_, position)| *position != ABSENT)
                .collect(),
            ..Schema::default()
        };
        if let Some(parent) = reader.parent_schema().filter(|_| dialect.names.is_empty()) {
            inherit_column_names(&mut schema, parent);
        }
        Ok(Layout {
            dialect,
            columns,
            mark_check,
            hints,
            schema,
            warnings: Vec::from_iter(warning),
            may_have_swapped_ids,
        })
    }
}

/// Rejects an evaluation with `--weight`, or with a `--label` that is not the rating. It would ignore them.
fn check_table_options(dialect: &Dialect, columns: &ColumnPositions, reader: Reader) -> Result<()> {
    let names = column_names(dialect);
    let is_rating =
        |name: &String| by_name_or_position(&names, names.len(), name) == Some(columns.by_role[RATING]);
    let problem = match (&reader.options.label, &reader.options.weight) {
        _ if reader.purpose != Purpose::Evaluation => return Ok(()),
        (Some(label), _) if !is_rating(label) => {
            format!("--label does not apply to ratings; use --columns rating={label}")
        }
        (_, Some(_)) => "--weight does not apply to ratings; remove it".into(),
        _ => return Ok(()),
    };
    Err(Error::Usage(problem))
}

/// Names the columns of a file without a header after the parent's with the same roles. Inherited options use these names.
fn inherit_column_names(schema: &mut Schema, parent: &Schema) {
    if (&schema.roles, schema.columns.len()) == (&parent.roles, parent.columns.len()) {
        return schema.columns.clone_from(&parent.columns);
    }
    let positions = training_positions(schema).into_iter().zip(training_positions(parent));
    for (own, inherited) in positions.filter_map(|(own, inherited)| own.zip(inherited)) {
        let name = parent.columns.get(inherited).filter(|name| **name != inherited.to_string());
        if let Some((column, name)) = schema.columns.get_mut(own).zip(name) {
            column.clone_from(name);
        }
    }
}

/// Returns whether the user and item columns were identified by name, but the rating column only by
/// elimination.
fn is_rating_guessed(
    dialect: &Dialect,
    columns: &ColumnPositions,
    reader: Reader,
    training_schema: &Schema,
) -> bool {
    let named = requested_columns("", &dialect.names, reader.options)
        .map(|requested| assign_roles_by_name(&dialect.names, requested));
    columns.by_role[RATING] != ABSENT
        && matches!(named, Ok([Some(_), Some(_), None, _]))
        && find_training_columns(&dialect.names, training_schema)[RATING].is_none()
}

/// Returns a warning if the file lacks the training file's counts, but has a new column that may hold them.
fn missing_counts_warning(
    dialect: &Dialect,
    columns: &ColumnPositions,
    reader: Reader,
    training_schema: &Schema,
) -> Option<String> {
    let expected = training_schema.columns.get(training_positions(training_schema)[RATING]?)?;
    let time = assign_roles_by_name(&dialect.names, [None; 4])[TIME];
    let is_new = |(position, name): &(usize, &String)| {
        !name.is_empty()
            && time != Some(*position)
            && !columns.by_role.contains(position)
            && !training_schema.columns.contains(name)
    };
    let (_, candidate) = dialect.names.iter().enumerate().find(is_new)?;
    let lacks_counts = columns.by_role[RATING] == ABSENT
        && reader.options.is_implicit_feedback()
        && !reader.options.ignores_ratings();
    (lacks_counts && reader.purpose != Purpose::Prediction).then(|| {
        format!("there is no column {expected:?}, so each row counts once; if {candidate:?} has the counts, name it in --columns")
    })
}

fn training_decimal_comma(reader: Reader) -> Option<bool> {
    reader.number_schema()?.decimal_comma
}

fn decimals(is_comma: bool) -> Decimals {
    if is_comma { Decimals::Comma } else { Decimals::Point }
}

/// Detects the dialect. If all fields are text, only the training data can distinguish a header from a first
/// row.
fn detect_dialect(
    head: &str,
    hints: Hints,
    (reader, group): (Reader, Group),
    training_schema: &Schema,
) -> Result<std::result::Result<Dialect, AmbiguousDialect>> {
    let detected = sniff(head, &hints);
    if hints.header.is_some() || (reader.is_training() && training_schema.roles.is_empty()) {
        return Ok(detected);
    }
    let with_header = match sniff(head, &Hints { header: Some(true), ..hints }) {
        Ok(dialect) => dialect,
        ambiguous => return Ok(ambiguous),
    };
    let first = &with_header.names;
    if let [Some(_), Some(_), _] = find_training_columns(first, training_schema) {
        return Ok(Ok(with_header));
    }
    if detected.as_ref().is_ok_and(|dialect| dialect.names.is_empty()) {
        return Ok(detected);
    }
    if let [Some(_), Some(_), ..] = assign_roles_by_name(first, [None; 4]) {
        return Ok(Ok(with_header));
    }
    let fields = || first.iter().map(String::as_str).collect();
    let is_row = (training_schema.header == Some(false) && first.len() == 2)
        || count_known((reader, group), [fields(), fields()])? > 0;
    Ok(if is_row { sniff(head, &Hints { header: Some(false), ..hints }) } else { detected })
}
