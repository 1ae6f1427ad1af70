//! Human-readable descriptions of ledger events.

use super::{Event, LEADER_FAILED, LEADER_RESIGNED};

impl Event {
    /// Describes the event, naming machines with `name`. Returns `None` for frequent events and for those
    /// that only the planner uses.
    pub fn describe(&self, name: impl Fn(&u64) -> String) -> Option<String> {
        Some(match self {
            Event::Step { .. }
            | Event::Seen { .. }
            | Event::Measured { .. }
            | Event::Asked { .. }
            | Event::Surveyed { .. } => {
                return None;
            }
            Event::Begun { step, .. } => format!("training starts at step {step}"),
            Event::Came { worker, zone, stays: is_on_demand, .. } => {
                let zone = zone.as_ref().map_or(String::new(), |zone| format!(", {zone}"));
                format!("{} joined{zone}{}", name(worker), if *is_on_demand { ", on-demand" } else { "" })
            }
            Event::Noticed { worker, within: time_left } => {
                let time_left = time_left.map_or(String::new(), |seconds| format!(" in {seconds:.0} s"));
                format!("{} will be preempted{time_left}", name(worker))
            }
            Event::Gone { worker, handed_over: was_drained, why } => {
                let note = if *was_drained { "; it had been drained" } else { "" };
                format!("{} left: {why}{note}", name(worker))
            }
            Event::Layout { step, pipelines, stages, why, .. } => {
                format!("layout {} from step {step}: {why}", dunlin_spot::Layout::new(*pipelines, *stages))
            }
            Event::Decided { from, to, why, .. } if from == to => {
                format!("the planner keeps {to}: {why}")
            }
            Event::Decided { from, to, why, .. } => {
                format!("the planner chose {to} instead of {from}: {why}")
            }
            Event::Due { seconds: ..=0.0, .. } => "the deadline has passed; training continues".into(),
            Event::Due { seconds, chance: probability, more: extra_machines } => {
                let advice = match extra_machines {
                    Some(0) => String::new(),
                    Some(1) => "; one more on-demand machine would make it likely".into(),
                    Some(count) => format!("; {count} more on-demand machines would make it likely"),
                    None => "; more machines would not make it likely".into(),
                };
                format!(
                    "the probability of finishing within {} is {:.0}%{advice}",
                    format_duration(*seconds),
                    100.0 * probability
                )
            }
            Event::Wired { worker, wire: link } => {
                let (rate, ms) = (8e-6 * link.bytes_per_second, 1e3 * link.latency_seconds);
                format!("the link to {} has {rate:.0} Mb/s bandwidth and {ms:.2} ms latency", name(worker))
            }
            Event::Priced { spot, on_demand } => {
                format!(
                    "a spot machine costs up to ${spot:.3} per hour, and an on-demand machine ${on_demand:.3}"
                )
            }
            Event::Released { worker, host, whole_host: false, .. } => {
                format!("machine {worker} is not needed, but its host {host} still is")
            }
            Event::Released { worker, host, dollars_per_hour, .. } => {
                format!(
                    "machine {worker} ({host}) is not needed: shut it down to save \
                     ${dollars_per_hour:.3} per hour"
                )
            }
            Event::Wanted { stays: is_on_demand, zone, dollars_per_hour } => {
                let kind = if *is_on_demand { "on-demand machine" } else { "spot machine" };
                let zone = zone.as_ref().map_or(String::new(), |zone| format!(" in {zone}"));
                format!("requesting one more {kind}{zone} at ${dollars_per_hour:.3} per hour")
            }
            Event::Saved { step, seconds } => {
                format!("saved a checkpoint after {step} steps in {seconds:.1} s")
            }
            Event::Remark { text } => text.clone(),
            Event::Ended { step: 0, reason } => format!("ended: {}", describe_reason(reason)),
            Event::Ended { step, reason } if reason == "steps" => format!("all {step} steps are done"),
            Event::Ended { step, reason } => format!("ended after {step} steps: {}", describe_reason(reason)),
        })
    }

    /// Returns the event as JSON for other programs: its fields, plus `text` if it has a description.
    pub fn to_json(&self) -> serde_json::Value {
        let mut object = serde_json::json!(self);
        if let Some(text) = self.describe(|worker| format!("machine {worker}")) {
            object["text"] = text.into();
        }
        object
    }
}

/// Returns the display text for a stored [`Event::Ended`] reason.
fn describe_reason(reason: &str) -> &str {
    match reason {
        LEADER_RESIGNED => "the leader stepped down",
        LEADER_FAILED => "the leader failed",
        other => other,
    }
}

/// Formats a duration in a suitable unit.
pub(crate) fn format_duration(seconds: f64) -> String {
    match seconds {
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3600.0),
    }
}
