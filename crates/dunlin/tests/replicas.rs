//! Tests of the quantities that replica strategies conserve. They run in the simulator, where messages are
//! delayed and lanes are at different steps.

use dunlin::Result;
use dunlin::codec::quantization::Format;
use dunlin::comm::{Cluster, Network, SimConfig};
use dunlin::placement::Placement;
use dunlin::replica::{LaneGroup, Mailbox, Replica, ReplicaSpec, ReplicaSync, drain};
use dunlin::rng::stream;
use std::time::Duration;

/// The number of parameters.
const LENGTH: usize = 30;

/// The final parameters and strategy state of a lane.
type FinalState = (Vec<f32>, Vec<f32>);

/// An optimizer step. Its arguments are the lane, the step, the parameters and the strategy state.
type Change<'a> = &'a (dyn Fn(usize, u64, &mut [f32], &[f32]) + Sync);

fn single_replica<'a>(
    lane: usize,
    parameters: &'a mut [f32],
    gradient: &'a mut [f32],
    state: &'a mut Vec<f32>,
) -> [Replica<'a>; 1] {
    [Replica { lane, parameters, gradient, kept: state }]
}

/// Simulates `lanes` lanes, one per rank, for `steps` steps with the optimizer `change`. All lanes start with
/// the same parameters.
pub(crate) fn simulate<A: ReplicaSync + 'static>(
    lanes: usize,
    seed: u64,
    steps: u64,
    make: &(dyn Fn() -> A + Sync),
    change: &(dyn Fn(usize, u64, &mut [f32]) + Sync),
) -> Vec<FinalState> {
    simulate_with_format(
        Format::F32,
        lanes,
        seed,
        steps,
        &|| Box::new(make()),
        &|lane, step, parameters, _| {
            change(lane, step, parameters);
        },
    )
}

/// Like [`simulate`], but sends values in `format` and passes the strategy state to `change`.
fn simulate_with_format(
    format: Format,
    lanes: usize,
    seed: u64,
    steps: u64,
    make: &(dyn Fn() -> Box<dyn ReplicaSync> + Sync),
    change: Change,
) -> Vec<FinalState> {
    let cluster = Cluster::Sim(SimConfig { network: Network::default(), ..SimConfig::new(lanes, seed) });
    let body = |comm: &mut dunlin::comm::Comm| -> Result<FinalState> {
        let (lane, placement) = (comm.rank(), Placement::even(lanes, lanes));
        let (mut sync, mut mailbox, mut state) = (make(), Mailbox::default(), Vec::new());
        let mut parameters: Vec<f32> = (0..LENGTH).map(|index| index as f32 / 10.0).collect();
        let mut gradient = vec![0.0; LENGTH + 2];
        for step in 0..steps {
            let delay = stream(seed, "late", &[lane as u64, step]).below(3000) as u64;
            comm.pause(Duration::from_micros(delay));
            let mut group = LaneGroup { comm, hosting: &placement, post: &mut mailbox, seed, format };
            sync.gradients(
                &mut group,
                step,
                &mut single_replica(lane, &mut parameters, &mut gradient, &mut state),
            )?;
            change(lane, step, &mut parameters, &state);
            sync.parameters(
                &mut group,
                step,
                &mut single_replica(lane, &mut parameters, &mut gradient, &mut state),
            )?;
        }
        let mut group = LaneGroup { comm, hosting: &placement, post: &mut mailbox, seed, format };
        let mut replicas = single_replica(lane, &mut parameters, &mut gradient, &mut state);
        drain(&mut *sync, &mut group, &mut replicas)?;
        Ok((parameters, state))
    };
    cluster
        .run_closure(|comm| body(comm).map_err(|error| dunlin::comm::Error::Body(error.to_string())))
        .unwrap()
}

/// Returns the update that `lane` applies to parameter `index` in `step`.
fn change(lane: usize, step: u64, index: usize) -> f32 {
    stream(7, "change", &[lane as u64, step, index as u64]).normal() as f32 * 0.1
}

/// Asserts for each parameter that `sum` over all lanes equals the initial total plus all updates.
/// `initial_copies(lanes)` is the number of copies of the initial value in that total.
fn assert_conserves(
    strategy: &str,
    sum: impl Fn(&[FinalState], usize) -> f64,
    initial_copies: impl Fn(usize) -> f64,
    formats: &[Format],
) {
    let (name, options) =
        strategy.split_once(':').map_or((strategy, None), |(name, options)| (name, Some(options)));
    let make = || ReplicaSpec::parse(name, options).unwrap().unwrap().build();
    for (format, seed) in formats.iter().flat_map(|format| (0..12).map(move |seed| (*format, seed))) {
        let (lanes, steps) = (2 + seed as usize % 5, 16);
        let weighted = std::sync::Mutex::new(vec![0.0; LENGTH]);
        let states =
            simulate_with_format(format, lanes, seed, steps, &make, &|lane, step, parameters, state| {
                // Under push-sum, an update is scaled by the lane's weight.
                let weight = if name == "gossip" && options.is_none() {
                    state.first().copied().unwrap_or(1.0)
                } else {
                    1.0
                };
                for (index, value) in parameters.iter_mut().enumerate() {
                    *value += change(lane, step, index);
                    weighted.lock().unwrap()[index] += f64::from(weight * change(lane, step, index));
                }
            });
        for (index, changed) in weighted.into_inner().unwrap().into_iter().enumerate() {
            let (found, expected) =
                (sum(&states, index), initial_copies(lanes) * index as f64 / 10.0 + changed);
            assert!(
                (found - expected).abs() < 2e-4,
                "{strategy}, {format:?}, seed {seed}: found {found}, expected {expected}"
            );
        }
    }
}

const ALL_FORMATS: &[Format] = &[Format::F32, Format::Bf16, Format::Int8];

#[test]
fn gossip_conserves_the_weighted_sum_and_the_weights() {
    let weighted = |states: &[FinalState], index: usize| {
        let weights: f32 = states.iter().map(|(_, state)| state[0]).sum();
        assert!(
            (weights - states.len() as f32).abs() < 1e-5,
            "the weights sum to {weights}, expected {}",
            states.len()
        );
        states.iter().map(|(parameters, state)| f64::from(parameters[index] * state[0])).sum()
    };
    assert_conserves("gossip", weighted, |lanes| lanes as f64, ALL_FORMATS);
}

#[test]
fn pairs_conserve_the_sum() {
    let sum = |states: &[FinalState], index: usize| {
        states.iter().map(|(parameters, _)| f64::from(parameters[index])).sum()
    };
    assert_conserves("gossip:pairs", sum, |lanes| lanes as f64, ALL_FORMATS);
    assert_conserves("allreduce:every=4,momentum=0,rate=1", sum, |lanes| lanes as f64, &[Format::F32]);
}

/// Returns the lane whose shard of the center variable contains parameter `index`, and the offset in that
/// shard.
fn shard_of(lanes: usize, index: usize) -> (usize, usize) {
    let part = |lane| dunlin::placement::share(LENGTH, lanes, lane);
    let lane = (0..lanes).find(|lane| part(*lane).contains(&index)).unwrap();
    (lane, index - part(lane).start)
}

#[test]
fn elastic_averaging_conserves_the_sum_with_the_center() {
    let sum = |states: &[FinalState], index: usize| {
        let (lane, offset) = shard_of(states.len(), index);
        let center = states[lane].1[offset];
        states.iter().map(|(parameters, _)| f64::from(parameters[index])).sum::<f64>() + f64::from(center)
    };
    assert_conserves("easgd:2", sum, |lanes| lanes as f64 + 1.0, ALL_FORMATS);
}

#[test]
fn downpour_counts_every_step_once() {
    let sum = |states: &[FinalState], index: usize| {
        let (lane, offset) = shard_of(states.len(), index);
        let applied = f64::from(states[lane].1[offset]) * states.len() as f64;
        // A lane's unsent update is its distance from the values that it last pulled.
        let base = |lane: usize| dunlin::placement::share(LENGTH, states.len(), lane).len() + index;
        let unsent = states
            .iter()
            .enumerate()
            .map(|(lane, (parameters, state))| f64::from(parameters[index] - state[base(lane)]));
        applied + unsent.sum::<f64>()
    };
    assert_conserves("downpour", sum, |lanes| lanes as f64, ALL_FORMATS);
}
