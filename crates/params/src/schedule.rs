//! Parallel coordinate descent in which a scheduler chooses the variables to update together. It follows the
//! `schedule`, `push` and `pull` steps of STRADS (Lee et al. 2014, Kim et al. 2016).
//!
//! A *round* selects some variables, its *picks* ([`Scheduler`]). Every data block contributes to their
//! partial sums (`push`), the contributions of all lanes (logical workers) are added up, the update rule is
//! applied to the totals (`pull`), and every block updates its dependent state (`apply`). All workers have
//! the same sums and random streams, so each runs the scheduler itself and picks are never sent.
//!
//! ```text
//! candidates ──drawn by priority──▶ Independence ──▶ picks ──push, summed over lanes──▶ pull ──▶ changes ──▶ priorities
//!      └── x_j'x_k of candidates of a later round, in the same sums ──▶ Independence
//! ```
//! Throughout this module, x_j is the data column of variable j, and x_j'x_k is the dot product of two
//! columns. A *segment* is the sequence of rounds between two points at which the run can stop.
//!
//! Correlated variables overshoot when updated together. Under the policies `dependency` and `workingset`,
//! the picks therefore have pairwise correlations below a threshold θ, and each pick's correlations with all
//! others sum to less than 1. The Gram matrix of a round is then diagonally dominant, and a parallel update
//! has the same descent guarantee as sequential ones.
//!
//! This module contains only I/O-free state machines. Read [`Scheduled`] first, then `spec`, `tree`, `shard`,
//! `scheduler`, `independence` and `pipeline`.

mod independence;
mod pipeline;
mod scheduler;
mod shard;
mod spec;
#[cfg(test)]
mod tests;
mod tree;

pub use pipeline::{Pipeline, Round};
pub use scheduler::Scheduler;
pub use spec::{Plan, Policy, Schedule};
pub use tree::SumTree;

use crate::Result;
use crate::table::Params;
use crate::table::sums::Sums;
use dunlin_data::Block;

/// The update of one variable by `pull`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Change {
    /// The variable.
    pub variable: u32,
    /// Its previous value.
    pub old: f64,
    /// Its new value.
    pub new: f64,
}

/// Two variables whose column product x_j'x_k is requested. For j = k this is ‖x_j‖².
pub type Pair = (u32, u32);

/// The interface of a model that can be trained by coordinate descent. `Local` is its per-block state, such
/// as the residuals of the rows.
///
/// With several lanes, the variables of a round are pushed together and then pulled together. With one lane
/// they are processed sequentially. No method may block.
pub trait Scheduled<Local> {
    /// Returns the number of variables J, which are numbered from 0.
    fn variables(&self) -> usize;

    /// Returns the number of partial sums per variable.
    fn partials(&self) -> usize {
        1
    }

    /// Builds the part of `local` that checkpoints omit, such as the block's columns. Called for each block
    /// before the first round, including after a resume.
    ///
    /// # Errors
    /// Returns [`dunlin_error::Error::Data`] if the block cannot be used.
    fn prepare(&self, _block: &Block, _params: &Params, _local: &mut Local) -> Result<()> {
        Ok(())
    }

    /// Returns a custom encoding of a round's sums, for data partitioned by columns
    /// (`Cut::Columns`). Called once when a run starts or resumes. By
    /// default, `pull` and the scheduler use the sums directly.
    fn exchange(&self) -> Option<Box<dyn Exchange>> {
        None
    }

    /// Adds the contribution of `block` to the partial sums of `variables`, which have
    /// [`Scheduled::partials`] consecutive elements each. For the lasso this is the dot product of each
    /// variable's column with the residual, over the block's rows. If the model has an [`Exchange`],
    /// [`Exchange::numbers`] determines the length of `partial`.
    fn push(&self, variables: &[u32], block: &Block, params: &Params, local: &Local, partial: &mut [f64]);

    /// Applies the update rule to the sums over all blocks, writes the variables to the tables and appends
    /// one [`Change`] per variable, even if it is unchanged. Called on every rank with bitwise identical
    /// input.
    fn pull(&self, variables: &[u32], sums: &[f64], params: &mut Params, changes: &mut Vec<Change>);

    /// Applies `changes` in order to the state of `block`, so that two calls equal one call with both lists.
    /// The tables may already contain later changes.
    fn apply(&self, changes: &[Change], block: &Block, params: &Params, local: &mut Local);

    /// Adds the contribution of `block` to x_j'x_k for each pair, using the standardized columns if the data
    /// is standardized. `out` has one element per pair unless an [`Exchange`] defines its length. Only the
    /// ratios to x_j'x_j and x_k'x_k matter.
    fn products(&self, pairs: &[Pair], block: &Block, params: &Params, local: &Local, out: &mut [f64]);

    /// Returns the number of statistics that each evaluation sums over all blocks for [`Scheduled::judge`].
    /// The default is 0.
    #[doc(alias = "statistics_len")]
    fn survey_numbers(&self) -> usize {
        0
    }

    /// Adds the contribution of `block` to the statistics counted by [`Scheduled::survey_numbers`]. They hold
    /// what an optimality bound needs from all variables at once, such as the dot product of every column
    /// with the residual for the duality gap of the lasso.
    #[doc(alias = "add_statistics")]
    fn survey(&self, _block: &Block, _params: &Params, _local: &Local, _out: &mut [f64]) {}

    /// Derives training metrics from `sums`, the statistics of [`Scheduled::survey`] summed over all lanes,
    /// and adds them to `train`. Called on every rank with bitwise identical input, before the model's
    /// metrics.
    #[doc(alias = "add_optimality_metrics")]
    fn judge(&self, _sums: &[f64], _params: &Params, _train: &mut Sums) {}
}

/// A custom encoding of a round's sums for data partitioned by columns.
///
/// With this partitioning, only one lane has a variable's column, although its change affects all lanes, and
/// no lane has both columns of every pair. Changes and columns are therefore included in the summed values. A
/// value to which only one lane contributes arrives exactly.
///
/// Each worker has one instance and passes it the totals of all lanes, so the tables that it writes are
/// identical everywhere.
pub trait Exchange: Send {
    /// Returns the lengths of the buffers for [`Scheduled::push`] and [`Scheduled::products`] in `round`. The
    /// result must be identical on every worker.
    fn numbers(&self, round: &Round, params: &Params) -> [usize; 2];

    /// Decodes the totals of `round`, with those of the picks first, and updates the tables. Returns
    /// [`Scheduled::partials`] sums per pick, followed by the product of each pair. Called before `pull`, and
    /// must not block.
    fn receive(&self, round: &Round, sums: &[f64], params: &mut Params) -> Vec<f64>;
}
