//! `allreduce`: the lanes (logical workers) sum their gradients, so each takes the step that a single lane
//! would take on all of their batches combined.
//!
//! With g_i the gradient and θ_i the parameters of lane i:
//!
//! ```text
//! g_i ← Σ_j g_j        invariant: θ_1 = θ_2 = ... bit for bit
//! ```

use super::{LaneGroup, Replica, ReplicaSync};
use crate::Result;
use crate::codec::quantization::Format;

/// Gradient all-reduce. Its only state is each lane's quantization error (its *residuals*), which is added to
/// the lane's next gradient.
#[derive(Debug)]
pub struct AllReduce;

impl ReplicaSync for AllReduce {
    fn gradients(&mut self, group: &mut LaneGroup, _: u64, replicas: &mut [Replica]) -> Result<()> {
        if group.format == Format::F32 {
            let gradients = replicas.iter_mut().map(|replica| &mut *replica.gradient);
            return group.sum(&mut gradients.collect::<Vec<_>>());
        }
        let (mut counts, mut gradients, mut residuals) = (Vec::new(), Vec::new(), Vec::new());
        for replica in replicas {
            let (gradient, count) = replica.gradient.split_at_mut(replica.parameters.len());
            replica.kept.resize(gradient.len(), 0.0);
            counts.push(count);
            gradients.push(gradient);
            residuals.push(&mut replica.kept[..]);
        }
        group.sum(&mut counts)?; // The sample count and the loss are never quantized.
        group.sum_quantized(&mut gradients, &mut residuals)
    }
}
