//! Runs with real processes: what has the sockets, the clock and the files, and hands letters to [`Home`] and [`Worker`].

use crate::due::Deadline;
use crate::home::Home;
use crate::lead::{Choose, Lead};
use crate::ledger::{self, Event, Ledger};
use crate::network::{Course, Network};
use crate::planner::{Adviser, Planner};
use crate::saved::{self, Saver};
use crate::word::{CHANNEL, Letter, Machine, Word};
use crate::worker::{End, Worker};
use dunlin_comm::time::{Clock, unix_time};
use dunlin_comm::{Buffer, Error, Hosts, Lost, Mail, Message, News, Result};
use dunlin_spot::Interval;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long a process looks for letters while it has nothing to do.
const PATIENCE: Duration = Duration::from_millis(50);
/// How long a worker that is to go waits for somebody who leads.
const LAST_WAIT: Duration = Duration::from_secs(3);
/// How long a worker waits before it calls again on a lead that is gone.
const AGAIN: Duration = Duration::from_millis(200);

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
    /// How many workers are waited for at the start, for some seconds.
    pub wanted: usize,
    /// What is to be done.
    pub course: Course,
    /// The run folder: ledger, profile, what was learned.
    pub out: Option<PathBuf>,
    /// Seconds from one time that all is saved to the next.
    pub save_every: f64,
    /// When it is to be done: seconds since 1970.
    pub deadline: Option<f64>,
}

/// Leads a run to its end; `network` has learned then. Goes on from what is in the folder. Gives the steps that were done.
///
/// # Blocking
/// Until the end.
///
/// # Errors
/// What goes wrong here or at a worker; another process that leads; a folder with another run.
pub fn lead(
    setup: &Setup,
    planner: Planner,
    bytes: Vec<f64>,
    network: &mut dyn Network,
    watch: &mut dyn Watch,
) -> Result<u64> {
    let clock = Clock::start();
    let now = || clock.now().seconds();
    let course = &setup.course;
    let mut books = Books::open(setup.out.as_deref(), &planner)?;
    let known = match &setup.out {
        Some(out) => saved::restore(out, course, network)?,
        None => None,
    };
    books.describe()?;
    let mail = setup.hosts.as_ref().map(|hosts| hosts.mail(true)).transpose()?;
    let name = mail.as_ref().map_or("alone".into(), |mail| mail.name().to_string());
    let choose: Box<dyn Choose> = Box::new(Adviser::new(planner, bytes));
    let wanted = mail.as_ref().map(|_| setup.wanted);
    let lead = Lead::new((course.clone(), books.run), choose, wanted, books.before, now());
    let known = known.unwrap_or_default();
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
    let keeper = Worker::new((name.clone(), name.clone()), Machine::default(), 0..course.layers, known);
    let mut home = Home::new(name, lead, keeper, network, now())?;
    let mut saver = setup.out.as_ref().map(|out| Saver::new(out, setup.save_every, now()));
    let mut deadline = setup.deadline.map(Deadline::new);
    let outcome = loop {
        let done = turn(&mut home, mail.as_ref(), network, watch, &now);
        // What counts is written down before others hear of it.
        let mut events = std::mem::take(&mut home.lead.events);
        if let Some(deadline) = &mut deadline {
            if events.iter().any(|event| matches!(event, Event::Seen { .. } | Event::Layout { .. })) {
                let steps = course.steps.saturating_sub(home.lead.steps());
                let samples = steps as f64 * f64::from(course.batch);
                deadline.ask(&books.planner, home.lead.machines(), samples, unix_time());
            }
            events.extend(deadline.news());
        }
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
            break Ok(home.lead.steps());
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
    if watch.wish()? == Some(Wish::Stop) {
        home.lead.stop();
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

/// The ledger and the profile of a run with a folder.
struct Books {
    ledger: Option<Ledger>,
    folder: PathBuf,
    planner: Planner,
    /// Workers that had come, and steps that counted, before this process led.
    before: (u64, u64),
    /// Tells the run from others: the same whoever leads it.
    run: u64,
}

impl Books {
    fn open(out: Option<&Path>, planner: &Planner) -> Result<Books> {
        let (mut before, mut run) = ((0, 0), unix_time().to_bits());
        let mut ledger = None;
        if let Some(out) = out {
            ledger = Some(Ledger::open(out)?);
            let lines = ledger::read(out)?.unwrap_or_default().lines;
            let known = lines.iter().find_map(|line| match line.event {
                Event::Begun { run, .. } => Some(run),
                _ => None,
            });
            run = known.unwrap_or(run);
            for line in lines {
                match line.event {
                    Event::Came { worker, .. } => before.0 = before.0.max(worker),
                    Event::Step { step, .. } => before.1 = step + 1,
                    _ => {}
                }
            }
        }
        Ok(Books {
            ledger,
            folder: out.unwrap_or(Path::new("")).into(),
            planner: planner.clone(),
            before,
            run,
        })
    }

    /// Writes down an event, and what it says of the network.
    fn write(&mut self, watch: &mut dyn Watch, event: Event) -> Result<()> {
        watch.tell(&event);
        if let Event::Seen { before, added, removed } = event {
            self.planner.see(Interval { before, added, removed });
        }
        if let Event::Measured { layout, samples_per_second, pause_seconds } = &event {
            if let Some(layout) = dunlin_spot::Layout::parse(layout) {
                self.planner.measure(layout, *samples_per_second, *pause_seconds);
            }
            self.describe()?;
        }
        self.ledger.as_mut().map_or(Ok(()), |ledger| ledger.write(event))
    }

    fn describe(&self) -> Result<()> {
        if self.ledger.is_none() {
            return Ok(());
        }
        let (path, fresh) = (self.folder.join("profile.json"), self.folder.join(".profile.json"));
        let written =
            std::fs::write(&fresh, self.planner.profile()).and_then(|()| std::fs::rename(&fresh, &path));
        written.map_err(Error::io(format!("writing {}", path.display())))
    }
}

/// Works in the run that others lead at `hosts` on the same `data` ([`Course::data`]), until it is over or this process may leave. Gives the exit
/// status of the process: other than 0 if something went wrong elsewhere, where it was told.
///
/// # Blocking
/// Until then. A lead that is gone is waited for as long as `hosts` has patience.
///
/// # Errors
/// What goes wrong here.
pub fn work(
    hosts: &Hosts,
    (machine, data): (Machine, u64),
    network: &mut dyn Network,
    watch: &mut dyn Watch,
) -> Result<u8> {
    let mail = hosts.mail(false)?;
    let centre = hosts.addresses[0].clone();
    let mut worker = Worker::new((mail.name().into(), centre.clone()), machine, 0..0, (0, Arc::default()));
    let clock = Clock::start();
    // The name of whoever leads, and since when nobody does.
    let (mut lead, mut alone, mut last) = (None::<String>, Some(clock.now()), String::new());
    worker.call();
    while worker.end.is_none() {
        if alone.is_some_and(|since| clock.now().since(since) > LAST_WAIT) && worker.is_leaving() {
            break; // there is nobody to hand over to
        }
        if let Some(since) = alone
            && clock.now().since(since) > hosts.patience
        {
            let (seconds, own) =
                (hosts.patience.as_secs(), mail.name().split('/').next().unwrap_or_default());
            let text = format!(
                "nobody who leads the run at {centre} has taken this process in for {seconds} s; it listens at {own}{last}"
            );
            return Err(Error::Failed { status: Lost::GONE, text });
        }
        match watch.wish()? {
            Some(Wish::Stop) => break,
            // Nobody has anything from it.
            Some(Wish::Leave(_)) if !worker.has_role() && alone.is_some() => break,
            Some(Wish::Leave(within)) => worker.leaves(within),
            Some(Wish::Stay) => worker.stays(),
            None => {}
        }
        post(Some(&mail), &mut worker.letters);
        let worked = worker.work(network);
        let patience = if matches!(worked, Ok(true)) { Duration::ZERO } else { PATIENCE };
        let mut outcome = worked.map(|_| ());
        if outcome.is_ok() && worker.letters.is_empty() {
            outcome = match mail.next(patience) {
                None => Ok(()),
                Some(News::Message { from, message, .. }) => {
                    let word = message.head::<Word>()?;
                    if let Word::Welcome { course, .. } = &word {
                        (lead, alone) = (Some(from.clone()), None);
                        if course.data != data {
                            let text = "the data set is another one here than where the run is led; is it split or shuffled without a seed?";
                            return Err(Error::Failed { status: 2, text: text.into() });
                        }
                    }
                    worker.hear(network, &from, word, message.body)
                }
                Some(News::Gone { who, why }) if who == centre || Some(&who) == lead.as_ref() => {
                    alone.get_or_insert(clock.now());
                    last = format!("; last heard: {why}");
                    lead = None;
                    dunlin_comm::time::sleep(AGAIN);
                    // What has come meanwhile is of a layout that is no more, or says the same of the other direction.
                    while mail.next(Duration::ZERO).is_some() {}
                    mail.forget(&centre);
                    worker.call();
                    Ok(())
                }
                Some(News::Gone { who, .. }) => {
                    worker.misses(who); // whoever leads says what comes of it
                    Ok(())
                }
            };
        }
        if let Err(error) = outcome {
            let letter = Letter {
                to: centre.clone(),
                word: Word::Failed { text: error.to_string(), status: error.status() },
                body: Arc::new(Buffer::new()),
            };
            post(Some(&mail), &mut vec![letter]);
            return Err(error);
        }
    }
    post(Some(&mail), &mut worker.letters);
    Ok(match worker.end {
        Some(End::Failed(status)) => status,
        Some(End::Over | End::Left) | None => 0,
    })
}
