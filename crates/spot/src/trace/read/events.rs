//! Parses traces with one row per arrival or preemption: `ms,add|remove,machine[,zone]`.

use super::{Content, ReadOptions, RowParser, TraceFile, excerpt, parse_integer};
use crate::trace::{Change, Event, PresentMachines, Trace};

/// Maximum timestamp in milliseconds (about 300 years), which prevents overflow in sums.
const MAX_MS: u64 = 10_000_000_000_000;

pub(super) struct EventParser {
    options: ReadOptions,
    present: PresentMachines,
    events: Vec<Event>,
}

impl EventParser {
    pub(super) fn new(options: ReadOptions) -> EventParser {
        EventParser { options, present: PresentMachines::default(), events: Vec::new() }
    }
}

fn parse_event(fields: &[&str]) -> Result<Event, String> {
    let (ms, change, machine, zone) = match fields {
        [ms, change, machine] => (ms, change, machine, None),
        [ms, change, machine, zone] => (ms, change, machine, Some(*zone).filter(|zone| !zone.is_empty())),
        _ => return Err(format!("{} columns; expected ms,add|remove,machine[,zone]", fields.len())),
    };
    let ms = parse_integer(ms, "time")?;
    if ms > MAX_MS {
        return Err(format!("time {ms} ms exceeds the limit of {MAX_MS}"));
    }
    let change = match change.to_ascii_lowercase().as_str() {
        "add" => Change::Add,
        "remove" => Change::Remove,
        _ => return Err(format!("`{}` is invalid: expected add or remove", excerpt(change))),
    };
    if machine.is_empty() {
        return Err("the machine has no name".into());
    }
    Ok(Event { ms, change, machine: (*machine).into(), zone: zone.map(String::from) })
}

impl RowParser for EventParser {
    fn row(&mut self, fields: &[&str]) -> Result<(), String> {
        let event = parse_event(fields)?;
        self.present.apply(&event, self.options.capacity())?;
        self.events.push(event);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<TraceFile, String> {
        let trace = Trace::from_validated(self.events, 0);
        Ok(TraceFile { form: "event rows", content: Content::Events(trace), notes: Vec::new() })
    }
}
