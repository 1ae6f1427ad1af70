//! Gradients that are summed while the rest of them is still computed, where ranks are on several hosts.
//!
//! A backward pass comes to the last layers first. So a long array is summed in pieces from its end, and a piece goes out as soon as all of it is
//! final. Every rank sums the same pieces in the same order, whether it has given them away early or not, and since numbers are summed each by
//! itself, pieces change no bit.

use crate::Result;
use dunlin_comm::Comm;
use dunlin_comm::collective::Op;
use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::mpsc::{Receiver, Sender, channel};

/// Numbers of a piece: 1 MB, which takes an ordinary network ten times as long as a round trip.
pub const PIECE: usize = 256 << 10;

/// Sums of the first pieces.
pub type Sums = VecDeque<Vec<f32>>;

/// The pieces of an array of `length` numbers, in the order in which they are summed: the first ones have [`PIECE`] numbers.
pub fn pieces(length: usize) -> impl Iterator<Item = Range<usize>> {
    let end = move |at| length - at * PIECE;
    (0..length.div_ceil(PIECE)).map(move |at| end(at).saturating_sub(PIECE)..end(at))
}

/// What is given away of an array while the rest of it is computed.
#[derive(Debug)]
pub struct Leaving {
    pieces: Sender<Vec<f32>>,
    /// How many have left.
    gone: Cell<usize>,
}

impl Leaving {
    /// And where the pieces arrive.
    pub fn new() -> (Leaving, Receiver<Vec<f32>>) {
        let (pieces, come) = channel();
        (Leaving { pieces, gone: Cell::new(0) }, come)
    }

    /// Says that `array` is final from number `start` on. The last piece stays: with it, there is nothing left to compute.
    pub fn is_final(&self, array: &[f32], start: usize) {
        let is_ready = |piece: &Range<usize>| piece.start >= start.max(1);
        for piece in pieces(array.len()).skip(self.gone.get()).take_while(is_ready) {
            // Who sums has ended only if a rank was lost, which is told when that is asked for.
            let _ = self.pieces.send(array[piece].to_vec());
            self.gone.set(self.gone.get() + 1);
        }
    }
}

/// The sums over all ranks of the pieces that come, until no more do.
///
/// # Blocking
/// On the other ranks, and on who gives the pieces.
///
/// # Errors
/// A loss or a time-out.
pub fn sum(comm: &mut Comm, pieces: Receiver<Vec<f32>>) -> Result<Sums> {
    let mut sums = Sums::new();
    for mut piece in pieces {
        comm.all_reduce(&mut piece, Op::Sum)?;
        sums.push_back(piece);
    }
    Ok(sums)
}

/// What a strategy lends to have pieces summed while a lane computes.
pub struct Ahead<'a> {
    /// The worker's handle.
    pub comm: &'a mut Comm,
    /// Where the sums go.
    pub sums: &'a mut Sums,
}

impl Ahead<'_> {
    /// Does `work`, and sums meanwhile what it lets go.
    ///
    /// # Errors
    /// Of `work`; a loss or a time-out.
    pub fn beside<T>(self, work: impl FnOnce(&Leaving) -> Result<T>) -> Result<T> {
        let (Ahead { comm, sums }, (leaving, come)) = (self, Leaving::new());
        std::thread::scope(|scope| {
            let summed = scope.spawn(move || sum(comm, come));
            let done = work(&leaving);
            drop(leaving);
            let summed = summed.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            let done = done?;
            *sums = summed?;
            Ok(done)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_leave_from_the_end_once_they_are_final() {
        let length = 2 * PIECE + 5;
        assert!(pieces(length).eq([PIECE + 5..length, 5..PIECE + 5, 0..5]));
        assert_eq!(pieces(0).count(), 0);
        let array: Vec<f32> = (0..length).map(|at| at as f32).collect();
        let (leaving, come) = Leaving::new();
        leaving.is_final(&array, PIECE + 6);
        assert!(come.try_recv().is_err(), "one number of it is missing");
        leaving.is_final(&array, PIECE);
        assert_eq!(come.try_recv().unwrap(), array[PIECE + 5..]);
        leaving.is_final(&array, 0);
        drop(leaving);
        assert_eq!(come.iter().collect::<Vec<_>>(), [&array[5..PIECE + 5]]);
    }
}
