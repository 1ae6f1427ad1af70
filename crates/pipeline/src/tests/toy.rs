//! A minimal model whose exact result depends on the order of operations. Each layer multiplies elementwise
//! by its weights.

use crate::model::MicroBatch;
use crate::tensor::{HostTensor, Tensor};
use crate::tensor_model::{Review, StageGradients, StageOutput, TensorModel, TiedCopies};
use dunlin_comm::{Buffer, Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

pub(super) const LAYERS: u32 = 7;
const WIDTH: usize = 5;
/// The layers that share their weights, and the one that owns them.
const TIED_LAYERS: [u32; 3] = [0, 3, OWNER];
const OWNER: u32 = 6;

pub(super) struct ToyModel {
    /// The weights and momentum of each layer.
    layers: Vec<[f32; 2 * WIDTH]>,
    /// The tied weights, while this stage has borrowed them.
    borrowed: Option<Vec<f32>>,
    /// Inputs of all layers of a stage, by lane.
    saved_inputs: BTreeMap<u32, Vec<Vec<f32>>>,
    /// The weight gradients of split backward passes, by lane.
    postponed: BTreeMap<u32, Vec<f32>>,
    /// Whether two of three backward passes can be split.
    pub(super) splits: bool,
    /// Number of backward passes run.
    pub(super) backward_passes: usize,
    /// Whether odd steps are repeated with a correction, which scales the gradient.
    pub(super) repeats: bool,
    correction: Option<f32>,
    /// The step and lane of the last backward pass.
    report: [u8; 2],
    /// The step whose update this replica gets wrong.
    pub(super) diverges_at: Option<u64>,
    /// The step and lane whose forward pass fails.
    pub(super) fails_at: Option<(u64, u32)>,
    /// The number of the backward pass that fails.
    pub(super) failing_backward_pass: Option<usize>,
    /// On a leader without a copy, the first checksum of each stage in this step.
    pub(super) first_checksums: Option<BTreeMap<u8, Vec<u8>>>,
}

impl ToyModel {
    /// Creates the initial model. Later state reaches a worker only through the protocol.
    pub(super) fn new() -> ToyModel {
        let layer = |index: u32| {
            std::array::from_fn(|i| if i < WIDTH { 0.7 + 0.01 * (index as f32 + i as f32) } else { 0.0 })
        };
        ToyModel {
            layers: (0..LAYERS).map(layer).collect(),
            borrowed: None,
            saved_inputs: BTreeMap::new(),
            postponed: BTreeMap::new(),
            splits: true,
            backward_passes: 0,
            repeats: false,
            correction: None,
            report: [0; 2],
            diverges_at: None,
            fails_at: None,
            failing_backward_pass: None,
            first_checksums: None,
        }
    }

    pub(super) fn bits(&self) -> Vec<u32> {
        self.layers.iter().flatten().map(|number| number.to_bits()).collect()
    }

    /// Returns the weights that `layer` uses in a pass through `stage`.
    fn weights(&self, layer: u32, stage: &Range<u32>) -> &[f32] {
        match (TIED_LAYERS.contains(&layer), stage.contains(&OWNER)) {
            (true, false) => self.borrowed.as_ref().unwrap(),
            (true, true) => &self.layers[OWNER as usize],
            (false, _) => &self.layers[layer as usize],
        }
    }

    /// Returns the gradients of the weights and, except in the first stage, of the input.
    fn differentiate(
        &mut self,
        micro_batch: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<&dyn Tensor>,
    ) -> (Vec<f32>, Option<Box<dyn Tensor>>) {
        let mut inputs = self.saved_inputs.remove(&micro_batch.lane).unwrap();
        let output = inputs.pop().unwrap();
        let scale =
            self.correction.unwrap_or(2.0) * micro_batch.share as f32 / micro_batch.samples.len() as f32;
        let mut values: Vec<f32> = gradient.map_or_else(
            || output.iter().map(|value| scale * (value - 1.0)).collect(),
            |gradient| HostTensor::values(gradient).unwrap().to_vec(),
        );
        let mut gradients = Vec::new();
        for (layer, input) in layers.clone().zip(inputs).rev() {
            let mut layer_gradient = [0.0; WIDTH];
            for (index, (grad, value)) in values.iter_mut().zip(input).enumerate() {
                layer_gradient[index % WIDTH] += *grad * value;
                *grad *= self.weights(layer, &layers)[index % WIDTH];
            }
            gradients.splice(0..0, layer_gradient);
        }
        (gradients, (layers.start > 0).then(|| HostTensor::boxed(&values[..])))
    }
}

/// Splits a stage's gradient. That of a borrowed copy is unspecified, so a constant keeps its layer's state changing.
fn layer_gradients(layers: Range<u32>, gradient: &dyn Tensor) -> impl Iterator<Item = (u32, &[f32])> {
    layers.zip(HostTensor::values(gradient).unwrap().as_chunks::<WIDTH>().0).map(|(layer, part)| {
        let is_borrowed = TIED_LAYERS.contains(&layer) && layer != OWNER;
        (layer, if is_borrowed { &[0.1; WIDTH] } else { part }.as_slice())
    })
}

fn floats(buffer: &Buffer) -> Vec<f32> {
    buffer.slice::<f32>(0, buffer.len() / 4).unwrap().to_vec()
}

impl TensorModel for ToyModel {
    fn decode_tensor(&mut self, buffer: Arc<Buffer>) -> Result<Box<dyn Tensor>> {
        Ok(HostTensor::boxed(Arc::unwrap_or_clone(buffer)))
    }

    fn forward(
        &mut self,
        micro_batch: &MicroBatch,
        layers: Range<u32>,
        input: Option<Box<dyn Tensor>>,
        _: bool,
    ) -> Result<StageOutput> {
        if self.fails_at == Some((micro_batch.step, micro_batch.lane)) {
            return Err(Error::Body("unreadable sample".into()));
        }
        let feature = |sample: u32, i: usize| 0.3 + ((sample * 7 + i as u32 * 3) % 11) as f32 * 0.1;
        let read_samples = || {
            micro_batch.samples.iter().flat_map(|sample| (0..WIDTH).map(|i| feature(*sample, i))).collect()
        };
        let mut values: Vec<f32> =
            input.map_or_else(read_samples, |input| HostTensor::values(&*input).unwrap().to_vec());
        let mut inputs = Vec::new();
        for layer in layers.clone() {
            let weights = self.weights(layer, &layers);
            let next =
                values.iter().enumerate().map(|(index, value)| value * weights[index % WIDTH]).collect();
            inputs.push(std::mem::replace(&mut values, next));
        }
        inputs.push(values.clone());
        self.saved_inputs.insert(micro_batch.lane, inputs);
        if layers.end < LAYERS {
            return Ok(StageOutput::Activations(HostTensor::boxed(&values[..])));
        }
        let loss: f64 = values.iter().map(|value| f64::from((value - 1.0) * (value - 1.0))).sum();
        Ok(StageOutput::Loss(loss / micro_batch.samples.len() as f64))
    }

    fn backward(
        &mut self,
        micro_batch: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<&dyn Tensor>,
    ) -> Result<StageGradients> {
        let (gradients, input_gradient) = match self.postponed.remove(&micro_batch.lane) {
            Some(gradients) => (gradients, None),
            None => self.differentiate(micro_batch, layers, gradient),
        };
        self.backward_passes += 1;
        self.report = [micro_batch.step as u8, micro_batch.lane as u8];
        if self.failing_backward_pass == Some(self.backward_passes) {
            return Err(Error::Body("out of memory".into()));
        }
        Ok((HostTensor::boxed(&gradients[..]), input_gradient))
    }

    fn backward_input(
        &mut self,
        micro_batch: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<&dyn Tensor>,
    ) -> Result<Option<Box<dyn Tensor>>> {
        if !self.splits || (micro_batch.step + u64::from(micro_batch.lane)).is_multiple_of(3) {
            return Ok(None);
        }
        let (gradients, input_gradient) = self.differentiate(micro_batch, layers, gradient);
        self.postponed.insert(micro_batch.lane, gradients);
        Ok(input_gradient)
    }

    fn settle(&mut self, step: u64, gradient: &dyn Tensor) -> Result<Buffer> {
        assert_eq!(gradient.numel(), LAYERS as usize * WIDTH);
        let summary = self.summarize(step, 0..LAYERS, gradient)?;
        self.settle_summaries(step, &[summary.bytes()])
    }

    fn tied_parameters(&mut self, layers: Range<u32>) -> Result<Vec<TiedCopies>> {
        let start = |layer: u32| layer.saturating_sub(layers.start) as usize * WIDTH;
        Ok(vec![TIED_LAYERS.map(|layer| (layer, start(layer)..start(layer) + WIDTH)).into()])
    }

    fn tied_weights(&mut self, _: usize) -> Result<Box<dyn Tensor>> {
        Ok(HostTensor::boxed(&self.layers[OWNER as usize][..WIDTH]))
    }

    fn set_borrowed_weights(&mut self, _: usize, weights: Option<Box<dyn Tensor>>) -> Result<()> {
        self.borrowed = weights.map(|weights| HostTensor::values(&*weights).unwrap().into());
        Ok(())
    }

    fn summarize(&mut self, _: u64, layers: Range<u32>, gradient: &dyn Tensor) -> Result<Buffer> {
        let by_layer: Vec<(u32, f32)> = layer_gradients(layers, gradient)
            .map(|(layer, part)| (layer, part.iter().map(|value| value * value).sum()))
            .collect();
        Ok(Buffer::from(&postcard::to_vec(&by_layer).unwrap()[..]))
    }

    fn settle_summaries(&mut self, _: u64, summaries: &[&[u8]]) -> Result<Buffer> {
        let decode = |summary: &&[u8]| postcard::from_bytes::<Vec<(u32, f32)>>(summary).unwrap();
        let by_layer: BTreeMap<u32, f32> = summaries.iter().flat_map(decode).collect();
        assert_eq!(by_layer.len(), LAYERS as usize);
        Ok(Buffer::from(&[1.0 / by_layer.values().sum::<f32>().sqrt().max(1.0)][..]))
    }

    fn apply(
        &mut self,
        step: u64,
        layers: Range<u32>,
        gradient: Box<dyn Tensor>,
        global_values: &Buffer,
    ) -> Result<()> {
        let scale = if self.diverges_at == Some(step) { 9.0 } else { floats(global_values)[0] };
        for (layer, layer_gradient) in layer_gradients(layers, &*gradient) {
            let (weights, momenta) = self.layers[layer as usize].split_at_mut(WIDTH);
            for ((weight, momentum), grad) in weights.iter_mut().zip(momenta).zip(layer_gradient) {
                *momentum = 0.5 * *momentum + scale * grad;
                *weight -= 0.1 * *momentum;
            }
        }
        Ok(())
    }

    fn state(&mut self, layer: u32) -> Result<Buffer> {
        Ok(Buffer::from(&self.layers[layer as usize][..]))
    }

    fn restore(&mut self, layer: u32, state: Arc<Buffer>) -> Result<()> {
        self.layers[layer as usize].copy_from_slice(&floats(&state));
        Ok(())
    }

    fn begin_step(&mut self, correction: &Buffer) -> Result<()> {
        self.first_checksums.iter_mut().for_each(BTreeMap::clear);
        self.correction = correction.bytes().first().map(|lanes| f32::from(*lanes) / 4.0);
        Ok(())
    }

    fn lane_report(&mut self) -> Result<Buffer> {
        Ok(Buffer::from(&self.report[..]))
    }

    fn review(&mut self, reports: &[&[u8]]) -> Result<Review> {
        let lanes = BTreeSet::from_iter(reports).len();
        assert_eq!(reports.len() % lanes, 0, "every stage reports every lane once");
        Ok(match self.repeats && self.correction.is_none() && reports[0][0] % 2 == 1 {
            true => Review::Repeat(Buffer::from(&[lanes as u8][..])),
            false => Review::Accept(1.0),
        })
    }

    fn compare_fingerprint(&mut self, fingerprint: &[u8]) -> Result<Option<String>> {
        Ok((!fingerprint.is_empty()).then(|| "its script differs".into()))
    }

    fn checksum(&mut self, layers: Range<u32>) -> Result<Buffer> {
        Ok(Buffer::from(&[&[layers.start as u8], self.state(layers.start)?.bytes()].concat()[..]))
    }

    fn compare_checksum(&mut self, checksum: &[u8]) -> Result<Option<String>> {
        let expected = match &mut self.first_checksums {
            Some(first) => first.entry(checksum[0]).or_insert(checksum[1..].into()).clone(),
            None => self.state(checksum[0].into())?.bytes().into(),
        };
        Ok((expected != checksum[1..]).then(|| "it diverged".into()))
    }

    fn keep(&mut self, layers: Range<u32>) {
        self.saved_inputs.clear();
        self.postponed.clear();
        for layer in (0..LAYERS).filter(|layer| !layers.contains(layer)) {
            self.layers[layer as usize] = [f32::NAN; 2 * WIDTH];
        }
    }
}
