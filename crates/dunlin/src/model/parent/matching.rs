//! Matching of a dataset's users, columns and classes with those of a parent model, and their union.
//!
//! Users and named columns keep their indices, and those that only the parent has follow them. Classes and numbered
//! columns must stay sorted, so their indices may change.

use super::column_noun;
use super::reindex::Reindex;
use crate::algorithm::warm_start::WarmStart;
use crate::data::{Contents, Data, Kind, Names, ReadOptions, Shape, UNKNOWN, match_spellings};
use crate::table::Params;
use std::collections::HashMap;
use std::mem::take;

/// The first column that [`Names::far_columns`] applies to.
const FIRST_FAR_COLUMN: usize = 1 << 16;
/// The number of names that a message lists.
const MAX_EXAMPLES: usize = 3;

/// A result whose error describes an incompatibility and its fix.
type Checked<T> = Result<T, String>;

/// The union of the users, the columns or the classes of the data and the parent.
#[derive(Default)]
struct Union {
    /// The parent's index of each member, or [`UNKNOWN`].
    in_parent: Vec<u32>,
    /// The member for each index of the data.
    of_data: Vec<u32>,
}

impl Union {
    /// Creates the union in which the parent's `count` members follow those of the data, unless `matches` has them.
    fn appended(matches: Vec<Option<u32>>, count: usize) -> Union {
        let mut is_matched = vec![false; count];
        matches.iter().flatten().for_each(|index| is_matched[*index as usize] = true);
        let of_data = (0..matches.len() as u32).collect();
        let unmatched = (0..count as u32).filter(|index| !is_matched[*index as usize]);
        Union {
            in_parent: matches.iter().map(|index| index.unwrap_or(UNKNOWN)).chain(unmatched).collect(),
            of_data,
        }
    }

    /// Creates the union of members that are matched by position.
    fn positional(data: usize, parent: usize) -> Union {
        Union::appended((0..data).map(|index| (index < parent).then_some(index as u32)).collect(), parent)
    }

    /// Creates the sorted union of two lists of distinct keys. Also returns its keys.
    fn sorted<K: Ord + Clone>(data: &[K], parent: &[K]) -> (Union, Vec<K>) {
        let mut keys = [data, parent].concat();
        keys.sort();
        keys.dedup();
        let member = |key: &K| keys.partition_point(|other| other < key);
        let mut in_parent = vec![UNKNOWN; keys.len()];
        parent.iter().zip(0..).for_each(|(key, index)| in_parent[member(key)] = index);
        (Union { in_parent, of_data: data.iter().map(|key| member(key) as u32).collect() }, keys)
    }

    fn len(&self) -> usize {
        self.in_parent.len()
    }

    /// Returns the parent's indices of the members after those of the data, for an [appended](Union::appended) union.
    fn tail(&self) -> impl Iterator<Item = usize> {
        self.in_parent[self.of_data.len()..].iter().map(|index| *index as usize)
    }

    /// Returns the members that only the parent has.
    fn absent(&self) -> Vec<usize> {
        let mut is_present = vec![false; self.len()];
        self.of_data.iter().for_each(|member| is_present[*member as usize] = true);
        (0..self.len()).filter(|member| !is_present[*member]).collect()
    }

    fn new_count(&self) -> usize {
        self.in_parent.iter().filter(|index| **index == UNKNOWN).count()
    }

    fn has_grown(&self) -> bool {
        self.len() > self.of_data.len()
    }
}

/// The result of matching a dataset with a parent.
pub(super) struct Matching {
    /// The shape of the data, extended to the union.
    shape: Shape,
    /// The names of the union.
    names: Names,
    users: Union,
    columns: Union,
    classes: Union,
    /// Warnings about IDs that may be the parent's in another spelling.
    pub(super) warnings: Vec<String>,
}

impl Matching {
    /// Matches `data`, which was read with `options` and has complete names, with the training data of a parent.
    /// The IDs of the users and items that only the parent has are moved out of it.
    pub(super) fn new(parent: &mut Data, data: &Data, options: &ReadOptions) -> Checked<Matching> {
        let (shape, names) = (data.shape.clone(), data.names.clone());
        let (users, columns, classes) = Default::default();
        let mut matching = Matching { shape, names, users, columns, classes, warnings: Vec::new() };
        match data.shape.kind {
            Kind::Ratings => matching.match_ratings(parent, options)?,
            _ => matching.match_columns(parent, data)?,
        }
        if data.shape.kind == Kind::Labelled && !options.any_labels && !options.targets {
            matching.match_classes(parent, data)?;
        }
        Ok(matching)
    }

    fn match_ratings(&mut self, parent: &mut Data, options: &ReadOptions) -> Checked<()> {
        let (shape, names) = (&mut self.shape, &mut self.names);
        if names.rows.is_empty() != parent.names.rows.is_empty() {
            return Err("only one of the parent and the training data has user and item IDs".into());
        }
        if names.rows.is_empty() {
            self.users = Union::positional(shape.rows, parent.shape.rows);
            self.columns = Union::positional(shape.columns, parent.shape.columns);
        } else {
            let users = parent.names.find_rows(names.rows.iter().map(String::as_str));
            let items = parent.names.find_columns(names.columns.iter().map(String::as_str));
            if users.iter().chain(&items).all(Option::is_none) {
                return Err(format!(
                    "the training data has none of the parent's users and items, such as {:?} and {:?}; check the \
                     file and --columns",
                    parent.names.row(0),
                    parent.names.column_name(0)
                ));
            }
            respell_ids(&mut names.rows, &users, &parent.names.rows);
            respell_ids(&mut names.columns, &items, &parent.names.columns);
            self.warnings.extend(spelling_warning("user", (&names.rows, &users), &parent.names.rows));
            self.warnings.extend(spelling_warning("item", (&names.columns, &items), &parent.names.columns));
            self.users = Union::appended(users, parent.names.rows.len());
            self.columns = Union::appended(items, parent.names.columns.len());
            names.rows.extend(self.users.tail().map(|user| take(&mut parent.names.rows[user])));
            names.columns.extend(self.columns.tail().map(|item| take(&mut parent.names.columns[item])));
        }
        (shape.rows, shape.columns) = (self.users.len(), self.columns.len());
        if options.deeds {
            return Ok(()); // Counts of implicit feedback have no scale.
        }
        let Shape { mean_target, mean_square, min_target: min, max_target: max, .. } = parent.shape;
        if !(min..=max).contains(&(shape.mean_target as f32)) {
            return Err(format!(
                "the parent's ratings range from {min} to {max}, but the new ones average {:.3}; use the same scale",
                shape.mean_target
            ));
        }
        // The parent's biases and factors are relative to its mean rating and its scale.
        (shape.mean_target, shape.mean_square) = (mean_target, mean_square);
        (shape.min_target, shape.max_target) = (shape.min_target.min(min), shape.max_target.max(max));
        Ok(())
    }

    fn match_columns(&mut self, parent: &Data, data: &Data) -> Checked<()> {
        let is_named = |data: &Data| !data.names.columns.is_empty() || !data.names.categories.is_empty();
        let (width, parent_width) = (data.shape.columns, parent.shape.columns);
        match (is_named(parent), is_named(data)) {
            (true, true) => self.match_named_columns(parent, data)?,
            (false, false) => {
                let ids;
                (self.columns, ids) = Union::sorted(&column_ids(data), &column_ids(parent));
                if !(data.names.far_columns.is_empty() && parent.names.far_columns.is_empty()) {
                    self.names.far_columns = ids.get(FIRST_FAR_COLUMN..).unwrap_or_default().to_vec();
                }
            }
            _ if width == parent_width
                && parent.names.categories.is_empty()
                && data.names.categories.is_empty() =>
            {
                self.columns = Union::positional(width, width);
                if is_named(parent) {
                    self.names.columns.clone_from(&parent.names.columns);
                }
            }
            _ => {
                return Err(format!(
                    "the parent's {parent_width} {} cannot be matched with the {width} of the training data, because \
                     only one of them has names; provide the data in the same form",
                    column_noun(data.shape.kind)
                ));
            }
        }
        self.shape.columns = self.columns.len();
        if data.names.origins.len() > width {
            // The origin of the targets follows those of the columns.
            self.names.origins.truncate(width);
            self.names.origins.resize(self.shape.columns, 0.0);
            self.names.origins.push(data.names.target_origin(&data.shape));
        }
        Ok(())
    }

    fn match_named_columns(&mut self, parent: &Data, data: &Data) -> Checked<()> {
        let (parent_keys, keys) = (column_keys(parent), column_keys(data));
        if data.shape.kind == Kind::Labelled {
            check_table_columns((parent, &parent_keys), (data, &keys))?;
        }
        let matches = match_keys(&keys, &parent_keys);
        if matches.iter().all(Option::is_none) {
            let (noun, example) = (column_noun(data.shape.kind), parent.names.column_name(0));
            return Err(format!("the training data has none of the parent's {noun}, such as {example:?}"));
        }
        self.columns = Union::appended(matches, parent_keys.len());
        for (column, index) in self.columns.tail().zip(keys.len() as u32..) {
            let name = parent.names.column_name(column);
            if let Key::Value(column, value) = parent_keys[column] {
                let category = self.names.categories.iter_mut().find(|category| category.column == column);
                category.into_iter().for_each(|category| category.words.push((value.into(), index)));
            } else if data.shape.kind == Kind::Labelled {
                return Err(format!("the training data has no column {name:?}, which the parent uses"));
            }
            self.names.columns.push(name);
        }
        Ok(())
    }

    fn match_classes(&mut self, parent: &Data, data: &Data) -> Checked<()> {
        let labels = |data: &Data| -> Vec<String> {
            (0..data.shape.classes.len()).map(|class| data.names.class_name(&data.shape, class)).collect()
        };
        if parent.names.classes.is_empty() && data.names.classes.is_empty() {
            (self.classes, self.shape.classes) = Union::sorted(&data.shape.classes, &parent.shape.classes);
        } else {
            let parent_labels = labels(parent);
            let labels = respell(&labels(data), &parent_labels);
            (self.classes, self.names.classes) = Union::sorted(&labels, &parent_labels);
            self.shape.classes = (0..self.classes.len() as i64).collect();
        }
        match self.classes.new_count() == data.shape.classes.len() {
            true => Err(format!(
                "the training data has the classes {}, but the parent has {}; use the same labels, or select them \
                 with --label",
                examples(labels(data).into_iter()),
                examples(labels(parent).into_iter())
            )),
            false => Ok(()),
        }
    }

    /// Returns each union that the data has, with the plural noun for its members.
    fn unions(&self) -> impl Iterator<Item = (&'static str, &Union)> {
        let all = [
            ("users", &self.users),
            (column_noun(self.shape.kind), &self.columns),
            ("classes", &self.classes),
        ];
        all.into_iter().filter(|(_, union)| union.len() > 0)
    }

    /// Describes how many members are new.
    pub(super) fn summary(&self) -> String {
        let describe =
            |(noun, union): (&str, &Union)| format!("{} of {} {noun}", union.new_count(), union.len());
        format!("{} are new", self.unions().map(describe).collect::<Vec<_>>().join(" and "))
    }

    /// Describes the members that only the parent has, if there are any.
    pub(super) fn absent(&self) -> Option<String> {
        let describe = |(noun, union): (&str, &Union)| {
            let name = |member: &usize| match noun {
                "users" => self.names.row(*member),
                "classes" => self.names.class_name(&self.shape, *member),
                _ => self.names.column_name(*member),
            };
            let absent = union.absent();
            format!("{} of the parent's {noun} ({})", absent.len(), examples(absent.iter().map(name)))
        };
        let parts: Vec<String> = self.unions().filter(|(_, union)| union.has_grown()).map(describe).collect();
        (!parts.is_empty()).then(|| parts.join(" and "))
    }

    /// Converts the training data, and the validation data that was held out from it, to the indices of the union.
    /// The names move to `train`.
    pub(super) fn apply(&mut self, train: &mut Data, mut validation: Option<&mut Data>) {
        let reindex = Reindex::to_union(&self.columns.of_data, self.columns.len(), &self.classes.of_data);
        let is_reordered =
            |union: &Union| union.of_data.iter().zip(0..).any(|(member, index)| *member != index);
        let is_dense = matches!(train.blocks.first().map(|block| &block.contents), Some(Contents::Dense(_)));
        let is_widened = is_dense && self.columns.has_grown();
        let entries = if is_widened { self.shape.rows * self.shape.columns } else { self.shape.entries };
        let changes_blocks = is_widened || is_reordered(&self.columns) || is_reordered(&self.classes);
        for data in std::iter::once(&mut *train).chain(validation.as_deref_mut()) {
            if changes_blocks {
                data.blocks.iter_mut().for_each(|block| *block = reindex.block(block));
            }
            if let Some(last) = data.blocks.last_mut().filter(|_| self.users.has_grown()) {
                last.end_row = self.users.len();
            }
            data.shape = Shape { entries, ..self.shape.clone() };
        }
        if let Some(validation) = validation {
            validation.names = self.names.clone();
        }
        train.names = take(&mut self.names);
    }

    /// Returns the warm start from the `params` of `parent` on the extended data `train`.
    pub(super) fn into_warm_start(self, parent: Data, params: Params, train: &Data) -> WarmStart {
        let origin = |data: &Data, column: usize| data.names.origins.get(column).copied().unwrap_or(0.0);
        let known = self.columns.in_parent.iter().enumerate().filter(|(_, index)| **index != UNKNOWN);
        let shifts =
            known.map(|(column, index)| (column, origin(train, column) - origin(&parent, *index as usize)));
        WarmStart {
            shifts: shifts.filter(|(_, shift)| *shift != 0.0).collect(),
            target_shift: train.names.target_origin(&train.shape) - parent.names.target_origin(&parent.shape),
            params,
            shape: parent.shape,
            rows: self.users.in_parent,
            columns: self.columns.in_parent,
            classes: self.classes.in_parent,
        }
    }
}

/// The identity of a named column.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Key<'a> {
    /// A numeric column or a word.
    Name(&'a str),
    /// A categorical column and one of its values.
    Value(&'a str, &'a str),
    /// A bucket of hashed categorical values.
    Bucket(usize),
}

fn column_keys(data: &Data) -> Vec<Key<'_>> {
    let names = &data.names;
    let mut keys: Vec<Key> = names.columns.iter().map(|name| Key::Name(name)).collect();
    keys.extend((0..data.shape.columns.saturating_sub(keys.len())).map(Key::Bucket));
    for category in &names.categories {
        for (value, column) in &category.words {
            keys.get_mut(*column as usize)
                .into_iter()
                .for_each(|key| *key = Key::Value(&category.column, value));
        }
    }
    keys
}

/// Returns the parent's index of each of `keys`. As in `eval`, a categorical value without an exact match may be one
/// that the parent spells differently.
fn match_keys(keys: &[Key], parent_keys: &[Key]) -> Vec<Option<u32>> {
    // A name that occurs several times is matched in order.
    let mut positions: HashMap<Key, Vec<u32>> = HashMap::new();
    for (index, key) in parent_keys.iter().enumerate().rev() {
        positions.entry(*key).or_default().push(index as u32);
    }
    let mut matches: Vec<_> = keys.iter().map(|key| positions.get_mut(key).and_then(Vec::pop)).collect();
    let mut is_matched = vec![false; parent_keys.len()];
    matches.iter().flatten().for_each(|index| is_matched[*index as usize] = true);
    let known = unmatched_values(parent_keys, |index| is_matched[index]);
    for (column, (values, indices)) in unmatched_values(keys, |index| matches[index].is_some()) {
        let Some((known_values, known_indices)) = known.get(column) else { continue };
        for (index, position) in indices.into_iter().zip(match_spellings(&values, known_values)) {
            matches[index] = position.map(|position| known_indices[position] as u32);
        }
    }
    matches
}

/// Returns the values of each categorical column that have no match, with their indices in `keys`.
fn unmatched_values<'a>(
    keys: &[Key<'a>],
    is_matched: impl Fn(usize) -> bool,
) -> HashMap<&'a str, (Vec<&'a str>, Vec<usize>)> {
    let mut by_column: HashMap<_, (Vec<_>, Vec<_>)> = HashMap::new();
    for (index, key) in keys.iter().enumerate().filter(|(index, _)| !is_matched(*index)) {
        if let Key::Value(column, value) = *key {
            by_column.entry(column).or_default().extend([(value, index)]);
        }
    }
    by_column
}

/// Replaces the `labels` that the parent spells differently with its own.
fn respell(labels: &[String], parent_labels: &[String]) -> Vec<String> {
    let [keys, parent_keys] = [labels, parent_labels]
        .map(|labels| Vec::from_iter(labels.iter().map(|label| Key::Value("", label))));
    let matches = labels.iter().zip(match_keys(&keys, &parent_keys));
    matches
        .map(|(label, index)| index.map_or(label, |index| &parent_labels[index as usize]).clone())
        .collect()
}

/// Gives `ids` the parent's spelling, unless several of them match the same one. If the parent has integers, so do new
/// IDs from a column of floats.
fn respell_ids(ids: &mut [String], matches: &[Option<u32>], parent_ids: &[String]) {
    let has_floats = ids.iter().all(|id| id.strip_suffix(".0").is_some_and(is_integer));
    let drops_fraction = has_floats && parent_ids.iter().all(|id| is_integer(id));
    let mut uses = vec![0_u32; parent_ids.len()];
    matches.iter().flatten().for_each(|index| uses[*index as usize] += 1);
    for (id, index) in ids.iter_mut().zip(matches) {
        match index.map(|index| index as usize) {
            Some(index) if uses[index] == 1 => id.clone_from(&parent_ids[index]),
            None if drops_fraction => id.truncate(id.len() - ".0".len()),
            _ => {}
        }
    }
}

fn is_integer(id: &str) -> bool {
    !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the zero-based ID that the file gives to each numbered column.
fn column_ids(data: &Data) -> Vec<u32> {
    let far = &data.names.far_columns;
    (0..data.shape.columns.saturating_sub(far.len()) as u32).chain(far.iter().copied()).collect()
}

/// Checks that a table has each of the parent's columns, with the same type and encoding.
fn check_table_columns((parent, parent_keys): (&Data, &[Key]), (data, keys): (&Data, &[Key])) -> Checked<()> {
    let is_categorical =
        |data: &Data, name: &str| data.names.categories.iter().any(|other| other.column == name);
    for key in parent_keys {
        if let Key::Name(name) = key
            && is_categorical(data, name)
        {
            return Err(format!(
                "column {name:?} is numeric in the parent, but categorical in the training data; --numeric {name} \
                 treats its other values as missing"
            ));
        }
    }
    if let Some(name) = parent
        .names
        .categories
        .iter()
        .map(|category| &category.column)
        .find(|name| !is_categorical(data, name))
    {
        return Err(match keys.contains(&Key::Name(name)) {
            true => format!(
                "column {name:?} is categorical in the parent, but numeric in the training data; list it in \
                 --categorical"
            ),
            false => format!("the training data has no column {name:?}, which the parent uses"),
        });
    }
    let [buckets, parent_buckets] =
        [keys, parent_keys].map(|keys| keys.iter().filter(|key| matches!(key, Key::Bucket(_))).count());
    match buckets == parent_buckets || parent.names.categories.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "the parent has {parent_buckets} hashed features, but the training data has {buckets}; use the parent's \
             --hash-bits"
        )),
    }
}

/// Returns a warning if all of the parent's IDs are plain integers, but some `ids` that have no match are not. A
/// spreadsheet may have formatted them, for example with a thousands separator.
fn spelling_warning(
    noun: &str,
    (ids, matches): (&[String], &[Option<u32>]),
    parent_ids: &[String],
) -> Option<String> {
    let new_ids = ids.iter().zip(matches).filter(|(_, index)| index.is_none()).map(|(id, _)| id);
    let others: Vec<&String> = new_ids.filter(|id| !is_integer(id)).collect();
    (!others.is_empty() && parent_ids.iter().all(|id| is_integer(id))).then(|| {
        format!(
            "the parent's {noun} IDs are plain integers, but the training data has others ({}), which count as new \
             {noun}s; if they are not, save the IDs without number formatting",
            examples(others.into_iter().cloned())
        )
    })
}

/// Lists the first few `names`.
fn examples(names: impl Iterator<Item = String>) -> String {
    let mut names: Vec<String> = names.take(MAX_EXAMPLES + 1).map(|name| format!("{name:?}")).collect();
    names.iter_mut().skip(MAX_EXAMPLES).for_each(|name| *name = "...".into());
    names.join(", ")
}
