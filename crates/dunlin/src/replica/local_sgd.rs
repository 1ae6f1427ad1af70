//! `allreduce:every=T`, local SGD: lanes go on alone for T steps, then take the mean of all.
//!
//! With an outer step (Douillard et al. 2023, DiLoCo) the way of all lanes together is taken for a gradient, and goes on by itself:
//!
//! ```text
//! every T steps    Δ ← mean (ϑ − θ_i)        m ← μ m + Δ        ϑ ← ϑ − η (Δ + μ m)        θ_i ← ϑ
//! ```
//! ϑ is where all were at the last meeting. μ = 0.9 and η = 0.7 unless the user says otherwise. With μ = 0 and η = 1 that
//! is θ_i ← mean θ_i. Conserved: after a meeting all θ are the same
//! bits; with μ = 0 and η = 1 it leaves Σ θ_i as it was.

use super::{Agree, Flock, Replica};
use crate::Result;
use crate::codec::quantization::Format;

/// The state of the strategy on a worker. A lane keeps ϑ, m, and what rounding has taken, where there is an outer step or rounding.
#[derive(Debug, Default)]
pub struct Local {
    /// T.
    pub every: u64,
    /// μ.
    pub momentum: f32,
    /// η.
    pub rate: f32,
    /// How far each lane here has come since the last meeting, then all of them.
    pub ways: Vec<Vec<f32>>,
}

impl Agree for Local {
    fn gradients(&mut self, flock: &mut Flock, _: u64, replicas: &mut [Replica]) -> Result<()> {
        for replica in replicas.iter_mut().filter(|replica| self.has_start(flock) && replica.kept.is_empty())
        {
            // Before the first step all are alike.
            replica.kept.extend_from_slice(replica.parameters);
            replica.kept.resize(3 * replica.parameters.len(), 0.0);
        }
        Ok(())
    }

    fn parameters(&mut self, flock: &mut Flock, step: u64, replicas: &mut [Replica]) -> Result<()> {
        if !(step + 1).is_multiple_of(self.every) {
            return Ok(());
        }
        let (lanes, has_start) = (flock.lanes() as f32, self.has_start(flock));
        // Parameters stay as they are until all have met: lanes may have to go on from them after a loss.
        self.ways.resize_with(replicas.len(), Vec::new);
        for (way, replica) in self.ways.iter_mut().zip(&*replicas) {
            way.clear();
            match has_start {
                true => {
                    way.extend(replica.kept.iter().zip(&*replica.parameters).map(|(start, own)| start - own))
                }
                false => way.extend_from_slice(replica.parameters),
            }
        }
        let mut ways: Vec<&mut [f32]> = self.ways.iter_mut().map(|way| &mut way[..]).collect();
        if flock.format == Format::F32 {
            flock.sum(&mut ways)?;
        } else {
            let left = replicas.iter_mut().map(|replica| {
                let start_and_speed = 2 * replica.parameters.len();
                &mut replica.kept[start_and_speed..]
            });
            flock.sum_rounded(&mut ways, &mut left.collect::<Vec<_>>())?;
        }
        for (replica, ways) in replicas.iter_mut().zip(&self.ways) {
            let (parameters, length) = (&mut *replica.parameters, ways.len());
            if !has_start {
                parameters.iter_mut().zip(ways).for_each(|(parameter, sum)| *parameter = sum / lanes);
                continue;
            }
            let (starts, rest) = replica.kept.split_at_mut(length);
            for (((parameter, way), start), speed) in parameters.iter_mut().zip(ways).zip(starts).zip(rest) {
                let way = way / lanes;
                *speed = self.momentum * *speed + way;
                *start -= self.rate * (way + self.momentum * *speed);
                *parameter = *start;
            }
        }
        Ok(())
    }
}

impl Local {
    /// True if it matters where all were at the last meeting.
    fn has_start(&self, flock: &Flock) -> bool {
        self.momentum != 0.0 || self.rate != 1.0 || flock.format != Format::F32
    }
}
