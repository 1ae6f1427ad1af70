//! Simulation of the one-forward-one-backward (1F1B) pipeline schedule.
//!
//! Stage s of P starts with min(P - s, micro-batches) forward passes and then alternates backward and forward
//! passes, so it has at most P - s micro-batches in flight. A forward pass waits for the previous stage and a
//! backward pass for the next, plus the transfer time.
//!
//! Sends overlap with the sender's computation and delay only the receiver. This assumption was chosen by
//! comparing both alternatives with Parcae's measurements, after calibrating the compute times. Blocking
//! sends match the GPT-1.5B profile equally well (median error 5.4%), but the GPT-6.7B profile less well
//! (4.2% versus 2.6%).

/// Times of one micro-batch in a stage.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Stage {
    pub(crate) forward_ms: f64,
    pub(crate) backward_ms: f64,
}

/// Returns the time at which each stage finishes its last backward pass, in milliseconds. `micro_batches`
/// must be at least 1, and `hop_ms` is the transfer time between adjacent stages.
pub(crate) fn one_forward_one_backward(stages: &[Stage], micro_batches: usize, hop_ms: f64) -> Vec<f64> {
    let count = stages.len();
    let mut clocks = vec![0.0f64; count];
    // For each stage, the times at which its completed passes' outputs reach the adjacent stage.
    let mut forwards = vec![Vec::with_capacity(micro_batches); count];
    let mut backwards = vec![Vec::with_capacity(micro_batches); count];
    let mut remaining_passes = 2 * count * micro_batches;
    while remaining_passes > 0 {
        for stage in 0..count {
            let warm_up = (count - stage).min(micro_batches);
            loop {
                let (forward_count, backward_count): (usize, usize) =
                    (forwards[stage].len(), backwards[stage].len());
                let forward = forward_count < micro_batches && forward_count < warm_up + backward_count;
                if !forward && backward_count == micro_batches {
                    break;
                }
                let input = match (forward, stage) {
                    (true, 0) => Some(0.0),
                    (true, _) => forwards[stage - 1].get(forward_count).copied(),
                    (false, _) if stage + 1 == count => Some(0.0), // The last stage needs only its own forward pass.
                    (false, _) => backwards[stage + 1].get(backward_count).copied(),
                };
                let Some(input) = input else { break };
                let Stage { forward_ms, backward_ms } = stages[stage];
                clocks[stage] = clocks[stage].max(input) + if forward { forward_ms } else { backward_ms };
                let arrival = clocks[stage] + hop_ms;
                if forward {
                    forwards[stage].push(arrival)
                } else {
                    backwards[stage].push(arrival)
                }
                remaining_passes -= 1;
            }
        }
    }
    clocks
}
