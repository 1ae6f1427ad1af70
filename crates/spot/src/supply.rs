//! Adjusts a trace for on-demand machines and boot time.

use crate::profile::MAX_MACHINES;
use crate::trace::Availability;
use crate::{Error, Interval, Result};

/// Additional on-demand machines and the boot time of new machines.
///
/// # Examples
/// ```
/// use dunlin_spot::{replay::Supply, trace::Availability};
/// let trace = Availability::from_counts(60_000, &[4, 6, 5, 5]);
/// let usable = Supply { on_demand: 2, boot_s: 90.0 }.usable(&trace).unwrap();
/// // Two machines are on demand. Two arrivals boot for two minutes, and one machine is preempted.
/// assert_eq!(usable.counts(), [6, 6, 5, 7]);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Supply {
    /// Number of on-demand machines in addition to those in the trace, at the on-demand price. Default: 0.
    pub on_demand: u32,
    /// Seconds from a machine's arrival until it is usable. The initial machines have already booted.
    /// Default: 0.
    pub boot_s: f64,
}

impl Supply {
    /// Validates the settings.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if a field is out of range.
    pub fn check(&self) -> Result<()> {
        if self.on_demand > MAX_MACHINES {
            return Err(Error::usage(format!(
                "{} machines on demand; at most {MAX_MACHINES} are allowed",
                self.on_demand
            )));
        }
        if !(0.0..=86_400.0).contains(&self.boot_s) {
            return Err(Error::usage(format!(
                "{} seconds to boot is out of range: expected 0 to 86400 (one day)",
                self.boot_s
            )));
        }
        Ok(())
    }

    /// Returns the trace of usable machines.
    ///
    /// On-demand machines are added to every interval. An arrival becomes usable after `boot_s`, rounded up
    /// to whole intervals, except in the first interval. A trace of counts does not say which machines are
    /// preempted, so preemptions take usable machines first and booting machines only after that.
    ///
    /// # Errors
    /// Returns the errors of [`Supply::check`].
    pub fn usable(&self, trace: &Availability) -> Result<Availability> {
        self.check()?;
        let delay = (self.boot_s * 1000.0 / trace.interval_ms.max(1) as f64).ceil() as usize;
        // Machines that become usable in each interval.
        let mut ready_at: Vec<u32> = vec![0; trace.intervals.len() + delay];
        let mut before = trace.intervals.first().map_or(0, |first| first.before);
        let usable_intervals = trace.intervals.iter().enumerate().map(|(index, interval)| {
            let ready = if index == 0 { index } else { index + delay };
            ready_at[ready] += interval.added;
            let added = std::mem::take(&mut ready_at[index]);
            let removed = interval.removed.min(before + added);
            let mut unassigned = interval.removed - removed;
            for booting in ready_at[index..].iter_mut().rev() {
                let lost = unassigned.min(*booting);
                (*booting, unassigned) = (*booting - lost, unassigned - lost);
            }
            let usable = Interval { before, added, removed };
            before = usable.after();
            usable
        });
        let mut intervals: Vec<Interval> = usable_intervals.collect();
        for (index, interval) in intervals.iter_mut().enumerate() {
            // If the trace starts empty, on-demand machines arrive with its first machines.
            let arrives = index == 0 && interval.before == 0;
            *(if arrives { &mut interval.added } else { &mut interval.before }) += self.on_demand;
        }
        Ok(Availability { interval_ms: trace.interval_ms, intervals })
    }
}
