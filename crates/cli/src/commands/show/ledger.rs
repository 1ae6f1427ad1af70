//! A run on machines that come and go, from its ledger: state, machines now, what happened last.

use super::books::Books;
use super::html::Page;
use super::picture;
use super::text::row;
use crate::console::{duration, figure, plural};
use dunlin::comm::time::unix_time;
use dunlin_pipeline::audit::{End, Use};
use dunlin_pipeline::ledger::{Event, Line};
use std::fmt::Write as _;

/// How many events the table ends with.
const LAST: usize = 10;
/// Most rows of a table on a page.
const ROWS: usize = 2000;

/// What was run and how it stands, name and value.
pub(crate) fn facts(books: &Books) -> Vec<(String, String)> {
    let audit = &books.audit;
    let mut facts = vec![("state".to_string(), state(books))];
    let mut fact = |name: &str, value: String| facts.push((name.into(), value));
    fact("time", duration(audit.running_seconds(f64::INFINITY)));
    if let Some(plan) = &audit.plan {
        let seed = plan.seed.map_or("in the order of the data".into(), |seed| format!("seed {seed}"));
        fact("data", format!("{} samples, {} a step, {seed}", plan.samples, plan.batch));
        let epochs = audit.steps.len() as f64 / plan.steps_an_epoch().max(1) as f64;
        fact("steps", format!("{} of {}, {epochs:.1} epochs", audit.steps.len(), plan.steps));
    }
    if let Some(last) = audit.steps.last() {
        fact("loss", figure(last.loss));
    }
    if let Some(last) = audit.layouts.last() {
        fact("layout", format!("{}: {}", last.layout, last.why));
    }
    let now = audit.machines.iter().filter(|machine| machine.end == End::There).count();
    let gone = || audit.machines.iter().filter(|machine| matches!(machine.end, End::Gone { .. }));
    let noticed = gone().filter(|machine| machine.noticed.is_some()).count();
    let came = plural(audit.machines.len(), "machine");
    fact(
        "machines",
        format!("{now} now; {came} came, {} went, {noticed} of them after a notice", gone().count()),
    );
    facts
}

fn state(books: &Books) -> String {
    match (books.audit.ended.as_deref(), books.lines.last()) {
        (Some("steps"), _) => "ended: all steps are done".into(),
        (Some("epochs" | "epochs_used_up"), _) => "ended: all epochs are done".into(),
        (Some("interrupted"), _) => "interrupted; it can go on".into(),
        (Some(reason), _) => reason.into(),
        (None, None) => "nothing has happened yet".into(),
        (None, Some(last)) => {
            let ago = duration((unix_time() - last.at).max(0.0));
            format!("no end recorded: it goes on, or was killed; the last line is {ago} old")
        }
    }
}

/// All of a run that has no other record.
pub(super) fn table(books: &Books) -> String {
    let mut text = String::new();
    for (name, value) in facts(books) {
        row(&mut text, &name, &value);
    }
    text + &machines(books)
}

/// What is wrong with the ledger, machines that are there, and what happened last.
pub(super) fn machines(books: &Books) -> String {
    let mut text = String::new();
    for note in books.notes() {
        row(&mut text, "warning", &note);
    }
    let there: Vec<_> = books.audit.machines.iter().filter(|machine| machine.end == End::There).collect();
    if !there.is_empty() {
        text.push_str("\nmachines now\n");
    }
    for machine in there {
        let does = machine.uses.last().map_or("came just now", |span| words(span.on));
        let zone = machine.zone.as_ref().map_or(String::new(), |zone| format!(", {zone}"));
        let goes = if machine.noticed.is_some() { ", will be taken away" } else { "" };
        row(&mut text, &format!("{:>6}", machine.worker), &format!("{}{zone}: {does}{goes}", machine.host));
    }
    let told = events(books);
    if !told.is_empty() {
        text.push_str("\nlast events\n");
    }
    for (at, what) in &told[told.len().saturating_sub(LAST)..] {
        row(&mut text, &format!("{at:>10}"), what);
    }
    text
}

/// What a machine does, as people say it.
pub(super) fn words(on: Use) -> &'static str {
    match on {
        Use::Useful => "training",
        Use::Repeated => "training that was repeated",
        Use::Migrating => "migrating",
        Use::Waiting => "waiting",
    }
}

/// What happened and when, steps left out.
fn events(books: &Books) -> Vec<(String, String)> {
    let mut events: Vec<_> =
        books.lines.iter().filter_map(|line| Some((line, told(books, &line.event)?))).collect();
    // That the planner stays with a layout is said every minute.
    let stays = |line: &Line| matches!(&line.event, Event::Decided { from, to, .. } if from == to);
    events.dedup_by(|later, earlier| stays(later.0) && stays(earlier.0));
    events.into_iter().map(|(line, text)| (clock(line.at - books.audit.began), text)).collect()
}

/// Seconds as hours, minutes and seconds.
fn clock(seconds: f64) -> String {
    let seconds = seconds.max(0.0) as u64;
    format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// An event in words; none if it is one of very many.
fn told(books: &Books, event: &Event) -> Option<String> {
    let name = |worker: &u64| match books.machine(*worker) {
        Some(machine) => format!("machine {worker} ({})", machine.host),
        None => format!("machine {worker}"),
    };
    event.words(name)
}

/// The page of a run that has no other record.
pub(super) fn page(name: &str, books: &Books) -> String {
    let mut page = Page::new(name, "seconds");
    page.text("soft", &state(books));
    page.text("soft", &format!("Proof: {}", books.audit.proof));
    section(&mut page, books);
    page.heading("The run");
    page.table(&[], &facts(books).into_iter().map(|(name, value)| vec![name, value]).collect::<Vec<_>>());
    page.finish()
}

/// The part of a page that is about machines.
pub(super) fn section(page: &mut Page, books: &Books) {
    for note in books.notes() {
        page.text("note", &note);
    }
    page.heading("What the machines did");
    let seconds = books.audit.seconds();
    if seconds.sum() > 0.0 {
        let mut shares = String::from("Of all machine time");
        for (on, part) in Use::ALL.into_iter().zip(seconds.each()) {
            let comma = if on == Use::Useful { "" } else { "," };
            let _ = write!(shares, "{comma} {:.1} % {}", 100.0 * part / seconds.sum(), words(on)); // cannot fail
        }
        page.text("soft", &shares);
        let title = "Machines over time (▼ told that it goes, ✕ gone)";
        page.figure(title, &Use::ALL.map(words), &picture::draw(&books.audit));
    }
    let told = events(books);
    let cut = if told.len() > ROWS { format!(" (the last {ROWS})") } else { String::new() };
    page.fold(Some(&format!("{}{cut}", plural(told.len(), "event"))));
    let rows = told.into_iter().rev().take(ROWS).rev().map(|(at, what)| vec![at, what]);
    page.table(&[], &rows.collect::<Vec<_>>());
    page.fold(None);
}
