//! Tests of datasets that are built from in-memory arrays.

use super::*;
use crate::{ClassWeights, Layout, Ratings, UNKNOWN, read};

fn options(kind: Kind) -> ReadOptions {
    ReadOptions { blocks: 7, kind: Some(kind), ..ReadOptions::default() }
}

/// Returns the offsets, columns, values and labels of all rows of `data`.
fn csr(data: &Data) -> (Vec<i64>, Vec<i32>, Vec<f32>, Vec<i64>) {
    let (mut offsets, mut columns, mut values, mut labels) = (vec![0], Vec::new(), Vec::new(), Vec::new());
    for block in &data.blocks {
        labels.extend(block.classes().iter().map(|class| data.shape.classes[*class as usize]));
        let first = columns.len() as i64;
        let ends = match &block.contents {
            Contents::Sparse(rows) => {
                columns.extend(rows.columns.iter().map(|column| *column as i32));
                values.extend(&rows.values);
                rows.offsets.clone()
            }
            Contents::Documents(rows) => {
                columns.extend(rows.words.iter().map(|word| *word as i32));
                values.extend(rows.counts.iter().map(|count| *count as f32));
                rows.offsets.clone()
            }
            _ => panic!("expected sparse rows or documents"),
        };
        offsets.extend(ends[1..].iter().map(|end| first + i64::from(*end)));
    }
    (offsets, columns, values, labels)
}

#[test]
fn csr_input_matches_file_input() {
    let options = options(Kind::Labelled);
    let file = read("synth:softmax?n=300&columns=50&nonzeros=5&classes=4", &options, None).unwrap();
    let (offsets, columns, values, labels) = csr(&file);
    let table = Csr::new(&offsets, &columns, &values, file.shape.columns).unwrap();
    let data = Data::from_csr(table, Labels::Classes(&labels), &options, None).unwrap();
    assert_eq!((&data.shape, &data.blocks), (&file.shape, &file.blocks));
}

#[test]
fn dense_input_matches_file_input_in_both_layouts_and_precisions() {
    for layout in [Layout::Dense, Layout::Sparse, Layout::Auto] {
        let options = ReadOptions { layout, ..options(Kind::Labelled) };
        let file = read("sample:digits", &options, None).unwrap();
        let dense =
            read("sample:digits", &ReadOptions { layout: Layout::Dense, ..options.clone() }, None).unwrap();
        let values: Vec<f32> =
            dense.blocks.iter().flat_map(|block| values(&block.contents).to_vec()).collect();
        let classes = file.blocks.iter().flat_map(Block::classes);
        let labels: Vec<i64> = classes.map(|class| file.shape.classes[*class as usize]).collect();
        let labels = Labels::Classes(&labels);
        let data = Data::from_dense(&values, file.shape.columns, labels, &options, None).unwrap();
        assert_eq!((&data.shape, &data.blocks), (&file.shape, &file.blocks), "{layout:?}");
        let doubles: Vec<f64> = values.iter().copied().map(f64::from).collect();
        assert_eq!(Data::from_dense(&doubles, file.shape.columns, labels, &options, None).unwrap(), data);
    }
}

#[test]
fn ratings_and_counts_match_file_input() {
    let read_options = options(Kind::Ratings);
    let file = read("synth:mf?n=900&users=50&items=20", &read_options, None).unwrap();
    let mut all = Ratings::default();
    for block in &file.blocks {
        let Contents::Ratings(part) = &block.contents else { panic!("ratings") };
        all.users.extend(&part.users);
        all.items.extend(&part.items);
        all.ratings.extend(&part.ratings);
    }
    let data = Data::from_ratings(all, file.names.clone(), &read_options, None).unwrap();
    assert!(data.blocks == file.blocks && data.names == file.names);
    // The two paths sum in different orders.
    assert!((data.shape.mean_target - file.shape.mean_target).abs() < 1e-12);
    let (mean_target, mean_square) = (file.shape.mean_target, file.shape.mean_square);
    assert_eq!(Shape { mean_target, mean_square, ..data.shape }, file.shape);

    let read_options = options(Kind::Documents);
    let file = read("synth:lda?docs=40&words=60&length=30", &read_options, None).unwrap();
    let (offsets, words, counts, _) = csr(&file);
    let table = Csr::new(&offsets, &words, &counts, file.shape.columns).unwrap();
    let data = Data::from_counts(table, &read_options, None).unwrap();
    assert_eq!((&data.shape, &data.blocks), (&file.shape, &file.blocks));
}

#[test]
fn large_values_get_an_origin_that_test_data_share() {
    let options = ReadOptions { from_origins: true, any_labels: true, ..options(Kind::Labelled) };
    let values = [1.7e9, 1.0, 1.7e9 + 1.0, 2.0, 1.7e9 + 3.0, 3.0];
    let train = Data::from_dense(&values, 2, Labels::None, &options, None).unwrap();
    assert_eq!(train.names.origins, [1.7e9, 0.0]);
    let all: Vec<f32> =
        train.blocks.iter().flat_map(|block| super::values(&block.contents).to_vec()).collect();
    assert_eq!(all, [0.0, 1.0, 1.0, 2.0, 3.0, 3.0]);
    let test = Data::from_dense(&[1.7e9 + 5.0, 0.5], 2, Labels::None, &options, Some(&train)).unwrap();
    assert_eq!(super::values(&test.blocks[0].contents), [5.0, 0.5]);
}

#[test]
fn unseen_labels_are_unknown() {
    let options = options(Kind::Labelled);
    let train = Data::from_dense(&[1.0, 2.0, 3.0], 1, Labels::Classes(&[5, -3, 5]), &options, None).unwrap();
    let test = Data::from_dense(&[1.0, 2.0], 1, Labels::Classes(&[4, 5]), &options, Some(&train)).unwrap();
    let classes: Vec<u32> = test.blocks.iter().flat_map(|block| block.classes().to_vec()).collect();
    assert_eq!((classes, test.shape), (vec![UNKNOWN, 1], train.shape));
}

#[test]
fn invalid_values_are_reported_with_their_position() {
    let classification = options(Kind::Labelled);
    let (classes, targets) =
        (Labels::Classes(&[1, 2]), ReadOptions { targets: true, ..classification.clone() });
    let positive = ReadOptions { non_negative: true, any_labels: true, ..classification.clone() };
    let dense = |values: &[f64], columns, labels, options: &ReadOptions| {
        Data::from_dense(values, columns, labels, options, None).unwrap_err().to_string()
    };
    let cases = [
        (dense(&[1.0, 2.0, 3.0, f64::NAN], 2, classes, &classification), "row 1, column 1: value NaN"),
        (dense(&[1.0, 2.0, 1e39, 4.0], 2, classes, &classification), "row 1, column 0: value inf"),
        (
            dense(&[1.0, 2.0, 3.0, -4.0], 2, Labels::None, &positive),
            "row 1, column 1: value -4; this model requires non-negative",
        ),
        (
            dense(&[1.0, 2.0, 3.0], 2, Labels::Classes(&[1]), &classification),
            "3 values cannot be divided into rows",
        ),
        (dense(&[], 2, classes, &classification), "0 rows of 2 columns"),
        (dense(&[1.0], 0, classes, &classification), "1 rows of 0 columns"),
        (dense(&[1.0, 2.0, 3.0], 1, classes, &classification), "3 rows, but 2 labels"),
        (dense(&[1.0, 2.0], 1, Labels::Classes(&[4, 4]), &classification), "all 2 rows have the label 4"),
        (dense(&[1.0, 2.0], 1, Labels::None, &classification), "no labels were given"),
        (dense(&[1.0, 2.0], 1, Labels::Targets(&[1.0, f64::INFINITY]), &targets), "row 1: target inf"),
        (
            dense(&[1.0, 2.0], 1, Labels::Targets(&[1.0, 2.0]), &classification),
            "these labels are regression targets",
        ),
    ];
    for (actual, expected) in cases {
        assert!(actual.contains(expected), "{actual:?} lacks {expected:?}");
    }
}

#[test]
fn inconsistent_csr_arrays_are_rejected() {
    let cases: [(&[i64], &[i32], &str); 6] = [
        (&[0, 1, 3], &[0, 1], "offsets from 0 to 3"),
        (&[], &[], "offsets from 0 to 0"),
        (&[0, 2, 1, 2], &[0, 1], "row 1 ends before it begins"),
        (&[0, 2], &[1, 0], "row 0: column indices must be strictly increasing"),
        (&[0, 1, 2], &[0, 4], "row 1: column indices must be strictly increasing and below 4"),
        (&[0, 1, 2], &[0, -1], "row 1"),
    ];
    for (offsets, indices, expected) in cases {
        let values = vec![1.0; indices.len()];
        let actual = Csr::new(offsets, indices, &values, 4).unwrap_err().to_string();
        assert!(actual.contains(expected), "{actual:?} lacks {expected:?}");
    }
    let fractional_counts = Csr::new(&[0, 1], &[2], &[0.5], 4).unwrap();
    let actual =
        Data::from_counts(fractional_counts, &options(Kind::Documents), None).unwrap_err().to_string();
    assert!(actual.contains("row 0, column 2: count 0.5"), "{actual}");
}

#[test]
fn invalid_ratings_are_rejected() {
    let names = Names { rows: vec!["a".into()], columns: vec!["b".into()], ..Names::default() };
    let ratings = |user, rating| Ratings { users: vec![user], items: vec![0], ratings: vec![rating] };
    let read_options = options(Kind::Ratings);
    let error_for =
        |ratings| Data::from_ratings(ratings, names.clone(), &read_options, None).unwrap_err().to_string();
    assert!(error_for(ratings(1, 3.0)).contains("rating 0: user 1 and item 0; there are 1 users"));
    assert!(error_for(ratings(UNKNOWN, 3.0)).contains("rating 0"));
    assert!(error_for(ratings(0, f32::NAN)).contains("rating 0: NaN"));
    assert!(error_for(Ratings::default()).contains("no ratings"));
    let train = Data::from_ratings(ratings(0, 3.0), names.clone(), &read_options, None).unwrap();
    let test =
        Data::from_ratings(ratings(UNKNOWN, 2.0), Names::default(), &read_options, Some(&train)).unwrap();
    assert_eq!(test.shape, train.shape);
}

#[test]
fn weights_are_stored_and_zero_weight_rows_are_dropped() {
    let options = options(Kind::Labelled);
    let values: Vec<f64> = (0..20).map(f64::from).collect();
    let classes = [3, 5, 3, 9, 5, 3, 3, 5, 3, 5];
    let weights = [1.0, 2.0, 0.5, 0.0, 1.0, 1.0, 0.0, 4.0, 1.0, 0.25];
    let kept_rows: Vec<usize> = (0..10).filter(|row| weights[*row] > 0.0).collect();
    let pick = |from: &[f64]| kept_rows.iter().map(|row| from[*row]).collect::<Vec<f64>>();
    let kept_values: Vec<f64> =
        kept_rows.iter().flat_map(|row| [values[2 * row], values[2 * row + 1]]).collect();
    let kept_classes: Vec<i64> = kept_rows.iter().map(|row| classes[*row]).collect();
    let kept_weights = pick(&weights);
    let labels = Labels::Classes(&classes).weighted(&weights);
    let expected = Labels::Classes(&kept_classes).weighted(&kept_weights);
    let expected = Data::from_dense(&kept_values, 2, expected, &options, None).unwrap();
    assert_eq!(
        (expected.shape.rows, expected.shape.total_weight, expected.shape.mean_weight()),
        (8, 10.75, 1.34375)
    );
    assert_eq!(Data::from_dense(&values, 2, labels, &options, None).unwrap(), expected);
    let (offsets, indices): (Vec<i64>, Vec<i32>) = ((0..=10).map(|row| 2 * row).collect(), [0, 1].repeat(10));
    let table = Csr::new(&offsets, &indices, &values, 2).unwrap();
    assert_eq!(Data::from_csr(table, labels, &options, None).unwrap().blocks, expected.blocks);
    // Test rows are never dropped, and class weights do not apply to them.
    let options = ReadOptions { class_weight: ClassWeights::Balanced, ..options };
    let test = Data::from_dense(&values, 2, labels, &options, Some(&expected)).unwrap();
    let actual: Vec<f32> = test.blocks.iter().flat_map(|block| block.weights().to_vec()).collect();
    assert_eq!(actual, weights.map(|weight| weight as f32));
    let balanced = Data::from_dense(&values, 2, Labels::Classes(&classes), &options, None).unwrap();
    assert!((balanced.shape.total_weight - 10.0).abs() < 1e-6, "{}", balanced.shape.total_weight);
    let error_for = |weights: &[f64], values: &[f64]| {
        let labels = Labels::Classes(&[1, 2, 1]).weighted(weights);
        Data::from_dense(values, 1, labels, &options, None).unwrap_err().to_string()
    };
    let valid_values = [1.0, 2.0, 3.0];
    for (actual, part) in [
        (error_for(&[1.0, 2.0], &valid_values), "3 rows, but 2 weights"),
        (
            error_for(&[1.0, -1.0, 2.0], &valid_values),
            "row 1: weight -1; expected a finite, non-negative number",
        ),
        (error_for(&[1.0, 1.0, f64::NAN], &valid_values), "row 2: weight NaN"),
        (error_for(&[0.0; 3], &valid_values), "all 3 rows have the weight 0"),
        (error_for(&[1.0, 0.0, 1.0], &valid_values), "all 2 rows have the label 1"),
        (error_for(&[0.0, 1.0, 1.0], &[1.0, 2.0, f64::NAN]), "row 2, column 0: value NaN"),
    ] {
        assert!(actual.contains(part), "{actual:?} lacks {part:?}");
    }
}

#[test]
fn integer_targets_that_double_precision_rounds_give_a_warning() {
    const START: i64 = 1_700_000_000_123_456_789;
    let mut options = options(Kind::Labelled);
    options.shift_targets();
    let reader = crate::Reader::new(&options);
    for (start, step, expected) in
        [(START, 1, 1), (-START, 1000, 1), (START, 1 << 20, 0), (START / 1000, 1, 0)]
    {
        let targets = [0, 1, 2].map(|row| start + row * step);
        let (labels, values) = (Labels::Classes(&targets).into(), [1.0, 2.0, 3.0]);
        let matrix = Csr::new(&[0, 1, 2, 3], &[0; 3], &values, 1).unwrap();
        let text = |line: fn(i64) -> String| targets.map(line).concat();
        let directory = crate::testing::TestDir::with_files(&[
            ("rows.csv", &format!("x,target\n{}", text(|target| format!("1,{target}\n")))),
            ("rows.svm", &text(|target| format!("{target} 1:1\n"))),
        ]);
        let from_files =
            ["rows.csv", "rows.svm"].map(|name| reader.read(&directory.path(name)).unwrap().notes);
        let from_arrays = [reader.read_dense(&values, 1, labels), reader.read_csr(matrix, labels)]
            .map(|read| read.unwrap().1);
        for warnings in from_files.iter().chain(&from_arrays).map(crate::Notes::warnings) {
            let is_about_integers =
                |text: &&String| text.starts_with("the target has") && text.contains("up to 128;");
            assert_eq!(
                warnings.iter().filter(is_about_integers).count(),
                expected,
                "{targets:?}: {warnings:?}"
            );
        }
    }
}
