//! Draws the variables that each round of coordinate descent may update. The scheduler consists of shards,
//! each of which owns a slice of the variables, and the shards supply the rounds in turn.

use super::shard::{HEADER_LEN, Shard};
use super::{Change, Plan};
use crate::rng::stream;

/// Number of two-value rows in a shard's saved header.
const HEADER_ROWS: usize = HEADER_LEN / 2;

/// Once in this many rounds of a shard, its next variable in cyclic order (the *due* variable) is drawn
/// regardless of priority. This happens in the second round of each period, because the first round after the
/// pipeline has drained updates nothing.
const FORCED_UPDATE_PERIOD: u64 = 4;

/// A deterministic variable scheduler: ranks that record the same changes draw the same variables. Each round
/// has its own random stream, so there is no generator state to save.
#[derive(Clone, Debug)]
pub struct Scheduler {
    plan: Plan,
    seed: u64,
    shards: Vec<Shard>,
    /// Marks the variables in use during a draw; otherwise all false.
    busy: Vec<bool>,
}

impl Scheduler {
    /// Creates the initial scheduler of a run with `seed`.
    pub fn new(plan: &Plan, seed: u64) -> Scheduler {
        let shards = (0..plan.shards).map(|shard| Shard::new(plan, shard, seed)).collect();
        Scheduler { plan: plan.clone(), seed, shards, busy: vec![false; plan.variables] }
    }

    /// Draws up to `count` distinct variables for `round` from its shard, excluding those in `excluded`.
    pub fn draw(&mut self, round: u64, count: usize, excluded: &[&[u32]]) -> Vec<u32> {
        let shard = self.shard_for_round(round);
        let mut rng = stream(self.seed, "schedule", &[round]);
        let range = self.shards[shard].range();
        let mut busy_count = 0;
        for variable in excluded.iter().copied().flatten() {
            let is_new = !std::mem::replace(&mut self.busy[*variable as usize], true);
            busy_count += usize::from(is_new && range.contains(&(*variable as usize)));
        }
        let mut drawn = Vec::with_capacity(count);
        let includes_due = round / self.plan.shards as u64 % FORCED_UPDATE_PERIOD == 1;
        self.shards[shard].draw(
            count,
            range.len() - busy_count,
            includes_due,
            &mut rng,
            &mut self.busy,
            &mut drawn,
        );
        self.clear_busy(excluded);
        self.clear_busy(&[&drawn]);
        drawn
    }

    fn clear_busy(&mut self, lists: &[&[u32]]) {
        lists.iter().copied().flatten().for_each(|variable| self.busy[*variable as usize] = false);
    }

    fn shard_for_round(&self, round: u64) -> usize {
        (round % self.plan.shards as u64) as usize
    }

    /// Records the variables that were drawn for `round` but skipped.
    pub fn record_skipped(&mut self, round: u64, variables: impl Iterator<Item = u32>) {
        let shard = self.shard_for_round(round);
        self.shards[shard].defer(variables);
    }

    /// Records the changes of updated variables.
    pub fn record_changes(&mut self, changes: &[Change]) {
        for change in changes {
            let shard = self.shard_of(change.variable);
            self.shards[shard].record_change(change);
        }
    }

    fn shard_of(&self, variable: u32) -> usize {
        self.shards.partition_point(|shard| shard.range().end <= variable as usize)
    }

    /// Returns a candidate's precedence as (urgency, size of its last change); higher values are picked
    /// first. The urgency is maximal for variables that were never updated and for each shard's next variable
    /// in cyclic order. Otherwise it is the number of times that the variable was skipped, or 0 while that
    /// number is small. Policies without priorities return a constant.
    pub fn precedence(&self, variable: u32) -> (u16, f64) {
        self.shards[self.shard_of(variable)].precedence(variable)
    }

    /// Returns the number of rows that [`Scheduler::save`] produces.
    pub fn rows(plan: &Plan) -> usize {
        plan.variables + plan.shards * HEADER_ROWS
    }

    /// Returns the state to checkpoint. No drawn variable may be in flight.
    pub fn save(&self) -> Vec<[f64; 2]> {
        let mut rows = vec![[0.0; 2]; Scheduler::rows(&self.plan)];
        let (variables, headers) = rows.split_at_mut(self.plan.variables);
        for (shard, header) in self.shards.iter().zip(headers.chunks_mut(HEADER_ROWS)) {
            shard.save(&mut variables[shard.range()], header.as_flattened_mut());
        }
        rows
    }

    /// Restores a saved state.
    pub fn load(&mut self, rows: &[[f64; 2]]) {
        let (variables, headers) = rows.split_at(self.plan.variables.min(rows.len()));
        for (shard, header) in self.shards.iter_mut().zip(headers.chunks(HEADER_ROWS)) {
            if let Some(variables) = variables.get(shard.range()) {
                shard.load(variables, header.as_flattened());
            }
        }
    }
}
