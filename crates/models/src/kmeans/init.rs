//! Chooses the initial centers. This takes several *rounds*, in each of which the engine calls `begin` for
//! every data block and then sums the lanes' updates.
//!
//! k-means++ samples center k + 1 with probability D² / Σ D², where D² is a row's squared distance from the
//! nearest of the centers 0..=k. The sampling is distributed over blocks as a *race*: the minimum of
//! independent exponential random variables is attained by each with a probability proportional to its rate.
//! In one round, every block updates its D², draws an exponential time with rate Σ D² from the random stream
//! of (block, round), and proposes one of its rows, sampled in proportion to D². The proposal with the
//! earliest time wins. This is equivalent to sampling among all rows, and the result depends on the block
//! boundaries but not on the lanes. In the next round, the block that holds the winning row writes it to a
//! shared table. With several trials there is one race per trial, and a third round compares the winners
//! (`kmeans/greedy.rs`).
//!
//! With sample weights v, D² becomes v D². The first center, or all centers of a random initialization, are
//! sampled in proportion to v before the first round. Greedy k-means++ does not start from an all-zero row, which in
//! text is closer to nearly every row than any other is.

use super::exact::{ExactCenter, distances};
use super::{
    CENTERS, CHOSEN_ROW, InitMethod, Kmeans, MOVED_FRACTION, ROUND, RowState, SIZES, STATE, greedy, propose,
    take_proposals,
};
use crate::factors::sample_distinct;
use dunlin::algorithm::Survey;
use dunlin::data::Rows;
use dunlin::rng::stream;
use dunlin::{Block, Error, Params, Result, Unit};
use std::sync::OnceLock;

/// The purpose of a round. The k-means++ phases carry the index of the center being chosen.
pub(super) enum Phase {
    /// Sets the first center, or all of them if they are random or given.
    SetInitial,
    /// Every block proposes rows, of which the earliest in each race wins.
    Propose(usize),
    /// The blocks that hold the winning rows write them to a shared table.
    Publish(usize),
    /// Every block scores the winners of all trials, so that the best can be kept.
    Score(usize),
}

fn rounds_per_center(model: &Kmeans) -> usize {
    if model.trials > 1 { 3 } else { 2 }
}

/// Returns the number of rounds that initialization takes.
pub(super) fn round_count(model: &Kmeans) -> usize {
    match (&model.initial_centers, model.config.start) {
        (None, InitMethod::Plusplus) => 1 + rounds_per_center(model) * (model.config.clusters - 1),
        _ => 1,
    }
}

/// Returns the number of centers that the first round sets to rows.
pub(super) fn initial_count(model: &Kmeans) -> usize {
    if model.config.start == InitMethod::Random { model.config.clusters } else { 1 }
}

pub(super) fn phase(model: &Kmeans, round: usize) -> Phase {
    let Some(round) = round.checked_sub(1) else { return Phase::SetInitial };
    let cluster = 1 + round / rounds_per_center(model);
    match round % rounds_per_center(model) {
        0 => Phase::Propose(cluster),
        1 => Phase::Publish(cluster),
        _ => Phase::Score(cluster),
    }
}

/// Runs one initialization round for a block.
pub(super) fn run_round(model: &Kmeans, unit: &Unit, params: &mut Params, local: &mut RowState) {
    let Some(rows) = Rows::of(unit.block) else { return };
    let write = |params: &mut Params, cluster: usize, row: usize| {
        if (unit.block.first_row..unit.block.end_row).contains(&row) {
            write_center(params, cluster, rows, row - unit.block.first_row);
        }
    };
    match phase(model, unit.epoch) {
        Phase::SetInitial if model.initial_centers.is_some() => {}
        Phase::SetInitial if model.config.start == InitMethod::Random => {
            let sampled_rows = model.sampled_rows.get().cloned();
            let sampled_rows = sampled_rows.unwrap_or_else(|| {
                sample_distinct(stream(unit.seed, "kmeans rows", &[]), model.rows, model.config.clusters)
            });
            sampled_rows.iter().enumerate().for_each(|(cluster, row)| write(params, cluster, *row));
        }
        Phase::SetInitial => {
            write(params, 0, first_row(model, model.sampled_rows.get(), unit.seed));
        }
        Phase::Propose(cluster) => propose_rows(unit, rows, params, local, cluster - 1, model.trials),
        Phase::Publish(_) if model.trials > 1 => greedy::publish_candidates(unit.block, rows, params, local),
        Phase::Publish(cluster) => {
            let chosen_row = params.table::<f64>(STATE).row(0)[CHOSEN_ROW] as usize;
            write(params, cluster, chosen_row);
        }
        Phase::Score(_) => greedy::score_candidates(unit.block, rows, params, local),
    }
}

/// The centers that blocks have needed in double precision, by cluster.
struct ExactCenters(Vec<OnceLock<ExactCenter>>);

impl ExactCenters {
    fn get(params: &Params, cluster: usize) -> &ExactCenter {
        let clusters = params.replicas[CENTERS].spec.width;
        let all = params.derived(CENTERS, || ExactCenters((0..clusters).map(|_| OnceLock::new()).collect()));
        all.0[cluster].get_or_init(|| ExactCenter::new(params, cluster))
    }
}

/// Updates D² for the center `newest_center`, and enters the block in each trial's race.
fn propose_rows(
    unit: &Unit,
    rows: Rows,
    params: &mut Params,
    local: &mut RowState,
    newest_center: usize,
    trials: usize,
) {
    let center = ExactCenters::get(params, newest_center);
    let RowState { squared_norms, min_distances, .. } = local;
    min_distances.resize(squared_norms.len(), f64::INFINITY);
    distances(rows, 0..squared_norms.len(), center, |row, distance| {
        min_distances[row] = min_distances[row].min(distance);
    });
    let mut total_weight = 0.0;
    let running_sum = |(row, min_distance): (usize, &f64)| {
        total_weight += unit.block.weight(row) * min_distance;
        total_weight
    };
    let cumulative: Vec<f64> = min_distances.iter().enumerate().map(running_sum).collect();
    if total_weight <= 0.0 {
        return;
    }
    let mut rng = unit.rng("kmeans race");
    for trial in 0..trials {
        // The argument of the logarithm is positive. The time must be positive too, because the priority is
        // divided by it.
        let time = (-libm::log(1.0 - rng.unit())).max(f64::MIN_POSITIVE);
        let target = rng.unit() * total_weight;
        let row = cumulative.partition_point(|sum| *sum <= target && *sum < total_weight);
        propose(params, unit.lane, trial, total_weight / time, unit.block.first_row + row);
    }
}

/// Sets a center to a row of the block, with size 1.
fn write_center(params: &mut Params, cluster: usize, rows: Rows, row: usize) {
    let mut centers = params.table_mut::<f32>(CENTERS);
    rows.for_each_entry(row, |column, value| {
        if value != 0.0 {
            centers.row_mut(column)[cluster] = value;
        }
    });
    params.table_mut::<f64>(SIZES).row_mut(0)[cluster] = 1.0;
}

/// Returns the first center of k-means++, which is drawn uniformly unless the survey has `sampled` one.
fn first_row(model: &Kmeans, sampled: Option<&Vec<usize>>, seed: u64) -> usize {
    let uniform = || stream(seed, "kmeans first", &[]).below(model.rows);
    sampled.and_then(|rows| rows.first().copied()).unwrap_or_else(uniform)
}

/// Returns the rows that become the initial centers, or `None` if a uniform draw suffices.
pub(super) fn survey_rows(model: &Kmeans, data: &mut Survey) -> Result<Option<Vec<usize>>> {
    let count = initial_count(model);
    let sampled = model.is_weighted.then(|| sample_by_weight(data, count, |_, _| true)).transpose()?;
    if round_count(model) == 1 || model.trials == 1 {
        return Ok(sampled);
    }
    let first = first_row(model, sampled.as_ref(), data.seed);
    let check = |is_zero: &mut bool, block: &Block| {
        *is_zero |=
            (block.first_row..block.end_row).contains(&first) && !is_nonzero(block, first - block.first_row);
    };
    if !data.all_reduce(false, check, |is_zero, other| *is_zero |= other)? {
        return Ok(sampled);
    }
    Ok(Some(sample_by_weight(data, count, is_nonzero)?).filter(|rows| !rows.is_empty()).or(sampled))
}

fn is_nonzero(block: &Block, row: usize) -> bool {
    Rows::of(block).is_some_and(|rows| rows.squared_norm(row) > 0.0)
}

/// Samples up to `count` eligible rows without replacement, in proportion to their weights. Each row draws an
/// exponential time whose rate is its weight, and the earliest rows win.
fn sample_by_weight(
    data: &mut Survey,
    count: usize,
    is_eligible: fn(&Block, usize) -> bool,
) -> Result<Vec<usize>> {
    let keep_earliest = |earliest: &mut Vec<(f64, usize)>, others: Vec<(f64, usize)>| {
        earliest.extend(others);
        earliest.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        earliest.truncate(count);
    };
    let seed = data.seed;
    let add_block = |earliest: &mut Vec<(f64, usize)>, block: &Block| {
        let mut rng = stream(seed, "kmeans by weight", &[u64::from(block.id)]);
        let draw = |row| (-libm::log(1.0 - rng.unit()) / block.weight(row), block.first_row + row);
        keep_earliest(earliest, (0..block.rows()).filter(|row| is_eligible(block, *row)).map(draw).collect());
    };
    let earliest = data.reduce(Vec::new(), add_block, keep_earliest)?;
    Ok(earliest.into_iter().take(count).map(|(_, row)| row).collect())
}

/// Finishes an initialization round, recording the winners if it was a race.
///
/// # Errors
/// Returns [`Error::Data`] if every row equals an existing center.
pub(super) fn finish_round(model: &Kmeans, params: &mut Params) -> Result<()> {
    let round = params.table::<f64>(STATE).row(0)[ROUND] as usize;
    if round == round_count(model) {
        return Ok(()); // This is a training clock without rows.
    }
    let mut chosen_row = 0;
    match phase(model, round) {
        Phase::SetInitial => {
            for (cluster, values) in model.initial_centers.iter().flatten().enumerate() {
                write_center(params, cluster, Rows::Dense { width: values.len(), values, count: 1 }, 0);
            }
            for (cluster, size) in model.initial_sizes.iter().enumerate() {
                params.table_mut::<f64>(SIZES).row_mut(0)[cluster] = *size;
            }
        }
        Phase::Propose(distinct_rows) => {
            let winner = |trial| take_proposals(params, trial).first().map(|(_, row)| *row);
            let Some(winners) = (0..model.trials).map(winner).collect::<Option<Vec<usize>>>() else {
                let clusters = model.config.clusters;
                return Err(Error::Data(format!(
                    "kmeans: clusters = {clusters}, but the training data has only {distinct_rows} distinct \
                     rows; use clusters = {distinct_rows} or fewer"
                )));
            };
            match winners[..] {
                [row] => chosen_row = row,
                _ => greedy::set_candidates(params, &winners),
            }
        }
        Phase::Publish(_) if model.trials > 1 => greedy::clear_scores(params),
        Phase::Publish(_) => {}
        Phase::Score(cluster) => greedy::select_best_candidate(params, cluster),
    }
    let mut state = params.table_mut::<f64>(STATE);
    let state = state.row_mut(0);
    (state[ROUND], state[CHOSEN_ROW], state[MOVED_FRACTION]) = (round as f64 + 1.0, chosen_row as f64, 1.0);
    Ok(())
}
