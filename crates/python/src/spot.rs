//! Bindings for `dunlin.spot`: runs a model written in Python on `dunlin_pipeline`.

use crate::errors::raise;
use dunlin::Error;
use dunlin::comm::{self, Buffer, Hosts};
use dunlin_pipeline::ledger::Event;
use dunlin_pipeline::profile::{LayerProfile, ModelProfile};
use dunlin_pipeline::{
    ControlRequest, ForwardOutput, Gradient, LayeredModel, Machine, Pass, Planner, Review, RunHooks, Setup,
    TrainingSpec,
};
use numpy::{PyArray1, PyReadonlyArray1};
use pyo3::exceptions::{PySystemExit, PyValueError};
use pyo3::prelude::*;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How long a worker waits for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(600);

/// A Python object with the methods of [`LayeredModel`], which take arrays in place of buffers, and the run's hooks.
struct Python {
    object: Py<PyAny>,
    watch: Py<PyAny>,
    /// The exception that the object raised, if any.
    raised: Option<PyErr>,
}

type Bytes<'py> = PyReadonlyArray1<'py, u8>;
type Numbers<'py> = PyReadonlyArray1<'py, f32>;

fn array<'py>(py: pyo3::Python<'py>, buffer: Option<&Arc<Buffer>>) -> Option<Bound<'py, PyArray1<u8>>> {
    buffer.map(|buffer| PyArray1::from_slice(py, buffer.bytes()))
}

fn buffer(array: &Bytes) -> PyResult<Buffer> {
    Ok(Buffer::from(array.as_slice()?))
}

impl Python {
    /// Calls `work` with the object. An exception ends the run and is raised again afterward.
    fn with<T>(
        &mut self,
        work: impl for<'py> FnOnce(pyo3::Python<'py>, &Bound<'py, PyAny>) -> PyResult<T>,
    ) -> comm::Result<T> {
        pyo3::Python::attach(|py| {
            work(py, self.object.bind(py)).map_err(|error| {
                let text = error.to_string();
                self.raised = Some(error);
                comm::Error::Failed { status: 1, text }
            })
        })
    }

    /// Calls a method that inspects `bytes` and returns a description of a problem, or `None`.
    fn inspect(&mut self, method: &str, bytes: &[u8]) -> comm::Result<Option<String>> {
        self.with(|py, object| object.call_method1(method, (PyArray1::from_slice(py, bytes),))?.extract())
    }
}

impl LayeredModel for Python {
    fn forward(
        &mut self,
        pass: &Pass,
        layers: Range<u32>,
        input: Option<Arc<Buffer>>,
        lean: bool,
    ) -> comm::Result<ForwardOutput> {
        self.with(|py, object| {
            let samples = PyArray1::from_slice(py, &pass.samples);
            let place = (pass.step, pass.lane, samples, pass.share);
            let out = object.call_method1(
                "forward",
                (place, layers.start, layers.end, array(py, input.as_ref()), lean),
            )?;
            match out.extract::<f64>() {
                Ok(loss) => Ok(ForwardOutput::Loss(loss)),
                Err(_) => Ok(ForwardOutput::On(buffer(&out.extract::<Bytes>()?)?)),
            }
        })
    }

    fn backward(
        &mut self,
        pass: &Pass,
        layers: Range<u32>,
        gradient: Option<Arc<Buffer>>,
        own: &mut Gradient,
    ) -> comm::Result<Option<Buffer>> {
        self.with(|py, object| {
            let place = (pass.step, pass.lane, pass.share);
            let taken = array(py, gradient.as_ref());
            let out = object.call_method1("backward", (place, layers.start, layers.end, taken))?;
            let (back, pieces): (Option<Bytes>, Vec<Numbers>) = out.extract()?;
            for piece in pieces {
                own.put(piece.as_slice()?);
            }
            back.map(|back| buffer(&back)).transpose()
        })
    }

    fn settle(&mut self, step: u64, gradient: &[f32]) -> comm::Result<Buffer> {
        self.with(|py, object| {
            let out = object.call_method1("settle", (step, PyArray1::from_slice(py, gradient)))?;
            buffer(&out.extract::<Bytes>()?)
        })
    }

    fn apply(
        &mut self,
        step: u64,
        layers: Range<u32>,
        gradient: &[f32],
        settled: &Buffer,
    ) -> comm::Result<()> {
        self.with(|py, object| {
            let (gradient, settled) =
                (PyArray1::from_slice(py, gradient), PyArray1::from_slice(py, settled.bytes()));
            object.call_method1("apply", (step, layers.start, layers.end, gradient, settled)).map(|_| ())
        })
    }

    fn state(&mut self, layer: u32) -> comm::Result<Buffer> {
        self.with(|_, object| buffer(&object.call_method1("state", (layer,))?.extract::<Bytes>()?))
    }

    fn restore(&mut self, layer: u32, state: &Buffer) -> comm::Result<()> {
        self.with(|py, object| {
            object.call_method1("restore", (layer, PyArray1::from_slice(py, state.bytes()))).map(|_| ())
        })
    }

    fn keep(&mut self, layers: Range<u32>) {
        // An exception here recurs when the layers are used.
        let _ = self.with(|_, object| object.call_method1("keep", (layers.start, layers.end)).map(|_| ()));
    }

    fn begin_step(&mut self, correction: &Buffer) -> comm::Result<()> {
        self.with(|py, object| {
            object.call_method1("begin_step", (PyArray1::from_slice(py, correction.bytes()),)).map(|_| ())
        })
    }

    fn lane_report(&mut self) -> comm::Result<Buffer> {
        self.with(|_, object| buffer(&object.call_method0("lane_report")?.extract::<Bytes>()?))
    }

    fn review(&mut self, reports: &[&[u8]]) -> comm::Result<Review> {
        self.with(|py, object| {
            let reports: Vec<_> = reports.iter().map(|report| PyArray1::from_slice(py, report)).collect();
            let out = object.call_method1("review", (reports,))?;
            match out.extract::<Bytes>() {
                Ok(correction) => Ok(Review::Repeat(buffer(&correction)?)),
                Err(_) => Ok(Review::Accept(out.extract()?)),
            }
        })
    }

    fn fingerprint(&mut self) -> comm::Result<Buffer> {
        self.with(|_, object| buffer(&object.call_method0("fingerprint")?.extract::<Bytes>()?))
    }

    fn compare_fingerprint(&mut self, fingerprint: &[u8]) -> comm::Result<Option<String>> {
        self.inspect("compare_fingerprint", fingerprint)
    }

    fn checksum(&mut self, layers: Range<u32>) -> comm::Result<Buffer> {
        self.with(|_, object| {
            buffer(&object.call_method1("checksum", (layers.start, layers.end))?.extract::<Bytes>()?)
        })
    }

    fn compare_checksum(&mut self, checksum: &[u8]) -> comm::Result<Option<String>> {
        self.inspect("compare_checksum", checksum)
    }

    fn find_damage(&mut self, state: &[u8]) -> comm::Result<Option<String>> {
        self.inspect("find_damage", state)
    }
}

/// The Python hooks object, which receives events as JSON.
struct Watcher(Py<PyAny>);

impl RunHooks for Watcher {
    fn tell(&mut self, event: &Event) {
        let text = event.to_json().to_string();
        pyo3::Python::attach(|py| {
            if let Err(error) = self.0.bind(py).call_method1("on_event", (text,)) {
                error.write_unraisable(py, None);
            }
        });
    }

    fn wish(&mut self) -> comm::Result<Option<ControlRequest>> {
        let asked = pyo3::Python::attach(|py| {
            py.check_signals()?;
            self.0.bind(py).call_method0("next_request")?.extract::<Option<(String, Option<f64>)>>()
        });
        let asked = asked.map_err(|error| comm::Error::Failed { status: 3, text: error.to_string() })?;
        Ok(asked.map(|(word, within)| match word.as_str() {
            "leave" => ControlRequest::Leave(within),
            "stay" => ControlRequest::Stay,
            _ => ControlRequest::Stop,
        }))
    }
}

/// Runs `work` without the GIL. An exception from the model takes precedence over the error that it caused.
fn run<T: Send>(
    py: pyo3::Python,
    (network, watch): (Py<PyAny>, Py<PyAny>),
    work: impl FnOnce(&mut Python, &mut Watcher) -> comm::Result<T> + Send,
) -> PyResult<T> {
    let mut network = Python { object: network, watch, raised: None };
    let mut watcher = Watcher(network.watch.clone_ref(py));
    let outcome = py.detach(|| work(&mut network, &mut watcher));
    outcome.map_err(|error| match network.raised.take() {
        Some(raised) => raised,
        // This exit code tells `dunlin spot run` that a new leader can resume from the checkpoint.
        None if error.status() == comm::RankFailure::GONE => {
            watcher.tell(&Event::Remark { text: error.to_string() });
            PySystemExit::new_err(comm::RankFailure::GONE)
        }
        None => raise(Error::from(error)),
    })
}

/// The rendezvous address, the token, and whether connections to other hosts may be unencrypted.
type Place = (String, String, bool);

fn hosts((address, token, insecure): Place) -> Hosts {
    Hosts {
        token,
        insecure,
        patience: LEADER_TIMEOUT,
        ..Hosts::dynamic(address, comm::rendezvous::MAX_RANKS)
    }
}

/// A layer's name, forward and backward milliseconds per lane, activation MiB, parameter count and state bytes.
type Measured = (String, f64, f64, f64, f64, f64);

/// Runs the leader, in a single process if `place` is `None`.
///
/// Returns the completed steps (`None` if another leader finished the run) and the total steps.
#[pyfunction]
#[expect(clippy::too_many_arguments, reason = "Python calls it by name")]
#[pyo3(signature = (network, watch, *, place, host, wanted, samples, batch, lanes, epochs, steps, seed, data, layers, hidden, memory_gib, name, stages, interval, save_every, out, terms))]
pub(crate) fn spot_lead(
    py: pyo3::Python,
    network: Py<PyAny>,
    watch: Py<PyAny>,
    place: Option<Place>,
    host: String,
    wanted: usize,
    samples: u32,
    batch: u32,
    lanes: u32,
    epochs: u64,
    steps: Option<u64>,
    seed: Option<u64>,
    data: u64,
    layers: Vec<Measured>,
    hidden: u32,
    memory_gib: f64,
    name: String,
    stages: Option<u32>,
    interval: f64,
    save_every: f64,
    out: Option<PathBuf>,
    terms: &str,
) -> PyResult<(Option<u64>, u64)> {
    if samples == 0 || batch == 0 || lanes == 0 || layers.is_empty() {
        return Err(PyValueError::new_err("samples, batch, lanes and layers are at least 1"));
    }
    if !(0.0..).contains(&save_every) {
        return Err(PyValueError::new_err(format!("save_every={save_every}: at least 0 seconds")));
    }
    let terms = serde_json::from_str(terms)
        .map_err(|error| PyValueError::new_err(format!("DUNLIN_SPOT_TERMS: {error}")))?;
    let mut course =
        TrainingSpec { samples, batch, lanes, steps: 0, seed, layers: layers.len() as u32, data };
    let timed = |(name, forward_ms, backward_ms, activation_mib, parameters, bytes)| LayerProfile {
        name,
        forward_ms,
        backward_ms,
        activation_mib,
        parameters,
        bytes,
    };
    let survey = ModelProfile {
        name,
        batch: batch.min(samples),
        lanes: course.lanes_of(0),
        hidden,
        memory_gib,
        interval_s: interval,
        stages,
        layers: layers.into_iter().map(timed).collect(),
    };
    course.steps = steps.unwrap_or(epochs * course.steps_per_epoch());
    let wanted_steps = course.steps;
    let setup = Setup { hosts: place.map(hosts), host, wanted, course, out, save_every, terms };
    run(py, (network, watch), move |network, watch| {
        let done = dunlin_pipeline::run_leader(&setup, Planner::new(survey)?, network, watch)?;
        Ok((done, wanted_steps))
    })
}

/// Runs a worker for the leader at `place` or `watch.find_leader()`, until the run ends or the worker has drained. Returns the exit code.
#[pyfunction]
pub(crate) fn spot_work(
    py: pyo3::Python,
    network: Py<PyAny>,
    watch: Py<PyAny>,
    place: Place,
    machine: (String, Option<String>, bool),
    data: u64,
) -> PyResult<u8> {
    let (host, zone, stays) = machine;
    let machine = Machine { host, zone, stays };
    let asked = watch.clone_ref(py);
    let chair = move |_: &str| {
        pyo3::Python::attach(|py| asked.bind(py).call_method0("find_leader").ok()?.extract().ok())
    };
    let hosts = Hosts { chair: Some(Arc::new(chair)), ..hosts(place) };
    run(py, (network, watch), move |network, watch| {
        match dunlin_pipeline::run_worker(&hosts, (machine, data), network, watch) {
            // A rejection is not an error in the script, so a traceback would not help.
            Err(comm::Error::Failed { status: 2, text }) => {
                watch.tell(&Event::Remark { text });
                Ok(2)
            }
            outcome => outcome,
        }
    })
}
