//! The basic types of this crate: an [`Interval`] of machine availability, and a [`Layout`] of machines into
//! pipelines.

use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::interval::*;

/// One time interval: the initial machine count and the total arrivals and preemptions during it.
///
/// # Examples
/// ```
/// use dunlin_spot::Interval;
/// let minute = Interval { before: 30, added: 1, removed: 3 };
/// assert_eq!(minute.after(), 28);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Interval {
    /// Machines at the start.
    pub before: u32,
    /// Machines that arrived.
    pub added: u32,
    /// Machines that were preempted; at most `before + added`.
    pub removed: u32,
}

impl Interval {
    /// Returns the machine count at the end.
    pub fn after(&self) -> u32 {
        (self.before + self.added).saturating_sub(self.removed)
    }

    /// Returns whether there were no arrivals or preemptions.
    pub fn is_quiet(&self) -> bool {
        self.added == 0 && self.removed == 0
    }
}

/// A group of pipelines with the same depth (number of stages).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PipelineGroup {
    /// Number of pipelines.
    pub pipelines: u32,
    /// Stages per pipeline.
    pub stages: u32,
}

impl PipelineGroup {
    /// The empty group of pipelines.
    pub const NONE: PipelineGroup = PipelineGroup { pipelines: 0, stages: 0 };

    /// Returns the number of active machines.
    pub fn machines(&self) -> u32 {
        self.pipelines * self.stages
    }

    fn is_none(&self) -> bool {
        *self == PipelineGroup::NONE
    }
}

/// A layout of `pipelines` x `stages` active machines; other machines are spares. (0, 0) is the idle layout.
/// A *mixed* layout also has pipelines of a second depth.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Layout {
    /// Pipelines (D): replicas of the model that share the data.
    pub pipelines: u32,
    /// Stages of each pipeline (P): parts of the model.
    pub stages: u32,
    /// Additional, deeper pipelines. Empty unless the layout is mixed.
    #[serde(default, skip_serializing_if = "PipelineGroup::is_none")]
    pub deeper: PipelineGroup,
}

impl Layout {
    /// The layout with no pipelines.
    pub const IDLE: Layout = Layout::new(0, 0);

    /// Creates a layout of a single depth.
    pub const fn new(pipelines: u32, stages: u32) -> Layout {
        Layout { pipelines, stages, deeper: PipelineGroup::NONE }
    }

    /// Creates a layout from two (pipelines, stages) pairs in any order. It has a single depth if one pair is
    /// empty or the depths are equal.
    ///
    /// # Examples
    /// ```
    /// use dunlin_spot::Layout;
    /// let layout = Layout::mixed((1, 9), (3, 7));
    /// assert_eq!((layout.to_string().as_str(), layout.machines()), ("3x7+1x9", 30));
    /// assert_eq!(Layout::mixed((0, 9), (3, 7)), Layout::new(3, 7));
    /// ```
    pub const fn mixed(a: (u32, u32), b: (u32, u32)) -> Layout {
        let (shallow, deep) = if a.1 <= b.1 { (a, b) } else { (b, a) };
        if shallow.0 == 0 || shallow.1 == 0 {
            return if deep.0 == 0 { Layout::IDLE } else { Layout::new(deep.0, deep.1) };
        }
        if deep.0 == 0 {
            return Layout::new(shallow.0, shallow.1);
        }
        if shallow.1 == deep.1 {
            return Layout::new(shallow.0 + deep.0, shallow.1);
        }
        Layout {
            pipelines: shallow.0,
            stages: shallow.1,
            deeper: PipelineGroup { pipelines: deep.0, stages: deep.1 },
        }
    }

    /// Parses `3x7` or `3x7+1x9` (ascending depths). Returns `None` for any other form.
    pub fn parse(text: &str) -> Option<Layout> {
        let parse_group = |text: &str| {
            let (pipelines, stages) = text.split_once('x')?;
            Some((pipelines.parse::<u16>().ok()?.into(), stages.parse::<u16>().ok()?.into()))
        };
        let layout = match text.split_once('+') {
            None => {
                let (pipelines, stages) = parse_group(text)?;
                Layout::new(pipelines, stages)
            }
            Some((shallow, deep)) => Layout::mixed(parse_group(shallow)?, parse_group(deep)?),
        };
        (layout.to_string() == text).then_some(layout)
    }

    /// Returns the pipelines grouped by depth, in at most two groups.
    pub fn groups(&self) -> impl Iterator<Item = PipelineGroup> + use<> {
        let first = PipelineGroup { pipelines: self.pipelines, stages: self.stages };
        [first, self.deeper].into_iter().filter(|group| group.machines() > 0)
    }

    /// Returns the number of pipelines with the given depth.
    pub fn pipelines_of(&self, stages: u32) -> u32 {
        self.groups().find(|group| group.stages == stages).map_or(0, |group| group.pipelines)
    }

    /// Returns the total number of pipelines.
    pub fn total_pipelines(&self) -> u32 {
        self.groups().map(|group| group.pipelines).sum()
    }

    /// Returns whether the layout has two depths.
    pub fn is_mixed(&self) -> bool {
        !self.deeper.is_none()
    }

    /// Returns the pipelines that both layouts contain.
    pub fn intersection(&self, other: Layout) -> Layout {
        let shared =
            |group: PipelineGroup| (group.pipelines.min(other.pipelines_of(group.stages)), group.stages);
        Layout::mixed(
            shared(PipelineGroup { pipelines: self.pipelines, stages: self.stages }),
            shared(self.deeper),
        )
    }

    /// Returns the number of active machines.
    pub fn machines(&self) -> u32 {
        self.pipelines * self.stages + self.deeper.machines()
    }

    /// Returns whether no machine is active.
    pub fn is_idle(&self) -> bool {
        self.machines() == 0
    }
}

impl std::fmt::Display for Layout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_idle() {
            return f.write_str("idle");
        }
        write!(f, "{}x{}", self.pipelines, self.stages)?;
        match self.deeper {
            PipelineGroup::NONE => Ok(()),
            PipelineGroup { pipelines, stages } => write!(f, "+{pipelines}x{stages}"),
        }
    }
}
