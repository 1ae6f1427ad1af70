//! Detection of the header, number format and columns of a ratings file. New data may have too few rows for
//! detection, so the training schema resolves any ambiguity.

use super::columns::{
    ABSENT, ColumnPositions, ITEM, RATING, ROLES, USER, assign_roles_by_name, column_names, detect_columns,
    is_identifier, requested_columns,
};
use crate::collective::Group;
use crate::column_lookup;
use crate::csv::numbers::DecimalEvidence;
use crate::input::Input;
use crate::multi_file::include_leading_rows;
use crate::options::NO_COLUMN;
use crate::reader::{Purpose, Reader};
use crate::{Names, ReadOptions, Schema};
use dunlin_error::{Error, Result};
use dunlin_text::{AmbiguousDialect, Decimals, Dialect, Hints, Row, Separator, parse_number, rows, sniff};

/// The number of rows that the layout is inferred from.
const SAMPLE_ROWS: usize = 200;

pub(super) struct Layout {
    pub(super) dialect: Dialect,
    pub(super) columns: ColumnPositions,
    /// The hints for detecting the dialect of the remaining files of a dataset.
    pub(super) hints: Hints,
    pub(super) schema: Schema,
    pub(super) warning: Option<String>,
}

impl Layout {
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
        include_leading_rows(head, &mut dialect, reader);
        let sample: Vec<Row> =
            rows(head, &dialect).take(SAMPLE_ROWS).map_while(std::result::Result::ok).collect();
        Layout::from_sample(input.name(), dialect, &sample, hints, (reader, group))
    }

    /// Chooses the columns and the number format of a table that starts with the rows in `sample`.
    pub(super) fn from_sample(
        file: &str,
        mut dialect: Dialect,
        sample: &[Row],
        hints: Hints,
        (reader, group): (Reader, Group),
    ) -> Result<Layout> {
        let empty = Schema::default();
        let training_schema = reader.schema.unwrap_or(&empty);
        let training_decimals =
            training_decimal_comma(reader).filter(|_| reader.options.decimal_comma.is_none());
        let mut columns = find_columns(file, &dialect, sample, (reader, group), training_schema)?;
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
        sample
            .iter()
            .filter_map(|row| row.fields.get(columns.by_role[RATING]))
            .for_each(|field| evidence.add(field));
        if dialect.separator == Separator::Byte(b';')
            && dialect.decimals == Decimals::Plain
            && training_decimals.is_none()
        {
            warning = warning.or_else(|| evidence.thousands_warning());
        }
        if let Some(training_schema) = training_decimals {
            dialect.decimals = decimals(evidence.is_decimal_comma().unwrap_or(training_schema));
        }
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
        Ok(Layout { dialect, columns, hints, schema, warning })
    }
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
    let is_new = |(position, name): &(usize, &String)| {
        !name.is_empty() && !columns.by_role.contains(position) && !training_schema.columns.contains(name)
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

/// Returns the positions of the user, the item and the rating in the training file.
fn training_positions(training_schema: &Schema) -> [Option<usize>; 3] {
    [USER, ITEM, RATING].map(|role| {
        training_schema.roles.iter().find(|(name, _)| name == ROLES[role]).map(|(_, position)| *position)
    })
}

/// Returns the positions in `names` of the training file's user, item and rating columns.
fn find_training_columns(names: &[String], training_schema: &Schema) -> [Option<usize>; 3] {
    training_positions(training_schema).map(|position| {
        let position = position?;
        let is_name = |name: &&String| training_schema.header == Some(true) || **name != position.to_string();
        let training_name = training_schema.columns.get(position).filter(is_name)?;
        column_lookup::by_name(names, training_name)
    })
}

/// Returns how many of `users` and `items` occur in the training data, whose IDs only rank 0 has.
fn count_known((reader, group): (Reader, Group), [users, items]: [Vec<&str>; 2]) -> Result<usize> {
    let count =
        |names: &Names| names.find_rows(users).into_iter().chain(names.find_columns(items)).flatten().count();
    group.compute_on(0, || Ok(reader.training_names().or(reader.parent).map_or(0, count)))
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

/// Finds the user, item and rating columns. They are those of the training file if this file has them and the
/// options name no others. Otherwise they are detected as for a training file.
fn find_columns(
    file: &str,
    dialect: &Dialect,
    sample: &[Row],
    (reader, group): (Reader, Group),
    training_schema: &Schema,
) -> Result<ColumnPositions> {
    let options = reader.options;
    let may_lack_rating = !reader.is_training() || options.is_implicit_feedback();
    let infer = |roles: &[&str]| {
        let columns =
            options.columns.iter().filter(|(role, _)| roles.contains(&role.as_str())).cloned().collect();
        detect_columns(file, dialect, sample, &ReadOptions { columns, ..options.clone() }, may_lack_rating)
    };
    let mut inferred = detect_columns(file, dialect, sample, options, may_lack_rating);
    if reader.purpose == Purpose::Prediction {
        inferred = inferred.or_else(|error| infer(&ROLES[..2]).map_err(|_| error));
    }
    let positions @ [Some(user), Some(item), rating] = training_positions(training_schema) else {
        return inferred;
    };
    let matches_training = |requested: [Option<usize>; 4]| {
        requested.iter().zip(positions).all(|(requested, position)| {
            requested.is_none_or(|requested| requested == position.unwrap_or(ABSENT))
        })
    };
    if !requested_columns(file, &training_schema.columns, options).is_ok_and(matches_training) {
        return inferred;
    }
    // A new model stores the options that it inherits, so they must fit its own header.
    if reader.parent.is_some() && !dialect.names.is_empty() {
        requested_columns(file, &dialect.names, options)?;
    }
    // The options describe the training file, whose column names this file may lack. `rating=none` fits any file.
    let kept_roles = if rating.is_none() { &ROLES[RATING..=RATING] } else { &[] };
    let inferred = inferred.or_else(|error| infer(kept_roles).map_err(|_| error));
    let in_training = find_training_columns(&dialect.names, training_schema);
    let conventional = assign_roles_by_name(&dialect.names, [None; 4]);
    // A header that identifies neither ID says no more about their order than none. A new model stores its own names.
    let names_ids = in_training[..=ITEM].iter().chain(&conventional[..=ITEM]).any(Option::is_some);
    let uses_header = !dialect.names.is_empty() && (names_ids || reader.parent.is_some());
    let by_role = match (in_training, rating) {
        ([Some(user), Some(item), named_rating], _) => {
            let renamed = || {
                rating.and(assign_roles_by_name(&dialect.names, [Some(user), Some(item), None, None])[RATING])
            };
            [user, item, named_rating.or_else(renamed).unwrap_or(ABSENT)]
        }
        _ if uses_header => {
            check_inherited_positions(file, &dialect.names, conventional, options, &inferred)?;
            return inferred;
        }
        _ if dialect.width == training_schema.columns.len() => [user, item, rating.unwrap_or(ABSENT)],
        (_, Some(rating))
            if dialect.width + 1 == training_schema.columns.len()
                && reader.purpose == Purpose::Prediction =>
        {
            [user - usize::from(user > rating), item - usize::from(item > rating), ABSENT]
        }
        _ => return inferred,
    };
    let column = |position: usize| {
        sample.iter().filter_map(|row| row.fields.get(position)).map(String::as_str).collect()
    };
    let known_id_count =
        |by_role: [usize; 3]| count_known((reader, group), [column(by_role[USER]), column(by_role[ITEM])]);
    let has_only_text = |fields: Vec<&str>| {
        !fields.is_empty() && fields.iter().all(|field| parse_number(field, dialect.decimals).is_none())
    };
    // A file without a header may use the standard column order instead of that of the training file. The
    // order under which more of its IDs are known wins.
    let prefers_inferred = match &inferred {
        Ok(other) if other.by_role == by_role => true,
        // Training data may add counts that the parent's lacked.
        Ok(other) if uses_header => {
            reader.parent.is_some() && by_role == [other.by_role[USER], other.by_role[ITEM], ABSENT]
        }
        Ok(_) if reader.parent.is_some() && has_only_text(column(by_role[RATING])) => true,
        Ok(other) => {
            let [standard, as_in_training] = [known_id_count(other.by_role)?, known_id_count(by_role)?];
            // Training data has new IDs, so only an order without any known one can be ruled out.
            if reader.parent.is_some() && (standard == 0) == (as_in_training == 0) {
                return Err(ambiguous_order_error(file, by_role, other.by_role));
            }
            standard > as_in_training
        }
        Err(_) => false,
    };
    if prefers_inferred || (by_role[RATING] == ABSENT && !may_lack_rating) {
        return inferred;
    }
    let rating = dialect.names.get(by_role[RATING]).cloned().unwrap_or_default();
    Ok(ColumnPositions { by_role, width: dialect.width..=dialect.width, rating, remark: None })
}

/// Checks that no position in `options`, which describe the training file, has selected a column that has the
/// `conventional` name of another role.
fn check_inherited_positions(
    file: &str,
    names: &[String],
    conventional: [Option<usize>; 4],
    options: &ReadOptions,
    inferred: &Result<ColumnPositions>,
) -> Result<()> {
    let Ok(ColumnPositions { by_role, .. }) = inferred else { return Ok(()) };
    for (role, position) in by_role.iter().enumerate() {
        let is_positional = options
            .rating_columns()
            .any(|(name, value)| name == ROLES[role] && value.parse() == Ok(*position));
        let named_role = conventional.iter().position(|named| *named == Some(*position));
        if let Some(other) =
            named_role.filter(|other| is_positional && *other != role && conventional[role].is_some())
        {
            return Err(Error::Usage(format!(
                "{file}: the training data has the {} in column {position}, but here that is {:?}, which looks like the {}; \
                 name the columns with --columns user=NAME,item=NAME",
                ROLES[role], names[*position], ROLES[other]
            )));
        }
    }
    Ok(())
}

fn ambiguous_order_error(file: &str, parent: [usize; 3], standard: [usize; 3]) -> Error {
    let [parent, standard] = [parent, standard].map(|positions| {
        let [user, item, rating] = positions
            .map(|position| if position == ABSENT { NO_COLUMN.into() } else { position.to_string() });
        format!("user={user},item={item},rating={rating}")
    });
    Error::Usage(format!(
        "{file}: the order of the columns is unclear; add a header, or use --columns {parent} for the parent's order or \
         --columns {standard} for the standard one"
    ))
}
