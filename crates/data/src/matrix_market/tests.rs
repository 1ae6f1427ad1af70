//! Tests of every MatrixMarket layout, field type and symmetry, read as every kind of data, and of the error
//! messages.

use crate::*;
use dunlin_error::Error;
use std::io::{Cursor, Write};

fn parse(kind: Option<Kind>, text: &str) -> dunlin_error::Result<Data> {
    let options =
        ReadOptions { kind, any_labels: true, layout: Layout::Sparse, blocks: 1, ..ReadOptions::default() };
    Ok(read_from(Box::new(Cursor::new(text.as_bytes().to_vec())), "a.mtx", &options, None)?.0)
}

/// Returns the rows as (column, value) entries, and the number of columns.
fn rows(text: &str) -> (Vec<Vec<(u32, f32)>>, usize) {
    let data = parse(Some(Kind::Labelled), text).unwrap();
    let [Block { contents: Contents::Sparse(rows), .. }] = &data.blocks[..] else {
        panic!("expected one block of sparse rows")
    };
    let row = |pair: &[u32]| {
        let range = pair[0] as usize..pair[1] as usize;
        rows.columns[range.clone()].iter().copied().zip(rows.values[range].iter().copied()).collect()
    };
    (rows.offsets.windows(2).map(row).collect(), data.shape.columns)
}

#[test]
fn entries_may_come_in_any_order() {
    let text = "%%MatrixMarket matrix coordinate real general\n% made up\n\n%\n3 5 4\n3 4 -2.5\n1 2 1e1\n\n\
                3 1 7\n1 1 0\n";
    assert_eq!(rows(text), (vec![vec![(1, 10.0)], vec![], vec![(0, 7.0), (3, -2.5)]], 5));
    assert_eq!(rows(&text.replace('\n', "\r\n").replace("%%M", "%%m")), rows(text));
    let pattern = "%%MatrixMarket MATRIX Coordinate Pattern General\n2 2 2\n2 1\n1 2\n";
    assert_eq!(rows(pattern).0, [[(1, 1.0)], [(0, 1.0)]]);
    let counts = "%%MatrixMarket matrix coordinate unsigned-integer general\n2 2 2\n2 1 7\n1 2 1\n";
    assert_eq!(rows(counts).0, [[(1, 1.0)], [(0, 7.0)]]);
    assert_rejected(
        Kind::Labelled,
        &counts.replace('7', "-7"),
        "a.mtx:3: value -7 is negative, but the banner declares unsigned-integer",
    );
}

#[test]
fn array_layout_is_column_major() {
    let text = "%%MatrixMarket matrix array integer general\n2 3\n1\n2\n3\n4\n0\n6\n";
    assert_eq!(rows(text).0, [vec![(0, 1.0), (1, 3.0)], vec![(0, 2.0), (1, 4.0), (2, 6.0)]]);
}

#[test]
fn symmetric_matrices_are_mirrored() {
    let both = [vec![(0, 1.0), (1, 2.0)], vec![(0, 2.0), (2, 5.0)], vec![(1, 5.0), (2, 6.0)]];
    let listed = "coordinate real symmetric\n3 3 4\n1 1 1\n2 1 2\n3 2 5\n3 3 6\n";
    let array = "array real symmetric\n3 3\n1\n2\n0\n0\n5\n6\n";
    for text in [listed, array] {
        assert_eq!(rows(&format!("%%MatrixMarket matrix {text}")).0, both, "{text}");
    }
    let skew = [vec![(1, -2.0), (2, -3.0)], vec![(0, 2.0), (2, -5.0)], vec![(0, 3.0), (1, 5.0)]];
    let listed = "coordinate integer skew-symmetric\n3 3 3\n2 1 2\n3 1 3\n3 2 5\n";
    let array = "array real skew-symmetric\n3 3\n2\n3\n5\n";
    for text in [listed, array] {
        assert_eq!(rows(&format!("%%MatrixMarket matrix {text}")).0, skew, "{text}");
    }
}

#[test]
fn matrix_is_read_as_the_requested_kind() {
    let text = "%%MatrixMarket matrix coordinate integer general\n4 3 4\n4 1 2\n2 3 5\n2 1 1\n1 3 0\n";
    let ratings = parse(Some(Kind::Ratings), text).unwrap();
    // A user without ratings is omitted, and an explicit 0 is a rating of 0.
    assert_eq!(ratings.names.rows, ["1", "2", "4"]);
    assert_eq!(ratings.names.columns, ["1", "3"]);
    let expected =
        Ratings { users: vec![0, 1, 1, 2], items: vec![1, 0, 1, 0], ratings: vec![0.0, 1.0, 5.0, 2.0] };
    assert_eq!(ratings.blocks[0].contents, Contents::Ratings(expected));
    let documents = parse(Some(Kind::Documents), text).unwrap();
    assert_eq!((documents.shape.rows, documents.shape.columns, documents.shape.samples), (4, 3, 8));
    let expected = Documents { offsets: vec![0, 0, 2, 2, 3], words: vec![0, 2, 0], counts: vec![1, 5, 2] };
    assert_eq!(documents.blocks[0].contents, Contents::Documents(expected));
    let any = parse(None, text).unwrap();
    assert_eq!((any.shape.kind, any.shape.rows, any.shape.columns), (Kind::Labelled, 4, 3));
}

#[test]
fn test_data_are_mapped_to_the_training_data() {
    let head = "%%MatrixMarket matrix coordinate integer general\n";
    let open = |text: &str| Box::new(Cursor::new(format!("{head}{text}").into_bytes()));
    for kind in [Kind::Labelled, Kind::Documents, Kind::Ratings] {
        let options = ReadOptions { kind: Some(kind), any_labels: true, blocks: 1, ..ReadOptions::default() };
        let (train, _) = read_from(open("2 2 2\n1 1 1\n2 2 1\n"), "a.mtx", &options, None).unwrap();
        let (test, notes) =
            read_from(open("3 9 2\n1 2 4\n3 9 1\n"), "b.mtx", &options, Some(&train)).unwrap();
        assert_eq!(test.shape, train.shape);
        match kind {
            Kind::Ratings => assert_eq!((notes.unknown_rows, notes.unknown_columns), (1, 1)),
            _ => assert_eq!((notes.dropped_entries, notes.unknown_rows, test.blocks[0].end_row), (1, 0, 3)),
        }
    }
}

#[test]
fn columns_may_have_names() {
    let temp_dir = dunlin_os::temp_dir::TempDir::new("data-test").unwrap();
    let directory = temp_dir.path();
    let path = directory.join("a.mtx.gz");
    let text = b"%%MatrixMarket matrix coordinate pattern general\n2 2 2\n1 1\n2 2\n";
    let mut encoder =
        flate2::write::GzEncoder::new(std::fs::File::create(&path).unwrap(), Default::default());
    encoder.write_all(text).unwrap();
    encoder.finish().unwrap();
    let words = directory.join("words.txt");
    std::fs::write(&words, "ibis\nstint\n").unwrap();
    let options = ReadOptions { vocabulary: Some(words.clone()), ..ReadOptions::default() };
    let data = read(&path.to_string_lossy(), &options, None).unwrap();
    assert_eq!((data.shape.rows, &data.names.columns[..]), (2, &["ibis".to_string(), "stint".into()][..]));
    std::fs::write(&words, "ibis\n").unwrap();
    let error = read(&path.to_string_lossy(), &options, None).unwrap_err().to_string();
    assert!(error.contains("words.txt: 1 words, but") && error.contains("a.mtx.gz declares 2"), "{error}");
}

#[track_caller]
fn assert_rejected(kind: Kind, text: &str, expected: &str) {
    match parse(Some(kind), text) {
        Ok(data) => panic!("{text:?} was read as {:?}; expected the error {expected:?}", data.shape),
        Err(Error::Data(message)) => assert!(message.contains(expected), "{message:?} lacks {expected:?}"),
        Err(other) => panic!("{other}"),
    }
}

#[test]
fn invalid_banners_and_sizes_are_rejected() {
    for (text, expected) in [
        ("1 2 3\n", "a.mtx:1: \"1 2 3\"; a MatrixMarket file begins with %%MatrixMarket"),
        ("%%MatrixMarket vector\n", "a.mtx:1: unsupported object (vector); expected one of: matrix"),
        (
            "%%MatrixMarket matrix\n",
            "a.mtx:1: unsupported layout (nothing); expected one of: coordinate, array",
        ),
        (
            "%%MatrixMarket matrix array complex general\n",
            "unsupported field (complex); expected one of: real, integer, unsigned-integer, pattern",
        ),
        (
            "%%MatrixMarket matrix array real hermitian\n",
            "unsupported symmetry (hermitian); expected one of: general, symmetric",
        ),
        ("%%MatrixMarket matrix array pattern general\n", "a.mtx:1: pattern requires the coordinate layout"),
        (
            "%%MatrixMarket matrix array real general more\n",
            "a.mtx:1: unexpected \"more\" after the symmetry",
        ),
        ("%%MatrixMarket matrix array real general\n% only\n", "expected the size line"),
        (
            "%%MatrixMarket matrix array real general\n2 2 4\n",
            "a.mtx:2: invalid size line \"2 2 4\"; expected rows columns",
        ),
        ("%%MatrixMarket matrix coordinate real general\n2 2\n", "expected rows columns entries"),
        (
            "%%MatrixMarket matrix coordinate real general\n0 2 0\n",
            "a.mtx:2: 0 rows; expected 1 to 2147483647",
        ),
        (
            "%%MatrixMarket matrix coordinate real general\n2 9999999999 1\n",
            "9999999999 columns; expected 1 to",
        ),
        (
            "%%MatrixMarket matrix coordinate real general\n2 2 5\n",
            "5 entries; 2 rows of 2 columns can have at most 4",
        ),
        (
            "%%MatrixMarket matrix coordinate real symmetric\n2 3 1\n",
            "a.mtx:2: 2 rows and 3 columns; a symmetric",
        ),
        (
            "%%MatrixMarket matrix array real skew-symmetric\n1 1\n1\n",
            "a.mtx:3: more entries than the 0 declared on line 2",
        ),
    ] {
        assert_rejected(Kind::Labelled, text, expected);
    }
}

#[test]
fn invalid_entries_are_reported_with_their_line() {
    for (text, expected) in [
        ("2 2 2\n1 1 1\n", "a.mtx: 1 entries, but line 2 declares 2; is the file complete?"),
        ("2 2 1\n1 1 1\n\n2 2 1\n", "a.mtx:5: more entries than the 1 declared on line 2"),
        ("2 2 1\n0 1 1\n", "a.mtx:3: row 0 is out of range; expected 1 to 2 (line 2)"),
        ("2 2 1\n1 3 1\n", "a.mtx:3: column 3 is out of range; expected 1 to 2"),
        ("2 2 1\n1 1\n", "a.mtx:3: value \"\" is not a number"),
        ("2 2 1\n1 1 nan\n", "a.mtx:3: value nan; it must be a finite number"),
        ("2 2 1\n1 1 1 1\n", "a.mtx:3: unexpected \"1\" after the entry"),
        ("2 2 1\n1.5 1 1\n", "expected row column value, with indices from 1"),
        ("2 2 3\n1 1 1\n\n2 2 1\n1 1 4\n", "a.mtx:6: row 1, column 1 duplicates the entry on line 3"),
        ("5000000 2 1\n1 1 1\n", "a.mtx:2: 5,000,000 rows; the limit for 1 entries is 1,000,064"),
        ("2147483647 2147483647 900000000000000000\n1 1 1\n", "is the file complete?"),
        ("2147483647 2147483647 1000000000000000000\n1 1 1\n", "integers of up to 18 digits"),
    ] {
        assert_rejected(
            Kind::Labelled,
            &format!("%%MatrixMarket matrix coordinate real general\n{text}"),
            expected,
        );
    }
    let integer = "%%MatrixMarket matrix coordinate integer general\n2 2 1\n1 1 0.5\n";
    assert_rejected(
        Kind::Labelled,
        integer,
        "a.mtx:3: value 0.5 is not an integer, but the banner declares integer",
    );
    let twice = "%%MatrixMarket matrix coordinate real symmetric\n2 2 2\n2 1 1\n1 2 1\n";
    assert_rejected(Kind::Labelled, twice, "a.mtx:4: row 1, column 2 duplicates the entry on line 3");
    let diagonal = "%%MatrixMarket matrix coordinate real skew-symmetric\n2 2 1\n2 2 1\n";
    assert_rejected(Kind::Labelled, diagonal, "a.mtx:3: row 2, column 2: the diagonal");
    let array = "%%MatrixMarket matrix array real general\n1 2\n1\n2 3\n";
    assert_rejected(Kind::Labelled, array, "a.mtx:4: invalid line \"2 3\"; an array has one value per line");
}

#[test]
fn documents_require_counts_and_classifiers_require_labels() {
    for (value, expected) in [("-1", "count -1"), ("0.5", "count 0.5"), ("1000001", "count 1000001")] {
        let text = format!("%%MatrixMarket matrix coordinate real general\n2 2 1\n2 1 {value}\n");
        assert_rejected(
            Kind::Documents,
            &text,
            &format!("a.mtx: row 2: column 1: {expected}; expected an integer"),
        );
    }
    let options = ReadOptions { kind: Some(Kind::Labelled), ..ReadOptions::default() };
    let text = b"%%MatrixMarket matrix coordinate pattern general\n1 1 1\n1 1\n";
    let error = read_from(Box::new(Cursor::new(text.to_vec())), "a.mtx", &options, None).unwrap_err();
    assert!(error.to_string().contains("a MatrixMarket file has no labels"), "{error}");
}
