//! Tests across all readers: error messages, robustness against arbitrary bytes, and write-read round trips.

mod files;
#[path = "../../../fuzz/mutate.rs"]
mod mutate;
mod mutations;
mod synthetic;

use super::*;
use crate::testing::TestDir;
use dunlin_error::{Error, Result};
use dunlin_rng::{Stream, stream};
use files::{gzip, idx, parse_idx};
use std::io::Write;

fn parse_with(name: &str, bytes: &[u8], options: &ReadOptions, training_data: Option<&Data>) -> Result<Data> {
    Ok(read_from(Box::new(std::io::Cursor::new(bytes.to_vec())), name, options, training_data)?.0)
}

fn parse(name: &str, text: &str) -> Result<Data> {
    parse_with(name, text.as_bytes(), &ReadOptions::default(), None)
}

fn options_for(kind: Kind) -> ReadOptions {
    ReadOptions { kind: Some(kind), ..ReadOptions::default() }
}

#[track_caller]
fn assert_rejected(result: Result<Data>, expected: &str) {
    match result {
        Ok(data) => panic!("read as {:?}; expected the error {expected:?}", data.shape),
        Err(Error::Data(message) | Error::Usage(message)) => {
            assert!(message.contains(expected), "{message:?} lacks {expected:?}");
        }
        Err(other) => panic!("{other}"),
    }
}

#[test]
fn invalid_svmlight_is_reported_with_its_line() {
    for (text, expected) in [
        (
            "1 1:1\n2 0:1\n",
            "a.svm:2: feature index 0; indices start at 1 (for files that start at 0: --zero-based)",
        ),
        ("1 2:1 1:1\n", "a.svm:1: feature index 1 after 2; indices must ascend within a row"),
        ("1 2:1 2:1\n", "a.svm:1: feature index 2 occurs twice in one row"),
        ("1 1:nan\n", "a.svm:1: value nan; it must be a finite number"),
        ("1 1:-inf\n", "a.svm:1: value -inf; it must be a finite number"),
        ("1 1:1e39\n", "a.svm:1: value 1e39 is too large"),
        ("1 1:x\n", "a.svm:1: value \"x\" is not a number"),
        ("1 1:\n", "a.svm:1: value \"\" is not a number"),
        ("1,2 1:1\n", "a.svm:1: several labels (1,2); each row must have one class"),
        ("1.5 1:1\n", "a.svm:1: label 1.5 is not an integer"),
        ("x 1:1\n", "a.svm:1: label \"x\" is not an integer"),
        ("1:1 2:1\n", "a.svm:1: expected a label, found \"1:1\""),
        ("1 -3:1\n", "a.svm:1: \"-3:1\": a feature index cannot be negative"),
        ("1 3\n", "a.svm:1: \"3\" is not index:value"),
        ("1 3000000000:1\n", "a.svm:1: feature index 3000000000; the maximum is 2147483647"),
        ("1 99999999999999999999999:1\n", "is not index:value"),
        ("", "a.svm: the file is empty"),
        ("# nothing\n\n", "a.svm: no rows"),
        ("1\n2\n", "a.svm: no row has a feature"),
    ] {
        assert_rejected(parse("a.svm", text), expected);
    }
    assert_rejected(
        parse_with("a.svm", b"3 1:1\n3 2:1\n", &options_for(Kind::Labelled), None),
        "a.svm: all 2 rows have the label 3; there must be at least two classes",
    );
}

#[test]
fn times_of_day_are_not_detected_as_svmlight() {
    for (separator, time) in [
        (",", "2024-03-01 00:30:00"),
        (";", "01.03.2024 00:30"),
        ("\t", "2024-03-01 00:30"),
        ("\t", "12:30"),
        (", ", "12:30"),
        (",", "\"03-Mar-2024 10:20\""),
    ] {
        for columns in [["time", "size", "ok"], ["size", "time", "ok"]] {
            let row = |size: usize| {
                columns.map(|name| match name {
                    "time" => time.to_string(),
                    "size" => size.to_string(),
                    _ => ["A", "B"][size % 2].to_string(),
                })
            };
            let rows: Vec<String> = (1..9).map(|size| row(size).join(separator)).collect();
            let text = format!("{}\n{}\n", columns.join(separator), rows.join("\n"));
            let options = ReadOptions { ignore: vec!["time".into()], ..options_for(Kind::Labelled) };
            let data = parse_with("measured.txt", text.as_bytes(), &options, None).unwrap();
            assert_eq!((data.shape.rows, data.shape.columns), (8, 1), "{text}");
        }
    }
}

#[test]
fn svmlight_accepts_label_variants_comments_qids_and_crlf() {
    let text = "\u{feff}+1 qid:7 1:0.5 3:-2e-1 # c:1\r\n\r\n-1 2:1e0\t4:0\n1.0\n7 1:.5";
    let data = parse("a.svm", text).unwrap();
    assert_eq!((data.shape.rows, data.shape.columns, &data.shape.classes[..]), (4, 4, &[-1, 1, 7][..]));
    let options = ReadOptions { layout: Layout::Sparse, blocks: 1, ..ReadOptions::default() };
    let sparse = parse_with("a.svm", text.as_bytes(), &options, None).unwrap();
    let expected = SparseRows {
        offsets: vec![0, 2, 3, 3, 4],
        columns: vec![0, 2, 1, 0],
        values: vec![0.5, -0.2, 1.0, 0.5],
        classes: vec![1, 0, 1, 2],
        ..SparseRows::default()
    };
    assert_eq!(sparse.blocks[0].contents, Contents::Sparse(expected));
    let zero = ReadOptions { zero_based: true, ..options };
    assert_eq!(parse_with("a.svm", b"1 0:1\n2 4:1\n", &zero, None).unwrap().shape.columns, 5);
}

#[test]
fn test_rows_are_mapped_to_the_training_data() {
    let train = parse("a.svm", "1 1:1\n5 3:1\n").unwrap();
    let (test, notes) =
        read_from(Box::new(&b"5 2:1 9:1\n2 1:1\n"[..]), "b.svm", &ReadOptions::default(), Some(&train))
            .unwrap();
    assert_eq!((test.shape, notes.dropped_entries, notes.unknown_rows), (train.shape.clone(), 1, 1));
    let classes: Vec<u32> = test
        .blocks
        .iter()
        .flat_map(|block| match &block.contents {
            Contents::Sparse(rows) => rows.classes.clone(),
            _ => panic!("the training rows are sparse"),
        })
        .collect();
    assert_eq!(classes, [1, UNKNOWN]);
    assert_rejected(
        parse_with("b", b"1 1 3\n", &ReadOptions::default(), Some(&train)),
        "but labeled rows are required",
    );
}

/// Hashed words and IDs produce large feature indices, few of which occur.
#[test]
fn large_sparse_feature_ids_are_compacted() {
    let train = parse("a.svm", "1 3:1 70000:2 100000000:3\n0 2147483647:4\n").unwrap();
    assert_eq!(train.shape.columns, 65_536 + 3);
    let names: Vec<String> = [2, 65_536, 65_537, 65_538].map(|column| train.names.column(column)).into();
    assert_eq!(names, ["3", "70000", "100000000", "2147483647"]);
    let mut written = Vec::new();
    write(&train, Format::Svmlight, &mut written).unwrap();
    assert_eq!(String::from_utf8(written).unwrap(), "1 3:1 70000:2 100000000:3\n0 2147483647:4\n");
    // Test columns are matched by their original ID, and IDs not seen in training are dropped.
    let (test, notes) = read_from(
        Box::new(std::io::Cursor::new(b"0 3:5 70001:6 100000000:7\n".to_vec())),
        "b.svm",
        &options_for(Kind::Labelled),
        Some(&train),
    )
    .unwrap();
    let Contents::Sparse(rows) = &test.blocks[0].contents else { panic!("{test:?}") };
    assert_eq!((&rows.columns[..], &rows.values[..]), (&[2, 65_537][..], &[5.0, 7.0][..]));
    assert_eq!(notes.dropped_entries, 1);
    // If many of the IDs occur, none is remapped.
    let row: String = (1..20_000).map(|index| format!(" {}:1", 4 * index)).collect();
    let many = parse("c.svm", &format!("1{row}\n0 1:1\n")).unwrap();
    assert_eq!((many.shape.columns, many.names.column(79_995).as_str()), (79_996, "79996"));
}

#[test]
fn invalid_ratings_are_reported_with_their_line() {
    let options = ReadOptions { format: Some(Format::Ratings), ..ReadOptions::default() };
    for (text, expected) in [
        ("1\t2\t3\n1\t2\n", "r:2: \"1\\t2\" is invalid; expected user item rating [time], separated by tabs"),
        ("1,2,3\n1,2,nan\n", "r:2: rating nan; it must be a finite number"),
        ("1,2,3\n1,2,x\n", "r:2: rating \"x\" is not a number"),
        ("1,2,nan\n", "r:1: rating nan"),
        ("1 2 3 4 5\n", "r:1: \"1 2 3 4 5\" is invalid; expected"),
        ("user,item,rating\n", "r: no ratings"),
        ("1,2,1e39\n", "too large"),
    ] {
        assert_rejected(parse_with("r", text.as_bytes(), &options, None), expected);
    }
    let explicit = ReadOptions { encoding: Some("utf-8".into()), ..options };
    assert_rejected(parse_with("r", b"1,\xff,3\n", &explicit, None), "byte 0xff is not valid utf-8");
}

#[test]
fn ratings_are_read_with_any_separator_and_any_ids() {
    let options = ReadOptions { format: Some(Format::Ratings), blocks: 2, ..ReadOptions::default() };
    let expected = parse_with("r", b"10 7 3\n9 7 4.5\n10 8 1\n", &options, None).unwrap();
    assert_eq!(expected.names.rows, ["9", "10"]);
    assert_eq!(expected.names.columns, ["7", "8"]);
    assert_eq!((expected.blocks.len(), expected.shape.mean_target), (2, 8.5 / 3.0));
    let second = Ratings { users: vec![1, 1], items: vec![0, 1], ratings: vec![3.0, 1.0] };
    assert_eq!(expected.blocks[1].contents, Contents::Ratings(second));
    for text in [
        "user\titem\trating\n10\t7\t3\t881\n9\t7\t4.5\t882\n10\t8\t1\t883\n",
        "10::7::3::1\n9::7::4.5::1\r\n\n10::8::1::1",
        "userId,movieId,rating,timestamp\n10,7,3,1\n9,7,4.5,1\n10,8,1,1\n",
        "\"10\";\"7\";\"3\"\n\"9\";\"7\";\"4.5\"\n\"10\";\"8\";\"1\"\n",
    ] {
        assert_eq!(parse_with("r", text.as_bytes(), &options, None).unwrap(), expected, "{text}");
    }
    let named = parse_with("r", b"10 b 3\nanna b 1\n9 a 2\n", &options, None).unwrap();
    assert_eq!(
        (named.names.rows, named.names.columns),
        (vec!["10".to_string(), "anna".into(), "9".into()], vec!["b".to_string(), "a".into()],)
    );
}

#[test]
fn test_ratings_are_in_the_blocks_of_their_users() {
    let options = ReadOptions { blocks: 3, ..options_for(Kind::Ratings) };
    let train = parse_with("r", b"1 1 1\n2 1 2\n3 2 3\n", &options, None).unwrap();
    let test = parse_with("t", b"3 1 5\n1 9 4\n8 1 3\n", &options, Some(&train)).unwrap();
    let bounds = |data: &Data| data.blocks.iter().map(|b| (b.id, b.first_row, b.end_row)).collect::<Vec<_>>();
    assert_eq!((bounds(&test), &test.shape, &test.names), (bounds(&train), &train.shape, &train.names));
    let parts: Vec<Contents> = test.blocks.into_iter().map(|block| block.contents).collect();
    let part = |users: &[u32], items: &[u32], ratings: &[f32]| {
        Contents::Ratings(Ratings { users: users.into(), items: items.into(), ratings: ratings.into() })
    };
    assert_eq!(parts[0], part(&[0], &[UNKNOWN], &[4.0]));
    assert_eq!(parts[1], part(&[], &[], &[]));
    assert_eq!(parts[2], part(&[2, UNKNOWN], &[0, 0], &[5.0, 3.0]));
}

#[test]
fn excessive_token_counts_are_rejected_at_their_line() {
    let lines: String = (1..=200).map(|word| format!("1 {word} 1000000\n")).collect();
    let expected =
        "docword.x.txt:104: the counts so far add up to 101,000,000 tokens; the limit is 100,010,100";
    assert_rejected(parse("docword.x.txt", &format!("1\n200\n200\n{lines}")), expected);
}

#[test]
fn invalid_documents_are_reported_with_their_line() {
    for (text, expected) in [
        ("2\n3\n1\n1 4 1\n", "docword.x.txt:4: word 4 is out of range; expected 1 to 3 (line 2)"),
        ("2\n3\n1\n3 1 1\n", "docword.x.txt:4: document 3 is out of range; expected 1 to 2 (line 1)"),
        ("2\n3\n1\n1 1 0\n", "docword.x.txt:4: count 0"),
        ("2\n3\n1\n1 0 1\n", "docword.x.txt:4: word 0"),
        ("2\n3\n2\n1 1 1\n1 1 2\n", "word 1 occurs twice in document 1"),
        (
            "2\n3\n2\n2 1 1\n1 1 2\n",
            "docword.x.txt:5: document 1 after 2; documents must be in ascending order",
        ),
        ("2\n3\n3\n1 1 1\n", "1 entries, but line 3 declares 3; is the file complete?"),
        (
            "2\n3\n1\n1 1\n",
            "docword.x.txt:4: invalid line \"1 1\"; expected three integers: document word count",
        ),
        ("2\n3\n1\n1 1 1.5\n", "expected three integers"),
        ("2\nx\n1\n", "docword.x.txt:2: expected the number of words, found \"x\""),
        ("2\n", "docword.x.txt:2: unexpected end of file; expected the number of words"),
        ("1000000000000\n3\n1\n1 1 1\n", "docword.x.txt:1: 1000000000000 documents; the maximum is"),
        (
            "2000000000\n3\n1\n1 1 1\n",
            "line 1 declares 2,000,000,000 documents; the limit for 1 entries is 1,000,064",
        ),
        (
            "1\n2000000000\n1\n1 1 1\n",
            "line 2 declares 2,000,000,000 words; the limit for 1 entries is 1,000,064",
        ),
        ("2\n3\n7\n1 1 1\n", "docword.x.txt:3: 7 entries; 2 documents of 3 words have at most 6"),
        ("2\n3\n18446744073709551615\n1 1 1\n", "docword.x.txt:3: "),
        (
            "2\n3\n1\n1 1 4294967295\n",
            "docword.x.txt:4: count 4294967295 is out of range; expected 1 to 1000000",
        ),
        ("2\n3\n1\n1 1 99999999999999999999\n", "docword.x.txt:4: "),
        ("2000000000\n3\n1\n2000000000 1 1\n", "after only 1 entries"),
        ("2\n3\n0\n", "all documents are empty"),
        ("0\n3\n0\n", "docword.x.txt: no documents"),
    ] {
        assert_rejected(parse("docword.x.txt", text), expected);
    }
}

#[test]
fn documents_may_be_empty_and_words_unsorted() {
    let options = ReadOptions { blocks: 1, ..ReadOptions::default() };
    let data = parse_with("d", b"4\n5\n3\n2 5 1\n2 1 2\n3 2 1\n", &options, None).unwrap();
    let expected = Documents { offsets: vec![0, 0, 2, 3, 3], words: vec![0, 4, 1], counts: vec![2, 1, 1] };
    assert_eq!((&data.blocks[0].contents, data.shape.samples), (&Contents::Documents(expected), 4));
}

#[test]
fn test_vocabulary_is_matched_by_name() {
    let directory = TestDir::new();
    directory.write("docword.a.train.txt", b"1\n2\n2\n1 1 1\n1 2 1\n");
    directory.write("vocab.a.txt", b"apple\npear\n");
    let train = read(&directory.path("docword.a.train.txt"), &ReadOptions::default(), None).unwrap();
    assert_eq!(train.names.columns, ["apple", "pear"]);
    directory.write("docword.b.txt", b"1\n2\n2\n1 1 3\n1 2 4\n");
    directory.write("vocab.b.txt", b"pear\nplum\n");
    let (test, notes) =
        read_with_notes(&directory.path("docword.b.txt"), &ReadOptions::default(), Some(&train)).unwrap();
    let expected = Documents { offsets: vec![0, 1], words: vec![1], counts: vec![3] };
    assert_eq!((&test.blocks[0].contents, notes.dropped_entries), (&Contents::Documents(expected), 1));
    directory.write("vocab.b.txt", b"pear\n");
    assert_rejected(
        read(&directory.path("docword.b.txt"), &ReadOptions::default(), None),
        "vocab.b.txt: 1 words, but",
    );
}

#[test]
fn csv_is_read_by_its_header() {
    let text = "width,\"kind, of\",class\n1,0.5,b\n2,-1,a\n3,0,b\n";
    let data = parse("x.csv", text).unwrap();
    assert_eq!(data.names.columns, ["width", "kind, of"]);
    assert_eq!(data.names.classes, ["a", "b"]);
    assert_eq!(data.shape.classes, [0, 1]);
    let values: Vec<f32> = data
        .blocks
        .iter()
        .flat_map(|block| match &block.contents {
            Contents::Dense(rows) => rows.values.clone(),
            _ => panic!("these rows are dense"),
        })
        .collect();
    assert_eq!(values, [1.0, 0.5, 2.0, -1.0, 3.0, 0.0]);
    let test = "class;\"kind, of\";extra;width\nb;1;9;2\nc;1;9;2\n";
    let (test, notes) =
        read_from(Box::new(test.as_bytes()), "y.csv", &ReadOptions::default(), Some(&data)).unwrap();
    assert_eq!((notes.dropped_entries, notes.unknown_rows), (2, 1));
    let expected = DenseRows { width: 2, values: vec![2.0, 1.0], classes: vec![1], ..DenseRows::default() };
    assert_eq!(test.blocks[0].contents, Contents::Dense(expected));
    let named = ReadOptions { label: Some("width".into()), ..ReadOptions::default() };
    let numbered = ReadOptions { label: Some("0".into()), ..ReadOptions::default() };
    let text = "width,depth\n1,0.5\n2,1\n";
    let data = parse_with("x.csv", text.as_bytes(), &named, None).unwrap();
    assert_eq!(data.shape.classes, [1, 2]);
    assert_eq!(parse_with("x.csv", text.as_bytes(), &numbered, None).unwrap(), data);
}

#[test]
fn invalid_csv_is_reported_with_its_line() {
    for (text, expected) in [
        ("a,b\n1,2\n1\n", "x.csv:3: 1 field; the header has 2"),
        ("a,b\nx,2\n3,4\n", "x.csv:2: value \"x\" is not a number (column \"a\")"),
        ("a,b\n,2\n", "x.csv:2: no value in column \"a\""),
        ("a,b\nnan,2\n", "x.csv:2: value nan; it must be a finite number"),
        ("a,b\n1,\n", "x.csv:2: no label in column \"b\""),
        ("a\n1\n", "x.csv:1: the table has only one column"),
        ("a,a\n1,2\n", "x.csv:1: two columns are called \"a\"; rename"),
        ("a,b\n", "x.csv: no rows"),
        ("a,b\n\"1,2\n", "x.csv:2: unterminated quote"),
    ] {
        assert_rejected(parse("x.csv", text), expected);
    }
    let options = ReadOptions { label: Some("lable".into()), ..ReadOptions::default() };
    assert_rejected(parse_with("x.csv", b"a,label\n1,2\n", &options, None), "did you mean label?");
    let train = parse("x.csv", "a,b,class\n1,2,0\n").unwrap();
    let missing_column = parse_with("y.csv", b"a,class\n1,0\n", &ReadOptions::default(), Some(&train));
    assert_rejected(missing_column, "y.csv:1: no column \"b\", which the training data has");
}

#[test]
fn summary_reports_counts_and_statistics() {
    let options = ReadOptions { blocks: 2, ..ReadOptions::default() };
    let data = parse_with("a.svm", b"1 1:1 5:3\n2 2:-1\n2\n", &options, None).unwrap();
    let statistics = summary(&data);
    assert_eq!(
        (statistics.rows, statistics.columns, statistics.nonzeros, statistics.blocks, statistics.dense),
        (3, 5, 3, 2, false)
    );
    assert_eq!((statistics.min, statistics.mean, statistics.max, statistics.density), (-1.0, 1.0, 3.0, 0.2));
    assert_eq!(statistics.classes, [("1".to_string(), 1), ("2".to_string(), 2)]);
    let text = statistics.to_string();
    assert!(text.contains("non-zeros        3 (20.000 %, stored sparse)"), "{text}");
    assert!(text.ends_with("blocks           2 (1 to 2 entries each)"), "{text}");
    assert!(serde_json::to_string(&statistics).unwrap().contains("\"nonzeros\":3"));
}

#[test]
fn labels_are_read_as_targets_on_request() {
    let options = ReadOptions { targets: true, blocks: 2, ..options_for(Kind::Labelled) };
    let targets = |data: &Data| -> Vec<f32> {
        let block_targets = |block: &Block| match &block.contents {
            Contents::Sparse(rows) => rows.targets.clone(),
            Contents::Dense(rows) => rows.targets.clone(),
            _ => panic!("labelled"),
        };
        data.blocks.iter().flat_map(block_targets).collect()
    };
    let svm = parse_with("a.svm", b"-6.5 1:1\n2e-1 2:3\n7 1:2 2:1\n", &options, None).unwrap();
    assert_eq!(targets(&svm), [-6.5, 0.2, 7.0]);
    assert_eq!((svm.shape.min_target, svm.shape.max_target, svm.shape.classes.len()), (-6.5, 7.0, 0));
    assert!((svm.shape.mean_target - 0.7 / 3.0).abs() < 1e-7);
    assert_eq!((svm.blocks.len(), summary(&svm).unknown), (2, 0));
    let csv = parse_with("a.csv", b"x,target,z\n1,-6.5,2\n3,0.2,0\n1,7,9\n", &options, None).unwrap();
    assert_eq!((targets(&csv), csv.shape.columns), (vec![-6.5, 0.2, 7.0], 2));
    let mut shuffled = targets(&shuffle_rows(csv.clone()));
    shuffled.sort_by(f32::total_cmp);
    assert_eq!(shuffled, [-6.5, 0.2, 7.0]);
    let test = parse_with("b.svm", b"99.25 1:1 3:4\n", &options, Some(&svm)).unwrap();
    assert_eq!((targets(&test), &test.shape), (vec![99.25], &svm.shape));
    let mut written = Vec::new();
    write(&svm, Format::Svmlight, &mut written).unwrap();
    assert_eq!(written, b"-6.5 1:1\n0.2 2:3\n7 1:2 2:1\n");
    // Labels are classes unless targets are requested. A source with only class labels supplies them as
    // targets.
    assert!(targets(&parse("a.svm", "1 1:1\n2 1:1\n").unwrap()).is_empty());
    let synthetic = read("synth:softmax?n=20&columns=5&nonzeros=5&classes=3", &options, None).unwrap();
    assert!(targets(&synthetic).iter().all(|target| [1.0, 2.0, 3.0].contains(target)));
    // Unlike class labels, targets may all be equal.
    assert_eq!(targets(&parse_with("a.svm", b"3 1:1\n3 2:1\n", &options, None).unwrap()), [3.0, 3.0]);
    for (name, text, expected) in [
        ("a.svm", "1 1:1\nnan 1:1\n", "a.svm:2: target nan; it must be a finite number"),
        ("a.svm", "inf 1:1\n", "a.svm:1: target inf; it must be a finite number"),
        ("a.svm", "1e39 1:1\n", "a.svm:1: target 1e39 is too large"),
        ("a.svm", "x 1:1\n", "a.svm:1: target \"x\" is not a number"),
        ("a.svm", "1:1 2:1\n", "a.svm:1: expected a label, found \"1:1\""),
        ("a.csv", "x,y\n1,2\n1,nan\n", "a.csv:3: no label in column \"y\""),
        ("a.csv", "x,y\n1,\n", "a.csv:2: no label in column \"y\""),
    ] {
        assert_rejected(parse_with(name, text.as_bytes(), &options, None), expected);
    }
}
