//! How lanes speak to each other, whichever worker has them.

use super::compression;
use crate::codec::quantization::Format;
use crate::placement::{Hosting, share};
use crate::replica::overlap::{Sums, pieces};
use crate::util::channel::LETTERS;
use crate::util::stats::Report;
use crate::{Error, Result};
use dunlin_comm::collective::{Folder, Node, Op};
use dunlin_comm::{Buffer, Comm, Message, Place};
use std::borrow::Cow;
use std::ops::Range;

/// What a worker remembers of its lanes' letters from step to step.
#[derive(Debug, Default)]
pub struct Post {
    sent: u64,
    taken: u64,
    /// Arrived while another was waited for.
    waiting: Vec<Letter>,
    /// Sums over all lanes that have come about: where lanes keep step, who has more of them is further.
    pub sums: u64,
    /// How often all lanes have stopped, to be evaluated or saved.
    pub meetings: u64,
    /// Whether long arrays are summed in [`pieces`], on all workers alike.
    pub(crate) in_pieces: bool,
    /// Of the gradient that is summed next: what has been already.
    pub(crate) ahead: Sums,
    /// What was measured.
    pub report: Report,
}

/// The lanes of a run, to those of one worker.
pub struct Flock<'a> {
    /// The worker's handle.
    pub comm: &'a mut Comm,
    /// Who has which lanes.
    pub hosting: &'a Hosting,
    /// What lasts.
    pub post: &'a mut Post,
    /// The run's seed.
    pub seed: u64,
    /// How numbers travel.
    pub format: Format,
}

/// Numbers from one lane to another.
#[derive(Clone, Debug)]
pub struct Letter {
    /// Who wrote it.
    pub from: usize,
    /// Whom it is for.
    pub to: usize,
    /// What it is about, as the strategy likes.
    pub word: f64,
    format: Format,
    message: Message,
}

impl Letter {
    /// The `count` numbers in it.
    ///
    /// # Errors
    /// [`dunlin_comm::Error::BadMessage`] if it has another number of them.
    pub fn numbers(&self, count: usize) -> Result<Cow<'_, [f32]>> {
        Ok(compression::open(self.format, &self.message, count)?)
    }

    /// An error that says what is wrong with it.
    pub fn bad(&self, what: &str) -> Error {
        self.message.bad(format!("{what} (from lane {} to lane {})", self.from, self.to)).into()
    }
}

impl Post {
    /// For lanes of `hosting`. They sum their gradients in [`pieces`] where each is alone on its worker and some are on other hosts. Workers agree
    /// on that, since one that others call under another address may take itself for their neighbour.
    ///
    /// # Blocking
    /// On all workers.
    ///
    /// # Errors
    /// A loss or a time-out.
    pub(crate) fn new(comm: &mut Comm, hosting: &Hosting) -> Result<Post> {
        let mut post = Post::default();
        if !comm.place().is_one_process() && hosting.lanes() == hosting.workers() {
            let mut far = [u64::from(comm.place() == Place::Network)];
            comm.all_reduce(&mut far, Op::Max)?;
            post.in_pieces = far[0] > 0;
        }
        Ok(post)
    }
}

impl Flock<'_> {
    /// Number of lanes.
    pub fn lanes(&self) -> usize {
        self.hosting.lanes()
    }

    /// The part of `numbers` numbers that `lane` looks after, where all do.
    pub fn part(&self, numbers: usize, lane: usize) -> Range<usize> {
        share(numbers, self.lanes(), lane)
    }

    /// Sends `numbers` from lane `from`, which is here, to lane `to`, and gives them as they arrive: borrowed if they are not rounded.
    /// Never waits.
    ///
    /// # Errors
    /// A loss.
    pub fn send<'n>(
        &mut self,
        from: usize,
        to: usize,
        word: f64,
        numbers: &'n [f32],
    ) -> Result<Cow<'n, [f32]>> {
        let (body, arrived) = compression::pack(self.format, numbers);
        self.post.sent += 1;
        self.post.report.update_bytes[0] += size_of_val(numbers) as u64;
        self.post.report.update_bytes[1] += body.len() as u64;
        let message = Message::new(&(from as u32, to as u32, word), body);
        self.comm.send(self.hosting.owner(to), LETTERS, message)?;
        Ok(arrived)
    }

    /// A letter that has come, if there is one.
    ///
    /// # Errors
    /// A loss; [`dunlin_comm::Error::BadMessage`].
    #[expect(clippy::should_implement_trait, reason = "it may fail, and there may be more later")]
    pub fn next(&mut self) -> Result<Option<Letter>> {
        if !self.post.waiting.is_empty() {
            return Ok(Some(self.post.waiting.remove(0)));
        }
        let now = self.comm.now();
        let message = self.comm.recv_deadline(LETTERS, None, now)?;
        message.map(|message| self.open(message)).transpose()
    }

    /// The next letter from lane `from` to lane `to`.
    ///
    /// # Blocking
    /// Until it comes.
    ///
    /// # Errors
    /// A loss or a time-out.
    pub fn wait(&mut self, from: usize, to: usize) -> Result<Letter> {
        let is_it = |letter: &Letter| (letter.from, letter.to) == (from, to);
        if let Some(place) = self.post.waiting.iter().position(is_it) {
            return Ok(self.post.waiting.remove(place));
        }
        loop {
            let owner = self.hosting.owner(from);
            let start = self.comm.now();
            let message = self.comm.recv(LETTERS, Some(owner), "the parameters of another lane")?;
            self.post.report.blocked_seconds += self.comm.now().since(start).as_secs_f64();
            let letter = self.open(message)?;
            match is_it(&letter) {
                true => return Ok(letter),
                false => self.post.waiting.push(letter),
            }
        }
    }

    fn open(&mut self, message: Message) -> Result<Letter> {
        let (from, to, word): (u32, u32, f64) = message.head()?;
        self.post.taken += 1;
        let letter = Letter { from: from as usize, to: to as usize, word, format: self.format, message };
        match letter.from.max(letter.to) < self.lanes() {
            true => Ok(letter),
            false => Err(letter.bad("a letter between lanes that there are not")),
        }
    }

    /// Replaces each of `arrays`, one for every lane here in their order, by the sum over all lanes, along the lane tree: the same bits
    /// on any number of workers.
    ///
    /// # Blocking
    /// On all lanes.
    ///
    /// # Errors
    /// A loss or a time-out.
    pub fn sum(&mut self, arrays: &mut [&mut [f32]]) -> Result<()> {
        let (lanes, start) = (self.lanes(), self.comm.now());
        match arrays {
            [] => {}
            // The tree over ranks is that over lanes.
            [one] if self.post.in_pieces => {
                for piece in pieces(one.len()) {
                    match self.post.ahead.pop_front() {
                        Some(sum) => one[piece].copy_from_slice(&sum),
                        None => self.comm.all_reduce(&mut one[piece], Op::Sum)?,
                    }
                }
            }
            [one] if lanes == self.hosting.workers() => self.comm.all_reduce(one, Op::Sum)?,
            [first, ..] => {
                let (length, lane) = (first.len(), self.hosting.lanes_of(self.comm.rank()).start);
                let mut own = Folder::new(lanes);
                for (at, array) in arrays.iter().enumerate() {
                    own.push(Node::leaf(lane + at), Buffer::from(&**array), |left, right| {
                        let left = left.slice_mut::<f32>(0, length).unwrap_or_default();
                        let right = right.slice::<f32>(0, length).unwrap_or_default();
                        left.iter_mut().zip(right).for_each(|(left, right)| *left += right);
                    });
                }
                let sum = self.comm.all_reduce_tree::<f32>(own.into_parts(), lanes, length, Op::Sum)?;
                let sum = sum.slice::<f32>(0, length).unwrap_or_default();
                arrays.iter_mut().for_each(|array| array.copy_from_slice(sum));
            }
        }
        self.post.sums += 1;
        self.post.report.blocked_seconds += self.comm.now().since(start).as_secs_f64();
        Ok(())
    }

    /// [`Flock::sum`] of rounded numbers: each lane adds up its part for all. `left` has for each lane what rounding has taken from it so
    /// far, which goes with what it sends next; it stays as it is if the lanes do not come to their sum.
    ///
    /// # Blocking
    /// On all lanes.
    ///
    /// # Errors
    /// A loss or a time-out.
    pub fn sum_rounded(&mut self, arrays: &mut [&mut [f32]], left: &mut [&mut [f32]]) -> Result<()> {
        let (lanes, first) = (self.lanes(), self.hosting.lanes_of(self.comm.rank()).start);
        let before = left;
        let mut left: Vec<Vec<f32>> = before.iter().map(|left| left.to_vec()).collect();
        for (at, (array, left)) in arrays.iter_mut().zip(left.iter_mut()).enumerate() {
            array.iter_mut().zip(&**left).for_each(|(value, left)| *value += left);
            for to in 0..lanes {
                let part = self.part(array.len(), to);
                let arrived = self.send(first + at, to, 0.0, &array[part.clone()])?;
                let sent = left[part.clone()].iter_mut().zip(&array[part]);
                sent.zip(&*arrived).for_each(|((left, value), arrived)| *left = value - arrived);
            }
        }
        for (at, left) in left.iter_mut().enumerate() {
            let part = self.part(left.len(), first + at);
            let mut sum = left[part.clone()].to_vec();
            for from in 0..lanes {
                let letter = self.wait(from, first + at)?;
                sum.iter_mut().zip(&*letter.numbers(part.len())?).for_each(|(sum, value)| *sum += value);
            }
            // What the sum loses is sent again with this lane's next.
            for to in 0..lanes {
                let arrived = self.send(first + at, to, 1.0, &sum)?;
                let lost = left[part.clone()].iter_mut().zip(&sum).zip(&*arrived);
                lost.for_each(|((left, sum), arrived)| *left = sum - arrived);
            }
        }
        for (at, array) in arrays.iter_mut().enumerate() {
            for from in 0..lanes {
                let part = self.part(array.len(), from);
                let letter = self.wait(from, first + at)?;
                array[part.clone()].copy_from_slice(&letter.numbers(part.len())?);
            }
        }
        before.iter_mut().zip(left).for_each(|(before, left)| before.copy_from_slice(&left));
        self.post.sums += 1;
        Ok(())
    }

    /// True once all letters have been heard, where every lane has stopped and only answers.
    ///
    /// # Blocking
    /// On all workers.
    ///
    /// # Errors
    /// A loss or a time-out.
    pub(crate) fn is_quiet(&mut self) -> Result<bool> {
        // Nobody writes or reads between its own count and the sum: it is true of one moment.
        let mut counts = [self.post.sent, self.post.taken - self.post.waiting.len() as u64];
        self.comm.all_reduce(&mut counts, Op::Sum)?;
        Ok(counts[0] == counts[1])
    }
}
