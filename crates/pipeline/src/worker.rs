//! A machine that trains a stage, or keeps the whole network: a state machine. Letters come in by [`Worker::hear`] and go out by
//! [`Worker::letters`]; between them [`Worker::work`] does one piece of work at a time. It knows no sockets and no clock.

use crate::network::{Gradient, Network, Passed, Passes, part};
use crate::word::{At, Letter, Machine, Role, Standing, Word};
use dunlin_comm::collective::{Folder, Node};
use dunlin_comm::{Buffer, Error, Lost, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// One of the machines of a run.
pub(crate) struct Worker {
    name: String,
    /// Where whoever leads is written to.
    pub(crate) lead: String,
    machine: Machine,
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
}

/// A step that goes on.
struct Busy {
    step: u64,
    lanes: Range<u32>,
    /// The next lanes to go forth and back.
    forth: u32,
    back: u32,
    inputs: BTreeMap<u32, Arc<Buffer>>,
    slopes: BTreeMap<u32, Arc<Buffer>>,
    sums: Folder<Vec<f32>>,
    /// The gradient of a lane whose neighbour in the tree comes next.
    left: Option<Gradient>,
    losses: Vec<(u32, f64)>,
    digest: u64,
    /// Sums of this one's part of the gradient, by pipeline.
    parts: BTreeMap<u32, (Vec<Node>, Arc<Buffer>)>,
    /// Parts of the gradient over all lanes, by stage and number.
    totals: BTreeMap<(u32, u32), Arc<Buffer>>,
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
        let standing = Standing {
            run: self.run,
            view: self.view,
            steps: self.steps,
            layers: self.layers.iter().copied().collect(),
            has_next: self.next.is_some(),
        };
        let word = Word::Here { machine: self.machine.clone(), standing };
        let body = self.settled.clone();
        self.tell_lead(word, body);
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
        self.tell_lead(Word::Missed { view: self.view, who }, Arc::default());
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
            Word::Go { view, step } if view == self.view => self.begin(network, step, &body)?,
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
        self.settle(network, steps, &settled)?;
        (self.view, self.role, self.is_ready, self.fetched) = (view, role, false, 0);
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
            self.tell_lead(Word::Ready { view: self.view, bytes: self.fetched }, Arc::default());
        }
    }

    /// Begins `step`; the ones before count.
    fn begin(&mut self, network: &mut dyn Network, step: u64, settled: &Arc<Buffer>) -> Result<()> {
        self.settle(network, step, settled)?;
        let (Some(role), Some(passes)) = (&self.role, &self.passes) else { return Ok(()) };
        if !role.layers.clone().all(|layer| self.layers.contains(&layer)) {
            let text =
                format!("layers {:?} are wanted here for step {step}, and some are not there", role.layers);
            return Err(Error::Body(text));
        }
        if self.busy.is_none() {
            // The first step of a layout: the others have the same layers.
            self.layers = role.layers.clone().collect();
            network.keep(role.layers.clone());
        }
        let all = passes.course.lanes_of(step);
        let lanes = match role.pipeline {
            Some(pipeline) => {
                let own = part(all as usize, pipeline as usize, role.pipelines as usize);
                own.start as u32..own.end as u32
            }
            None => 0..0,
        };
        self.busy = Some(Busy {
            step,
            forth: lanes.start,
            back: lanes.start,
            lanes,
            inputs: BTreeMap::new(),
            slopes: BTreeMap::new(),
            sums: Folder::new(all as usize),
            left: None,
            losses: Vec::new(),
            digest: 0,
            parts: BTreeMap::new(),
            totals: BTreeMap::new(),
        });
        self.share_if_through(network)?;
        self.hear_early(network)
    }

    /// Does the next piece of work; false if there is none until something is heard.
    ///
    /// One lane forth, one back, once a stage has as many under way as its role allows.
    ///
    /// # Errors
    /// Those of the network.
    pub(crate) fn work(&mut self, network: &mut dyn Network) -> Result<bool> {
        let (Some(busy), Some(role), Some(passes)) = (&mut self.busy, &self.role, &mut self.passes) else {
            return Ok(false);
        };
        let (is_first, is_last) = (role.stage == 0, role.stage + 1 == role.stages);
        let may_go_forth = busy.forth < busy.lanes.end && busy.forth - busy.back < role.ahead;
        if may_go_forth && (is_first || busy.inputs.contains_key(&busy.forth)) {
            let lane = busy.forth;
            let pass = passes.of(busy.step, lane);
            let input = busy.inputs.remove(&lane);
            busy.forth += 1;
            if is_first {
                busy.digest = busy.digest.wrapping_add(crate::order::digest(&pass.samples));
            }
            match network.forward(&pass, role.layers.clone(), input, role.lean)? {
                Passed::Loss(loss) => busy.losses.push((lane, loss * pass.share)),
                Passed::On(output) => {
                    let after = role.after.clone().unwrap_or_default();
                    let word = Word::Forth { at: self.at(), lane };
                    self.tell(network, &after, word, Arc::new(output))?;
                }
            }
            return Ok(true);
        }
        if busy.back < busy.forth && (is_last || busy.slopes.contains_key(&busy.back)) {
            let lane = busy.back;
            let pass = passes.of(busy.step, lane);
            let gradient = busy.slopes.remove(&lane);
            busy.back += 1;
            let mut own = busy.left.take().unwrap_or_default();
            let back = network.backward(&pass, role.layers.clone(), gradient, &mut own)?;
            if !own.is_even() {
                return Err(Error::Body(format!(
                    "layers {:?} have other numbers in lane {lane}",
                    role.layers
                )));
            }
            // Neighbours are added up at once: nothing is copied that need not be.
            let (node, all) = (Node::leaf(lane as usize), passes.course.lanes_of(busy.step) as usize);
            let pair = |left: u32| Node::leaf(left as usize).join(Node::leaf(left as usize + 1), all);
            if lane + 1 < busy.lanes.end && pair(lane).is_some() {
                own.next();
                busy.left = Some(own);
            } else {
                let both = lane.checked_sub(1).filter(|left| *left >= busy.lanes.start).and_then(pair);
                busy.sums.push(both.unwrap_or(node), own.numbers, add);
            }
            if let (Some(back), Some(before)) = (back, role.before.clone()) {
                self.tell(network, &before, Word::Back { at: self.at(), lane }, Arc::new(back))?;
            }
            self.share_if_through(network)?;
            return Ok(true);
        }
        Ok(false)
    }

    /// All lanes of this pipeline are through: gives the other replicas of the stage their parts of the sums.
    fn share_if_through(&mut self, network: &mut dyn Network) -> Result<()> {
        let (Some(busy), Some(role)) = (&mut self.busy, &self.role) else { return Ok(()) };
        let Some(pipeline) = role.pipeline.filter(|_| busy.back == busy.lanes.end) else { return Ok(()) };
        let sums = std::mem::replace(&mut busy.sums, Folder::new(0)).into_parts();
        if let (1, [(_, sum)]) = (role.pipelines, &sums[..]) {
            return self.tell_total(network, 0, sum);
        }
        let (at, replicas) = (self.at(), role.replicas.clone());
        for (of, replica) in replicas.iter().enumerate() {
            let own = sums.iter().map(|(_, sum)| &sum[part(sum.len(), of, replicas.len())]);
            let body = Arc::new(Buffer::from(&own.collect::<Vec<_>>().concat()[..]));
            let nodes = sums.iter().map(|(node, _)| *node).collect();
            self.tell(network, replica, Word::Part { at, pipeline, nodes }, body)?;
        }
        Ok(())
    }

    /// Adds up this one's part of the gradient once it has that of all pipelines, in the order of the tree over lanes.
    fn add_up(&mut self, network: &mut dyn Network) -> Result<()> {
        let (Some(busy), Some(role), Some(passes)) = (&mut self.busy, &self.role, &self.passes) else {
            return Ok(());
        };
        let Some(of) = role.pipeline.filter(|_| busy.parts.len() == role.pipelines as usize) else {
            return Ok(());
        };
        let mut sums = Folder::new(passes.course.lanes_of(busy.step) as usize);
        for (nodes, body) in std::mem::take(&mut busy.parts).into_values() {
            let length = body.len() / size_of::<f32>() / nodes.len().max(1);
            for (at, node) in nodes.into_iter().enumerate() {
                let sum = body.slice::<f32>(4 * at * length, length).unwrap_or_default();
                sums.push(node, sum.to_vec(), add);
            }
        }
        let mut sums = sums.into_parts();
        let (Some((_, sum)), true) = (sums.pop(), sums.is_empty()) else {
            return Err(Error::Body(format!("the lanes of step {} do not add up", busy.step)));
        };
        self.tell_total(network, of, &sum)
    }

    /// Gives all that need it part `of` of the gradient over all lanes.
    fn tell_total(&mut self, network: &mut dyn Network, of: u32, sum: &[f32]) -> Result<()> {
        let Some(role) = &self.role else { return Ok(()) };
        let word = Word::Total { at: self.at(), stage: role.stage, of };
        let mut others = role.replicas.clone();
        others.push(role.keeper.clone());
        others.dedup(); // who is alone keeps the network itself
        let total = Arc::new(Buffer::from(sum));
        for other in others {
            self.tell(network, &other, word.clone(), total.clone())?;
        }
        Ok(())
    }

    /// Has the gradient over all lanes once all parts of it are there, and says so.
    fn finish(&mut self, network: &mut dyn Network) -> Result<()> {
        let (Some(busy), Some(role)) = (&mut self.busy, &self.role) else { return Ok(()) };
        let stages = if role.pipeline.is_some() { 1 } else { role.stages };
        if busy.totals.len() < (stages * role.pipelines) as usize {
            return Ok(());
        }
        let mut totals: Vec<Arc<Buffer>> = std::mem::take(&mut busy.totals).into_values().collect();
        let gradient = match totals.len() {
            1 => totals.remove(0),
            _ => {
                let numbers: Vec<&[f32]> = totals.iter().map(|total| numbers(total)).collect();
                Arc::new(Buffer::from(&numbers.concat()[..]))
            }
        };
        let settled = match role.keeper == self.name {
            true => network.settle(busy.step, numbers(&gradient))?,
            false => Buffer::new(),
        };
        let losses = std::mem::take(&mut busy.losses);
        let word = Word::Done { view: self.view, step: busy.step, losses, digest: busy.digest };
        self.next = Some(gradient);
        self.tell_lead(word, Arc::new(settled));
        Ok(())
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
        Word::Part { at, .. } | Word::Total { at, .. } => Some(*at),
        _ => None,
    }
}

/// Where it stands, without the numbers.
impl std::fmt::Debug for Worker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let busy = self.busy.as_ref().map(|busy| (busy.step, busy.forth, busy.back, &busy.lanes));
        write!(f, "{} in view {} after {} steps with {:?}, ", self.name, self.view, self.steps, self.layers)?;
        write!(f, "fetching {:?}, at {busy:?}, role {:?}", self.fetching, self.role)
    }
}

#[expect(clippy::ptr_arg, reason = "as the folder calls it")]
fn add(left: &mut Vec<f32>, right: Vec<f32>) {
    left.iter_mut().zip(&right).for_each(|(left, right)| *left += right);
}

/// What a run ends with that was lost for good.
pub(crate) fn gone(text: String) -> Error {
    Error::Failed { status: Lost::GONE, text }
}
