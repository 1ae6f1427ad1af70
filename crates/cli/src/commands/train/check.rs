//! From flags, or a run file, to a checked run.

use super::Checked;
use crate::again::earlier;
use crate::cluster::{Details, Place};
use crate::console::note;
use crate::coordinator::Coordinator;
use crate::flags::TrainFlags;
use crate::settings;
use dunlin::algorithm::StrategyKind;
use dunlin::comm::launch::environment::{self, Started};
use dunlin::data::ReadOptions;
use dunlin::model::{Model, default_eval_every, lanes_for};
use dunlin::run::{CHECKPOINT_SECONDS, CheckpointPolicy, Run, Slow, Stop, Until, parse_bandwidth};
use dunlin::strategy::StrategySpec;
use dunlin::transfer::Transfer;
use dunlin::words::parse_bytes;
use dunlin::{Error, Result, comm};
use serde_json::Value;
use std::path::Path;
use std::sync::Once;

impl TrainFlags {
    /// Merges the run file, if there is one, and checks everything.
    ///
    /// # Errors
    /// [`Error::Usage`] with the flag or key, what was given and what is allowed.
    pub(crate) fn check(self) -> Result<Checked> {
        let flags = self.merged()?;
        let missing =
            |what: &str| Error::Usage(format!("{what} is missing; dunlin train --help shows examples"));
        let model = dunlin_models::find(flags.model.as_deref().ok_or_else(|| missing("the model"))?)?;
        if flags.train.is_empty() {
            return Err(missing("--train"));
        }
        flags.refuse_blank()?;
        flags.out.as_deref().map_or(Ok(()), dunlin::location::require_local)?;
        let cluster = flags.cluster.clone().unwrap_or_else(on_threads);
        let place = Place::parse(&cluster)?;
        flags.refuse_irrelevant(&place, &cluster, model.data)?;
        let servers = flags.servers.unwrap_or(0);
        let workers = flags.workers_at(&place, &cluster)?;
        let (train, test) = flags.files(&place, &cluster)?;
        let strategy = flags.strategy_for(model)?;
        let settings = model.settings(settings::split(&flags.set)?)?;
        let reads_once = train == "-" || test.as_deref() == Some("-");
        let is_open = workers > 1 && flags.leaves_sharing_open() && !reads_once;
        let alone = is_open.then(|| Box::new(TrainFlags { workers: Some(1), ..flags.clone() }));
        let lanes = lanes_for(&strategy, workers, flags.lanes)?;
        let seed = flags.seed.unwrap_or(1);
        let read = flags.reading(model, &settings, model.default_blocks(lanes, &strategy))?;
        let run = Run {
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
            stop: flags.stop(model.epochs)?,
            patience: flags.patience.as_deref().map(str::parse).transpose()?,
            keep: flags.keep.as_deref().map(str::parse).transpose()?,
            clocks_per_epoch: flags.clocks_per_epoch,
            eval_every: flags.eval_every.unwrap_or(default_eval_every(&strategy)),
            strategy,
            seed,
            checkpoint: flags.checkpoints()?,
            slow: flags.slow.iter().map(|text| text.parse::<Slow>()).collect::<Result<_>>()?,
            compute_ns: positive("--compute-ns", flags.compute_ns)?.unwrap_or(1000.0),
            stall_timeout: positive("--stall-timeout", flags.stall_timeout)?
                .unwrap_or(comm::comm::DEFAULT_STALL_TIMEOUT.as_secs_f64()),
            out: flags.out.clone(),
            spare: None,
            resume: flags.resume,
            log_order: flags.log_order.clone(),
            replay: flags.replay.clone(),
            transfer: flags.transfer.as_deref().map_or(Ok(Transfer::default()), str::parse)?,
            bandwidth: flags.bandwidth.as_deref().map(parse_bandwidth).transpose()?,
            rehost: auto("--rehost", flags.rehost.as_deref())?,
            memory: flags.memory.as_deref().map(|text| parse_bytes("--memory", text)).transpose()?,
        };
        run.check_strategy().and_then(|()| model.check_transfer(&run))?;
        run.check_validation()?;
        let isa = flags.isa.clone();
        Ok(Checked { run, place, details: flags.details(seed)?, isa, events: false, alone })
    }

    /// How data are read that are cut into so many blocks by default.
    fn reading(&self, model: &Model, settings: &Value, blocks: usize) -> Result<ReadOptions> {
        let read = ReadOptions { blocks, ..ReadOptions::default() };
        let mut read = model.reading(settings, self.over(read)?)?;
        if let Some(then) = self.out.as_deref().filter(|_| self.resume).and_then(earlier) {
            // What it has learned is counted from there.
            read.from_origins = then.read.from_origins;
        }
        Ok(ReadOptions { kind: Some(model.data), ..read })
    }

    /// When a run ends that has so many epochs by default.
    fn stop(&self, epochs: usize) -> Result<Stop> {
        Ok(Stop {
            epochs: self.epochs.unwrap_or(epochs),
            until: self.until.as_deref().map(str::parse::<Until>).transpose()?,
            seconds: positive("--seconds", self.seconds)?,
        })
    }

    fn checkpoints(&self) -> Result<CheckpointPolicy> {
        let seconds = match self.checkpoint_seconds {
            Some(0.0) => None,
            None => self.out.as_ref().map(|_| CHECKPOINT_SECONDS),
            given => positive("--checkpoint-seconds", given)?,
        };
        Ok(CheckpointPolicy { epochs: self.checkpoint_epochs.unwrap_or(0), seconds })
    }

    /// What the cluster needs to know beside the run.
    fn details(self, seed: u64) -> Result<Details> {
        let is_elastic = auto("--elastic", self.elastic.as_deref())?;
        let name = self.out.as_ref().map_or("run".into(), |out| out.display().to_string());
        let coordinator = self.coordinator.map(|text| Coordinator::parse(&text, &name));
        Ok(Details {
            network: self.net,
            stragglers: self.stragglers,
            rank: self.rank,
            token: token(self.token, self.token_file.as_deref())?,
            insecure: self.insecure,
            patience: self.stall_timeout,
            coordinator: coordinator.transpose()?,
            least: self.min_workers.map(|workers| workers + self.servers.unwrap_or(0)),
            lost_after: positive("--lost-after", self.lost_after)?,
            seed,
            takes_in: is_elastic && self.out.is_some() && self.log_order.is_none(),
            is_elastic,
        })
    }

    /// These, with what a run file and an earlier run say where they say nothing.
    pub(crate) fn merged(self) -> Result<TrainFlags> {
        let flags = match self.model.as_deref().filter(|model| model.ends_with(".toml")) {
            Some(path) => {
                settings::read::<TrainFlags>(path)?.beneath(&TrainFlags { model: None, ..self.clone() })
            }
            None => self,
        };
        let flags = flags.with_earlier();
        // `dunlin run -n` says so to all that it starts.
        let cluster = flags.cluster.or_else(|| std::env::var("DUNLIN_CLUSTER").ok());
        let flags = TrainFlags { cluster, ..flags };
        if let (true, None, Some(out)) = (flags.resume, &flags.model, &flags.out) {
            let text = format!(
                "--resume: there is no run in {} to go on with; without --resume one begins",
                out.display()
            );
            return Err(Error::Usage(text));
        }
        Ok(flags)
    }

    /// How many workers there are at `place`, which `cluster` names.
    fn workers_at(&self, place: &Place, cluster: &str) -> Result<usize> {
        let servers = self.servers.unwrap_or(0);
        let workers = match (place.workers(servers)?, self.workers) {
            (Some(implied), Some(given)) if implied != given => {
                return Err(Error::Usage(format!(
                    "--workers {given}, but --cluster {cluster} has {implied}"
                )));
            }
            (None, None) if matches!(place, Place::Join(_)) => {
                let text = "say for how many workers, --workers N; with --min-workers M it begins with fewer";
                return Err(Error::Usage(format!("--cluster {cluster}: {text}")));
            }
            (implied, given) => implied.or(given).unwrap_or(1),
        };
        if let Some(least) = self.min_workers.filter(|least| !(1..=workers).contains(least)) {
            return Err(Error::Usage(format!(
                "--min-workers {least}: from 1 to the {workers} that there can be"
            )));
        }
        let ranks = workers.saturating_add(servers);
        if let Some(rank) = self.rank.filter(|rank| *rank >= ranks) {
            return Err(Error::Usage(format!("--rank {rank}: {cluster} has {ranks} ranks, counted from 0")));
        }
        Ok(workers)
    }

    /// What to train on and to test on: readers take several files as one text with line ends between.
    fn files(&self, place: &Place, cluster: &str) -> Result<(String, Option<String>)> {
        let train = self.train.join("\n");
        let test = (!self.test.is_empty()).then(|| self.test.join("\n"));
        if (train == "-" || test.as_deref() == Some("-")) && !matches!(place, Place::Threads | Place::Sim(_))
        {
            let text = format!("- (standard input) can be read by one process, not by --cluster {cluster}");
            return Err(Error::Usage(text));
        }
        Ok((train, test))
    }

    /// The strategy that is asked for, or the best of `model` that goes with the other flags.
    fn strategy_for(&self, model: &Model) -> Result<StrategySpec> {
        // What only a parameter server has asks for one.
        let served = self.servers.is_some()
            || self.transfer.is_some()
            || self.bandwidth.is_some()
            || self.clocks_per_epoch.is_some();
        let fits = |kind: &&StrategyKind| !served || **kind != StrategyKind::Rotation;
        let first = model.strategies.iter().find(fits).or(model.strategies.first());
        let has_auto = model.strategies.contains(&StrategyKind::Replicas);
        let strategy: StrategySpec = match &self.strategy {
            // Their own first one is the fastest that is as careful.
            Some(strategy) if strategy == "auto" && !has_auto => {
                first.map_or("bsp", |kind| kind.word()).parse()?
            }
            Some(strategy) => strategy.parse()?,
            None => first.map_or("bsp", |kind| kind.word()).parse()?,
        };
        model.check_strategy(strategy.kind())?;
        if let Some(servers) = self.servers.filter(|_| !strategy.has_servers()) {
            return Err(Error::Usage(format!(
                "--servers {servers} with --strategy {strategy}: there is nothing to serve; servers need bsp, ssp, essp or asp"
            )));
        }
        Ok(strategy)
    }
}

/// Where the ranks live if nobody says; tasks of a launcher, which train for themselves then, are told once how they train together.
fn on_threads() -> String {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        if let Ok(Some(Started { by, rank: 0, ranks: 2.., .. })) = environment::started() {
            note(&format!(
                "dunlin: {by} has started several of these, and each trains for itself; --cluster env makes them one run"
            ));
        }
    });
    "threads".into()
}

/// The word that processes of a run share: said, in a file, or in a variable that a launcher passes on.
fn token(word: Option<String>, file: Option<&Path>) -> Result<Option<String>> {
    let Some(file) = file else { return Ok(word.or_else(|| std::env::var("DUNLIN_TOKEN").ok())) };
    let wrong = |what: String| Error::Usage(format!("--token-file {}: {what}", file.display()));
    if word.is_some() {
        return Err(wrong("--token is given too; one of them is enough".into()));
    }
    let text = std::fs::read_to_string(file).map_err(|error| wrong(format!("cannot read it: {error}")))?;
    match text.trim() {
        "" => Err(wrong("it is empty; a word that all processes of the run share is wanted".into())),
        word => Ok(Some(word.into())),
    }
}

/// True unless it is off.
fn auto(flag: &str, word: Option<&str>) -> Result<bool> {
    match word {
        None | Some("auto") => Ok(true),
        Some("off") => Ok(false),
        Some(word) => Err(Error::Usage(format!("{flag} {word}: there is auto and off"))),
    }
}

fn positive(flag: &str, value: Option<f64>) -> Result<Option<f64>> {
    match value {
        Some(given) if !(given > 0.0 && given < 1e9) => {
            Err(Error::Usage(format!("{flag} {given}: a number above 0 and below 1e9")))
        }
        value => Ok(value),
    }
}
