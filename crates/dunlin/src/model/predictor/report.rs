//! The evaluation report and the readable description of a trained model.

use super::{CHUNK_BYTES, Predictor};
use crate::data::Batches;
use crate::evaluation::{Evaluation, Evaluator, SORT_BYTES, Task};
use crate::model::SavedModel;
use crate::{Data, Result};

impl SavedModel {
    fn task(&self) -> Option<Task> {
        Task::of(self.algorithm.model().details, &self.card.run.read, &self.card.shape)
    }

    /// Returns the evaluation on `data`, or `None` if the model predicts neither classes nor targets.
    ///
    /// # Errors
    /// Returns the errors of [`SavedModel::predict`], or an error if a scratch file cannot be used.
    pub fn evaluation(&self, data: &Data) -> Result<Option<Evaluation>> {
        let Some(task) = self.task() else { return Ok(None) };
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
    /// Returns the result of [`SavedModel::evaluation`], computed within the limits.
    ///
    /// # Errors
    /// Returns the errors of [`Predictor::predict`], or an error if a scratch file cannot be used.
    pub fn evaluation(&self, data: &Batches) -> Result<Option<Evaluation>> {
        let Some(task) = self.saved.task() else { return Ok(None) };
        // The encoded rows are small, so the scores can use the memory that is reserved for unwritten output.
        let mut evaluator = Evaluator::new(task, self.schedule(self.plan(data).1)?.1);
        self.map_predictions(
            data,
            &|encoded: &mut Vec<u32>, row, values| {
                task.encode(row.block, row.index, values, encoded);
                size_of_val(&encoded[..]) >= CHUNK_BYTES
            },
            &mut |encoded| evaluator.add(&encoded),
        )?;
        evaluator.finish(&self.saved.card.shape, &self.saved.names)
    }
}
