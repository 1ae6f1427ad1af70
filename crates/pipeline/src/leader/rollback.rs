//! Checkpoints and rollbacks of a leader that keeps no copy of the model.
//!
//! The replicas of a stage then back each other up. If the last one fails, all workers return to the latest
//! checkpoint, which they download. If that fails, the leader's node serves it.
//!
//! A checkpoint is taken between two steps. Each worker uploads its own layers, and training waits only until they have
//! copied them. The leader commits the checkpoint when all uploads have ended. After a failed upload, or if a worker does
//! not share the run's directory, the leader's node fetches and writes the layers while training waits.

use super::{FULL_REPLICA, Leader, Phase};
use crate::ledger::Event;
use crate::protocol::PipelineMessage;
use dunlin_comm::{Buffer, Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;

/// The minimum time between two periodic checkpoints, as a multiple of the time for which the first one paused training.
const MIN_INTERVAL_FACTOR: f64 = 9.0;

/// The latest checkpoint, and when to take the next one.
pub(super) struct Checkpoints {
    steps: u64,
    global_values: Arc<Buffer>,
    interval_s: f64,
    due_at: f64,
    /// The number of steps at whose multiples training waits for a checkpoint.
    required_interval: Option<NonZeroU64>,
    /// The step count of the last checkpoint that could not be written.
    failed_steps: Option<u64>,
    is_in_bucket: bool,
    /// Whether the workers write the next checkpoint. After a failure, they try again only in a bucket.
    uses_uploads: bool,
    in_progress: Option<Save>,
}

/// Whether training may continue while the workers upload a checkpoint.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum SaveMode {
    Background,
    Blocking,
}

/// A checkpoint that has not been committed yet.
struct Save {
    /// The view in which it began, which identifies it in messages.
    view: u64,
    steps: u64,
    global_values: Arc<Buffer>,
    mode: SaveMode,
    started_at: f64,
    /// When training continued without waiting for it, if it has.
    resumed_at: Option<f64>,
    /// The workers that have not copied their layers yet.
    copying: BTreeSet<u64>,
    /// The layers of each worker that has not finished its upload.
    uploading: BTreeMap<u64, Vec<u32>>,
    checksums: Vec<(u32, u64)>,
}

impl Leader {
    /// Makes this leader rely on checkpoints instead of a copy of the model. The latest one has this step count
    /// and these global values, and the next one is due `interval_s` seconds after `now`.
    pub(crate) fn rely_on_checkpoints(
        &mut self,
        (steps, global_values): (u64, Arc<Buffer>),
        interval_s: f64,
        is_in_bucket: bool,
        now: f64,
    ) {
        self.checkpoints = Some(Checkpoints {
            steps,
            global_values,
            interval_s,
            due_at: now + interval_s,
            required_interval: None,
            failed_steps: None,
            is_in_bucket,
            uses_uploads: true,
            in_progress: None,
        });
    }

    /// Makes a leader that relies on checkpoints also take one at every multiple of `interval` steps.
    pub(crate) fn require_checkpoints(&mut self, interval: Option<NonZeroU64>) {
        self.checkpoints.iter_mut().for_each(|latest| latest.required_interval = interval);
    }

    pub(super) fn has_copy(&self) -> bool {
        self.checkpoints.is_none()
    }

    /// Returns whether the leader's node serves the layers of the committed steps from a checkpoint.
    pub(super) fn is_saved(&self) -> bool {
        self.checkpoints.as_ref().is_some_and(|latest| latest.steps == self.steps)
    }

    fn has_lost_layers(&self) -> bool {
        let is_held = |layer: u32| self.members.values().any(|member| member.layers.contains(&layer));
        !self.is_saved() && !(0..self.spec.layers).all(is_held)
    }

    /// Returns whether a periodic checkpoint is due at `time`.
    pub(super) fn is_save_due(&self, time: f64) -> bool {
        let is_due = |latest: &Checkpoints| time >= latest.due_at && latest.failed_steps != Some(self.steps);
        self.checkpoints.as_ref().is_some_and(is_due) && !self.is_saved() && !self.has_lost_layers()
    }

    /// Returns whether the committed steps must be saved before the next one starts.
    pub(super) fn is_save_required(&self) -> bool {
        let interval = self.checkpoints.as_ref().and_then(|latest| latest.required_interval);
        interval.is_some_and(|interval| self.steps % interval == 0) && self.is_save_due(f64::INFINITY)
    }

    /// Returns whether a checkpoint is in progress and none of its uploading workers has failed.
    pub(super) fn is_uploading(&self) -> bool {
        let save = self.checkpoints.as_ref().and_then(|latest| latest.in_progress.as_ref());
        save.is_some_and(|save| save.uploading.keys().all(|id| self.members.get(*id).is_some()))
    }

    /// Abandons a checkpoint for which training is waiting, because a new layout makes the workers drop its requests.
    pub(super) fn abandon_interrupted_save(&mut self) {
        if let Some(latest) = &mut self.checkpoints {
            latest.in_progress.take_if(|save| save.resumed_at.is_none());
        }
    }

    /// Returns the checkpoint in progress, if it began in `view`.
    fn save_of(&mut self, view: u64) -> Option<&mut Save> {
        self.checkpoints.as_mut()?.in_progress.as_mut().filter(|save| save.view == view)
    }

    /// Returns to the latest checkpoint if no worker holds some layer.
    pub(super) fn roll_back_if_needed(&mut self) {
        let Some(latest) = self.checkpoints.as_ref().filter(|_| self.has_lost_layers()) else { return };
        (self.prior_steps, self.steps) = (self.steps, latest.steps);
        self.global_values = latest.global_values.clone();
        self.checkpoints
            .iter_mut()
            .for_each(|latest| (latest.in_progress, latest.failed_steps) = (None, None));
        self.history.truncate(self.steps);
        self.members.values_mut().for_each(|member| member.layers.clear());
        self.report_lost_steps();
    }

    /// If the run should end, starts the final checkpoint, or ends the run once that exists. Returns whether it
    /// did either.
    pub(super) fn save_and_end_if_due(&mut self, now: f64) -> Result<bool> {
        if self.has_copy() || self.end_reason().is_none() {
            return Ok(false);
        }
        self.roll_back_if_needed();
        match self.end_reason() {
            None => return Ok(false), // The last steps must be repeated.
            Some(reason) if self.is_saved() => self.end(reason),
            Some(_) => self.start_save(SaveMode::Blocking, now)?,
        }
        Ok(true)
    }

    /// Starts a checkpoint, which replaces one in progress. Workers keep their roles, unless their migration was aborted.
    pub(super) fn start_save(&mut self, mode: SaveMode, now: f64) -> Result<()> {
        let mut roles = BTreeMap::new();
        for (id, member) in self.members.iter() {
            let role = member
                .role
                .iter()
                .find(|role| role.layers.clone().all(|layer| member.layers.contains(&layer)));
            roles.extend(role.map(|role| (id, role.clone())));
        }
        let mut sources = self.sources([(FULL_REPLICA, 0..self.spec.layers)])?;
        let mut uploads: BTreeMap<String, Vec<u32>> = BTreeMap::new();
        if self.checkpoints.as_ref().is_some_and(|latest| latest.uses_uploads) {
            for (layer, worker) in sources.remove(&FULL_REPLICA).unwrap_or_default() {
                uploads.entry(worker).or_default().push(layer);
            }
        }
        self.phase = Phase::Saving;
        self.announce_layout(roles, sources);
        let uploading: BTreeMap<u64, Vec<u32>> = uploads
            .iter()
            .filter_map(|(name, layers)| Some((self.worker_id(name)?, layers.clone())))
            .collect();
        let save = Save {
            view: self.view(),
            steps: self.steps,
            global_values: self.global_values.clone(),
            mode,
            started_at: now,
            resumed_at: None,
            copying: uploading.keys().copied().collect(),
            uploading,
            checksums: Vec::new(),
        };
        if !uploads.is_empty() {
            let header =
                PipelineMessage::StageUploads { view: save.view, sources: uploads.into_iter().collect() };
            self.send(FULL_REPLICA, header, &Arc::default());
        }
        if let Some(latest) = &mut self.checkpoints {
            latest.in_progress = Some(save);
        }
        Ok(())
    }

    /// Records that worker `id` has copied its layers, and continues training once all have.
    pub(super) fn record_upload_start(&mut self, id: u64, view: u64, now: f64) -> Result<()> {
        let Some(save) = self.save_of(view) else { return Ok(()) };
        if save.copying.remove(&id) && save.copying.is_empty() && save.mode == SaveMode::Background {
            save.resumed_at = Some(now);
            return self.proceed(now);
        }
        Ok(())
    }

    /// Records the result of the upload of worker `id`, and commits the checkpoint once all have succeeded.
    pub(super) fn record_upload(
        &mut self,
        id: u64,
        view: u64,
        checksums: std::result::Result<Vec<u64>, String>,
        now: f64,
    ) -> Result<()> {
        let Some(save) = self.save_of(view) else { return Ok(()) };
        let Some(layers) = save.uploading.remove(&id) else { return Ok(()) };
        let error = match checksums {
            Ok(checksums) if checksums.len() == layers.len() => {
                save.checksums.extend(layers.into_iter().zip(checksums));
                if save.uploading.is_empty() {
                    let header = PipelineMessage::CommitUploads { view, checksums: save.checksums.clone() };
                    let global_values = save.global_values.clone();
                    self.send(FULL_REPLICA, header, &global_values);
                }
                return Ok(());
            }
            Ok(_) => "its report is malformed".into(),
            Err(error) => error,
        };
        let is_waiting = save.resumed_at.is_none();
        self.record_storage_failure(id, "save", &error);
        if let Some(latest) = &mut self.checkpoints {
            (latest.in_progress, latest.uses_uploads) = (None, false);
        }
        if is_waiting { self.proceed(now) } else { Ok(()) }
    }

    /// Records that worker `id` has failed at an `action` on a checkpoint. A directory need not be shared, so a failure
    /// there is no warning, and is logged once.
    pub(super) fn record_storage_failure(&mut self, id: u64, action: &str, error: &str) {
        let worker = format!("a worker on {}", self.host_of(id));
        let text = match &mut self.checkpoints {
            Some(latest) if latest.is_in_bucket => {
                format!("failed to {action} a checkpoint, will retry through the leader: {worker}: {error}")
            }
            Some(latest) if latest.uses_uploads => {
                latest.uses_uploads = false;
                format!(
                    "training will pause for checkpoints, because {worker} could not {action} one itself: {error}"
                )
            }
            _ => return,
        };
        self.events.push(Event::Remark { text });
    }

    /// Records the result of the checkpoint that began in `view`, and continues the run if it is waiting for that.
    ///
    /// # Errors
    /// Returns an error if the final checkpoint has failed, because it is the only way to get the model.
    pub(super) fn finish_save(&mut self, view: u64, error: Option<String>, now: f64) -> Result<()> {
        let is_ending = self.end_reason().is_some();
        let Some(latest) = &mut self.checkpoints else { return Ok(()) };
        let Some(save) = latest.in_progress.take_if(|save| save.view == view) else { return Ok(()) };
        let (is_waiting, resumed_at) = (save.resumed_at.is_none(), save.resumed_at.unwrap_or(now));
        latest.due_at =
            resumed_at + latest.interval_s.max(MIN_INTERVAL_FACTOR * (resumed_at - save.started_at));
        latest.uses_uploads = latest.is_in_bucket || (latest.uses_uploads && error.is_none());
        match error {
            None => {
                (latest.steps, latest.global_values) = (save.steps, save.global_values);
                self.events.push(Event::Saved { step: save.steps, seconds: now - save.started_at });
            }
            Some(error) if is_ending && is_waiting => {
                let text = format!(
                    "failed to save the final checkpoint: {error}; rerun the command to resume after step {}",
                    latest.steps
                );
                return Err(Error::Failed { status: 1, text });
            }
            Some(error) => {
                latest.failed_steps = Some(save.steps);
                self.events.push(Event::Remark {
                    text: format!("failed to save a checkpoint, will retry: {error}"),
                });
            }
        }
        if is_waiting { self.proceed(now) } else { Ok(()) }
    }
}
