//! Tests of synthetic data and the built-in samples.

use super::*;

#[test]
fn generators_reject_invalid_parameters() {
    for (source, expected) in [
        ("synth:softmx", "did you mean softmax?"),
        ("synth:mf?user=3", "did you mean users?"),
        ("synth:mf?users", "expected key=value"),
        ("synth:mf?users=0", "users=0; expected an integer from 1 to"),
        ("synth:mf?n=1.5", "n=1.5; expected an integer"),
        ("synth:mf?noise=nan", "noise=nan; expected a number from 0"),
        ("synth:mf?part=half", "part=half; expected train or test"),
        ("synth:lda?words=1e9&topics=1e6", "too many numbers"),
        ("synth:softmax?nonzeros=2000", "nonzeros=2000; expected an integer from 1 to 1000"),
    ] {
        assert_rejected(read(source, &ReadOptions::default(), None), expected);
    }
    assert_rejected(
        read("synth:mf", &options_for(Kind::Documents), None),
        "contains ratings (synthetic), but documents are required",
    );
    assert_eq!(read("synth:mf?n=1e3", &ReadOptions::default(), None).unwrap().shape.samples, 1000);
    for (source, _) in generators() {
        assert!(read(&source, &ReadOptions::default(), None).is_ok(), "{source}");
    }
}

#[test]
fn test_part_shares_the_ground_truth_but_not_the_rows() {
    let train = read("synth:mf?noise=0", &ReadOptions::default(), None).unwrap();
    let test = read("synth:mf?noise=0&part=test&n=5000", &ReadOptions::default(), Some(&train)).unwrap();
    let cells = |data: &Data| {
        let mut cells = std::collections::BTreeMap::new();
        for block in &data.blocks {
            let Contents::Ratings(part) = &block.contents else { panic!("ratings") };
            for index in 0..part.ratings.len() {
                cells.insert((part.users[index], part.items[index]), part.ratings[index]);
            }
        }
        cells
    };
    let (train, test) = (cells(&train), cells(&test));
    let both = test.iter().filter_map(|(cell, rating)| train.get(cell).map(|other| (rating, other)));
    let both: Vec<_> = both.collect();
    // Without noise, a (user, item) pair has the same rating in both parts. Most pairs occur in only one
    // part.
    assert!(
        both.len() > 100 && both.len() < 2500 && both.iter().all(|(test, train)| test == train),
        "{}",
        both.len()
    );
}

#[test]
fn built_in_samples_load() {
    let train = read("sample:digits", &options_for(Kind::Labelled), None).unwrap();
    let test = read("sample:digits-test", &options_for(Kind::Labelled), Some(&train)).unwrap();
    assert_eq!((train.shape.rows, train.shape.columns, train.shape.classes.len()), (1438, 64, 10));
    assert_eq!(test.blocks.iter().map(Block::rows).sum::<usize>(), 359);
    for (name, _) in SAMPLES {
        assert!(read(&format!("sample:{name}"), &ReadOptions::default(), None).is_ok(), "{name}");
    }
}

#[test]
fn synthetic_regression_data_have_targets_and_validated_parameters() {
    let options = ReadOptions { targets: true, ..ReadOptions::default() };
    let source = "synth:lasso?n=2000&columns=8&support=8&correlation=0.9&noise=0";
    let data = read(source, &options, None).unwrap();
    assert_eq!((data.shape.rows, data.shape.columns), (2000, 8));
    let part = read(&format!("{source}&part=test"), &options, Some(&data)).unwrap();
    assert_ne!(data.blocks[0].contents, part.blocks[0].contents);
    let Contents::Dense(rows) = &data.blocks[0].contents else { panic!("dense") };
    assert_eq!(rows.targets.len(), rows.values.len() / 8);
    assert_rejected(read(source, &options_for(Kind::Labelled), None), "the model requires classes");
    assert_rejected(
        read("synth:lasso?correlation=2", &options, None),
        "correlation=2; expected a number from 0 to 1",
    );
    assert_rejected(
        read("synth:lasso?support=2000", &options, None),
        "support=2000; expected an integer from 0 to 1000",
    );
}
