//! Export of trained models to ONNX.
//!
//! An exported graph computes what `dunlin predict` prints, starting from the columns of a table or from user and
//! item IDs. `features` adds the inputs and their preprocessing; `linear`, `network` and `recommender` add the models,
//! whose tables they find by name; and `outputs` adds labels and targets. `graph` assembles the messages of `proto`.

mod features;
mod graph;
mod linear;
mod matrix;
mod network;
mod outputs;
mod proto;
mod recommender;

use dunlin::model::SavedModel;
use dunlin::table::io::cannot_write;
use dunlin::util::humanize::format_bytes;
use dunlin::{Error, Result};
use dunlin_os::fs::OutputFile;
use graph::Graph;
use prost::Message;
use std::path::Path;

/// The maximum size of a Protocol Buffers message.
const MAX_FILE_BYTES: usize = i32::MAX as usize;

/// A function that adds the inputs, operators and outputs of a model to a graph.
type Exporter = fn(&mut Graph, &SavedModel) -> Result<()>;

const EXPORTERS: [(&str, Exporter); 11] = [
    ("logistic", linear::logistic),
    ("softmax", linear::softmax),
    ("ds-softmax", linear::ds_softmax),
    ("svm", linear::svm),
    ("lasso", linear::lasso),
    ("kmeans", linear::kmeans),
    ("dml", linear::dml),
    ("mf", recommender::mf),
    ("implicit", recommender::implicit),
    ("mlp", network::mlp),
    ("lenet", network::lenet),
];

/// Writes `model` to the local file `path` in the ONNX format. The file is replaced atomically.
///
/// # Errors
/// Returns [`Error::Usage`] with the reason if the model or its preprocessing cannot be expressed in ONNX, and
/// [`Error::Io`] if writing fails.
pub fn export(model: &SavedModel, path: &Path) -> Result<()> {
    dunlin::util::location::require_local(path)?;
    let Some((name, exporter)) = EXPORTERS.iter().find(|(name, _)| *name == model.card.model) else {
        let supported = EXPORTERS.map(|(name, _)| name).join(", ");
        return Err(unsupported(model, &format!("only these models can: {supported}")));
    };
    if let [column, ..] = model.schema().text_columns() {
        let reason =
            format!("ONNX has no operator that splits the text of column {column:?} into the same words");
        return Err(unsupported(model, &reason));
    }
    if model.card.run.read.hash_bits().is_some() && !model.names.categories.is_empty() {
        return Err(unsupported(
            model,
            "ONNX has no operator that hashes categories; train without --hash-bits",
        ));
    }
    let mut graph = Graph::default();
    exporter(&mut graph, model)?;
    let message = graph.into_model(name);
    if message.encoded_len() > MAX_FILE_BYTES {
        let size = format_bytes(message.encoded_len() as f64);
        return Err(unsupported(model, &format!("it takes {size}, and an ONNX file is limited to 2 GiB")));
    }
    OutputFile::write(path, &message.encode_to_vec()).map_err(cannot_write(path))
}

fn unsupported(model: &SavedModel, reason: &str) -> Error {
    Error::Usage(format!("this {} model cannot be exported to ONNX: {reason}", model.card.model))
}
