//! Events as people read them.

use super::Event;

impl Event {
    /// In words, with machines called by `name`; none if it is one of very many, or for the planner alone.
    pub fn words(&self, name: impl Fn(&u64) -> String) -> Option<String> {
        Some(match self {
            Event::Step { .. }
            | Event::Seen { .. }
            | Event::Measured { .. }
            | Event::Asked { .. }
            | Event::Surveyed { .. } => {
                return None;
            }
            Event::Begun { step, .. } => format!("training begins with step {step}"),
            Event::Came { worker, zone, stays, .. } => {
                let zone = zone.as_ref().map_or(String::new(), |zone| format!(", {zone}"));
                format!("{} comes{zone}{}", name(worker), if *stays { ", and stays" } else { "" })
            }
            Event::Noticed { worker, within } => {
                let within = within.map_or(String::new(), |seconds| format!(" in {seconds:.0} s"));
                format!("{} will be taken away{within}", name(worker))
            }
            Event::Gone { worker, handed_over, why } => {
                let handed_over = if *handed_over { "; it had handed over what it had" } else { "" };
                format!("{} is gone: {why}{handed_over}", name(worker))
            }
            Event::Layout { step, pipelines, stages, why, .. } => {
                format!("layout {} from step {step} on: {why}", dunlin_spot::Layout::new(*pipelines, *stages))
            }
            Event::Decided { from, to, why, .. } if from == to => {
                format!("the planner stays with {to}: {why}")
            }
            Event::Decided { from, to, why, .. } => {
                format!("the planner wants {to} instead of {from}: {why}")
            }
            Event::Due { seconds: ..=0.0, .. } => "the deadline has passed; training goes on".into(),
            Event::Due { seconds, chance, more } => {
                let more = match more {
                    Some(0) => String::new(),
                    Some(1) => "; one more machine that stays would make it likely".into(),
                    Some(more) => format!("; {more} more machines that stay would make it likely"),
                    None => "; more machines would not make it likely".into(),
                };
                format!("done within {} with a chance of {:.0} %{more}", span(*seconds), 100.0 * chance)
            }
            Event::Wired { worker, wire } => {
                let (rate, ms) = (8e-6 * wire.bytes_per_second, 1e3 * wire.latency_seconds);
                format!("the way to {} has {rate:.0} Mb/s and takes {ms:.2} ms", name(worker))
            }
            Event::Priced { spot, on_demand } => {
                format!("a machine costs up to ${spot:.3} an hour, one that stays ${on_demand:.3}")
            }
            Event::Released { worker, host, whole_host: false, .. } => {
                format!("machine {worker} is not needed, but its host {host} still is")
            }
            Event::Released { worker, host, dollars_per_hour, .. } => {
                format!(
                    "machine {worker} ({host}) is not needed: switch it off to save ${dollars_per_hour:.3} an hour"
                )
            }
            Event::Wanted { stays, zone, dollars_per_hour } => {
                let kind = if *stays { "machine that stays" } else { "spot machine" };
                let zone = zone.as_ref().map_or(String::new(), |zone| format!(" in {zone}"));
                format!("one more {kind} is wanted{zone}, for ${dollars_per_hour:.3} an hour")
            }
            Event::Saved { step, seconds } => format!("saved after {step} steps, in {seconds:.1} s"),
            Event::Remark { text } => text.clone(),
            Event::Ended { step: 0, reason } => format!("ended: {reason}"),
            Event::Ended { step, reason } if reason == "steps" => format!("all {step} steps are done"),
            Event::Ended { step, reason } => format!("ended after {step} steps: {reason}"),
        })
    }

    /// As other programs are told it: its fields, and `text` if it has words.
    pub fn told(&self) -> serde_json::Value {
        let mut object = serde_json::json!(self);
        if let Some(text) = self.words(|worker| format!("machine {worker}")) {
            object["text"] = text.into();
        }
        object
    }
}

/// A time in the unit that suits it.
pub(crate) fn span(seconds: f64) -> String {
    match seconds {
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3600.0),
    }
}
