//! The event loop of a worker process.

use super::{ControlRequest, IDLE_TIMEOUT, RunHooks, StallReporter, send_all};
use crate::background::StorageTask;
use crate::checkpoint::{LayerFile, start_upload};
use crate::data_plane::{DataPlane, DataPlaneLink, TransferEvent};
use crate::ledger::Event;
use crate::model::LayeredModel;
use crate::protocol::{Envelope, Machine, PipelineMessage, StepTag};
use crate::serialized_layer::SerializedLayer;
use crate::tensor_model::{HostModel, TensorModel};
use crate::worker::{Body, DownloadRequest, StopReason, Transfer, Worker};
use dunlin_comm::rendezvous::hosts::is_loopback_literal;
use dunlin_comm::session::{Interruption, Session, Workload};
use dunlin_comm::time::{Clock, sleep};
use dunlin_comm::{Endpoint, EndpointEvent, Error, Hosts, RankFailure, Result};
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// How long a draining worker waits for a leader before it exits.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a worker waits before it reconnects to a failed leader.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// How often a worker checks whether its downloads have ended.
const DOWNLOAD_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long a worker waits for a leader before it logs a message.
const LOG_AFTER: Duration = Duration::from_secs(20);

/// Runs a worker in the cluster `hosts` until the run ends or the worker may exit. `data` is the fingerprint
/// of its dataset ([`crate::TrainingSpec::data`]).
///
/// Returns the exit status for this process, which is nonzero if another process failed and reported the
/// error.
///
/// # Blocking
/// If the leader fails, waits for a new one for up to [`Hosts::patience`], using [`Hosts::chair`] to discover
/// it if set.
///
/// # Errors
/// Returns an error if this worker fails, is rejected or finds no leader.
pub fn run_worker(
    hosts: &Hosts,
    (machine, data): (Machine, u64),
    model: &mut dyn LayeredModel,
    hooks: &mut dyn RunHooks,
) -> Result<u8> {
    run_tensor_worker(hosts, (machine, data), &mut HostModel(model), hooks)
}

/// Like [`run_worker`], for a [`TensorModel`].
///
/// # Errors
/// Returns the errors of [`run_worker`].
pub fn run_tensor_worker(
    hosts: &Hosts,
    (machine, data): (Machine, u64),
    model: &mut dyn TensorModel,
    hooks: &mut dyn RunHooks,
) -> Result<u8> {
    let endpoint = Arc::new(hosts.endpoint(false)?);
    let names = (endpoint.name().into(), hosts.addresses[0].clone());
    let mut worker = Worker::new(names, machine, 0..0, (0, Arc::default()));
    worker.fingerprint = model.fingerprint()?;
    worker.memory_mib = model.stage_memory_mib()?;
    let mut driver = WorkerDriver {
        endpoint,
        worker,
        data,
        has_logged: false,
        generation: None,
        data_plane: None,
        upload: None,
        downloads: Vec::new(),
        leader: LeaderStatus::Disconnected(Clock::start(), String::new()),
        model,
        hooks,
    };
    Session::new(Hosts { goes_on: true, ..hosts.clone() }).run(&mut driver)?;
    send_all(Some(&driver.endpoint), &mut driver.worker.outbox);
    match driver.worker.stop_reason {
        Some(StopReason::Rejected(reason)) => {
            Err(Error::Failed { status: 2, text: format!("the leader rejected this worker: {reason}") })
        }
        Some(StopReason::Failed(status)) => Ok(status),
        Some(StopReason::Finished) => {
            driver.hooks.on_training_end();
            Ok(0)
        }
        Some(StopReason::Left) | None => Ok(0),
    }
}

/// A worker and its endpoint.
struct WorkerDriver<'a> {
    endpoint: Arc<Endpoint>,
    model: &'a mut dyn TensorModel,
    hooks: &'a mut dyn RunHooks,
    worker: Worker,
    data: u64,
    leader: LeaderStatus,
    /// Whether the worker has logged that it is waiting for a leader.
    has_logged: bool,
    /// The generation for which the model was last asked for a data plane.
    generation: Option<StepTag>,
    data_plane: Option<(Box<dyn DataPlane>, mpsc::Receiver<TransferEvent>)>,
    /// The checkpoint upload in progress, and the view in which it began.
    upload: Option<(u64, StorageTask<Vec<u64>>)>,
    downloads: Vec<(DownloadRequest, StorageTask<LayerFile>)>,
}

enum LeaderStatus {
    /// Connected to the leader with this name.
    Connected(String),
    /// Disconnected. Holds a clock that started at the disconnect, and the last error.
    Disconnected(Clock, String),
}

/// Pipelines keep their connections when the layout changes, so only a failure of the leader interrupts a worker.
impl Workload<Hosts> for WorkerDriver<'_> {
    type Output = ();

    fn resume(&mut self, hosts: &Hosts) -> Result<()> {
        self.upload = None; // The next leader cannot commit it.
        self.downloads.clear();
        self.worker.join();
        while self.worker.stop_reason.is_none() && self.should_continue(hosts)? {
            self.poll_once()?;
        }
        Ok(())
    }

    fn suspend(&mut self, interruption: &Interruption) -> bool {
        let Interruption::LeaderFailed(failure) = interruption else { return false };
        let last_error = format!("; last error: {}", failure.cause);
        match &mut self.leader {
            LeaderStatus::Connected(_) => {
                self.leader = LeaderStatus::Disconnected(Clock::start(), last_error)
            }
            LeaderStatus::Disconnected(_, stored_error) => *stored_error = last_error,
        }
        sleep(RECONNECT_DELAY);
        // Drop the queued events. They belong to an obsolete layout, or report the same failure for the
        // connection in the other direction.
        while self.endpoint.next(Duration::ZERO).is_some() {}
        self.endpoint.forget(&self.worker.leader);
        true
    }
}

impl WorkerDriver<'_> {
    /// Searches for a leader if there is none, and handles control requests. Returns false if the process
    /// should exit.
    fn should_continue(&mut self, hosts: &Hosts) -> Result<bool> {
        let WorkerDriver { endpoint, worker, hooks, .. } = self;
        if let LeaderStatus::Disconnected(clock, last_error) = &self.leader {
            let disconnected_for = Duration::from_secs_f64(clock.now().seconds());
            if disconnected_for > DRAIN_TIMEOUT && worker.is_draining() {
                return Ok(false); // Without a leader, nothing can move this worker's layers elsewhere.
            }
            let listen_address = endpoint.name().split('/').next().unwrap_or_default();
            if disconnected_for > LOG_AFTER && !std::mem::replace(&mut self.has_logged, true) {
                // A leader on this host refuses connections until it has checked the model, which is no failure.
                let last_error = if is_loopback_literal(&worker.leader) { "" } else { last_error };
                let text = format!(
                    "waiting up to {} s for the leader at {}{last_error}",
                    hosts.patience.as_secs(),
                    worker.leader
                );
                hooks.tell(&Event::Remark { text });
            }
            if disconnected_for > hosts.patience {
                let (address, seconds) = (&worker.leader, hosts.patience.as_secs());
                let text = format!(
                    "no leader at {address} admitted this worker within {seconds} s; the worker listens \
                     at {listen_address}{last_error}"
                );
                return Err(Error::Failed { status: RankFailure::GONE, text });
            }
            if let Some(next) = hosts
                .chair
                .as_ref()
                .and_then(|resolve_leader| resolve_leader(listen_address))
                .filter(|next| *next != worker.leader)
            {
                endpoint.forget(&std::mem::replace(&mut worker.leader, next));
                worker.outbox.clear();
                worker.join();
            }
        }
        match hooks.wish()? {
            Some(ControlRequest::Stop) => return Ok(false),
            // A worker without a role holds no state that others need, so it can exit without draining.
            Some(ControlRequest::Leave(_))
                if !worker.has_role() && matches!(self.leader, LeaderStatus::Disconnected(..)) =>
            {
                return Ok(false);
            }
            Some(ControlRequest::Leave(notice_s)) => worker.drain(notice_s),
            Some(ControlRequest::Stay) => worker.cancel_drain(),
            None => {}
        }
        Ok(true)
    }

    /// Handles one message or, if there is none, runs one forward or backward pass. Messages come first
    /// because they may cancel work or unblock other workers.
    fn poll_once(&mut self) -> Result<()> {
        self.poll_downloads()?;
        self.poll_upload().and_then(|()| self.flush()).inspect_err(|error| self.fail(error))?;
        if let Some(event) = self.data_plane.as_ref().and_then(|(_, events)| events.try_recv().ok()) {
            return self.handle_transfer(event);
        }
        let event = self.endpoint.next(Duration::ZERO);
        if event.is_none() && self.compute(|worker, model| worker.run_next_pass(model))? {
            return Ok(());
        }
        let timeout = if self.downloads.is_empty() { IDLE_TIMEOUT } else { DOWNLOAD_POLL_INTERVAL };
        match event.or_else(|| self.endpoint.next(timeout)) {
            None => {}
            Some(EndpointEvent::Message { from, message, .. }) => {
                let header = message.head::<PipelineMessage>()?;
                let offered_data = match &header {
                    PipelineMessage::Welcome { spec, .. } => Some(spec.data),
                    PipelineMessage::DataPlaneSignal { generation } => {
                        return self.handle_signal(&from, *generation, message.body.bytes());
                    }
                    _ => None,
                };
                self.compute(|worker, model| worker.handle(model, &from, header, message.body))?;
                if let Some(data) = offered_data.filter(|_| self.worker.admitted_by.as_ref() == Some(&from)) {
                    if data != self.data {
                        let text = "this worker's dataset differs from the leader's; use a fixed seed when \
                         splitting or shuffling";
                        return Err(Error::Failed { status: 2, text: text.into() });
                    }
                    (self.leader, self.has_logged) = (LeaderStatus::Connected(from), false);
                    let (endpoint, leader) = (Arc::downgrade(&self.endpoint), self.worker.leader.clone());
                    self.hooks.on_admitted(StallReporter { endpoint, leader });
                }
            }
            Some(EndpointEvent::Gone { who: peer, why }) => self.handle_disconnect(peer, why)?,
        }
        Ok(())
    }

    /// Starts the requested downloads, cancels those of an earlier layout, and loads the layers that have arrived.
    fn poll_downloads(&mut self) -> Result<()> {
        for request in self.worker.download_requests.drain(..) {
            let download = request.stored.clone().start_download();
            self.downloads.push((request, download));
        }
        for (request, mut download) in std::mem::take(&mut self.downloads) {
            match download.poll() {
                Some(file) => {
                    let state = file.and_then(|file| file.read(0..file.size()));
                    self.compute(|worker, model| worker.finish_download(model, &request, state))?;
                }
                None if self.worker.awaits_download(&request) => self.downloads.push((request, download)),
                None => {}
            }
        }
        Ok(())
    }

    /// Starts a requested checkpoint upload, which replaces any other, and reports one that has ended.
    fn poll_upload(&mut self) -> Result<()> {
        if let Some(request) = self.worker.upload_request.take() {
            self.upload = None;
            self.upload =
                Some((request.view, start_upload(self.model, &request.layers, request.destination)?));
            self.worker.report_upload_start(request.view);
        }
        if let Some((view, upload)) = &mut self.upload
            && let Some(checksums) = upload.poll()
        {
            self.worker.report_upload(*view, checksums.map_err(|error| error.to_string()));
            self.upload = None;
        }
        Ok(())
    }

    /// Replaces the data plane if the layout has changed, and sends the worker's messages and tensors.
    fn flush(&mut self) -> Result<()> {
        if self.generation != self.worker.generation {
            (self.generation, self.data_plane) = (self.worker.generation, None);
            if let Some(generation) = self.generation {
                let (events, receiver) = mpsc::channel();
                let (name, endpoint) = (self.endpoint.name().into(), Arc::downgrade(&self.endpoint));
                let link = DataPlaneLink { name, generation, endpoint, events };
                self.data_plane = self.model.open_data_plane(link)?.map(|data_plane| (data_plane, receiver));
            }
            self.worker.has_data_plane = self.data_plane.is_some();
        }
        send_all(Some(&self.endpoint), &mut self.worker.outbox);
        let Some((data_plane, _)) = &mut self.data_plane else { return Ok(()) };
        self.worker.transfers.drain(..).try_for_each(|Transfer { to, header, tensor }| {
            let header = postcard::to_vec(&header)
                .map_err(|error| Error::Body(format!("encoding a message: {error}")))?;
            data_plane.send(&to, &header, &*tensor)
        })
    }

    /// Passes a signal to the data plane, unless it is obsolete. It cannot be early, because a step starts only after
    /// all its workers have entered the layout.
    fn handle_signal(&mut self, from: &str, generation: StepTag, signal: &[u8]) -> Result<()> {
        match &mut self.data_plane {
            Some((data_plane, _)) if self.generation == Some(generation) => {
                data_plane.handle_signal(from, signal).inspect_err(|error| self.fail(error))
            }
            _ => Ok(()),
        }
    }

    fn handle_transfer(&mut self, event: TransferEvent) -> Result<()> {
        match event {
            TransferEvent::Received { from, header, tensor } => match postcard::from_bytes(&header) {
                Ok(header) => {
                    self.compute(|worker, model| worker.handle(model, &from, header, Body::Tensor(tensor)))?
                }
                Err(error) => {
                    self.worker.report_failed_transfer(from, format!("malformed message: {error:?}"))
                }
            },
            TransferEvent::Failed { peer, cause } => self.worker.report_failed_transfer(peer, cause),
        }
        Ok(())
    }

    /// Runs and times `work`. An error ends the entire run.
    fn compute<T>(&mut self, work: impl FnOnce(&mut Worker, &mut dyn TensorModel) -> Result<T>) -> Result<T> {
        let clock = Clock::start();
        let outcome = work(&mut self.worker, self.model).inspect_err(|error| self.fail(error));
        self.worker.busy_seconds += clock.now().seconds();
        outcome
    }

    /// Handles a broken connection. Returns [`Error::Lost`] if `peer` is the leader.
    fn handle_disconnect(&mut self, peer: String, cause: String) -> Result<()> {
        if peer == self.worker.leader
            || matches!(&self.leader, LeaderStatus::Connected(name) if peer == *name)
        {
            return Err(Error::Lost(RankFailure {
                rank: 0,
                cause,
                held: String::new(),
                status: RankFailure::GONE,
            }));
        }
        self.worker.report_unreachable(peer, cause); // The leader decides how to recover.
        Ok(())
    }

    /// Reports an error that ends the entire run.
    fn fail(&self, error: &Error) {
        let header = PipelineMessage::Failed { text: error.to_string(), status: error.status() };
        send_all(
            Some(&self.endpoint),
            &mut vec![Envelope { to: self.worker.leader.clone(), header, body: Arc::default() }],
        );
    }
}
