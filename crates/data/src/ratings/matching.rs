//! Matching of a new ratings file's columns with those of the training file.

use super::columns::{
    ABSENT, ColumnPositions, ITEM, RATING, ROLES, USER, assign_roles_by_name, detect_columns,
    looks_like_timestamps, requested_columns,
};
use crate::collective::Group;
use crate::options::NO_COLUMN;
use crate::reader::{Purpose, Reader};
use crate::{Names, ReadOptions, Schema, column_lookup};
use dunlin_error::{Error, Result};
use dunlin_text::{Dialect, Row, parse_number};

/// Returns the positions of the user, the item and the rating in the training file.
pub(super) fn training_positions(training_schema: &Schema) -> [Option<usize>; 3] {
    [USER, ITEM, RATING].map(|role| {
        training_schema.roles.iter().find(|(name, _)| name == ROLES[role]).map(|(_, position)| *position)
    })
}

/// Returns the position in `names` of the training file's user column.
pub(crate) fn find_training_user(names: &[String], training_schema: &Schema) -> Option<usize> {
    find_training_columns(names, training_schema)[USER]
}

/// Returns the positions in `names` of the training file's user, item and rating columns.
pub(super) fn find_training_columns(names: &[String], training_schema: &Schema) -> [Option<usize>; 3] {
    training_positions(training_schema).map(|position| {
        let position = position?;
        let is_name = |name: &&String| training_schema.header == Some(true) || **name != position.to_string();
        let training_name = training_schema.columns.get(position).filter(is_name)?;
        column_lookup::by_name(names, training_name)
    })
}

/// Returns how many of `users` and `items` occur in the training data, whose IDs only rank 0 has.
pub(super) fn count_known((reader, group): (Reader, Group), [users, items]: [Vec<&str>; 2]) -> Result<usize> {
    let count =
        |names: &Names| names.find_rows(users).into_iter().chain(names.find_columns(items)).flatten().count();
    group.compute_on(0, || Ok(reader.training_names().or(reader.parent).map_or(0, count)))
}

/// The start of a ratings file. `training_schema` is empty for training data without a parent.
pub(super) struct NewFile<'a> {
    pub(super) file: &'a str,
    pub(super) dialect: &'a Dialect,
    pub(super) sample: &'a [Row],
    /// The positions of the columns that the writer has moved to the end: a pandas index, and directory keys.
    pub(super) moved: &'a [usize],
    pub(super) reader: Reader<'a>,
    pub(super) group: Group<'a>,
    pub(super) training_schema: &'a Schema,
}

impl NewFile<'_> {
    /// Finds the user, item and rating columns. They are those of the training file if this file has them and the
    /// options name no others. Otherwise they are detected as for a training file. All ranks must call this.
    pub(super) fn find_columns(&self) -> Result<ColumnPositions> {
        let NewFile { file, dialect, reader, training_schema, .. } = *self;
        let options = reader.options;
        let mut inferred =
            detect_columns(file, dialect, (self.sample, self.moved), options, self.may_lack_rating());
        if reader.purpose == Purpose::Prediction {
            inferred = inferred.or_else(|error| self.detect(&ROLES[..RATING], [None; 3]).map_err(|_| error));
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
        let inferred = inferred.or_else(|error| self.detect(kept_roles, [None; 3]).map_err(|_| error));
        let same_names = find_training_columns(&dialect.names, training_schema);
        let named = assign_roles_by_name(
            &dialect.names,
            [same_names[USER], same_names[ITEM], same_names[RATING], None],
        );
        match (same_names, named) {
            ([Some(user), Some(item), _], _) => {
                self.with_training_names([user, item, rating.and(named[RATING]).unwrap_or(ABSENT)], inferred)
            }
            (_, [None, None, ..]) => self.by_order([user, item, rating.unwrap_or(ABSENT)], inferred),
            _ => self.with_other_names(named, inferred, self.detect(kept_roles, same_names)),
        }
    }

    /// Returns whether no name identifies an ID of this new file, and both are numbers, so that one may pass for the other.
    pub(super) fn may_have_swapped_ids(&self, [user, item, _]: [usize; 3]) -> bool {
        let names = &self.dialect.names;
        let [known_user, known_item, _] = find_training_columns(names, self.training_schema);
        matches!(assign_roles_by_name(names, [known_user, known_item, None, None]), [None, None, ..])
            && !(self.reader.is_in_memory || self.has_only_text(user) || self.has_only_text(item))
    }

    fn may_lack_rating(&self) -> bool {
        !self.reader.is_training() || self.reader.options.is_implicit_feedback()
    }

    /// Detects the columns with only the options for `roles`, and with the columns at the positions in `known`.
    fn detect(&self, roles: &[&str], known: [Option<usize>; 3]) -> Result<ColumnPositions> {
        let options = self.reader.options;
        let kept = options.columns.iter().filter(|(role, _)| roles.contains(&role.as_str())).cloned();
        let name = |(role, position): (&str, Option<usize>)| {
            Some((role.into(), self.dialect.names[position?].clone()))
        };
        let columns = kept.chain(ROLES.into_iter().zip(known).filter_map(name)).collect();
        let options = ReadOptions { columns, ..options.clone() };
        detect_columns(self.file, self.dialect, (self.sample, self.moved), &options, self.may_lack_rating())
    }

    /// Chooses the columns of a file that has the names of the training file's user and item, at `by_role`.
    fn with_training_names(
        &self,
        by_role: [usize; 3],
        inferred: Result<ColumnPositions>,
    ) -> Result<ColumnPositions> {
        // Training data may add counts that the parent's lacked.
        let agrees = |other: &ColumnPositions| {
            other.by_role == by_role
                || self.reader.parent.is_some()
                    && by_role == [other.by_role[USER], other.by_role[ITEM], ABSENT]
        };
        if inferred.as_ref().is_ok_and(agrees) { inferred } else { self.use_positions(by_role, inferred) }
    }

    /// Chooses the columns of a file whose header identifies an ID, as in `named`. `inferred` follows the positions in the
    /// options, and `by_names` follows only the header.
    fn with_other_names(
        &self,
        named: [Option<usize>; 4],
        inferred: Result<ColumnPositions>,
        by_names: Result<ColumnPositions>,
    ) -> Result<ColumnPositions> {
        let Ok(columns) = &inferred else { return by_names.or(inferred) };
        let Some(role) = self.misplaced_role(named, columns.by_role) else { return inferred };
        let has_positions =
            self.reader.options.rating_columns().any(|(_, name)| name.parse::<usize>().is_ok());
        if !has_positions && by_names.is_err() {
            return by_names;
        }
        // A user can pass the same positions on purpose, and a new model would store them.
        let may_replace = |other: &ColumnPositions| {
            self.misplaced_role(named, other.by_role).is_none()
                && (!has_positions
                    || self.reader.parent.is_none() && other.by_role[..RATING] == columns.by_role[..RATING])
        };
        by_names.ok().filter(may_replace).ok_or_else(|| {
            let position = columns.by_role[role];
            Error::Usage(format!(
                "{}: column {position} would be the {}, but {:?} seems to hold something else; name the columns with --columns \
                 user=NAME,item=NAME,rating=NAME",
                self.file, ROLES[role], self.dialect.names[position]
            ))
        })
    }

    /// Returns a role whose column in `by_role` is `named` for another role, or is one that training did not use.
    fn misplaced_role(&self, named: [Option<usize>; 4], by_role: [usize; 3]) -> Option<usize> {
        let is_misplaced = |role: &usize| {
            let (position, schema) = (by_role[*role], self.training_schema);
            let Some(name) = self.dialect.names.get(position).filter(|_| named[*role] != Some(position))
            else {
                return false;
            };
            match *role {
                // Counts may have a name such as `playtime`, so only their values show that they are times.
                RATING => {
                    named[..RATING].contains(&Some(position))
                        || looks_like_timestamps(self.sample, position, self.dialect)
                }
                _ => {
                    named.contains(&Some(position))
                        || schema.header == Some(true) && schema.columns.contains(name)
                }
            }
        };
        [USER, ITEM, RATING].into_iter().find(is_misplaced)
    }

    /// Chooses between the order of the training file, whose columns are at `training`, and the `inferred` one, if no
    /// name identifies an ID. The order under which more IDs are known wins.
    fn by_order(&self, training: [usize; 3], inferred: Result<ColumnPositions>) -> Result<ColumnPositions> {
        let Some((by_role, has_same_columns)) = self.training_order(training) else { return inferred };
        let is_default = has_same_columns && self.dialect.names.is_empty();
        let has_parent = self.reader.parent.is_some();
        let standard = match &inferred {
            Ok(other) => other.by_role,
            Err(_) if is_default => return self.use_positions(by_role, inferred),
            Err(_) => return inferred,
        };
        let has_same_ids = standard[..RATING] == by_role[..RATING];
        if standard == by_role
            || has_same_ids && !is_default
            || has_parent && self.has_only_text(by_role[RATING])
        {
            return inferred;
        }
        let known = |by_role: [usize; 3]| {
            count_known((self.reader, self.group), [self.column(by_role[USER]), self.column(by_role[ITEM])])
        };
        let (standard_matches, training_matches) = (known(standard)?, known(by_role)?);
        // Training data has new IDs, so only an order without any known one can be ruled out.
        if has_parent && (standard_matches == 0) == (training_matches == 0) {
            return Err(ambiguous_order_error(self.file, by_role, standard));
        }
        let is_tie = training_matches == standard_matches;
        let mut columns = match training_matches > standard_matches || is_tie && is_default {
            true => self.use_positions(by_role, inferred)?,
            false => inferred?,
        };
        if !has_same_ids && (is_tie || !is_default) {
            let [user, item, _] = columns.by_role;
            columns.remark = Some(format!(
                "the order of the columns is assumed to be user={user},item={item}; --columns selects another"
            ));
        }
        Ok(columns)
    }

    /// Returns where the columns at `training` are if this file has their order, and whether it is likely to have exactly
    /// the training file's columns. Pairs to predict need not have the rating.
    fn training_order(&self, training @ [user, item, rating]: [usize; 3]) -> Option<([usize; 3], bool)> {
        let (width, training_width) = (self.dialect.width, self.training_schema.columns.len());
        let is_prediction = self.reader.purpose == Purpose::Prediction;
        let fits = training.iter().all(|position| *position < width || *position == ABSENT);
        if rating != ABSENT && width + 1 == training_width && (is_prediction || !fits) {
            return Some((
                [user - usize::from(user > rating), item - usize::from(item > rating), ABSENT],
                is_prediction,
            ));
        }
        fits.then_some((training, width == training_width))
    }

    /// Returns the columns at `by_role`, or the `inferred` ones if a rating is needed but absent.
    fn use_positions(
        &self,
        by_role: [usize; 3],
        inferred: Result<ColumnPositions>,
    ) -> Result<ColumnPositions> {
        if by_role[RATING] == ABSENT && !self.may_lack_rating() {
            return inferred;
        }
        let (width, rating) =
            (self.dialect.width, self.dialect.names.get(by_role[RATING]).cloned().unwrap_or_default());
        Ok(ColumnPositions { by_role, width: width..=width, rating, remark: None })
    }

    fn column(&self, position: usize) -> Vec<&str> {
        self.sample.iter().filter_map(|row| row.fields.get(position)).map(String::as_str).collect()
    }

    fn has_only_text(&self, position: usize) -> bool {
        let fields = self.column(position);
        !fields.is_empty() && fields.iter().all(|field| parse_number(field, self.dialect.decimals).is_none())
    }
}

fn ambiguous_order_error(file: &str, parent: [usize; 3], standard: [usize; 3]) -> Error {
    let [parent, standard] = [parent, standard].map(|positions| {
        let [user, item, rating] = positions
            .map(|position| if position == ABSENT { NO_COLUMN.into() } else { position.to_string() });
        format!("user={user},item={item},rating={rating}")
    });
    Error::Usage(format!(
        "{file}: the order of the columns is unclear; name them in a header, or use --columns {parent} for the parent's order or \
         --columns {standard} for the standard one"
    ))
}
