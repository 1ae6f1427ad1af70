//! Generates synthetic availability traces in which machines of the same zone tend to be preempted together.

use super::sampling::{binomial, sample_size};
use super::{Batched, CommonParams, TraceBuilder, after_first, ratio};
use crate::trace::{Availability, Trace};
use crate::{Interval, Result};
use dunlin_rng::{Stream, stream};

/// A multi-zone generator. Machines are preempted independently with a small probability, and with a large
/// one during a zone-wide event. Each arrival batch goes to one zone.
#[derive(Clone, Debug, PartialEq)]
pub struct Zones {
    /// The arrival process, including the interval length, initial count and capacity.
    pub arrivals: Batched,
    /// Number of zones.
    pub zones: u32,
    /// Probability that a machine is preempted independently in an interval.
    pub hazard: f64,
    /// Probability per interval of a zone-wide event in a random zone.
    #[doc(alias = "zone_event_probability")]
    pub strike: f64,
    /// Probability that a machine in the affected zone is preempted.
    #[doc(alias = "preemption_probability")]
    pub loss: f64,
}

impl Zones {
    /// Fits the generator to `reference`, treating two or more preemptions in an interval as a zone-wide
    /// event.
    pub fn fit(reference: &Availability, capacity: u32, zones: u32) -> Zones {
        let zones = zones.max(1);
        let machines: f64 = after_first(reference).iter().map(|interval| f64::from(interval.before)).sum();
        let zone_events: Vec<&Interval> =
            after_first(reference).iter().filter(|interval| interval.removed >= 2).collect();
        let isolated = after_first(reference).iter().filter(|interval| interval.removed == 1).count();
        let lost: f64 = zone_events.iter().map(|interval| f64::from(interval.removed)).sum();
        let exposed: f64 = zone_events.iter().map(|interval| f64::from(interval.before)).sum();
        Zones {
            arrivals: Batched::fit(reference, capacity),
            zones,
            hazard: ratio(isolated as f64, machines),
            strike: ratio(zone_events.len() as f64, after_first(reference).len() as f64),
            loss: ratio(lost * f64::from(zones), exposed).min(1.0),
        }
    }

    /// Generates a trace with the zones `zone1`, `zone2`, and so on.
    ///
    /// # Errors
    /// A fitted generator does not fail; an invalid event would be a bug.
    pub fn generate(&self, intervals: usize, seed: u64) -> Result<Trace> {
        let mut rng = stream(seed, "trace-zones", &[]);
        let CommonParams { interval_ms, start, .. } = self.arrivals.frame;
        let mut builder = TraceBuilder::default();
        for index in 0..start {
            builder.add(0, Some(zone(index % self.zones)));
        }
        for index in 1..intervals {
            let ms = interval_ms.saturating_mul(index as u64);
            self.preempt(&mut rng, &mut builder, ms);
            self.add_arrivals(&mut rng, &mut builder, ms);
        }
        Trace::new(builder.events, interval_ms.saturating_mul(intervals as u64))
    }

    fn preempt(&self, rng: &mut Stream, builder: &mut TraceBuilder, ms: u64) {
        for _ in 0..binomial(rng, builder.present.len() as u32, self.hazard) {
            builder.remove(ms, rng.below(builder.present.len()));
        }
        if rng.unit() >= self.strike {
            return;
        }
        let affected_zone = zone(rng.below(self.zones as usize) as u32);
        for index in (0..builder.present.len()).rev() {
            if builder.present[index].1.as_ref() == Some(&affected_zone) && rng.unit() < self.loss {
                builder.remove(ms, index);
            }
        }
    }

    fn add_arrivals(&self, rng: &mut Stream, builder: &mut TraceBuilder, ms: u64) {
        if rng.unit() >= self.arrivals.addition_chance {
            return;
        }
        let room = self.arrivals.frame.capacity.saturating_sub(builder.present.len() as u32);
        let target_zone = zone(rng.below(self.zones as usize) as u32);
        for _ in 0..sample_size(rng, &self.arrivals.addition_sizes).min(room) {
            builder.add(ms, Some(target_zone.clone()));
        }
    }
}

fn zone(index: u32) -> String {
    format!("zone{}", index + 1)
}
