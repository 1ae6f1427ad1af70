//! Compact storage for the names of one-hot features, of which a table may have millions.
//!
//! [`Names`] stores two strings per feature, which takes about eight times as much memory as the values
//! themselves. The loaders of a training run and of a predictor therefore leave these features out of `Names` and keep
//! their values contiguously in the [`Schema`]. This is the *compact* form. [`OneHotNames`] gives access to the
//! names in either form.

mod json;

use crate::collective::Keys;
use crate::dictionary::Entries;
use crate::{Category, Names, Schema};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io::{self, Write};

/// A view of a dataset's [`Names`], together with any one-hot features that are stored in compact form.
#[derive(Clone, Copy, Debug)]
pub struct OneHotNames<'a> {
    names: &'a Names,
    /// The values of the features that follow `names.columns`.
    compact: Option<&'a Entries>,
}

impl<'a> OneHotNames<'a> {
    /// Combines the names and the schema of a dataset.
    pub fn new(names: &'a Names, schema: Option<&'a Schema>) -> OneHotNames<'a> {
        let lacks_values =
            !names.categories.is_empty() && names.categories.iter().all(|category| category.words.is_empty());
        let compact =
            schema.map(|schema| &*schema.one_hot_values).filter(|values| lacks_values && values.len() > 0);
        OneHotNames { names, compact }
    }

    /// Returns whether the names lack one-hot features, which [`OneHotNames::expand`] would have to create.
    pub fn is_compact(self) -> bool {
        self.compact.is_some()
    }

    /// Returns the number of features that have a name.
    pub(crate) fn named_features(self) -> usize {
        self.names.columns.len() + self.compact.map_or(0, Entries::len)
    }

    /// Calls `visit` with the categorical column, the value and the index of each one-hot feature.
    #[inline]
    pub(crate) fn for_each(self, mut visit: impl FnMut(usize, &'a str, u32)) {
        if let Some(values) = self.compact {
            let features = self.names.columns.len() as u32..;
            return values
                .iter()
                .zip(features)
                .for_each(|((column, value), feature)| visit(column, value, feature));
        }
        for (column, category) in self.names.categories.iter().enumerate() {
            category.words.iter().for_each(|(value, feature)| visit(column, value, *feature));
        }
    }

    /// Returns the complete names. If `only` is given, they have just these one-hot features, which
    /// [`Names::column_name`] finds but [`Names::columns`] does not list.
    pub fn expand(self, only: Option<&[usize]>) -> Cow<'a, Names> {
        let Some(values) = self.compact else { return Cow::Borrowed(self.names) };
        let (mut names, first) = (self.names.clone(), self.names.columns.len());
        let add = |feature: usize| {
            let category = &mut names.categories[values.columns()[feature - first] as usize];
            let value = values.value(feature - first);
            names.columns.extend(only.is_none().then(|| category.feature_name(value)));
            category.words.push((value.into(), feature as u32));
        };
        let all = first..first + values.len();
        match only {
            Some(features) => BTreeSet::from_iter(features.iter().copied()).range(all).copied().for_each(add),
            None => all.for_each(add),
        }
        Cow::Owned(names)
    }

    /// Writes the complete names as JSON, as serde would, with the additional key `schema`.
    ///
    /// # Errors
    /// Returns the errors of `out`.
    pub fn write_json(self, schema: &Schema, out: &mut dyn Write) -> io::Result<()> {
        let Names {
            rows,
            columns,
            classes,
            first_column,
            far_columns,
            label,
            weight,
            means,
            origins,
            categories,
        } = self.names;
        let (no_values, mut json) = (Entries::default(), JsonWriter::new(out));
        let values = self.compact.unwrap_or(&no_values);
        let needs_no_escaping = !needs_escaping(values.text())
            && !categories.iter().any(|category| needs_escaping(&category.column));
        json.raw("{\"rows\":").value(rows)?.raw(",\"columns\":[");
        for name in columns {
            json.value(name)?.raw(",");
        }
        json.feature_names(categories, values, needs_no_escaping)?;
        json.end_list().raw(",\"classes\":").value(classes)?.raw(",\"first_column\":").value(first_column)?;
        json.raw(",\"far_columns\":").value(far_columns)?.raw(",\"label\":").value(label)?;
        json.raw(",\"weight\":").value(weight)?.raw(",\"means\":").value(means)?;
        json.raw(",\"origins\":").value(origins)?.raw(",\"categories\":[");
        let by_column =
            crate::collective::partition(0u32.., values.columns().iter().copied(), categories.len());
        for (Category { column, words: named_values }, indices) in categories.iter().zip(by_column) {
            json.raw("{\"column\":").value(column)?.raw(",\"words\":[");
            for value in named_values {
                json.value(value)?.raw(",");
            }
            json.values_with_features(values, &indices, columns.len(), needs_no_escaping)?;
            json.end_list().raw("},");
        }
        json.end_list().raw(",\"schema\":").value(schema)?.raw("}").flush()
    }
}

impl Category {
    fn feature_name(&self, value: &str) -> String {
        [&self.column, "=", value].concat()
    }

    /// Returns the name of `feature`, if it stands for one of this column's values.
    pub(crate) fn find_feature_name(&self, feature: usize) -> Option<String> {
        let index = self.words.binary_search_by_key(&feature, |(_, feature)| *feature as usize).ok()?;
        Some(self.feature_name(&self.words[index].0))
    }
}

fn needs_escaping(text: &str) -> bool {
    text.bytes()
        .fold(false, |any_special, byte| any_special | (byte < b' ') | (byte == b'"') | (byte == b'\\'))
}

/// A buffered writer of JSON text. It flushes only before a value, so a trailing comma is still in the buffer
/// and can be removed.
struct JsonWriter<'a> {
    buffer: Vec<u8>,
    out: &'a mut dyn Write,
}

impl<'a> JsonWriter<'a> {
    const BUFFER_BYTES: usize = 256 << 10;

    fn new(out: &'a mut dyn Write) -> JsonWriter<'a> {
        JsonWriter { buffer: Vec::new(), out }
    }

    #[inline(always)]
    fn raw(&mut self, text: &str) -> &mut Self {
        self.buffer.extend_from_slice(text.as_bytes());
        self
    }

    #[inline]
    fn value(&mut self, value: &impl serde::Serialize) -> io::Result<&mut Self> {
        self.flush_if_full()?;
        serde_json::to_writer(&mut self.buffer, value)?;
        Ok(self)
    }

    /// Writes the concatenated `parts` as a string. If `needs_no_escaping` is set, they are copied unchanged.
    #[inline(always)]
    fn string<const N: usize>(&mut self, parts: [&str; N], needs_no_escaping: bool) -> io::Result<&mut Self> {
        if !needs_no_escaping {
            return self.value(&parts.concat());
        }
        self.flush_if_full()?;
        Ok(parts.into_iter().fold(self.raw("\""), JsonWriter::raw).raw("\""))
    }

    /// Writes the list element `column=value` for each of the `values`.
    #[inline(never)]
    fn feature_names(
        &mut self,
        categories: &[Category],
        values: &Entries,
        needs_no_escaping: bool,
    ) -> io::Result<()> {
        for (column, value) in values.iter() {
            self.string([&categories[column].column, "=", value], needs_no_escaping)?.raw(",");
        }
        Ok(())
    }

    /// Writes the list element `[value, feature]` for the `values` at `indices`. Features are numbered from `first`.
    #[inline(never)]
    fn values_with_features(
        &mut self,
        values: &Entries,
        indices: &[u32],
        first: usize,
        needs_no_escaping: bool,
    ) -> io::Result<()> {
        // The values of a column are scattered. Collecting several at once overlaps their cache misses.
        const GROUP: usize = 64;
        let mut texts = [""; GROUP];
        for indices in indices.chunks(GROUP) {
            texts.iter_mut().zip(indices).for_each(|(text, index)| *text = values.value(*index as usize));
            for (text, index) in texts.iter().zip(indices) {
                self.raw("[")
                    .string([text], needs_no_escaping)?
                    .raw(",")
                    .value(&(first + *index as usize))?
                    .raw("],");
            }
        }
        Ok(())
    }

    /// Closes a list whose elements were each followed by a comma.
    fn end_list(&mut self) -> &mut Self {
        self.buffer.pop_if(|byte| *byte == b',');
        self.raw("]")
    }

    #[inline(always)]
    fn flush_if_full(&mut self) -> io::Result<()> {
        if self.buffer.len() < JsonWriter::BUFFER_BYTES { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LoadedData, ReadOptions, Reader};
    use serde::Serialize;

    /// Returns a table that was read with complete names, and with compact ones.
    fn read_both(table: &str) -> [LoadedData; 2] {
        let options =
            ReadOptions { categorical: vec!["city".into(), "shop".into()], ..ReadOptions::default() };
        [false, true].map(|keeps_names_compact| {
            crate::testing::read_csv(Reader { keeps_names_compact, ..Reader::new(&options) }, table)
        })
    }

    #[test]
    fn compact_names_give_the_json_that_serde_writes_for_complete_ones() {
        #[derive(Serialize)]
        struct File<'a> {
            #[serde(flatten)]
            names: &'a Names,
            schema: &'a Schema,
        }
        let many: String =
            (0..30_000).map(|row| format!("{},0.{row},c{row},s{}\n", row % 2, row % 7)).collect();
        for rows in [&many, "0,1.5,\"say \"\"hi\"\"\",a\\b\n1,2.5,Zürich,\"two\tparts\"\n"] {
            let [complete, compact] = read_both(&format!("label,size,city,shop\n{rows}"));
            assert_eq!(compact.data.names.columns, ["size"]);
            let expected =
                serde_json::to_string(&File { names: &complete.data.names, schema: &complete.schema });
            for LoadedData { data, schema, .. } in [&complete, &compact] {
                let mut written = Vec::new();
                OneHotNames::new(&data.names, Some(schema)).write_json(schema, &mut written).unwrap();
                assert!(written == expected.as_ref().unwrap().as_bytes());
            }
            for (is_compact, LoadedData { data, schema, .. }) in [(false, complete), (true, compact)] {
                let parsed = Names::parse_with_schema(expected.as_ref().unwrap().as_bytes(), is_compact);
                assert!(parsed.unwrap() == (data.names, schema));
            }
        }
    }

    #[test]
    fn stored_names_stay_complete_if_the_compact_form_would_change_their_meaning() {
        let schema = r#", "schema": {"header": true}"#;
        let cases = [
            (r#"["a", 1], ["b", 2]"#, schema, true),
            (r#"["a", 1], ["b", 2]"#, "", false),
            (r#"["a", 1], ["none", 2]"#, schema, false),
            (r#"["a", 0], ["b", 1]"#, schema, false),
            (r#"["a", 2], ["b", 1]"#, schema, false),
            (r#"["a", 2], ["b", 2]"#, schema, false),
            (r#"["a", 2], ["b", 3]"#, schema, false),
        ];
        for (values, schema, is_compact) in cases {
            let categories = format!(r#"[{{"column": "c", "words": [{values}]}}]"#);
            let json = format!(
                r#"{{"rows": [], "columns": ["x", "c=a", "c=b"], "classes": [], "categories": {categories}{schema}}}"#
            );
            let (names, schema) = Names::parse_with_schema(json.as_bytes(), true).unwrap();
            let names = OneHotNames::new(&names, Some(&schema));
            assert_eq!(names.is_compact(), is_compact, "{json}");
            assert_eq!(*names.expand(None), serde_json::from_str(&json).unwrap());
        }
    }

    #[test]
    fn expanding_names_all_features_or_only_the_requested_ones() {
        let [_, LoadedData { data, schema, .. }] =
            read_both("label,size,city,shop\n0,1.5,Oslo,a\n1,2.5,Lima,a\n");
        let names = OneHotNames::new(&data.names, Some(&schema));
        let complete = names.expand(None);
        assert_eq!(complete.columns, ["size", "city=Oslo", "shop=a", "city=Lima"]);
        assert_eq!(complete.categories[0].words, [("Oslo".into(), 1), ("Lima".into(), 3)]);
        let partial = names.expand(Some(&[3, 0, 4, 1]));
        assert_eq!(
            [0, 1, 2, 3].map(|column| partial.column_name(column)),
            ["size", "city=Oslo", "2", "city=Lima"]
        );
        assert_eq!(OneHotNames::new(&complete, Some(&schema)).expand(None), complete);
    }
}
