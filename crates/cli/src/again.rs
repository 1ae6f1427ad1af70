//! Going on with a run: what is not said again is taken from what the run was told.

use crate::flags::TrainFlags;
use dunlin::data::{Format, Missing};
use dunlin::run::Run;
use std::path::Path;

/// The run in the folder `out`, with its settings as they were meant, if there is one that can be read; what is wrong with it is
/// told when the folder is claimed.
pub(crate) fn earlier(out: &Path) -> Option<Run> {
    dunlin::earlier::earlier(out, dunlin_models::MODELS).ok().flatten()
}

impl TrainFlags {
    /// These, and where they say nothing what the run in `--out` was told, if `--resume` asks to go on with it.
    pub(crate) fn with_earlier(self) -> TrainFlags {
        let Some(run) = self.out.as_deref().filter(|_| self.resume).and_then(earlier) else { return self };
        match &self.model {
            Some(model) if *model != run.model => self, // to be refused by name; no setting of it fits
            _ => told(&run, &self).beneath(&self),
        }
    }
}

/// What `run` was told, in the words of the flags, as far as it goes with `flags`.
fn told(run: &Run, flags: &TrainFlags) -> TrainFlags {
    let word = |value: &serde_json::Value| value.as_str().map_or_else(|| value.to_string(), String::from);
    let settings = run.settings.as_object().into_iter().flatten();
    let format = |wanted: Format| Format::NAMES.iter().find(|(_, format)| *format == wanted);
    let missing = match run.read.missing {
        Missing::Refuse => None,
        Missing::Mean => Some("mean".into()),
        Missing::Drop => Some("drop".into()),
    };
    let columns = run
        .read
        .columns
        .iter()
        .filter(|(role, _)| role != "numeric")
        .map(|(word, name)| format!("{word}={name}"));
    // Where the ranks live is one thing: half of it may not fit the other half.
    let same_place = flags.workers.is_none() && flags.cluster.is_none() && flags.servers.is_none();
    let same_strategy = flags.strategy.is_none();
    TrainFlags {
        model: Some(run.model.clone()),
        train: vec![run.train.clone()],
        test: run.test.iter().cloned().collect(),
        validation: run.validation,
        set: settings.map(|(key, value)| format!("{key}={}", word(value))).collect(),
        format: run.read.format.and_then(format).map(|(name, _)| name.to_string()),
        encoding: run.read.encoding.clone(),
        label: run.read.label.clone(),
        weight: run.read.weight.clone(),
        ignore: run.read.ignore.clone(),
        categorical: run.read.categorical.clone(),
        numeric: run.read.numeric_columns(),
        missing,
        header: run.read.header.map(|named| if named { "yes" } else { "no" }.to_string()),
        decimal: run.read.decimal_comma.map(|comma| if comma { "comma" } else { "point" }.to_string()),
        columns: columns.collect(),
        zero_based: run.read.zero_based,
        vocabulary: run.read.vocabulary.clone(),
        blocks: Some(run.read.blocks),
        // On hosts the run may have lost some.
        workers: match run.cluster.split(':').next().unwrap_or_default() {
            "hosts" | "env" => None,
            "join" => Some(run.lanes),
            _ => Some(run.workers),
        }
        .filter(|_| same_place),
        cluster: Some(run.cluster.clone()).filter(|_| same_place),
        servers: Some(run.servers).filter(|servers| same_place && same_strategy && *servers > 0),
        lanes: Some(run.lanes),
        seed: Some(run.seed),
        strategy: Some(run.strategy.to_string()),
        transfer: Some(run.transfer.to_string()),
        bandwidth: run.bandwidth.map(|bytes| format!("{bytes}B/s")).filter(|_| same_strategy),
        clocks_per_epoch: run.clocks_per_epoch.filter(|_| same_strategy),
        eval_every: Some(run.eval_every).filter(|_| same_strategy),
        epochs: Some(run.stop.epochs),
        until: run.stop.until.as_ref().map(ToString::to_string),
        patience: run.patience.as_ref().map(ToString::to_string),
        keep: run.keep.map(|keep| keep.word().into()),
        checkpoint_epochs: Some(run.checkpoint.epochs),
        checkpoint_seconds: run.checkpoint.seconds,
        ..TrainFlags::default()
    }
}
