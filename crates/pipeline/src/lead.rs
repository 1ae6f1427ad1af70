//! Who leads a run: a state machine that knows who is there, who has which layers, and how many steps count. Letters come in by
//! [`Lead::hear`] and go out by [`Lead::letters`]; what happens is in [`Lead::events`]. It knows no sockets and no clock.
//!
//! ```text
//! gathering ─▶ moving ─▶ training ─ all have the gradient: the step counts ─▶ training ─▶ ... ─▶ over
//!                 ▲          │ one with a role is gone, or others are better placed
//!                 └──────────┘
//! ```
//! That a step counts is one assignment, `self.steps += 1`. Whoever is lost before it has the step done again by others; after it, all that are
//! left learn from it, since everybody has the whole gradient of the layers it holds.

mod roles;
mod sounding;

use crate::choose::{Choose, Present, Situation};
use crate::ledger::{Event, HANDED_OVER};
use crate::network::Course;
use crate::word::{Letter, Machine, Role, Standing, Word};
use dunlin_comm::{Buffer, Error, Result};
use dunlin_spot::Layout;
use sounding::Sounding;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Number of whoever keeps the network.
const KEEPER: u64 = 0;

/// How long after a worker misses another the lead may hear that this one is gone, seconds.
const SOON_S: f64 = 0.5;

/// How often without a step that counts workers may miss each other until one of them has to go.
const MISSES: usize = 3;

/// How long a lead waits for workers that may know more than it does, seconds.
const GATHER_S: f64 = 10.0;

/// One that is there.
struct Member {
    name: String,
    machine: Machine,
    /// As it came.
    standing: Standing,
    settled: Arc<Buffer>,
    /// Layers that it has as they are after the steps that count.
    layers: BTreeSet<u32>,
    role: Option<Role>,
    is_leaving: bool,
    /// It was told that nobody needs it any more.
    may_go: bool,
}

#[derive(Debug)]
enum Phase {
    /// For those that are waited for at the start.
    Gathering {
        since: f64,
    },
    /// There are too few machines, or they are too dear.
    Waiting,
    /// For layers that go from one to another.
    Moving {
        awaits: BTreeSet<u64>,
        bytes: u64,
    },
    /// For the gradient of a step.
    Training {
        since: f64,
        awaits: BTreeSet<u64>,
        losses: Vec<(u32, f64)>,
        digest: u64,
        settled: Arc<Buffer>,
    },
    Over,
}

/// See the module.
pub(crate) struct Lead {
    course: Course,
    /// Tells this run from others.
    run: u64,
    /// How often workers have missed each other since a step counted.
    misses: usize,
    /// Who misses whom in which layout, and when something is done about it.
    missed: Vec<(f64, u64, (u64, String))>,
    choose: Box<dyn Choose>,
    /// The keeper does all by itself.
    is_alone: bool,
    /// How many workers are waited for at the start.
    wanted: usize,
    members: BTreeMap<u64, Member>,
    sounding: Sounding,
    last_worker: u64,
    /// How many steps counted before this one led.
    known: u64,
    view: u64,
    /// The last layout that anybody knows of: one of an earlier lead may be later.
    latest: u64,
    /// How many steps count.
    steps: u64,
    settled: Arc<Buffer>,
    phase: Phase,
    layout: Layout,
    why: String,
    /// Since when nobody trains, and how long a step went on before that is done again.
    stopped: Option<(f64, f64)>,
    /// There was a layout before this one.
    has_trained: bool,
    /// Why it is to end after the step at hand.
    stops: Option<&'static str>,
    pub(crate) letters: Vec<Letter>,
    pub(crate) events: Vec<Event>,
}

impl Lead {
    /// One that leads at `now` seconds, with `wanted` workers if they come soon, or none at all. Before, so many workers had come, and so many
    /// steps counted.
    pub(crate) fn new(
        (course, run): (Course, u64),
        choose: Box<dyn Choose>,
        wanted: Option<usize>,
        (last_worker, known): (u64, u64),
        now: f64,
    ) -> Lead {
        Lead {
            course,
            run,
            misses: 0,
            missed: Vec::new(),
            choose,
            is_alone: wanted.is_none(),
            wanted: wanted.unwrap_or(0),
            members: BTreeMap::new(),
            sounding: Sounding::default(),
            last_worker,
            known,
            view: 0,
            latest: 0,
            steps: 0,
            settled: Arc::default(),
            phase: Phase::Gathering { since: now },
            layout: Layout::IDLE,
            why: String::new(),
            stopped: Some((now, 0.0)),
            has_trained: false,
            stops: None,
            letters: Vec::new(),
            events: Vec::new(),
        }
    }

    /// True once nothing more is to be done.
    pub(crate) fn is_over(&self) -> bool {
        matches!(self.phase, Phase::Over)
    }

    /// Steps that count.
    pub(crate) fn steps(&self) -> u64 {
        self.steps
    }

    /// Ends the run after the step at hand.
    pub(crate) fn stop(&mut self) {
        self.end_soon("interrupted");
    }

    /// Leads no more after the step at hand; the workers wait for another.
    pub(crate) fn resign(&mut self) {
        self.end_soon(HANDED_OVER);
    }

    fn end_soon(&mut self, reason: &'static str) {
        let reason = *self.stops.get_or_insert(reason);
        if !matches!(self.phase, Phase::Training { .. } | Phase::Over) {
            self.end(reason);
        }
    }

    /// Workers that can have a role.
    fn able(&self) -> impl Iterator<Item = (&u64, &Member)> {
        self.members.iter().filter(|(id, member)| {
            (**id == KEEPER) == self.is_alone && !member.is_leaving && !self.sounding.holds(&member.name)
        })
    }

    fn send(&mut self, to: u64, word: Word, body: &Arc<Buffer>) {
        if let Some(member) = self.members.get(&to) {
            self.letters.push(Letter { to: member.name.clone(), word, body: body.clone() });
        }
    }

    fn who(&self, name: &str) -> Option<u64> {
        self.members.iter().find(|(_, member)| member.name == name).map(|(id, _)| *id)
    }

    /// Takes in what `from` says at `now`. The keeper says that it is there first.
    ///
    /// # Errors
    /// What went wrong at a worker; layers that nobody has.
    pub(crate) fn hear(&mut self, from: &str, word: Word, body: Arc<Buffer>, now: f64) -> Result<()> {
        if self.is_over() {
            return Ok(());
        }
        if let Word::Here { machine, standing } = word {
            return self.admit(from, machine, standing, body, now);
        }
        let Some(id) = self.who(from) else { return Ok(()) };
        match (word, &mut self.phase) {
            (Word::Ready { view, bytes }, Phase::Moving { awaits, bytes: all }) if view == self.view => {
                if let Some(member) = self.members.get_mut(&id) {
                    member.layers.extend(member.role.iter().flat_map(|role| role.layers.clone()));
                }
                *all += bytes;
                awaits.remove(&id);
                if awaits.is_empty() {
                    self.begin(now);
                }
            }
            (
                Word::Done { view, losses: own, digest: read, .. },
                Phase::Training { awaits, losses, digest, settled, .. },
            ) if view == self.view => {
                losses.extend(own);
                *digest = digest.wrapping_add(read);
                if id == KEEPER {
                    *settled = body;
                }
                awaits.remove(&id);
                if awaits.is_empty() {
                    self.count(now)?;
                }
            }
            (Word::Echo, _) => {
                if let Some(wire) = self.sounding.echo(id, now) {
                    self.choose.wired(id, wire);
                    self.events.extend(self.choose.events());
                }
                self.look(now)?;
            }
            // If it is gone, that will be heard soon.
            (Word::Missed { view, who }, _) if view == self.view => {
                self.missed.push((now + SOON_S, view, (id, who)));
            }
            (Word::Leaving { within }, _) => {
                if let Some(member) = self.members.get_mut(&id).filter(|member| !member.is_leaving) {
                    member.is_leaving = true;
                    self.events.push(Event::Noticed { worker: id, within });
                }
                if matches!(self.phase, Phase::Waiting) {
                    self.part_with_idle();
                }
            }
            (Word::Staying, _) => {
                self.members.entry(id).and_modify(|member| member.is_leaving = false);
                self.events.push(Event::Remark { text: format!("machine {id} stays after all") });
            }
            (Word::Failed { text, status }, _) => {
                let text = match id {
                    KEEPER => text,
                    _ => format!("machine {id}: {text}"),
                };
                return Err(Error::Failed { status, text });
            }
            _ => {}
        }
        Ok(())
    }

    /// Worker `id` misses `who`, though both are there: what they had to say to each other is lost, and all is done anew.
    fn miss(&mut self, id: u64, who: &str, now: f64) -> Result<()> {
        let other = self.who(who).filter(|other| *other != KEEPER);
        let (Some(other), true) = (other, self.members.contains_key(&id)) else { return Ok(()) };
        self.misses += 1;
        let text = format!("machine {id} does not reach machine {other}, or is not reached by it");
        self.events.push(Event::Remark { text });
        if self.misses > MISSES {
            self.send(other, Word::Leave, &Arc::default());
            return self.lose(who, "others do not reach it", now);
        }
        if let Phase::Training { since, .. } = self.phase {
            self.stopped = Some((now, now - since));
        }
        self.lay_out(now)
    }

    /// One of that name is gone.
    ///
    /// # Errors
    /// As [`Lead::hear`].
    pub(crate) fn lose(&mut self, name: &str, why: &str, now: f64) -> Result<()> {
        let Some(id) = self.who(name).filter(|id| *id != KEEPER && !self.is_over()) else { return Ok(()) };
        let Some(member) = self.members.remove(&id) else { return Ok(()) };
        self.sounding.forget(id);
        let why = if member.may_go { "it has left" } else { why }.to_string();
        self.events.push(Event::Gone { worker: id, handed_over: member.may_go, why });
        match &self.phase {
            Phase::Training { since, .. } if member.role.is_some() => {
                self.stopped = Some((now, now - since));
                self.lay_out(now)
            }
            Phase::Moving { .. } => self.lay_out(now),
            _ => Ok(()),
        }
    }

    /// Looks whether it has waited long enough.
    ///
    /// # Errors
    /// As [`Lead::hear`].
    pub(crate) fn look(&mut self, now: f64) -> Result<()> {
        while let Some((_, view, (id, who))) = self.missed.pop_if(|(at, ..)| *at <= now) {
            if view == self.view && !self.is_over() {
                self.miss(id, &who, now)?;
            }
        }
        if let Some((id, bytes)) = self.sounding.letter(now) {
            self.send(id, Word::Sound, &Arc::new(Buffer::zeroed(bytes)));
        }
        if matches!(self.phase, Phase::Waiting) && !self.choice(now).0.is_idle() {
            return self.lay_out(now);
        }
        let Phase::Gathering { since } = self.phase else { return Ok(()) };
        let (there, is_late) = (self.able().count(), now - since > GATHER_S);
        if self.members.contains_key(&KEEPER) && (there >= self.wanted.max(1) || is_late) {
            self.agree();
            // Somebody may still come who knows of the others.
            if self.steps >= self.known || is_late {
                return self.lay_out(now);
            }
        }
        Ok(())
    }

    /// Lets one in that says it is there.
    fn admit(
        &mut self,
        from: &str,
        machine: Machine,
        standing: Standing,
        settled: Arc<Buffer>,
        now: f64,
    ) -> Result<()> {
        self.lose(from, "it has come again", now)?;
        if ![0, self.run].contains(&standing.run) && !self.members.is_empty() {
            // What it has learned is of another run, and so may be its program.
            self.letters.push(Letter { to: from.into(), word: Word::Leave, body: Arc::default() });
            return Ok(());
        }
        let id = if self.members.is_empty() { KEEPER } else { self.last_worker + 1 };
        if id != KEEPER {
            self.last_worker = id;
            let Machine { host, zone, stays } = machine.clone();
            self.sounding.meet(id, from);
            self.events.push(Event::Came { worker: id, host, zone, stays });
        }
        self.latest = self.latest.max(standing.view);
        self.known = self.known.max(standing.steps);
        let is_current = standing.steps == self.steps && !matches!(self.phase, Phase::Gathering { .. });
        let layers = if is_current { standing.layers.iter().copied().collect() } else { BTreeSet::new() };
        let name = from.to_string();
        let member =
            Member { name, machine, standing, settled, layers, role: None, is_leaving: false, may_go: false };
        self.members.insert(id, member);
        self.send(id, Word::Welcome { course: self.course.clone(), run: self.run }, &Arc::default());
        if matches!(self.phase, Phase::Training { .. }) {
            self.choice(now); // so that it is known what to do with it by the end of this step
        }
        self.look(now)
    }

    /// Finds out how many steps count: the most that all layers are there of. A lead that was lost may have known more than the keeper of this
    /// one does; its workers know.
    fn agree(&mut self) {
        let all: BTreeSet<u32> = (0..self.course.layers).collect();
        let mut counts: Vec<u64> = self.members.values().map(|member| member.standing.steps).collect();
        counts.sort_unstable();
        for steps in counts.into_iter().rev() {
            let has = |member: &Member| {
                let Standing { steps: own, has_next, .. } = member.standing;
                own == steps || (own + 1 == steps && has_next)
            };
            let layers =
                |member: &Member| -> BTreeSet<u32> { member.standing.layers.iter().copied().collect() };
            let there: BTreeSet<u32> =
                self.members.values().filter(|one| has(one)).flat_map(&layers).collect();
            if there == all {
                let knows = |member: &&Member| member.standing.steps == steps;
                self.settled =
                    self.members.values().find(knows).map_or_else(Arc::default, |one| one.settled.clone());
                self.steps = steps;
                for member in self.members.values_mut() {
                    member.layers = if has(member) { layers(member) } else { BTreeSet::new() };
                }
                return;
            }
        }
    }

    fn choice(&mut self, now: f64) -> (Layout, String) {
        let is_moving = matches!(self.phase, Phase::Moving { .. });
        let present =
            |one: &Member| Present { machine: one.machine.clone(), is_busy: one.role.is_some() || is_moving };
        let there = self.able().map(|(id, one)| (*id, present(one))).collect();
        let samples = self.course.steps.saturating_sub(self.steps) as f64 * self.whole_step();
        let choice = self.choose.choose(&Situation { there, layout: self.layout, samples, now });
        self.events.extend(self.choose.events());
        choice
    }

    /// Samples of a step that is not the last of its epoch.
    fn whole_step(&self) -> f64 {
        self.course.places(0).len() as f64
    }

    /// Gives everybody that can a role, and has them fetch what they lack.
    fn lay_out(&mut self, now: f64) -> Result<()> {
        let keeper = self.members.get(&KEEPER).map_or(0, |keeper| keeper.layers.len());
        if self.steps >= self.course.steps && keeper == self.course.layers as usize {
            self.end("steps"); // it was done already, and is asked for again
            return Ok(());
        }
        self.stopped.get_or_insert((now, 0.0));
        let able: Vec<u64> = self.able().map(|(id, _)| *id).collect();
        let machines = able.len() as u32;
        let (layout, why) = match self.is_alone {
            true => (Layout::new(1, 1), "there is one machine".to_string()),
            false => self.choice(now),
        };
        (self.layout, self.why) = (layout, why);
        if layout.machines() > machines || layout.is_idle() {
            self.layout = Layout::IDLE;
            self.phase = Phase::Waiting;
            self.members.values_mut().for_each(|member| member.role = None);
            self.tell_layout(now, 0);
            self.part_with_idle();
            return Ok(());
        }
        self.view = self.view.max(self.latest) + 1;
        let mut roles = self.roles(&able, layout);
        let mut sources = self.sources(&roles)?;
        self.phase = Phase::Moving { awaits: roles.keys().copied().collect(), bytes: 0 };
        let (view, steps, settled) = (self.view, self.steps, self.settled.clone());
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            let (role, fetch) = (roles.remove(&id), sources.remove(&id).unwrap_or_default());
            self.members.entry(id).and_modify(|member| member.role = role.clone());
            self.send(id, Word::Layout { view, steps, role, fetch }, &settled);
        }
        Ok(())
    }

    /// All have what they need: the first step of the layout begins, and whoever is not needed may go.
    fn begin(&mut self, now: f64) {
        let Phase::Moving { bytes, .. } = self.phase else { return };
        self.tell_layout(now, bytes);
        for member in self.members.values_mut() {
            member.layers = member.role.iter().flat_map(|role| role.layers.clone()).collect();
        }
        if self.steps >= self.course.steps {
            return self.end("steps"); // the keeper has got it from the others
        }
        self.part_with_idle();
        self.go(now);
    }

    fn tell_layout(&mut self, now: f64, moved_bytes: u64) {
        let (since, repeated_seconds) = match self.layout.is_idle() {
            true => self.stopped.map_or((now, 0.0), |(_, repeated)| (now, repeated)),
            false => self.stopped.take().unwrap_or((now, 0.0)),
        };
        if std::mem::replace(&mut self.has_trained, !self.layout.is_idle()) && !self.layout.is_idle() {
            self.choose.paused(now - since);
        }
        let workers =
            self.members.iter().filter(|(id, one)| (**id != KEEPER || self.is_alone) && one.role.is_some());
        self.events.push(Event::Layout {
            view: self.view,
            step: self.steps,
            pipelines: self.layout.pipelines,
            stages: self.layout.stages,
            workers: workers.map(|(id, _)| *id).collect(),
            why: self.why.clone(),
            repeated_seconds,
            paused_seconds: now - since,
            moved_bytes,
        });
        if self.layout.is_idle() {
            self.stopped = Some((now, 0.0));
        }
    }

    /// Lets those go that will be taken away and have no role.
    fn part_with_idle(&mut self) {
        let idle = |one: &Member| one.is_leaving && !one.may_go && one.role.is_none();
        let idle: Vec<u64> = self.members.iter().filter(|(_, one)| idle(one)).map(|(id, _)| *id).collect();
        idle.into_iter().for_each(|id| self.part_with(id));
    }

    fn part_with(&mut self, id: u64) {
        self.send(id, Word::Leave, &Arc::default());
        self.members.entry(id).and_modify(|member| member.may_go = true);
    }

    /// Has the next step done.
    fn go(&mut self, now: f64) {
        let roles = self.members.iter().filter(|(_, member)| member.role.is_some());
        let awaits: BTreeSet<u64> = roles.map(|(id, _)| *id).collect();
        let (view, step, settled) = (self.view, self.steps, self.settled.clone());
        for id in &awaits {
            self.send(*id, Word::Go { view, step }, &settled);
        }
        self.phase =
            Phase::Training { since: now, awaits, losses: Vec::new(), digest: 0, settled: Arc::default() };
    }

    /// All have the gradient of the step at hand: it counts.
    fn count(&mut self, now: f64) -> Result<()> {
        let Phase::Training { since, losses, digest, settled, .. } = &mut self.phase else { return Ok(()) };
        losses.sort_by_key(|(lane, _)| *lane);
        let loss: f64 = losses.iter().map(|(_, loss)| loss).sum();
        let (samples, seconds) = (self.course.places(self.steps).len() as u32, now - *since);
        let event =
            Event::Step { step: self.steps, samples, digest: format!("{digest:016x}"), loss, seconds };
        self.settled = std::mem::take(settled);
        if f64::from(samples) >= self.whole_step() {
            self.choose.measure(self.layout, samples.into(), seconds);
        }
        self.steps += 1;
        self.misses = 0;
        // Who had no part in it has nothing that is up to date.
        self.members
            .values_mut()
            .filter(|member| member.role.is_none())
            .for_each(|member| member.layers.clear());
        self.events.push(event);
        if !loss.is_finite() {
            let text = format!("the loss of step {} is {loss}; try a smaller learning rate", self.steps - 1);
            return Err(Error::Failed { status: 5, text });
        }
        if self.steps >= self.course.steps {
            self.end("steps");
            return Ok(());
        }
        if let Some(reason) = self.stops {
            self.end(reason);
            return Ok(());
        }
        if !self.is_alone && (self.choice(now).0 != self.layout || self.is_miscast()) {
            return self.lay_out(now);
        }
        self.part_with_idle();
        self.go(now);
        Ok(())
    }

    /// Has all others end too, because of an error.
    pub(crate) fn fail(&mut self, text: &str, status: u8) {
        for id in self.members.keys().copied().filter(|id| *id != KEEPER).collect::<Vec<_>>() {
            self.send(id, Word::Failed { text: text.into(), status }, &Arc::default());
        }
        self.events.push(Event::Ended { step: self.steps, reason: format!("failed: {text}") });
        self.phase = Phase::Over;
    }

    fn end(&mut self, reason: &str) {
        let (steps, settled) = (self.steps, self.settled.clone());
        let told = self.members.keys().copied().filter(|id| *id == KEEPER || reason != HANDED_OVER);
        for id in told.collect::<Vec<_>>() {
            self.send(id, Word::Over { steps }, &settled);
        }
        self.events.push(Event::Ended { step: steps, reason: reason.into() });
        self.phase = Phase::Over;
    }
}

/// Where it stands.
impl std::fmt::Debug for Lead {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "view {} after {} steps, {} on {:?}, ",
            self.view,
            self.steps,
            self.layout,
            self.members.keys()
        )?;
        write!(f, "{:?}", self.phase)
    }
}
