//! How ranks meet: at the start, after a loss, and when others take part from now on.

use super::{Change, Member, Point, View, agree, changed};
use crate::algorithm::strategy_spec::StrategySpec;
use crate::placement::Hosting;
use crate::replica::Post;
use crate::util::channel::MOVE;
use crate::{Error, Result};
use dunlin_comm::{self as comm, Buffer, Cluster, Comm, Lost, Message};
use serde::{Deserialize, Serialize};

/// What a rank tells the others when they meet.
#[derive(Clone, Serialize, Deserialize)]
struct Told {
    /// Its number, if it has one already.
    id: Option<usize>,
    sums: u64,
    step: u64,
    /// The number of transactions that it has committed.
    committed: u64,
    /// Whether it is about to agree on gradients: between two steps.
    is_between: bool,
    changes: bool,
    views: Vec<View>,
}

impl Member {
    /// Meets the others for the first time. False if they are at something that one cannot begin with.
    pub(super) fn begins(&mut self) -> Result<bool> {
        let all = self.meet(Point::Gradients)?;
        let Some(first) = all.iter().find(|told| told.id.is_some()) else { return Ok(true) };
        if !lets_in(&all) {
            return Ok(false);
        }
        (self.sums, self.step) = (first.sums, first.step);
        self.transactions.committed = first.committed;
        let comm = self.comm()?;
        let [told, kept] = [(); 2].map(|()| comm.recv(MOVE, Some(0), "what rank 0 tells of the training"));
        let (told, kept) = (told?, kept?);
        self.told = Some(told.body.bytes().to_vec());
        self.kept = kept.numbers(0, kept.body.len() / size_of::<f32>())?.to_vec();
        self.agree.renew(&mut self.kept, true);
        Ok(true)
    }

    /// Rank 0, between two steps: has those take part that wait.
    pub(super) fn let_in(&mut self, parameters: &mut [f32]) -> Result<()> {
        if self.admits && self.has_pending_join() {
            let change = match changed(self.comm().map(drop))? {
                Ok(()) => {
                    self.comm.take().into_iter().for_each(Comm::let_in);
                    Change::Joining
                }
                Err(change) => change,
            };
            self.regroup(change, Point::Gradients, parameters)?;
        }
        Ok(())
    }

    /// Goes on with those that are there after a `change`. True if one of them has what the ranks were about to agree on at `point`.
    pub(super) fn regroup(
        &mut self,
        mut change: Change,
        point: Point,
        parameters: &mut [f32],
    ) -> Result<bool> {
        loop {
            self.comm = None;
            self.summed.clear();
            if let Change::Lost(rank) = change {
                let Some(Cluster::Hosts(hosts)) = Cluster::Hosts(self.hosts.clone()).without(rank) else {
                    return Err(Error::Usage("ranks on hosts alone go on".into()));
                };
                self.hosts = hosts;
            }
            let outcome = self.meet(point).and_then(|all| self.catch_up(&all, point, parameters));
            match changed(outcome)? {
                Ok(has_agreed) => return Ok(has_agreed),
                Err(next) => change = next, // one more
            }
        }
    }

    /// Opens the cluster, and finds out who is there.
    fn meet(&mut self, point: Point) -> Result<Vec<Told>> {
        let mut comm = self.hosts.open()?;
        comm.waits.stall_timeout = self.timeout;
        let (rank, size) = (comm.rank(), comm.size());
        let told = Told {
            id: (!self.views.is_empty()).then_some(self.id),
            sums: self.sums,
            step: self.step,
            committed: self.transactions.committed,
            is_between: self.admits && point == Point::Gradients,
            changes: self.changes,
            views: self.views.clone(),
        };
        let told = comm.all_gather(Message::new(&told, Buffer::new()));
        self.hosting = Hosting::even(size, size);
        let post = match self.is_exact() {
            true => Post::new(&mut comm, &self.hosting),
            false => Ok(Post::default()),
        };
        self.comm = Some(comm);
        let all: Vec<Told> = told?.iter().map(Message::head).collect::<comm::Result<_>>()?;
        self.post = post?;
        if size < self.least {
            let text = format!("{size} ranks are left, and {} are wanted", self.least);
            return Err(comm::Error::Failed { status: Lost::GONE, text }.into());
        }
        // Some may have seen one loss more than others.
        let views = all.iter().map(|told| &told.views).max_by_key(|views| views.len());
        self.views = views.cloned().unwrap_or_default();
        let known = self.views.iter().flat_map(|view| &view.members).max();
        let mut next = known.map_or(0, |last| last + 1)..;
        let members: Vec<usize> = all.iter().filter_map(|told| told.id.or_else(|| next.next())).collect();
        self.id = members[rank];
        self.furthest = all.iter().map(|told| told.step).max().unwrap_or(0);
        self.transactions.committed_anywhere = all.iter().map(|told| told.committed).max().unwrap_or(0);
        self.changes = all.iter().any(|told| told.changes);
        let from = if self.views.is_empty() { 0 } else { self.furthest + 1 };
        self.views.push(View { from, members });
        Ok(all)
    }

    /// Has what the others have agreed on last; rank 0 tells those that are new where training is.
    fn catch_up(&mut self, all: &[Told], point: Point, parameters: &mut [f32]) -> Result<bool> {
        self.agree = agree(&self.strategy)?;
        // Every rank has another part of a common centre now.
        self.agree.renew(&mut self.kept, true);
        let new: Vec<usize> = (0..all.len()).filter(|rank| all[*rank].id.is_none()).collect();
        if self.comm()?.rank() == 0 && lets_in(all) && !new.is_empty() {
            let state = self.tell.as_mut().map_or(Ok(Vec::new()), |tell| tell())?;
            // What rounding has left of gradients goes with rank 0's next, and with nobody else's.
            let kept = if self.strategy == StrategySpec::AllReduce { &[][..] } else { &self.kept };
            let [state, kept] =
                [Buffer::from(&state[..]), Buffer::from(kept)].map(|body| Message::new(&(), body));
            let comm = self.comm()?;
            for rank in &new {
                comm.send(*rank, MOVE, state.clone())?;
                comm.send(*rank, MOVE, kept.clone())?;
            }
        }
        // Who is new is where rank 0 is.
        let sums = all.iter().map(|told| if told.id.is_some() { told.sums } else { all[0].sums });
        match self.strategy.keeps_step() {
            true => self.hand_over(&sums.collect::<Vec<_>>(), point, parameters),
            false => Ok(false),
        }
    }

    /// Ranks have come to so many `sums`: who has come to the most gives what came of the last to those that have not. True if this one has
    /// got it.
    fn hand_over(&mut self, sums: &[u64], point: Point, parameters: &mut [f32]) -> Result<bool> {
        let furthest = sums.iter().copied().max().unwrap_or(0);
        let giver = sums.iter().position(|sums| *sums == furthest).unwrap_or(0);
        let (own, rank) = (self.sums, self.comm()?.rank());
        if giver == rank {
            let stays = self.strategy == StrategySpec::AllReduce && point == Point::Parameters;
            let last = if stays { &self.gradient } else { &self.last };
            let [last, kept] =
                [last, &self.kept].map(|numbers| Message::new(&(), Buffer::from(&numbers[..])));
            let comm = self.comm()?;
            for behind in (0..sums.len()).filter(|other| sums[*other] < furthest) {
                comm.send(behind, MOVE, last.clone())?;
                comm.send(behind, MOVE, kept.clone())?;
            }
        }
        if own == furthest {
            return Ok(false);
        }
        let comm = self.comm()?;
        let [last, kept] = [(); 2].map(|()| comm.recv(MOVE, Some(giver), "what the others have agreed on"));
        let (last, kept) = (last?, kept?);
        let wanted = if point == Point::Gradients { &mut self.gradient[..] } else { parameters };
        wanted.copy_from_slice(last.numbers(0, wanted.len())?);
        self.kept = kept.numbers(0, kept.body.len() / size_of::<f32>())?.to_vec();
        self.last = last.numbers(0, wanted.len())?.to_vec();
        self.sums = furthest;
        Ok(true)
    }
}

/// True if those that are new can begin where rank 0 is: between two steps, with all that the others have.
fn lets_in(all: &[Told]) -> bool {
    all.first().is_some_and(|first| first.is_between && all.iter().all(|told| told.sums <= first.sums))
}
