//! Tests of the sparse transfer of row blocks.

use super::*;
use crate::data::Contents;
use crate::rng::{Stream, stream};
use crate::table::Type;

/// Returns a random usage map in which workers touch few or many of the `bound` features.
pub(in crate::strategy) fn random_usage(
    rng: &mut Stream,
    workers: usize,
    bound: usize,
    specs: &[&TableSpec],
) -> FeatureUsage {
    let touched = |rng: &mut Stream| {
        let inverse_density = 1 + rng.below(6);
        let mut set = IndexSet::new(bound);
        (0..bound).filter(|_| rng.below(inverse_density) == 0).for_each(|feature| set.insert(feature));
        set
    };
    let mut touched: Vec<IndexSet> = (0..workers).map(|_| touched(rng)).collect();
    touched[0] = if rng.below(2) == 0 { IndexSet::new(bound) } else { touched[0].clone() };
    FeatureUsage { touched, bound, layouts: specs.iter().map(|spec| Layout::new(spec)).collect() }
}

/// Follows a row block around the ring. Every worker must receive each feature from the last worker that
/// touched it, and must expect that sender.
#[test]
fn each_feature_is_routed_to_its_next_user() {
    let bound = 70;
    for seed in 0..300 {
        let mut rng = stream(seed, "reach", &[]);
        let workers = 2 + rng.below(5);
        let usage = random_usage(&mut rng, workers, bound, &[]);
        let home = rng.below(workers);
        // Per worker and feature: the worker that last touched the received value.
        let mut arrived = vec![vec![None; bound]; workers];
        arrived[home] = vec![Some(home); bound];
        let mut last = vec![home; bound];
        for hop in 0..workers {
            let from = (home + workers - hop) % workers;
            let features = usage.features_for(from, home);
            for feature in (0..bound).filter(|feature| features.contains(*feature)) {
                assert_eq!(arrived[from][feature], Some(last[feature]), "seed {seed}: feature {feature}");
                last[feature] = from;
            }
            let pieces = usage.receivers(from, home);
            assert_eq!(
                pieces[0].0,
                (from + workers - 1) % workers,
                "seed {seed}: the next worker always gets a message"
            );
            for (to, piece) in pieces {
                let senders = usage.senders(to, home);
                let known = senders.iter().find(|(worker, _)| *worker == from).map(|(_, set)| set);
                assert_eq!(known, Some(&piece), "seed {seed}: {from} to {to}, home {home}");
                for feature in (0..bound).filter(|feature| piece.contains(*feature)) {
                    arrived[to][feature] = Some(last[feature]);
                }
            }
        }
        assert_eq!(
            arrived[home],
            last.into_iter().map(Some).collect::<Vec<_>>(),
            "seed {seed}: complete at home"
        );
    }
}

#[test]
fn extract_and_scatter_round_trip() {
    let specs = [
        TableSpec::new("items", 50, 5),
        TableSpec::new("weights", 7, 50).axis(Axis::Output),
        TableSpec::new("sums", 50, 3).element(Type::F64),
        TableSpec::new("classes", 7, 50).element(Type::F64).axis(Axis::Output),
    ];
    for seed in 0..300 {
        let mut rng = stream(seed, "piece", &[]);
        let slot = rng.below(specs.len());
        let spec = &specs[slot];
        let start = rng.below(spec.rows);
        let rows = start..start + rng.below(spec.rows - start + 1);
        let usage = random_usage(&mut rng, 3, 50, &specs.iter().collect::<Vec<_>>());
        let (set, bytes) = (&usage.touched[1], rows.len() * spec.bytes_per_row());
        let values = Buffer::from(&(0..bytes).map(|_| rng.next() as u8).collect::<Vec<_>>()[..]);
        let piece = usage.extract(slot, &rows, set, values.bytes());
        assert_eq!(piece.len(), usage.bytes(slot, &rows, set), "seed {seed}");
        let mut restored = Buffer::zeroed(bytes);
        usage.scatter(slot, &rows, set, &piece, restored.bytes_mut());
        let (size, by_columns) = (spec.element.bytes(), spec.axis == Axis::Output);
        for (index, (restored, value)) in
            restored.bytes().chunks(size).zip(values.bytes().chunks(size)).enumerate()
        {
            let (row, column) = (index / spec.stride(), index % spec.stride());
            let feature = if by_columns { column } else { rows.start + row };
            let is_selected = column < spec.width && set.contains(feature);
            assert_eq!(
                restored,
                if is_selected { value } else { &[0; 8][..size] },
                "seed {seed}: {row}, {column}"
            );
        }
    }
}

#[test]
fn sparse_transfer_is_enabled_only_when_it_saves_bytes() {
    let unpadded = TableSpec::new("items", 100, 32);
    let first_features = |count: usize| {
        let mut set = IndexSet::new(100);
        (0..count).for_each(|feature| set.insert(feature));
        set
    };
    let usage = |counts: [usize; 2], spec: &TableSpec, is_one_host: bool| {
        FeatureUsage::new(counts.map(first_features).into(), 100, &[spec], is_one_host)
    };
    assert!(usage([80, 100], &unpadded, false).is_none(), "both workers touch most features");
    assert!(usage([60, 100], &unpadded, false).is_some() && usage([60, 100], &unpadded, true).is_none());
    let uneven = usage([80, 30], &unpadded, true).expect("one worker touches few features");
    assert_eq!(
        (
            uneven.features_for(0, 5).count(),
            uneven.features_for(1, 5).count(),
            uneven.features_for(1, 1).count()
        ),
        (100, 30, 100)
    );
    let padded = TableSpec::new("items", 100, 33);
    assert!(usage([100, 100], &padded, false).is_some() && usage([100, 100], &padded, true).is_none());
}

#[test]
fn touched_features_are_collected_from_blocks() {
    let replica = |spec| crate::table::Replica::new(spec, false);
    let weights = TableSpec::new("weights", 3, 11).axis(Axis::Output); // Ten features and a bias.
    let params = Params { replicas: vec![replica(weights)], lanes: 2 };
    let block = |contents| Block { id: 0, first_row: 0, end_row: 1, contents };
    let mut touched = TouchedFeatures::new(&params, &[0], 10);
    let rows = crate::data::SparseRows {
        offsets: vec![0, 3],
        columns: vec![2, 5, 40],
        values: vec![1.0; 3],
        classes: vec![0],
        ..Default::default()
    };
    touched.add(&block(Contents::Sparse(rows)));
    let listed: Vec<usize> = touched.set.runs(0..11).into_iter().flatten().collect();
    assert_eq!(listed, [2, 5, 10], "features that only the test data has are ignored");
    touched.add(&block(Contents::Dense(Default::default())));
    assert_eq!(touched.set, IndexSet::all(11));
}
