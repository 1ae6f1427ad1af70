//! Overlap of the gradient all-reduce with the backward pass, for ranks on several hosts.
//!
//! A backward pass finishes the last layers first. A long gradient is therefore reduced in buckets from its
//! end, each as soon as it is final, by a thread that borrows the communicator. Every rank reduces the same
//! buckets in the same order whether or not it released them early, and the sum is elementwise, so bucketing
//! does not change the result. Within one host, the extra thread would only take CPU time from the backward
//! pass.

use crate::Result;
use dunlin_comm::Comm;
use dunlin_comm::collective::Op;
use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::mpsc::{Receiver, Sender, channel};

/// Elements per bucket. A bucket is 1 MB, which takes about ten round-trip times to send on an ordinary
/// network.
pub const BUCKET_LEN: usize = 256 << 10;

/// The reduced buckets, in order.
pub type ReducedBuckets = VecDeque<Vec<f32>>;

/// Returns the buckets of an array of `length` elements in reduction order. All but the last have
/// [`BUCKET_LEN`] elements.
pub fn buckets(length: usize) -> impl Iterator<Item = Range<usize>> {
    let end = move |index| length - index * BUCKET_LEN;
    (0..length.div_ceil(BUCKET_LEN)).map(move |index| end(index).saturating_sub(BUCKET_LEN)..end(index))
}

/// A handle that releases finished buckets of an array while the rest is still being computed.
#[derive(Debug)]
pub struct BucketSender {
    buckets: Sender<Vec<f32>>,
    /// Number of buckets released.
    released: Cell<usize>,
}

impl BucketSender {
    /// Creates a sender and the receiver of its buckets.
    pub fn new() -> (BucketSender, Receiver<Vec<f32>>) {
        let (buckets, receiver) = channel();
        (BucketSender { buckets, released: Cell::new(0) }, receiver)
    }

    /// Declares `array` final from index `start` on, and releases the buckets in that range. The last bucket
    /// is never released, because no computation remains to overlap with it.
    pub fn release_from(&self, array: &[f32], start: usize) {
        let is_ready = |bucket: &Range<usize>| bucket.start >= start.max(1);
        for bucket in buckets(array.len()).skip(self.released.get()).take_while(is_ready) {
            // Ignore a send error. The reducing thread exits early only on a worker failure, which is
            // reported when the thread is joined.
            let _ = self.buckets.send(array[bucket].to_vec());
            self.released.set(self.released.get() + 1);
        }
    }
}

/// All-reduces each received bucket until the sender is dropped.
///
/// # Blocking
/// Waits for the other ranks and for the sender.
///
/// # Errors
/// Returns an error on a worker failure or timeout.
pub fn sum(comm: &mut Comm, buckets: Receiver<Vec<f32>>) -> Result<ReducedBuckets> {
    let mut sums = ReducedBuckets::new();
    for mut bucket in buckets {
        comm.all_reduce(&mut bucket, Op::Sum)?;
        sums.push_back(bucket);
    }
    Ok(sums)
}

/// The communicator and the output queue that a background thread borrows to reduce buckets during the
/// backward pass.
pub struct OverlappedReduce<'a> {
    /// The worker's communicator.
    pub comm: &'a mut Comm,
    /// The destination of the reduced buckets.
    pub sums: &'a mut ReducedBuckets,
}

impl OverlappedReduce<'_> {
    /// Runs `work` while reducing the buckets that it releases.
    ///
    /// # Errors
    /// Returns any error from `work`, or an error on a worker failure or timeout.
    pub fn run<T>(self, work: impl FnOnce(&BucketSender) -> Result<T>) -> Result<T> {
        let (OverlappedReduce { comm, sums }, (sender, receiver)) = (self, BucketSender::new());
        std::thread::scope(|scope| {
            let reduced = scope.spawn(move || sum(comm, receiver));
            let result = work(&sender);
            drop(sender);
            let reduced = reduced.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            let result = result?;
            *sums = reduced?;
            Ok(result)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_released_from_the_end_once_final() {
        let length = 2 * BUCKET_LEN + 5;
        assert!(buckets(length).eq([BUCKET_LEN + 5..length, 5..BUCKET_LEN + 5, 0..5]));
        assert_eq!(buckets(0).count(), 0);
        let array: Vec<f32> = (0..length).map(|index| index as f32).collect();
        let (sender, receiver) = BucketSender::new();
        sender.release_from(&array, BUCKET_LEN + 6);
        assert!(receiver.try_recv().is_err(), "the bucket lacks one element");
        sender.release_from(&array, BUCKET_LEN);
        assert_eq!(receiver.try_recv().unwrap(), array[BUCKET_LEN + 5..]);
        sender.release_from(&array, 0);
        drop(sender);
        assert_eq!(receiver.iter().collect::<Vec<_>>(), [&array[5..BUCKET_LEN + 5]]);
    }
}
