//! Which columns of a table are the user, the item and the rating.

use crate::data::ReadOptions;
use crate::data::read::unknown;
use crate::{Error, Result};
use dunlin_text::{Decimals, Form, LABEL_NAMES, Row, is_missing, number};
use std::ops::RangeInclusive;

/// What `--columns` calls them. The time is not looked at.
pub(super) const ROLES: [&str; 4] = ["user", "item", "rating", "time"];
const TIME: usize = 3;

/// Names of columns by role, in small letters and without anything between words, the surest first.
const KNOWN: [&[&str]; 4] = [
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

/// The place of a rating in pairs of users and items that have none.
pub(super) const ABSENT: usize = usize::MAX;

/// Where in a row each of the three stands.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Places {
    /// Places of user, item and rating.
    pub(super) of: [usize; 3],
    /// How many fields a row may have.
    pub(super) width: RangeInclusive<usize>,
    /// What the column of ratings is called; empty if columns have no names.
    pub(super) rating: String,
    /// What a person would want to know of how they were found.
    pub(super) remark: Option<String>,
}

/// A name as [`KNOWN`] spells it.
fn bare(name: &str) -> String {
    name.chars().filter(|letter| letter.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// Returns whether a column's name suggests an identifier, such as an order number.
pub(super) fn is_identifier(name: &str) -> bool {
    const NOUNS: [&str; 9] =
        ["", "order", "invoice", "transaction", "session", "basket", "receipt", "row", "index"];
    let plain = bare(name);
    let noun = ["id", "no", "nr"].iter().find_map(|suffix| plain.strip_suffix(suffix));
    let noun = noun.or(plain.strip_suffix("number").filter(|noun| !noun.is_empty()));
    (!plain.is_empty() && NOUNS.contains(&noun.unwrap_or(&plain)))
        || ["_id", " id", "Id", "_ID"].iter().any(|suffix| name.ends_with(suffix))
}

/// Columns by role as their names say it, of those that `is_free`.
pub(super) fn by_names(names: &[String], mut taken: [Option<usize>; 4]) -> [Option<usize>; 4] {
    let names: Vec<String> = names.iter().map(|name| bare(name)).collect();
    for role in [TIME, 2, 0, 1] {
        let is_free = |at: &usize| !taken.contains(&Some(*at));
        let find = |matches: &dyn Fn(&str) -> bool| {
            (0..names.len()).filter(is_free).find(|at| matches(names[*at].as_str()))
        };
        let known = || KNOWN[role].iter().find_map(|known| find(&|name| name == *known));
        let like = || match role {
            0 => find(&|name| name.starts_with("user") && name.ends_with("id")),
            2 => find(&|name| ["rating", "score", "stars"].iter().any(|end| name.ends_with(end))),
            TIME => find(&|name| ["time", "date", "timestamp"].iter().any(|end| name.ends_with(end))),
            _ => None,
        };
        taken[role] = taken[role].or_else(known).or_else(like);
    }
    taken
}

/// How surely first lines are ratings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::data) enum Likeness {
    /// Names of columns, or a form that nothing else has, say so.
    Named,
    /// Three or four fields of which the third is a number.
    Plain,
    /// They are something else.
    Other,
}

/// How a table looks, by its names and first rows.
pub(super) fn likeness(form: &Form, rows: &[Row]) -> Likeness {
    let width = form.width.max(form.names.len());
    let is_number =
        |row: &Row, at: usize| row.fields.get(at).is_some_and(|field| value(field, form).is_some());
    let has_numbers = |at: usize| rows.iter().any(|row| is_number(row, at));
    let names = || form.names.iter().map(|name| name.to_lowercase());
    if width < 3 || names().any(|name| LABEL_NAMES.contains(&name.as_str())) {
        return Likeness::Other;
    }
    let [user, item, rating, _] = by_names(&form.names, [None; 4]);
    let found = [user, item, rating].iter().flatten().count();
    let says_so = width <= 4 && names().any(|name| name.contains("user") || name.contains("rating"));
    if (found == 3 || found == 2 && width <= 4 || says_so) && rating.is_none_or(has_numbers) {
        return Likeness::Named;
    }
    if width <= 4 && has_numbers(2) { Likeness::Plain } else { Likeness::Other }
}

/// Places of user, item and rating among columns that `options` or their names make all three known of.
#[cfg(feature = "parquet")]
pub(in crate::data) fn named(names: &[String], options: &ReadOptions) -> Option<[usize; 3]> {
    let asked = asked("", names, options).ok()?;
    let [user, item, rating, _] = by_names(names, asked);
    Some([user?, item?, rating?])
}

fn value(field: &str, form: &Form) -> Option<f64> {
    number(field, form.decimals)
}

/// Returns the name of each column, or its position if it has none.
pub(super) fn titles(form: &Form) -> Vec<String> {
    let title = |at: usize| match form.names.get(at) {
        Some(name) if !name.is_empty() => name.clone(),
        _ => at.to_string(),
    };
    (0..form.width.max(form.names.len())).map(title).collect()
}

/// Finds user, item and rating: as `options` say, by the names of columns, or by their order. New pairs that ratings are to be
/// predicted for, and what users did, need none: `may_lack` it.
///
/// # Errors
/// [`Error::Usage`] for a column or role that is not there; [`Error::Data`] if names and order do not tell.
pub(super) fn places(
    file: &str,
    form: &Form,
    rows: &[Row],
    options: &ReadOptions,
    may_lack: bool,
) -> Result<Places> {
    let titles = titles(form);
    let width = titles.len();
    let asked = asked(file, &titles, options)?;
    let unclear = |why: &str| {
        let names = titles.iter().take(20).cloned().collect::<Vec<_>>().join(", ");
        let line = form.first_line.saturating_sub(usize::from(!form.names.is_empty())).clamp(1, 1 << 20);
        Error::Data(format!(
            "{file}:{line}: {why} (columns: {names}); say --columns user=NAME,item=NAME,rating=NAME, by name or \
             position from 0"
        ))
    };
    if form.names.is_empty() {
        let (has_times, more) = (looks_like_times(rows, 2, form), asked == [None; 4] && width == 3);
        if options.deeds && has_times && more {
            let (rating, remark) = (String::new(), None);
            return Ok(Places { of: [0, 1, ABSENT], width: 3..=3, rating, remark }); // the third is when
        }
        return by_order(form, rows, (asked, width), may_lack).map_err(unclear);
    }
    let mut found = by_names(&form.names, asked);
    let is_bare = |at: usize| form.names[at].is_empty() || form.names[at].starts_with("Unnamed: ");
    let is_free = |at: &usize| !found.contains(&Some(*at)) && !is_bare(*at);
    let mut free: Vec<usize> = (0..form.names.len()).filter(is_free).collect();
    let mut lacking: Vec<usize> = (0..3).filter(|role| found[*role].is_none()).collect();
    if lacking == [2] {
        // What is no number cannot be the rating.
        free.retain(|at| {
            rows.iter().any(|row| row.fields.get(*at).is_some_and(|field| value(field, form).is_some()))
        });
    }
    // Of several numbers, none that is called like it says how often somebody did something.
    let is_absent = free.is_empty() || options.deeds && free.len() > 1;
    if lacking == [2] && is_absent && may_lack {
        found[2] = Some(ABSENT);
        lacking.clear();
    }
    if may_lack && lacking.len() == 3 && free.len() == 2 {
        found[2] = Some(ABSENT); // the user and the item, in that order
        lacking.pop();
    }
    // Names that nobody knows, in another language for example: the order is that of files without names.
    let by_order = free.len() == lacking.len() || lacking.len() == 3 && free.len() == 4;
    if !lacking.is_empty() && !by_order {
        let roles: Vec<&str> = lacking.iter().map(|role| ROLES[*role]).collect();
        let pairs = if lacking == [2] { super::NO_RATINGS } else { "" };
        return Err(unclear(&format!("no column is called like the {}{pairs}", roles.join(" or the "))));
    }
    lacking.iter().zip(free).for_each(|(role, at)| found[*role] = Some(at));
    if asked[2].is_none() && found[2].is_some_and(|at| looks_like_times(rows, at, form)) {
        return Err(unclear("the column that would be the rating looks like times"));
    }
    let of = [0, 1, 2].map(|role| found[role].unwrap_or(role));
    let [user, item, rating] = of.map(|at| titles.get(at).cloned().unwrap_or_default());
    let remark = (of[2] != ABSENT)
        .then(|| format!("user, item and rating: columns {user:?}, {item:?} and {rating:?}"));
    Ok(Places { of, width: form.width..=form.width, rating, remark })
}

/// The same for a table without names, of which `asked` says some columns; or why they cannot be told.
fn by_order(
    form: &Form,
    rows: &[Row],
    (asked, width): ([Option<usize>; 4], usize),
    may_lack: bool,
) -> std::result::Result<Places, &'static str> {
    let (rating, remark) = (String::new(), None);
    if may_lack && width == 2 && asked[2].is_none() {
        let user = asked[0].or(asked[1].map(|item| 1 - item)).unwrap_or(0);
        return Ok(Places { of: [user, 1 - user, ABSENT], width: 2..=2, rating, remark });
    }
    let mut found = asked;
    let mut free = (0..width.max(3)).filter(|at| !asked.contains(&Some(*at)));
    found[..3].iter_mut().filter(|place| place.is_none()).for_each(|place| *place = free.next());
    if asked == [None; 4] && looks_like_times(rows, 2, form) && !looks_like_times(rows, 3, form) {
        return Err("the third column would be the rating, and looks like times");
    }
    // Without names a time may be there or not.
    let width = if asked == [None; 4] { 3..=4 } else { width..=width };
    Ok(Places { of: [0, 1, 2].map(|role| found[role].unwrap_or(role)), width, rating, remark })
}

/// The columns that `--columns` names, by role.
pub(super) fn asked(file: &str, titles: &[String], options: &ReadOptions) -> Result<[Option<usize>; 4]> {
    let mut asked = [None; 4];
    for (role, name) in &options.columns {
        let Some(role) = ROLES.iter().position(|known| known == role) else {
            return Err(unknown("--columns: role", role, &ROLES));
        };
        let same = titles.iter().position(|title| title == name);
        let like = || titles.iter().position(|title| title.to_lowercase() == name.to_lowercase());
        let place = || name.parse().ok().filter(|at| *at < titles.len());
        let Some(at) = same.or_else(like).or_else(place) else {
            let names: Vec<&str> = titles.iter().map(String::as_str).take(100).collect();
            return Err(unknown(&format!("{file}: --columns {}", ROLES[role]), name, &names));
        };
        if asked.contains(&Some(at)) {
            return Err(Error::Usage(format!("--columns: column {name:?} is given twice")));
        }
        asked[role] = Some(at);
    }
    Ok(asked)
}

/// True if all numbers of a column are whole seconds or milliseconds since 1970, from 1985 to 2100.
fn looks_like_times(rows: &[Row], at: usize, form: &Form) -> bool {
    let is_time = |value: f64| {
        value.fract() == 0.0 && ((5e8..4.2e9).contains(&value) || (5e11..4.2e12).contains(&value))
    };
    let mut fields =
        rows.iter().filter_map(|row| row.fields.get(at)).filter(|field| !is_missing(field)).peekable();
    fields.peek().is_some()
        && fields.all(|field| number(field, Decimals::Plain).or(value(field, form)).is_some_and(is_time))
}
