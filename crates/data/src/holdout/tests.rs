//! Tests of the validation split.

use super::*;
use crate::testing::TestDir;
use crate::{Ratings, read, read_to_disk};
use std::collections::BTreeSet;

const SOURCES: [&str; 5] = [
    "sample:digits",
    "synth:softmax?n=900&columns=50&nonzeros=5&classes=4",
    "synth:lasso?n=300&columns=20",
    "synth:mf?n=9000&users=300&items=70",
    "synth:lda?docs=400&words=90&length=30",
];

fn options(source: &str, blocks: usize) -> ReadOptions {
    ReadOptions { blocks, targets: source.contains("lasso"), ..ReadOptions::default() }
}

/// Formats every sample as text, in block order.
fn format_samples(data: &Data) -> Vec<String> {
    let mut all = Vec::new();
    for block in &data.blocks {
        for index in 0..sample_count(block) {
            all.push(match &block.contents {
                Contents::Ratings(ratings) => {
                    format!("{} {} {}", ratings.users[index], ratings.items[index], ratings.ratings[index])
                }
                _ => format!("{:?}", select_samples(block, &[index])),
            });
        }
    }
    all
}

/// The two parts together contain exactly the original samples, regardless of the number of blocks and of
/// whether they are on disk.
#[test]
fn split_is_a_partition_independent_of_blocks() {
    let scratch = Scratch::new(&std::env::temp_dir());
    for source in SOURCES {
        let config = HoldOut { share: 0.1, seed: 3 };
        let original = read(source, &options(source, 1), None).unwrap();
        let all = format_samples(&original);
        let mut first_parts = None;
        for blocks in [1, 7, 64] {
            let options = options(source, blocks);
            let (training, validation) =
                hold_out(read(source, &options, None).unwrap(), config, &options).unwrap();
            let parts = [format_samples(&training), format_samples(&validation)];
            let mut both = parts.concat();
            both.sort();
            assert_eq!(
                both,
                {
                    let mut all = all.clone();
                    all.sort();
                    all
                },
                "{source}, {blocks} blocks"
            );
            let expected = (0.1 * all.len() as f64).round() as usize;
            assert!(
                parts[1].len() <= expected && parts[1].len() + expected / 10 >= expected,
                "{source}: {}",
                parts[1].len()
            );
            let contiguous = training.blocks.iter().scan(0, |end, block| {
                let is_next = block.first_row == *end && block.end_row > *end;
                *end = block.end_row;
                Some(is_next)
            });
            assert!(
                contiguous.zip(0..).all(|(is_next, id)| is_next && training.blocks[id].id == id as u32),
                "{source}"
            );
            assert_eq!(training.blocks.last().unwrap().end_row, training.shape.rows);
            assert_eq!(&parts, first_parts.get_or_insert_with(|| parts.clone()), "{source}, {blocks} blocks");

            let (metadata, _, store) = read_to_disk(source, &options, None, &scratch).unwrap();
            let ((metadata, store), validation_on_disk) =
                hold_out_on_disk((metadata, store), config, &scratch).unwrap();
            let loaded =
                |store: &BlockStore| (0..store.len()).map(|index| store.load(index, None).unwrap()).collect();
            assert_eq!(Data { blocks: loaded(&store), ..metadata }, training, "{source} on disk");
            assert_eq!(loaded(&validation_on_disk), validation.blocks, "{source} on disk");
        }
    }
}

/// The training part has the same shape as a file that contains only its rows.
#[test]
fn training_shape_excludes_held_out_rows() {
    let rows = |keep: &dyn Fn(usize) -> bool| -> Data {
        let indices = (0..200).filter(|row| keep(*row));
        let text: String =
            indices.map(|row| format!("{} 1:{row}.5 2:{}\n", row % 3, (row * 7) % 11)).collect();
        let reader = Box::new(std::io::Cursor::new(text));
        super::super::read_from(reader, "a.svm", &options("", 8), None).unwrap().0
    };
    let all = rows(&|_| true);
    let first_values = |data: &Data| -> BTreeSet<usize> {
        let value = |block: &Block, index: usize| match &block.contents {
            Contents::Dense(rows) => rows.values[index * rows.width],
            _ => unreachable!("dense"),
        };
        let rows =
            data.blocks.iter().flat_map(|block| (0..block.rows()).map(move |index| value(block, index)));
        rows.map(|value| value as usize).collect()
    };
    let (training, validation) = hold_out(all, HoldOut { share: 0.25, seed: 1 }, &options("", 8)).unwrap();
    let validation = first_values(&validation);
    assert_eq!(validation.len(), 50);
    let expected = rows(&|row| !validation.contains(&row)).shape;
    assert!((training.shape.mean_square / expected.mean_square - 1.0).abs() < 1e-12);
    assert_eq!(Shape { mean_square: 0.0, ..training.shape }, Shape { mean_square: 0.0, ..expected });
}

/// Training sees every user, item and class, however large the validation fraction is.
#[test]
fn every_class_user_and_item_keeps_a_training_sample() {
    for seed in 0..20 {
        let config = HoldOut { share: 0.8, seed };
        let data = read("synth:mf?n=900&users=200&items=60", &options("", 5), None).unwrap();
        let seen = |data: &Data| -> [BTreeSet<u32>; 2] {
            let collect_ids = |pick: fn(&Ratings) -> &Vec<u32>| {
                let all = data.blocks.iter().filter_map(|block| match &block.contents {
                    Contents::Ratings(ratings) => Some(pick(ratings).clone()),
                    _ => None,
                });
                all.flatten().collect()
            };
            [collect_ids(|ratings| &ratings.users), collect_ids(|ratings| &ratings.items)]
        };
        let before = seen(&data);
        let (training, _) = hold_out(data, config, &options("", 5)).unwrap();
        assert_eq!(seen(&training), before, "seed {seed}");
        let digits = read("sample:digits", &options("", 5), None).unwrap();
        let (training, _) = hold_out(digits, HoldOut { share: 0.99, seed }, &options("", 5)).unwrap();
        let classes: BTreeSet<u32> =
            training.blocks.iter().flat_map(|block| block.classes().to_vec()).collect();
        assert_eq!(classes.len(), 10, "seed {seed}");
    }
}

/// Each sample is as likely to be held out as any other.
#[test]
fn samples_are_selected_uniformly() {
    let mut held_out_counts = [0u32; 30];
    let text: String = (0..30).map(|row| format!("{} 1:{}\n", row % 2, row + 1)).collect();
    for seed in 0..2000 {
        let reader = Box::new(std::io::Cursor::new(text.clone()));
        let (data, _) = super::super::read_from(reader, "a.svm", &options("", 3), None).unwrap();
        let (_, validation) = hold_out(data, HoldOut { share: 0.2, seed }, &options("", 3)).unwrap();
        for block in &validation.blocks {
            let Contents::Dense(rows) = &block.contents else { unreachable!("dense") };
            rows.values.iter().for_each(|value| held_out_counts[*value as usize - 1] += 1);
        }
    }
    assert_eq!(held_out_counts.iter().sum::<u32>(), 2000 * 6);
    // The expected count is 400, with a standard deviation of 18.
    assert!(held_out_counts.iter().all(|count| (325..475).contains(count)), "{held_out_counts:?}");
}

#[test]
fn invalid_fraction_is_rejected_with_the_valid_range() {
    let error_for = |source: &str, share: f64| {
        let options = options(source, 4);
        let data = read(source, &options, None).unwrap();
        hold_out(data, HoldOut { share, seed: 1 }, &options).unwrap_err().to_string()
    };
    let error = error_for("synth:softmax?n=50&columns=9&nonzeros=3&classes=4", 0.95);
    assert!(
        error.contains("--validation 0.95") && error.contains("2 would be left to train on, for 4 classes"),
        "{error}"
    );
    assert!(error.ends_with("from 0.02 to 0.92"), "{error}");
    let error = error_for("synth:lda?docs=40&words=60&length=30", 0.001);
    assert!(
        error.contains("with 40 documents, nothing would be held out; use a fraction from 0.025 to 0.975"),
        "{error}"
    );
    let pairs = ReadOptions { pairing: super::super::Pairing::Adjacent, ..options("", 4) };
    let data = read("sample:digits", &pairs, None).unwrap();
    let error = hold_out(data, HoldOut { share: 0.1, seed: 1 }, &pairs).unwrap_err().to_string();
    assert!(error.contains("are pairs") && error.contains("held_out"), "{error}");
}

/// Even a rare class is represented in the validation part.
#[test]
fn split_is_stratified_by_class() {
    let text: String = (0..300).map(|row| format!("{} 1:{}\n", u32::from(row % 33 == 5), row + 1)).collect();
    for seed in 0..20 {
        let reader = Box::new(std::io::Cursor::new(text.clone()));
        let (data, _) = super::super::read_from(reader, "a.svm", &options("", 3), None).unwrap();
        let (_, validation) = hold_out(data, HoldOut { share: 0.1, seed }, &options("", 3)).unwrap();
        let classes: Vec<u32> = validation.blocks.iter().flat_map(|block| block.classes().to_vec()).collect();
        assert_eq!((classes.len(), classes.iter().sum::<u32>()), (30, 1), "9 of 300 are rare");
    }
}

#[test]
fn folds_are_stratified_and_hold_out_each_sample_once() {
    let sorted = |mut samples: Vec<String>| {
        samples.sort();
        samples
    };
    for source in SOURCES {
        let options = options(source, 7);
        let data = read(source, &options, None).unwrap();
        assert!(split_into_folds(&data, 1, 1, &options).is_err());
        assert!(split_into_folds(&data, data.shape.rows + 1, 1, &options).is_err());
        let Ok(folds) = split_into_folds(&data, 3, 1, &options) else {
            assert_eq!(data.shape.kind, Kind::Ratings);
            continue;
        };
        let all = sorted(format_samples(&data));
        assert_eq!(sorted(folds.iter().flat_map(|(_, held_out)| format_samples(held_out)).collect()), all);
        let count = |data: &Data, class: usize| {
            data.blocks.iter().flat_map(Block::classes).filter(|other| **other as usize == class).count()
        };
        for (training, held_out) in &folds {
            assert_eq!(sorted([format_samples(training), format_samples(held_out)].concat()), all);
            assert_eq!(training.shape.rows, format_samples(training).len());
            for class in 0..data.shape.classes.len() {
                assert!((3 * count(held_out, class)).abs_diff(count(&data, class)) < 3, "{source}");
            }
        }
    }
}

#[test]
fn continuous_labels_that_the_model_ignores_do_not_restrict_the_split() {
    let (directory, options) = (TestDir::new(), ReadOptions { any_labels: true, ..ReadOptions::default() });
    for distinct in [400, 300] {
        let rows: String = (0..400).map(|row| format!("{row},{}.5\n", row % distinct)).collect();
        directory.write("rows.csv", format!("x,label\n{rows}").as_bytes());
        let data = read(&directory.path("rows.csv"), &options, None).unwrap();
        assert_eq!(data.shape.classes.len(), distinct);
        let mut splits = split_into_folds(&data, 5, 1, &options).unwrap();
        splits.push(hold_out(data, HoldOut { share: 0.2, seed: 1 }, &options).unwrap());
        for (training, validation) in splits {
            assert_eq!([training, validation].map(|part| format_samples(&part).len()), [320, 80]);
        }
    }
}
