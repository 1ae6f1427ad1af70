//! Validates flags and run files and converts them to a run configuration.

use crate::flags::TrainFlags;
use crate::run_file;
use dunlin::codec::quantization::Transfer;
use dunlin::comm::rendezvous::environment::{self, LauncherEnv};
use dunlin::data::{ReadOptions, estimate_input_bytes};
use dunlin::model::{Model, ParentCard, default_eval_every, lanes_for};
use dunlin::run::memory::blocks_within;
use dunlin::run::{CHECKPOINT_SECONDS, CheckpointPolicy, Run, Slow, Stop, Until, parse_bandwidth};
use dunlin::strategy::StrategySpec;
use dunlin::strategy::async_rotation::order;
use dunlin::util::humanize::parse_bytes;
use dunlin::{Error, Result, comm};
use dunlin_runtime::cluster::{ClusterOptions, ClusterSpec, Coordinator};
use dunlin_runtime::console::log_line;
use dunlin_runtime::train::{ValidatedRun, select_strategy};
use serde_json::Value;
use std::path::Path;
use std::sync::Once;

impl TrainFlags {
    /// Merges the run file, if there is one, and validates all options.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if an option is missing, invalid or inconsistent with another.
    pub(crate) fn check(self) -> Result<ValidatedRun> {
        let flags = self.merged()?;
        let missing_error = |argument: &str| {
            Error::Usage(format!("{argument} is missing; see `dunlin train --help` for examples"))
        };
        let parent = flags.parent()?;
        let name = flags.model.as_deref().or(parent.as_ref().map(|parent| parent.card().model.as_str()));
        let model = dunlin_models::find(name.ok_or_else(|| missing_error("the model"))?)?;
        if flags.train.is_empty() {
            return Err(missing_error("--train"));
        }
        flags.reject_empty()?;
        if let Some(out) = &flags.out {
            dunlin::util::location::reject_unsupported_url(out)?;
            dunlin_store::Store::open(out)?;
        }
        let cluster = flags.cluster.clone().unwrap_or_else(default_cluster);
        let backend = ClusterSpec::parse(&cluster)?;
        flags.reject_irrelevant(&backend, &cluster, model.data)?;
        let servers = flags.servers.unwrap_or(0);
        let workers = flags.worker_count(&backend, &cluster)?;
        let (train, test) = flags.sources(&backend, &cluster)?;
        let strategy = flags.strategy_for(model)?;
        let recorded = flags.replay.as_deref().map(|log| order::recorded_settings(log, model));
        let recorded = recorded.transpose()?.unwrap_or_default();
        let pairs = recorded.iter().map(|(name, text)| (name.as_str(), text.as_str()));
        let pairs = pairs.chain(run_file::split(&flags.set)?);
        let settings = match &parent {
            Some(parent) => parent.settings(model, pairs)?,
            None => model.settings(pairs)?,
        };
        let reads_stdin = train == "-" || test.as_deref() == Some("-");
        let workers_are_hint = workers > 1 && flags.workers_are_only_a_hint() && !reads_stdin;
        let single_worker =
            workers_are_hint.then(|| Box::new(TrainFlags { workers: Some(1), ..flags.clone() }.check()));
        let lanes = lanes_for(&strategy, workers, flags.lanes)?;
        let seed = flags.seed.unwrap_or(1);
        let memory = flags.memory.as_deref().map(|text| parse_bytes("--memory", text)).transpose()?;
        let default_blocks = model.default_blocks(lanes, &strategy);
        // All hosts must choose the same number, but they may hold different local files.
        let sees_all_input = !backend.is_multi_host() || train.lines().all(dunlin::util::location::is_remote);
        let input_bytes = || if sees_all_input { estimate_input_bytes(&train) } else { 0 };
        let blocks = memory
            .filter(|_| flags.blocks.is_none())
            .map_or(default_blocks, |budget| blocks_within(budget, input_bytes(), lanes, default_blocks));
        let inherited = parent.as_ref().map(ParentCard::read_options).unwrap_or_default();
        let read = flags.read_options(model, &settings, ReadOptions { blocks, ..inherited })?;
        let epochs = model.default_epochs(&settings);
        let mut run = Run {
            model: model.name.into(),
            settings,
            train,
            test,
            validation: flags.validation,
            read,
            workers,
            servers,
            lanes,
            cluster,
            stop: flags.stopping_criteria(epochs)?,
            patience: flags.patience.as_deref().map(str::parse).transpose()?,
            keep: flags.keep.as_deref().map(str::parse).transpose()?,
            clocks_per_epoch: flags.clocks_per_epoch,
            eval_every: flags.eval_every.unwrap_or(default_eval_every(&strategy)),
            strategy,
            seed,
            checkpoint: flags.checkpoint_policy()?,
            slow: flags.slow.iter().map(|text| text.parse::<Slow>()).collect::<Result<_>>()?,
            compute_ns: require_positive("--compute-ns", flags.compute_ns)?.unwrap_or(1000.0),
            stall_timeout: require_positive("--stall-timeout", flags.stall_timeout)?
                .unwrap_or(comm::comm::DEFAULT_STALL_TIMEOUT.as_secs_f64()),
            out: flags.out.clone(),
            spare: None,
            resume: flags.resume,
            log_order: flags.log_order.clone(),
            replay: flags.replay.clone(),
            transfer: flags.compression.as_deref().map_or(Ok(Transfer::default()), str::parse)?,
            bandwidth: flags.bandwidth.as_deref().map(parse_bandwidth).transpose()?,
            rehost: parse_auto_or_off("--rehost", flags.rehost.as_deref())?,
            memory,
        };
        if !model.adapt_to_blocks(&mut run)? && flags.blocks.is_none() {
            run.read.blocks = default_blocks; // The estimate is cautious, so they may still fit.
        }
        run.check_strategy().and_then(|()| model.check_transfer(&run))?;
        run.check_validation()?;
        let (isa, exports) = (flags.isa.clone(), parse_auto_or_off("--exports", flags.exports.as_deref())?);
        let mut validated = ValidatedRun::new(run, backend, flags.cluster_options(seed)?);
        validated.isa = isa;
        validated.exports = exports;
        validated.single_worker = single_worker;
        Ok(validated)
    }

    /// Reads the card of the model that `--from` names, which must not be in `--out`.
    fn parent(&self) -> Result<Option<ParentCard>> {
        let Some(location) = &self.from else { return Ok(None) };
        self.reject_empty()?;
        let parent = ParentCard::read(location, dunlin_models::MODELS)?;
        self.out.as_deref().map_or(Ok(()), |out| parent.check_output(out))?;
        Ok(Some(parent))
    }

    /// Returns the read options, with `defaults` for those that no flag sets.
    fn read_options(&self, model: &Model, settings: &Value, defaults: ReadOptions) -> Result<ReadOptions> {
        let mut read = model.reading(settings, self.apply_to(defaults)?)?;
        if let Some(previous) = self.saved_run()? {
            // Whether offsets (*origins*) are subtracted from the feature columns must match the earlier run,
            // because its saved parameters depend on that.
            read.from_origins = previous.read.from_origins;
            read.keep_hashing_of(&previous.read);
        }
        Ok(ReadOptions { kind: Some(model.data), ..read })
    }

    /// Returns the stopping criteria, with `epochs` as the default epoch limit.
    fn stopping_criteria(&self, epochs: usize) -> Result<Stop> {
        Ok(Stop {
            epochs: self.epochs.unwrap_or(epochs),
            until: self.until.as_deref().map(str::parse::<Until>).transpose()?,
            seconds: require_positive("--seconds", self.seconds)?,
        })
    }

    fn checkpoint_policy(&self) -> Result<CheckpointPolicy> {
        let seconds = match self.checkpoint_seconds {
            Some(0.0) => None,
            None => self.out.as_ref().map(|_| CHECKPOINT_SECONDS),
            requested => require_positive("--checkpoint-seconds", requested)?,
        };
        Ok(CheckpointPolicy { epochs: self.checkpoint_epochs.unwrap_or(0), seconds })
    }

    /// Returns the options of the cluster backend.
    fn cluster_options(self, seed: u64) -> Result<ClusterOptions> {
        let is_elastic = parse_auto_or_off("--elastic", self.elastic.as_deref())?;
        let name = self
            .out
            .as_ref()
            .map_or("run".into(), |out| out.to_string_lossy().trim_end_matches('/').to_owned());
        if self.coordinator.is_none() && self.advertise_address.is_some() {
            return Err(Error::Usage("--advertise-address requires --coordinator".into()));
        }
        let coordinator = self.coordinator.map(|text| Coordinator::parse(&text, &name)).transpose()?;
        let mut options = ClusterOptions::default();
        options.network = self.net;
        options.stragglers = self.stragglers;
        options.rank = self.rank;
        options.token = read_token(self.token, self.token_file.as_deref())?;
        options.insecure = self.insecure;
        options.rendezvous_timeout = self.stall_timeout;
        options.coordinator = coordinator.map(|coordinator| coordinator.advertise(self.advertise_address));
        options.min_ranks = self.min_workers.map(|workers| workers + self.servers.unwrap_or(0));
        options.heartbeat_timeout = require_positive("--heartbeat-timeout", self.heartbeat_timeout)?;
        options.seed = seed;
        options.accepts_joins = is_elastic && self.out.is_some() && self.log_order.is_none();
        options.is_elastic = is_elastic;
        Ok(options)
    }

    /// Fills in omitted flags from the run file and from the run that is being resumed.
    pub(crate) fn merged(self) -> Result<TrainFlags> {
        let flags = match self.model.as_deref().filter(|model| model.ends_with(".toml")) {
            Some(path) => {
                run_file::read::<TrainFlags>(path)?.overridden_by(&TrainFlags { model: None, ..self.clone() })
            }
            None => self,
        };
        let flags = flags.with_saved_run()?;
        // `dunlin run -n` sets this variable for its children.
        let cluster = flags.cluster.or_else(|| std::env::var("DUNLIN_CLUSTER").ok());
        let flags = TrainFlags { cluster, ..flags };
        if let (true, None, None, Some(out)) = (flags.resume, &flags.model, &flags.from, &flags.out) {
            let message = format!(
                "--resume: {} contains no run to resume; specify a model and data to start a new one",
                out.display()
            );
            return Err(Error::Usage(message));
        }
        Ok(flags)
    }

    /// Returns the number of workers for `backend`, which was parsed from `cluster`.
    fn worker_count(&self, backend: &ClusterSpec, cluster: &str) -> Result<usize> {
        let servers = self.servers.unwrap_or(0);
        let workers = match (backend.workers(servers)?, self.workers) {
            (Some(implied), Some(requested)) if implied != requested => {
                return Err(Error::Usage(format!(
                    "--workers is {requested}, but --cluster {cluster} has {implied}"
                )));
            }
            (None, None) if matches!(backend, ClusterSpec::Join(_)) => {
                let message =
                    "set the number of workers with --workers N; add --min-workers M to start with fewer";
                return Err(Error::Usage(format!("--cluster {cluster}: {message}")));
            }
            (implied, requested) => implied.or(requested).unwrap_or(1),
        };
        if let Some(minimum) = self.min_workers.filter(|minimum| !(1..=workers).contains(minimum)) {
            return Err(Error::Usage(format!(
                "invalid value '{minimum}' for --min-workers: expected 1 to {workers}, the number of \
                 workers"
            )));
        }
        let ranks = workers.saturating_add(servers);
        if let Some(rank) = self.rank.filter(|rank| *rank >= ranks) {
            return Err(Error::Usage(format!(
                "invalid value '{rank}' for --rank: {cluster} has {ranks} ranks, numbered from 0"
            )));
        }
        Ok(workers)
    }

    /// Returns the training and test sources, each as a newline-separated list of files.
    fn sources(&self, backend: &ClusterSpec, cluster: &str) -> Result<(String, Option<String>)> {
        let train = self.train.join("\n");
        let test = (!self.test.is_empty()).then(|| self.test.join("\n"));
        if (train == "-" || test.as_deref() == Some("-"))
            && !matches!(backend, ClusterSpec::Threads | ClusterSpec::Sim(_))
        {
            let message = format!(
                "standard input (-) can be read by only one process, so it cannot be used with --cluster \
             {cluster}"
            );
            return Err(Error::Usage(message));
        }
        Ok((train, test))
    }

    /// Returns the requested strategy, or the model's preferred one that is compatible with the other flags.
    fn strategy_for(&self, model: &Model) -> Result<StrategySpec> {
        // These flags require a parameter server strategy, so they affect which strategy is the default.
        let needs_servers = self.servers.is_some()
            || self.compression.is_some()
            || self.bandwidth.is_some()
            || self.clocks_per_epoch.is_some();
        let strategy = select_strategy(model, self.strategy.as_deref(), needs_servers)?;
        if let Some(servers) = self.servers.filter(|_| !strategy.has_servers()) {
            return Err(Error::Usage(format!(
                "--servers {servers} cannot be used with --strategy {strategy}; dedicated servers \
                 require bsp, ssp, essp or asp"
            )));
        }
        Ok(strategy)
    }
}

/// Returns the default cluster backend. Warns once if a launcher started several processes that would each
/// train independently.
fn default_cluster() -> String {
    // `compare` and `plan` validate the flags many times, but should warn only once.
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        if let Ok(Some(LauncherEnv { by: launcher, rank: 0, ranks: 2.., .. })) = environment::from_env() {
            log_line(&format!(
                "dunlin: {launcher} started several processes, and each will train independently; add \
                 --cluster env to combine them into one run"
            ));
        }
    });
    "threads".into()
}

/// Returns the shared secret from `--token`, `--token-file` or `DUNLIN_TOKEN`.
pub(super) fn read_token(secret: Option<String>, file: Option<&Path>) -> Result<Option<String>> {
    let Some(file) = file else { return Ok(secret.or_else(|| std::env::var("DUNLIN_TOKEN").ok())) };
    let invalid = |reason: String| Error::Usage(format!("--token-file {}: {reason}", file.display()));
    if secret.is_some() {
        return Err(invalid("cannot be combined with --token; use only one of them".into()));
    }
    let contents =
        std::fs::read_to_string(file).map_err(|error| invalid(format!("cannot read the file: {error}")))?;
    match contents.trim() {
        "" => Err(invalid(
            "the file is empty; it must contain the secret that all processes of the run share".into(),
        )),
        secret => Ok(Some(secret.into())),
    }
}

/// Parses `auto` (the default) as true and `off` as false.
fn parse_auto_or_off(flag: &str, value: Option<&str>) -> Result<bool> {
    match value {
        None | Some("auto") => Ok(true),
        Some("off") => Ok(false),
        Some(value) => Err(Error::Usage(format!("invalid value '{value}' for {flag}: expected auto or off"))),
    }
}

fn require_positive(flag: &str, value: Option<f64>) -> Result<Option<f64>> {
    match value {
        Some(number) if !(number > 0.0 && number < 1e9) => Err(Error::Usage(format!(
            "invalid value '{number}' for {flag}: expected a number above 0 and below 1e9"
        ))),
        value => Ok(value),
    }
}
