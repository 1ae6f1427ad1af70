//! A machine that trains a stage, or keeps the whole network: a state machine. Letters come in by [`Worker::hear`] and go out by
//! [`Worker::letters`]; between them [`Worker::work`] does one piece of work at a time. It knows no sockets and no clock.

mod review;
mod step;
mod tally;

use crate::network::{Network, Passes};
use crate::word::{At, Letter, Machine, Role, Standing, Word};
use dunlin_comm::{Buffer, Error, Lost, Result};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use step::Busy;
use tally::Tally;

/// One of the machines of a run.
pub(crate) struct Worker {
    name: String,
    /// Where whoever leads is written to.
    pub(crate) lead: String,
    machine: Machine,
    /// See [`Network::fingerprint`].
    pub(crate) fingerprint: Buffer,
    passes: Option<Passes>,
    /// Tells runs apart.
    run: u64,
    view: u64,
    /// Steps that its layers have learned from.
    steps: u64,
    layers: BTreeSet<u32>,
    role: Option<Role>,
    /// Layers that are still to come, and bytes that came.
    fetching: BTreeSet<u32>,
    fetched: u64,
    is_ready: bool,
    /// The gradient of its layers over all lanes of the step after `steps`.
    next: Option<Arc<Buffer>>,
    settled: Arc<Buffer>,
    /// It will be taken away, within so many seconds if that is known.
    leaving: Option<Option<f64>>,
    busy: Option<Busy>,
    tally: Tally,
    /// See [`Standing::discarded`].
    discarded: u64,
    /// The correction for the next attempt at the current step.
    correction: Arc<Buffer>,
    /// Words of a later layout than it knows.
    early: Vec<(String, Word, Arc<Buffer>)>,
    pub(crate) letters: Vec<Letter>,
    pub(crate) end: Option<End>,
}

/// Why nothing more is to be done.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum End {
    /// All steps are done.
    Over,
    /// The others go on without this one.
    Left,
    /// Something went wrong elsewhere, which was told there: the exit status.
    Failed(u8),
    /// The leader rejected this worker for the given reason.
    Rejected(String),
}

impl Worker {
    /// One that has `layers` as they are after so many steps, before the last of which it was told this.
    pub(crate) fn new(
        (name, lead): (String, String),
        machine: Machine,
        layers: Range<u32>,
        (steps, settled): (u64, Arc<Buffer>),
    ) -> Worker {
        Worker {
            name,
            lead,
            machine,
            fingerprint: Buffer::new(),
            passes: None,
            run: 0,
            view: 0,
            steps,
            layers: layers.collect(),
            role: None,
            fetching: BTreeSet::new(),
            fetched: 0,
            is_ready: false,
            next: None,
            settled,
            leaving: None,
            busy: None,
            tally: Tally::default(),
            discarded: 0,
            correction: Arc::default(),
            early: Vec::new(),
            letters: Vec::new(),
            end: None,
        }
    }

    /// How many steps its layers have learned from, and what it was told before the last, if it has all of `layers`.
    pub(crate) fn whole(&self, layers: u32) -> Option<(u64, Arc<Buffer>)> {
        let is_whole = self.layers.len() == layers as usize && self.fetching.is_empty();
        is_whole.then(|| (self.steps, self.settled.clone()))
    }

    /// True if it will be taken away.
    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.is_some()
    }

    /// True if it is in a layout.
    pub(crate) fn has_role(&self) -> bool {
        self.role.is_some()
    }

    /// Says to whoever leads that it is there. What it was in the middle of is given up.
    pub(crate) fn call(&mut self) {
        self.busy = None;
        self.role = None;
        self.tally = Tally::default();
        self.correction = Arc::default();
        let standing = Standing {
            run: self.run,
            view: self.view,
            steps: self.steps,
            layers: self.layers.iter().copied().collect(),
            has_next: self.next.is_some(),
            discarded: self.discarded,
        };
        let word =
            Word::Here { machine: self.machine.clone(), standing, fingerprint_bytes: self.fingerprint.len() };
        let body = [self.fingerprint.bytes(), self.settled.bytes()].concat();
        self.tell_lead(word, Arc::new(Buffer::from(&body[..])));
        if let Some(within) = self.leaving {
            self.leaves(within); // whoever leads now may not know
        }
    }

    /// Says that it will be taken away within so many seconds, if that is known.
    pub(crate) fn leaves(&mut self, within: Option<f64>) {
        self.leaving = Some(within);
        self.tell_lead(Word::Leaving { within }, Arc::default());
    }

    /// Says that it will not be taken away after all.
    pub(crate) fn stays(&mut self) {
        self.leaving = None;
        self.tell_lead(Word::Staying, Arc::default());
    }

    /// Says that it cannot write to `who`, or hears it no more, which both may need for a step.
    pub(crate) fn misses(&mut self, who: String) {
        self.tell_lead(Word::Missed { who }, Arc::default());
    }

    fn tell_lead(&mut self, word: Word, body: Arc<Buffer>) {
        self.letters.push(Letter { to: self.lead.clone(), word, body });
    }

    /// To another worker, which may be this one.
    fn tell(&mut self, network: &mut dyn Network, to: &str, word: Word, body: Arc<Buffer>) -> Result<()> {
        if to == self.name {
            return self.hear(network, &self.name.clone(), word, body);
        }
        self.letters.push(Letter { to: to.into(), word, body });
        Ok(())
    }

    /// Takes in what `from` says.
    ///
    /// # Errors
    /// Those of the network; what ended the run elsewhere.
    pub(crate) fn hear(
        &mut self,
        network: &mut dyn Network,
        from: &str,
        word: Word,
        body: Arc<Buffer>,
    ) -> Result<()> {
        let (now, at) = (self.at(), at(&word));
        match at {
            Some(at) if at < now => return Ok(()), // of a layout or step that is no more
            Some(at) if at > now => {
                self.early.push((from.into(), word, body));
                return Ok(());
            }
            _ => {}
        }
        match word {
            Word::Welcome { course, run } => (self.passes, self.run) = (Some(Passes::new(course)), run),
            Word::Sound => self.tell_lead(Word::Echo, Arc::default()),
            Word::Layout { view, steps, role, fetch } if view > self.view => {
                self.lay_out(network, (view, steps), role, fetch, body)?;
            }
            // One that has not got it yet was not to be asked: the next layout will know.
            Word::Want { view, layer } if self.layers.contains(&layer) => {
                let state = Arc::new(network.state(layer)?);
                self.tell(network, from, Word::State { view, layer }, state)?;
            }
            Word::State { layer, .. } if self.fetching.remove(&layer) => {
                network.restore(layer, &body)?;
                self.layers.insert(layer);
                self.fetched += body.len() as u64;
                self.tell_if_ready();
            }
            Word::Go { view, step, kept } if view == self.view => self.begin(network, (step, kept), &body)?,
            Word::Forth { lane, .. } => self.with(|busy| busy.inputs.insert(lane, body)),
            Word::Back { lane, .. } => self.with(|busy| busy.slopes.insert(lane, body)),
            Word::Part { pipeline, nodes, .. } => {
                self.with(|busy| busy.parts.insert(pipeline, (nodes, body)));
                self.add_up(network)?;
            }
            Word::Total { stage, of, .. } => {
                self.with(|busy| busy.totals.insert((stage, of), body));
                self.finish(network)?;
            }
            Word::Report { .. } => {
                self.with(|busy| busy.reports.insert(from.into(), body));
                self.finish(network)?;
            }
            Word::Discard { view } if view > self.view => {
                (self.view, self.discarded, self.correction) = (view, view, body);
                (self.busy, self.next, self.tally) = (None, None, Tally::default());
            }
            Word::Rejected { reason } => self.end = Some(End::Rejected(reason)),
            Word::Leave => self.end = Some(End::Left),
            Word::Over { steps } => {
                self.settle(network, steps, &body)?;
                self.end = Some(End::Over);
            }
            Word::Failed { status: Lost::GONE, .. } => {} // whoever leads next goes on from what was saved
            Word::Failed { status, .. } => self.end = Some(End::Failed(status)),
            _ => {}
        }
        Ok(())
    }

    /// The step at hand; between layouts none.
    fn at(&self) -> At {
        At { view: self.view, step: self.busy.as_ref().map_or(0, |busy| busy.step + 1) }
    }

    /// Does something with the step at hand.
    fn with<T>(&mut self, work: impl FnOnce(&mut Busy) -> T) {
        if let Some(busy) = &mut self.busy {
            work(busy);
        }
    }

    /// So many `steps` count: learns from the last if it has not, and has nothing of use if that cannot be.
    fn settle(&mut self, network: &mut dyn Network, steps: u64, settled: &Arc<Buffer>) -> Result<()> {
        self.tally.turn_to(steps, self.role.as_ref().map_or(0..0, |role| role.layers.clone()));
        let next = self.next.take();
        if steps == self.steps + 1
            && let (Some(gradient), Some(first), Some(last)) = (next, self.layers.first(), self.layers.last())
        {
            network.apply(self.steps, *first..last + 1, numbers(&gradient), settled)?;
        } else if steps != self.steps {
            self.layers.clear();
        }
        // Whoever leads next may have to ask for it.
        (self.steps, self.settled) = (steps, settled.clone());
        Ok(())
    }

    fn lay_out(
        &mut self,
        network: &mut dyn Network,
        (view, steps): (u64, u64),
        role: Option<Role>,
        fetch: Vec<(u32, String)>,
        settled: Arc<Buffer>,
    ) -> Result<()> {
        self.busy = None;
        (self.view, self.role, self.is_ready, self.fetched) = (view, role, false, 0);
        self.settle(network, steps, &settled)?;
        self.fetching = fetch.iter().map(|(layer, _)| *layer).collect();
        for (layer, from) in fetch {
            self.tell(network, &from, Word::Want { view, layer }, Arc::default())?;
        }
        self.tell_if_ready();
        self.hear_early(network)
    }

    /// Hears again what came too early.
    fn hear_early(&mut self, network: &mut dyn Network) -> Result<()> {
        for (from, word, body) in std::mem::take(&mut self.early) {
            self.hear(network, &from, word, body)?;
        }
        Ok(())
    }

    fn tell_if_ready(&mut self) {
        if self.fetching.is_empty() && !std::mem::replace(&mut self.is_ready, true) {
            let word = Word::Ready { view: self.view, bytes: self.fetched, lanes: self.tally.lanes() };
            self.tell_lead(word, Arc::default());
        }
    }
}

/// All of a buffer of numbers.
fn numbers(buffer: &Buffer) -> &[f32] {
    buffer.slice(0, buffer.len() / size_of::<f32>()).unwrap_or_default()
}

/// When a word counts: asking for layers comes before all steps of a layout.
fn at(word: &Word) -> Option<At> {
    match word {
        Word::Want { view, .. } | Word::State { view, .. } => Some(At { view: *view, step: 0 }),
        Word::Forth { at, .. } | Word::Back { at, .. } => Some(*at),
        Word::Part { at, .. } | Word::Total { at, .. } | Word::Report { at } => Some(*at),
        _ => None,
    }
}

/// Where it stands, without the numbers.
impl std::fmt::Debug for Worker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} in view {} after {} steps with {:?}, ", self.name, self.view, self.steps, self.layers)?;
        write!(f, "fetching {:?}, at {:?}, role {:?}", self.fetching, self.busy, self.role)
    }
}

/// What a run ends with that was lost for good.
pub(crate) fn gone(text: String) -> Error {
    Error::Failed { status: Lost::GONE, text }
}
