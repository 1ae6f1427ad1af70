//! What whoever leads asks about layouts, and tells for it.

use crate::ledger::Event;
use crate::survey::Wire;
use crate::word::Machine;
use dunlin_spot::Layout;
use std::collections::BTreeMap;
use std::ops::Range;

/// Where a run stands.
#[derive(Clone, Debug)]
pub struct Situation {
    /// The machines that can have a role, by their numbers.
    pub there: BTreeMap<u64, Present>,
    /// The layout at hand; some of its machines may be gone.
    pub layout: Layout,
    /// Samples that are still to be trained on.
    pub samples: f64,
    /// Seconds since whoever leads began to.
    pub now: f64,
}

/// A machine that is there.
#[derive(Clone, Debug, Default)]
pub struct Present {
    /// As it says who it is.
    pub machine: Machine,
    /// It is in the layout at hand, or may still be asked for layers.
    pub is_busy: bool,
}

/// The part of a network that one machine has.
#[derive(Clone, Debug)]
pub struct Stage {
    /// Its layers.
    pub layers: Range<u32>,
    /// It keeps its input alone until the way back, to save memory.
    pub lean: bool,
    /// How many lanes it may have sent forth that are not back; at least as many as there are stages from it on.
    pub ahead: u32,
}

/// Which layouts there can be, and which is wanted.
pub trait Choose {
    /// The layout from now on, and why. It may be the one at hand, and is idle if nothing fits or pays. Never takes long.
    fn choose(&mut self, situation: &Situation) -> (Layout, String);

    /// A step of so many samples took so long in `layout`.
    fn measure(&mut self, _layout: Layout, _samples: f64, _seconds: f64) {}

    /// A change from one layout to another took so long.
    fn paused(&mut self, _seconds: f64) {}

    /// The way to a machine has been measured.
    fn wired(&mut self, _worker: u64, _wire: Wire) {}

    /// True for a machine that is to have a role only if the others are too few.
    fn shuns(&self, _worker: u64) -> bool {
        false
    }

    /// What there is to tell of it since this was asked last.
    fn events(&mut self) -> Vec<Event> {
        Vec::new()
    }

    /// The network in so many stages.
    fn cut(&self, stages: u32) -> Vec<Stage>;

    /// Bytes of what a layer has learned.
    fn bytes(&self, layer: u32) -> f64;
}
