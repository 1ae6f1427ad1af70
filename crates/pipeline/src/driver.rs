//! The event loops that connect the state machines [`LeaderNode`] and [`Worker`] to sockets, clocks and
//! files.

mod observer;
mod recorder;
mod stall;
mod takeover;
mod worker;

use crate::checkpoint::{self, CheckpointWriter, LayerStore, Progress, RunLayerStore};
use crate::leader::Leader;
use crate::leader_node::LeaderNode;
use crate::ledger::Event;
use crate::model::{LayeredModel, TrainingSpec};
use crate::options::{SpotOptions, deadline_summary};
use crate::planner::Planner;
use crate::protocol::{CHANNEL, Envelope, Machine, PipelineMessage};
use crate::tensor_model::{HostModel, TensorModel};
use crate::worker::Worker;
use dunlin_comm::time::Clock;
use dunlin_comm::{Buffer, Endpoint, EndpointEvent, Error, Hosts, Message, RankFailure, Result};
use observer::StepObserver;
use recorder::Recorder;
pub use stall::StallReporter;
use std::path::PathBuf;
use std::time::Duration;
pub use worker::{run_tensor_worker, run_worker};

/// How long an idle process waits for a message.
const IDLE_TIMEOUT: Duration = Duration::from_millis(50);

/// A request from the user or the system to a running process.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ControlRequest {
    /// End the run. A worker exits immediately instead.
    Stop,
    /// Drain and exit. Holds the seconds until preemption, if known.
    #[doc(alias = "Drain")]
    Leave(Option<f64>),
    /// Cancel a drain.
    #[doc(alias = "CancelDrain")]
    Stay,
}

/// Callbacks through which a running process reports events and receives control requests.
pub trait RunHooks {
    /// Receives an event of the run.
    #[doc(alias = "on_event")]
    fn tell(&mut self, event: &Event);

    /// Returns the pending control request, if any.
    ///
    /// # Errors
    /// Returns an error to end the run.
    #[doc(alias = "poll_request")]
    fn wish(&mut self) -> Result<Option<ControlRequest>>;

    /// Receives the handle through which a watchdog notifies the leader that has just admitted this worker.
    fn on_admitted(&mut self, _reporter: StallReporter) {}

    /// Runs on the leader before it dismisses its workers, and on each worker that it has dismissed.
    fn on_training_end(&mut self) {}
}

/// The leader's configuration.
#[derive(Clone, Debug)]
pub struct LeaderConfig {
    /// The cluster to lead, or `None` to train in this process alone.
    pub hosts: Option<Hosts>,
    /// The name of this host, as its workers report it.
    pub host: String,
    /// Number of workers that the leader expects at the start. It waits a few seconds for them before
    /// training with fewer.
    #[doc(alias = "expected_workers")]
    pub wanted: usize,
    /// The training settings.
    #[doc(alias = "spec")]
    pub course: TrainingSpec,
    /// The run directory, which holds the ledger, the profile and checkpoints. It may be the URL of an
    /// object store.
    #[doc(alias = "run_dir")]
    pub out: Option<PathBuf>,
    /// Seconds between checkpoints.
    pub save_every: f64,
    /// The deadline and prices.
    #[doc(alias = "options")]
    pub terms: SpotOptions,
}

/// Leads a run until it ends, resuming from the run directory if it has a checkpoint. `model` holds the
/// trained parameters afterwards.
///
/// Returns the number of committed steps, or `None` if another leader finished the run while this one was
/// starting.
///
/// # Errors
/// Returns an error if this process or a worker fails, if another process is the leader, or if the directory
/// holds a different run. Returns a [deposed](dunlin_comm::Error::deposed) error if another leader takes over the directory.
pub fn run_leader(
    config: &LeaderConfig,
    planner: Planner,
    model: &mut dyn LayeredModel,
    hooks: &mut dyn RunHooks,
) -> Result<Option<u64>> {
    run_tensor_leader(config, planner, &mut HostModel(model), hooks, LeaderCopy::Keep, false)
}

/// Whether the leader trains a copy of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaderCopy {
    /// It receives every gradient, and can replace any stage.
    Keep,
    /// It releases its layers during training. If the last replica of a stage fails, the run returns to the latest
    /// checkpoint. The model must implement [`TensorModel::summarize`] and [`TensorModel::settle_summaries`], and
    /// holds the trained parameters only if this leader has ended the run.
    Omit,
}

/// Like [`run_leader`], for a [`TensorModel`].
///
/// `was_finished` means that this process replaces a leader that failed after it had finished the run. It then loads
/// the result instead of returning `None`.
///
/// # Errors
/// Returns the errors of [`run_leader`]. With [`LeaderCopy::Omit`], `config` must have hosts and a run directory.
pub fn run_tensor_leader(
    config: &LeaderConfig,
    planner: Planner,
    model: &mut dyn TensorModel,
    hooks: &mut dyn RunHooks,
    copy: LeaderCopy,
    was_finished: bool,
) -> Result<Option<u64>> {
    let has_copy = copy == LeaderCopy::Keep;
    if !has_copy && (config.hosts.is_none() || config.out.is_none()) {
        let text = "a leader without a copy of the model needs workers and a run directory".into();
        return Err(Error::Failed { status: 2, text });
    }
    let spec = &config.course;
    let (mut recorder, lines) = Recorder::open(config, &planner)?;
    if recorder.is_finished && !was_finished {
        return Ok(None);
    }
    let (progress, damaged_checkpoints) = match &recorder.directory {
        Some(directory) => checkpoint::restore(&directory.writer, spec, model, has_copy)?,
        None => Default::default(),
    };
    let is_new = progress.is_none();
    let progress = progress.unwrap_or_default();
    let endpoint = config.hosts.as_ref().map(|hosts| hosts.endpoint(true)).transpose()?;
    let name = endpoint.as_ref().map_or("alone".into(), |endpoint| endpoint.name().to_string());
    let clock = Clock::start();
    let now = || clock.now().seconds();
    let model_profile = planner.model_profile().clone();
    let mut policy =
        Box::new(config.terms.background_planner(planner, &config.host, config.out.as_deref(), &lines)?);
    if !has_copy {
        policy.expect_rollbacks(config.save_every);
    }
    drop(lines); // Free the memory, since the ledger has a line for every step.
    let expected_workers = endpoint.as_ref().map(|_| config.wanted);
    let term = recorder.directory.as_ref().map(|directory| directory.term).unwrap_or_default();
    let mut leader =
        Leader::new((spec.clone(), recorder.run, term), policy, expected_workers, recorder.prior, now());
    leader.rebalance_stages(model_profile.clone());
    recorder.write(
        hooks,
        Event::Begun {
            version: env!("CARGO_PKG_VERSION").into(),
            samples: spec.samples,
            batch: spec.batch,
            lanes: spec.lanes,
            steps: spec.steps,
            seed: spec.seed,
            layers: spec.layers,
            step: progress.0,
            run: recorder.run,
        },
    )?;
    for damage in damaged_checkpoints {
        let text = format!("skipped damaged checkpoint {damage}; resuming after step {}", progress.0);
        recorder.write(hooks, Event::Remark { text })?;
    }
    if let Some(directory) = &recorder.directory
        && let Some(text) = directory.replace_fingerprint(model, !is_new)?
    {
        recorder.write(hooks, Event::Remark { text })?;
    }
    let machine = Machine { host: config.host.clone(), ..Machine::default() };
    let mut full_replica =
        Worker::new((name.clone(), name.clone()), machine, 0..spec.layers, progress.clone());
    let evaluation_interval = if has_copy { None } else { model.evaluation_interval()? };
    let mut observer = StepObserver::new(evaluation_interval, (spec.layers, spec.steps), &model_profile);
    let mut writer = None;
    if let Some(directory) = &recorder.directory {
        let (run, ledger) = (directory.writer.clone(), directory.ledger.file().clone());
        if has_copy {
            writer = Some(CheckpointWriter::new(run, ledger, config.save_every, now()));
        } else {
            let is_in_bucket = run.store().local_dir().is_none();
            let mut store = RunLayerStore::new(run, ledger, spec.clone());
            if is_new {
                (0..spec.layers).try_for_each(|layer| store.write(0, layer, &model.state(layer)?))?;
                store.commit(&[], &Buffer::new())?;
            }
            model.keep(0..0);
            leader.rely_on_checkpoints(progress, config.save_every, is_in_bucket, now());
            leader.require_checkpoints(evaluation_interval);
            full_replica.store = Some(Box::new(store));
        }
    }
    let mut node = LeaderNode::new(name, leader, full_replica, model, now())?;
    // Workers exit on these messages. Until the final checkpoint exists, a new leader needs their state.
    let mut dismissals = Vec::new();
    let mut train = || -> Result<u64> {
        loop {
            let poll_result = poll_once(&mut node, endpoint.as_ref(), model, hooks, &now);
            if let (Some(times), Some(directory)) =
                (node.leader.busy_times.take_if_due(), &mut recorder.directory)
            {
                directory.ledger.busy_times = Some(times);
            }
            // Record a commit in the ledger before any worker learns of it.
            let events = std::mem::take(&mut node.leader.events);
            events.iter().try_for_each(|event| recorder.write(hooks, event.clone())).and(poll_result)?;
            let is_dismissal =
                |envelope: &mut Envelope| matches!(envelope.header, PipelineMessage::Finished { .. });
            dismissals.extend(node.outbox.extract_if(.., is_dismissal));
            send_all(endpoint.as_ref(), &mut node.outbox);
            if let Some(store) = &mut node.full_replica.store {
                let has_ended = node.leader.is_finished();
                events
                    .iter()
                    .try_for_each(|event| observer.observe(event, has_ended, model, &mut **store))?;
            }
            if node.is_finished() {
                return Ok(node.leader.steps());
            }
            if let Some(writer) = &mut writer {
                let saved_event = checkpoint_if_due(&node, writer, spec, model, now())?;
                saved_event.into_iter().try_for_each(|event| recorder.write(hooks, event))?;
            }
        }
    };
    let outcome = train();
    let announce_failure = |leader: &mut Leader, error: &Error| {
        // The workers of a deposed leader wait for its successor, if they can find it through an election.
        let deposed_status = if config.terms.name.is_some() { RankFailure::GONE } else { 2 };
        leader.outbox.clear(); // It may announce a commit that was not recorded.
        leader.fail(&error.to_string(), if error.is_deposed() { deposed_status } else { error.status() });
        send_all(endpoint.as_ref(), &mut leader.outbox);
    };
    if let Err(error) = &outcome {
        announce_failure(&mut node.leader, error);
        for event in std::mem::take(&mut node.leader.events) {
            let _ = recorder.write(hooks, event); // Writing the ledger may be what failed.
        }
    }
    let saved = writer.as_mut().map_or(Ok(()), |writer| {
        // Ignore an error of the pending write, because the final checkpoint supersedes it.
        let _ = writer.take_result(true);
        let progress = node.full_replica.full_model_progress(spec.layers);
        let is_worth_saving =
            |(steps, _): &Progress| outcome.is_ok() || (node.leader.has_given_up() && *steps > 0);
        if let Some(progress) = progress.filter(is_worth_saving) {
            writer.save(spec, progress, model, now())?;
        }
        // A failure is not fatal, because the caller still has the trained model.
        let saved_event = checkpoint_event(writer.take_result(true), "")?;
        saved_event.into_iter().try_for_each(|event| recorder.write(hooks, event))
    });
    match &saved {
        _ if outcome.is_err() || dismissals.is_empty() => {}
        Err(error) if error.is_deposed() => announce_failure(&mut node.leader, error),
        _ => {
            hooks.on_training_end();
            send_all(endpoint.as_ref(), &mut dismissals);
        }
    }
    let wrapped_up = saved.and_then(|()| {
        if let (Some(store), &Ok(steps)) = (&mut node.full_replica.store, &outcome)
            && !node.leader.has_resigned()
        {
            observer.load_weights(steps, model, &mut **store)?;
        }
        if let Some(deadline) =
            recorder.deadline.filter(|_| outcome.is_ok() && node.leader.steps() >= spec.steps)
        {
            recorder.write(hooks, deadline_summary(deadline))?;
        }
        recorder.finish(hooks)
    });
    outcome.and_then(|steps| wrapped_up.map(|()| Some(steps)))
}

/// Runs one iteration of the leader's loop: control requests, timers, one forward or backward pass, and
/// incoming messages.
fn poll_once(
    node: &mut LeaderNode,
    endpoint: Option<&Endpoint>,
    model: &mut dyn TensorModel,
    hooks: &mut dyn RunHooks,
    now: &dyn Fn() -> f64,
) -> Result<()> {
    match hooks.wish()? {
        Some(ControlRequest::Stop) => node.leader.stop(),
        Some(ControlRequest::Leave(_)) => node.leader.resign(),
        Some(ControlRequest::Stay) | None => {}
    }
    let mut timeout = if node.poll(model, now())? { Duration::ZERO } else { IDLE_TIMEOUT };
    let Some(endpoint) = endpoint else { return Ok(()) };
    // Workers may be waiting for the outbox, so send it before blocking on the next message.
    if !node.outbox.is_empty() || !node.leader.events.is_empty() {
        return Ok(());
    }
    while let Some(event) = endpoint.next(timeout) {
        timeout = Duration::ZERO;
        match event {
            EndpointEvent::Gone { who, why } => node.handle_failure(model, &who, &why, now())?,
            EndpointEvent::Message { from, message, .. } => match message.head::<PipelineMessage>() {
                Ok(header) => node.handle(model, (&from, header, message.body), now())?,
                Err(error) => node.handle_failure(model, &from, &error.to_string(), now())?,
            },
        }
        if !node.outbox.is_empty() {
            break;
        }
    }
    Ok(())
}

/// Starts a checkpoint if one is due, and returns the event for a finished one. A failed write is retried
/// later.
fn checkpoint_if_due(
    node: &LeaderNode,
    writer: &mut CheckpointWriter,
    spec: &TrainingSpec,
    model: &mut dyn TensorModel,
    now: f64,
) -> Result<Option<Event>> {
    let completed_write = checkpoint_event(writer.take_result(false), ", will retry")?;
    if writer.is_due(now)
        && let Some(progress) = node.full_replica.full_model_progress(spec.layers)
        && writer.is_unsaved(progress.0)
    {
        writer.save(spec, progress, model, now)?;
    }
    Ok(completed_write)
}

/// Returns the event for the result of a checkpoint write. The Python package matches on the start of the
/// text for a failure.
///
/// # Errors
/// Returns an error if this leader has been deposed.
fn checkpoint_event(result: Result<Option<(u64, f64)>>, remedy: &str) -> Result<Option<Event>> {
    match result {
        Ok(completed_write) => Ok(completed_write.map(|(step, seconds)| Event::Saved { step, seconds })),
        Err(error) if error.is_deposed() => Err(error),
        Err(error) => {
            Ok(Some(Event::Remark { text: format!("failed to save a checkpoint{remedy}: {error}") }))
        }
    }
}

fn send_all(endpoint: Option<&Endpoint>, outbox: &mut Vec<Envelope>) {
    for Envelope { to, header, body } in outbox.drain(..) {
        if let Some(endpoint) = endpoint {
            endpoint.send(&to, CHANNEL, &Message::shared(&header, body));
        }
    }
}
