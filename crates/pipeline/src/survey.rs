//! What is measured before training: the layers of the network, and the wires between machines.

use dunlin_spot::pipeline::{Layer, LayerTable, Network};
use serde::{Deserialize, Serialize};

/// All that a planner knows at its start. It stands in the ledger.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Survey {
    /// What the network is called.
    pub name: String,
    /// Samples of a step.
    pub batch: u32,
    /// Lanes of a step.
    pub lanes: u32,
    /// The most numbers of a sample that go from one layer to the next.
    pub hidden: u32,
    /// What a machine can hold, GiB.
    pub memory_gib: f64,
    /// Seconds from one decision to the next.
    pub interval_s: f64,
    /// Stages of every pipeline, if the user has chosen.
    pub stages: Option<u32>,
    /// The layers in order.
    pub layers: Vec<Timed>,
}

/// A layer, for one lane.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Timed {
    /// What it is called.
    pub name: String,
    /// Milliseconds forth.
    pub forward_ms: f64,
    /// Milliseconds back.
    pub backward_ms: f64,
    /// MiB that are kept between the two.
    pub activation_mib: f64,
    /// How many numbers it has.
    pub parameters: f64,
    /// Bytes of these and of what its optimiser knows.
    pub bytes: f64,
}

/// The way from one machine to another: a letter takes latency + bytes / rate, encryption included.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Wire {
    /// Of an empty letter, one way.
    pub latency_seconds: f64,
    /// The rate.
    pub bytes_per_second: f64,
}

impl Wire {
    /// 10 Gb/s, until one has been measured.
    pub(crate) const ASSUMED: Wire = Wire { latency_seconds: 1.4e-4, bytes_per_second: 1.25e9 };

    /// Milliseconds that so many bytes take.
    pub(crate) fn ms(self, bytes: f64) -> f64 {
        1e3 * (self.latency_seconds + bytes / self.bytes_per_second)
    }
}

impl Survey {
    /// Numbers of all layers.
    pub(crate) fn parameters(&self) -> f64 {
        self.layers.iter().map(|layer| layer.parameters).sum()
    }

    /// As layouts are reckoned by, with every lane as large as the largest.
    pub(crate) fn table(&self, wire: Wire) -> dunlin_spot::Result<LayerTable> {
        let lanes = self.lanes.min(self.batch).max(1);
        let micro_batch = self.batch.div_ceil(lanes).max(1);
        let bytes: f64 = self.layers.iter().map(|layer| layer.bytes).sum();
        let layer = |layer: &Timed| Layer {
            name: layer.name.clone(),
            forward_ms: layer.forward_ms,
            backward_ms: layer.backward_ms,
            optimizer_ms: 0.0,
            activation_mib: layer.activation_mib,
            parameters: layer.parameters,
        };
        Ok(LayerTable {
            model: self.name.clone(),
            global_batch: micro_batch.saturating_mul(lanes),
            micro_batch,
            sequence: 1,
            hidden: self.hidden.max(1),
            memory_gib: self.memory_gib,
            bytes_per_parameter: bytes / self.parameters().max(1.0),
            tied_embedding: false,
            // A table counts two bytes for a number of a gradient, which has four here.
            all_reduce_gbit: 8e-9 * wire.bytes_per_second / 2.0,
            network: Network::new([0.0, 1e9].map(|bytes| (bytes, wire.ms(bytes))).to_vec())?,
            layers: self.layers.iter().map(layer).collect(),
        })
    }
}
