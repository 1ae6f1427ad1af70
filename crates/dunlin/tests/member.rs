//! Programs that train by themselves, each a rank: threads here, with connections of their own as if they were alone.

use dunlin::Result;
use dunlin::codec::quantization::Format;
use dunlin::comm::Hosts;
use dunlin::comm::time::sleep;
use dunlin::data_parallel::{DataParallel, View};
use dunlin::replica::overlap::BUCKET_LEN;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::thread::spawn;
use std::time::Duration;

/// Numbers of a replica: more than ranks, so that each has a part of a centre to look after.
const LENGTH: usize = 301;

/// What a rank is drawn to, again and again.
const GOALS: [[f32; 3]; 4] = [[1.0, 0.0, 2.0], [3.0, 1.0, 2.0], [-10.0, 50.0, 7.0], [5.0, 2.0, -1.0]];

/// Gradient descent on the mean of |θ − goal|² / 2 over the ranks, of which rank 2 is lost after `lives` steps.
fn train(hosts: Hosts, strategy: &str, (steps, lives): (u64, u64)) -> Result<(Vec<f32>, Vec<View>)> {
    let goal = GOALS[hosts.rank.unwrap()];
    let mut member = DataParallel::join(hosts, &strategy.parse().unwrap(), Format::F32, 3)?;
    let rank = member.id();
    let mut parameters = vec![if rank == 0 { 7.0 } else { 0.0 }; LENGTH];
    member.begin(&mut parameters)?;
    assert_eq!(parameters, [7.0; LENGTH], "as rank 0 begins");
    for step in 0..steps {
        if rank == 2 && step == lives {
            return Ok(Default::default()); // its end closes all that it had
        }
        let mut gradient: Vec<f32> = (0..LENGTH).map(|at| parameters[at] - goal[at % 3]).collect();
        member.gradients(&mut parameters, &mut gradient, 8.0)?;
        parameters.iter_mut().zip(gradient).for_each(|(own, slope)| *own -= 0.1 * slope);
        member.stepped(&mut parameters)?;
        sleep(Duration::from_micros(200)); // letters need time
    }
    let mean = member.mean(&mut parameters)?;
    let views = member.views().to_vec();
    member.leave()?;
    Ok((mean, views))
}

/// What `work` makes of each of four ranks, at these addresses.
fn ranks<T: Send + 'static>(
    addresses: [&str; 4],
    work: impl Fn(Hosts) -> Result<T> + Copy + Send + 'static,
) -> Vec<T> {
    let listeners = addresses.map(|address| TcpListener::bind((address, 0)).unwrap());
    let addresses: Vec<String> = listeners.iter().map(|at| at.local_addr().unwrap().to_string()).collect();
    drop(listeners);
    let start = |rank| {
        let hosts = Hosts { rank: Some(rank), token: "grey plover".into(), ..Hosts::new(addresses.clone()) };
        spawn(move || work(hosts).unwrap())
    };
    let ranks: Vec<_> = (0..4).map(start).collect();
    ranks.into_iter().map(|rank| rank.join().unwrap()).collect()
}

fn run(strategy: &'static str, steps: u64, lives: u64) -> Vec<(Vec<f32>, Vec<View>)> {
    ranks(["127.0.0.1"; 4], move |hosts| train(hosts, strategy, (steps, lives)))
}

/// True if `mean` is that of what `ranks` are drawn to, but for `near`.
fn is_near(mean: &[f32], ranks: &[usize], near: f32) -> bool {
    let apart = mean.iter().zip(goal(ranks).into_iter().cycle()).map(|(own, goal)| (own - goal).abs());
    apart.fold(0.0, f32::max) < near
}

/// The mean of what `ranks` are drawn to.
fn goal(ranks: &[usize]) -> [f32; 3] {
    [0, 1, 2].map(|at| ranks.iter().map(|rank| GOALS[*rank][at]).sum::<f32>() / ranks.len() as f32)
}

#[test]
fn ranks_agree_in_every_way() {
    for (strategy, near) in [
        ("allreduce", 1e-4),
        ("allreduce:every=4", 1.0),
        ("gossip:pairs", 3.0),
        ("gossip", 20.0),
        ("easgd:2", 20.0),
        ("downpour", 20.0),
    ] {
        let ranks = run(strategy, 200, 200);
        for (mean, views) in &ranks {
            assert_eq!((mean, views.len()), (&ranks[0].0, 1), "{strategy}");
            assert!(is_near(mean, &[0, 1, 2, 3], near), "{strategy}: {mean:?}");
        }
    }
}

#[test]
fn those_that_are_left_go_on() {
    for (strategy, near) in [
        ("allreduce", 1e-4),
        ("allreduce:every=4", 1.0),
        ("gossip:pairs", 3.0),
        ("gossip", 20.0),
        ("easgd:2", 20.0),
        ("downpour", 20.0),
    ] {
        let mut ranks = run(strategy, 300, 30);
        ranks.remove(2);
        for (mean, views) in &ranks {
            assert_eq!(mean, &ranks[0].0, "{strategy}");
            assert!(is_near(mean, &[0, 1, 3], near), "{strategy}: {mean:?}");
            assert_eq!((&views[1].members[..], views.len()), (&[0, 1, 3][..], 2));
            if strategy == "allreduce" {
                assert_eq!(views[1].from, 31, "of step 30 its part is missing");
            }
        }
    }
}

/// What becomes of gradients in a rank of several hosts, some of which goes ahead; rank 2 is lost after some steps, or changes its gradient.
fn go_ahead(hosts: Hosts, (goes, changes, is_lost): (bool, bool, bool)) -> Result<(Vec<u32>, bool)> {
    let length = 2 * BUCKET_LEN + 7;
    let mut member = DataParallel::join(hosts, &"allreduce".parse()?, Format::F32, 3)?;
    let (rank, mut parameters) = (member.id(), vec![0.0f32; length]);
    member.begin(&mut parameters)?;
    for step in 0..6 {
        let slope = |at: usize| parameters[at] - ((at * (rank + 3) + step) % 11) as f32 / 7.0;
        let mut gradient: Vec<f32> = (0..length).map(slope).collect();
        for start in [length - 9, BUCKET_LEN + 3, 7, 0] {
            if goes {
                member.reduce_finished(&gradient, start, 3.0)?;
            }
            if (rank, step, start, is_lost) == (2, 3, 7, true) {
                return Ok(Default::default());
            }
        }
        if changes && rank == 1 {
            gradient[length - 2] += 1.0;
        }
        let samples = member.gradients(&mut parameters, &mut gradient, 3.0)?;
        assert_eq!(samples, if is_lost && step >= 3 { 9.0 } else { 12.0 }, "step {step}");
        parameters.iter_mut().zip(gradient).for_each(|(own, slope)| *own -= 0.1 * slope);
        member.stepped(&mut parameters)?;
    }
    let goes_ahead = member.can_overlap(length);
    member.leave()?;
    Ok((parameters.into_iter().map(f32::to_bits).collect(), goes_ahead))
}

#[test]
fn gradients_that_go_ahead_change_no_bit() {
    let far = ["127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.5"]; // each is called from 127.0.0.1
    for changes in [false, true] {
        let plain = ranks(["127.0.0.1"; 4], move |hosts| go_ahead(hosts, (false, changes, false)));
        let ahead = ranks(far, move |hosts| go_ahead(hosts, (true, changes, false)));
        assert!(ahead.iter().all(|rank| rank.0 == plain[0].0), "changed: {changes}");
        assert_eq!(ahead.iter().map(|rank| rank.1).collect::<Vec<_>>(), [!changes; 4]);
    }
    let [plain, ahead] = [(["127.0.0.1"; 4], false), (far, true)]
        .map(|(addresses, goes)| ranks(addresses, move |hosts| go_ahead(hosts, (goes, false, true))));
    for rank in [0, 1, 3] {
        assert!(ahead[rank].0 == plain[0].0 && plain[rank].0 == plain[0].0 && ahead[rank].1);
    }
}

/// As [`train`], but that rank 2 is gone after 20 steps, comes again as somebody who knows nothing, and all do 150 steps more.
fn train_on(hosts: Hosts, strategy: &str) -> Result<(Vec<f32>, Vec<View>)> {
    let rank = hosts.rank.unwrap();
    let place = Arc::new(Mutex::new(vec![7.0; LENGTH]));
    let mut is_new = true;
    loop {
        let own =
            Hosts { rank: Some(rank), token: hosts.token.clone(), ..Hosts::new(hosts.addresses.clone()) };
        let own = Hosts { knocked: Some(|| {}), ..own };
        let member = DataParallel::join(own, &strategy.parse()?, Format::F32, 3)?;
        let told = place.clone();
        let mut member = member.with_state_provider(move || {
            Ok(told.lock().unwrap().iter().flat_map(|number: &f32| number.to_le_bytes()).collect())
        });
        let mut parameters = match member.take_received_state() {
            None => vec![7.0; LENGTH],
            Some(told) => told.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect(),
        };
        assert_eq!(parameters.len(), LENGTH);
        loop {
            let now = member.views().last().unwrap();
            if now.members.len() == 4 && now.from > 0 && member.steps() >= now.from + 150 {
                let mean = member.mean(&mut parameters)?;
                let views = member.views().to_vec();
                member.leave()?;
                return Ok((mean, views));
            }
            if (rank, is_new, member.steps()) == (2, true, 20) {
                break;
            }
            place.lock().unwrap().clone_from(&parameters);
            let mut gradient: Vec<f32> = (0..LENGTH).map(|at| parameters[at] - GOALS[rank][at % 3]).collect();
            member.gradients(&mut parameters, &mut gradient, 8.0)?;
            parameters.iter_mut().zip(gradient).for_each(|(own, slope)| *own -= 0.1 * slope);
            member.stepped(&mut parameters)?;
            sleep(Duration::from_micros(200));
        }
        is_new = false;
    }
}

#[test]
fn one_that_comes_later_takes_part() {
    for (strategy, near) in
        [("allreduce", 1e-4), ("allreduce:every=4", 1.0), ("gossip", 20.0), ("easgd:2", 20.0), ("auto", 20.0)]
    {
        let ranks = ranks(["127.0.0.1"; 4], move |hosts| train_on(hosts, strategy));
        for (mean, views) in &ranks {
            assert_eq!(mean, &ranks[0].0, "{strategy}");
            assert!(is_near(mean, &[0, 1, 2, 3], near), "{strategy}: {mean:?}");
            let mut members = views.last().unwrap().members.clone();
            members.sort_unstable();
            assert!(members.len() == 4 && members.starts_with(&[0, 1, 3]) && members[3] > 3, "{members:?}");
        }
    }
}
