//! What strategies for replicas conserve, in the simulator, where letters are late and lanes are at different steps; and that a run goes on with
//! all that its lanes had.

use dunlin::Result;
use dunlin::codec::quantization::Format;
use dunlin::comm::{Cluster, Network, SimConfig};
use dunlin::placement::Placement;
use dunlin::replica::{LaneGroup, Mailbox, Replica, ReplicaSpec, ReplicaSync, drain};
use dunlin::rng::stream;
use std::time::Duration;

/// Numbers of a replica.
const LENGTH: usize = 30;

/// What a lane has in the end: its parameters, and what the strategy keeps of it.
type After = (Vec<f32>, Vec<f32>);

/// What an optimiser does: lane, step, parameters, and what the strategy keeps.
type Change<'a> = &'a (dyn Fn(usize, u64, &mut [f32], &[f32]) + Sync);

fn own<'a>(
    lane: usize,
    parameters: &'a mut [f32],
    gradient: &'a mut [f32],
    kept: &'a mut Vec<f32>,
) -> [Replica<'a>; 1] {
    [Replica { lane, parameters, gradient, kept }]
}

/// Has `lanes` lanes, each a rank, fly for so many steps; `change` is their optimiser. All begin at the same place.
pub(crate) fn fly<A: ReplicaSync + 'static>(
    lanes: usize,
    seed: u64,
    steps: u64,
    make: &(dyn Fn() -> A + Sync),
    change: &(dyn Fn(usize, u64, &mut [f32]) + Sync),
) -> Vec<After> {
    fly_as(Format::F32, lanes, seed, steps, &|| Box::new(make()), &|lane, step, parameters, _| {
        change(lane, step, parameters);
    })
}

/// The same where numbers travel in `format`, and `change` sees what the strategy keeps.
fn fly_as(
    format: Format,
    lanes: usize,
    seed: u64,
    steps: u64,
    make: &(dyn Fn() -> Box<dyn ReplicaSync> + Sync),
    change: Change,
) -> Vec<After> {
    let cluster = Cluster::Sim(SimConfig { network: Network::default(), ..SimConfig::new(lanes, seed) });
    let body = |comm: &mut dunlin::comm::Comm| -> Result<After> {
        let (lane, hosting) = (comm.rank(), Placement::even(lanes, lanes));
        let (mut agree, mut post, mut kept) = (make(), Mailbox::default(), Vec::new());
        let mut parameters: Vec<f32> = (0..LENGTH).map(|at| at as f32 / 10.0).collect();
        let mut gradient = vec![0.0; LENGTH + 2];
        for step in 0..steps {
            let late = stream(seed, "late", &[lane as u64, step]).below(3000) as u64;
            comm.pause(Duration::from_micros(late));
            let mut flock = LaneGroup { comm, hosting: &hosting, post: &mut post, seed, format };
            agree.gradients(&mut flock, step, &mut own(lane, &mut parameters, &mut gradient, &mut kept))?;
            change(lane, step, &mut parameters, &kept);
            agree.parameters(&mut flock, step, &mut own(lane, &mut parameters, &mut gradient, &mut kept))?;
        }
        let mut flock = LaneGroup { comm, hosting: &hosting, post: &mut post, seed, format };
        let mut own =
            [Replica { lane, parameters: &mut parameters, gradient: &mut gradient, kept: &mut kept }];
        drain(&mut *agree, &mut flock, &mut own)?;
        Ok((parameters, kept))
    };
    cluster
        .run_closure(|comm| body(comm).map_err(|error| dunlin::comm::Error::Body(error.to_string())))
        .unwrap()
}

/// How lane `lane` changes number `at` in `step`.
fn change(lane: usize, step: u64, at: usize) -> f32 {
    stream(7, "change", &[lane as u64, step, at as u64]).normal() as f32 * 0.1
}

/// Checks that what `sum` makes of all lanes is what they began with and all that they changed, number by number.
fn conserves(
    word: &str,
    sum: impl Fn(&[After], usize) -> f64,
    begun: impl Fn(usize) -> f64,
    formats: &[Format],
) {
    let (name, rest) = word.split_once(':').map_or((word, None), |(name, rest)| (name, Some(rest)));
    let make = || ReplicaSpec::parse(name, rest).unwrap().unwrap().build();
    for (format, seed) in formats.iter().flat_map(|format| (0..12).map(move |seed| (*format, seed))) {
        let (lanes, steps) = (2 + seed as usize % 5, 16);
        let weighted = std::sync::Mutex::new(vec![0.0; LENGTH]);
        let after = fly_as(format, lanes, seed, steps, &make, &|lane, step, parameters, kept| {
            // Under push-sum a change counts as much as the lane does.
            let weight =
                if name == "gossip" && rest.is_none() { kept.first().copied().unwrap_or(1.0) } else { 1.0 };
            for (at, own) in parameters.iter_mut().enumerate() {
                *own += change(lane, step, at);
                weighted.lock().unwrap()[at] += f64::from(weight * change(lane, step, at));
            }
        });
        for (at, changed) in weighted.into_inner().unwrap().into_iter().enumerate() {
            let (found, wanted) = (sum(&after, at), begun(lanes) * at as f64 / 10.0 + changed);
            assert!((found - wanted).abs() < 2e-4, "{word}, {format:?}, seed {seed}: {found} for {wanted}");
        }
    }
}

const ALL: &[Format] = &[Format::F32, Format::Bf16, Format::Int8];

#[test]
fn gossip_conserves_the_weighted_sum_and_the_weights() {
    let weighted = |after: &[After], at: usize| {
        let weights: f32 = after.iter().map(|(_, kept)| kept[0]).sum();
        assert!((weights - after.len() as f32).abs() < 1e-5, "{weights} for {}", after.len());
        after.iter().map(|(own, kept)| f64::from(own[at] * kept[0])).sum()
    };
    conserves("gossip", weighted, |lanes| lanes as f64, ALL);
}

#[test]
fn pairs_conserve_the_sum() {
    let sum = |after: &[After], at: usize| after.iter().map(|(own, _)| f64::from(own[at])).sum();
    conserves("gossip:pairs", sum, |lanes| lanes as f64, ALL);
    conserves("allreduce:every=4,momentum=0,rate=1", sum, |lanes| lanes as f64, &[Format::F32]);
}

/// The part of all that lane `at` looks after, and the place in it.
fn looked_after(lanes: usize, at: usize) -> (usize, usize) {
    let part = |lane| dunlin::placement::share(LENGTH, lanes, lane);
    let lane = (0..lanes).find(|lane| part(*lane).contains(&at)).unwrap();
    (lane, at - part(lane).start)
}

#[test]
fn elastic_averaging_conserves_the_sum_with_the_centre() {
    let sum = |after: &[After], at: usize| {
        let (lane, place) = looked_after(after.len(), at);
        let centre = after[lane].1[place];
        after.iter().map(|(own, _)| f64::from(own[at])).sum::<f64>() + f64::from(centre)
    };
    conserves("easgd:2", sum, |lanes| lanes as f64 + 1.0, ALL);
}

#[test]
fn downpour_counts_every_step_once() {
    let sum = |after: &[After], at: usize| {
        let (lane, place) = looked_after(after.len(), at);
        let applied = f64::from(after[lane].1[place]) * after.len() as f64;
        // What a lane has not sent yet is how far it is from where it read last.
        let base = |lane: usize| dunlin::placement::share(LENGTH, after.len(), lane).len() + at;
        let unsent =
            after.iter().enumerate().map(|(lane, (own, kept))| f64::from(own[at] - kept[base(lane)]));
        applied + unsent.sum::<f64>()
    };
    conserves("downpour", sum, |lanes| lanes as f64, ALL);
}
