//! `easgd`, elastic averaging (Zhang et al. 2015): replicas are tied to a centre as by springs.
//!
//! ```text
//! every T steps    u ← β (θ_i − c)        c ← c + u        θ_i ← θ_i − u        conserved: c + Σ θ_i
//! ```
//! with β = 0.8 / lanes (Jin et al. 2016). The centre is not in one place: every lane looks after a part of it. Nobody waits: u comes back
//! while the lane goes on, and a part that has not answered yet is asked again at the next turn.

use super::{Agree, Flock, Letter, Replica, addressee, hear_all};
use crate::Result;

/// What β is divided by the number of lanes.
const PULL: f32 = 0.8;

/// A letter that holds parameters; [`PULLED`] answers it.
const ASKS: f64 = 0.0;
/// A letter that holds u.
const PULLED: f64 = 1.0;

/// The state of the strategy on a worker. A lane keeps its part of the centre.
#[derive(Debug)]
pub struct Elastic {
    /// T.
    pub every: u64,
    /// Parts of the centre that have not answered, by lane that asked: (asking, asked).
    pub asked: Vec<(usize, usize)>,
}

/// Before the first step all are alike, and so is the centre; after a loss, its lost part is as the lane that looks after it now.
fn begin(flock: &Flock, replica: &mut Replica) {
    if replica.kept.is_empty() {
        let part = flock.part(replica.parameters.len(), replica.lane);
        replica.kept.extend_from_slice(&replica.parameters[part]);
    }
}

impl Agree for Elastic {
    fn gradients(&mut self, flock: &mut Flock, _: u64, replicas: &mut [Replica]) -> Result<()> {
        replicas.iter_mut().for_each(|replica| begin(flock, replica));
        Ok(())
    }

    fn parameters(&mut self, flock: &mut Flock, step: u64, replicas: &mut [Replica]) -> Result<()> {
        hear_all(self, flock, replicas)?;
        if !(step + 1).is_multiple_of(self.every) {
            return Ok(());
        }
        for replica in replicas {
            for other in 0..flock.lanes() {
                if self.asked.contains(&(replica.lane, other)) {
                    continue;
                }
                let part = flock.part(replica.parameters.len(), other);
                flock.send(replica.lane, other, ASKS, &replica.parameters[part])?;
                self.asked.push((replica.lane, other));
            }
        }
        Ok(())
    }

    fn renew(&mut self, kept: &mut Vec<f32>, is_copy: bool) {
        if is_copy {
            kept.clear(); // another part of the centre
        }
    }

    fn hear(&mut self, flock: &mut Flock, letter: Letter, replicas: &mut [Replica]) -> Result<()> {
        let replica = addressee(&letter, replicas)?;
        begin(flock, replica);
        if letter.word == PULLED {
            let part = flock.part(replica.parameters.len(), letter.from);
            let pulled = letter.numbers(part.len())?;
            replica.parameters[part].iter_mut().zip(&*pulled).for_each(|(own, pulled)| *own -= pulled);
            self.asked.retain(|asked| *asked != (letter.to, letter.from));
            return Ok(());
        }
        let rate = PULL / flock.lanes() as f32;
        let theirs = letter.numbers(replica.kept.len())?;
        let pulled: Vec<f32> =
            replica.kept.iter().zip(&*theirs).map(|(centre, other)| rate * (other - centre)).collect();
        // What arrives is what the centre moves by.
        let arrives = flock.send(letter.to, letter.from, PULLED, &pulled)?;
        replica.kept.iter_mut().zip(&*arrives).for_each(|(centre, pulled)| *centre += pulled);
        Ok(())
    }
}
