//! Adaptive spinning: decides whether a wait should busy-poll before it sleeps.

use std::time::Duration;

/// A gap between two polls longer than this means that the thread was preempted.
const PREEMPTION_GAP: Duration = Duration::from_micros(300);

/// Returns the number of whole CPU cores that this host has for each of `ranks` ranks.
pub(crate) fn cores_per_rank(ranks: usize) -> usize {
    std::thread::available_parallelism().map_or(0, |cores| cores.get() / ranks.max(1))
}

/// The spinning policy of one rank. It backs off when other programs need the core or frames arrive late, and
/// retries occasionally.
#[derive(Debug)]
pub(super) struct SpinPolicy {
    is_allowed: bool,
    /// How long a wait may spin.
    budget: Duration,
    /// Number of upcoming waits that sleep without spinning.
    waits_to_skip: u32,
    /// Number of consecutive spins that received no frame.
    misses: u32,
    /// Number of waits to skip after the next preemption. It grows while preemptions continue.
    penalty: u32,
    /// The minimum and maximum of `penalty`.
    penalty_range: (u32, u32),
}

impl SpinPolicy {
    /// Creates a policy that spins for `budget` if `is_allowed`. `penalty_range` bounds the number of waits
    /// that skip spinning after a preemption.
    pub(super) fn new(is_allowed: bool, budget: Duration, penalty_range: (u32, u32)) -> SpinPolicy {
        SpinPolicy {
            is_allowed,
            budget,
            waits_to_skip: 0,
            misses: 0,
            penalty: penalty_range.0,
            penalty_range,
        }
    }

    /// Returns how long the next wait may spin, or `None` if it should sleep immediately.
    pub(super) fn budget(&mut self) -> Option<Duration> {
        if self.waits_to_skip > 0 {
            self.waits_to_skip -= 1;
            return None;
        }
        self.is_allowed.then_some(self.budget)
    }

    /// Records whether a spin received a frame, and the longest gap between two of its polls. A long gap
    /// indicates preemption.
    pub(super) fn record_spin(&mut self, received: bool, longest_gap: Duration) {
        self.misses = if received { 0 } else { (self.misses + 1).min(6) };
        let (min, max) = self.penalty_range;
        if longest_gap > PREEMPTION_GAP {
            self.waits_to_skip = self.penalty;
            self.penalty = (self.penalty * 2).min(max);
        } else {
            self.waits_to_skip = (1 << self.misses) - 1;
            self.penalty = self.penalty.saturating_sub(1).max(min);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT_GAP: Duration = Duration::from_micros(1);

    fn spin() -> SpinPolicy {
        SpinPolicy::new(true, Duration::from_micros(60), (3, 10))
    }

    /// Counts the waits that sleep before the next one spins.
    fn skipped_waits(spin: &mut SpinPolicy) -> usize {
        (0..).take_while(|_| spin.budget().is_none()).count()
    }

    #[test]
    fn always_spins_while_frames_arrive_promptly() {
        let mut spin = spin();
        for _ in 0..5 {
            assert_eq!(spin.budget(), Some(Duration::from_micros(60)));
            spin.record_spin(true, SHORT_GAP);
        }
        assert_eq!(SpinPolicy::new(false, SHORT_GAP, (3, 10)).budget(), None);
    }

    #[test]
    fn misses_cause_bounded_exponential_backoff() {
        let mut spin = spin();
        let skipped_waits: Vec<usize> =
            (0..8).map(|_| (skipped_waits(&mut spin), spin.record_spin(false, SHORT_GAP)).0).collect();
        assert_eq!(skipped_waits, [0, 1, 3, 7, 15, 31, 63, 63]);
    }

    #[test]
    fn preemption_penalty_grows_up_to_its_maximum() {
        let mut spin = spin();
        let skipped_waits: Vec<usize> = (0..4)
            .map(|_| (skipped_waits(&mut spin), spin.record_spin(true, 2 * PREEMPTION_GAP)).0)
            .collect();
        assert_eq!(skipped_waits, [0, 3, 6, 10]);
        spin.waits_to_skip = 0;
        (0..20).for_each(|_| spin.record_spin(true, SHORT_GAP));
        spin.record_spin(true, 2 * PREEMPTION_GAP);
        assert_eq!(spin.waits_to_skip, 3, "the penalty should decay to its minimum");
    }
}
