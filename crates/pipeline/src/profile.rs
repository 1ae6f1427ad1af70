//! Measured costs of the model's layers and of the links between machines.

use dunlin_spot::pipeline::{Layer, LayerTable, Network};
use serde::{Deserialize, Serialize};

/// The measurements of the model from which the planner starts. They are recorded in the ledger.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelProfile {
    /// The name of the model.
    pub name: String,
    /// Number of samples per step.
    pub batch: u32,
    /// Number of lanes (micro-batches) per step.
    pub lanes: u32,
    /// Maximum number of activation values per sample that pass between two layers.
    pub hidden: u32,
    /// Memory per machine in GiB.
    pub memory_gib: f64,
    /// Seconds between two planning decisions.
    pub interval_s: f64,
    /// The number of stages per pipeline, if the user fixed it.
    pub stages: Option<u32>,
    /// The layers in order.
    pub layers: Vec<LayerProfile>,
}

/// The measured cost of one layer for one lane.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LayerProfile {
    /// The name of the layer.
    pub name: String,
    /// Duration of the forward pass in milliseconds.
    pub forward_ms: f64,
    /// Duration of the backward pass in milliseconds.
    pub backward_ms: f64,
    /// Activations stored for the backward pass, in MiB.
    pub activation_mib: f64,
    /// Number of parameters.
    pub parameters: f64,
    /// Size of the parameters and optimizer state in bytes.
    pub bytes: f64,
}

/// The measured link between two machines. A message takes latency + bytes / bandwidth, including encryption.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct LinkProfile {
    /// One-way latency of an empty message.
    pub latency_seconds: f64,
    /// The bandwidth.
    pub bytes_per_second: f64,
}

impl LinkProfile {
    /// The 10 Gb/s link that is assumed until one has been measured.
    pub(crate) const ASSUMED: LinkProfile = LinkProfile { latency_seconds: 1.4e-4, bytes_per_second: 1.25e9 };

    /// Returns the transfer time of `bytes` in milliseconds.
    pub(crate) fn transfer_ms(self, bytes: f64) -> f64 {
        1e3 * (self.latency_seconds + bytes / self.bytes_per_second)
    }
}

impl ModelProfile {
    /// Returns the total number of parameters.
    pub(crate) fn parameters(&self) -> f64 {
        self.layers.iter().map(|layer| layer.parameters).sum()
    }

    /// Returns the layer table for estimating throughput. Every lane is assumed to be as large as the
    /// largest.
    pub(crate) fn table(&self, link: LinkProfile) -> dunlin_spot::Result<LayerTable> {
        let lanes = self.lanes.min(self.batch).max(1);
        let micro_batch = self.batch.div_ceil(lanes).max(1);
        let bytes: f64 = self.layers.iter().map(|layer| layer.bytes).sum();
        let layer = |layer: &LayerProfile| Layer {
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
            // The layer table assumes 2 bytes per gradient value and this crate sends 4, so halve the
            // bandwidth.
            all_reduce_gbit: 8e-9 * link.bytes_per_second / 2.0,
            network: Network::new([0.0, 1e9].map(|bytes| (bytes, link.transfer_ms(bytes))).to_vec())?,
            layers: self.layers.iter().map(layer).collect(),
        })
    }
}
