//! A replica in a program that trains by itself, as one of several ranks: it has the batches, the gradients and the optimiser; this brings all
//! of them to agree, and goes on with those that are left after a loss.
//!
//! ```text
//! batch ─▶ gradient ─ gradients() ─▶ optimiser ─ stepped() ─▶ next batch
//! ```
//! While the gradient is computed, `ahead()` gives away what is final of it. Where ranks keep step, one may have heard of a sum that another was
//! still waiting for when a third was lost. Then it hands it on, so that no step is taken by some of them only.

mod overlap;
mod recovery;
mod transaction;

use crate::algorithm::strategy_spec::StrategySpec;
use crate::codec::quantization::Format;
use crate::placement::Hosting;
use crate::replica::overlap::Sums;
use crate::replica::{Agree, AllReduce, Flock, Post, Replica, ReplicaSpec, settle};
use crate::{Error, Result};
use dunlin_comm::collective::Op;
use dunlin_comm::time::sleep;
use dunlin_comm::{self as comm, Buffer, Comm, Hosts, Lost, Message};
use overlap::Early;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use transaction::Transactions;

/// Who is there from a step on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The first step that none of the lost ranks has a part in. The one before may lack theirs.
    pub from: u64,
    /// Those that are there, by the ranks that they had at the start.
    pub members: Vec<usize>,
}

/// The longest that rank 0 waits for a rank to reconnect. There are no heartbeats then, so a second failure costs this long.
const MAX_RECOVERY_WAIT: Duration = Duration::from_secs(120);

/// How long a collective waits for a busy rank.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);

/// How long one waits that came in the middle of something, until it comes again.
const AGAIN: Duration = Duration::from_millis(300);

/// Says where training is.
type Tell = Box<dyn FnMut() -> Result<Vec<u8>> + Send>;

/// This rank's replica.
pub struct Member {
    hosts: Hosts,
    /// Its rank at the start.
    id: usize,
    /// How many must be left after a loss.
    least: usize,
    /// What those are told that come later, and what this one was.
    tell: Option<Tell>,
    told: Option<Vec<u8>>,
    /// Unless `early` has it.
    comm: Option<Comm>,
    early: Option<Early>,
    /// True if a gradient was changed after it had gone ahead: known to all ranks.
    changes: bool,
    /// From which number on `gradient` is that of the step to come, and what was summed of it.
    ready: Option<usize>,
    summed: Sums,
    hosting: Hosting,
    strategy: StrategySpec,
    agree: Box<dyn Agree>,
    post: Post,
    format: Format,
    seed: u64,
    kept: Vec<f32>,
    /// Σ gradient of the batch, samples, loss: of this rank, then of all.
    gradient: Vec<f32>,
    /// What the last sum over all ranks has made of gradients or parameters, and how many there were.
    last: Vec<f32>,
    sums: u64,
    step: u64,
    /// The step of the rank that was furthest at the last loss.
    furthest: u64,
    views: Vec<View>,
    transactions: Transactions,
    timeout: Duration,
    /// Whether joining workers may be admitted now.
    admits: bool,
}

/// Where in a step the ranks agree.
#[derive(Clone, Copy, PartialEq)]
enum Point {
    Gradients,
    Parameters,
}

/// The strategy itself.
fn agree(strategy: &StrategySpec) -> Result<Box<dyn Agree>> {
    match strategy {
        StrategySpec::AllReduce => Ok(Box::new(AllReduce)),
        StrategySpec::Replicas(spec) if spec.backup().is_none() => Ok(spec.agree()),
        _ => Err(Error::Usage(format!(
            "{strategy}: there is allreduce, allreduce:every=T, gossip, gossip:pairs, easgd:T, downpour and auto"
        ))),
    }
}

fn has_left() -> Error {
    Error::Usage("this rank has left".into())
}

/// Why ranks meet again: one was lost, or others take part from now on.
#[derive(Clone, Copy, Debug)]
enum Change {
    Lost(usize),
    Joining,
}

/// Why the ranks are to meet again, if they can after `error`.
fn change_of(error: &Error) -> Option<Change> {
    match error {
        Error::Comm(comm::Error::Lost(lost)) if lost.status == Lost::JOINING => Some(Change::Joining),
        Error::Comm(comm::Error::Lost(lost)) if lost.status == Lost::GONE && lost.rank > 0 => {
            Some(Change::Lost(lost.rank))
        }
        _ => None,
    }
}

/// What came out, or why the ranks are to meet again.
fn changed<T>(outcome: Result<T>) -> Result<std::result::Result<T, Change>> {
    match outcome.as_ref().err().and_then(change_of) {
        Some(change) => Ok(Err(change)),
        None => outcome.map(Ok),
    }
}

impl Member {
    /// Joins the ranks of `hosts`, which agree by `strategy`: `allreduce` or one for replicas. Numbers travel in `format`. If there is a
    /// [`Hosts::knocked`], ranks may also come while others train, each in the place of one that is lost.
    ///
    /// # Blocking
    /// Until all ranks are there; who comes later waits until the others are between two steps.
    ///
    /// # Errors
    /// [`Error::Usage`] for another strategy, or one that this format does not suit; what [`Hosts::open`] says.
    pub fn join(hosts: Hosts, strategy: &StrategySpec, format: Format, seed: u64) -> Result<Member> {
        Member::join_with_timeout(hosts, strategy, format, seed, DEFAULT_TIMEOUT)
    }

    /// Joins like [`Member::join`]. `timeout` limits every later wait for a rank that is alive but busy, for example with an evaluation.
    ///
    /// # Errors
    /// As [`Member::join`].
    pub fn join_with_timeout(
        hosts: Hosts,
        strategy: &StrategySpec,
        format: Format,
        seed: u64,
        timeout: Duration,
    ) -> Result<Member> {
        let hosts = Hosts { goes_on: true, return_within: timeout.min(MAX_RECOVERY_WAIT), ..hosts };
        let agree = agree(strategy)?;
        if !strategy.suits(format) {
            return Err(Error::Usage(format!("{strategy}: its numbers cannot travel in this format")));
        }
        let mut member = Member {
            hosts,
            id: 0,
            least: 1,
            tell: None,
            told: None,
            comm: None,
            early: None,
            changes: false,
            ready: None,
            summed: Sums::new(),
            hosting: Hosting::even(1, 1),
            strategy: strategy.clone(),
            agree,
            post: Post::default(),
            format,
            seed,
            kept: Vec::new(),
            gradient: Vec::new(),
            last: Vec::new(),
            sums: 0,
            step: 0,
            furthest: 0,
            views: Vec::new(),
            transactions: Transactions::default(),
            timeout,
            admits: true,
        };
        loop {
            let begun = member.begins();
            // Who comes later comes again if the others are at something else, or change once more.
            let is_late = member.views.len() > 1;
            match begun {
                Ok(true) => return Ok(member),
                Err(error) if !is_late || change_of(&error).is_none() => return Err(error),
                Ok(false) | Err(_) => {}
            }
            member.comm = None;
            member.views.clear();
            sleep(AGAIN);
        }
    }

    /// The same, which on rank 0 has `tell` say what those need that come later, where it is.
    #[must_use]
    pub fn telling(self, tell: impl FnMut() -> Result<Vec<u8>> + Send + 'static) -> Member {
        Member { tell: Some(Box::new(tell)), ..self }
    }

    /// What rank 0 has told this one, if it came when the others had begun: then it need not [`begin`](Member::begin).
    pub fn told(&mut self) -> Option<Vec<u8>> {
        self.told.take()
    }

    /// The same, which ends if fewer than `least` ranks are left.
    #[must_use]
    pub fn at_least(self, least: usize) -> Member {
        Member { least, ..self }
    }

    /// Makes joining workers wait for [`Member::admit`] instead of the next call of [`Member::gradients`].
    #[must_use]
    pub fn with_manual_admission(self) -> Member {
        Member { admits: false, ..self }
    }

    /// Returns true on rank 0 if a worker is waiting to join and there is room for it.
    pub fn has_pending_join(&self) -> bool {
        self.hosts.is_called()
    }

    /// Admits the workers that are waiting to join. Call it between two steps; it has an effect only on rank 0.
    ///
    /// # Blocking
    /// If a worker is waiting, until every rank next communicates.
    ///
    /// # Errors
    /// As [`Member::gradients`].
    pub fn admit(&mut self) -> Result<()> {
        let before = std::mem::replace(&mut self.admits, true);
        let outcome = self.let_in(&mut []);
        self.admits = before;
        outcome
    }

    /// The rank that this one had at the start.
    pub fn id(&self) -> usize {
        self.id
    }

    /// Who is there, and who was before: the newest last.
    pub fn views(&self) -> &[View] {
        &self.views
    }

    /// Steps done.
    pub fn steps(&self) -> u64 {
        self.step
    }

    /// Gives all ranks the numbers of rank 0.
    ///
    /// # Blocking
    /// On rank 0.
    ///
    /// # Errors
    /// A loss: nothing has begun yet.
    pub fn begin(&mut self, numbers: &mut [f32]) -> Result<()> {
        let message = self.comm()?.broadcast(0, Message::new(&(), Buffer::from(&*numbers)))?;
        numbers.copy_from_slice(message.numbers(0, numbers.len())?);
        Ok(())
    }

    /// Has `gradient`, a mean over `samples` samples here, be what the optimiser is to see; gives how many samples that is of.
    ///
    /// # Blocking
    /// On the others, if the strategy goes in lock-step.
    ///
    /// # Errors
    /// The loss of rank 0; a time-out.
    pub fn gradients(&mut self, parameters: &mut [f32], gradient: &mut [f32], samples: f32) -> Result<f32> {
        let ready = self.ready.take();
        let has_changed = ready.is_some_and(|ready| {
            let mut own = self.gradient[ready..].iter().zip(&gradient[ready..]);
            self.gradient[gradient.len()] != samples || own.any(|(own, value)| *own != value * samples)
        });
        if ready.is_none() && self.strategy == StrategySpec::AllReduce {
            std::mem::swap(&mut self.gradient, &mut self.last); // where the last sum is
        }
        self.let_in(parameters)?;
        loop {
            self.gradient.clear();
            self.gradient.extend(gradient.iter().map(|value| value * samples));
            self.gradient.extend([samples, 0.0]);
            let taken = match self.goes_ahead(gradient.len()) {
                true => self.take_summed(has_changed),
                false => Ok(()),
            };
            let has_agreed = match changed(taken)? {
                Ok(()) => self.agree_at(Point::Gradients, parameters)?,
                Err(change) => self.regroup(change, Point::Gradients, parameters)?,
            };
            if has_agreed {
                break;
            }
        }
        let (sum, counts) = self.gradient.split_at(gradient.len());
        gradient.iter_mut().zip(sum).for_each(|(value, sum)| *value = sum / counts[0].max(1.0));
        Ok(counts[0])
    }

    /// The optimiser has changed the `parameters`: averages them if it is time to.
    ///
    /// # Blocking
    /// As [`Member::gradients`].
    ///
    /// # Errors
    /// As [`Member::gradients`].
    pub fn stepped(&mut self, parameters: &mut [f32]) -> Result<()> {
        while !self.agree_at(Point::Parameters, parameters)? {}
        self.step += 1;
        Ok(())
    }

    /// The mean of the `parameters` of all ranks, which all ask for at the same time. Training goes on from the own ones.
    ///
    /// # Blocking
    /// On all ranks.
    ///
    /// # Errors
    /// As [`Member::gradients`].
    pub fn mean(&mut self, parameters: &mut [f32]) -> Result<Vec<f32>> {
        loop {
            let mean = self.with(parameters, |agree, flock, all| {
                settle(agree, flock, all)?;
                let mut mean = all[0].parameters.to_vec();
                flock.sum(&mut [&mut mean[..]])?;
                let lanes = flock.lanes() as f32;
                mean.iter_mut().for_each(|value| *value /= lanes);
                Ok(mean)
            });
            match changed(mean)? {
                Ok(mean) => return Ok(mean),
                Err(change) => self.regroup(change, Point::Parameters, parameters)?,
            };
        }
    }

    /// The mean over all ranks of numbers that no strategy knows, such as running means. All ask for it at the same time.
    ///
    /// # Blocking
    /// On all ranks.
    ///
    /// # Errors
    /// As [`Member::gradients`].
    pub fn average(&mut self, numbers: &mut [f32]) -> Result<()> {
        loop {
            let comm = self.comm()?;
            let (mut sum, size) = (numbers.to_vec(), comm.size() as f32);
            let summed = comm.all_reduce(&mut sum, Op::Sum).map_err(Error::from);
            match changed(summed)? {
                Ok(()) => {
                    numbers.iter_mut().zip(sum).for_each(|(number, sum)| *number = sum / size);
                    return Ok(());
                }
                Err(change) => self.regroup(change, Point::Parameters, &mut [])?,
            };
        }
    }

    /// Ends it in good order. Who is lost now has done all that it was to do.
    ///
    /// # Blocking
    /// Until all ranks do.
    ///
    /// # Errors
    /// A time-out.
    pub fn leave(mut self) -> Result<()> {
        let closed = self.comm().map(drop).and_then(|()| Ok(self.comm.take().map_or(Ok(()), Comm::close)?));
        match closed {
            Err(Error::Comm(comm::Error::Lost(_))) => Ok(()),
            closed => closed,
        }
    }

    fn with<T>(
        &mut self,
        parameters: &mut [f32],
        work: impl FnOnce(&mut dyn Agree, &mut Flock, &mut [Replica]) -> Result<T>,
    ) -> Result<T> {
        let lane = self.comm()?.rank();
        let Some(comm) = self.comm.as_mut() else { return Err(has_left()) };
        let mut flock = Flock {
            comm,
            hosting: &self.hosting,
            post: &mut self.post,
            seed: self.seed,
            format: self.format,
        };
        let (gradient, kept) = (&mut self.gradient[..], &mut self.kept);
        work(&mut *self.agree, &mut flock, &mut [Replica { lane, parameters, gradient, kept }])
    }

    /// True once the ranks have agreed; false if one was lost, and the others have to try again.
    fn agree_at(&mut self, point: Point, parameters: &mut [f32]) -> Result<bool> {
        let (step, before) = (self.step, self.post.sums);
        // Pairs that are at different steps would wait for each other.
        if step < self.furthest && matches!(self.strategy, StrategySpec::Replicas(ReplicaSpec::Pairs { .. }))
        {
            return Ok(true);
        }
        let outcome = self.with(parameters, |agree, flock, all| match point {
            Point::Gradients => agree.gradients(flock, step, all),
            Point::Parameters => agree.parameters(flock, step, all),
        });
        if let Err(change) = changed(outcome)? {
            return self.regroup(change, point, parameters);
        }
        if self.post.sums > before {
            self.sums += 1;
            if self.strategy == StrategySpec::AllReduce {
                return Ok(true); // it stays in its place until the next step
            }
            self.last.clear();
            self.last.extend_from_slice(match point {
                Point::Gradients => &self.gradient,
                Point::Parameters => parameters,
            });
        }
        Ok(true)
    }
}
