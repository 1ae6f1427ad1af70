//! The report on a pipeline simulation: the throughput of every layout, and the best layout for each machine
//! count.

use dunlin_spot::pipeline::{self, Calibration, LayerTable, LayoutEstimate, Settings};
use serde_json::json;

/// Simulated layouts with the inputs of the simulation.
pub struct ProfileReport<'a> {
    table: &'a LayerTable,
    settings: &'a Settings,
    fit: Option<&'a Calibration>,
    entries: &'a [LayoutEstimate],
    machines: u32,
}

impl<'a> ProfileReport<'a> {
    /// Creates a report on `entries`, the layouts of `table` on up to `machines` machines. `fit` describes
    /// the calibration of `settings`, if they were fitted to measurements.
    pub fn new(
        table: &'a LayerTable,
        settings: &'a Settings,
        fit: Option<&'a Calibration>,
        entries: &'a [LayoutEstimate],
        machines: u32,
    ) -> ProfileReport<'a> {
        ProfileReport { table, settings, fit, entries, machines }
    }

    /// Returns the layouts that fit in memory, as CSV that [`dunlin_spot::profile::Profile::read`] accepts.
    pub fn to_csv(&self) -> String {
        let ProfileReport { table, entries, .. } = *self;
        let rows = entries.iter().filter_map(|entry| {
            let LayerTable { model, global_batch, micro_batch, .. } = table;
            let (pipelines, stages) = (entry.layout.pipelines, entry.layout.stages);
            let rate = entry.samples_per_second(*global_batch);
            let ms = entry.iteration_ms?;
            Some(format!("\n{model},{global_batch},{micro_batch},{pipelines},{stages},{ms:.3},{rate:.6}"))
        });
        std::iter::once("model,global_batch,micro_batch,dp,pp,iter_ms,samples_per_s".to_string())
            .chain(rows)
            .collect()
    }

    /// Returns the report as one JSON object.
    pub fn to_json(&self) -> serde_json::Value {
        let ProfileReport { table, settings, fit, entries, machines } = *self;
        let best = pipeline::fastest_by_machine_count(entries, machines);
        let rate = |entry: &LayoutEstimate| entry.samples_per_second(table.global_batch);
        let layouts = entries.iter().map(|entry| {
            json!({
                "dp": entry.layout.pipelines, "pp": entry.layout.stages, "iter_ms": entry.iteration_ms,
                "samples_per_second": rate(entry), "memory_gib": entry.memory_gib,
                "recomputing_stages": entry.recomputing, "refused": entry.refused,
            })
        });
        let best = (1..).zip(best).map(|(machines, entry): (u32, _)| {
            let layout = entry.map(|entry| [entry.layout.pipelines, entry.layout.stages]);
            json!({"machines": machines, "layout": layout, "samples_per_second": entry.map_or(0.0, rate)})
        });
        let fit = fit.map(|fit| {
            json!({
                "median_error": fit.median_error, "worst_error": fit.worst_error,
                "rank_correlation": fit.rank_correlation, "rank_correlation_by_dp": fit.by_pipelines,
                "regret_by_machines": fit.regret,
            })
        });
        json!({
            "model": table.model, "global_batch": table.global_batch, "micro_batch": table.micro_batch,
            "compute_scale": settings.compute_scale, "fit": fit,
            "layouts": layouts.collect::<Vec<_>>(), "best": best.collect::<Vec<_>>(),
        })
    }

    /// Returns the report as text.
    pub fn to_text(&self) -> String {
        let ProfileReport { table, settings, fit, entries, machines } = *self;
        let best = pipeline::fastest_by_machine_count(entries, machines);
        let mut lines = vec![format!(
            "{}: {} layers, {:.3} billion parameters, batch {} in micro-batches of {}, {} GiB per machine, \
             compute scale {:.4}",
            table.model,
            table.layers.len(),
            table.parameters() / 1e9,
            table.global_batch,
            table.micro_batch,
            table.memory_gib,
            settings.compute_scale
        )];
        if let Some(fit) = fit {
            lines.push(format!(
                "fitted: median error {:.1} %, worst {:.1} %, rank correlation {:.3}",
                fit.median_error * 100.0,
                fit.worst_error * 100.0,
                fit.rank_correlation
            ));
        }
        lines.push(format!("\n{:>3} {:>3} {:>12} {:>11} {:>7}", "D", "P", "iter ms", "samples/s", "GiB"));
        lines.extend(entries.iter().map(|entry| row(table, entry)));
        lines.push("\nmachines  best layout (D x P)  samples/s".into());
        lines.extend((1..).zip(best).map(|(machines, entry): (u32, _)| match entry {
            Some(entry) => {
                let rate = entry.samples_per_second(table.global_batch);
                format!("{machines:>8}  {:<19} {rate:>9.3}", entry.layout.to_string())
            }
            None => format!("{machines:>8}  does not fit"),
        }));
        lines.join("\n")
    }
}

fn row(table: &LayerTable, entry: &LayoutEstimate) -> String {
    let (pipelines, stages) = (entry.layout.pipelines, entry.layout.stages);
    let (time, rate) = match entry.iteration_ms {
        Some(ms) => (format!("{ms:.1}"), format!("{:.3}", entry.samples_per_second(table.global_batch))),
        None => ("-".into(), "-".into()),
    };
    let note = match (&entry.refused, entry.recomputing) {
        (Some(reason), _) => format!("  {reason}"),
        (None, 0) => String::new(),
        (None, recomputing) => format!("  {recomputing} of {stages} stages recompute activations"),
    };
    format!("{pipelines:>3} {stages:>3} {time:>12} {rate:>11} {:>7.2}{note}", entry.memory_gib)
}
