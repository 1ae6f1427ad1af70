//! The layer table that `dunlin spot profile` reads.
//!
//! The file is CSV in two parts: settings, one `name,value` per line, and then a header and the layers in
//! order. `count` repeats a layer. Empty lines and lines starting with `#` are skipped.
//!
//! ```text
//! model,tiny-gpt             required: the name shown in the output
//! global_batch,128           required: samples per iteration
//! micro_batch,1              required: samples per micro-batch; the times below are per micro-batch
//! sequence,1024              required: with hidden, determines the transfer between stages:
//! hidden,1600                required:   4 bytes x micro_batch x sequence x hidden in each direction
//! memory_gib,15.5            memory per machine
//! bytes_per_parameter,12     weight and optimizer state (12: float32 and two moments)
//! tied_embedding,yes         the first layer's gradient is reduced over twice as many ranks
//! all_reduce_gbit,10         all-reduce bandwidth, in Gb/s
//! network,1048576,1428.1     a measurement in bytes, microseconds; default: a measured 10 Gb/s network
//!
//! layer,count,forward_ms,backward_ms,optimizer_ms,activation_mib,parameters
//! embedding,1,0.752,0.798,5.655,9,82124800
//! block,48,6.51,13.448,2.117,269,30740800
//! ```

use super::Network;
use crate::{Error, Result};
use std::io::BufRead;

/// Maximum number of layers, including repetitions.
const MAX_LAYERS: usize = 1024;
/// Maximum line length, in bytes.
const MAX_LINE_BYTES: usize = 4096;
/// The header of the second part.
const HEADER: &str = "layer,count,forward_ms,backward_ms,optimizer_ms,activation_mib,parameters";
/// The built-in layer tables.
const BUILT_IN: [(&str, &str); 4] = [
    ("gpt-1.5b", include_str!("../../data/layers/gpt-1.5b.csv")),
    ("gpt-2", include_str!("../../data/layers/gpt-2.csv")),
    ("gpt-2.7b", include_str!("../../data/layers/gpt-2.7b.csv")),
    ("gpt-6.7b", include_str!("../../data/layers/gpt-6.7b.csv")),
];

/// One layer, for one micro-batch.
#[derive(Clone, Debug, PartialEq)]
pub struct Layer {
    /// The layer's name.
    pub name: String,
    /// Forward pass, milliseconds.
    pub forward_ms: f64,
    /// Backward pass, milliseconds, without recomputation.
    pub backward_ms: f64,
    /// Optimizer step, in milliseconds per iteration.
    pub optimizer_ms: f64,
    /// Activations kept from the forward to the backward pass, MiB.
    pub activation_mib: f64,
    /// Number of parameters.
    pub parameters: f64,
}

/// A model as a sequence of layers, with the network and machines that it runs on.
#[derive(Clone, Debug, PartialEq)]
pub struct LayerTable {
    /// The model's name.
    pub model: String,
    /// Samples per iteration, over all pipelines.
    pub global_batch: u32,
    /// Samples per micro-batch.
    pub micro_batch: u32,
    /// Sequence length; 1 for models without a sequence dimension.
    pub sequence: u32,
    /// Values per sequence position that pass between stages.
    pub hidden: u32,
    /// Memory per machine, in GiB.
    pub memory_gib: f64,
    /// Bytes per parameter for weights and optimizer state.
    pub bytes_per_parameter: f64,
    /// Whether the first layer shares its weights with the last.
    pub tied_embedding: bool,
    /// Rate of the gradient all-reduce, Gb/s.
    pub all_reduce_gbit: f64,
    /// Point-to-point times.
    pub network: Network,
    /// The layers in order; at least one.
    pub layers: Vec<Layer>,
}

impl LayerTable {
    /// Returns the names of the built-in tables.
    pub fn built_in_names() -> impl Iterator<Item = &'static str> {
        BUILT_IN.iter().map(|(name, _)| *name)
    }

    /// Returns the built-in table called `name`, or `None` if there is none.
    ///
    /// # Errors
    /// Fails only if a built-in table is malformed, which a test rules out.
    pub fn built_in(name: &str) -> Option<Result<LayerTable>> {
        let (_, text) = BUILT_IN.iter().find(|(known, _)| *known == name)?;
        Some(LayerTable::read(text.as_bytes(), name))
    }

    /// Reads a table. `name` identifies the input in errors.
    ///
    /// # Errors
    /// Returns [`Error::Data`], with the line number where applicable, if the table is invalid.
    pub fn read(input: impl BufRead, name: &str) -> Result<LayerTable> {
        let mut reader = Reader { partial: PartialTable::default(), in_layers: false };
        for (line_index, line) in input.lines().enumerate() {
            let line = line.map_err(|error| Error::data(format!("{name}:{}: {error}", line_index + 1)))?;
            reader
                .parse_line(&line)
                .map_err(|problem| Error::data(format!("{name}:{}: {problem}", line_index + 1)))?;
        }
        reader.finish().map_err(|problem| Error::data(format!("{name}: {problem}")))
    }

    /// Returns each layer's forward plus backward time in milliseconds, which is used to balance stages.
    pub(crate) fn weights(&self) -> Vec<f64> {
        self.layers.iter().map(|layer| layer.forward_ms + layer.backward_ms).collect()
    }

    /// Returns the bytes that one micro-batch sends between stages in one direction.
    pub fn hop_bytes(&self) -> f64 {
        4.0 * f64::from(self.micro_batch) * f64::from(self.sequence) * f64::from(self.hidden)
    }

    /// Returns the time to transfer [`LayerTable::hop_bytes`], in milliseconds.
    pub fn hop_ms(&self) -> f64 {
        self.network.time_ms(self.hop_bytes())
    }

    /// Returns the time of a ring all-reduce in milliseconds: bytes / rate x 2 (ranks - 1) / ranks.
    pub fn all_reduce_ms(&self, bytes: f64, ranks: u32) -> f64 {
        let ranks = f64::from(ranks.max(1));
        bytes / (self.all_reduce_gbit / 8.0 * 1e6) * 2.0 * (ranks - 1.0) / ranks
    }

    /// Returns the total number of parameters.
    pub fn parameters(&self) -> f64 {
        self.layers.iter().map(|layer| layer.parameters).sum()
    }
}

#[derive(Default)]
struct PartialTable {
    model: Option<String>,
    integers: [Option<u32>; 4], // In the order of `INTEGER_SETTINGS`.
    memory_gib: Option<f64>,
    bytes_per_parameter: Option<f64>,
    tied_embedding: Option<bool>,
    all_reduce_gbit: Option<f64>,
    network: Vec<(f64, f64)>,
    layers: Vec<Layer>,
}

/// The required integer settings.
const INTEGER_SETTINGS: [&str; 4] = ["global_batch", "micro_batch", "sequence", "hidden"];

struct Reader {
    partial: PartialTable,
    in_layers: bool,
}

impl Reader {
    fn parse_line(&mut self, line: &str) -> std::result::Result<(), String> {
        if line.len() > MAX_LINE_BYTES {
            return Err(format!("a line of {} bytes exceeds the limit of {MAX_LINE_BYTES}", line.len()));
        }
        let line = line.trim().trim_start_matches('\u{feff}');
        if line.is_empty() || line.starts_with('#') {
            return Ok(());
        }
        let fields: Vec<&str> = line.split(',').map(str::trim).collect();
        match (self.in_layers, fields[0]) {
            (true, _) => self.parse_layer(&fields),
            (false, "layer") if fields.join(",") == HEADER => {
                self.in_layers = true;
                Ok(())
            }
            (false, "layer") => Err(format!("header {line:?} is invalid: expected {HEADER}")),
            (false, "network") => self.parse_network(&fields),
            (false, name) => match fields.as_slice() {
                [_, value] => self.parse_setting(name, value),
                _ => Err(format!(
                    "{line:?} is invalid: expected a setting as name,value, or the layer header {HEADER}"
                )),
            },
        }
    }

    fn parse_setting(&mut self, name: &str, value: &str) -> std::result::Result<(), String> {
        let partial = &mut self.partial;
        if let Some(slot) = INTEGER_SETTINGS.iter().position(|setting| *setting == name) {
            let number = value.parse::<u32>().ok().filter(|number| *number > 0);
            let number = number.ok_or(format!("{name} {value:?} is invalid: expected a positive integer"))?;
            return set_once(&mut partial.integers[slot], number, name);
        }
        match name {
            "model" if value.is_empty() => Err("the model name is empty".into()),
            "model" => set_once(&mut partial.model, value.to_string(), name),
            "memory_gib" => set_once(&mut partial.memory_gib, parse_positive(name, value)?, name),
            "bytes_per_parameter" => {
                set_once(&mut partial.bytes_per_parameter, parse_positive(name, value)?, name)
            }
            "all_reduce_gbit" => set_once(&mut partial.all_reduce_gbit, parse_positive(name, value)?, name),
            "tied_embedding" => match value {
                "yes" => set_once(&mut partial.tied_embedding, true, name),
                "no" => set_once(&mut partial.tied_embedding, false, name),
                _ => Err(format!("tied_embedding {value:?} is invalid: expected yes or no")),
            },
            _ => Err(format!(
                "setting {name:?} is unknown: expected model, {}, memory_gib, bytes_per_parameter, \
                 tied_embedding, all_reduce_gbit or network",
                INTEGER_SETTINGS.join(", ")
            )),
        }
    }

    fn parse_network(&mut self, fields: &[&str]) -> std::result::Result<(), String> {
        match fields {
            [_, bytes, time] => {
                let point = (parse_number("bytes", bytes)?, parse_number("microseconds", time)? / 1e3);
                self.partial.network.push(point);
                Ok(())
            }
            _ => Err(format!("{:?} is invalid: expected network,BYTES,MICROSECONDS", fields.join(","))),
        }
    }

    fn parse_layer(&mut self, fields: &[&str]) -> std::result::Result<(), String> {
        let [name, count, forward, backward, optimizer, activation, parameters] = fields else {
            return Err(format!("{} fields, but a layer needs 7: {HEADER}", fields.len()));
        };
        let count = count.parse::<usize>().ok().filter(|count| (1..=MAX_LAYERS).contains(count));
        let count = count
            .ok_or(format!("count {:?} is invalid: expected an integer from 1 to {MAX_LAYERS}", fields[1]))?;
        if self.partial.layers.len() + count > MAX_LAYERS {
            return Err(format!("more than {MAX_LAYERS} layers"));
        }
        let layer = Layer {
            name: (*name).to_string(),
            forward_ms: parse_number("forward_ms", forward)?,
            backward_ms: parse_number("backward_ms", backward)?,
            optimizer_ms: parse_number("optimizer_ms", optimizer)?,
            activation_mib: parse_number("activation_mib", activation)?,
            parameters: parse_number("parameters", parameters)?,
        };
        self.partial.layers.extend(std::iter::repeat_n(layer, count));
        Ok(())
    }

    fn finish(self) -> std::result::Result<LayerTable, String> {
        let partial = self.partial;
        let required = |slot: usize| {
            partial.integers[slot]
                .ok_or(format!("the required setting {} is missing", INTEGER_SETTINGS[slot]))
        };
        if partial.layers.is_empty() {
            return Err(format!("no layers found; list them after the line {HEADER}"));
        }
        if partial.layers.iter().all(|layer| layer.forward_ms + layer.backward_ms == 0.0) {
            return Err("every layer takes 0 ms".into());
        }
        let network = match partial.network.is_empty() {
            true => Network::ten_gigabit(),
            false => Network::new(partial.network).map_err(|error| error.to_string())?,
        };
        Ok(LayerTable {
            model: partial.model.ok_or("the required setting model is missing")?,
            global_batch: required(0)?,
            micro_batch: required(1)?,
            sequence: required(2)?,
            hidden: required(3)?,
            memory_gib: partial.memory_gib.unwrap_or(15.5),
            bytes_per_parameter: partial.bytes_per_parameter.unwrap_or(12.0),
            tied_embedding: partial.tied_embedding.unwrap_or(true),
            all_reduce_gbit: partial.all_reduce_gbit.unwrap_or(10.0),
            network,
            layers: partial.layers,
        })
    }
}

/// Stores a setting, rejecting duplicates.
fn set_once<T>(slot: &mut Option<T>, value: T, name: &str) -> std::result::Result<(), String> {
    match slot.replace(value) {
        None => Ok(()),
        Some(_) => Err(format!("{name} is given a second time")),
    }
}

fn parse_number(name: &str, value: &str) -> std::result::Result<f64, String> {
    let number = value.parse::<f64>().ok().filter(|number| (0.0..=1e15).contains(number));
    number.ok_or(format!("{name} {value:?} is invalid: expected a number from 0 to 1e15"))
}

fn parse_positive(name: &str, value: &str) -> std::result::Result<f64, String> {
    match parse_number(name, value)? {
        0.0 => Err(format!("{name} 0 is invalid: expected a positive number")),
        number => Ok(number),
    }
}
