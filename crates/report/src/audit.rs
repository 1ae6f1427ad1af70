//! Formats the output of `dunlin audit`: whether every sample was trained on exactly once per epoch, how the
//! machines spent their time, and what they cost.

use crate::format::{append_row, plural};
use crate::ledger::{RunLedger, summary_rows};
use dunlin_pipeline::audit::{Baseline, Bill, MachineSeconds};
use serde_json::{Value, json};
use std::fmt::Write as _;

/// Machine usage is shown in hours if it totals at least this many machine-seconds.
const HOURS_THRESHOLD: f64 = 7200.0;

/// The cost of a run and of alternative policies, as far as prices and a profile are available.
#[derive(Default)]
#[non_exhaustive]
pub struct CostAnalysis {
    /// The cost of the run, if prices are known.
    pub bill: Option<Bill>,
    /// The simulated results of other policies over the same time.
    pub baselines: Vec<Baseline>,
    /// Explanations of any missing results.
    pub notes: Vec<String>,
}

/// Returns the audit and its costs as a text table.
pub fn to_text(ledger: &RunLedger, costs: &CostAnalysis) -> String {
    let mut text = String::new();
    let audit = &ledger.audit;
    append_row(&mut text, "proof", &audit.proof.to_string());
    for (name, value) in summary_rows(ledger) {
        append_row(&mut text, &name, &value);
    }
    if !audit.decisions.is_empty() {
        let changes = audit.decisions.iter().filter(|decision| decision.from != decision.to).count();
        let decision_count = plural(audit.decisions.len(), "decision");
        append_row(
            &mut text,
            "planner",
            &format!("{decision_count}, {changes} of which changed the layout; see --json for the reasons"),
        );
    }
    // Runs of the built-in models have no plan in their ledger, and do not record when each machine was
    // training.
    if audit.plan.is_some() {
        append_machine_time(&mut text, audit.seconds());
    }
    if let Some(bill) = &costs.bill {
        let (spot, on_demand) = (format_dollars(bill.spot), format_dollars(bill.on_demand));
        let _ = writeln!(
            text,
            "\n$ {} for machines: {spot} spot, {on_demand} on demand",
            format_dollars(bill.sum())
        ); // Writing to a `String` cannot fail.
        append_baselines(&mut text, ledger, costs);
    }
    let ledger_warnings = ledger.warnings();
    if !ledger_warnings.is_empty() || !costs.notes.is_empty() {
        text.push('\n');
    }
    for note in ledger_warnings.iter().chain(&costs.notes) {
        let _ = writeln!(text, "{note}");
    }
    text
}

/// Appends the machine time by activity, as totals and percentages.
fn append_machine_time(text: &mut String, seconds: MachineSeconds) {
    let total_seconds = seconds.sum();
    if total_seconds <= 0.0 {
        return;
    }
    let (unit, name) =
        if total_seconds < HOURS_THRESHOLD { (1.0, "machine-seconds") } else { (3600.0, "machine-hours") };
    let _ = writeln!(
        text,
        "\n{name:<17} {:>10} {:>10} {:>10} {:>10} {:>10}",
        "useful", "repeated", "migrating", "waiting", "all"
    );
    let values = seconds.to_array().into_iter().chain([total_seconds]);
    let (amounts, shares): (String, String) = values
        .map(|part| (format!(" {:>10.2}", part / unit), format!(" {:>9.1}%", 100.0 * part / total_seconds)))
        .unzip();
    let _ = writeln!(text, "{:<17}{amounts}\n{:<17}{shares}", "", "");
}

/// Appends a comparison of this run with what other policies would have trained in the same time.
fn append_baselines(text: &mut String, ledger: &RunLedger, costs: &CostAnalysis) {
    let (Some(bill), false) = (&costs.bill, costs.baselines.is_empty()) else { return };
    let elapsed = ledger.audit.running_seconds(f64::INFINITY);
    let _ = writeln!(
        text,
        "\n{:<32} {:>12} {:>10} {:>10} {:>10}",
        "in the same time", "samples", "samples/s", "$", "$/million"
    );
    let mut append_line = |name: &str, samples: f64, dollars: f64| {
        let per_million = if samples > 0.0 { format_dollars(1e6 * dollars / samples) } else { "-".into() };
        let throughput = if elapsed > 0.0 { samples / elapsed } else { 0.0 };
        let _ = writeln!(
            text,
            "{name:<32} {samples:>12.0} {throughput:>10.1} {:>10} {per_million:>10}",
            format_dollars(dollars)
        );
    };
    append_line("this run", ledger.audit.samples() as f64, bill.sum());
    for baseline in &costs.baselines {
        append_line(&format!("{} ({})", baseline.about, baseline.policy), baseline.samples, baseline.dollars);
    }
    let _ = writeln!(
        text,
        "All rows except the first are simulations with this run's profile, in whole planner intervals. \
         They are unreliable for runs of a few minutes."
    );
}

/// Formats dollars with two decimals, or four for amounts below one dollar.
pub(crate) fn format_dollars(dollars: f64) -> String {
    if dollars != 0.0 && dollars < 1.0 { format!("{dollars:.4}") } else { format!("{dollars:.2}") }
}

/// Returns the audit and its costs as one JSON object.
pub fn to_json(ledger: &RunLedger, costs: &CostAnalysis) -> Value {
    let mut object = ledger.to_json();
    object["dollars"] = json!(costs.bill);
    object["instead"] = json!(costs.baselines);
    object
}
