//! What evaluations are for beside being told: a metric that ends the run, and the best model, which is kept.
//!
//! All ranks hear of the same metrics and so agree on which evaluation is the best. Rank 0 then has the tables as they would be saved if the run
//! ended there; they are in its checkpoints, and are put back in the end.

use super::{Worker, is_spread};
use crate::checkpoint::Found;
use crate::run::best_model::{Best, Named, watched};
use crate::strategy::Whole;
use crate::table::io;
use crate::table::{Params, Storage};
use crate::{Error, Result, Sums};
use dunlin_comm::{Buffer, Message};
use std::sync::Arc;

/// The best evaluation so far, and, at rank 0, the tables of then as they are saved.
#[derive(Clone, Default)]
pub(super) struct Kept {
    pub(super) best: Option<Best>,
    pub(super) tables: Option<Arc<Vec<u8>>>,
}

impl Worker<'_> {
    /// The metrics that the run asks for by name, each with what asked.
    fn wanted_metrics(&self) -> impl Iterator<Item = (String, &String)> {
        let until = self.run.stop.until.iter().map(|until| (format!("--until {until}"), &until.metric));
        let patience = self.run.patience.iter();
        let patience = patience
            .filter_map(|patience| Some((format!("--patience {patience}"), patience.metric.as_ref()?)));
        until.chain(patience)
    }

    /// True if the metrics that are asked for are among those that the model has whatever the data are. Otherwise it takes an evaluation to
    /// know: better before the first epoch than after.
    pub(super) fn knows_targets(&self) -> bool {
        if self.wanted_metrics().next().is_none() {
            return true;
        }
        let none = Sums::default();
        let held_out = self.source.stock.held_out().map(|there| there.then_some(&none));
        let names = self.named(&none, held_out).metrics;
        self.wanted_metrics().all(|(_, metric)| names.contains_key(metric))
    }

    /// # Errors
    /// [`Error::Usage`] if a metric that is asked for is not among `named`.
    pub(super) fn check_targets(&self, named: &Named) -> Result<()> {
        let missing = self.wanted_metrics().find(|(_, metric)| !named.contains_key(*metric));
        let Some((asked, metric)) = missing else { return Ok(()) };
        let names: Vec<String> = named.keys().cloned().collect();
        let near = crate::util::humanize::did_you_mean(metric, &names);
        let others = match self.source.stock.held_out() {
            [false, false] => "; those of test data need --test, those of validation data --validation",
            [false, true] => "; those of test data need --test",
            [true, false] => "; those of validation data need --validation",
            [true, true] => "",
        };
        let names = names.join(", ");
        Err(Error::Usage(format!("{asked}: no such metric here{near} (there is {names}{others})")))
    }

    /// Refuses to compare evaluations where nothing tells, and to keep a model that is nowhere whole.
    ///
    /// # Errors
    /// [`Error::Usage`] with what would do.
    pub(super) fn check_comparing(&self) -> Result<()> {
        let run = self.run;
        let asked = match &run.patience {
            Some(patience) => format!("--patience {patience}"),
            None => "--keep best".into(),
        };
        let is_named = run.patience.as_ref().is_some_and(|patience| patience.metric.is_some());
        if run.compares() && !is_named && self.source.stock.held_out() == [false, false] {
            return Err(Error::Usage(format!(
                "{asked}: there are no data to see by whether it gets better; add --validation 0.1 or --test, or name a metric, such as \
                 --patience 3,train_objective"
            )));
        }
        if run.keeps_best() && run.is_limited() && is_spread(run, &*self.algorithm) {
            return Err(Error::Usage(format!(
                "{asked} with --memory and --strategy {}: the model is written once, at the end, as it is nowhere whole; add --keep last, \
                 or use another strategy, such as bsp",
                run.strategy
            )));
        }
        Ok(())
    }

    /// Takes in the metrics of an evaluation, and keeps the model if it is the best.
    ///
    /// # Blocking
    /// On all workers, if it is.
    pub(super) fn compare(&mut self, named: &Named) -> Result<()> {
        let about = self.algorithm.model().details;
        let watched = if self.run.compares() { watched(self.run, about, named) } else { None };
        let Some(watched) = watched else { return Ok(()) };
        match Best::hear(&mut self.kept.best, watched, self.at.epochs, named) && self.run.keeps_best() {
            true => self.keep_tables(),
            false => Ok(()),
        }
    }

    /// True if the run has waited long enough for a better evaluation.
    pub(super) fn is_out_of_patience(&self) -> bool {
        let since = self.kept.best.as_ref().map_or(0, |best| best.since);
        self.run.patience.as_ref().is_some_and(|patience| since >= patience.evaluations)
    }

    fn keep_tables(&mut self) -> Result<()> {
        if !self.is_model_wanted()? {
            return Ok(());
        }
        self.gather_own_rows()?;
        let is_spread = is_spread(self.run, &*self.algorithm);
        if is_spread {
            let clock = self.clock_of(self.at) + self.measured;
            self.strategy.meet(self.comm, &mut self.params, clock, Whole::Rank0)?;
        }
        if self.comm.rank() == 0 {
            let tables = io::to_bytes(&self.params, |replica| replica.spec.saved)?;
            self.kept.tables = Some(Arc::new(tables));
        }
        if is_spread {
            // While training, no rank has more of them than visits it, and nobody goes on before rank 0 has all.
            let spread = self.params.replicas.iter_mut().filter(|replica| replica.spec.axis.rotates());
            spread.for_each(|replica| replica.values = Storage::zeroed(replica.spec.element, 0));
            self.comm.barrier()?;
        }
        Ok(())
    }

    /// True on all ranks if somebody has a use for the model.
    pub(super) fn is_model_wanted(&mut self) -> Result<bool> {
        let is_wanted = self.comm.rank() == 0 && self.observer.wants_model();
        Ok(self.comm.broadcast(0, Message::new(&is_wanted, Buffer::new()))?.head()?)
    }

    /// Brings rows together at rank 0 that stay with their lane.
    pub(super) fn gather_own_rows(&mut self) -> Result<()> {
        let mut own: Vec<(u16, u64, Vec<u8>)> = Vec::new();
        for lane in &self.lanes {
            self.packer().own_rows(lane, &mut |table, first, bytes| {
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

    /// What a checkpoint knows of the evaluations before it.
    pub(super) fn restore_kept(&mut self, found: &Found) -> Result<()> {
        // Of a run that kept none there is none to go back to.
        let is_lost = self.run.keeps_best() && self.run.out.is_some() && !found.has_best();
        let best = found.manifest.best.clone().filter(|_| !is_lost);
        // Those that an earlier run has kept are not of the best that this one finds.
        let is_wanted = self.comm.rank() == 0 && self.run.keeps_best() && found.has_best();
        let tables = if is_wanted { Some(found.best_tables()?) } else { None };
        self.kept = Kept { best, tables: tables.map(Arc::new) };
        Ok(())
    }

    /// True if the run goes on from where it was saved but not yet evaluated.
    pub(super) fn lacks_evaluation(&self) -> bool {
        let is_due =
            self.at.epochs.is_multiple_of(self.run.eval_every) || self.at.epochs == self.run.stop.epochs;
        let is_seen = self.kept.best.as_ref().is_some_and(|best| best.seen >= self.at.epochs);
        self.run.compares() && self.at.epochs > 0 && self.at.clock == 0 && is_due && !is_seen
    }
}

/// Sets the saved tables of `params` to those that were kept.
///
/// # Errors
/// [`Error::Damaged`] if they are not there or do not fit; a bug of ours.
pub(super) fn put_back(tables: Option<Arc<Vec<u8>>>, params: &mut Params) -> Result<()> {
    let tables = tables.ok_or_else(|| Error::Damaged("the best model was not kept".into()))?;
    for replica in params.replicas.iter_mut().filter(|replica| replica.spec.saved) {
        let length = replica.spec.rows * replica.spec.stride();
        replica.first = 0;
        if replica.values.bytes().len() != length * replica.spec.element.bytes() {
            replica.values = Storage::zeroed(replica.spec.element, length);
        }
    }
    io::from_bytes(&tables, "the best model", params, |replica| replica.spec.saved)
}
