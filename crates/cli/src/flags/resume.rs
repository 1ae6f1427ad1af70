//! Fills in omitted flags from the saved configuration when resuming a run.

use crate::flags::TrainFlags;
use dunlin::Result;
use dunlin::checkpoint::run_metadata::previous_run;
use dunlin::data::{Format, Missing};
use dunlin::model::registry;
use dunlin::run::{PARENT_KEY, Run};
use dunlin::strategy::StrategySpec;
use dunlin::util::humanize::format_bytes;
use dunlin_runtime::console::log_line;
use dunlin_runtime::launcher::ssh::{RECORDED_CLUSTER, is_remote_rank};

impl TrainFlags {
    /// With `--resume`, returns the configuration of the run in `--out`, migrated to the current version.
    ///
    /// # Errors
    /// Returns an error if a bucket cannot be read. Errors in a local directory are reported later, when it is locked.
    pub(crate) fn saved_run(&self) -> Result<Option<Run>> {
        let Some(out) = self.out.as_deref().filter(|_| self.resume) else { return Ok(None) };
        match previous_run(out, dunlin_models::MODELS) {
            Err(_) if !dunlin_store::is_url(&out.to_string_lossy()) => Ok(None),
            run => run,
        }
    }

    /// Returns whether `--memory` is given, or may be saved in the run that is being resumed. This makes no request to a bucket.
    pub(crate) fn may_limit_memory(&self) -> bool {
        let is_remote = self.out.as_deref().is_some_and(|out| dunlin_store::is_url(&out.to_string_lossy()));
        self.memory.is_some()
            || (self.resume && is_remote)
            || matches!(self.saved_run(), Ok(Some(run)) if run.memory.is_some())
    }

    /// With `--resume`, fills in omitted flags from the run in `--out`.
    pub(crate) fn with_saved_run(self) -> Result<TrainFlags> {
        let Some(run) = self.saved_run()? else { return Ok(self) };
        let flags = self.with_options_of(&run);
        if let (Some(bytes), None) = (run.memory, &flags.memory)
            && flags.model.as_ref() == Some(&run.model)
        {
            log_line(&format!(
                "dunlin: warning: the run's --memory {} is not restored with --workers, --servers or another --cluster; \
                 repeat it to keep a limit",
                format_bytes(bytes as f64)
            ));
        }
        Ok(flags)
    }

    /// Fills in omitted flags from `run`.
    pub(crate) fn with_options_of(mut self, run: &Run) -> TrainFlags {
        // The run keeps the version that it started from, even if another has been promoted since.
        self.from.take_if(|from| run.parent().is_some_and(|parent| registry::has_parent(from, &parent)));
        match &self.model {
            Some(model) if *model != run.model => self, // none of the settings apply; the mismatch is reported later
            // The same command may have started this run, and chosen one worker.
            _ if run.lanes == 1
                && (TrainFlags { resume: false, ..self.clone() }).workers_are_only_a_hint() =>
            {
                if self.workers.is_some_and(|workers| workers > 1) {
                    log_line("dunlin: using one worker, because the run has one lane");
                }
                let flags = TrainFlags { workers: None, ..self };
                saved_flags(run, &flags).overridden_by(&flags)
            }
            _ => saved_flags(run, &self).overridden_by(&self),
        }
    }
}

/// Returns whether the `given` cluster continues the `saved` one. The host file of an SSH job has no fixed path.
fn is_same_cluster(given: &str, saved: &str) -> bool {
    given == saved || is_remote_rank() && saved.split(':').next() == Some(RECORDED_CLUSTER)
}

/// Converts a saved `run` to flags, omitting those that could conflict with `flags`.
fn saved_flags(run: &Run, flags: &TrainFlags) -> TrainFlags {
    let to_text = |value: &serde_json::Value| value.as_str().map_or_else(|| value.to_string(), String::from);
    let settings = run.settings.as_object().into_iter().flatten().filter(|(key, _)| *key != PARENT_KEY);
    let find_format = |format: Format| Format::NAMES.iter().find(|(_, candidate)| *candidate == format);
    let missing = match run.read.missing {
        Missing::Refuse => None,
        Missing::Mean => Some("mean".into()),
        Missing::Drop => Some("drop".into()),
    };
    let columns = run.read.rating_columns().map(|(role, name)| format!("{role}={name}"));
    // The cluster options depend on each other, so restore either all of them or none.
    let same_cluster = flags.workers.is_none()
        && flags.cluster.as_ref().is_none_or(|cluster| is_same_cluster(cluster, &run.cluster))
        && flags.servers.is_none();
    let same_strategy = flags
        .strategy
        .as_ref()
        .is_none_or(|text| text.parse::<StrategySpec>().is_ok_and(|given| given == run.strategy));
    TrainFlags {
        model: Some(run.model.clone()),
        train: vec![run.train.clone()],
        test: run.test.iter().cloned().collect(),
        validation: run.validation,
        from: run.parent().map(|parent| parent.location.into()),
        set: settings.map(|(key, value)| format!("{key}={}", to_text(value))).collect(),
        format: run.read.format.and_then(find_format).map(|(name, _)| name.to_string()),
        encoding: run.read.encoding.clone(),
        label: run.read.label.clone(),
        weight: run.read.weight.clone(),
        ignore: run.read.ignore.clone(),
        categorical: run.read.categorical.clone(),
        numeric: run.read.numeric_columns(),
        hash_bits: run.read.hash_bits().map(|bits| bits as usize),
        text: run.read.text_columns(),
        documents: run.read.text_option("documents"),
        min_df: run.read.text_option("min-df"),
        max_df: run.read.text_option("max-df"),
        max_words: run.read.text_option("max-words"),
        weighting: run.read.text_option("weighting"),
        char_ngrams: run.read.text_option("char-ngrams"),
        missing,
        header: run.read.header.map(|has_header| if has_header { "yes" } else { "no" }.to_string()),
        decimal: run.read.decimal_comma.map(|comma| if comma { "comma" } else { "point" }.to_string()),
        columns: columns.collect(),
        zero_based: run.read.zero_based,
        vocabulary: run.read.vocabulary.clone(),
        blocks: Some(run.read.blocks),
        // A multi-host run may have shrunk after failures, so its saved worker count is not restored.
        workers: match run.cluster.split(':').next().unwrap_or_default() {
            "hosts" | "env" => None,
            "join" => Some(run.lanes),
            _ => Some(run.workers),
        }
        .filter(|_| same_cluster),
        cluster: Some(run.cluster.clone()).filter(|cluster| same_cluster && cluster != RECORDED_CLUSTER),
        servers: Some(run.servers).filter(|servers| same_cluster && same_strategy && *servers > 0),
        memory: run.memory.filter(|_| same_cluster).map(|bytes| format!("{bytes}B")),
        lanes: Some(run.lanes),
        seed: Some(run.seed),
        strategy: Some(run.strategy.to_string()),
        compression: Some(run.transfer.to_string()),
        bandwidth: run.bandwidth.map(|bytes| format!("{bytes}B/s")).filter(|_| same_strategy),
        clocks_per_epoch: run.clocks_per_epoch.filter(|_| same_strategy),
        eval_every: same_strategy.then_some(run.eval_every),
        epochs: Some(run.stop.epochs),
        until: run.stop.until.as_ref().map(ToString::to_string),
        patience: run.patience.as_ref().map(ToString::to_string),
        keep: run.keep.map(|keep| keep.name().into()),
        checkpoint_epochs: Some(run.checkpoint.epochs),
        checkpoint_seconds: run.checkpoint.seconds,
        ..TrainFlags::default()
    }
}
