//! Metric-based stop criteria, and retention of the best model.
//!
//! All ranks receive the same metrics and therefore agree on the best evaluation. Rank 0 keeps the tables of
//! that evaluation in serialized form, includes them in its checkpoints and restores them at the end of the
//! run.

use super::evaluator::BestModel;
use super::{Worker, is_partitioned};
use crate::checkpoint::VerifiedCheckpoint;
use crate::run::best_model::MetricValues;
use crate::strategy::GatherTarget;
use crate::table::io;
use crate::table::{Params, Storage};
use crate::{Error, Result, Sums};
use dunlin_comm::{Buffer, Message};
use std::sync::Arc;

impl Worker<'_> {
    /// Returns the metrics that the run refers to by name, each with the option that names it.
    fn wanted_metrics(&self) -> impl Iterator<Item = (String, &String)> {
        let until = self.run.stop.until.iter().map(|until| (format!("--until {until}"), &until.metric));
        let patience = self.run.patience.iter();
        let patience = patience
            .filter_map(|patience| Some((format!("--patience {patience}"), patience.metric.as_ref()?)));
        until.chain(patience)
    }

    /// Returns whether the model reports all requested metrics regardless of the data. If not, an evaluation
    /// before the first epoch must check the names.
    pub(super) fn are_metrics_known(&self) -> bool {
        if self.wanted_metrics().next().is_none() {
            return true;
        }
        let none = Sums::default();
        let held_out = self.source.pool.held_out().map(|there| there.then_some(&none));
        let names = self.compute_metrics(&none, held_out).metrics;
        self.wanted_metrics().all(|(_, metric)| names.contains_key(metric))
    }

    /// Checks that all requested metrics exist.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if one is missing from `metrics`.
    pub(super) fn check_targets(&self, metrics: &MetricValues) -> Result<()> {
        let missing = self.wanted_metrics().find(|(_, metric)| !metrics.contains_key(*metric));
        let Some((option, metric)) = missing else { return Ok(()) };
        let names: Vec<String> = metrics.keys().cloned().collect();
        let suggestion = crate::util::humanize::did_you_mean(metric, &names);
        let others = match self.source.pool.held_out() {
            [false, false] => "; test metrics need --test, validation metrics need --validation",
            [false, true] => "; test metrics need --test",
            [true, false] => "; validation metrics need --validation",
            [true, true] => "",
        };
        let names = names.join(", ");
        Err(Error::Usage(format!("{option}: no such metric{suggestion} (available: {names}{others})")))
    }

    /// Checks that evaluations can be compared and that the best model can be retained.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if there is no metric to compare or the model is never fully in memory.
    pub(super) fn check_comparing(&self) -> Result<()> {
        let run = self.run;
        let option = match &run.patience {
            Some(patience) => format!("--patience {patience}"),
            None => "--keep best".into(),
        };
        let is_named = run.patience.as_ref().is_some_and(|patience| patience.metric.is_some());
        if run.compares() && !is_named && self.source.pool.held_out() == [false, false] {
            return Err(Error::Usage(format!(
                "{option}: there is no held-out data to measure improvement on; add --validation 0.1 or \
                 --test, or name a metric, such as --patience 3,train_objective"
            )));
        }
        if run.keeps_best() && run.has_memory_limit() && is_partitioned(run, &*self.algorithm) {
            return Err(Error::Usage(format!(
                "{option} with --memory and --strategy {}: the model is partitioned across workers and \
                 written only once, at the end; add --keep last, or use another strategy, such as bsp",
                run.strategy
            )));
        }
        Ok(())
    }

    /// Gathers and serializes the current tables on rank 0 as the best model.
    ///
    /// # Blocking
    /// Waits for all workers.
    pub(super) fn retain_best_tables(&mut self) -> Result<()> {
        if !self.is_model_wanted()? {
            return Ok(());
        }
        self.gather_own_rows()?;
        let is_partitioned = is_partitioned(self.run, &*self.algorithm);
        if is_partitioned {
            let clock = self.clock_of(self.position) + self.evaluation_clocks;
            self.strategy.meet(self.comm, &mut self.params, clock, GatherTarget::Rank0)?;
        }
        if self.comm.rank() == 0 {
            let tables = io::to_bytes(&self.params, |replica| replica.spec.saved)?;
            self.evaluator.retain_tables(tables);
        }
        if is_partitioned {
            // Release the gathered tables, since a rank holds only visiting rows during training. No rank
            // continues until rank 0 has received all rows.
            let partitioned = self.params.replicas.iter_mut().filter(|replica| replica.spec.axis.rotates());
            partitioned.for_each(|replica| replica.values = Storage::zeroed(replica.spec.element, 0));
            self.comm.barrier()?;
        }
        Ok(())
    }

    /// Returns, on all ranks, whether the observer on rank 0 wants the trained model.
    pub(super) fn is_model_wanted(&mut self) -> Result<bool> {
        let is_wanted = self.comm.rank() == 0 && self.observer.wants_model();
        Ok(self.comm.broadcast(0, Message::new(&is_wanted, Buffer::new()))?.head()?)
    }

    /// Gathers the rows of example-axis tables, which stay with their lanes, on rank 0.
    pub(super) fn gather_own_rows(&mut self) -> Result<()> {
        let mut own: Vec<(u16, u64, Vec<u8>)> = Vec::new();
        for lane in &self.lanes {
            self.serializer().own_rows(lane, &mut |table, first, bytes| {
                own.push((table, first, bytes.to_vec()));
                Ok(())
            })?;
        }
        for message in self.comm.gather(0, Message::new(&own, Buffer::new()))? {
            for (table, first, bytes) in message.head::<Vec<(u16, u64, Vec<u8>)>>()? {
                if let Some(replica) = self.params.replicas.get_mut(usize::from(table)) {
                    replica.set_row_bytes(first as usize, &bytes);
                }
            }
        }
        Ok(())
    }

    /// Restores the best evaluation from a checkpoint.
    pub(super) fn restore_best_model(&mut self, checkpoint: &VerifiedCheckpoint) -> Result<()> {
        // If the earlier run did not retain its best model, there is nothing to revert to.
        let is_best_missing = self.run.keeps_best() && self.run.out.is_some() && !checkpoint.has_best();
        let best = checkpoint.manifest.best.clone().filter(|_| !is_best_missing);
        // Load the retained tables only if this run maintains them; otherwise they would become stale.
        let is_wanted = self.comm.rank() == 0 && self.run.keeps_best() && checkpoint.has_best();
        let tables = if is_wanted { Some(checkpoint.best_tables()?) } else { None };
        self.evaluator.restore(BestModel { best, tables: tables.map(Arc::new) });
        Ok(())
    }

    /// Returns whether the run resumes from a checkpoint that was written just before an evaluation.
    pub(super) fn lacks_evaluation(&self) -> bool {
        let is_due = self.position.epochs.is_multiple_of(self.run.eval_every)
            || self.position.epochs == self.run.stop.epochs;
        let is_evaluated =
            self.evaluator.best_model().best.as_ref().is_some_and(|best| best.seen >= self.position.epochs);
        self.run.compares() && self.position.epochs > 0 && self.position.clock == 0 && is_due && !is_evaluated
    }
}

/// Replaces the saved tables of `params` with the retained ones.
///
/// # Errors
/// Returns [`Error::Damaged`] if they are missing or do not match, which indicates a bug.
pub(super) fn restore_best_tables(tables: Option<Arc<Vec<u8>>>, params: &mut Params) -> Result<()> {
    let tables = tables.ok_or_else(|| Error::Damaged("the best model was not retained".into()))?;
    for replica in params.replicas.iter_mut().filter(|replica| replica.spec.saved) {
        let length = replica.spec.rows * replica.spec.stride();
        replica.first = 0;
        if replica.values.bytes().len() != length * replica.spec.element.bytes() {
            replica.values = Storage::zeroed(replica.spec.element, length);
        }
    }
    io::from_bytes(&tables, "the best model", params, |replica| replica.spec.saved)
}
