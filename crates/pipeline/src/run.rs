//! Runs with real processes: what has the sockets, the clock and the files, and hands letters to [`Home`] and [`Worker`].

mod books;
mod work;

use crate::home::Home;
use crate::lead::Lead;
use crate::ledger::Event;
use crate::network::{Course, Network};
use crate::planner::Planner;
use crate::saved::{self, Saver};
use crate::terms::{Terms, verdict};
use crate::word::{CHANNEL, Letter, Machine, Word};
use crate::worker::Worker;
use books::Books;
use dunlin_comm::time::Clock;
use dunlin_comm::{Hosts, Mail, Message, News, Result};
use std::path::PathBuf;
use std::time::Duration;
pub use work::work;

/// How long a process looks for letters while it has nothing to do.
const PATIENCE: Duration = Duration::from_millis(50);

/// What the user or the system asks of a process.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Wish {
    /// To end the run, or in a worker to leave it at once.
    Stop,
    /// To hand over and leave: the machine will be taken away within so many seconds, if that is known.
    Leave(Option<f64>),
    /// To stay after all.
    Stay,
}

/// What a process tells, and is asked, while it works.
pub trait Watch {
    /// Something has happened in the run.
    fn tell(&mut self, event: &Event);

    /// What is asked of this process.
    ///
    /// # Errors
    /// They end the run.
    fn wish(&mut self) -> Result<Option<Wish>>;
}

/// A run as its lead begins it.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Where all meet; without it the process trains alone.
    pub hosts: Option<Hosts>,
    /// What this host is called, as its workers say it.
    pub host: String,
    /// How many workers are waited for at the start, for some seconds.
    pub wanted: usize,
    /// What is to be done.
    pub course: Course,
    /// The run folder: ledger, profile, what was learned.
    pub out: Option<PathBuf>,
    /// Seconds from one time that all is saved to the next.
    pub save_every: f64,
    /// By when, and at what prices.
    pub terms: Terms,
}

/// Leads a run to its end; `network` has learned then. Goes on from what is in the folder. Gives the steps that were done; none if
/// another machine has ended it while this one was starting.
///
/// # Blocking
/// Until the end.
///
/// # Errors
/// What goes wrong here or at a worker; another process that leads; a folder with another run.
pub fn lead(
    setup: &Setup,
    planner: Planner,
    network: &mut dyn Network,
    watch: &mut dyn Watch,
) -> Result<Option<u64>> {
    let course = &setup.course;
    let (mut books, lines) = Books::open(setup, &planner, watch)?;
    if books.is_over {
        return Ok(None);
    }
    let (known, skipped) = match &setup.out {
        Some(out) => saved::restore(out, course, network)?,
        None => Default::default(),
    };
    let mail = setup.hosts.as_ref().map(|hosts| hosts.mail(true)).transpose()?;
    let name = mail.as_ref().map_or("alone".into(), |mail| mail.name().to_string());
    let clock = Clock::start();
    let now = || clock.now().seconds();
    let choose = Box::new(setup.terms.adviser(planner, &setup.host, setup.out.as_deref(), &lines)?);
    drop(lines); // there is one for every step
    let wanted = mail.as_ref().map(|_| setup.wanted);
    let lead = Lead::new((course.clone(), books.run), choose, wanted, books.before, now());
    books.write(
        watch,
        Event::Begun {
            version: env!("CARGO_PKG_VERSION").into(),
            samples: course.samples,
            batch: course.batch,
            lanes: course.lanes,
            steps: course.steps,
            seed: course.seed,
            layers: course.layers,
            step: known.0,
            run: books.run,
        },
    )?;
    for damage in skipped {
        let text = format!("skipped damaged checkpoint {damage}; resuming after step {}", known.0);
        books.write(watch, Event::Remark { text })?;
    }
    let keeper = Worker::new((name.clone(), name.clone()), Machine::default(), 0..course.layers, known);
    let mut home = Home::new(name, lead, keeper, network, now())?;
    let mut saver = setup.out.as_ref().map(|out| Saver::new(out, setup.save_every, now()));
    let outcome = loop {
        let done = turn(&mut home, mail.as_ref(), network, watch, &now);
        // What counts is written down before others hear of it.
        let events = std::mem::take(&mut home.lead.events);
        let written = events.into_iter().try_for_each(|event| books.write(watch, event));
        if let Err(error) = done.and(written) {
            home.lead.fail(&error.to_string(), error.status());
            post(mail.as_ref(), &mut home.lead.letters);
            for event in std::mem::take(&mut home.lead.events) {
                let _ = books.write(watch, event); // it may be what has failed
            }
            break Err(error);
        }
        post(mail.as_ref(), &mut home.letters);
        if home.is_over() {
            break Ok(Some(home.lead.steps()));
        }
        if let Some(saver) = &mut saver {
            let saved = keep(&home, saver, course, network, now())?;
            saved.into_iter().try_for_each(|event| books.write(watch, event))?;
        }
    };
    if let (Ok(_), Some(saver)) = (&outcome, &mut saver) {
        let _ = saver.done(true); // what could not be written before is written now
        if let Some(known) = home.keeper.whole(course.layers) {
            saver.save(course, known, network, now())?;
        }
        let event = match saver.done(true) {
            Ok(done) => done.map(|(step, seconds)| Event::Saved { step, seconds }),
            // The network has learned, and is the caller's to keep.
            Err(error) => Some(Event::Remark { text: format!("what was learned is not saved: {error}") }),
        };
        event.into_iter().try_for_each(|event| books.write(watch, event))?;
    }
    if let Some(deadline) = books.deadline.filter(|_| outcome.is_ok() && home.lead.steps() >= course.steps) {
        books.write(watch, verdict(deadline))?;
    }
    outcome
}

/// One look at what has come, and one piece of work.
fn turn(
    home: &mut Home,
    mail: Option<&Mail>,
    network: &mut dyn Network,
    watch: &mut dyn Watch,
    now: &dyn Fn() -> f64,
) -> Result<()> {
    match watch.wish()? {
        Some(Wish::Stop) => home.lead.stop(),
        Some(Wish::Leave(_)) => home.lead.resign(),
        Some(Wish::Stay) | None => {}
    }
    let mut patience = if home.work(network, now())? { Duration::ZERO } else { PATIENCE };
    let Some(mail) = mail else { return Ok(()) };
    // What comes of one letter may be waited for elsewhere: it goes out before the next is looked for in peace.
    if !home.letters.is_empty() || !home.lead.events.is_empty() {
        return Ok(());
    }
    while let Some(news) = mail.next(patience) {
        patience = Duration::ZERO;
        match news {
            News::Gone { who, why } => home.lose(network, &who, &why, now())?,
            News::Message { from, message, .. } => match message.head::<Word>() {
                Ok(word) => home.hear(network, (&from, word, message.body), now())?,
                Err(error) => home.lose(network, &from, &error.to_string(), now())?,
            },
        }
        if !home.letters.is_empty() {
            break;
        }
    }
    Ok(())
}

/// Saves if it is time to, and tells of what has been. What could not be written is tried again later.
fn keep(
    home: &Home,
    saver: &mut Saver,
    course: &Course,
    network: &mut dyn Network,
    now: f64,
) -> Result<Option<Event>> {
    let done = match saver.done(false) {
        Ok(done) => done.map(|(step, seconds)| Event::Saved { step, seconds }),
        Err(error) => {
            let text = format!("what was learned is not saved, and will be tried again: {error}");
            Some(Event::Remark { text })
        }
    };
    if saver.is_due(now)
        && let Some(known) = home.keeper.whole(course.layers)
        && saver.is_news(known.0)
    {
        saver.save(course, known, network, now)?;
    }
    Ok(done)
}

fn post(mail: Option<&Mail>, letters: &mut Vec<Letter>) {
    for Letter { to, word, body } in letters.drain(..) {
        if let Some(mail) = mail {
            mail.send(&to, CHANNEL, &Message::shared(&word, body));
        }
    }
}
