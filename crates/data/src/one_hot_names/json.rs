//! Parsing of the JSON object that holds a model's names and its schema, in one pass.
//!
//! `#[serde(flatten)]` would copy all names to an intermediate tree first. The names of features are borrowed from the
//! JSON text, so that the compact form allocates nothing for each of them.

use crate::dictionary::Entries;
use crate::{Category, Names, Schema};
use serde::Deserialize;
use serde::de::value::{MapAccessDeserializer, SeqDeserializer, StringDeserializer};
use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, Visitor};
use std::borrow::Cow;
use std::sync::Arc;

impl Names {
    /// Parses the output of [`OneHotNames::write_json`](super::OneHotNames::write_json). Older models have no schema, and
    /// get an empty one. If `is_compact` is set, the result has the [compact form](super::OneHotNames) where possible.
    ///
    /// # Errors
    /// Returns an error if `json` is invalid.
    pub fn parse_with_schema(json: &[u8], is_compact: bool) -> serde_json::Result<(Names, Schema)> {
        let text = std::str::from_utf8(json).map_err(serde_json::Error::custom)?;
        let mut deserializer = serde_json::Deserializer::from_str(text);
        let (mut names, SeparateEntries { mut columns, mut categories, mut schema }) =
            deserializer.deserialize_map(NamesVisitor)?;
        deserializer.end()?;
        // The schema holds the values, but an empty one identifies an older model.
        if is_compact
            && schema != Schema::default()
            && let Some((first, values)) = compact_values(&categories, columns.len())
        {
            columns.truncate(first);
            categories.iter_mut().for_each(|category| category.words.clear());
            schema.one_hot_values = Arc::new(values);
        }
        // Collecting by value could keep the allocations of the complete lists.
        names.columns = columns.iter().map(Text::owned).collect();
        names.categories = categories.iter().map(StoredCategory::owned).collect();
        Ok((names, schema))
    }
}

/// Returns the first one-hot feature and the values from there on. Returns `None` unless those are the last of the
/// `features`, or if a value now counts as missing, which a reader recognizes only in complete names.
fn compact_values(categories: &[StoredCategory], features: usize) -> Option<(usize, Entries)> {
    let count = categories.iter().map(|category| category.words.len()).sum();
    let (first, mut column_of) = (features.checked_sub(count)?, vec![0; count]);
    for (category, column) in categories.iter().zip(0u32..) {
        for (_, feature) in &category.words {
            *column_of.get_mut((*feature as usize).checked_sub(first)?)? = column;
        }
    }
    let mut remaining: Vec<_> = categories.iter().map(|category| category.words.iter()).collect();
    let mut values = Entries::default();
    for (column, expected) in column_of.into_iter().zip(first..) {
        let (Text(value), feature) = remaining[column as usize].next()?;
        if *feature as usize != expected || dunlin_text::is_missing(value) {
            return None;
        }
        values.push(column as usize, value);
    }
    Some((first, values))
}

/// A string that is borrowed unless it has escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

impl Text<'_> {
    fn owned(&self) -> String {
        String::from(&*self.0)
    }
}

/// A [`Category`] with borrowed values.
#[derive(Deserialize)]
struct StoredCategory<'a> {
    column: String,
    #[serde(borrow)]
    words: Vec<(Text<'a>, u32)>,
}

impl StoredCategory<'_> {
    fn owned(&self) -> Category {
        let words = self.words.iter().map(|(value, feature)| (value.owned(), *feature)).collect();
        Category { column: self.column.clone(), words }
    }
}

/// The entries that are not parsed as fields of [`Names`].
#[derive(Default)]
struct SeparateEntries<'a> {
    columns: Vec<Text<'a>>,
    categories: Vec<StoredCategory<'a>>,
    schema: Schema,
}

struct NamesVisitor;

impl<'de> Visitor<'de> for NamesVisitor {
    type Value = (Names, SeparateEntries<'de>);

    fn expecting(&self, out: &mut std::fmt::Formatter) -> std::fmt::Result {
        out.write_str("an object with names")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        let mut entries = NameEntries { map, separate: SeparateEntries::default(), is_at_columns: false };
        let names = Names::deserialize(MapAccessDeserializer::new(&mut entries))?;
        Ok((names, entries.separate))
    }
}

/// The entries of `map` other than the `separate` ones. `columns` is a required field, so it appears as an empty list.
struct NameEntries<'a, A> {
    map: A,
    separate: SeparateEntries<'a>,
    is_at_columns: bool,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for NameEntries<'de, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        while let Some(key) = self.map.next_key::<String>()? {
            match key.as_str() {
                "schema" => self.separate.schema = self.map.next_value()?,
                "categories" => self.separate.categories = self.map.next_value()?,
                _ => {
                    self.is_at_columns = key == "columns";
                    return seed.deserialize(StringDeserializer::new(key)).map(Some);
                }
            }
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        if !self.is_at_columns {
            return self.map.next_value_seed(seed);
        }
        self.separate.columns = self.map.next_value()?;
        seed.deserialize(SeqDeserializer::new(std::iter::empty::<String>()))
    }
}
