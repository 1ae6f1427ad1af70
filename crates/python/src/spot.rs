//! Bindings for `dunlin.spot`, which trains a model written in Python with the pipeline-parallel engine in
//! `dunlin_pipeline`.

mod buffers;
mod tensors;

use crate::errors::to_py_err;
use crate::watchdog::StallTimer;
use buffers::{Chunks, into_array};
use dunlin::Error;
use dunlin::comm::{self, Buffer, Hosts};
use dunlin_pipeline::ledger::Event;
use dunlin_pipeline::profile::{LayerProfile, ModelProfile};
use dunlin_pipeline::{
    ControlRequest, DataPlane, DataPlaneLink, LeaderConfig, LeaderCopy, Machine, MicroBatch, Planner, Review,
    RunHooks, SerializedLayer, StageGradients, StageOutput, StallReporter, Tensor, TensorModel, TiedCopies,
    TrainingSpec,
};
use numpy::{PyArray1, PyReadonlyArray1};
use pyo3::exceptions::{PySystemExit, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyCFunction;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tensors::{PyDataPlane, PyDataPlaneLink, PyTensor};

/// How long a worker waits for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(600);

/// A Python object with the methods of [`TensorModel`], which take arrays in place of buffers and `Vector`
/// objects in place of tensors.
struct PyModel {
    object: Py<PyAny>,
    /// The `Watchdog` that is armed during every call.
    watchdog: Py<PyAny>,
    /// The exception that the object raised in the current attempt at a step, if any.
    exception: Option<PyErr>,
}

type Bytes<'py> = PyReadonlyArray1<'py, u8>;

fn to_buffer(array: &Bytes) -> PyResult<Buffer> {
    Ok(Buffer::from(array.as_slice()?))
}

impl PyModel {
    /// Calls `work` with the object. If an exception ends the run, it is raised again afterward.
    fn with_object<T>(
        &mut self,
        work: impl for<'py> FnOnce(Python<'py>, &Bound<'py, PyAny>) -> PyResult<T>,
    ) -> comm::Result<T> {
        Python::attach(|py| {
            let outcome = self.watchdog.call_method0(py, "arm").and_then(|_| work(py, self.object.bind(py)));
            let disarmed = self.watchdog.call_method0(py, "disarm");
            outcome.and_then(|value| disarmed.map(|_| value)).map_err(|error| {
                let text = error.to_string();
                self.exception = Some(error);
                comm::Error::Failed { status: 1, text }
            })
        })
    }

    /// Prints the traceback of an exception that does not end this process, and forgets the exception.
    fn print_exception(&mut self) {
        if let Some(exception) = self.exception.take() {
            Python::attach(|py| exception.display(py));
        }
    }

    fn run_backward(
        &mut self,
        pass: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<&dyn Tensor>,
        sum: Option<&dyn Tensor>,
        is_temporary: bool,
    ) -> comm::Result<StageGradients> {
        self.with_object(|_, object| {
            let [gradient, sum] = [gradient, sum].map(|tensor| tensor.map(PyTensor::object).transpose());
            let micro_batch = (pass.step, pass.lane, pass.share);
            let arguments = (micro_batch, layers.start, layers.end, gradient?, sum?, is_temporary);
            let (parameters, input): (_, Option<_>) =
                object.call_method1("backward", arguments)?.extract()?;
            Ok((PyTensor::boxed(parameters)?, input.map(PyTensor::boxed).transpose()?))
        })
    }

    /// Calls a method that loads a layer.
    fn load_layer(&mut self, method: &str, layer: u32, state: Arc<Buffer>) -> comm::Result<()> {
        self.with_object(|py, object| {
            let state = into_array(py, Arc::unwrap_or_clone(state))?;
            object.call_method1(method, (layer, state)).map(|_| ())
        })
    }

    /// Calls a method that inspects `bytes` and returns a description of a problem, or `None`.
    fn find_problem(&mut self, method: &str, bytes: &[u8]) -> comm::Result<Option<String>> {
        self.with_object(|py, object| {
            object.call_method1(method, (PyArray1::from_slice(py, bytes),))?.extract()
        })
    }
}

impl TensorModel for PyModel {
    fn decode_tensor(&mut self, buffer: Arc<Buffer>) -> comm::Result<Box<dyn Tensor>> {
        self.with_object(|py, object| {
            let array = into_array(py, Arc::unwrap_or_clone(buffer))?;
            PyTensor::boxed(object.call_method1("decode_tensor", (array,))?)
        })
    }

    fn open_data_plane(&mut self, link: DataPlaneLink) -> comm::Result<Option<Box<dyn DataPlane>>> {
        self.with_object(|_, object| {
            let data_plane = object.call_method1("open_data_plane", (PyDataPlaneLink(link),))?;
            Ok((!data_plane.is_none()).then(|| Box::new(PyDataPlane(data_plane.unbind())) as _))
        })
    }

    fn forward(
        &mut self,
        pass: &MicroBatch,
        layers: Range<u32>,
        input: Option<Box<dyn Tensor>>,
        recompute: bool,
    ) -> comm::Result<StageOutput> {
        self.with_object(|py, object| {
            let samples = PyArray1::from_slice(py, &pass.samples);
            let micro_batch = (pass.step, pass.lane, samples, pass.share);
            let input = input.as_deref().map(PyTensor::object).transpose()?;
            let result =
                object.call_method1("forward", (micro_batch, layers.start, layers.end, input, recompute))?;
            match result.extract::<f64>() {
                Ok(loss) => Ok(StageOutput::Loss(loss)),
                Err(_) => PyTensor::boxed(result).map(StageOutput::Activations),
            }
        })
    }

    fn backward(
        &mut self,
        pass: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<&dyn Tensor>,
    ) -> comm::Result<StageGradients> {
        self.run_backward(pass, layers, gradient, None, false)
    }

    fn backward_into(
        &mut self,
        pass: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<&dyn Tensor>,
        sum: Box<dyn Tensor>,
    ) -> comm::Result<StageGradients> {
        self.run_backward(pass, layers, gradient, Some(&*sum), false)
    }

    fn backward_temporary(
        &mut self,
        pass: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<&dyn Tensor>,
        sum: Option<Box<dyn Tensor>>,
    ) -> comm::Result<StageGradients> {
        self.run_backward(pass, layers, gradient, sum.as_deref(), true)
    }

    fn backward_input(
        &mut self,
        pass: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<&dyn Tensor>,
    ) -> comm::Result<Option<Box<dyn Tensor>>> {
        self.with_object(|_, object| {
            let arguments =
                (pass.lane, layers.start, layers.end, gradient.map(PyTensor::object).transpose()?);
            let input: Option<_> = object.call_method1("backward_input", arguments)?.extract()?;
            input.map(PyTensor::boxed).transpose()
        })
    }

    fn settle(&mut self, step: u64, gradient: &dyn Tensor) -> comm::Result<Buffer> {
        self.with_object(|_, object| {
            let result = object.call_method1("prepare_update", (step, PyTensor::object(gradient)?))?;
            to_buffer(&result.extract::<Bytes>()?)
        })
    }

    fn apply(
        &mut self,
        step: u64,
        layers: Range<u32>,
        gradient: Box<dyn Tensor>,
        shared_update: &Buffer,
    ) -> comm::Result<()> {
        self.with_object(|py, object| {
            let (gradient, shared_update) =
                (PyTensor::object(&*gradient)?, PyArray1::from_slice(py, shared_update.bytes()));
            object
                .call_method1("apply", (step, layers.start, layers.end, gradient, shared_update))
                .map(|_| ())
        })
    }

    fn state(&mut self, layer: u32) -> comm::Result<Buffer> {
        let state = self.open_state(layer)?;
        state.read(0..state.size())
    }

    fn open_state(&mut self, layer: u32) -> comm::Result<Box<dyn SerializedLayer>> {
        self.with_object(|_, object| {
            Ok(Box::new(Chunks::new(object.call_method1("serialize", (layer,))?.extract()?)) as _)
        })
    }

    fn restore(&mut self, layer: u32, state: Arc<Buffer>) -> comm::Result<()> {
        self.load_layer("restore", layer, state)
    }

    fn keep(&mut self, layers: Range<u32>) {
        // Ignore an exception, because this method cannot return an error. The same problem raises another
        // one when the layers are next used.
        let _ = self.with_object(|_, object| {
            object.call_method1("retain_layers", (layers.start, layers.end)).map(|_| ())
        });
    }

    fn begin_step(&mut self, correction: &Buffer) -> comm::Result<()> {
        self.print_exception(); // The step is being retried.
        self.with_object(|py, object| {
            object.call_method1("begin_step", (PyArray1::from_slice(py, correction.bytes()),)).map(|_| ())
        })
    }

    fn lane_report(&mut self) -> comm::Result<Buffer> {
        self.with_object(|_, object| to_buffer(&object.call_method0("lane_report")?.extract::<Bytes>()?))
    }

    fn review(&mut self, reports: &[&[u8]]) -> comm::Result<Review> {
        self.with_object(|py, object| {
            let reports: Vec<_> = reports.iter().map(|report| PyArray1::from_slice(py, report)).collect();
            let result = object.call_method1("review", (reports,))?;
            match result.extract::<Bytes>() {
                Ok(correction) => Ok(Review::Repeat(to_buffer(&correction)?)),
                Err(_) => Ok(Review::Accept(result.extract()?)),
            }
        })
    }

    fn fingerprint(&mut self) -> comm::Result<Buffer> {
        self.with_object(|_, object| to_buffer(&object.call_method0("fingerprint")?.extract::<Bytes>()?))
    }

    fn stage_memory_mib(&mut self) -> comm::Result<Option<u64>> {
        self.with_object(|_, object| object.getattr("stage_memory_mib")?.extract())
    }

    fn compare_fingerprint(&mut self, fingerprint: &[u8]) -> comm::Result<Option<String>> {
        self.find_problem("compare_fingerprint", fingerprint)
    }

    fn compare_stored_fingerprint(&mut self, fingerprint: &[u8]) -> comm::Result<Option<String>> {
        self.find_problem("compare_stored_fingerprint", fingerprint)
    }

    fn checksum(&mut self, layers: Range<u32>) -> comm::Result<Buffer> {
        self.with_object(|_, object| {
            to_buffer(&object.call_method1("checksum", (layers.start, layers.end))?.extract::<Bytes>()?)
        })
    }

    fn compare_checksum(&mut self, checksum: &[u8]) -> comm::Result<Option<String>> {
        self.find_problem("compare_checksum", checksum)
    }

    fn find_damage(&mut self, state: &[u8]) -> comm::Result<Option<String>> {
        self.find_problem("find_damage", state)
    }

    fn tied_parameters(&mut self, layers: Range<u32>) -> comm::Result<Vec<TiedCopies>> {
        let ties: Vec<Vec<(u32, usize, usize)>> = self.with_object(|_, object| {
            object.call_method1("tied_parameters", (layers.start, layers.end))?.extract()
        })?;
        let to_copy = |(layer, start, end)| (layer, start..end);
        Ok(ties.into_iter().map(|copies| copies.into_iter().map(to_copy).collect()).collect())
    }

    fn tied_weights(&mut self, parameter: usize) -> comm::Result<Box<dyn Tensor>> {
        self.with_object(|_, object| PyTensor::boxed(object.call_method1("tied_weights", (parameter,))?))
    }

    fn set_borrowed_weights(
        &mut self,
        parameter: usize,
        weights: Option<Box<dyn Tensor>>,
    ) -> comm::Result<()> {
        self.with_object(|_, object| {
            let weights = weights.as_deref().map(PyTensor::object).transpose()?;
            object.call_method1("set_borrowed_weights", (parameter, weights)).map(|_| ())
        })
    }

    fn summarize(&mut self, step: u64, layers: Range<u32>, gradient: &dyn Tensor) -> comm::Result<Buffer> {
        self.with_object(|_, object| {
            let arguments = (step, layers.start, layers.end, PyTensor::object(gradient)?);
            to_buffer(&object.call_method1("summarize", arguments)?.extract::<Bytes>()?)
        })
    }

    fn settle_summaries(&mut self, step: u64, summaries: &[&[u8]]) -> comm::Result<Buffer> {
        self.with_object(|py, object| {
            let summaries: Vec<_> =
                summaries.iter().map(|summary| PyArray1::from_slice(py, summary)).collect();
            to_buffer(
                &object
                    .call_method1("prepare_update_from_summaries", (step, summaries))?
                    .extract::<Bytes>()?,
            )
        })
    }

    fn restore_weights(&mut self, layer: u32, state: Arc<Buffer>) -> comm::Result<()> {
        self.load_layer("restore_weights", layer, state)
    }

    fn restore_temporary_weights(&mut self, layer: u32, state: Arc<Buffer>) -> comm::Result<()> {
        self.load_layer("restore_temporary_weights", layer, state)
    }

    fn evaluation_interval(&mut self) -> comm::Result<Option<NonZeroU64>> {
        self.with_object(|_, object| object.call_method0("evaluation_interval")?.extract())
    }

    fn after_step(&mut self, steps: u64, loss: f64, has_weights: bool) -> comm::Result<()> {
        self.with_object(|_, object| {
            object.call_method1("after_step", (steps, loss, has_weights)).map(|_| ())
        })
    }

    fn has_postponed_checks(&mut self, steps: u64) -> comm::Result<bool> {
        self.with_object(|_, object| object.call_method1("has_postponed_checks", (steps,))?.extract())
    }

    fn run_postponed_checks(&mut self, steps: u64) -> comm::Result<()> {
        self.with_object(|_, object| object.call_method1("run_postponed_checks", (steps,)).map(|_| ()))
    }
}

/// The Python hooks object, which receives events as JSON, and the `StallMonitor`.
struct PyHooks {
    hooks: Py<PyAny>,
    monitor: Py<PyAny>,
}

impl RunHooks for PyHooks {
    fn tell(&mut self, event: &Event) {
        let text = event.to_json().to_string();
        call_or_report(|py| self.hooks.call_method1(py, "on_event", (text,)));
    }

    fn wish(&mut self) -> comm::Result<Option<ControlRequest>> {
        let request = Python::attach(|py| {
            py.check_signals()?;
            self.hooks.bind(py).call_method0("next_request")?.extract::<Option<(String, Option<f64>)>>()
        });
        let request = request.map_err(|error| comm::Error::Failed { status: 3, text: error.to_string() })?;
        Ok(request.map(|(action, seconds_left)| match action.as_str() {
            "leave" => ControlRequest::Leave(seconds_left),
            "stay" => ControlRequest::Stay,
            _ => ControlRequest::Stop,
        }))
    }

    fn on_admitted(&mut self, reporter: StallReporter) {
        call_or_report(|py| report_stalls_to(self.monitor.bind(py), reporter));
    }

    fn on_training_end(&mut self) {
        call_or_report(|py| self.hooks.call_method0(py, "on_training_end"));
    }
}

/// Calls Python from a hook that cannot fail. An exception goes to `sys.unraisablehook`.
fn call_or_report<T>(call: impl FnOnce(Python) -> PyResult<T>) {
    Python::attach(|py| {
        if let Err(error) = call(py) {
            error.write_unraisable(py, None);
        }
    });
}

/// Connects a `StallMonitor` and its native timer to the leader.
fn report_stalls_to(monitor: &Bound<PyAny>, reporter: StallReporter) -> PyResult<()> {
    let timeout: f64 = monitor.getattr("timeout")?.extract()?;
    let notify = move |stall: Option<(f64, String)>| match stall {
        Some((seconds, stack)) => reporter.report_stall(seconds, timeout, stack),
        None => reporter.report_progress(),
    };
    let timer = monitor.getattr("watchdog")?.getattr("timer")?;
    timer.cast::<StallTimer>()?.get().set_reporter(Box::new(notify.clone()));
    let notify_leader = PyCFunction::new_closure(monitor.py(), None, None, move |arguments, _| {
        arguments.extract().map(|(stall,)| notify(stall))
    });
    monitor.setattr("notify_leader", notify_leader?)
}

/// Runs `work` without the GIL. An exception from the model takes precedence over the error that it caused.
fn run_without_gil<T: Send>(
    py: Python,
    (model, hooks, monitor): (Py<PyAny>, Py<PyAny>, Py<PyAny>),
    work: impl FnOnce(&mut PyModel, &mut PyHooks) -> comm::Result<T> + Send,
) -> PyResult<T> {
    let watchdog = monitor.getattr(py, "watchdog")?;
    watchdog.call_method0(py, "disarm")?;
    let mut model = PyModel { object: model, watchdog, exception: None };
    let mut hooks = PyHooks { hooks, monitor };
    let outcome = py.detach(|| work(&mut model, &mut hooks));
    outcome.map_err(|error| match model.exception.take() {
        Some(exception) => exception,
        // This exit code tells `dunlin spot run` that a new leader can resume from the checkpoint.
        None if error.status() == comm::RankFailure::GONE => {
            hooks.tell(&Event::Remark { text: error.to_string() });
            PySystemExit::new_err(comm::RankFailure::GONE)
        }
        None => to_py_err(Error::from(error)),
    })
}

/// The rendezvous address, the token, and whether connections to other hosts may be unencrypted.
type Rendezvous = (String, String, bool);

fn to_hosts((address, token, insecure): Rendezvous) -> Hosts {
    Hosts {
        token,
        insecure,
        patience: LEADER_TIMEOUT,
        ..Hosts::dynamic(address, comm::rendezvous::MAX_RANKS)
    }
}

/// A layer's name, forward and backward milliseconds per micro-batch, activation MiB, parameter count and
/// state bytes.
type ProfileFields = (String, f64, f64, f64, f64, f64);

/// Runs the leader, in a single process if `rendezvous` is `None`.
///
/// `terms` holds the deadline and price options as JSON.
///
/// Returns the completed steps, or `None` if another leader finished the run.
#[pyfunction]
#[expect(clippy::too_many_arguments, reason = "Python passes them as keyword arguments")]
#[pyo3(signature = (model, hooks, monitor, *, rendezvous, host, workers, samples, batch, lanes, steps, seed, dataset_digest, layers, update_ms, hidden, memory_gib, counts_gradients, name, stages, interval, save_every, out, terms, leader_copy, was_finished))]
pub(crate) fn run_spot_leader(
    py: Python,
    model: Py<PyAny>,
    hooks: Py<PyAny>,
    monitor: Py<PyAny>,
    rendezvous: Option<Rendezvous>,
    host: String,
    workers: usize,
    samples: u32,
    batch: u32,
    lanes: u32,
    steps: u64,
    seed: Option<u64>,
    dataset_digest: u64,
    layers: Vec<ProfileFields>,
    update_ms: Vec<f64>,
    hidden: u32,
    memory_gib: f64,
    counts_gradients: bool,
    name: String,
    stages: Option<u32>,
    interval: f64,
    save_every: f64,
    out: Option<PathBuf>,
    terms: &str,
    leader_copy: bool,
    was_finished: bool,
) -> PyResult<Option<u64>> {
    if samples == 0 || batch == 0 || lanes == 0 || layers.is_empty() {
        return Err(PyValueError::new_err("samples, batch, lanes and layers must each be at least 1"));
    }
    if !(0.0..).contains(&save_every) {
        return Err(PyValueError::new_err(format!("save_every={save_every}: expected at least 0 seconds")));
    }
    let spot_options = serde_json::from_str(terms)
        .map_err(|error| PyValueError::new_err(format!("DUNLIN_SPOT_TERMS: {error}")))?;
    let spec = TrainingSpec {
        samples,
        batch,
        lanes,
        steps,
        seed,
        layers: layers.len() as u32,
        data: dataset_digest,
    };
    let to_profile = |(name, forward_ms, backward_ms, activation_mib, parameters, bytes)| LayerProfile {
        name,
        forward_ms,
        backward_ms,
        activation_mib,
        parameters,
        bytes,
    };
    let profile = ModelProfile {
        name,
        batch: batch.min(samples),
        lanes: spec.lane_count(0),
        hidden,
        memory_gib,
        interval_s: interval,
        stages,
        layers: layers.into_iter().map(to_profile).collect(),
    };
    let setup = LeaderConfig {
        hosts: rendezvous.map(to_hosts),
        host,
        wanted: workers,
        course: spec,
        out,
        save_every,
        terms: spot_options,
    };
    let is_elected = setup.terms.name.is_some();
    let copy = if leader_copy { LeaderCopy::Keep } else { LeaderCopy::Omit };
    let sparse_bytes = model.call_method0(py, "sparse_gradient_bytes")?.extract(py)?;
    let borrowed_bytes = model.call_method0(py, "borrowed_weight_bytes")?.extract(py)?;
    let outcome = run_without_gil(py, (model, hooks, monitor), move |model, hooks| {
        let planner = Planner::new(profile)?
            .with_sparse_gradients(sparse_bytes)
            .with_borrowed_weights(borrowed_bytes)
            .with_update_times(update_ms);
        let planner = if counts_gradients { planner.with_gradient_memory()? } else { planner };
        match dunlin_pipeline::run_tensor_leader(&setup, planner, model, hooks, copy, was_finished) {
            Err(error) if error.status() == comm::RankFailure::DEPOSED => {
                hooks.tell(&Event::Remark { text: format!("stepping down: {error}") });
                Ok(None)
            }
            outcome => outcome.map(Some),
        }
    })?;
    // After the exit code of a failed process, the launcher follows the election.
    let deposed = || PySystemExit::new_err(if is_elected { comm::RankFailure::GONE } else { 2 });
    outcome.ok_or_else(deposed)
}

/// Returns the number of steps in an epoch of `samples` samples.
#[pyfunction]
pub(crate) fn steps_per_epoch(samples: u32, batch: u32) -> u64 {
    dunlin_pipeline::steps_per_epoch(samples, batch)
}

/// Returns the bytes of memory that this process may use, if known.
#[pyfunction]
pub(crate) fn memory_limit() -> Option<u64> {
    dunlin_os::memory::physical_limit()
}

/// Returns the hash of a contiguous array. It is several times as fast as those of Python's standard library.
#[pyfunction]
pub(crate) fn hash_bytes(data: PyReadonlyArray1<u8>) -> PyResult<u64> {
    Ok(dunlin_params::blocks::checksum(data.as_slice()?))
}

/// Returns the squared norm of a contiguous array in double precision, which PyTorch computes only from a copy.
#[pyfunction]
pub(crate) fn squared_norm(values: PyReadonlyArray1<f32>) -> PyResult<f64> {
    Ok(dunlin_math::reduce::add_squares([0.0; 8], values.as_slice()?).iter().sum())
}

/// Runs a worker for the leader at `rendezvous` or `hooks.find_leader()`, until the run ends or the worker
/// has drained. Returns the exit code.
#[pyfunction]
pub(crate) fn run_spot_worker(
    py: Python,
    model: Py<PyAny>,
    hooks: Py<PyAny>,
    monitor: Py<PyAny>,
    rendezvous: Rendezvous,
    machine: (String, Option<String>, bool),
    dataset_digest: u64,
) -> PyResult<u8> {
    let (host, zone, is_on_demand) = machine;
    let machine = Machine { host, zone, stays: is_on_demand };
    let leader_hooks = hooks.clone_ref(py);
    let find_leader = move |_: &str| {
        Python::attach(|py| leader_hooks.bind(py).call_method0("find_leader").ok()?.extract().ok())
    };
    let hosts = Hosts { chair: Some(Arc::new(find_leader)), ..to_hosts(rendezvous) };
    run_without_gil(py, (model, hooks, monitor), move |model, hooks| {
        match dunlin_pipeline::run_tensor_worker(&hosts, (machine, dataset_digest), model, hooks) {
            // If the leader rejects this worker, only log the reason. It is not an error in the script, so a
            // traceback would not help.
            Err(comm::Error::Failed { status: 2, text }) => {
                hooks.tell(&Event::Remark { text });
                Ok(2)
            }
            outcome => outcome.inspect(|_| model.print_exception()),
        }
    })
}
