//! Tests of the adapter through which a [`LayeredModel`] runs.

use super::fencing::{Hooks, setup};
use super::spec;
use crate::{ForwardOutput, Gradient, LayeredModel, MicroBatch, TrainingSpec, run_leader};
use dunlin_comm::{Buffer, Result};
use dunlin_os::temp_dir::TempDir;
use std::ops::Range;
use std::sync::Arc;

/// Estimates the mean of the sample indices and that of their squares.
struct Moments([f32; 2]);

impl LayeredModel for Moments {
    fn forward(
        &mut self,
        _: &MicroBatch,
        _: Range<u32>,
        _: Option<Arc<Buffer>>,
        _: bool,
    ) -> Result<ForwardOutput> {
        Ok(ForwardOutput::Loss(0.0))
    }

    fn backward(
        &mut self,
        micro_batch: &MicroBatch,
        _: Range<u32>,
        _: Option<Arc<Buffer>>,
        gradient: &mut Gradient,
    ) -> Result<Option<Buffer>> {
        for (estimate, power) in self.0.iter().zip(1..) {
            let errors = micro_batch.samples.iter().map(|sample| estimate - sample.pow(power) as f32);
            gradient
                .put(&[errors.sum::<f32>() * micro_batch.share as f32 / micro_batch.samples.len() as f32]);
        }
        Ok(None)
    }

    fn settle(&mut self, _: u64, gradient: &[f32]) -> Result<Buffer> {
        Ok(Buffer::from(gradient))
    }

    fn apply(&mut self, _: u64, _: Range<u32>, gradient: &[f32], global_values: &Buffer) -> Result<()> {
        assert_eq!(global_values.slice(0, 2), Some(gradient));
        self.0 = [0, 1].map(|index| self.0[index] - 0.5 * gradient[index]);
        Ok(())
    }

    fn state(&mut self, _: u32) -> Result<Buffer> {
        Ok(Buffer::from(&self.0[..]))
    }

    fn restore(&mut self, _: u32, state: &Buffer) -> Result<()> {
        self.0.copy_from_slice(state.slice(0, 2).unwrap());
        Ok(())
    }

    fn keep(&mut self, _: Range<u32>) {}
}

#[test]
fn a_layered_model_trains_and_resumes() {
    let directory = TempDir::new("host-model").unwrap();
    // The moments of 0..8 are 3.5 and 17.5, and each step halves the error.
    for (steps, expected) in [(1, [1.75, 8.75]), (2, [2.625, 13.125])] {
        let spec = TrainingSpec { samples: 8, batch: 8, lanes: 4, steps, layers: 1, ..spec() };
        let (config, planner) = setup(directory.path(), spec, 60.0).unwrap();
        let mut model = Moments([if steps == 1 { 0.0 } else { f32::NAN }; 2]);
        run_leader(&config, planner, &mut model, &mut Hooks(|_: &_| {})).unwrap();
        assert_eq!(model.0, expected);
    }
}
