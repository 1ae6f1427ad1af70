//! Tests of [`DataParallel`] in user-written training loops. Each rank is a thread with its own connections,
//! like a separate process.

mod failover;

use dunlin::Result;
use dunlin::codec::quantization::Format;
use dunlin::comm::Hosts;
use dunlin::comm::time::sleep;
use dunlin::data_parallel::{DataParallel, View};
use dunlin::replica::overlap::BUCKET_LEN;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::spawn;
use std::time::Duration;

/// The number of parameters. It exceeds the number of ranks, so that each rank owns a shard of the center
/// variable of EASGD and Downpour.
const LENGTH: usize = 301;

/// The target of each rank, repeated along the parameters.
const TARGETS: [[f32; 3]; 4] = [[1.0, 0.0, 2.0], [3.0, 1.0, 2.0], [-10.0, 50.0, 7.0], [5.0, 2.0, -1.0]];

/// Each strategy with the maximum distance of its result from the optimum.
const TOLERANCES: [(&str, f32); 6] = [
    ("allreduce", 1e-4),
    ("allreduce:every=4", 1.0),
    ("gossip:pairs", 3.0),
    ("gossip", 20.0),
    ("easgd:2", 20.0),
    ("downpour", 20.0),
];

/// The highest number of steps that a rank other than rank 2 has completed.
#[derive(Default)]
struct SurvivorSteps(AtomicU64);

impl SurvivorSteps {
    fn record(&self, member: &DataParallel) {
        if member.id() != 2 {
            self.0.fetch_max(member.steps(), SeqCst);
        }
    }

    /// Waits until a surviving rank has caught up with `member`. If `member` failed earlier, the others would repeat
    /// its last step without it.
    fn wait_for(&self, member: &DataParallel) {
        while self.0.load(SeqCst) < member.steps() {
            sleep(Duration::from_micros(200));
        }
    }
}

/// Runs gradient descent on the mean of |θ − target|² / 2 over the ranks. Rank 2 fails after `fail_after` steps.
fn train(
    hosts: Hosts,
    strategy: &str,
    (steps, fail_after): (u64, u64),
    survivor_steps: &SurvivorSteps,
) -> Result<(Vec<f32>, Vec<View>)> {
    let target = TARGETS[hosts.rank.unwrap()];
    let mut member = DataParallel::join(hosts, &strategy.parse().unwrap(), Format::F32, 3)?;
    let rank = member.id();
    let mut parameters = vec![if rank == 0 { 7.0 } else { 0.0 }; LENGTH];
    member.begin(&mut parameters)?;
    assert_eq!(parameters, [7.0; LENGTH], "all ranks must start with the parameters of rank 0");
    member.commit()?; // Under an asynchronous strategy, rank 2 could otherwise fail before a slow rank has started.
    for step in 0..steps {
        if rank == 2 && step == fail_after {
            if strategy == "allreduce" {
                survivor_steps.wait_for(&member);
            }
            return Ok(Default::default()); // dropping the member closes its connections
        }
        let mut gradient: Vec<f32> = (0..LENGTH).map(|index| parameters[index] - target[index % 3]).collect();
        member.gradients(&mut parameters, &mut gradient, 8.0)?;
        parameters
            .iter_mut()
            .zip(gradient)
            .for_each(|(parameter, derivative)| *parameter -= 0.1 * derivative);
        member.stepped(&mut parameters)?;
        survivor_steps.record(&member);
        sleep(Duration::from_micros(200)); // give messages time to arrive
    }
    let mean = member.mean(&mut parameters)?;
    let views = member.views().to_vec();
    member.leave()?;
    Ok((mean, views))
}

/// Runs `work` on four ranks at the given addresses and returns their results.
fn run_ranks<T: Send + 'static>(
    addresses: [&str; 4],
    work: impl Fn(Hosts) -> Result<T> + Clone + Send + 'static,
) -> Vec<T> {
    let ports = crate::ports::reserve(4)..;
    let addresses: Vec<String> =
        addresses.iter().zip(ports).map(|(host, port)| format!("{host}:{port}")).collect();
    let start = |rank| {
        let hosts = Hosts { rank: Some(rank), token: "grey plover".into(), ..Hosts::new(addresses.clone()) };
        let work = work.clone();
        spawn(move || work(hosts).unwrap())
    };
    let ranks: Vec<_> = (0..4).map(start).collect();
    ranks.into_iter().map(|rank| rank.join().unwrap()).collect()
}

fn run(strategy: &'static str, steps: u64, fail_after: u64) -> Vec<(Vec<f32>, Vec<View>)> {
    let survivor_steps = Arc::new(SurvivorSteps::default());
    run_ranks(["127.0.0.1"; 4], move |hosts| train(hosts, strategy, (steps, fail_after), &survivor_steps))
}

/// Returns whether `mean` is within `tolerance` of the mean target of `ranks`.
fn is_near(mean: &[f32], ranks: &[usize], tolerance: f32) -> bool {
    let distances = mean
        .iter()
        .zip(mean_target(ranks).into_iter().cycle())
        .map(|(parameter, target)| (parameter - target).abs());
    distances.fold(0.0, f32::max) < tolerance
}

/// Returns the mean target of `ranks`.
fn mean_target(ranks: &[usize]) -> [f32; 3] {
    [0, 1, 2].map(|index| ranks.iter().map(|rank| TARGETS[*rank][index]).sum::<f32>() / ranks.len() as f32)
}

#[test]
fn ranks_converge_under_every_strategy() {
    for (strategy, tolerance) in TOLERANCES {
        let ranks = run(strategy, 200, 200);
        for (mean, views) in &ranks {
            assert_eq!((mean, views.len()), (&ranks[0].0, 1), "{strategy}");
            assert!(is_near(mean, &[0, 1, 2, 3], tolerance), "{strategy}: {mean:?}");
        }
    }
}

#[test]
fn surviving_ranks_continue() {
    for (strategy, tolerance) in TOLERANCES {
        let mut ranks = run(strategy, 300, 30);
        ranks.remove(2);
        for (mean, views) in &ranks {
            assert_eq!(mean, &ranks[0].0, "{strategy}");
            assert!(is_near(mean, &[0, 1, 3], tolerance), "{strategy}: {mean:?}");
            assert_eq!((&views[1].members[..], views.len()), (&[0, 1, 3][..], 2));
            if strategy == "allreduce" {
                assert_eq!(views[1].from, 31, "step 30 must lack the gradient of the failed rank");
            }
        }
    }
}

/// Trains for six steps, and returns the parameter bits and whether overlap is still enabled.
///
/// `overlaps` overlaps the gradient reduction, `modifies_gradient` makes rank 1 modify a gradient that it has
/// already released, and `fails` makes rank 2 fail in step 3.
fn train_with_overlap(
    hosts: Hosts,
    (overlaps, modifies_gradient, fails): (bool, bool, bool),
    survivor_steps: &SurvivorSteps,
) -> Result<(Vec<u32>, bool)> {
    let length = 2 * BUCKET_LEN + 7;
    let mut member = DataParallel::join(hosts, &"allreduce".parse()?, Format::F32, 3)?;
    let (rank, mut parameters) = (member.id(), vec![0.0f32; length]);
    member.begin(&mut parameters)?;
    for step in 0..6 {
        let derivative = |index: usize| parameters[index] - ((index * (rank + 3) + step) % 11) as f32 / 7.0;
        let mut gradient: Vec<f32> = (0..length).map(derivative).collect();
        for start in [length - 9, BUCKET_LEN + 3, 7, 0] {
            if overlaps {
                member.reduce_finished(&gradient, start, 3.0)?;
            }
            if (rank, step, start, fails) == (2, 3, 7, true) {
                survivor_steps.wait_for(&member);
                return Ok(Default::default());
            }
        }
        if modifies_gradient && rank == 1 {
            gradient[length - 2] += 1.0;
        }
        let samples = member.gradients(&mut parameters, &mut gradient, 3.0)?;
        assert_eq!(samples, if fails && step >= 3 { 9.0 } else { 12.0 }, "step {step}");
        parameters
            .iter_mut()
            .zip(gradient)
            .for_each(|(parameter, derivative)| *parameter -= 0.1 * derivative);
        member.stepped(&mut parameters)?;
        survivor_steps.record(&member);
    }
    let can_overlap = member.can_overlap(length);
    member.leave()?;
    Ok((parameters.into_iter().map(f32::to_bits).collect(), can_overlap))
}

fn run_with_overlap(addresses: [&str; 4], options: (bool, bool, bool)) -> Vec<(Vec<u32>, bool)> {
    let survivor_steps = Arc::new(SurvivorSteps::default());
    run_ranks(addresses, move |hosts| train_with_overlap(hosts, options, &survivor_steps))
}

#[test]
#[cfg_attr(target_os = "macos", ignore = "macOS configures only one loopback address")]
fn gradient_overlap_gives_identical_results() {
    // These loopback addresses count as other hosts, because connections to them come from 127.0.0.1.
    let remote = ["127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.5"];
    for modifies_gradient in [false, true] {
        let baseline = run_with_overlap(["127.0.0.1"; 4], (false, modifies_gradient, false));
        let overlapped = run_with_overlap(remote, (true, modifies_gradient, false));
        assert!(
            overlapped.iter().all(|rank| rank.0 == baseline[0].0),
            "gradient modified: {modifies_gradient}"
        );
        assert_eq!(overlapped.iter().map(|rank| rank.1).collect::<Vec<_>>(), [!modifies_gradient; 4]);
    }
    let [baseline, overlapped] = [(["127.0.0.1"; 4], false), (remote, true)]
        .map(|(addresses, overlaps)| run_with_overlap(addresses, (overlaps, false, true)));
    for rank in [0, 1, 3] {
        assert!(
            overlapped[rank].0 == baseline[0].0 && baseline[rank].0 == baseline[0].0 && overlapped[rank].1
        );
    }
}

/// Like [`train`], but rank 2 fails after 20 steps and rejoins without any state. All ranks then train for
/// 150 more steps.
fn train_with_rejoin(hosts: Hosts, strategy: &str) -> Result<(Vec<f32>, Vec<View>)> {
    let rank = hosts.rank.unwrap();
    let shared = Arc::new(Mutex::new(vec![7.0; LENGTH]));
    let mut is_first_attempt = true;
    loop {
        let rank_hosts =
            Hosts { rank: Some(rank), token: hosts.token.clone(), ..Hosts::new(hosts.addresses.clone()) };
        let rank_hosts = Hosts { knocked: Some(|| {}), ..rank_hosts };
        let member = DataParallel::join(rank_hosts, &strategy.parse()?, Format::F32, 3)?;
        let state = shared.clone();
        let mut member = member.with_state_provider(move || {
            Ok(state.lock().unwrap().iter().flat_map(|number: &f32| number.to_le_bytes()).collect())
        });
        let mut parameters = match member.take_received_state() {
            None => member.commit().map(|_| vec![7.0; LENGTH])?, // All ranks start before rank 2 fails.
            Some(state) => state.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect(),
        };
        assert_eq!(parameters.len(), LENGTH);
        loop {
            let view = member.views().last().unwrap();
            if view.members.len() == 4 && view.from > 0 && member.steps() >= view.from + 150 {
                let mean = member.mean(&mut parameters)?;
                let views = member.views().to_vec();
                member.leave()?;
                return Ok((mean, views));
            }
            if (rank, is_first_attempt, member.steps()) == (2, true, 20) {
                break;
            }
            shared.lock().unwrap().clone_from(&parameters);
            let mut gradient: Vec<f32> =
                (0..LENGTH).map(|index| parameters[index] - TARGETS[rank][index % 3]).collect();
            member.gradients(&mut parameters, &mut gradient, 8.0)?;
            parameters
                .iter_mut()
                .zip(gradient)
                .for_each(|(parameter, derivative)| *parameter -= 0.1 * derivative);
            member.stepped(&mut parameters)?;
            sleep(Duration::from_micros(200));
        }
        is_first_attempt = false;
    }
}

#[test]
fn late_rank_joins_the_group() {
    for (strategy, tolerance) in
        [("allreduce", 1e-4), ("allreduce:every=4", 1.0), ("gossip", 20.0), ("easgd:2", 20.0), ("auto", 20.0)]
    {
        let ranks = run_ranks(["127.0.0.1"; 4], move |hosts| train_with_rejoin(hosts, strategy));
        for (mean, views) in &ranks {
            assert_eq!(mean, &ranks[0].0, "{strategy}");
            assert!(is_near(mean, &[0, 1, 2, 3], tolerance), "{strategy}: {mean:?}");
            let mut members = views.last().unwrap().members.clone();
            members.sort_unstable();
            assert!(members.len() == 4 && members.starts_with(&[0, 1, 3]) && members[3] > 3, "{members:?}");
        }
    }
}
