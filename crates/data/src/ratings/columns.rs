//! Detection of the user, item and rating columns of a table.

use crate::ReadOptions;
use crate::column_lookup;
use crate::messages::unknown_name_error;
use crate::options::NO_COLUMN;
use dunlin_error::{Error, Result};
use dunlin_text::{Decimals, Dialect, LABEL_NAMES, Row, is_missing, parse_number};
use std::ops::RangeInclusive;

/// The role names that `--columns` accepts. The time column is recognized but not used.
pub(super) const ROLES: [&str; 4] = ["user", "item", "rating", "time"];
/// The indices of the roles in [`ROLES`] and in other arrays that have one element per role.
pub(super) const USER: usize = 0;
pub(super) const ITEM: usize = 1;
pub(super) const RATING: usize = 2;
pub(super) const TIME: usize = 3;

/// The conventional column names of each role, normalized, in order of precedence.
const KNOWN_NAMES: [&[&str]; 4] = [
    &[
        "userid",
        "user",
        "uid",
        "customerid",
        "customer",
        "reviewerid",
        "reviewer",
        "memberid",
        "member",
        "personid",
        "person",
        "visitorid",
        "visitor",
        "readerid",
        "reader",
        "raterid",
        "rater",
        "listenerid",
        "listener",
        "playerid",
        "player",
        "profileid",
        "accountid",
        "account",
        "clientid",
        "client",
        "username",
        "customername",
        "reviewername",
        "profilename",
        "users",
        "u",
    ],
    &[
        "itemid",
        "item",
        "movieid",
        "movie",
        "filmid",
        "film",
        "bookid",
        "book",
        "isbn",
        "productid",
        "product",
        "asin",
        "parentasin",
        "songid",
        "song",
        "trackid",
        "track",
        "artistid",
        "artist",
        "albumid",
        "album",
        "animeid",
        "anime",
        "gameid",
        "game",
        "jokeid",
        "joke",
        "recipeid",
        "recipe",
        "beerid",
        "beer",
        "businessid",
        "business",
        "restaurantid",
        "restaurant",
        "placeid",
        "place",
        "venueid",
        "venue",
        "hotelid",
        "hotel",
        "courseid",
        "course",
        "articleid",
        "article",
        "videoid",
        "video",
        "appid",
        "app",
        "sku",
        "iid",
        "items",
        "title",
        "i",
    ],
    &[
        "rating",
        "ratings",
        "score",
        "stars",
        "star",
        "overall",
        "grade",
        "mark",
        "vote",
        "value",
        "points",
        "preference",
        "playcount",
        "plays",
        "listens",
        "count",
        "weight",
        "hours",
        "quantity",
        "r",
    ],
    &["timestamp", "time", "date", "datetime", "ts", "created", "createdat", "ratedat", "when", "day", "t"],
];

/// The sentinel position of the rating column in a table that has no ratings.
pub(super) const ABSENT: usize = usize::MAX;

/// The positions of the user, item and rating columns.
#[derive(Clone, Debug)]
pub(super) struct ColumnPositions {
    /// The positions of the user, the item and the rating, in that order.
    pub(super) by_role: [usize; 3],
    /// The allowed number of fields in a row.
    pub(super) width: RangeInclusive<usize>,
    /// The name of the rating column; empty if there is no header.
    pub(super) rating: String,
    /// A note for the user about which columns were chosen.
    pub(super) remark: Option<String>,
}

/// Converts a name to the form used in [`KNOWN_NAMES`]: lowercase letters and digits only.
fn normalize(name: &str) -> String {
    name.chars().filter(|character| character.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// Returns whether a column's name suggests an identifier, such as an order number.
pub(super) fn is_identifier(name: &str) -> bool {
    const NOUNS: [&str; 9] =
        ["", "order", "invoice", "transaction", "session", "basket", "receipt", "row", "index"];
    let normalized = normalize(name);
    let noun = ["id", "no", "nr"].iter().find_map(|suffix| normalized.strip_suffix(suffix));
    let noun = noun.or(normalized.strip_suffix("number").filter(|noun| !noun.is_empty()));
    (!normalized.is_empty() && NOUNS.contains(&noun.unwrap_or(&normalized)))
        || ["_id", " id", "Id", "_ID"].iter().any(|suffix| name.ends_with(suffix))
}

/// Assigns columns by name to the roles that are still unassigned in `assigned`.
pub(super) fn assign_roles_by_name(names: &[String], mut assigned: [Option<usize>; 4]) -> [Option<usize>; 4] {
    let names: Vec<String> = names.iter().map(|name| normalize(name)).collect();
    for role in [TIME, RATING, USER, ITEM] {
        let is_unassigned = |position: &usize| !assigned.contains(&Some(*position));
        let find = |matches: &dyn Fn(&str) -> bool| {
            (0..names.len()).filter(is_unassigned).find(|position| matches(names[*position].as_str()))
        };
        let by_known_name =
            || KNOWN_NAMES[role].iter().find_map(|candidate| find(&|name| name == *candidate));
        let by_affix = || match role {
            USER => find(&|name| name.starts_with("user") && name.ends_with("id")),
            RATING => find(&|name| ["rating", "score", "stars"].iter().any(|end| name.ends_with(end))),
            TIME => find(&|name| ["time", "date", "timestamp"].iter().any(|end| name.ends_with(end))),
            _ => None,
        };
        assigned[role] = assigned[role].or_else(by_known_name).or_else(by_affix);
    }
    assigned
}

/// Returns whether `name` is a conventional name for the column of users.
pub(crate) fn is_user_name(name: &str) -> bool {
    assign_roles_by_name(&[name.into()], [None; 4])[USER].is_some()
}

/// The strength of the evidence that a file contains ratings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum RatingsEvidence {
    /// The column names or the Netflix Prize layout identify it as ratings.
    Strong,
    /// It has three or four columns, and the third is numeric.
    Weak,
    /// It does not look like ratings.
    Absent,
}

/// Classifies a table by its header and first rows.
pub(super) fn classify(dialect: &Dialect, rows: &[Row]) -> RatingsEvidence {
    let width = dialect.width.max(dialect.names.len());
    let is_number = |row: &Row, position: usize| {
        row.fields.get(position).is_some_and(|field| parse_number(field, dialect.decimals).is_some())
    };
    let has_numbers = |position: usize| rows.iter().any(|row| is_number(row, position));
    let names = || dialect.names.iter().map(|name| name.to_lowercase());
    if width < 3 || names().any(|name| LABEL_NAMES.contains(&name.as_str())) {
        return RatingsEvidence::Absent;
    }
    let [user, item, rating, _] = assign_roles_by_name(&dialect.names, [None; 4]);
    let named_roles = [user, item, rating].iter().flatten().count();
    let has_keyword = width <= 4 && names().any(|name| name.contains("user") || name.contains("rating"));
    if (named_roles == 3 || named_roles == 2 && width <= 4 || has_keyword) && rating.is_none_or(has_numbers) {
        return RatingsEvidence::Strong;
    }
    if width <= 4 && has_numbers(2) { RatingsEvidence::Weak } else { RatingsEvidence::Absent }
}

/// Returns the positions of the user, the item and the rating if `options` or the column names identify all
/// three.
pub(crate) fn find_named_columns(names: &[String], options: &ReadOptions) -> Option<[usize; 3]> {
    let requested = requested_columns("", names, options).ok()?;
    let [user, item, rating, _] = assign_roles_by_name(names, requested);
    Some([user?, item?, rating?])
}

/// Returns the name of each column, or its position if it has none.
pub(super) fn column_names(dialect: &Dialect) -> Vec<String> {
    let column_name = |position: usize| match dialect.names.get(position) {
        Some(name) if !name.is_empty() => name.clone(),
        _ => position.to_string(),
    };
    (0..dialect.width.max(dialect.names.len())).map(column_name).collect()
}

/// Finds the user, item and rating columns: by `options`, else by name, else by order. `may_lack_rating`
/// makes the rating optional, as it is for pairs to predict and for implicit feedback. The positions of the `moved`
/// columns do not determine their roles.
///
/// # Errors
/// Returns [`Error::Usage`] if an option names an unknown column or role, and [`Error::Data`] if the columns
/// are ambiguous.
pub(super) fn detect_columns(
    file: &str,
    dialect: &Dialect,
    (rows, moved): (&[Row], &[usize]),
    options: &ReadOptions,
    may_lack_rating: bool,
) -> Result<ColumnPositions> {
    let column_names = column_names(dialect);
    let width = column_names.len();
    let requested = requested_columns(file, &column_names, options)?;
    let ambiguous = |reason: &str| {
        let names = column_names.iter().take(20).cloned().collect::<Vec<_>>().join(", ");
        let line =
            dialect.first_line.saturating_sub(usize::from(!dialect.names.is_empty())).clamp(1, 1 << 20);
        Error::Data(format!(
            "{file}:{line}: {reason} (columns: {names}); use --columns user=NAME,item=NAME,rating=NAME, \
             with names or zero-based positions"
        ))
    };
    if dialect.names.is_empty() {
        let (has_timestamps, is_default_triple) =
            (looks_like_timestamps(rows, 2, dialect), requested == [None; 4] && width == 3);
        if options.is_implicit_feedback() && has_timestamps && is_default_triple {
            let (rating, remark) = (String::new(), None);
            return Ok(ColumnPositions { by_role: [0, 1, ABSENT], width: 3..=3, rating, remark });
        }
        return assign_roles_by_order(dialect, rows, (requested, width), may_lack_rating).map_err(ambiguous);
    }
    let mut positions = assign_roles_by_name(&dialect.names, requested);
    if let Some(row) = rows.first().filter(|row| positions[..=ITEM].contains(&None) && is_header(row)) {
        return Err(Error::Data(format!(
            "{file}:{}: this row looks like the header; remove the rows above it, or use --columns \
             user=NAME,item=NAME if it is data",
            row.line
        )));
    }
    let is_unnamed = |position: usize| {
        dialect.names[position].is_empty() || dialect.names[position].starts_with("Unnamed: ")
    };
    let is_unassigned = |position: &usize| !positions.contains(&Some(*position)) && !is_unnamed(*position);
    let mut free_positions: Vec<usize> = (0..dialect.names.len()).filter(is_unassigned).collect();
    let mut unassigned: Vec<usize> = (0..3).filter(|role| positions[*role].is_none()).collect();
    if unassigned == [RATING] {
        // Only a numeric column can be the rating.
        free_positions.retain(|position| {
            rows.iter().any(|row| {
                row.fields.get(*position).is_some_and(|field| parse_number(field, dialect.decimals).is_some())
            })
        });
    }
    // For implicit feedback, if several numeric columns remain and none is named like a count, none is used.
    let is_absent = free_positions.is_empty() || options.is_implicit_feedback() && free_positions.len() > 1;
    if unassigned == [RATING] && is_absent && may_lack_rating {
        positions[RATING] = Some(ABSENT);
        unassigned.clear();
    }
    // An unnamed column between the two others is not an index, and may be the item.
    let is_pair = matches!(free_positions[..], [user, item] if !(user..item).any(is_unnamed));
    if may_lack_rating && unassigned.len() == 3 && is_pair {
        positions[RATING] = Some(ABSENT); // the user and the item, in that order
        unassigned.pop();
    }
    // Unrecognized names, for example in another language, fall back to the order of a file without a header.
    let by_order =
        free_positions.len() == unassigned.len() || unassigned.len() == 3 && free_positions.len() == 4;
    if !unassigned.is_empty() && !by_order {
        let roles: Vec<&str> = unassigned.iter().map(|role| ROLES[*role]).collect();
        let hint = if unassigned == [RATING] { super::NO_RATINGS_HINT } else { "" };
        return Err(ambiguous(&format!("cannot find a column for the {}{hint}", roles.join(" or the "))));
    }
    let moved_index =
        free_positions.iter().position(|position| unassigned.len() > 1 && moved.contains(position));
    let doubt = moved_index.map(|index| {
        let name = &column_names[free_positions[index]];
        format!("the order of the columns may not show their roles, because {name:?} is an index or a directory key")
    });
    if let Some(doubt) = doubt.as_ref().filter(|_| moved_index < Some(unassigned.len())) {
        return Err(ambiguous(doubt));
    }
    unassigned.iter().zip(free_positions).for_each(|(role, position)| positions[*role] = Some(position));
    if requested[RATING].is_none()
        && positions[RATING].is_some_and(|position| looks_like_timestamps(rows, position, dialect))
    {
        return Err(ambiguous("the presumed rating column looks like timestamps"));
    }
    let by_role = [USER, ITEM, RATING].map(|role| positions[role].unwrap_or(role));
    let [user, item, rating] =
        by_role.map(|position| column_names.get(position).cloned().unwrap_or_default());
    let doubt = doubt.map_or(String::new(), |doubt| format!("; {doubt}; confirm them with --columns"));
    let remark = (by_role[RATING] != ABSENT)
        .then(|| format!("user, item and rating: columns {user:?}, {item:?} and {rating:?}{doubt}"));
    Ok(ColumnPositions { by_role, width: dialect.width..=dialect.width, rating, remark })
}

/// Returns whether `row` has no numbers, and conventional names for the user and the item. Single letters may be IDs.
fn is_header(row: &Row) -> bool {
    let [user, item, ..] = assign_roles_by_name(&row.fields, [None; 4]);
    [user, item].iter().all(|position| position.is_some_and(|position| row.fields[position].len() > 1))
        && row.fields.iter().all(|field| parse_number(field, Decimals::Plain).is_none())
}

/// Finds the columns of a table without a header. Roles that are not in `requested` take the remaining
/// columns in order. The error describes the ambiguity.
fn assign_roles_by_order(
    dialect: &Dialect,
    rows: &[Row],
    (requested, width): ([Option<usize>; 4], usize),
    may_lack_rating: bool,
) -> std::result::Result<ColumnPositions, &'static str> {
    let (rating, remark) = (String::new(), None);
    if may_lack_rating && width == 2 && requested[RATING].is_none() {
        let user = requested[USER].or(requested[ITEM].map(|item| 1 - item)).unwrap_or(0);
        return Ok(ColumnPositions { by_role: [user, 1 - user, ABSENT], width: 2..=2, rating, remark });
    }
    let mut positions = requested;
    let mut free_positions = (0..width.max(3)).filter(|column| !requested.contains(&Some(*column)));
    positions[..3]
        .iter_mut()
        .filter(|position| position.is_none())
        .for_each(|position| *position = free_positions.next());
    if requested == [None; 4]
        && looks_like_timestamps(rows, 2, dialect)
        && !looks_like_timestamps(rows, 3, dialect)
    {
        return Err("the third column should be the rating but looks like timestamps");
    }
    // Without a header, the time column is optional.
    let width = if requested == [None; 4] { 3..=4 } else { width..=width };
    Ok(ColumnPositions {
        by_role: [USER, ITEM, RATING].map(|role| positions[role].unwrap_or(role)),
        width,
        rating,
        remark,
    })
}

/// Returns the position of the column that `--columns` selects for each role.
pub(super) fn requested_columns(
    file: &str,
    column_names: &[String],
    options: &ReadOptions,
) -> Result<[Option<usize>; 4]> {
    let mut requested = [None; 4];
    for (role, name) in options.rating_columns() {
        let Some(role) = ROLES.iter().position(|candidate| candidate == role) else {
            return Err(unknown_name_error("--columns role", role, &ROLES));
        };
        let is_absent = role == RATING && options.ignores_ratings();
        let position = column_lookup::by_name_or_position(column_names, column_names.len(), name);
        let Some(position) = position.or(is_absent.then_some(ABSENT)) else {
            if role == RATING && name == NO_COLUMN {
                return Err(Error::Usage("--columns rating=none applies only to the model implicit".into()));
            }
            let names: Vec<&str> = column_names.iter().map(String::as_str).take(100).collect();
            let problem = unknown_name_error(&format!("{} column", ROLES[role]), name, &names);
            return Err(Error::Usage(format!("{file}: --columns (a name, or a position from 0): {problem}")));
        };
        if requested.contains(&Some(position)) {
            return Err(Error::Usage(format!("--columns: column {name:?} is given twice")));
        }
        requested[role] = Some(position);
    }
    Ok(requested)
}

/// Returns whether all values of a column are integer Unix timestamps, in seconds or milliseconds, from about
/// 1985 to 2100.
pub(super) fn looks_like_timestamps(rows: &[Row], position: usize, dialect: &Dialect) -> bool {
    let is_time = |value: f64| {
        value.fract() == 0.0 && ((5e8..4.2e9).contains(&value) || (5e11..4.2e12).contains(&value))
    };
    let mut fields =
        rows.iter().filter_map(|row| row.fields.get(position)).filter(|field| !is_missing(field)).peekable();
    fields.peek().is_some()
        && fields.all(|field| {
            parse_number(field, Decimals::Plain)
                .or(parse_number(field, dialect.decimals))
                .is_some_and(is_time)
        })
}
