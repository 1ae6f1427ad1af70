//! Replicas: every lane has parameters of its own, and a strategy brings them to agree.
//!
//! For models that go by gradients, above all networks. Three hook points in a step are all that such a strategy needs:
//!
//! ```text
//! batch ─▶ gradient ─ gradients() ─▶ optimiser ─ parameters() ─▶ next batch        letters from other lanes ─ hear()
//! ```
//! A strategy knows flat arrays, steps and lanes; no network, no optimiser, no machine. What it has to remember of a lane stands in
//! [`Replica::kept`], which is in checkpoints and moves with the lane.
//!
//! One file a strategy, each with its equation and what it conserves: `allreduce`, `local`, `gossip`, `elastic`, `downpour`, `auto`. `flock` is how
//! lanes speak to each other, `coding` in how few bits, `spec` how users name them.

pub mod allreduce;
pub mod auto;
mod compression;
pub mod downpour;
pub mod easgd;
pub mod gossip;
pub mod group;
pub mod local_sgd;
pub mod overlap;
pub mod spec;

pub use allreduce::AllReduce;
pub use group::{Flock, Letter, Post};
pub use spec::ReplicaSpec;

use crate::Result;

/// What a lane has learned, and what it is about to learn.
#[derive(Debug)]
pub struct Replica<'a> {
    /// The lane.
    pub lane: usize,
    /// θ.
    pub parameters: &'a mut [f32],
    /// Σ ∇f over the samples of the lane's batch; the last two numbers are how many these are, and Σ f.
    pub gradient: &'a mut [f32],
    /// Numbers that the strategy keeps of this lane from step to step; empty at first.
    pub kept: &'a mut Vec<f32>,
}

/// How replicas come to agree. A worker calls it for all of its lanes at once, in the order of their numbers.
pub trait Agree: Send {
    /// All lanes here have the gradient of `step`, counted from 0: makes of it what the optimisers are to see.
    ///
    /// # Blocking
    /// On the other lanes, if the strategy goes in lock-step.
    ///
    /// # Errors
    /// A loss or a time-out.
    fn gradients(&mut self, _: &mut Flock, _step: u64, _: &mut [Replica]) -> Result<()> {
        Ok(())
    }

    /// The optimisers have changed the parameters: averages them if it is time to.
    ///
    /// # Blocking
    /// As [`Agree::gradients`].
    ///
    /// # Errors
    /// A loss or a time-out.
    fn parameters(&mut self, _: &mut Flock, _step: u64, _: &mut [Replica]) -> Result<()> {
        Ok(())
    }

    /// After a loss: letters are gone, and what a lane has `kept` must hold for those that there are now. If `is_copy`, its own state is gone
    /// too, and it has that of another lane.
    fn renew(&mut self, _kept: &mut Vec<f32>, _is_copy: bool) {}

    /// A letter from another lane has come. Called by [`hear_all`], and for what is still on its way once all lanes have stopped.
    ///
    /// # Errors
    /// [`dunlin_comm::Error::BadMessage`] for what the strategy does not send.
    fn hear(&mut self, _: &mut Flock, letter: Letter, _: &mut [Replica]) -> Result<()> {
        Err(letter.bad("a letter that no lane here waits for"))
    }
}

/// Has `agree` hear all letters that have come.
///
/// # Errors
/// As [`Agree::hear`].
pub fn hear_all(agree: &mut dyn Agree, flock: &mut Flock, replicas: &mut [Replica]) -> Result<()> {
    while let Some(letter) = flock.next()? {
        agree.hear(flock, letter, replicas)?;
    }
    Ok(())
}

/// Has `agree` hear all letters that are still on their way, where all lanes have stopped: after it replicas may be compared, averaged or
/// saved.
///
/// # Blocking
/// On all workers.
///
/// # Errors
/// As [`Agree::hear`].
pub fn settle(agree: &mut dyn Agree, flock: &mut Flock, replicas: &mut [Replica]) -> Result<()> {
    loop {
        hear_all(agree, flock, replicas)?;
        if flock.is_quiet()? {
            return Ok(());
        }
    }
}

/// The replica that `letter` is for.
///
/// # Errors
/// [`dunlin_comm::Error::BadMessage`] if it is not here.
pub fn addressee<'a, 'b>(letter: &Letter, replicas: &'b mut [Replica<'a>]) -> Result<&'b mut Replica<'a>> {
    let found = replicas.iter_mut().find(|replica| replica.lane == letter.to);
    found.ok_or_else(|| letter.bad("a letter to a lane that is elsewhere"))
}

// Aliases for the paths of earlier releases.

#[doc(hidden)]
pub mod elastic {
    pub use crate::replica::easgd::Elastic;
}

#[doc(hidden)]
pub mod flock {
    pub use crate::replica::group::{Flock, Letter, Post};
}

#[doc(hidden)]
pub mod local {
    pub use crate::replica::local_sgd::Local;
}
