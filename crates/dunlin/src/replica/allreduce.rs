//! `allreduce`: all lanes take the step that one lane would take on all their batches together.
//!
//! ```text
//! g_i ← Σ_j g_j        conserved: θ_1 = θ_2 = ... bit for bit
//! ```

use super::{Agree, Flock, Replica};
use crate::Result;
use crate::codec::quantization::Format;

/// The state of the strategy: none. Where gradients are rounded, a lane keeps what rounding has taken.
#[derive(Debug)]
pub struct AllReduce;

impl Agree for AllReduce {
    fn gradients(&mut self, flock: &mut Flock, _: u64, replicas: &mut [Replica]) -> Result<()> {
        if flock.format == Format::F32 {
            let gradients = replicas.iter_mut().map(|replica| &mut *replica.gradient);
            return flock.sum(&mut gradients.collect::<Vec<_>>());
        }
        let (mut counts, mut gradients, mut left) = (Vec::new(), Vec::new(), Vec::new());
        for replica in replicas {
            let (gradient, count) = replica.gradient.split_at_mut(replica.parameters.len());
            replica.kept.resize(gradient.len(), 0.0);
            counts.push(count);
            gradients.push(gradient);
            left.push(&mut replica.kept[..]);
        }
        flock.sum(&mut counts)?; // how many samples there were is exact, and their loss
        flock.sum_rounded(&mut gradients, &mut left)
    }
}
