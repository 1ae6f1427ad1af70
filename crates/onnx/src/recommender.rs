//! The graphs of `mf` and `implicit`, which score pairs of a user and an item.

use crate::graph::{Graph, Value, int};
use crate::matrix::Matrix;
use crate::proto::DataType::{Float, String as Text};
use dunlin::Result;
use dunlin::data::Names;
use dunlin::model::SavedModel;

/// Returns the entry `7` for each ID such as `7.0`, if the readers match the two. pandas writes integers in that form
/// if their column has a missing value.
fn integer_aliases(entries: &[(String, usize)]) -> Vec<(String, usize)> {
    let aliases: Vec<_> =
        entries.iter().filter_map(|(id, row)| Some((id.strip_suffix(".0")?, *row))).collect();
    if aliases.is_empty() {
        return Vec::new();
    }
    let names = Names { rows: entries.iter().map(|(id, _)| id.clone()).collect(), ..Names::default() };
    let matches = names.find_rows(aliases.iter().map(|(alias, _)| *alias));
    let matching = aliases.into_iter().zip(matches).filter(|((_, row), found)| *found == Some(*row as u32));
    matching.map(|((alias, row), _)| (alias.to_string(), row)).collect()
}

/// Adds the input `name`, and returns the row of `table` for each of its IDs. An unknown ID gets zeros.
fn embed(graph: &mut Graph, name: &str, id_of: &dyn Fn(usize) -> String, table: Matrix) -> Value {
    let mut entries: Vec<_> = (0..table.rows()).map(|row| (id_of(row), row)).collect();
    entries.extend(integer_aliases(&entries));
    let ids = graph.input(name, Text, &[]);
    let (rows, table) =
        (graph.look_up(&ids, &entries, table.rows()), graph.matrix(Float, &table.with_zero_row()));
    graph.op("Gather", &[&table, &rows])
}

/// Returns the dot product of the factors of each pair, plus the biases if the tables have a column for them.
fn scores(graph: &mut Graph, model: &SavedModel) -> Result<Value> {
    let names = &model.names;
    let user_id = |row: usize| names.rows.get(row).cloned().unwrap_or_else(|| row.to_string());
    let (users, items) = (Matrix::from_table(model, "users")?, Matrix::from_table(model, "items")?);
    let width = users.width;
    let rank = model.card.settings["rank"].as_u64().map_or(width, |rank| rank as usize);
    let users = embed(graph, "user", &user_id, users);
    let items = embed(graph, "item", &|row| names.column_name(row), items);
    let mut terms = graph.op("Mul", &[&users, &items]);
    if rank < width {
        let [start, middle, end, axes] =
            [0, rank, width, 1].map(|index| graph.integers(&[1], &[index as i64]));
        let sums = graph.op("Add", &[&users, &items]);
        let products = graph.op("Slice", &[&terms, &start, &middle, &axes]);
        let biases = graph.op("Slice", &[&sums, &middle, &end, &axes]);
        terms = graph.op_with("Concat", &[&products, &biases], vec![int("axis", 1)]);
    }
    Ok(graph.row_sums(&terms))
}

pub(crate) fn mf(graph: &mut Graph, model: &SavedModel) -> Result<()> {
    let (scores, shape) = (scores(graph, model)?, &model.card.shape);
    let mean = if model.card.settings["center"] == false { 0.0 } else { shape.mean_target };
    let ratings = graph.op_with_row("Add", &scores, Float, &[mean]);
    let [min, max] =
        [shape.min_target, shape.max_target].map(|bound| graph.numbers(Float, &[], &[bound.into()]));
    let ratings = graph.op("Clip", &[&ratings, &min, &max]);
    graph.output("rating", &ratings, Float, &[1]);
    Ok(())
}

pub(crate) fn implicit(graph: &mut Graph, model: &SavedModel) -> Result<()> {
    let scores = scores(graph, model)?;
    graph.output("score", &scores, Float, &[1]);
    Ok(())
}
