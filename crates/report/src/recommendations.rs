//! The output formats of `dunlin recommend`.

use crate::output::{Output, ParquetWriter, TextWriter};
use crate::predictions::f32_to_json;
use arrow_array::{ArrayRef, Float32Array, Int32Array, Int64Array, StringArray};
use dunlin::Result;
use dunlin::data::distributed::Group;
use dunlin::data::{KeyRole, push_f32};
use dunlin::model::SavedModel;
use dunlin_models::ranking::ScoredItem;
use serde_json::json;
use std::path::Path;
use std::sync::Arc;

/// The number of rows that are converted to Parquet columns together.
const BATCH_ROWS: usize = 1 << 16;

/// A function that receives the index of a query and its best items, in order.
pub type EmitList<'a> = &'a mut dyn FnMut((usize, Vec<ScoredItem>)) -> Result<()>;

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

    /// Returns the name of the queries in JSON.
    fn key(self) -> &'static str {
        if let Queries::Users(_) = self { "user" } else { "item" }
    }

    /// Returns the columns of a CSV or Parquet file.
    fn column_names(self) -> [&'static str; 4] {
        [if let Queries::Users(_) = self { "user" } else { "similar_to" }, "item", "score", "rank"]
    }
}

/// Writes the lists that `rank` emits to the file `path`, or to standard output. Text has one line per item, or one
/// object per list if `is_json` is set. Only rank 0 of `group` writes. Returns a warning if IDs had to be changed.
///
/// # Errors
/// Returns the error of `rank`, or [`dunlin::Error::Io`] if the output cannot be written.
pub fn write(
    model: &SavedModel,
    queries: Queries,
    (path, is_json): (Option<&Path>, bool),
    group: Group,
    rank: impl FnOnce(EmitList) -> Result<()>,
) -> Result<Option<String>> {
    let lists = Lists { model, queries };
    Output::write(path, group, |output| match output {
        Output::Text(out) if is_json => rank(&mut |(query, items)| lists.write_json(query, &items, out)),
        Output::Text(out) => {
            if out.is_csv() {
                out.write_header(&queries.column_names())?;
            }
            rank(&mut |(query, items)| lists.write_lines(query, &items, out))
        }
        Output::Parquet(out) => lists.write_parquet(rank, out),
    })
}

struct Lists<'a> {
    model: &'a SavedModel,
    queries: Queries<'a>,
}

impl Lists<'_> {
    fn item_id(&self, scored: &ScoredItem) -> String {
        self.model.names.column_name(scored.item as usize)
    }

    fn write_json(&self, query: usize, items: &[ScoredItem], out: &mut TextWriter) -> Result<()> {
        let item = |scored| json!({"item": self.item_id(scored), "score": f32_to_json(scored.score)});
        let (key, items): (_, Vec<_>) = (self.queries.key(), items.iter().map(item).collect());
        out.write(format!("{}\n", json!({key: self.queries.ids()[query], "items": items})).as_bytes())
    }

    fn write_lines(&self, query: usize, items: &[ScoredItem], out: &mut TextWriter) -> Result<()> {
        let mut lines = Vec::new();
        for (scored, rank) in items.iter().zip(1..) {
            out.push_id(&self.queries.ids()[query], &mut lines);
            out.push_id(&self.item_id(scored), &mut lines);
            push_f32(&mut lines, scored.score);
            if out.is_csv() {
                lines.extend(format!(",{rank}").bytes());
            }
            lines.push(b'\n');
        }
        out.write(&lines)
    }

    fn write_parquet(
        &self,
        rank: impl FnOnce(EmitList) -> Result<()>,
        out: &mut ParquetWriter,
    ) -> Result<()> {
        let (query_ids, item_ids) = (self.queries.ids(), &self.model.names.columns);
        let (query_role, known_ids) = match self.queries {
            Queries::Users(_) => (KeyRole::User, &self.model.names.rows),
            Queries::Items(_) => (KeyRole::Item, item_ids),
        };
        let query_type = IdType::of(self.model, query_role, query_ids.iter().chain(known_ids));
        let item_type = IdType::of(self.model, KeyRole::Item, item_ids.iter());
        let mut write = |rows: &[(usize, i32, ScoredItem)]| {
            let columns: [ArrayRef; 4] = [
                query_type.to_array(rows.iter().map(|row| query_ids[row.0].clone())),
                item_type.to_array(rows.iter().map(|row| self.item_id(&row.2))),
                Arc::new(Float32Array::from_iter_values(rows.iter().map(|row| row.2.score))),
                Arc::new(Int32Array::from_iter_values(rows.iter().map(|row| row.1))),
            ];
            let names = self.queries.column_names().into_iter();
            out.write(names.zip(columns).map(|(name, values)| (name.into(), values, false)).collect())
        };
        let mut rows = Vec::new();
        rank(&mut |(query, items)| {
            rows.extend(items.into_iter().zip(1..).map(|(scored, rank)| (query, rank, scored)));
            if rows.len() >= BATCH_ROWS { write(&std::mem::take(&mut rows)) } else { Ok(()) }
        })?;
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

    fn to_array(self, ids: impl Iterator<Item = String>) -> ArrayRef {
        match self {
            IdType::Integer => Arc::new(ids.map(|id| id.parse().ok()).collect::<Int64Array>()),
            IdType::Text => Arc::new(StringArray::from_iter_values(ids)),
        }
    }
}
