//! Background reduction of finished gradient buckets during the backward pass ([`crate::replica::overlap`]).

use super::{DataParallel, left_group_error};
use crate::Result;
use crate::algorithm::strategy_spec::StrategySpec;
use crate::codec::quantization::Format;
use crate::replica::overlap::{BUCKET_LEN, BucketSender, ReducedBuckets, buckets, sum};
use dunlin_comm::Comm;
use dunlin_comm::collective::Op;
use dunlin_params::arithmetic::{all_reduce_f32, scale};
use std::thread::JoinHandle;

/// The background thread that owns the communicator while it reduces finished buckets.
pub(super) struct BackgroundReduce {
    sender: BucketSender,
    thread: JoinHandle<(Comm, Result<ReducedBuckets>)>,
}

impl DataParallel {
    /// Returns whether [`DataParallel::reduce_finished`] overlaps communication for a model with this many
    /// parameters.
    pub fn can_overlap(&self, parameters: usize) -> bool {
        self.is_exact() && self.mailbox.uses_buckets && !self.is_overlap_disabled && parameters > BUCKET_LEN
    }

    /// Returns whether gradients are all-reduced without quantization.
    pub(super) fn is_exact(&self) -> bool {
        self.strategy == StrategySpec::AllReduce && self.format == Format::F32
    }

    /// Starts reducing the part of `gradient` from index `start` on, which must be final. `gradient` is a
    /// mean over `samples` local samples. Never blocks.
    ///
    /// If any rank later modifies that part, for example by gradient clipping, the reduction is repeated and
    /// overlap is disabled from then on.
    ///
    /// # Errors
    /// Returns [`crate::Error::Usage`] if this rank has left the group.
    pub fn reduce_finished(&mut self, gradient: &[f32], start: usize, samples: f32) -> Result<()> {
        if !self.can_overlap(gradient.len()) || !self.reduced.is_empty() {
            return Ok(());
        }
        let final_from = self.final_from.unwrap_or_else(|| {
            // Preserve the last reduction in `last_reduction`.
            std::mem::swap(&mut self.gradient, &mut self.last_reduction);
            self.gradient.resize(gradient.len() + 2, 0.0);
            self.gradient[gradient.len()..].copy_from_slice(&[samples, 0.0]);
            gradient.len()
        });
        self.final_from = Some(start.min(final_from));
        let part = start.min(final_from)..final_from;
        scale(&mut self.gradient[part.clone()], &gradient[part], samples);
        if self.background.is_none() {
            let (mut comm, (sender, receiver)) =
                (self.comm.take().ok_or_else(left_group_error)?, BucketSender::new());
            let thread = std::thread::spawn(move || {
                let reduced = sum(&mut comm, receiver);
                (comm, reduced)
            });
            self.background = Some(BackgroundReduce { sender, thread });
        }
        self.background.iter().for_each(|background| background.sender.release_from(&self.gradient, start));
        Ok(())
    }

    /// Waits for any background reduction and returns the communicator.
    pub(super) fn comm(&mut self) -> Result<&mut Comm> {
        self.check_eviction()?;
        if let Some(BackgroundReduce { sender, thread }) = self.background.take() {
            drop(sender);
            let (comm, reduced) = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            self.comm = Some(comm);
            self.reduced = reduced?;
        }
        self.comm.as_mut().ok_or_else(left_group_error)
    }

    /// Reduces any remaining buckets except the last, and adopts the results unless some rank has modified
    /// its gradient.
    pub(super) fn finish_overlapped_reduce(&mut self, has_changed: bool) -> Result<()> {
        self.comm()?;
        let mut reduced = std::mem::take(&mut self.reduced);
        let pending = buckets(self.gradient.len()).take_while(|bucket| bucket.start > 0).skip(reduced.len());
        let remaining: Vec<Vec<f32>> = pending.map(|bucket| self.gradient[bucket].to_vec()).collect();
        let comm = self.comm()?;
        for mut bucket in remaining {
            all_reduce_f32(comm, &mut bucket)?;
            reduced.push_back(bucket);
        }
        let mut modified = [u64::from(has_changed)];
        comm.all_reduce(&mut modified, Op::Sum)?;
        match modified {
            [0] => self.mailbox.reduced = reduced,
            _ => self.is_overlap_disabled = true,
        }
        Ok(())
    }
}
