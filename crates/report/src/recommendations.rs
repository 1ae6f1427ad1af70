//! The output formats of `dunlin recommend`.

use crate::output::{AlteredIds, Output, ParquetWriter, TextWriter};
use crate::predictions::f32_to_json;
use arrow_array::{ArrayRef, Float32Array, Int32Array, Int64Array, StringArray};
use dunlin::Result;
use dunlin::data::distributed::Group;
use dunlin::data::{KeyRole, push_f32};
use dunlin::model::SavedModel;
use dunlin_models::ranking::ScoredItem;
use dunlin_models::recommend::ListSink;
use dunlin_os::sync::lock;
use serde_json::json;
use std::borrow::Cow;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// The number of rows that are converted to Parquet columns together.
const BATCH_ROWS: usize = 1 << 16;

/// A row of a Parquet file: the index of the query, the item, the bits of its score, and its rank in the list.
type Row = [u32; 4];

/// The IDs for which lists of items are requested.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Queries<'a> {
    /// Users, who get recommendations.
    Users(&'a [String]),
    /// Items, which get similar items.
    Items(&'a [String]),
}

impl<'a> Queries<'a> {
    fn ids(self) -> &'a [String] {
        let (Queries::Users(ids) | Queries::Items(ids)) = self;
        ids
    }

    /// Returns the columns of a CSV or Parquet file.
    fn column_names(self) -> [&'static str; 4] {
        [if let Queries::Users(_) = self { "user" } else { "similar_to" }, "item", "score", "rank"]
    }
}

/// Writes the lists that `rank` produces to the file `path`, or to standard output. Text has one line per item, or one
/// object per list if `is_json` is set. Only rank 0 of `group` writes. Returns a warning if IDs had to be changed.
///
/// # Errors
/// Returns the error of `rank`, or [`dunlin::Error::Io`] if the output cannot be written.
pub fn write(
    model: &SavedModel,
    queries: Queries,
    (path, is_json): (Option<&Path>, bool),
    group: Group,
    rank: impl FnOnce(ListSink) -> Result<()>,
) -> Result<Option<String>> {
    let lists = Lists { model, queries };
    Output::write(path, group, |output| match output {
        Output::Text(out) if is_json => {
            let encode =
                |query, items: &[ScoredItem], text: &mut Vec<u8>| lists.push_json(query, items, text);
            rank(ListSink::new(&encode, &mut |encoded| out.write(&encoded.bytes)))
        }
        Output::Text(out) => lists.write_lines(rank, group, out),
        Output::Parquet(out) => lists.write_parquet(rank, out),
    })
}

struct Lists<'a> {
    model: &'a SavedModel,
    queries: Queries<'a>,
}

impl Lists<'_> {
    fn item_id(&self, item: u32) -> Cow<'_, str> {
        let (names, item) = (&self.model.names, item as usize);
        names.columns.get(item).map_or_else(|| names.column_name(item).into(), Cow::from)
    }

    fn push_json(&self, query: usize, items: &[ScoredItem], text: &mut Vec<u8>) {
        // A list may have millions of items, so it is not built as a `Value`. The keys are in alphabetical order.
        let id = json!(self.queries.ids()[query]);
        let (before, after) = match self.queries {
            Queries::Users(_) => (String::new(), format!(",\"user\":{id}")),
            Queries::Items(_) => (format!("\"item\":{id},"), String::new()),
        };
        text.extend(format!("{{{before}\"items\":[").bytes());
        for (index, scored) in items.iter().enumerate() {
            text.extend((index > 0).then_some(b','));
            let item = json!({"item": self.item_id(scored.item), "score": f32_to_json(scored.score)});
            let _ = serde_json::to_writer(&mut *text, &item); // Writing to a vector cannot fail.
        }
        text.extend(format!("]{after}}}\n").bytes());
    }

    fn write_lines(
        &self,
        rank: impl FnOnce(ListSink) -> Result<()>,
        group: Group,
        out: &mut TextWriter,
    ) -> Result<()> {
        let (separator, is_csv, all_altered) = (out.separator, out.is_csv(), Mutex::<AlteredIds>::default());
        if is_csv {
            out.write_header(&self.queries.column_names())?;
        }
        let encode = |query: usize, items: &[ScoredItem], lines: &mut Vec<u8>| {
            let mut altered = AlteredIds::default();
            for (scored, rank) in items.iter().zip(1..) {
                altered.push_id(&self.queries.ids()[query], query, separator, lines);
                altered.push_id(&self.item_id(scored.item), query, separator, lines);
                push_f32(lines, scored.score);
                if is_csv {
                    lines.extend(format!(",{rank}").bytes());
                }
                lines.push(b'\n');
            }
            if !altered.is_empty() {
                lock(&all_altered).merge(altered);
            }
        };
        rank(ListSink::new(&encode, &mut |encoded| out.write(&encoded.bytes)))?;
        let altered = std::mem::take(&mut *lock(&all_altered));
        // All ranks list the items that are similar to one.
        let group = if let Queries::Users(_) = self.queries { group } else { Group::single() };
        out.altered_ids = group.reduce(altered, AlteredIds::merge)?.unwrap_or_default();
        Ok(())
    }

    fn write_parquet(
        &self,
        rank: impl FnOnce(ListSink) -> Result<()>,
        out: &mut ParquetWriter,
    ) -> Result<()> {
        let (query_ids, item_ids) = (self.queries.ids(), &self.model.names.columns);
        let (query_role, known_ids) = match self.queries {
            Queries::Users(_) => (KeyRole::User, &self.model.names.rows),
            Queries::Items(_) => (KeyRole::Item, item_ids),
        };
        let query_type = IdType::of(self.model, query_role, query_ids.iter().chain(known_ids));
        let item_type = IdType::of(self.model, KeyRole::Item, item_ids.iter());
        let mut write = |rows: &[Row]| {
            let columns: [ArrayRef; 4] = [
                query_type
                    .to_array(rows.iter().map(|[query, ..]| query_ids[*query as usize].as_str().into())),
                item_type.to_array(rows.iter().map(|[_, item, ..]| self.item_id(*item))),
                Arc::new(Float32Array::from_iter_values(
                    rows.iter().map(|[.., score, _]| f32::from_bits(*score)),
                )),
                Arc::new(Int32Array::from_iter_values(rows.iter().map(|[.., rank]| *rank as i32))),
            ];
            let names = self.queries.column_names().into_iter();
            out.write(names.zip(columns).map(|(name, values)| (name.into(), values, false)).collect())
        };
        let encode = |query: usize, items: &[ScoredItem], bytes: &mut Vec<u8>| {
            for (scored, rank) in items.iter().zip(1..) {
                let row: Row = [query as u32, scored.item, scored.score.to_bits(), rank];
                bytes.extend_from_slice(row.map(u32::to_le_bytes).as_flattened());
            }
        };
        let mut rows = Vec::new();
        rank(ListSink::new(&encode, &mut |encoded| {
            let encoded_rows = encoded.bytes.as_chunks().0.as_chunks().0;
            rows.extend(encoded_rows.iter().map(|row: &[_; 4]| row.map(u32::from_le_bytes)));
            let full_batches = rows.len() / BATCH_ROWS * BATCH_ROWS;
            rows.drain(..full_batches).as_slice().chunks(BATCH_ROWS).try_for_each(&mut write)
        }))?;
        write(&rows)
    }
}

/// The type of a Parquet column of IDs. Integers can be joined with the training data without a cast.
#[derive(Clone, Copy)]
enum IdType {
    Integer,
    Text,
}

impl IdType {
    /// Returns `Integer` if that keeps the spelling of all `ids`, unless the training data declares them as text.
    fn of<'a>(model: &SavedModel, role: KeyRole, mut ids: impl Iterator<Item = &'a String>) -> IdType {
        let is_integer = |id: &String| id.parse::<i64>().is_ok_and(|integer| integer.to_string() == *id);
        if !model.schema().is_text(role) && ids.all(is_integer) { IdType::Integer } else { IdType::Text }
    }

    fn to_array<'a>(self, ids: impl Iterator<Item = Cow<'a, str>>) -> ArrayRef {
        match self {
            IdType::Integer => Arc::new(ids.map(|id| id.parse().ok()).collect::<Int64Array>()),
            IdType::Text => Arc::new(StringArray::from_iter_values(ids)),
        }
    }
}
