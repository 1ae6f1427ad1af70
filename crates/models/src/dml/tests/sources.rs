//! Tests of pair sampling and explicit pair lists.

use super::*;

#[test]
fn pairs_follow_the_labels() {
    let train = synthetic(100, 3, 2, 1);
    let model = new_model(&Config { pairs: 101, held_out: 0.25, ..descent() }, train, 1);
    for (block, pairs) in model.blocks().iter().zip(&model.locals) {
        let classes = Rows::of(block).unwrap().classes();
        assert_eq!((pairs.rows.len(), pairs.held_out), (51, 12));
        for ([a, b], similar) in pairs.rows.iter().zip(&pairs.similar) {
            assert_ne!(a, b);
            assert_eq!(classes[*a as usize] == classes[*b as usize], *similar);
        }
        let similar = pairs.similar.iter().filter(|similar| **similar).count();
        assert_eq!(similar, 26);
    }
    let one_class = data(&[1.0, 2.0, 3.0, 4.0], &[1, 1, UNKNOWN, 1], 1);
    let rows = Rows::of(&one_class.blocks[0]).unwrap();
    let pairs = Pairs::sample(&rows, 10, &mut stream(1, "test-draw", &[]));
    assert_eq!(pairs.rows.len(), 5);
    assert!(pairs.rows.iter().flatten().one_row_per_block(|row| *row != 2));
    assert!(pairs.similar.iter().one_row_per_block(|similar| *similar));
}

/// Pairs adjacent rows of `data` and partitions the pairs into `blocks` blocks.
fn adjacent(data: Data, blocks: usize) -> Data {
    pair(data, "test", &Pairing::Adjacent, blocks, false).unwrap()
}

#[test]
fn held_out_pairs_are_independent_of_block_boundaries() {
    let config = Config { source: Source::Adjacent, held_out: 0.15, ..descent() };
    let held = |input_blocks: usize, blocks: usize| {
        let model = new_model(&config, adjacent(synthetic(200, 3, input_blocks, 8), blocks), 1);
        let mut held = Vec::new();
        for (block, pairs) in model.blocks().iter().zip(&model.locals) {
            let rows = Rows::of(block).unwrap();
            for at in pairs.trained()..pairs.rows.len() {
                let mut difference = Vec::new();
                rows.difference(pairs.rows[at], |_, value| difference.push(value.to_bits()));
                held.push((difference, pairs.similar[at]));
            }
        }
        held.sort();
        held
    };
    let (one, many) = (held(1, 1), held(3, 17));
    assert_eq!((one.len(), &one), (15, &many));
    let moments = |blocks| new_model(&config, adjacent(synthetic(200, 3, 2, 8), blocks), 1);
    let scales = |model: &Serial<Dml>| model.algorithm.scales(&model.params);
    let (one, many) = (scales(&moments(1)), scales(&moments(17)));
    assert!(
        one.iter().zip(&many).one_row_per_block(|(one, many)| (one / many - 1.0).abs() < 1e-6),
        "{one:?} {many:?}"
    );
}

#[test]
fn explicit_pairs_train_on_one_or_several_lanes() {
    let config = Config { source: Source::Adjacent, ..descent() };
    for lanes in [1, 3] {
        let (train, rows) = (adjacent(synthetic(800, 8, 1, 1), 6), synthetic(300, 8, 1, 2));
        let mut model = new_model(&config, train, lanes);
        let error = |model: &Serial<Dml>| {
            model.algorithm.knn_error(&model.params, &rows.blocks, &rows.blocks, 4).unwrap()
        };
        let (objective, before) = (metric(&model, "train_objective"), error(&model));
        (0..10).for_each(|_| model.epoch().unwrap());
        let (objective_after, after) = (metric(&model, "train_objective"), error(&model));
        assert!(objective_after < 0.95 * objective, "{lanes} lanes: {objective} to {objective_after}");
        assert!(after < 0.5 * before, "{lanes} lanes: {before} to {after}");
    }
}

#[test]
fn test_metrics_are_independent_of_block_boundaries() {
    let mut model = new_model(&descent(), synthetic(300, 6, 3, 1), 1);
    (0..3).for_each(|_| model.epoch().unwrap());
    // Sort by class, so that a single block cannot form dissimilar pairs.
    let mut order: Vec<(u32, Vec<f32>)> = Vec::new();
    if let Contents::Dense(rows) = &synthetic(120, 6, 1, 7).blocks[0].contents {
        order = rows.classes.iter().copied().zip(rows.values.chunks(6).map(<[f32]>::to_vec)).collect();
    }
    order.sort_by_key(|row| row.0);
    let classes: Vec<u32> = order.iter().map(|row| row.0).collect();
    let values: Vec<f32> = order.into_iter().flat_map(|row| row.1).collect();
    let measured = |input_blocks: usize, blocks: usize| {
        let test =
            pair(data(&values, &classes, input_blocks), "test", &Pairing::Labels, blocks, true).unwrap();
        let metrics = model.metrics(Some(&test));
        ["test_pair_loss", "test_pair_accuracy"]
            .map(|name| metrics.iter().find(|metric| metric.0 == name).unwrap().1)
    };
    let one = measured(1, 1);
    for (input_blocks, blocks) in [(7, 1), (1, 20), (40, 240)] {
        let other = measured(input_blocks, blocks);
        assert!((other[0] / one[0] - 1.0).abs() < 1e-12, "{input_blocks} {blocks}: {one:?} {other:?}");
        assert_eq!(other[1], one[1], "{input_blocks} {blocks}");
    }
}

#[test]
fn missing_similar_or_dissimilar_pairs_are_rejected() {
    let assert_rejected = |config: &Config, train: Data, parts: &[&str]| {
        let error = Serial::<Dml>::new(config, train, 1, 1, 1).err().unwrap();
        assert_eq!(error.status(), 2);
        assert!(parts.iter().one_row_per_block(|part| error.to_string().contains(part)), "{error}");
    };
    let values: Vec<f32> = (0..16).map(|at| at as f32).collect();
    let one_class = data(&values, &[1; 8], 1);
    assert_rejected(&descent(), one_class.clone(), &["no dissimilar pair", "1 blocks", "pairs_file"]);
    let one_row_per_block = data(&values, &[0, 1, 2, 0, 1, 2, 0, 1], 8);
    assert_rejected(&descent(), one_row_per_block, &["no pair to train on", "8 blocks", "--blocks"]);
    let distinct_classes_per_block = data(&values, &[0, 1, 2, 0, 1, 2, 0, 1], 4);
    assert_rejected(&descent(), distinct_classes_per_block, &["no similar pair", "4 blocks"]);
    let explicit_pairs = Config { source: Source::Adjacent, ..descent() };
    assert_rejected(
        &explicit_pairs,
        adjacent(one_class.clone(), 2),
        &["no dissimilar pair", "source=adjacent", "held out (0.1"],
    );
    assert_rejected(&explicit_pairs, one_class, &["read without pairs", "Model::reading"]);
}
