//! Compares the pipeline simulation with Parcae's measured profile, after fitting one factor per model.

#![allow(clippy::unwrap_used, reason = "a test")]

use crate::common::external_data;
use dunlin_spot::pipeline::{LayerTable, Measurement, Settings, fit, simulate_layout};

#[test]
fn fitted_simulation_matches_parcae_profiles() {
    let Some(text) = external_data("derived/parcae_strategy_throughput.csv") else { return };
    // Columns: model, maximum median error, minimum rank correlation and maximum regret. For all but one D,
    // GPT-6.7B's measured times differ by less than 2%, so their ranks are uninformative.
    for (model, error, rank, regret) in [("gpt-1.5b", 0.065, 0.95, 0.16), ("gpt-6.7b", 0.03, 0.4, 0.02)] {
        let table = LayerTable::built_in(model).unwrap().unwrap();
        let measured = Measurement::read(text.as_bytes(), "profile", model).unwrap();
        let fit = fit(&table, &Settings::default(), &measured).unwrap();
        println!("{model}: {fit:?}");
        assert!(fit.median_error <= error, "{model}: {fit:?}");
        assert!(fit.rank_correlation >= rank, "{model}: {fit:?}");
        assert!(fit.regret.iter().all(|(_, loss)| *loss <= regret), "{model}: {fit:?}");
        assert!(fit.refused.is_empty(), "{model}: {fit:?}");
    }
}

/// Fits the factor to the whole iteration time instead of only to compute.
#[test]
fn scaling_the_whole_iteration_also_matches() {
    let Some(text) = external_data("derived/parcae_strategy_throughput.csv") else { return };
    for (model, limit) in [("gpt-1.5b", 0.08), ("gpt-6.7b", 0.12)] {
        let table = LayerTable::built_in(model).unwrap().unwrap();
        let measured = Measurement::read(text.as_bytes(), "profile", model).unwrap();
        let simulated = |row: &Measurement| {
            simulate_layout(&table, &Settings::default(), row.layout).unwrap().iteration_ms.unwrap()
        };
        let ratios: Vec<f64> = measured.iter().map(|row| row.iteration_ms / simulated(row)).collect();
        // The median error is minimal where the factor fits one layout or balances two; 0.1% steps come
        // close.
        let error_of =
            |factor: f64| median(ratios.iter().map(|ratio| (factor / ratio - 1.0).abs()).collect());
        let factors = (0..2000).map(|step| 0.2 * 1.001f64.powi(step));
        let (error, factor) =
            factors.map(|factor| (error_of(factor), factor)).min_by(|a, b| a.0.total_cmp(&b.0)).unwrap();
        println!("{model}: factor {factor:.3}, median error {error:.4}");
        assert!(error <= limit, "{model}: {error}");
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    (values[values.len() / 2] + values[(values.len() - 1) / 2]) / 2.0
}
