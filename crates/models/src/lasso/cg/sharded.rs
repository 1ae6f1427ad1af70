//! The solver on [sharded columns](dunlin::sharding), for wide sparse data.
//!
//! Each lane holds the [`Search`] for the columns that it owns. In a pass, the owners send their entries of the requested
//! vectors to the lanes that use those columns, and receive the products of those lanes' rows.

use super::columns::{Column, Shifts, scatter};
use super::fit::Fit;
use super::objective::ProductSource;
use super::products::Design;
use super::restriction::{Restriction, View};
use super::search::{Problem, Search};
use super::totals::Totals;
use super::{Cg, has_unconverged_folds, publish_summary};
use crate::lasso::{COLUMN_SUMS, Lasso, moments};
use dunlin::sharding::{ShardGroup, Sharded, first_states};
use dunlin::table::vec_to_fill;
use dunlin::{Block, Params, Result, Sums};
use serde::de::{self, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use std::sync::Arc;

/// The number of values per used column for its shift and for computing its statistics.
const STATISTICS_VECTORS: usize = 10;
/// The largest fraction of the columns for which a working set is used. A restricted search then needs no more memory
/// than a complete one.
const MAX_WORKING_SET_FRACTION: f64 = 0.5;

/// The table whose only value is 1 if the folds did not converge. This solver keeps the sums of the columns in its lanes.
pub(super) const UNCONVERGED_FOLDS: usize = COLUMN_SUMS;

/// The sharded solver for a model with `solver=cg`.
#[derive(Clone, Debug)]
pub(in crate::lasso) struct ShardedCg(pub(in crate::lasso) Lasso);

/// The state of a lane, which its first block holds.
#[derive(Serialize, Deserialize)]
pub(in crate::lasso) struct Lane {
    statistics: Statistics,
    search: Search,
    /// The working set to which `search` is restricted, if any. Either all lanes have one or none.
    #[serde(deserialize_with = "none_if_absent")]
    restriction: Option<Restriction>,
    /// Buffers for the interleaved vectors and products of the columns that the lane uses.
    #[serde(skip)]
    vectors: Vec<f64>,
    #[serde(skip)]
    products: Vec<[f64; 1]>,
}

/// The part of a lane's state that does not change.
#[derive(Serialize, Deserialize)]
struct Statistics {
    /// The columns that the lane owns.
    columns: Vec<Column>,
    initial_weights: Option<Vec<f64>>,
    /// The shifts of the columns that the lane uses.
    shifts: Shifts,
    column_count: usize,
    has_indicators: bool,
    target_center: f64,
}

/// Deserializes a last field that older checkpoints end before.
fn none_if_absent<'de, D: Deserializer<'de>>(input: D) -> std::result::Result<Option<Restriction>, D::Error> {
    struct TagAndValue;
    impl<'de> Visitor<'de> for TagAndValue {
        type Value = Option<Restriction>;

        fn expecting(&self, out: &mut std::fmt::Formatter) -> std::fmt::Result {
            out.write_str("an optional working set")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> std::result::Result<Self::Value, A::Error> {
            // Reading the tag of the option as a byte fails only at the end of the input.
            match fields.next_element::<u8>().unwrap_or(None) {
                None | Some(0) => Ok(None),
                Some(1) => fields.next_element(),
                Some(tag) => Err(de::Error::invalid_value(Unexpected::Unsigned(tag.into()), &self)),
            }
        }
    }
    input.deserialize_tuple(2, TagAndValue)
}

impl Lane {
    /// Returns the search and the problem that it is working on.
    fn split<'a>(&'a mut self, solver: &Cg<'a>) -> (&'a mut Search, Problem<'a>) {
        let Lane { statistics, search, restriction, .. } = self;
        let (columns, source) = match restriction {
            Some(restriction) => (&restriction.columns, ProductSource::WorkingSet),
            None => (&statistics.columns, ProductSource::SparseRows),
        };
        let problem = Problem {
            settings: solver.settings,
            columns,
            column_count: statistics.column_count,
            has_indicators: statistics.has_indicators,
            source,
            rows: solver.model.rows,
            initial_weights: statistics.initial_weights.as_deref(),
        };
        (search, problem)
    }

    fn view(&self) -> Option<&Arc<View>> {
        self.restriction.as_ref()?.view.as_ref()
    }

    /// Returns the shifts of the columns that a pass reads.
    fn shifts(&self) -> &Shifts {
        self.view().map_or(&self.statistics.shifts, |view| &view.shifts)
    }
}

impl Sharded for ShardedCg {
    type State = Option<Lane>;
    type Weight = f64;

    fn begin(&self, _: &Block) -> Option<Lane> {
        None
    }

    fn initialize(
        &self,
        group: &mut ShardGroup,
        states: Vec<Vec<&mut Option<Lane>>>,
        _: &mut Params,
    ) -> Result<()> {
        let first = first_states(states);
        if first[0].is_none() {
            first.into_iter().zip(self.create_lanes(group)?).for_each(|(state, lane)| *state = Some(lane));
        }
        Ok(())
    }

    fn pass(
        &self,
        group: &mut ShardGroup,
        states: Vec<Vec<&mut Option<Lane>>>,
        _: &mut Params,
    ) -> Result<()> {
        let mut first = first_states(states);
        let mut lanes = lanes_of(&mut first);
        if lanes[0].search.is_finished() {
            return Ok(());
        }
        let is_evaluation = lanes[0].search.fits.iter().any(|fit| fit.needs_held_out_error() == Some(true));
        let views = views(group, &mut lanes)?;
        match &views {
            Some(views) => {
                self.multiply(&mut group.restricted_to(views.iter().map(|view| &view.subset)), &mut lanes)?
            }
            None => self.multiply(group, &mut lanes)?,
        }
        let solver = self.solver();
        let mut shards: Vec<_> = lanes.iter_mut().map(|lane| lane.split(&solver)).collect();
        Search::advance_shards(&mut shards, |totals| combine(group, totals))?;
        if views.is_none() && is_evaluation {
            return self.restrict(group, &mut lanes);
        }
        for Lane { search, restriction, .. } in lanes.into_iter().filter(|lane| lane.search.are_fits_idle()) {
            restriction.take().into_iter().for_each(|restriction| restriction.lift(search));
        }
        Ok(())
    }

    fn measure(&self, _: &Block, state: &Option<Lane>, is_first_block: bool, sums: &mut Sums) {
        if let Some(lane) = state.as_ref().filter(|_| is_first_block) {
            let total_weight = self.0.mean_weight * self.0.rows as f64;
            sums.add("squares", lane.search.best.train_error * total_weight);
            sums.add("rows", total_weight);
        }
    }

    fn feature_bytes(&self, used: usize, owned: usize) -> usize {
        let fits = self.solver().fits();
        // Shared columns are also in an incoming message, and twice in an outgoing one while it is built.
        let buffers = (2 * fits + STATISTICS_VECTORS) * used + 3 * fits * (used - owned);
        // The last product of each fit, and the initial, best and published coefficients.
        let state = Search::length(owned, fits) + (fits + 3) * owned;
        size_of::<f64>() * (buffers + state) + size_of::<Column>() * owned
    }

    fn publish(
        &self,
        group: &mut ShardGroup,
        first: &mut [&mut Option<Lane>],
        params: &mut Params,
    ) -> Result<()> {
        let (mut lanes, solver) = (lanes_of(first), self.solver());
        let shards: Vec<_> = lanes.iter_mut().map(|lane| lane.split(&solver)).collect();
        let sums = group.sum_each(|lane, _| shards[lane].0.best.sums(&shards[lane].1))?;
        publish_summary(&lanes[0].search, lanes[0].statistics.target_center, sums, params);
        let is_unconverged = has_unconverged_folds(&lanes[0].search, params);
        params.table_mut::<f64>(UNCONVERGED_FOLDS).row_mut(0)[0] = f64::from(is_unconverged);
        Ok(())
    }

    fn weights(&self, first: &Option<Lane>, owned: &mut [f64]) {
        let Some(Lane { search, restriction, .. }) = first else { return };
        match restriction {
            Some(Restriction { indices, .. }) => scatter(&search.best.weights, indices, owned),
            None => owned.copy_from_slice(&search.best.weights),
        }
    }
}

fn lanes_of<'a>(first: &'a mut [&mut Option<Lane>]) -> Vec<&'a mut Lane> {
    first.iter_mut().filter_map(|state| state.as_mut()).collect()
}

impl ShardedCg {
    fn solver(&self) -> Cg<'_> {
        self.0.cg().expect("only a model with solver=cg is sharded")
    }

    fn create_lanes(&self, group: &mut ShardGroup) -> Result<Vec<Lane>> {
        let (model, columns) = (&self.0, self.column_statistics(group)?);
        let [target_sum, column_count, indicator_count] = group.sum_each(|lane, labels| {
            let count = |accepts: fn(&&Column) -> bool| columns[lane].0.iter().filter(accepts).count() as f64;
            let target_sum = self.weighted_sum(labels, |target| target);
            [target_sum, count(|column| column.rms > 0.0), count(|column| column.is_varying_indicator())]
        })?;
        let target_center = self.center(target_sum);
        let [squares] = group
            .sum_each(|_, labels| [self.weighted_sum(labels, |target| (target - target_center).powi(2))])?;
        let lane = |(lane, (columns, shifts)): (usize, (Vec<Column>, Shifts))| {
            let mut search = Search::new(columns.len(), self.solver().fits());
            search.best.train_error = squares / model.rows as f64;
            let owned = group.features(lane)[..columns.len()].iter();
            let statistics = Statistics {
                columns,
                initial_weights: model
                    .initial_weights
                    .as_ref()
                    .map(|all| owned.map(|column| all[*column as usize]).collect()),
                shifts,
                column_count: column_count as usize,
                has_indicators: indicator_count > 0.0,
                target_center,
            };
            Lane { statistics, search, restriction: None, vectors: Vec::new(), products: Vec::new() }
        };
        Ok(columns.into_iter().enumerate().map(lane).collect())
    }

    /// Returns the value that is subtracted from a column or the targets, given their weighted `sum`.
    fn center(&self, sum: f64) -> f64 {
        if self.0.config.intercept { sum / self.0.rows as f64 } else { 0.0 }
    }

    /// Sums a function of the targets, with sample weights that have a mean of 1.
    fn weighted_sum(&self, labels: &[Block], term: impl Fn(f64) -> f64) -> f64 {
        let rows = labels.iter().flat_map(|block| (0..block.rows()).map(move |row| (block, row)));
        let terms = rows.map(|(block, row)| block.weight(row) * term(block.targets()[row].into()));
        terms.sum::<f64>() / self.0.mean_weight
    }

    /// Returns, for each hosted lane, the statistics of the columns that it owns and the shifts of those that it uses.
    fn column_statistics(&self, group: &mut ShardGroup) -> Result<Vec<(Vec<Column>, Shifts)>> {
        let model = &self.0;
        let lane_weight = |labels: &[Block]| {
            let weight = self.weighted_sum(labels, |_| 1.0);
            [weight, f64::from(weight > 0.0)]
        };
        let [total_weight, lane_count] = group.sum_each(|_, labels| lane_weight(labels))?;
        let mut coverage: Vec<_> = group
            .lanes()
            .map(|lane| vec![lane_weight(group.labels(lane)); group.features(lane).len()])
            .collect();
        group.reduce(&mut coverage, 1)?;
        let sums = sum_columns(group, |_, block, width| {
            moments::sums(block, &model.sample_weights(block), width, model.isa)
        })?;
        let mut centers: Vec<Vec<f64>> =
            sums.iter().map(|sums| sums.iter().map(|[sum]| self.center(*sum)).collect()).collect();
        group.distribute(&mut centers, 1)?;
        let squares = sum_columns(group, |lane, block, _| {
            moments::sparse_squares(block, &model.sample_weights(block), &centers[lane])
        })?;
        let (mut columns, mut offsets) = (Vec::new(), centers);
        for (lane, offsets) in offsets.iter_mut().enumerate() {
            let column = |index: usize| {
                let ([sum], [squares], [weight, lanes]) =
                    (sums[lane][index], squares[lane][index], coverage[lane][index]);
                // A lane that does not use the column has only zeros in it, and cannot shift them.
                let is_in_all_lanes = lanes == lane_count;
                let absent_weight = if is_in_all_lanes { 0.0 } else { total_weight - weight };
                let squares = squares + absent_weight * self.center(sum).powi(2);
                let column = Column::new(model.rows, sum, squares, model.config.intercept);
                offsets[index] = if is_in_all_lanes { column.shift() } else { 0.0 };
                column
            };
            columns.push((0..group.owned(lane)).map(column).collect());
        }
        group.distribute(&mut offsets, 1)?;
        Ok(columns.into_iter().zip(offsets.into_iter().map(Shifts::new)).collect())
    }

    /// Restricts the search to a working set, if it has a small one.
    fn restrict(&self, group: &mut ShardGroup, lanes: &mut [&mut Lane]) -> Result<()> {
        let solver = self.solver();
        let shards = lanes.iter_mut().map(|lane| lane.split(&solver));
        let sets: Option<Vec<_>> = shards.map(|(search, problem)| search.working_set(&problem)).collect();
        let Some(sets) = sets else { return Ok(()) };
        let [size] = group.sum_each(|lane, _| [sets[lane].len() as f64])?;
        if size <= MAX_WORKING_SET_FRACTION * lanes[0].statistics.column_count as f64 {
            for (lane, indices) in lanes.iter_mut().zip(sets) {
                lane.restriction =
                    Some(Restriction::apply(&mut lane.search, &lane.statistics.columns, indices));
            }
        }
        Ok(())
    }

    /// Computes the requested products, and passes them to the fits.
    fn multiply(&self, group: &mut ShardGroup, lanes: &mut [&mut Lane]) -> Result<()> {
        let mut requests: Vec<_> = lanes[0].search.fits.iter().map(Fit::needs_held_out_error).collect();
        if requests[1..].iter().all(Option::is_none) {
            requests.truncate(1);
        }
        let (fits, folds) = (requests.len(), self.solver().folds());
        let vectors = distribute_requests(group, lanes, fits)?;
        let (mut products, mut tails) = (Vec::new(), Vec::new());
        for (index, (lane, vectors)) in lanes.iter_mut().zip(vectors).enumerate() {
            let (mut sums, shifts, target_shift) =
                (std::mem::take(&mut lane.products), lane.shifts(), lane.statistics.target_center);
            sums.clear();
            resize(&mut sums, vectors.len() + fits);
            let mut add_products = |block: &Block| {
                let design = Design { block, shifts, target_shift, folds };
                design.add_sparse_products(self.0.isa, &vectors, &requests, sums.as_flattened_mut());
            };
            group.for_each_block(index, &mut |_, rows| match lane.view() {
                Some(view) => view.for_each_batch(rows.block(), &mut add_products),
                None => add_products(rows.block()),
            })?;
            tails.push(sums[sums.len() - 3 * fits..].as_flattened().to_vec());
            products.push(sums);
            lane.vectors = vectors;
        }
        group.reduce(&mut products, fits)?;
        let tails = group.sum(&tails)?;
        for (lane, products) in lanes.iter_mut().zip(products) {
            let owned = &products.as_flattened()[..lane.search.best.weights.len() * fits];
            for (index, fit) in lane.search.fits[..fits].iter_mut().enumerate() {
                let tail = [0, 1, 2].map(|row| tails[row * fits + index]);
                fit.receive(owned.chunks_exact(fits).map(|row| row[index]), tail, self.0.config.intercept);
            }
            lane.products = products;
        }
        Ok(())
    }
}

/// Returns the hosted lanes' views of the working set, if there is one. This is a collective.
fn views(group: &mut ShardGroup, lanes: &mut [&mut Lane]) -> Result<Option<Vec<Arc<View>>>> {
    let owned = lanes.iter().map(|lane| Some(&lane.restriction.as_ref()?.indices[..]));
    let Some(owned) = owned.collect::<Option<Vec<_>>>() else { return Ok(None) };
    // After a recovery, only some lanes may lack their views.
    let [missing] = group.sum_each(|lane, _| [f64::from(lanes[lane].view().is_none())])?;
    if missing > 0.0 {
        for (subset, lane) in group.subsets(&owned)?.into_iter().zip(lanes.iter_mut()) {
            let view = Arc::new(View::new(subset, &lane.statistics.shifts));
            lane.restriction.iter_mut().for_each(|restriction| restriction.view = Some(Arc::clone(&view)));
        }
    }
    Ok(lanes.iter().map(|lane| lane.view().cloned()).collect())
}

/// Returns the interleaved requests of the first `fits` fits, for the columns of Z that each hosted lane uses.
fn distribute_requests(
    group: &mut ShardGroup,
    lanes: &mut [&mut Lane],
    fits: usize,
) -> Result<Vec<Vec<f64>>> {
    let (mut vectors, mut mean_predictions) = (Vec::new(), Vec::new());
    for lane in lanes.iter_mut() {
        let mut values = std::mem::take(&mut lane.vectors);
        resize(&mut values, (lane.shifts().offsets.len() + 2) * fits);
        let write = |(index, fit): (usize, &Fit)| {
            fit.write_request(values.chunks_exact_mut(fits).map(|row| &mut row[index]))
        };
        mean_predictions.push(lane.search.fits[..fits].iter().enumerate().map(write).collect());
        vectors.push(values);
    }
    group.distribute(&mut vectors, fits)?;
    for (index, mean_prediction) in group.sum(&mean_predictions)?.into_iter().enumerate() {
        let tail = lanes[0].search.fits[index].request_tail(mean_prediction);
        for values in &mut vectors {
            let start = values.len() - 2 * fits + index;
            [values[start], values[start + fits]] = tail;
        }
    }
    Ok(vectors)
}

/// Resizes a buffer that rows access at random.
fn resize<T: Clone + Default>(buffer: &mut Vec<T>, length: usize) {
    if length > buffer.capacity() {
        *buffer = vec_to_fill(length);
    }
    buffer.resize(length, T::default());
}

/// Adds up `block_sums(lane, block, width)`, which has a value for each column that the lane uses. The results for the columns
/// that a lane owns cover all lanes.
fn sum_columns(
    group: &mut ShardGroup,
    block_sums: impl Fn(usize, &Block, usize) -> Vec<f64>,
) -> Result<Vec<Vec<[f64; 1]>>> {
    let mut sums: Vec<_> = group.lanes().map(|lane| vec![[0.0]; group.features(lane).len()]).collect();
    for (lane, sums) in sums.iter_mut().enumerate() {
        group.for_each_block(lane, &mut |_, rows| {
            let values = block_sums(lane, rows.block(), sums.len());
            sums.iter_mut().zip(values).for_each(|([sum], value)| *sum += value);
        })?;
    }
    group.reduce(&mut sums, 1)?;
    Ok(sums)
}

/// Merges the totals of all lanes in order, given those of the `hosted` ones.
fn combine(group: &mut ShardGroup, hosted: Vec<Vec<Totals>>) -> Result<Vec<Totals>> {
    let parts: Vec<Vec<f64>> = hosted.into_iter().map(bytemuck::cast_vec).collect();
    let all = group.concatenate(&parts)?;
    let mut lanes = all.chunks_exact(parts[0].len()).map(bytemuck::cast_slice::<f64, Totals>);
    let mut merged = lanes.next().unwrap_or_default().to_vec();
    lanes.for_each(|lane| merged.iter_mut().zip(lane).for_each(|(merged, totals)| merged.merge(totals)));
    Ok(merged)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_working_set_may_be_absent_from_a_state_but_not_damaged() {
        let statistics = Statistics {
            columns: vec![Column::new(4, 2.0, 1.0, true)],
            initial_weights: None,
            shifts: Shifts::new(vec![0.0]),
            column_count: 1,
            has_indicators: true,
            target_center: 0.5,
        };
        let mut search = Search::new(1, 6);
        search.best.weights[0] = 2.5;
        let stored = postcard::to_vec(&(statistics, search)).unwrap();
        for damaged_working_set in [&[1][..], &[1, 3, 0], &[2]] {
            assert!(postcard::from_bytes::<Lane>(&[&stored, damaged_working_set].concat()).is_err());
        }
        let lane: Lane = postcard::from_bytes(&stored).unwrap();
        assert!(lane.restriction.is_none());
        assert_eq!((lane.search.best.weights, lane.statistics.target_center), (vec![2.5], 0.5));
    }
}
