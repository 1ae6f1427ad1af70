//! Bindings for `dunlin.join`, with which a user's own training loop takes part in data-parallel training.
//!
//! Collective operations are grouped into *transactions*. If a rank fails during one, the surviving ranks
//! repeat it.

use crate::errors::to_py_err;
use crate::watchdog::exit_with_stacks;
use dunlin::algorithm::strategy_spec::StrategySpec;
use dunlin::codec::quantization::Transfer;
use dunlin::comm::collective::{Number, Op, SegmentedArray};
use dunlin::comm::failure_detector::{abort_cluster, print_error};
use dunlin::comm::time::sleep;
use dunlin::comm::{self, Hosts};
use dunlin::data_parallel::DataParallel;
use dunlin::replica::{ReplicaSpec, TensorInfo};
use dunlin::{Error, Result};
use dunlin_os::sync::lock;
use dunlin_runtime::cluster::Coordinator;
use numpy::{Element, PyArray1, PyReadonlyArray1, PyReadwriteArray1};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use std::borrow::Cow;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The lower bound on the rendezvous timeout. It must exceed the 120 seconds that a recovery waits for a silent
/// rank.
const MIN_RENDEZVOUS_TIMEOUT: Duration = Duration::from_secs(180);

/// The interval at which `observe_failures` polls, well below the second that a rank has to observe a failure.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(100);

/// The variable that `dunlin run --replace` sets in a process that replaces a failed one.
const REPLACEMENT_VARIABLE: &str = "DUNLIN_REPLACEMENT";

/// The cluster from this process's latest call of `dunlin.join` without a coordinator. The next call reuses its listener and member
/// list, for two reasons: other ranks may reconnect before rank 0 has left the previous group, and the port
/// cannot be bound again while forked data loader workers hold it open.
static LATEST_HOSTS: Mutex<Option<Hosts>> = Mutex::new(None);

/// A membership view: the step at which it took effect, and the initial ranks of its members.
type View = (u64, Vec<usize>);

/// The input and the output of each segment of a [`SegmentedArray`].
type Segments<'py, T> = Vec<(Option<PyReadonlyArray1<'py, T>>, PyReadwriteArray1<'py, T>)>;

/// Returns the rendezvous address: the launcher's host, at `DUNLIN_PORT` if that is set. Otherwise the
/// port after `MASTER_PORT` is used, which leaves `MASTER_PORT` itself to `torch.distributed`.
fn rendezvous_address(launcher: &str) -> Result<String> {
    let Some((host, port)) = launcher.rsplit_once(':') else { return Ok(launcher.into()) };
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let (name, value, offset) = match (variable("DUNLIN_PORT"), variable("MASTER_PORT")) {
        (Some(value), _) => ("DUNLIN_PORT", value, 0),
        (None, Some(value)) if value.trim() == port => ("MASTER_PORT", value, 1),
        _ => return Ok(launcher.into()),
    };
    let max = u16::MAX - offset;
    match value.trim().parse::<u16>() {
        Ok(port) if (1..=max).contains(&port) => Ok(format!("{host}:{}", port + offset)),
        _ => Err(Error::Usage(format!("{name}={value}: expected a port from 1 to {max}"))),
    }
}

/// Gives `hosts` the listener and member list from [`LATEST_HOSTS`] if both belong to the same job.
fn reuse_listener(mut hosts: Hosts) -> Hosts {
    let mut latest = lock(&LATEST_HOSTS);
    if let Some(latest) =
        latest.take().filter(|latest| latest.addresses == hosts.addresses && latest.meets == hosts.meets)
    {
        hosts.kept = latest.kept;
    }
    *latest = Some(hosts.clone());
    hosts
}

/// This process's membership in a data-parallel group. It holds `None` after the process has left.
#[pyclass(frozen)]
pub(crate) struct Member(Arc<Mutex<Option<DataParallel>>>);

impl Member {
    /// Runs `work` on the group member with the GIL released.
    fn with_member<T: Send>(
        &self,
        py: Python,
        work: impl FnOnce(&mut DataParallel) -> Result<T> + Send,
    ) -> PyResult<T> {
        let work = || {
            let mut member = lock(&self.0);
            work(
                member
                    .as_mut()
                    .ok_or_else(|| Error::Usage("this process has already left the group".into()))?,
            )
        };
        // A stalled rank that cannot be evicted ends the job, and must not outlive it.
        let abort_on_timeout = |error: &Error| {
            if let Error::Comm(comm::Error::Timeout { .. }) = error {
                abort_cluster(&error.to_string(), error.status());
            }
        };
        py.detach(|| work().inspect_err(abort_on_timeout)).map_err(to_py_err)
    }

    fn reduce<T: Element + Number>(
        &self,
        py: Python,
        mut segments: Segments<T>,
        is_mean: bool,
    ) -> PyResult<bool> {
        let mut pairs = Vec::new();
        for (input, output) in &mut segments {
            pairs.push((input.as_ref().map(PyReadonlyArray1::as_slice).transpose()?, output.as_slice_mut()?));
        }
        let array = SegmentedArray::new(pairs)
            .ok_or_else(|| PyValueError::new_err("each input must be as long as its output"))?;
        self.with_member(py, |member| member.try_reduce(array, if is_mean { Op::Mean } else { Op::Sum }))
    }
}

#[pymethods]
impl Member {
    /// Joins the group of processes that a launcher started, or returns `None` if there is no launcher.
    ///
    /// `min_ranks` is the minimum number of ranks, and `save_state` serializes the state for a joining worker.
    #[staticmethod]
    #[expect(clippy::too_many_arguments, reason = "these are the arguments of `dunlin.join`")]
    fn join(
        py: Python,
        strategy: &str,
        transfer: &str,
        seed: u64,
        min_ranks: usize,
        timeout: Duration,
        coordinator: Option<&str>,
        save_state: Py<PyAny>,
    ) -> PyResult<Option<Member>> {
        let join = || {
            let (strategy, format) = (strategy.parse()?, transfer.parse::<Transfer>()?.format);
            let Some(launched) = Hosts::from_env()? else { return Ok(None) };
            let address = rendezvous_address(&launched.addresses[0])?;
            let hosts = match coordinator {
                // The launcher's address distinguishes this job from others that use the same etcd.
                Some(url) => Hosts {
                    rank: launched.rank,
                    ..Coordinator::parse(url, &address)?.hosts(launched.size())?
                },
                None => reuse_listener(Hosts { addresses: vec![address], ..launched }),
            };
            let token = std::env::var("DUNLIN_TOKEN").unwrap_or_default();
            let join_timeout = timeout.max(MIN_RENDEZVOUS_TIMEOUT);
            // Accept join requests without acting on them. The training loop admits workers with `admit`.
            let on_join_request: fn() = || {};
            let should_abort = |_| Python::attach(|py| py.check_signals().is_err());
            let hosts = Hosts {
                patience: join_timeout,
                token,
                knocked: Some(on_join_request),
                waits: should_abort,
                ..hosts
            };
            let member = match std::env::var_os(REPLACEMENT_VARIABLE) {
                Some(_) => DataParallel::join_as_replacement(hosts, &strategy, format, seed, timeout)?,
                None => DataParallel::join_with_timeout(hosts, &strategy, format, seed, timeout)?,
            };
            Ok(Some(member.with_min_ranks(min_ranks).with_manual_admission().with_state_provider(
                move || {
                    let state = Python::attach(|py| save_state.call0(py)?.extract(py));
                    state.map_err(|error: PyErr| {
                        Error::Usage(format!("saving the state for a joining worker: {error}"))
                    })
                },
            )))
        };
        let member = py.detach(join).map_err(to_py_err)?;
        Ok(member.map(|member| Member(Arc::new(Mutex::new(Some(member))))))
    }

    /// Returns whether `strategy` needs all workers to take equally many steps, and the steps between two
    /// averages if it is local SGD or DiLoCo.
    #[staticmethod]
    fn describe_strategy(strategy: &str) -> PyResult<(bool, Option<u64>)> {
        Ok(match strategy.parse().map_err(to_py_err)? {
            StrategySpec::Replicas(ReplicaSpec::Local { every, .. }) => (true, Some(every)),
            StrategySpec::Replicas(spec) => (spec.is_lockstep(), None),
            spec => (spec == StrategySpec::AllReduce, None),
        })
    }

    /// Returns whether the other processes have continued without this one.
    fn is_evicted(&self, py: Python) -> bool {
        py.detach(|| lock(&self.0).as_ref().is_some_and(DataParallel::is_evicted))
    }

    /// Joins again after an eviction, with a new ID.
    fn rejoin(&self, py: Python) -> PyResult<()> {
        let rejoin = || {
            let mut member = lock(&self.0);
            *member = member.take().map(DataParallel::rejoin).transpose()?;
            Ok(())
        };
        py.detach(rejoin).map_err(to_py_err)
    }

    /// Sets the callback that receives a warning when this process waits for one that makes no progress.
    fn set_stall_warning(&self, py: Python, warn: Py<PyAny>) -> PyResult<()> {
        let warn = move |text: &str| {
            Python::attach(|py| {
                if let Err(error) = warn.call1(py, (text,)) {
                    error.write_unraisable(py, None);
                }
            })
        };
        self.with_member(py, |member| {
            member.set_stall_warning(warn);
            Ok(())
        })
    }

    /// Changes the `timeout` given to `join`.
    fn set_timeout(&self, py: Python, timeout: Duration) -> PyResult<()> {
        self.with_member(py, |member| member.set_timeout(timeout))
    }

    /// Observes failures in a background thread from now on, so that a fatal one raises an error in the next
    /// collective instead of ending the process.
    fn observe_failures(&self) -> PyResult<()> {
        let weak = Arc::downgrade(&self.0);
        std::thread::Builder::new().name("dunlin-observer".into()).spawn(move || {
            while let Some(shared) = weak.upgrade() {
                // A thread that holds the lock is communicating, and observes failures itself.
                if let Ok(mut member) = shared.try_lock()
                    && let Some(Err(error)) = member.as_mut().map(DataParallel::observe_failures)
                {
                    print_error(&error);
                    exit_with_stacks();
                }
                sleep(OBSERVE_INTERVAL);
            }
        })?;
        Ok(())
    }

    /// Returns the initial rank of this process.
    fn id(&self, py: Python) -> PyResult<usize> {
        self.with_member(py, |member| Ok(member.id()))
    }

    /// Returns the number of completed steps and the history of membership views.
    fn views(&self, py: Python) -> PyResult<(u64, Vec<View>)> {
        self.with_member(py, |member| {
            let views = member.views().iter().map(|view| (view.from, view.members.clone()));
            Ok((member.steps(), views.collect()))
        })
    }

    /// Takes the state that another rank sent to this process, if it joined a running group.
    fn take_received_state(&self, py: Python) -> PyResult<Option<Cow<'static, [u8]>>> {
        self.with_member(py, |member| Ok(member.take_received_state().map(Cow::Owned)))
    }

    /// Returns true on the leader if a worker is waiting to join.
    fn has_pending_join(&self, py: Python) -> PyResult<bool> {
        self.with_member(py, |member| Ok(member.has_pending_join()))
    }

    /// Admits the workers that are waiting to join.
    fn admit(&self, py: Python) -> PyResult<()> {
        self.with_member(py, DataParallel::admit)
    }

    /// Returns whether reducing a gradient with `elements` elements can overlap with the backward pass.
    fn can_overlap(&self, py: Python, elements: usize) -> PyResult<bool> {
        self.with_member(py, |member| Ok(member.can_overlap(elements)))
    }

    /// Returns every rank's `bytes`, or `None` if the transaction was interrupted.
    fn all_gather<'py>(&self, py: Python<'py>, bytes: &[u8]) -> PyResult<Option<Vec<Bound<'py, PyBytes>>>> {
        let gathered = self.with_member(py, |member| member.try_all_gather(bytes))?;
        Ok(gathered.map(|gathered| gathered.into_iter().map(|bytes| PyBytes::new(py, &bytes)).collect()))
    }

    /// Sums or averages `segments` over all ranks. Returns false if the transaction was interrupted.
    fn reduce_f32(&self, py: Python, segments: Segments<f32>, is_mean: bool) -> PyResult<bool> {
        self.reduce(py, segments, is_mean)
    }

    /// Works like `reduce_f32`, in double precision.
    fn reduce_f64(&self, py: Python, segments: Segments<f64>, is_mean: bool) -> PyResult<bool> {
        self.reduce(py, segments, is_mean)
    }

    /// Sums like `reduce_f32`, but sends the values in the compressed format given to `join`. `residuals`
    /// carries the quantization error over to the next call (error feedback).
    fn sum_quantized(
        &self,
        py: Python,
        mut values: PyReadwriteArray1<f32>,
        mut residuals: PyReadwriteArray1<f32>,
    ) -> PyResult<bool> {
        let (values, residuals) = (values.as_slice_mut()?, residuals.as_slice_mut()?);
        self.with_member(py, |member| member.try_sum_quantized(values, residuals))
    }

    /// Ends the transaction, which consists of the collective operations since the previous commit. Returns
    /// false if all ranks must repeat it.
    fn commit(&self, py: Python) -> PyResult<bool> {
        self.with_member(py, DataParallel::commit)
    }

    /// Replaces `gradient` by its mean over the samples of all ranks, and returns the total number of
    /// samples.
    fn gradients(
        &self,
        py: Python,
        mut parameters: PyReadwriteArray1<f32>,
        mut gradient: PyReadwriteArray1<f32>,
        samples: f32,
    ) -> PyResult<f32> {
        let (parameters, gradient) = (parameters.as_slice_mut()?, gradient.as_slice_mut()?);
        self.with_member(py, |member| member.gradients(parameters, gradient, samples))
    }

    /// Completes a step after the optimizer has updated `parameters`. `tensors` has the arguments of [`TensorInfo::new`].
    fn stepped(
        &self,
        py: Python,
        mut parameters: PyReadwriteArray1<f32>,
        tensors: Vec<(usize, Option<u64>)>,
    ) -> PyResult<()> {
        let tensors: Vec<_> = tensors.into_iter().map(|(size, steps)| TensorInfo::new(size, steps)).collect();
        let parameters = parameters.as_slice_mut()?;
        self.with_member(py, |member| member.stepped_tensors(parameters, &tensors))
    }

    /// Resets the strategy for another model.
    fn reset_strategy(&self, py: Python) -> PyResult<()> {
        self.with_member(py, |member| {
            member.reset_strategy();
            Ok(())
        })
    }

    /// Returns a copy of DiLoCo's outer momentum, which is empty for other strategies.
    fn outer_momentum<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyArray1<f32>>> {
        Ok(PyArray1::from_vec(py, self.with_member(py, |member| Ok(member.outer_momentum().to_vec()))?))
    }

    /// Replaces the outer momentum, if the strategy has one.
    fn set_outer_momentum(&self, py: Python, values: PyReadonlyArray1<f32>) -> PyResult<()> {
        let values = values.as_slice()?;
        self.with_member(py, |member| match member.outer_momentum() {
            [] => Ok(()),
            momentum if momentum.len() == values.len() => {
                momentum.copy_from_slice(values);
                Ok(())
            }
            momentum => Err(Error::Usage(format!(
                "the outer momentum has {} values, but the model has {}; load the checkpoint of this model",
                values.len(),
                momentum.len()
            ))),
        })
    }

    /// Returns the mean of `parameters` over all ranks.
    fn mean<'py>(
        &self,
        py: Python<'py>,
        mut parameters: PyReadwriteArray1<f32>,
    ) -> PyResult<Bound<'py, PyArray1<f32>>> {
        let parameters = parameters.as_slice_mut()?;
        Ok(PyArray1::from_vec(py, self.with_member(py, |member| member.mean(parameters))?))
    }

    /// Disconnects without waiting. The other ranks treat this as a failure.
    fn abort(&self, py: Python) {
        py.detach(|| {
            if lock(&self.0).take().is_some() {
                // Close the listener too, because workers keep reconnecting to a leader whose port is open.
                lock(&LATEST_HOSTS).take();
            }
        });
    }

    /// Leaves the group gracefully.
    fn leave(&self, py: Python) -> PyResult<()> {
        let member = lock(&self.0).take();
        py.detach(|| member.map_or(Ok(()), DataParallel::leave)).map_err(to_py_err)
    }
}
