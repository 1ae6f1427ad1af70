//! Tests of compressed files, IDX file pairs, and paths that are not data files.

use super::*;

pub(super) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn empty_compressed_parts_are_skipped() {
    let directory = TestDir::new();
    for (name, text) in [("0.csv.gz", ""), ("1.csv.gz", "x,label\n1,0\n2,1\n"), ("2.csv.gz", "")] {
        directory.write(name, &gzip(text.as_bytes()));
    }
    for source in
        [directory.path(""), format!("{}\n{}", directory.path("0.csv.gz"), directory.path("1.csv.gz"))]
    {
        assert_eq!(read_with_notes(&source, &ReadOptions::default(), None).unwrap().0.shape.rows, 2);
    }
}

#[test]
fn compressed_files_are_read_and_corrupt_ones_rejected() {
    let text: String = (0..3000).map(|row| format!("{} {}:{}\n", row % 2, row % 7 + 1, row)).collect();
    let uncompressed = parse("a.svm", &text).unwrap();
    let compressed = gzip(text.as_bytes());
    let (first, second) = text.as_bytes().split_at(700);
    let members = [gzip(first), gzip(second)].concat();
    let zstandard = zstd::encode_all(text.as_bytes(), 3).unwrap();
    for bytes in [&compressed, &members, &zstandard] {
        assert_eq!(parse_with("a.svm", bytes, &ReadOptions::default(), None).unwrap(), uncompressed);
    }
    for (bytes, format_name) in [(&compressed, "gzip"), (&zstandard, "Zstandard")] {
        let truncated = &bytes[..bytes.len() - bytes.len() / 3];
        assert_rejected(
            parse_with("a.svm", truncated, &ReadOptions::default(), None),
            &format!("the {format_name} file is truncated, or is followed by data that is not {format_name}"),
        );
        let mut damaged = bytes.to_vec();
        let middle = damaged.len() / 2;
        damaged[middle..middle + 40].fill(0xa5);
        let error = parse_with("a.svm", &damaged, &ReadOptions::default(), None).unwrap_err();
        std::assert_matches!(error, Error::Data(_));
    }
}

#[test]
fn unusable_sources_get_specific_errors() {
    let directory = TestDir::new();
    directory.write("train.svm", b"1 1:1\n");
    let options = ReadOptions::default();
    assert_rejected(
        read(&directory.path("trian.svm"), &options, None),
        "no such file; did you mean train.svm?",
    );
    assert_rejected(read(&directory.path("zzz"), &options, None), "zzz: no such file");
    assert_rejected(read(&directory.path("no/such"), &options, None), "does not exist");
    std::fs::create_dir(directory.path("empty")).unwrap();
    assert_rejected(read(&directory.path("empty"), &options, None), "is a directory without data files");
    assert_rejected(parse("x", "\0\u{1}\u{2}garbage"), "unsupported binary file");
    assert_rejected(parse("x", "some words\n"), "cannot detect the format from the first line");
    assert_rejected(parse("x", ""), "x: the file is empty");
    assert_rejected(
        parse_with("x", b"1 1 3\n2 1 3\n", &options_for(Kind::Documents), None),
        "contains ratings (ratings), but documents are required",
    );
    assert_rejected(
        parse_with("x", b"1 1:1\n", &options_for(Kind::Ratings), None),
        "contains labeled rows (svmlight), but ratings are required",
    );
    assert_rejected(read("sample:digit", &options, None), "did you mean digits?");
}

pub(super) fn idx(sizes: &[u32], bytes: &[u8]) -> Vec<u8> {
    let mut file = vec![0, 0, 8, sizes.len() as u8];
    sizes.iter().for_each(|size| file.extend(size.to_be_bytes()));
    file.extend(bytes);
    file
}

pub(super) fn parse_idx(images: &[u8], labels: &[u8]) -> Result<Data> {
    let open = |bytes: &[u8]| Box::new(std::io::Cursor::new(bytes.to_vec()));
    Ok(read_idx(open(images), open(labels), &ReadOptions::default(), None)?.0)
}

#[test]
fn idx_images_and_labels_must_match() {
    let labels = idx(&[2], &[1, 0]);
    let data = parse_idx(&idx(&[2, 1, 2], &[0, 255, 51, 0]), &labels).unwrap();
    assert_eq!((data.shape.rows, data.shape.columns), (2, 2));
    let first = DenseRows { width: 2, values: vec![0.0, 1.0], classes: vec![1], ..DenseRows::default() };
    assert_eq!(data.blocks[0].contents, Contents::Dense(first));
    for (sizes, bytes, expected) in [
        (&[3, 1, 2][..], &[0; 6][..], "labels: dimensions [2] do not match images, which has 3 images"),
        (&[2, 1, 2], &[0; 3], "images: the file ends within item 1 of 2"),
        (&[2, 1, 2], &[0; 5], "images: unexpected data after the last of 2 items"),
        (&[2, u32::MAX, u32::MAX], &[0; 5], "1 to 67108864 elements per item"),
        (&[2, u32::MAX, u32::MAX, u32::MAX], &[0; 5], "1 to 67108864 elements per item"),
        (&[2, 0, 5], &[], "1 to 67108864 elements per item"),
    ] {
        assert_rejected(parse_idx(&idx(sizes, bytes), &labels), expected);
    }
    assert_rejected(parse_idx(b"\0\0\x0a\x01", &labels), "IDX files start with 00 00");
    assert_rejected(parse_idx(&idx(&[2, 1], &[1, 2])[..6], &labels), "ends within its header");
}

#[test]
fn idx_directory_provides_training_and_test_images() {
    let directory = TestDir::new();
    directory.write("train-images-idx3-ubyte.gz", &gzip(&idx(&[2, 1, 2], &[0, 255, 51, 0])));
    directory.write("train-labels-idx1-ubyte", &idx(&[2], &[1, 0]));
    directory.write("t10k-images-idx3-ubyte", &idx(&[1, 1, 2], &[0, 255]));
    let train = read(&directory.path(""), &ReadOptions::default(), None).unwrap();
    let new = read(&directory.path(""), &ReadOptions::default(), Some(&train)).unwrap();
    assert_eq!(new.blocks[0].classes(), [UNKNOWN], "prediction needs no labels");
    directory.write("t10k-labels-idx1-ubyte", &idx(&[1], &[9]));
    // The labels file is found whatever its type suffix is. A file without a suffix is ignored.
    directory.write("own-images-idx3-short", &idx(&[1, 1, 2], &[0, 255]));
    directory.write("own-labels", &[]);
    assert_rejected(
        read(&directory.path("own-images-idx3-short"), &ReadOptions::default(), None),
        "no labels for these",
    );
    directory.write("own-labels-idx1-ubyte-v2", &idx(&[1], &[1]));
    assert_eq!(
        read(&directory.path("own-images-idx3-short"), &ReadOptions::default(), None).unwrap().shape.classes,
        [1]
    );
    let test = read(&directory.path(""), &ReadOptions::default(), Some(&train)).unwrap();
    let expected =
        DenseRows { width: 2, values: vec![0.0, 1.0], classes: vec![UNKNOWN], ..DenseRows::default() };
    assert_eq!(test.blocks[0].contents, Contents::Dense(expected));
}
