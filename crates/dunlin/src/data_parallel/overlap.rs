//! What is final of a gradient is summed while the program computes the rest ([`crate::replica::overlap`]).

use super::{Member, has_left};
use crate::Result;
use crate::algorithm::strategy_spec::StrategySpec;
use crate::codec::quantization::Format;
use crate::replica::overlap::{Leaving, PIECE, Sums, pieces, sum};
use dunlin_comm::Comm;
use dunlin_comm::collective::Op;
use std::thread::JoinHandle;

/// The ranks' handle while a thread sums with it what is final of the gradient.
pub(super) struct Early {
    leaving: Leaving,
    thread: JoinHandle<(Comm, Result<Sums>)>,
}

impl Member {
    /// True if [`Member::ahead`] is of use for so many parameters.
    pub fn goes_ahead(&self, parameters: usize) -> bool {
        self.is_exact() && self.post.in_pieces && !self.changes && parameters > PIECE
    }

    /// True if gradients are summed as they are.
    pub(super) fn is_exact(&self) -> bool {
        self.strategy == StrategySpec::AllReduce && self.format == Format::F32
    }

    /// Has what is final of `gradient`, a mean over `samples` samples here, summed while the rest is computed: all from number `start` on.
    /// If some rank changes it after that, as who clips gradients does, all sum again, and nothing goes ahead from then on. Never waits.
    ///
    /// # Errors
    /// [`crate::Error::Usage`] after it has left.
    pub fn ahead(&mut self, gradient: &[f32], start: usize, samples: f32) -> Result<()> {
        if !self.goes_ahead(gradient.len()) || !self.summed.is_empty() {
            return Ok(());
        }
        let ready = self.ready.unwrap_or_else(|| {
            std::mem::swap(&mut self.gradient, &mut self.last); // where the last sum is
            self.gradient.resize(gradient.len() + 2, 0.0);
            self.gradient[gradient.len()..].copy_from_slice(&[samples, 0.0]);
            gradient.len()
        });
        self.ready = Some(start.min(ready));
        let part = start.min(ready)..ready;
        let own = self.gradient[part.clone()].iter_mut().zip(&gradient[part]);
        own.for_each(|(own, value)| *own = value * samples);
        if self.early.is_none() {
            let (mut comm, (leaving, come)) = (self.comm.take().ok_or_else(has_left)?, Leaving::new());
            let thread = std::thread::spawn(move || {
                let summed = sum(&mut comm, come);
                (comm, summed)
            });
            self.early = Some(Early { leaving, thread });
        }
        self.early.iter().for_each(|early| early.leaving.is_final(&self.gradient, start));
        Ok(())
    }

    /// The handle, once nothing is summed early any more.
    pub(super) fn comm(&mut self) -> Result<&mut Comm> {
        if let Some(Early { leaving, thread }) = self.early.take() {
            drop(leaving);
            let (comm, summed) = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            self.comm = Some(comm);
            self.summed = summed?;
        }
        self.comm.as_mut().ok_or_else(has_left)
    }

    /// Sums all pieces but the last, as far as that has not been done, and takes them over unless somebody's gradient has changed since.
    pub(super) fn take_summed(&mut self, has_changed: bool) -> Result<()> {
        self.comm()?;
        let mut summed = std::mem::take(&mut self.summed);
        let early = pieces(self.gradient.len()).take_while(|piece| piece.start > 0).skip(summed.len());
        let rest: Vec<Vec<f32>> = early.map(|piece| self.gradient[piece].to_vec()).collect();
        let comm = self.comm()?;
        for mut piece in rest {
            comm.all_reduce(&mut piece, Op::Sum)?;
            summed.push_back(piece);
        }
        let mut changed = [u64::from(has_changed)];
        comm.all_reduce(&mut changed, Op::Sum)?;
        match changed {
            [0] => self.post.ahead = summed,
            _ => self.changes = true,
        }
        Ok(())
    }
}
