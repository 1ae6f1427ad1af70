//! A step as a worker does it: lanes forth and back, then the sum over all pipelines, of which each replica adds up a part.

use super::review::review;
use super::tally::{Sums, fold};
use super::{Worker, numbers};
use crate::network::{Gradient, Network, Passed, part};
use crate::word::{Kept, Word};
use dunlin_comm::collective::Node;
use dunlin_comm::{Buffer, Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A step that goes on.
#[derive(Debug, Default)]
pub(super) struct Busy {
    pub(super) step: u64,
    /// Those of this pipeline, and how many of them have gone forth and back.
    lanes: Vec<u32>,
    forth: usize,
    back: usize,
    /// See [`Kept::here`].
    counted: Vec<u32>,
    pub(super) inputs: BTreeMap<u32, Arc<Buffer>>,
    pub(super) slopes: BTreeMap<u32, Arc<Buffer>>,
    /// Sums of this one's part of the gradient, by pipeline.
    pub(super) parts: BTreeMap<u32, (Vec<Node>, Arc<Buffer>)>,
    /// Parts of the gradient over all lanes, by stage and number.
    pub(super) totals: BTreeMap<(u32, u32), Arc<Buffer>>,
    /// On the full-model replica, the step reports by worker name.
    pub(super) reports: BTreeMap<String, Arc<Buffer>>,
}

impl Worker {
    /// Begins `step`, or what is left of it; the ones before count.
    pub(super) fn begin(
        &mut self,
        network: &mut dyn Network,
        (step, kept): (u64, Kept),
        settled: &Arc<Buffer>,
    ) -> Result<()> {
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
        let correction = std::mem::take(&mut self.correction);
        self.tally.is_corrected = !correction.is_empty();
        network.begin_step(&correction)?;
        let open: Vec<u32> = (0..passes.course.lanes_of(step))
            .filter(|lane| kept.everywhere.binary_search(lane).is_err())
            .collect();
        let own = role.pipeline.map(|pipeline| part(open.len(), pipeline as usize, role.pipelines as usize));
        let lanes = open[own.unwrap_or_default()].to_vec();
        self.busy = Some(Busy { step, lanes, counted: kept.here, ..Busy::default() });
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
        let (Some(busy), Some(role)) = (&self.busy, &self.role) else { return Ok(false) };
        let forth = busy.lanes.get(busy.forth).filter(|_| busy.forth - busy.back < role.ahead as usize);
        if forth.is_some_and(|lane| role.stage == 0 || busy.inputs.contains_key(lane)) {
            self.go_forth(network)?;
        } else if busy.back < busy.forth && busy.slopes.contains_key(&busy.lanes[busy.back]) {
            self.go_back(network, None)?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn go_forth(&mut self, network: &mut dyn Network) -> Result<()> {
        let (Some(busy), Some(role), Some(passes)) = (&mut self.busy, &self.role, &mut self.passes) else {
            return Ok(());
        };
        let lane = busy.lanes[busy.forth];
        busy.forth += 1;
        let (pass, input) = (passes.of(busy.step, lane), busy.inputs.remove(&lane));
        match network.forward(&pass, role.layers.clone(), input, role.lean)? {
            // Before any letter is read: half a lane would be lost to a new layout.
            Passed::Loss(loss) => self.go_back(network, Some(loss)),
            Passed::On(output) => {
                let after = role.after.clone().unwrap_or_default();
                self.tell(network, &after, Word::Forth { at: self.at(), lane }, Arc::new(output))
            }
        }
    }

    fn go_back(&mut self, network: &mut dyn Network, loss: Option<f64>) -> Result<()> {
        let (Some(busy), Some(role), Some(passes)) = (&mut self.busy, &self.role, &mut self.passes) else {
            return Ok(());
        };
        let lane = busy.lanes[busy.back];
        busy.back += 1;
        let (pass, slope) = (passes.of(busy.step, lane), busy.slopes.remove(&lane));
        let backward = |own: &mut Gradient| network.backward(&pass, role.layers.clone(), slope, own);
        let back = match busy.counted.binary_search(&lane) {
            Ok(_) => backward(&mut Gradient::default())?,
            Err(_) => {
                let back = self.tally.add((&pass, passes.course.lanes_of(busy.step)), loss, backward)?;
                self.tally.reports.push(network.lane_report()?);
                back
            }
        };
        if let (Some(back), Some(before)) = (back, role.before.clone()) {
            self.tell(network, &before, Word::Back { at: self.at(), lane }, Arc::new(back))?;
        }
        self.share_if_through(network)
    }

    /// All lanes of this pipeline are through: gives the other replicas of the stage their parts of the sums.
    fn share_if_through(&mut self, network: &mut dyn Network) -> Result<()> {
        let (Some(busy), Some(role)) = (&self.busy, &self.role) else { return Ok(()) };
        let Some(pipeline) = role.pipeline.filter(|_| busy.back == busy.lanes.len()) else { return Ok(()) };
        if let (1, [(_, sum)]) = (role.pipelines, &self.tally.sums[..]) {
            return self.tell_total(network, 0, joined([&sum[..]].into_iter()));
        }
        let (at, replicas) = (self.at(), role.replicas.clone());
        for (of, replica) in replicas.iter().enumerate() {
            let sums = &self.tally.sums;
            let body = joined(sums.iter().map(|(_, sum)| &sum[part(sum.len(), of, replicas.len())]));
            let nodes = sums.iter().map(|(node, _)| *node).collect();
            self.tell(network, replica, Word::Part { at, pipeline, nodes }, body)?;
        }
        Ok(())
    }

    /// Adds up this one's part of the gradient once it has that of all pipelines, in the order of the tree over lanes.
    pub(super) fn add_up(&mut self, network: &mut dyn Network) -> Result<()> {
        let (Some(busy), Some(role), Some(passes)) = (&mut self.busy, &self.role, &self.passes) else {
            return Ok(());
        };
        let Some(of) = role.pipeline.filter(|_| busy.parts.len() == role.pipelines as usize) else {
            return Ok(());
        };
        let (all, mut sums) = (passes.course.lanes_of(busy.step), Sums::new());
        for (nodes, body) in std::mem::take(&mut busy.parts).into_values() {
            let own = numbers(&body);
            sums.extend(
                nodes
                    .iter()
                    .enumerate()
                    .map(|(at, node)| (*node, own[part(own.len(), at, nodes.len())].to_vec())),
            );
            sums = fold(sums, all);
        }
        match &sums[..] {
            [(Node { start: 0, end }, sum)] if *end == all => {
                self.tell_total(network, of, joined([&sum[..]].into_iter()))
            }
            _ => Err(Error::Body(format!("the lanes of step {} do not add up", busy.step))),
        }
    }

    /// Gives all that need it part `of` of the gradient over all lanes.
    fn tell_total(&mut self, network: &mut dyn Network, of: u32, total: Arc<Buffer>) -> Result<()> {
        let Some(role) = &self.role else { return Ok(()) };
        let word = Word::Total { at: self.at(), stage: role.stage, of };
        let mut others = role.replicas.clone();
        others.push(role.keeper.clone());
        others.dedup(); // who is alone keeps the network itself
        for other in others {
            self.tell(network, &other, word.clone(), total.clone())?;
        }
        self.send_report(network)
    }

    /// Has the gradient over all lanes once all parts of it are there, and says so.
    pub(super) fn finish(&mut self, network: &mut dyn Network) -> Result<()> {
        let (Some(busy), Some(role)) = (&mut self.busy, &self.role) else { return Ok(()) };
        let stages = if role.pipeline.is_some() { 1 } else { role.stages };
        let (senders, is_keeper) = ((stages * role.pipelines) as usize, role.keeper == self.name);
        if busy.totals.len() < senders || (is_keeper && busy.reports.len() < senders) {
            return Ok(());
        }
        let mut totals: Vec<Arc<Buffer>> = std::mem::take(&mut busy.totals).into_values().collect();
        let gradient = match totals.len() {
            1 => totals.remove(0),
            _ => joined(totals.iter().map(|total| numbers(total))),
        };
        let reviewed = is_keeper.then(|| review(network, busy.step, &gradient, &busy.reports));
        let (verdict, body) = reviewed.transpose()?.unzip();
        let (losses, digest) = (self.tally.losses.clone(), self.tally.digest);
        let word = Word::Done { view: self.view, step: busy.step, losses, digest, verdict };
        self.next = Some(gradient);
        self.tell_lead(word, Arc::new(body.unwrap_or_default()));
        Ok(())
    }
}

/// Pieces one after the other, copied once.
fn joined<'a>(pieces: impl Iterator<Item = &'a [f32]> + Clone) -> Arc<Buffer> {
    let mut buffer = Buffer::zeroed(pieces.clone().map(size_of_val).sum());
    let mut at = 0;
    for piece in pieces {
        buffer.slice_mut(at, piece.len()).unwrap_or_default().copy_from_slice(piece);
        at += size_of_val(piece);
    }
    Arc::new(buffer)
}
