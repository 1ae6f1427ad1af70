//! Who leads a run: a state machine that knows who is there, who has which layers, and how many steps count. Letters come in by
//! [`Lead::hear`] and go out by [`Lead::letters`]; what happens is in [`Lead::events`]. It knows no sockets and no clock.
//!
//! ```text
//! gathering ─▶ moving ─▶ training ─ all have the gradient: the step counts ─▶ training ─▶ ... ─▶ over
//!                 ▲          │ one with a role is gone, or others are better placed
//!                 └──────────┘
//! ```
//! That a step counts is one assignment, `self.steps += 1`. Whoever is lost before it has its lanes done again by others; after it, all that are
//! left learn from it, since everybody has the whole gradient of the layers it holds.

mod admission;
mod roles;
mod salvage;
mod sounding;
mod verdict;

use crate::choose::{Choose, Present, Situation};
use crate::ledger::{Event, HANDED_OVER};
use crate::network::Course;
use crate::word::{Letter, Machine, Role, Standing, Verdict, Word};
use dunlin_comm::{Buffer, Error, Result};
use dunlin_spot::Layout;
use salvage::Salvage;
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

/// How often within a step it asks which layout is wanted, seconds: so that the answer is to the machines of the moment when the step ends.
const ASK_S: f64 = 0.1;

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
        salvage: Salvage,
    },
    /// For the gradient of a step.
    Training {
        since: f64,
        /// No lane was done before: it shows how fast the layout is.
        is_whole: bool,
        awaits: BTreeSet<u64>,
        losses: Vec<(u32, f64)>,
        digest: u64,
        verdict: Option<Verdict>,
        settled: Arc<Buffer>,
    },
    Over,
}

/// A time in which nobody trains.
#[derive(Clone, Copy)]
struct Pause {
    since: f64,
    /// How long a step had gone on that was broken off, and on how many workers.
    broken_s: f64,
    workers: u32,
}

impl Pause {
    /// One between two steps.
    fn since(since: f64) -> Pause {
        Pause { since, broken_s: 0.0, workers: 1 }
    }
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
    pause: Option<Pause>,
    /// When it asked last which layout is wanted.
    asked: f64,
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
            pause: Some(Pause::since(now)),
            asked: now,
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
        if let Word::Here { machine, standing, .. } = word {
            return self.admit(from, machine, standing, body, now);
        }
        let Some(id) = self.who(from) else { return Ok(()) };
        match (word, &mut self.phase) {
            (Word::Ready { view, bytes, lanes }, Phase::Moving { awaits, bytes: all, salvage })
                if view == self.view =>
            {
                if let Some(Member { layers, role: Some(role), .. }) = self.members.get_mut(&id) {
                    layers.extend(role.layers.clone());
                    salvage.add(role.stage, lanes);
                }
                *all += bytes;
                awaits.remove(&id);
                if awaits.is_empty() {
                    self.begin(now);
                }
            }
            (
                Word::Done { view, losses: own, digest: read, verdict: decided, .. },
                Phase::Training { awaits, losses, digest, settled, verdict, .. },
            ) if view == self.view => {
                losses.extend(own);
                *digest = digest.wrapping_add(read);
                if id == KEEPER {
                    (*settled, *verdict) = (body, decided);
                }
                awaits.remove(&id);
                if awaits.is_empty() {
                    self.conclude(now)?;
                }
            }
            (Word::Echo, _) => {
                if let Some(wire) = self.sounding.echo(id, now) {
                    self.choose.wired(id, wire);
                    self.events.extend(self.choose.events());
                }
                self.look(now)?;
            }
            // If it is gone, that will be heard soon. What was lost may be of this layout even if the worker has not heard of that yet.
            (Word::Missed { who }, Phase::Moving { .. } | Phase::Training { .. }) => {
                self.missed.push((now + SOON_S, self.view, (id, who)));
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

    /// Worker `id` misses `who`, though both are there: what they had to say to each other is lost, and the layout is made anew.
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
        self.break_off(now)
    }

    /// Makes another layout without waiting for the end of the step at hand.
    fn break_off(&mut self, now: f64) -> Result<()> {
        if let Phase::Training { since, .. } = self.phase {
            self.pause = Some(Pause { since: now, broken_s: now - since, workers: self.layout.machines() });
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
            Phase::Training { .. } if member.role.is_some() => self.break_off(now),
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
        if matches!(self.phase, Phase::Training { .. }) && !self.is_alone && now - self.asked >= ASK_S {
            self.choice(now);
        }
        let Phase::Gathering { since } = self.phase else { return Ok(()) };
        let (there, is_late) = (self.able().count(), now - since > GATHER_S);
        if self.members.contains_key(&KEEPER) && (there >= self.wanted.max(1) || is_late) {
            self.agree();
            // Somebody may still come who knows of the others.
            if self.steps >= self.known || is_late || self.is_alone {
                return self.lay_out(now);
            }
        }
        Ok(())
    }

    fn choice(&mut self, now: f64) -> (Layout, String) {
        self.asked = now;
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
        self.pause.get_or_insert(Pause::since(now));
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
            self.tell_layout(now, 0, &Salvage::default());
            self.part_with_idle();
            return Ok(());
        }
        self.view = self.view.max(self.latest) + 1;
        let mut roles = self.roles(&able, layout);
        let mut sources = self.sources(&roles)?;
        self.phase =
            Phase::Moving { awaits: roles.keys().copied().collect(), bytes: 0, salvage: Salvage::default() };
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
        let Phase::Moving { bytes, ref mut salvage, .. } = self.phase else { return };
        let salvage = std::mem::take(salvage);
        self.tell_layout(now, bytes, &salvage);
        for member in self.members.values_mut() {
            member.layers = member.role.iter().flat_map(|role| role.layers.clone()).collect();
        }
        if self.steps >= self.course.steps {
            return self.end("steps"); // the keeper has got it from the others
        }
        self.part_with_idle();
        self.go(now, &salvage);
    }

    fn tell_layout(&mut self, now: f64, moved_bytes: u64, salvage: &Salvage) {
        let pause = self.pause.take().unwrap_or(Pause::since(now));
        let since = if self.layout.is_idle() { now } else { pause.since };
        let kept = f64::from(salvage.holders(self.layout.stages)) / f64::from(pause.workers);
        let kept_seconds = pause.broken_s * kept.min(1.0);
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
            kept_lanes: salvage.lanes(self.layout.stages).len() as u32,
            kept_seconds,
            repeated_seconds: pause.broken_s - kept_seconds,
            paused_seconds: now - since,
            moved_bytes,
        });
        if self.layout.is_idle() {
            self.pause = Some(Pause::since(now));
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

    /// Has the next step done, or what is left of it.
    fn go(&mut self, now: f64, salvage: &Salvage) {
        let (kept, mut awaits) = (salvage.by_stage(self.layout.stages), BTreeSet::new());
        for (id, member) in &self.members {
            let Some(role) = &member.role else { continue };
            let word =
                Word::Go { view: self.view, step: self.steps, kept: kept[role.stage as usize].clone() };
            self.letters.push(Letter { to: member.name.clone(), word, body: self.settled.clone() });
            awaits.insert(*id);
        }
        let is_whole = kept.iter().all(|kept| kept.everywhere.is_empty());
        self.phase = Phase::Training {
            since: now,
            is_whole,
            awaits,
            losses: Vec::new(),
            digest: 0,
            verdict: None,
            settled: Arc::default(),
        };
    }

    /// All have the gradient of the step at hand: it counts.
    fn count(&mut self, loss_scale: f64, now: f64) -> Result<()> {
        let Phase::Training { since, is_whole, losses, digest, settled, .. } = &mut self.phase else {
            return Ok(());
        };
        losses.sort_by_key(|(lane, _)| *lane);
        let loss = loss_scale * losses.iter().map(|(_, loss)| loss).sum::<f64>();
        let (samples, seconds) = (self.course.places(self.steps).len() as u32, now - *since);
        let event =
            Event::Step { step: self.steps, samples, digest: format!("{digest:016x}"), loss, seconds };
        self.settled = std::mem::take(settled);
        if *is_whole && f64::from(samples) >= self.whole_step() {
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
        self.go(now, &Salvage::default());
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
