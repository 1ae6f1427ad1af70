//! The view of a spot run, from its ledger.

use super::diagnosis::{Diagnosis, Usage, WINDOW_SECONDS};
use super::{
    Cause, Chart, Curve, Failure, MAX_POINTS, Progress, State, Timeline, View, Worker, latest, thinned,
};
use crate::audit::format_dollars;
use crate::format::{duration, plural};
use crate::ledger::{self, RunLedger, activity_name};
use dunlin_pipeline::audit::{Activity, Audit, Bill, End, Machine, Step};
use dunlin_pipeline::ledger::{Event, LEADER_FAILED, LEADER_RESIGNED};
use std::collections::BTreeMap;

/// Returns the view of a run that has only a ledger. [`add_machines`] completes it.
pub(in crate::run) fn build(ledger: &RunLedger) -> View {
    let audit = &ledger.audit;
    let active = audit.machines.iter().filter(|machine| !matches!(machine.end, End::Gone { .. })).count();
    let mut view = View {
        summary: format!("spot run, {}", plural(active, "machine")),
        state: match (audit.ended.as_deref(), ledger.lines.last()) {
            (_, None) => State::Starting,
            (None | Some(LEADER_FAILED | LEADER_RESIGNED), Some(last)) => State::from_last_record(last.at),
            (Some("interrupted"), _) => State::Stopped,
            (Some(reason), _) if reason.starts_with("failed") => State::Failed,
            _ => State::Finished,
        },
        activities: Activity::ALL.map(activity_name).into(),
        workers: workers(audit),
        timeline: timeline(audit),
        failures: audit.machines.iter().filter_map(|machine| failure(audit, machine)).collect(),
        details: ledger::summary_rows(ledger),
        diagnosis: diagnose(ledger),
        ..View::default()
    };
    view.details.push(("proof".into(), audit.proof.to_string()));
    if let Some(plan) = &audit.plan {
        let settings = [
            ("samples", plan.samples.into()),
            ("batch", plan.batch.into()),
            ("steps", plan.steps),
            ("layers", plan.layers.into()),
        ];
        let settings = settings.into_iter().chain(plan.seed.map(|seed| ("seed", seed)));
        view.settings = settings.map(|(name, value)| (name.into(), value.to_string())).collect();
    }
    add_steps(&mut view, audit);
    add_progress(&mut view, ledger);
    view
}

/// Adds the availability, forecast, spend and events of the machines.
pub(in crate::run) fn add_machines(view: &mut View, ledger: &RunLedger, bill: Option<Bill>) {
    let audit = &ledger.audit;
    let mut changes: Vec<(f64, f64)> = audit.machines.iter().map(|machine| (machine.from, 1.0)).collect();
    changes.extend(
        audit.machines.iter().filter(|machine| machine.end != End::There).map(|machine| (machine.to, -1.0)),
    );
    changes.sort_by(|a, b| a.0.total_cmp(&b.0));
    changes.push((f64::INFINITY, 0.0));
    let (mut counts, mut count) = (Vec::new(), 0.0);
    for (at, change) in changes {
        counts.extend([count, count + change].map(|count| (audit.running_seconds(at), count)));
        count += change;
    }
    view.charts.push(Chart::over_time("Machines available", thinned(&counts, 2 * MAX_POINTS).copied()));
    view.dollars = bill.map(|bill| bill.sum());
    if let Some(bill) = bill {
        let [total, spot, on_demand] = [bill.sum(), bill.spot, bill.on_demand].map(format_dollars);
        view.spot.push(("spent".into(), format!("${total} (${spot} spot, ${on_demand} on demand)")));
        let elapsed = audit.running_seconds(f64::INFINITY);
        if let Some(left) = view.progress.remaining_seconds.filter(|_| elapsed > 0.0) {
            let projected = format_dollars(bill.sum() * (1.0 + left / elapsed));
            view.spot.push(("projected total".into(), format!("${projected} at the mean rate so far")));
        }
    }
    let forecast = ledger.lines.iter().rev().find_map(|line| match line.event {
        Event::Due { seconds, chance, .. } => Some((seconds, 100.0 * chance)),
        _ => None,
    });
    view.spot.extend(forecast.map(|(seconds, percent)| {
        (
            "forecast".into(),
            format!(
                "{percent:.0}% chance of meeting the deadline, estimated {} before it",
                duration(seconds)
            ),
        )
    }));
    view.spot.extend(
        audit.decisions.last().map(|last| ("last decision".into(), format!("{}: {}", last.to, last.why))),
    );
    view.spot.extend(
        ledger::summary_rows(ledger).into_iter().filter(|(name, _)| name == "machines" || name == "layout"),
    );
    view.events.extend(latest(&ledger::events(ledger)).iter().map(|(time, text)| format!("{time} {text}")));
    view.warnings.extend(ledger.warnings());
}

fn name(machine: &Machine) -> String {
    format!("{} (machine {})", machine.host, machine.worker)
}

/// Returns the totals of each machine. A machine that returns under the same name, as after a resume, has one entry.
fn workers(audit: &Audit) -> Vec<Worker> {
    let (mut workers, mut positions) = (Vec::new(), BTreeMap::new());
    for machine in &audit.machines {
        let position = *positions.entry(name(machine)).or_insert_with(|| {
            workers.push(Worker {
                name: name(machine),
                seconds: vec![0.0; Activity::ALL.len()],
                peak_rss_mb: None,
            });
            workers.len() - 1
        });
        machine
            .uses
            .iter()
            .for_each(|span| workers[position].seconds[span.on as usize] += span.to - span.from);
    }
    workers
}

/// Returns the timeline, which omits the periods in which the run was stopped.
fn timeline(audit: &Audit) -> Timeline {
    let names = audit.machines.iter().map(name).collect();
    let mut timeline = Timeline::new(names, Activity::ALL.len(), audit.running_seconds(f64::INFINITY));
    for (row, machine) in audit.machines.iter().enumerate() {
        for span in &machine.uses {
            let (from, to) = (audit.running_seconds(span.from), audit.running_seconds(span.to));
            timeline.add(
                row,
                (from, to),
                &Activity::ALL.map(|activity| f64::from(activity == span.on) * (to - from)),
            );
        }
        timeline.rows[row].notice = machine.noticed.map(|at| audit.running_seconds(at));
        timeline.rows[row].failures.extend(failure(audit, machine).map(|failure| failure.seconds));
    }
    timeline
}

/// Returns the departure of a machine. Its cost is that of the next layout change, unless it was drained before.
fn failure(audit: &Audit, machine: &Machine) -> Option<Failure> {
    let End::Gone { handed_over: was_drained, why } = &machine.end else { return None };
    let layout = audit.layouts.iter().find(|layout| layout.at >= machine.to).filter(|_| !was_drained);
    Some(Failure {
        seconds: audit.running_seconds(machine.to),
        worker: Some(name(machine)),
        cause: if *was_drained { format!("{why}; it had been drained") } else { why.clone() },
        repeated_seconds: layout.map(|layout| layout.repeated_seconds),
        paused_seconds: layout.map(|layout| layout.paused_seconds),
    })
}

/// Adds the loss and the throughput, averaged over groups of steps.
fn add_steps(view: &mut View, audit: &Audit) {
    let mut from = audit.running_seconds(audit.layouts.first().map_or(0.0, |first| first.at));
    let (mut losses, mut throughput) = (Vec::new(), Vec::new());
    for steps in audit.steps.chunks(audit.steps.len().div_ceil(MAX_POINTS).max(1)) {
        let last = &steps[steps.len() - 1];
        let samples: f64 = steps.iter().map(|step| f64::from(step.samples)).sum();
        let loss = steps.iter().map(|step| f64::from(step.samples) * step.loss).sum::<f64>() / samples;
        let to = audit.running_seconds(last.at).max(from);
        losses.push((to as f32, last.step as f64 + 1.0, loss as f32));
        throughput.push((to, samples / (to - from)));
        from = to;
    }
    if let Some(last) = losses.last() {
        view.metrics.insert("loss".into(), last.2.into());
        view.main_metric = Some("loss".into());
        view.curves.push(Curve { name: "loss".into(), points: losses });
        view.charts.push(Chart::over_time("Samples per second", throughput.into_iter()));
    }
    view.quality = view.describe_quality(Some(false));
}

fn add_progress(view: &mut View, ledger: &RunLedger) {
    let audit = &ledger.audit;
    let (done, total) = (audit.steps.len() as f64, audit.plan.as_ref().map(|plan| plan.steps as f64));
    let seconds = audit.running_seconds(f64::INFINITY);
    // Preemptions come in bursts, so the pace is averaged over a longer period than on other clusters.
    let is_old = |step: &Step| audit.running_seconds(step.at) < seconds - 10.0 * WINDOW_SECONDS;
    let pace = match &audit.steps[audit.steps.partition_point(is_old).saturating_sub(1)..] {
        [first, later @ ..] if !later.is_empty() => {
            Some((seconds - audit.running_seconds(first.at)) / later.len() as f64)
        }
        _ => None,
    };
    let left = total.zip(pace).map(|(total, pace)| (total - done).max(0.0) * pace);
    view.progress = Progress {
        unit: "steps",
        done,
        seconds,
        fraction: total.map(|total| (done / total).min(1.0)),
        remaining_seconds: left.filter(|_| view.state == State::Running),
        samples_per_second: (seconds > 0.0).then(|| audit.samples() as f64 / seconds),
    };
    let is_expected = matches!(view.state, State::Running | State::Finished);
    let status = if is_expected { String::new() } else { ledger::describe_status(ledger) };
    view.finish = view.describe_finish(total, false, &status);
}

/// Returns how the machines of the current layout spent its most recent steps.
fn recent_usage(ledger: &RunLedger) -> Vec<Usage> {
    let (mut period, mut busy) = (0.0, BTreeMap::<u64, f64>::new());
    for times in ledger.busy_times.iter().rev() {
        period += times.seconds;
        times.workers.iter().for_each(|(worker, seconds)| *busy.entry(*worker).or_default() += seconds);
        if period >= WINDOW_SECONDS {
            break;
        }
    }
    let usage = |(worker, seconds): (u64, f64)| {
        let (name, work_seconds) = (name(ledger.machine(worker)?), seconds.min(period));
        Some(Usage { name, lanes: 1, work_seconds, wait_seconds: period - work_seconds })
    };
    busy.into_iter().filter_map(usage).collect()
}

fn diagnose(ledger: &RunLedger) -> Diagnosis {
    let (audit, seconds) = (&ledger.audit, ledger.audit.seconds());
    if audit.steps.is_empty() || seconds.sum() <= 0.0 {
        return Diagnosis::default();
    }
    let mut diagnosis = Diagnosis::new(audit.running_seconds(f64::INFINITY), seconds.useful / seconds.sum());
    diagnosis.check(
        Cause::Failures,
        (seconds.repeated + seconds.migrating) / seconds.sum(),
        "Layout changes and repeated work take",
        "Pass --notice so that machines hand over their work, or use a zone with fewer preemptions.",
    );
    let advice = [
        "Replace that machine. If it is as fast as the others, its stage has more work; try fewer stages.",
        "Use a larger global_batch, or more micro_batches to fill the pipeline.",
    ];
    diagnosis.check_workers(&recent_usage(ledger), 1.0, advice);
    let (mut without_machines, mut covered_until) = (0.0, 0.0);
    for machine in &audit.machines {
        without_machines += (audit.running_seconds(machine.from) - covered_until).max(0.0);
        covered_until = audit.running_seconds(machine.to).max(covered_until);
    }
    let elapsed = audit.running_seconds(f64::INFINITY);
    let share = (without_machines + elapsed - covered_until) / elapsed;
    diagnosis.check(
        Cause::NoMachines,
        share,
        "No machine is available for",
        "Start machines in more zones, or add an on-demand one.",
    );
    let advice = "Release the machines that the layout does not use.";
    diagnosis.check(Cause::IdleMachines, seconds.waiting / seconds.sum(), "Machines are idle for", advice);
    diagnosis
}
