//! Fuzz tests: for any input, a reader returns either an error or valid data.

use super::mutate::mutate;
use super::*;

/// Returns small valid files that cover every format.
fn valid_files() -> Vec<(Format, Vec<u8>)> {
    let written = |source: &str, format| {
        let data = read(source, &ReadOptions::default(), None).unwrap();
        let mut bytes = Vec::new();
        write(&data, format, &mut bytes).unwrap();
        bytes
    };
    vec![
        (Format::Svmlight, written("synth:softmax?n=12&columns=30&nonzeros=4&classes=3", Format::Svmlight)),
        (Format::Ratings, written("synth:mf?n=20&users=7&items=6", Format::Ratings)),
        (Format::Ratings, b"user,item,rating\nanna,x,3\nbert,y,4.5\n".to_vec()),
        (Format::Docword, written("synth:lda?docs=8&words=12&length=6", Format::Docword)),
        (
            Format::MatrixMarket,
            b"%%MatrixMarket matrix coordinate real general\n%\n3 4 3\n3 4 2\n1 1 5\n3 1 7\n".to_vec(),
        ),
        (Format::MatrixMarket, b"%%MatrixMarket matrix array integer symmetric\n2 2\n1\n0\n3\n".to_vec()),
        (Format::Csv, b"a,b,\"c\"\"d\",class\n1,2,3,x\n-1e3,0.5,0,y\n\"4\",5,6,x\n".to_vec()),
        (Format::Idx, idx(&[3, 2, 2], &[0, 9, 8, 0, 0, 0, 1, 2, 3, 4, 5, 6])),
    ]
}

#[test]
fn mutated_files_do_not_panic() {
    let files = valid_files();
    let labels = idx(&[3], &[1, 0, 1]);
    let (mut read, mut rejected) = (0, 0);
    for seed in 0..20_000u64 {
        let mut rng = stream(seed, "mutations", &[]);
        let (format, valid) = &files[rng.below(files.len())];
        let mut bytes = valid.clone();
        mutate(&mut rng, &mut bytes);
        let forced = if rng.below(3) == 0 { None } else { Some(*format) };
        let zero_based = rng.below(2) == 0;
        let options =
            ReadOptions { format: forced, zero_based, blocks: 1 + rng.below(5), ..ReadOptions::default() };
        let outcome = std::panic::catch_unwind(|| match format {
            Format::Idx => parse_idx(&bytes, &labels).inspect(assert_invariants),
            _ => parse_with("x", &bytes, &options, None).inspect(assert_invariants),
        });
        match outcome {
            Ok(Ok(_)) => read += 1,
            Ok(Err(error)) => {
                assert!(!error.to_string().is_empty());
                rejected += 1;
            }
            Err(_) => panic!("seed {seed}: panicked on {:?}", String::from_utf8_lossy(&bytes)),
        }
    }
    assert!(read > 1000 && rejected > 1000, "{read} read, {rejected} rejected");
}

#[test]
fn mutated_compressed_files_do_not_panic() {
    let uncompressed = &valid_files()[0].1;
    for (format_name, compressed) in
        [("gzip", gzip(uncompressed)), ("zstd", zstd::encode_all(&uncompressed[..], 3).unwrap())]
    {
        for seed in 0..2_000u64 {
            let mut rng = stream(seed, "packed mutations", &[]);
            let mut bytes = compressed.clone();
            mutate(&mut rng, &mut bytes);
            let outcome = std::panic::catch_unwind(|| parse_with("x", &bytes, &ReadOptions::default(), None));
            assert!(outcome.is_ok(), "{format_name}, seed {seed}");
        }
    }
}

/// Asserts the invariants that hold for every dataset.
fn assert_invariants(data: &Data) {
    let mut row = 0;
    let (mut entries, mut samples) = (0, 0);
    for (index, block) in data.blocks.iter().enumerate() {
        assert_eq!((block.id as usize, block.first_row), (index, row));
        assert!(block.rows() > 0);
        (row, entries, samples) = (block.end_row, entries + block.entries(), samples + block.samples());
        let are_in_range =
            |columns: &[u32]| columns.iter().all(|column| (*column as usize) < data.shape.columns);
        // A fractional label is read as a regression target, and then every class is 0.
        let classes = if block.targets().is_empty() { data.shape.classes.len() } else { 1 };
        let is_class = |class: &u32| (*class as usize) < classes;
        match &block.contents {
            Contents::Sparse(rows) => {
                assert!(
                    are_in_range(&rows.columns) && rows.values.iter().all(|v| v.is_finite() && *v != 0.0)
                );
                assert_eq!((rows.offsets.len(), rows.classes.len()), (block.rows() + 1, block.rows()));
                assert_eq!(rows.offsets[block.rows()] as usize, rows.values.len());
                let ascends = |pair: &[u32]| {
                    rows.columns[pair[0] as usize..pair[1] as usize].is_sorted_by(|a, b| a < b)
                };
                assert!(rows.offsets.windows(2).all(ascends));
                assert!(rows.classes.iter().all(is_class));
            }
            Contents::Dense(rows) => {
                assert_eq!((rows.width, rows.classes.len()), (data.shape.columns, block.rows()));
                assert_eq!(rows.values.len(), rows.width * block.rows());
                assert!(rows.classes.iter().all(is_class));
            }
            Contents::Pairs(_) => unreachable!("pairing was not requested"),
            Contents::Ratings(ratings) => {
                assert!(are_in_range(&ratings.items) && ratings.users.is_sorted());
                assert!(
                    ratings
                        .users
                        .iter()
                        .all(|user| (block.first_row..block.end_row).contains(&(*user as usize)))
                );
            }
            Contents::Documents(documents) => {
                assert!(are_in_range(&documents.words) && documents.counts.iter().all(|count| *count > 0));
                assert_eq!(documents.offsets.len(), block.rows() + 1);
                assert_eq!(documents.offsets[block.rows()] as usize, documents.words.len());
            }
        }
    }
    assert_eq!((row, entries, samples), (data.shape.rows, data.shape.entries, data.shape.samples));
    assert!(data.shape.classes.is_sorted_by(|a, b| a < b));
}

#[test]
fn written_data_round_trip() {
    for (source, format) in [
        ("synth:softmax?n=500&columns=300&nonzeros=30", Format::Svmlight),
        ("synth:softmax?n=300&columns=12&nonzeros=12", Format::Svmlight),
        ("synth:dml?n=200", Format::Svmlight),
        ("sample:digits", Format::Svmlight),
        ("synth:mf?n=3000&users=200&items=90", Format::Ratings),
        ("synth:lda?docs=200", Format::Docword),
    ] {
        let data = read(source, &ReadOptions::default(), None).unwrap();
        assert_invariants(&data);
        let mut bytes = Vec::new();
        write(&data, format, &mut bytes).unwrap();
        let mut reread = parse_with("back", &bytes, &ReadOptions::default(), None).unwrap();
        // The squares are summed in file order, which may differ.
        assert!(
            (reread.shape.mean_square / data.shape.mean_square - 1.0).abs() < 1e-12
                || format == Format::Docword
        );
        reread.shape.mean_square = data.shape.mean_square;
        assert_eq!(reread, data, "{source}");
        assert_eq!(read(source, &ReadOptions::default(), None).unwrap(), data, "{source} twice");
    }
    let mut out = Vec::new();
    let data = read("synth:lda", &ReadOptions::default(), None).unwrap();
    assert!(write(&data, Format::Ratings, &mut out).is_err() && write(&data, Format::Csv, &mut out).is_err());
}
