//! The smallest network that shows in its bits who did what in which order: every layer multiplies by its numbers.

use crate::network::{Gradient, Network, Pass, Passed, Review};
use dunlin_comm::{Buffer, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

pub(super) const LAYERS: u32 = 7;
const WIDE: usize = 5;

pub(super) struct Toy {
    /// Numbers and momentum of each layer.
    layers: Vec<[f32; 2 * WIDE]>,
    /// Inputs of all layers of a stage, by lane.
    passes: BTreeMap<u32, Vec<Vec<f32>>>,
    /// How many lanes it has sent back.
    pub(super) done: usize,
    /// Whether odd steps are repeated with a correction, which scales the gradient.
    pub(super) repeats: bool,
    correction: Option<f32>,
    /// The step and lane of the last backward pass.
    report: [u8; 2],
    /// The step whose update this replica gets wrong.
    pub(super) diverges_at: Option<u64>,
}

impl Toy {
    /// Each begins elsewhere: what it has to know it must be told.
    pub(super) fn new() -> Toy {
        let layer = |at: u32| {
            std::array::from_fn(|i| if i < WIDE { 0.7 + 0.01 * (at as f32 + i as f32) } else { 0.0 })
        };
        Toy {
            layers: (0..LAYERS).map(layer).collect(),
            passes: BTreeMap::new(),
            done: 0,
            repeats: false,
            correction: None,
            report: [0; 2],
            diverges_at: None,
        }
    }

    pub(super) fn bits(&self) -> Vec<u32> {
        self.layers.iter().flatten().map(|number| number.to_bits()).collect()
    }
}

fn numbers(buffer: &Buffer) -> Vec<f32> {
    buffer.slice::<f32>(0, buffer.len() / 4).unwrap().to_vec()
}

impl Network for Toy {
    fn forward(
        &mut self,
        pass: &Pass,
        layers: Range<u32>,
        input: Option<Arc<Buffer>>,
        _: bool,
    ) -> Result<Passed> {
        let start = |sample: u32, i: usize| 0.3 + ((sample * 7 + i as u32 * 3) % 11) as f32 * 0.1;
        let begin = || pass.samples.iter().flat_map(|sample| (0..WIDE).map(|i| start(*sample, i))).collect();
        let mut now: Vec<f32> = input.map_or_else(begin, |input| numbers(&input));
        let mut inputs = Vec::new();
        for layer in layers.clone() {
            let weights = &self.layers[layer as usize];
            let next = now.iter().enumerate().map(|(at, value)| value * weights[at % WIDE]).collect();
            inputs.push(std::mem::replace(&mut now, next));
        }
        inputs.push(now.clone());
        self.passes.insert(pass.lane, inputs);
        if layers.end < LAYERS {
            return Ok(Passed::On(Buffer::from(&now[..])));
        }
        let loss: f64 = now.iter().map(|value| f64::from((value - 1.0) * (value - 1.0))).sum();
        Ok(Passed::Loss(loss / pass.samples.len() as f64))
    }

    fn backward(
        &mut self,
        pass: &Pass,
        layers: Range<u32>,
        gradient: Option<Arc<Buffer>>,
        taken: &mut Gradient,
    ) -> Result<Option<Buffer>> {
        let mut inputs = self.passes.remove(&pass.lane).unwrap();
        self.done += 1;
        self.report = [pass.step as u8, pass.lane as u8];
        let output = inputs.pop().unwrap();
        let scale = self.correction.unwrap_or(2.0) * pass.share as f32 / pass.samples.len() as f32;
        let mut now: Vec<f32> = gradient
            .map_or_else(|| output.iter().map(|value| scale * (value - 1.0)).collect(), |one| numbers(&one));
        let mut own = Vec::new();
        for (layer, input) in layers.clone().zip(inputs).rev() {
            let mut slopes = [0.0; WIDE];
            for (at, (slope, value)) in now.iter_mut().zip(input).enumerate() {
                slopes[at % WIDE] += *slope * value;
                *slope *= self.layers[layer as usize][at % WIDE];
            }
            own.splice(0..0, slopes);
        }
        own.chunks(3).for_each(|piece| taken.put(piece));
        Ok((layers.start > 0).then(|| Buffer::from(&now[..])))
    }

    fn settle(&mut self, _: u64, gradient: &[f32]) -> Result<Buffer> {
        assert_eq!(gradient.len(), LAYERS as usize * WIDE);
        let norm = gradient.iter().map(|value| value * value).sum::<f32>().sqrt();
        Ok(Buffer::from(&[1.0 / norm.max(1.0)][..]))
    }

    fn apply(&mut self, step: u64, layers: Range<u32>, gradient: &[f32], settled: &Buffer) -> Result<()> {
        let scale = if self.diverges_at == Some(step) { 9.0 } else { numbers(settled)[0] };
        for (layer, slopes) in layers.zip(gradient.chunks_exact(WIDE)) {
            let (weights, speeds) = self.layers[layer as usize].split_at_mut(WIDE);
            for ((weight, speed), slope) in weights.iter_mut().zip(speeds).zip(slopes) {
                *speed = 0.5 * *speed + scale * slope;
                *weight -= 0.1 * *speed;
            }
        }
        Ok(())
    }

    fn state(&mut self, layer: u32) -> Result<Buffer> {
        Ok(Buffer::from(&self.layers[layer as usize][..]))
    }

    fn restore(&mut self, layer: u32, state: &Buffer) -> Result<()> {
        self.layers[layer as usize].copy_from_slice(&numbers(state));
        Ok(())
    }

    fn begin_step(&mut self, correction: &Buffer) -> Result<()> {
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
        Ok((self.state(checksum[0].into())?.bytes() != &checksum[1..]).then(|| "it diverged".into()))
    }

    fn keep(&mut self, layers: Range<u32>) {
        self.passes.clear();
        for layer in (0..LAYERS).filter(|layer| !layers.contains(layer)) {
            self.layers[layer as usize] = [f32::NAN; 2 * WIDE];
        }
    }
}
