//! Tests that small reductions across many ranks are bitwise identical to those on few ranks, and need few
//! messages.

#![expect(clippy::unwrap_used, reason = "a test")]

use dunlin_comm::cluster::run_sim;
use dunlin_comm::collective::{Node, Op, TreeReducer};
use dunlin_comm::{Buffer, Cluster, Comm, Message, Result, SimConfig};

const LENGTH: usize = 5;

/// Returns the values of a leaf. Their magnitudes vary so that every summation order rounds differently.
fn values(leaf: usize) -> Vec<f32> {
    let number = |i: usize| ((leaf * 7919 + i * 104_729 + 1) as f32).sin();
    (0..LENGTH).map(|i| number(i) * 10f32.powi((leaf * 31 + i) as i32 % 9 - 4)).collect()
}

fn add(left: &mut Buffer, right: &Buffer) {
    let right = right.slice::<f32>(0, LENGTH).unwrap();
    left.slice_mut::<f32>(0, LENGTH).unwrap().iter_mut().zip(right).for_each(|(a, b)| *a += b);
}

/// Reduces `leaves` leaves, assigned to the ranks in order, and returns the bits of the result.
fn reduce(comm: &mut Comm, leaves: usize, op: Op) -> Result<Vec<u32>> {
    let (rank, size) = (comm.rank(), comm.size());
    let mut reducer = TreeReducer::new(leaves);
    for leaf in leaves * rank / size..leaves * (rank + 1) / size {
        let values = Buffer::from(&values(leaf)[..]);
        reducer.push(Node::leaf(leaf), values, |left, right| match op {
            Op::Max => {
                let right = right.slice::<f32>(0, LENGTH).unwrap();
                let left = left.slice_mut::<f32>(0, LENGTH).unwrap();
                left.iter_mut().zip(right).for_each(|(a, b)| *a = a.max(*b));
            }
            _ => add(left, &right),
        });
    }
    let result = comm.all_reduce_tree::<f32>(reducer.into_parts(), leaves, LENGTH, op)?;
    Ok(result.slice::<f32>(0, LENGTH).unwrap().iter().map(|v| v.to_bits()).collect())
}

#[test]
fn results_on_many_ranks_are_bitwise_identical_to_one_rank() {
    for (ranks, leaves) in [(33, 33), (33, 100), (64, 64), (64, 200), (100, 131)] {
        for op in [Op::Sum, Op::Mean, Op::Max] {
            let reference = Cluster::Threads(1).run_closure(|comm| reduce(comm, leaves, op)).unwrap();
            let (results, report) = run_sim(&SimConfig::new(ranks, 5), |comm| reduce(comm, leaves, op));
            let results = results.unwrap();
            assert!(
                results.iter().all(|bits| *bits == reference[0]),
                "{ranks} ranks, {leaves} leaves, {op:?}"
            );
            assert!(results[0].iter().all(|bits| f32::from_bits(*bits).is_finite()));
            // Each rank sends its maximal subtrees, at most two per level, and receives one result.
            let max_frames = (ranks - 1) * (1 + 2 * leaves.next_power_of_two().ilog2() as usize);
            assert!((report.frames_delivered as usize) < max_frames, "{} frames", report.frames_delivered);
        }
    }
}

#[test]
fn one_leaf_per_rank_takes_two_messages_per_rank() {
    for ranks in [64, 96, 128] {
        let (sums, report) = run_sim(&SimConfig::new(ranks, 9), |comm| {
            let mut sum = [comm.rank() as u64, 1];
            comm.all_reduce(&mut sum, Op::Sum)?;
            Ok(sum)
        });
        let expected = [(ranks * (ranks - 1) / 2) as u64, ranks as u64];
        assert!(sums.unwrap().iter().all(|sum| *sum == expected));
        assert_eq!(report.frames_delivered as usize, 2 * (ranks - 1));
    }
}

/// Subgroups compute the correct sums for various group sizes and array lengths.
#[test]
fn subgroups_run_independent_collectives() {
    for (ranks, length) in [(5, 3), (5, 20_000), (70, 3)] {
        let body = |comm: &mut Comm| {
            let group: Vec<usize> = (0..ranks).filter(|rank| rank % 2 == comm.rank() % 2).collect();
            let mut sum = vec![comm.rank() as u64; length];
            let gathered = comm.with_subgroup(&group, |comm| {
                comm.all_reduce(&mut sum, Op::Sum)?;
                let all = comm.all_gather(Message::new(&comm.rank(), Buffer::new()))?;
                all.iter().map(|message| message.head()).collect::<Result<Vec<usize>>>()
            })?;
            assert_eq!(gathered, group);
            assert_eq!(sum, vec![group.iter().sum::<usize>() as u64; length]);
            comm.barrier()?;
            Ok(comm.with_subgroup(&[0], |_| Ok(())).is_ok())
        };
        let mut only_rank_0 = vec![false; ranks];
        only_rank_0[0] = true;
        assert_eq!(Cluster::Threads(ranks).run_closure(body).unwrap(), only_rank_0);
        assert_eq!(Cluster::Sim(SimConfig::new(ranks, 3)).run_closure(body).unwrap(), only_rank_0);
    }
}

#[test]
fn forty_threads_match_four_threads() {
    let reference = Cluster::Threads(4).run_closure(|comm| reduce(comm, 41, Op::Sum)).unwrap();
    let results = Cluster::Threads(40).run_closure(|comm| reduce(comm, 41, Op::Sum)).unwrap();
    assert!(results.iter().all(|bits| *bits == reference[0]));
}
