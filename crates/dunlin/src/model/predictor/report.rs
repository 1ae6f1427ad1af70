//! The evaluation report and the readable description of a trained model.

use super::{CHUNK_BYTES, Predictor};
use crate::algorithm::Baseline;
use crate::data::Batches;
use crate::data::distributed::Group;
use crate::evaluation::{Evaluation, Evaluator, SORT_BYTES, Task};
use crate::model::{Metrics, SavedModel};
use crate::{Data, Result, Sums};

impl SavedModel {
    fn task(&self) -> Option<Task> {
        Task::of(self.algorithm.model().details, &self.card.run.read, &self.card.shape)
    }

    /// Returns the evaluation for the `sums` of `baseline` and the model's `metrics` on the same data.
    fn compare(&self, baseline: &Baseline, sums: &Sums, metrics: &Metrics) -> Option<Evaluation> {
        let value = |name: &str| metrics.iter().find(|(other, _)| *other == name).map(|(_, value)| *value);
        let measured = self.algorithm.metrics(&Sums::default(), Some(sums), &self.params);
        Evaluation::beside(baseline, (sums, measured), &value)
    }

    /// Returns the evaluation on `data`, or `None` if the model has no baseline or no metric is defined. `trained` is as
    /// in [`SavedModel::evaluate_beside`].
    ///
    /// # Errors
    /// Returns the errors of [`SavedModel::predict`], or an error if a scratch file cannot be used.
    pub fn evaluation(&self, data: &Data, trained: Option<&Data>) -> Result<Option<Evaluation>> {
        let Some(task) = self.task() else {
            let seen = trained.map_or(&[][..], |trained| &trained.blocks[..]);
            let mut counts = vec![0; trained.map_or(0, |_| self.card.shape.columns)];
            seen.iter().for_each(|block| block.count_users_per_item(&mut counts));
            let Some(baseline) = self.algorithm.baseline(&self.params, &counts) else { return Ok(None) };
            let mut sums = Sums::default();
            for (index, block) in data.blocks.iter().enumerate() {
                baseline.measure(block, seen.get(index), &mut sums);
            }
            return Ok(self.compare(&baseline, &sums, &self.evaluate_beside(data, trained)?));
        };
        let mut evaluator = Evaluator::new(task, SORT_BYTES);
        for block in &data.blocks {
            let mut encoded = Vec::new();
            let mut encode = |row: usize, values: &[f32]| task.encode(block, row, values, &mut encoded);
            self.algorithm.predict(block, &self.params, &mut encode)?;
            evaluator.add(&encoded)?;
        }
        evaluator.finish(&self.card.shape, &self.names)
    }

    /// Passes the name and text of each human-readable file that [`SavedModel::save`] would write to `out`.
    pub fn exports(&self, out: crate::model::Texts) {
        self.algorithm.readable(&self.card.shape, &self.names, &self.params, out);
    }
}

impl Predictor {
    /// Returns the result of [`SavedModel::evaluation`], computed within the limits. `metrics` is the result of
    /// [`Predictor::evaluate`] for the same `data` and `seen`. Only rank 0 gets the evaluation.
    ///
    /// # Errors
    /// Returns the errors of [`Predictor::predict`], or an error if a scratch file cannot be used.
    pub fn evaluation(
        &self,
        data: &Batches,
        seen: Option<&Batches>,
        metrics: &Metrics,
        group: Group,
    ) -> Result<Option<Evaluation>> {
        let Some(task) = self.saved.task() else {
            return self.compare_with_baseline(data, seen, metrics, group);
        };
        let (tasks, task_bytes) = self.plan(data, group)?;
        // The encoded rows are small, so the scores can use the memory that is reserved for unwritten output.
        let mut evaluator = Evaluator::new(task, self.schedule(task_bytes)?.1);
        self.map_predictions(
            data,
            (tasks, task_bytes),
            group,
            &|encoded: &mut Vec<u32>, row, values| {
                task.encode(row.block, row.index, values, encoded);
                size_of_val(&encoded[..]) >= CHUNK_BYTES
            },
            &mut |encoded| evaluator.add(&encoded),
        )?;
        if group.rank() > 0 {
            return Ok(None);
        }
        evaluator.finish(&self.saved.card.shape, &self.saved.names)
    }

    fn compare_with_baseline(
        &self,
        data: &Batches,
        seen: Option<&Batches>,
        metrics: &Metrics,
        group: Group,
    ) -> Result<Option<Evaluation>> {
        let (saved, mut counts) = (&self.saved, Vec::new());
        if let Some(seen) = seen {
            counts.resize(saved.card.shape.columns, 0);
            for index in group.local_blocks(seen.len()) {
                seen.load(index)?.count_users_per_item(&mut counts);
            }
            counts = group.all_reduce(counts, |sums, other| {
                sums.iter_mut().zip(other).for_each(|(sum, count)| *sum += count)
            })?;
        }
        let Some(baseline) = saved.algorithm.baseline(&saved.params, &counts) else { return Ok(None) };
        let sums = group.fold(Sums::default(), |sums| {
            for index in group.local_blocks(data.len()) {
                let block = data.load(index)?;
                let beside = seen.map(|seen| seen.load(seen.block_of_user(block.first_row))).transpose()?;
                baseline.measure(&block, beside.as_deref(), sums);
            }
            Ok(())
        })?;
        Ok(saved.compare(&baseline, &sums, metrics).filter(|_| group.rank() == 0))
    }
}
