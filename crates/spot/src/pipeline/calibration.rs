//! Calibrates the pipeline simulator: fits the factor by which it scales all compute times so that its
//! iteration times match measured ones.

use super::{LayerTable, Settings, simulate_layout};
use crate::{Error, Layout, Result};
use std::collections::BTreeMap;
use std::io::BufRead;

/// Maximum number of rows in a file of measurements.
const MAX_ROWS: usize = 1_000_000;

/// A measured iteration.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Measurement {
    /// Pipelines and stages.
    pub layout: Layout,
    /// Duration of the iteration, in milliseconds.
    pub iteration_ms: f64,
}

impl Measurement {
    /// Reads the rows for `model` from CSV with the columns
    /// `model,global_batch,micro_batch,dp,pp,iter_ms,...`.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if a row is invalid or the file has no rows for `model`.
    pub fn read(input: impl BufRead, name: &str, model: &str) -> Result<Vec<Measurement>> {
        let mut rows = Vec::new();
        for (line_index, line) in input.lines().enumerate() {
            let location = format!("{name}:{}", line_index + 1);
            let line = line.map_err(|error| Error::data(format!("{location}: {error}")))?;
            let fields: Vec<&str> = line.split(',').map(str::trim).collect();
            if line_index == 0 && fields.first() == Some(&"model")
                || line.trim().is_empty()
                || line.starts_with('#')
            {
                continue;
            }
            if fields.first() == Some(&model) {
                rows.push(Measurement::parse_row(&fields).ok_or_else(|| {
                    Error::data(format!(
                        "{location}: {line:?} is invalid: expected \
                         model,global_batch,micro_batch,dp,pp,iter_ms with positive dp, pp and iter_ms"
                    ))
                })?);
            }
            if line_index >= MAX_ROWS {
                return Err(Error::data(format!("{location}: more than {MAX_ROWS} rows")));
            }
        }
        match rows.is_empty() {
            true => Err(Error::data(format!("{name}: no row of model {model}"))),
            false => Ok(rows),
        }
    }

    fn parse_row(fields: &[&str]) -> Option<Measurement> {
        let [_, _, _, pipelines, stages, time, ..] = fields else { return None };
        let size = |text: &str| text.parse::<u32>().ok().filter(|size| (1..=65_536).contains(size));
        let layout = Layout::new(size(pipelines)?, size(stages)?);
        let iteration_ms = time.parse::<f64>().ok().filter(|ms| ms.is_finite() && *ms > 0.0)?;
        Some(Measurement { layout, iteration_ms })
    }
}

/// How well the simulated iterations match measured ones.
#[derive(Clone, Debug, PartialEq)]
pub struct Calibration {
    /// The fitted [`Settings::compute_scale`].
    pub compute_scale: f64,
    /// Median over the layouts of |simulated / measured - 1|.
    pub median_error: f64,
    /// The maximum of those errors.
    pub worst_error: f64,
    /// Spearman's rank correlation of simulated and measured iteration times over all layouts.
    pub rank_correlation: f64,
    /// The rank correlation among the layouts with the same number of pipelines, for each number that has at
    /// least three layouts.
    pub by_pipelines: Vec<(u32, f64)>,
    /// For each machine count, the measured relative slowdown of the layout that the simulation selects,
    /// compared with the best measured layout that fits. 0 means no slowdown.
    pub regret: Vec<(u32, f64)>,
    /// Measured layouts that the simulation rejects. They are excluded from the other fields.
    pub refused: Vec<Layout>,
}

/// Finds the compute scale with the smallest median error, searching 0.02 to 50 in 5% steps and refining in
/// 0.25% steps.
///
/// # Errors
/// Returns [`Error::Data`] if `measured` is empty or none of its layouts fits, and the errors of
/// [`simulate_layout`].
pub fn fit(table: &LayerTable, settings: &Settings, measured: &[Measurement]) -> Result<Calibration> {
    let simulate = |compute_scale: f64, rows: &[Measurement]| -> Result<Vec<Option<f64>>> {
        let settings = Settings { compute_scale, ..*settings };
        rows.iter().map(|row| Ok(simulate_layout(table, &settings, row.layout)?.iteration_ms)).collect()
    };
    let max_depth = table.layers.len() as u32;
    let (usable, mut rejected): (Vec<Measurement>, Vec<Measurement>) =
        measured.iter().partition(|row| row.layout.stages <= max_depth && !row.layout.is_idle());
    let times = simulate(settings.compute_scale, &usable)?;
    let (fitting, too_large): (Vec<_>, Vec<_>) =
        usable.into_iter().zip(times).partition(|(_, ms)| ms.is_some());
    rejected.extend(too_large.into_iter().map(|(row, _)| row));
    let rows: Vec<Measurement> = fitting.into_iter().map(|(row, _)| row).collect();
    if rows.is_empty() {
        return Err(Error::data(format!("none of {} measured layouts fits in memory", measured.len())));
    }
    let errors = |scale: f64| -> Result<(Vec<f64>, Vec<f64>)> {
        let times: Vec<f64> = simulate(scale, &rows)?.into_iter().flatten().collect();
        let mut errors: Vec<f64> =
            times.iter().zip(&rows).map(|(ms, row)| (ms / row.iteration_ms - 1.0).abs()).collect();
        errors.sort_by(f64::total_cmp);
        Ok((times, errors))
    };
    let mut best = (f64::INFINITY, 1.0);
    let mut try_scale = |scale: f64| -> Result<f64> {
        let error = median(&errors(scale)?.1);
        if error < best.0 {
            best = (error, scale);
        }
        Ok(best.1)
    };
    let mut coarse = 1.0;
    for step in 0..=160 {
        coarse = try_scale(0.02 * 1.05f64.powi(step))?;
    }
    for step in -20..=20 {
        try_scale(coarse * 1.0025f64.powi(step))?;
    }
    let (times, errors) = errors(best.1)?;
    Ok(Calibration {
        compute_scale: best.1,
        median_error: best.0,
        worst_error: errors[errors.len() - 1],
        rank_correlation: spearman(&times, &rows),
        by_pipelines: by_pipelines(&times, &rows),
        regret: regret(&times, &rows),
        refused: rejected.into_iter().map(|row| row.layout).collect(),
    })
}

/// Returns the median of a sorted, nonempty slice.
fn median(sorted: &[f64]) -> f64 {
    (sorted[(sorted.len() - 1) / 2] + sorted[sorted.len() / 2]) / 2.0
}

fn spearman(times: &[f64], rows: &[Measurement]) -> f64 {
    let measured: Vec<f64> = rows.iter().map(|row| row.iteration_ms).collect();
    let (a, b) = (ranks(times), ranks(&measured));
    let mean = (a.len() as f64 + 1.0) / 2.0;
    let products = |x: &[f64], y: &[f64]| x.iter().zip(y).map(|(x, y)| (x - mean) * (y - mean)).sum::<f64>();
    let norm = (products(&a, &a) * products(&b, &b)).sqrt();
    if norm == 0.0 { 0.0 } else { products(&a, &b) / norm }
}

/// Returns 1-based ranks, averaging ties.
fn ranks(values: &[f64]) -> Vec<f64> {
    let rank = |value: &f64| {
        let below = values.iter().filter(|other| *other < value).count() as f64;
        let same = values.iter().filter(|other| *other == value).count() as f64;
        below + (same + 1.0) / 2.0
    };
    values.iter().map(rank).collect()
}

fn by_pipelines(times: &[f64], rows: &[Measurement]) -> Vec<(u32, f64)> {
    let mut groups: BTreeMap<u32, (Vec<f64>, Vec<Measurement>)> = BTreeMap::new();
    for (time, row) in times.iter().zip(rows) {
        let group = groups.entry(row.layout.pipelines).or_default();
        group.0.push(*time);
        group.1.push(*row);
    }
    let groups = groups.into_iter().filter(|(_, (times, _))| times.len() >= 3);
    groups.map(|(pipelines, (times, rows))| (pipelines, spearman(&times, &rows))).collect()
}

fn regret(times: &[f64], rows: &[Measurement]) -> Vec<(u32, f64)> {
    let max_machines = rows.iter().map(|row| row.layout.machines()).max().unwrap_or(0);
    let regret_at = |machines: u32| {
        let fitting = || times.iter().zip(rows).filter(move |(_, row)| row.layout.machines() <= machines);
        let selected = fitting().min_by(|a, b| a.0.total_cmp(b.0))?.1.iteration_ms;
        let best = fitting().map(|(_, row)| row.iteration_ms).fold(f64::INFINITY, f64::min);
        Some((machines, selected / best - 1.0))
    };
    (1..=max_machines).filter_map(regret_at).collect()
}
