//! Tests of Parquet and Arrow input. `distributed::tests` compares it with CSV, and the Python tests read the files
//! of other writers.

use super::file::{BatchFile, MemoryBudget, ReadMode};
use crate::splits::FileRange;
use crate::testing::{TestDir, assert_rejected, one_block};
use crate::{
    Contents, Data, Kind, Layout, Missing, Notes, ReadOptions, Reader, Schema, describe_data, read_with_notes,
};
use arrow_array::types::{Float64Type, Int32Type};
use arrow_array::*;
use arrow_schema::Field;
use dunlin_error::{Error, Result};
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::file::properties::WriterProperties;
use std::sync::Arc;

/// The number of file formats and codecs that [`encode`] supports.
pub(crate) const ENCODINGS: usize = 8;

/// Returns the bytes of a file whose row groups or batches have `group_rows` rows.
pub(crate) fn encode(columns: Vec<(&str, ArrayRef)>, encoding: usize, group_rows: usize) -> Vec<u8> {
    let nullable = columns.into_iter().map(|(name, array)| (name, array, true));
    let batch = RecordBatch::try_from_iter_with_nullable(nullable).unwrap();
    let (rows, schema) = (batch.num_rows(), batch.schema());
    let groups = (0..rows).step_by(group_rows).map(|start| batch.slice(start, group_rows.min(rows - start)));
    let compression = match encoding {
        0 => {
            let mut writer = arrow_ipc::writer::FileWriter::try_new(Vec::new(), &schema).unwrap();
            groups.for_each(|group| writer.write(&group).unwrap());
            return writer.into_inner().unwrap();
        }
        1 => {
            let mut writer = arrow_ipc::writer::StreamWriter::try_new(Vec::new(), &schema).unwrap();
            groups.for_each(|group| writer.write(&group).unwrap());
            return writer.into_inner().unwrap();
        }
        2 => Compression::UNCOMPRESSED,
        3 => Compression::SNAPPY,
        4 => Compression::ZSTD(Default::default()),
        5 => Compression::GZIP(Default::default()),
        6 => Compression::LZ4_RAW,
        _ => Compression::BROTLI(Default::default()),
    };
    // Columns with many values overflow their dictionaries.
    let properties =
        WriterProperties::builder().set_compression(compression).set_dictionary_page_size_limit(2000);
    let mut writer = ArrowWriter::try_new(Vec::new(), schema, Some(properties.build())).unwrap();
    groups.for_each(|group| writer.write(&group).and_then(|()| writer.flush()).unwrap());
    writer.into_inner().unwrap()
}

fn integers(values: &[i64]) -> ArrayRef {
    Arc::new(Int64Array::from(values.to_vec()))
}

fn texts(values: &[&str]) -> ArrayRef {
    Arc::new(StringArray::from(values.to_vec()))
}

fn lists(rows: &[&[f64]]) -> ArrayRef {
    let rows = rows.iter().map(|row| Some(row.iter().copied().map(Some)));
    Arc::new(ListArray::from_iter_primitive::<Float64Type, _, _>(rows))
}

/// Returns Spark vectors. A row without indices is dense.
pub(crate) fn vectors(size: i32, rows: &[(Option<Vec<i32>>, Vec<f64>)]) -> ArrayRef {
    let indices =
        rows.iter().map(|(indices, _)| indices.clone().map(|indices| indices.into_iter().map(Some)));
    let fields: [(&str, ArrayRef); 4] = [
        ("type", Arc::new(Int8Array::from_iter_values(rows.iter().map(|row| i8::from(row.0.is_none()))))),
        ("size", Arc::new(Int32Array::from_iter(rows.iter().map(|row| row.0.as_ref().map(|_| size))))),
        ("indices", Arc::new(ListArray::from_iter_primitive::<Int32Type, _, _>(indices))),
        ("values", lists(&rows.iter().map(|row| &row.1[..]).collect::<Vec<_>>())),
    ];
    let fields =
        fields.map(|(name, array)| (Arc::new(Field::new(name, array.data_type().clone(), true)), array));
    Arc::new(StructArray::from(fields.to_vec()))
}

fn dense() -> ReadOptions {
    ReadOptions { layout: Layout::Dense, ..one_block() }
}

fn values(data: &Data) -> &[f32] {
    let Contents::Dense(rows) = &data.blocks[0].contents else { panic!("the rows are not dense") };
    &rows.values
}

fn read(columns: Vec<(&str, ArrayRef)>, options: &ReadOptions) -> Result<(Data, Notes)> {
    let directory = TestDir::new();
    directory.write("part", &encode(columns, 3, 2));
    read_with_notes(&directory.path("part"), options, None)
}

#[test]
fn numbers_of_all_types_are_features() {
    let decimals = Decimal64Array::from(vec![-5, 1250]).with_precision_and_scale(9, 2).unwrap();
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("a", Arc::new(UInt64Array::from(vec![1, 1 << 63]))),
        ("b", Arc::new(BooleanArray::from(vec![true, false]))),
        ("c", Arc::new(decimals)),
        ("d", Arc::new(DurationMillisecondArray::from(vec![1500, 0]))),
        ("e", Arc::new(Float32Array::from(vec![f32::NAN, 7.0]))),
        ("y", texts(&["p", "q"])),
        ("f", lists(&[&[1.0, 2.0], &[3.0, 4.0]])),
    ];
    let (data, _) = read(columns, &ReadOptions { missing: Missing::Mean, ..dense() }).unwrap();
    assert_eq!(data.names.columns, ["a", "b", "c", "d", "e", "f[0]", "f[1]"]);
    assert_eq!(
        values(&data),
        [1.0, 1.0, -0.05, 1.5, 7.0, 1.0, 2.0, 9.223372e18, 0.0, 12.5, 0.0, 7.0, 3.0, 4.0]
    );
}

#[test]
fn text_is_a_number_only_on_request() {
    let columns = || vec![("zip", texts(&["007", "7", "NA"])), ("label", integers(&[0, 1, 0]))];
    assert_rejected(read(columns(), &dense()), &["part: row 1: value \"007\"", "--categorical zip"]);
    let mut options = ReadOptions { categorical: vec!["auto".into()], missing: Missing::Mean, ..dense() };
    assert_eq!(read(columns(), &options).unwrap().0.names.columns, ["zip=007", "zip=7"]);
    options.set("numeric", &["zip".into()]).unwrap();
    assert_eq!(values(&read(columns(), &options).unwrap().0), [7.0; 3]);
}

#[test]
fn descriptions_mention_no_header() {
    let describe = |columns, options: &ReadOptions| {
        let (data, notes) = read(columns, options).unwrap();
        describe_data(&data, &notes)
    };
    let table = vec![("x", integers(&[1, 2])), ("label", integers(&[0, 1]))];
    assert_eq!(describe(table, &dense()), "2 rows, 1 feature, label \"label\": 2 classes");
    let ratings =
        vec![("user", texts(&["a", "b"])), ("item", texts(&["x", "x"])), ("rating", integers(&[4, 5]))];
    let description = describe(ratings, &ReadOptions { kind: Some(Kind::Ratings), ..one_block() });
    assert_eq!(description.split(';').next(), Some("2 ratings, 2 users, 1 item"));
}

#[test]
fn categories_of_dropped_rows_are_not_reported_as_unseen() {
    let options = ReadOptions { categorical: vec!["pet".into()], missing: Missing::Drop, ..dense() };
    let (train, _) =
        read(vec![("pet", texts(&["cat", "dog"])), ("label", texts(&["a", "b"]))], &options).unwrap();
    let test = vec![
        ("pet", texts(&["fox", "emu", "emu", "emu", "cat"])),
        ("label", texts(&["", "a", "", "b", "a"])),
    ];
    let directory = TestDir::new();
    directory.write("test", &encode(test, 3, 2));
    let test = Reader::new(&options).for_evaluation(&train, &Schema::default()).read(&directory.path("test"));
    assert_eq!(
        test.unwrap().notes.warnings(),
        [
            "2 rows lack a value and were left out",
            "column \"pet\": categories not seen in training are treated as missing in 2 rows, such as \"emu\""
        ]
    );
}

#[test]
fn dates_are_treated_as_in_csv() {
    let times: ArrayRef = Arc::new(TimestampMillisecondArray::from(vec![86_400_000, -500]));
    let columns = || vec![("x", integers(&[1, 2])), ("day", times.clone()), ("label", integers(&[0, 1]))];
    assert_rejected(read(columns(), &dense()), &["--ignore day"]);
    let names = |categorical: &str| {
        read(columns(), &ReadOptions { categorical: vec![categorical.into()], ..dense() })
            .unwrap()
            .0
            .names
            .columns
    };
    assert_eq!(names("auto"), ["x"]);
    assert_eq!(names("day"), ["x", "day=1970-01-02", "day=1969-12-31 23:59:59.500000"]);
}

#[test]
fn vectors_are_features_or_word_counts() {
    let rows = [(Some(vec![2]), vec![5.0]), (None, vec![1.0, 0.0, 2.0]), (Some(vec![]), vec![])];
    let columns =
        || vec![("label", integers(&[0, 1, 0])), ("v", vectors(3, &rows)), ("x", integers(&[7, 8, 9]))];
    let directory =
        TestDir::with_files(&[("new.csv", "x,v[0],v[1],v[2],label\n7,0,0,5,0\n8,1,0,2,1\n9,0,0,0,0\n")]);
    directory.write("part", &encode(columns(), 3, 2));
    let options = dense();
    for names in [["part", "new.csv"], ["new.csv", "part"]] {
        let [first, second] = names.map(|name| directory.path(name));
        let train = Reader::new(&options).read(&first).unwrap();
        let test = Reader::new(&options).for_evaluation(&train.data, &train.schema).read(&second);
        match names[0] {
            "part" => {
                assert_eq!(values(&train.data), [0.0, 0.0, 5.0, 7.0, 1.0, 0.0, 2.0, 8.0, 0.0, 0.0, 0.0, 9.0])
            }
            _ => {
                assert_eq!(values(&train.data), [7.0, 0.0, 0.0, 5.0, 8.0, 1.0, 0.0, 2.0, 9.0, 0.0, 0.0, 0.0])
            }
        }
        assert_eq!(test.unwrap().data.blocks, train.data.blocks);
    }
    let (data, _) = read(columns(), &ReadOptions { kind: Some(Kind::Documents), ..one_block() }).unwrap();
    let Contents::Documents(documents) = &data.blocks[0].contents else { panic!("not documents") };
    assert_eq!(
        [&documents.offsets, &documents.words, &documents.counts],
        [&vec![0, 1, 3, 3], &vec![2, 0, 2], &vec![5, 1, 2]]
    );
}

#[test]
fn dense_vectors_equal_sparse_ones_with_the_same_values() {
    // The first feature needs an origin. Some rows have a zero or a missing value.
    let row = |row: usize| {
        let mut values: Vec<f64> = (0..70).map(|index| ((row + index) % 90) as f64).collect();
        (values[0], values[40]) = (1.7e9 + row as f64, if row == 3 { f64::NAN } else { values[40] });
        values
    };
    let [from_dense, from_sparse] = [None, Some((0..70).collect::<Vec<i32>>())].map(|indices| {
        let rows: Vec<_> = (0..40).map(|index| (indices.clone(), row(index))).collect();
        let columns = vec![
            ("x", integers(&[5, 6].repeat(20))),
            ("v", vectors(70, &rows)),
            ("label", integers(&[0, 1].repeat(20))),
        ];
        read(columns, &ReadOptions { missing: Missing::Mean, from_origins: true, ..dense() }).unwrap().0
    });
    assert_eq!(values(&from_dense)[71..75], [6.0, 1.0, 2.0, 3.0]);
    assert_eq!(values(&from_dense)[39 * 71 + 51..][..3], [89.0, 0.0, 1.0]);
    assert_eq!(from_dense, from_sparse);
}

#[test]
fn invalid_lists_and_vectors_are_rejected_with_their_row() {
    let sparse =
        |last: Vec<i32>| vectors(3, &[vec![0, 1], vec![1, 2], last].map(|row| (Some(row), vec![1.0, 1.0])));
    for (column, problem) in [
        (lists(&[&[1.0], &[2.0], &[3.0, 4.0]]), "column \"v\" has 2 values, but 1"),
        (lists(&[&[1.0], &[2.0], &[f64::INFINITY]]), "value inf"),
        (sparse(vec![1, 3]), "the indices of a sparse vector"),
        (sparse(vec![1, 1]), "the indices of a sparse vector"),
        (sparse(vec![1]), "a sparse vector has 1 indices but 2 values"),
    ] {
        let columns = vec![("v", column), ("label", integers(&[0, 1, 0]))];
        assert_rejected(read(columns, &dense()), &[&format!("part: row 3: {problem}")]);
    }
}

#[test]
fn parts_are_matched_by_name_and_directories_become_columns() {
    let directory = TestDir::new();
    let write = |subdirectory: &str, columns| {
        std::fs::create_dir_all(directory.path(subdirectory)).unwrap();
        directory.write(&format!("{subdirectory}/part"), &encode(columns, 3, 9));
    };
    write("n=1/city=0", vec![("other", texts(&[]))]);
    write("n=1/city=a%2Fb", vec![("x", integers(&[5])), ("y", integers(&[0]))]);
    let half: ArrayRef = Arc::new(Float32Array::from(vec![0.5]));
    write("n=2/city=__HIVE_DEFAULT_PARTITION__", vec![("y", integers(&[1])), ("x", half)]);
    let options = ReadOptions { categorical: vec!["city".into()], missing: Missing::Mean, ..dense() };
    let read = |pattern: &str| read_with_notes(&directory.path(pattern), &options, None);
    for pattern in ["", "*", "*/*/part"] {
        let (data, _) = read(pattern).unwrap();
        assert_eq!(data.names.columns, ["x", "n", "city=a/b"]);
        assert_eq!(values(&data), [5.0, 1.0, 1.0, 0.5, 2.0, 0.0]);
    }
    let (one, text) = (|| integers(&[1]), texts(&["1"]));
    for (columns, problem) in [
        (vec![("y", one())], "no column \"x\""),
        (vec![("x", text), ("y", one())], "column \"x\" has type"),
        (vec![("x", one()), ("y", one()), ("z", one())], "it has a column \"z\""),
    ] {
        write("n=3/city=c", columns);
        assert_rejected(read(""), &[&format!("n=3/city=c/part: {problem}")]);
    }
    write("n=3/city=c", vec![("x", one()), ("y", one())]);
    write("n=4/city=c/x=1", vec![("y", one())]);
    assert_rejected(read(""), &["column \"x\" is the key of a directory, but is stored in"]);
}

#[test]
fn a_category_with_crlf_matches_the_same_one_in_a_text_file() {
    let directory = TestDir::new();
    let columns = vec![("c", texts(&["dark\r\nblue", "red"])), ("label", integers(&[0, 1]))];
    directory.write("typed", &encode(columns, 2, 2));
    directory.write("text.csv", b"c,label\r\n\"dark\r\nblue\",0\r\nred,1\r\n");
    let unhashed = ReadOptions { categorical: vec!["c".into()], ..one_block() };
    let mut hashed = unhashed.clone();
    hashed.set("hash-bits", &["16".into()]).unwrap();
    for options in [unhashed, hashed] {
        for [training, new] in [["typed", "text.csv"], ["text.csv", "typed"]] {
            let training_data = Reader::new(&options).read(&directory.path(training)).unwrap();
            let read = |name| {
                let reader = Reader::new(&options).for_evaluation(&training_data.data, &training_data.schema);
                reader.read(&directory.path(name)).unwrap()
            };
            assert!(read(new).data.blocks == read(training).data.blocks, "{training}");
            assert_eq!(read(new).notes.warnings(), [""; 0]);
        }
    }
}

#[test]
fn ignored_columns_are_not_decoded() {
    let columns =
        vec![("note", texts(&["marker"; 2])), ("x", integers(&[1, 2])), ("label", integers(&[0, 1]))];
    let (mut bytes, directory) = (encode(columns, 2, 2), TestDir::new());
    bytes[4..24].fill(0xff);
    directory.write("part", &[&b"PAR1\x15"[..], &bytes[5..]].concat());
    assert_rejected(
        read_with_notes(&directory.path("part"), &dense(), None),
        &["part: row 1: the file is damaged"],
    );
    let options = ReadOptions { ignore: vec!["note".into()], ..dense() };
    assert_eq!(values(&read_with_notes(&directory.path("part"), &options, None).unwrap().0), [1.0, 2.0]);
}

#[test]
fn damaged_files_are_read_or_rejected_by_name() {
    let (directory, mut rng) = (TestDir::new(), dunlin_rng::stream(1, "damage", &[]));
    let options = ReadOptions { categorical: vec!["c".into()], ..dense() };
    for encoding in 0..4 {
        let columns = vec![
            ("c", texts(&["a", "b", "a"])),
            ("v", lists(&[&[1.0], &[2.0], &[3.0]])),
            ("label", integers(&[0, 1, 0])),
        ];
        let intact = encode(columns, encoding, 2);
        for round in 0..150 {
            let (mut bytes, position) = (intact.clone(), 16 + rng.below(intact.len() - 16));
            match round % 10 {
                0 => bytes.truncate(position),
                _ => bytes[position] = [0, 0x7f, 0xff, rng.next() as u8][rng.below(4)],
            }
            directory.write("part", &bytes);
            if let Err(error) = read_with_notes(&directory.path("part"), &options, None) {
                assert!(
                    matches!(error, Error::Data(_) | Error::Usage(_)) && error.to_string().contains("part"),
                    "{error}"
                );
            }
        }
    }
}

#[test]
fn csv_may_start_with_the_parquet_signature() {
    let directory = TestDir::with_files(&[("a.csv", "PAR1,label\n3,0\n4,1\n")]);
    assert_eq!(values(&read_with_notes(&directory.path("a.csv"), &dense(), None).unwrap().0), [3.0, 4.0]);
}

/// Writes a Parquet file, and creates its directories.
fn write_part(directory: &TestDir, name: &str, columns: Vec<(&str, ArrayRef)>) {
    std::fs::create_dir_all(std::path::Path::new(&directory.path(name)).parent().unwrap()).unwrap();
    directory.write(name, &encode(columns, 3, 9));
}

#[test]
fn lost_directory_keys_and_files_without_bytes_are_reported() {
    let directory = TestDir::new();
    for day in [0, 1] {
        let columns = vec![("x", integers(&[5 + day])), ("y", integers(&[day]))];
        write_part(&directory, &format!("year=1/day={day}/a.parquet"), columns);
        directory.write(&format!("year=1/day={day}/_a.csv"), format!("x,y\n5,{day}\n6,{day}\n").as_bytes());
    }
    let warnings = |sources: &[&str]| {
        let source = sources.iter().map(|source| directory.path(source)).collect::<Vec<_>>().join("\n");
        read_with_notes(&source, &dense(), None).unwrap().1.warnings()
    };
    assert_eq!(warnings(&["year=1"]), [""; 0]);
    for sources in [&["year=1/day=0", "year=1/day=1"][..], &["**/*.csv"]] {
        assert!(
            matches!(&warnings(sources)[..], [text] if text.contains("key \"day\" is not a column")),
            "{sources:?}"
        );
    }
    directory.write("year=1/day=0/0.parquet", b"");
    assert!(
        matches!(&warnings(&["year=1"])[..], [text] if text.contains("0 bytes") && text.ends_with("0.parquet"))
    );
}

#[test]
fn parquet_part_among_text_files_is_named() {
    let directory = TestDir::with_files(&[("a.csv", "x,z,label\n1,2,0\n2,3,1\n")]);
    write_part(&directory, "b.parquet", vec![("x", integers(&[1, 2]))]);
    let error = read_with_notes(&directory.path("*.*"), &dense(), None).unwrap_err().to_string();
    assert!(error.contains("b.parquet: this is a Parquet or Arrow file"), "{error}");
}

#[test]
fn column_that_only_later_parts_have_can_be_ignored() {
    let directory = TestDir::new();
    write_part(&directory, "a", vec![("x", integers(&[5])), ("y", integers(&[0]))]);
    write_part(&directory, "b", vec![("z", texts(&["new"])), ("x", integers(&[6])), ("y", integers(&[1]))]);
    let read = |name: &str| {
        read_with_notes(&directory.path(""), &ReadOptions { ignore: vec![name.into()], ..dense() }, None)
    };
    assert_eq!(values(&read("z").unwrap().0), [5.0, 6.0]);
    assert_rejected(read("zz"), &["unknown column \"zz\""]);
}

#[test]
fn directory_key_is_not_taken_for_a_count() {
    let directory = TestDir::new();
    write_part(&directory, "year=2024/a", vec![("user", texts(&["u"])), ("item", texts(&["i"]))]);
    let options = ReadOptions { kind: Some(Kind::Ratings), deeds: true, ..one_block() };
    assert_eq!(read_with_notes(&directory.path(""), &options, None).unwrap().0.shape.max_target, 1.0);
}

#[test]
fn id_columns_follow_their_names_and_may_have_any_scalar_type() {
    let directory = TestDir::new();
    let day = |day: i32| -> ArrayRef { Arc::new(Date32Array::from(vec![Some(day).filter(|day| *day > 0)])) };
    write_part(&directory, "k=1/a", vec![("other", texts(&[]))]);
    write_part(
        &directory,
        "k=1/b",
        vec![("id", texts(&[" a"])), ("city", texts(&["Rome"])), ("day", day(1))],
    );
    write_part(&directory, "k=2/a", vec![("city", texts(&["Oslo"])), ("day", day(0)), ("id", texts(&["b"]))]);
    let columns = crate::IdColumns::new(&["0", "k", "day"].map(String::from), None).unwrap();
    let (mut ids, mut cells) = (columns.finish(&directory.path(""), 2, &[]).unwrap(), Vec::new());
    for _ in 0..2 {
        ids.next_row(&mut |_, value| cells.push(value.unwrap_or("null").to_string())).unwrap();
    }
    assert_eq!(ids.names, ["id", "k", "day"]);
    assert_eq!(cells, [" a", "1", "1970-01-02", "b", "2", "null"]);
}

#[test]
fn ids_are_not_taken_from_a_file_that_replaced_the_rows() {
    let directory = TestDir::new();
    let options = ReadOptions { categorical: vec!["id".into()], ..ReadOptions::default() };
    let write =
        |ids: &[&str]| write_part(&directory, "a", vec![("id", texts(ids)), ("label", texts(&["x", "y"]))]);
    write(&["1", "2"]);
    let columns = crate::IdColumns::new(&["id".into()], None).unwrap();
    Reader::new(&options).with_id_columns(Some(&columns)).read(&directory.path("")).unwrap();
    write(&["20", "10"]);
    let error = columns.finish(&directory.path(""), 2, &[]).unwrap_err();
    assert!(error.to_string().contains("changed while they were read"), "{error}");
}

#[test]
fn column_without_values_takes_its_type_from_other_parts() {
    let guesses: [ArrayRef; 2] = [Arc::new(NullArray::new(1)), Arc::new(Float64Array::from(vec![None]))];
    for nulls in guesses {
        let directory = TestDir::new();
        for (name, zip) in [("a", nulls.clone()), ("b", texts(&["01"])), ("c", nulls), ("d", texts(&["1"]))] {
            write_part(&directory, name, vec![("zip", zip), ("y", texts(&[name]))]);
        }
        let read = |options: &ReadOptions| read_with_notes(&directory.path(""), options, None);
        let options = ReadOptions { missing: Missing::Mean, ..dense() };
        assert_rejected(read(&options), &["b: row 1", "is text, not a number"]);
        let (data, _) = read(&ReadOptions { categorical: vec!["zip".into()], ..options }).unwrap();
        assert_eq!(data.names.columns, ["zip=01", "zip=1"]);
        assert_eq!(values(&data), [0.0, 0.0, 1.0, 0.0, 0.0, 0.0, 0.0, 1.0]);
    }
}

#[test]
fn large_arrow_batch_in_any_part_is_rejected_under_a_memory_budget() {
    const ROWS: usize = 20_000;
    let read = |encoding, batch_rows| {
        let (directory, zeros) = (TestDir::new(), integers(&[0; ROWS]));
        write_part(&directory, "a", vec![("x", integers(&[1])), ("y", integers(&[1]))]);
        directory.write("b", &encode(vec![("x", zeros.clone()), ("y", zeros)], encoding, batch_rows));
        Reader::new(&one_block()).with_memory_budget(Some(16 * ROWS as u64)).read(&directory.path(""))
    };
    std::assert_matches!(read(0, ROWS), Err(Error::Usage(message)) if message.contains("b: a record batch"));
    assert!(read(0, ROWS / 4).is_ok() && read(2, ROWS).is_ok());
}

#[test]
fn large_parquet_pages_count_toward_the_memory_budget() {
    let (directory, text) = (TestDir::new(), "x".repeat(14_000));
    let columns =
        [("note", texts(&[text.as_str(); 1000])), ("x", integers(&[1; 1000])), ("y", integers(&[1; 1000]))];
    let batch = RecordBatch::try_from_iter(columns).unwrap();
    for (name, page_bytes) in [("small", 1 << 20), ("large", 100 << 20)] {
        let properties = WriterProperties::builder().set_dictionary_enabled(false).set_write_batch_size(10);
        let properties = properties.set_data_page_size_limit(page_bytes).build();
        let mut writer = ArrowWriter::try_new(Vec::new(), batch.schema(), Some(properties)).unwrap();
        writer.write(&batch).unwrap();
        directory.write(name, &writer.into_inner().unwrap());
    }
    let as_feature = ReadOptions { categorical: vec!["note".into()], ..one_block() };
    let as_id = ReadOptions { ignore: vec!["note".into()], ..one_block() };
    for (name, megabytes, threads) in [("small", 30, Some(4)), ("large", 30, None), ("large", 120, Some(2))] {
        let (source, budget) = (directory.path(name), Some(megabytes * 1_000_000));
        let ids = crate::IdColumns::new(&["note".into()], None).unwrap();
        Reader::new(&as_id).with_memory_budget(budget).with_id_columns(Some(&ids)).read(&source).unwrap();
        let reader = Reader::new(&as_feature).with_memory_budget(budget);
        for outcome in [reader.read(&source).map(drop), ids.finish(&source, 1000, &[]).map(drop)] {
            let expected = "a page of the column \"note\" takes about 29 MB";
            assert_eq!(
                outcome.err().map(|error| error.to_string().contains(expected)),
                threads.is_none().then_some(true)
            );
        }
        assert_eq!(
            reader.max_decoding_threads(&reader.list_files(&source).unwrap(), 8),
            threads.unwrap_or(1)
        );
    }
}

#[test]
fn columns_are_categories_or_numbers_as_in_the_first_part_with_values() {
    const LEADING_NULLS: usize = 10_000;
    let values = |nulls: usize| std::iter::repeat_n(None, nulls).chain([10, 20, 30, 10, 20, 30].map(Some));
    let numbers = |nulls| Arc::new(values(nulls).collect::<Int64Array>()) as ArrayRef;
    let digits = |nulls| {
        Arc::new(values(nulls).map(|x| x.map(|x| x.to_string())).collect::<StringArray>()) as ArrayRef
    };
    let codes = |nulls| {
        let keys: Int32Array = values(nulls).map(|x| x.map(|x| x as i32 / 10 - 1)).collect();
        Arc::new(DictionaryArray::new(keys, integers(&[10, 20, 30]))) as ArrayRef
    };
    let options = ReadOptions {
        missing: Missing::Drop,
        categorical: vec!["auto".into()],
        label: Some("y".into()),
        ..one_block()
    };
    let read = |null_type: &arrow_schema::DataType, null_parts: usize, x: &ArrayRef| {
        let directory = TestDir::new();
        for (part, x) in
            std::iter::repeat_n(new_null_array(null_type, 1), null_parts).chain([x.clone()]).enumerate()
        {
            let columns = vec![("x", x.clone()), ("y", integers(&vec![1; x.len()]))];
            directory.write(&format!("{part:03}"), &encode(columns, 0, LEADING_NULLS));
        }
        let (data, notes) = read_with_notes(&directory.path(""), &options, None).unwrap();
        (data.shape.columns, format!("{notes:?}").contains("no values in the first 64 files"))
    };
    let null = arrow_schema::DataType::Null;
    for nulls in [0, LEADING_NULLS] {
        let columns = [(numbers(nulls), 1), (digits(nulls), 3), (codes(nulls), 3)];
        for (x, features) in &columns {
            for null_type in columns.iter().map(|(other, _)| other.data_type()).chain([&null]) {
                assert_eq!(read(null_type, 2, x), (*features, false), "{null_type} before {}", x.data_type());
            }
            assert_eq!(read(&null, 70, x).1, *features > 1);
        }
    }
    assert_eq!(read(codes(0).data_type(), 1, &lists(&[&[2.0, 3.0], &[4.0, 5.0]])), (2, false));
}

#[test]
fn lists_get_their_length_from_the_first_part_that_has_any() {
    let (directory, options) = (TestDir::new(), ReadOptions { missing: Missing::Drop, ..dense() });
    for first_type in [lists(&[]).data_type(), &arrow_schema::DataType::Null] {
        let nulls = arrow_array::new_null_array(first_type, 1);
        for (name, x) in [("a", nulls.clone()), ("b", nulls), ("c", lists(&[&[2.0, 3.0]]))] {
            write_part(&directory, name, vec![("x", x), ("z", integers(&[4])), ("y", integers(&[1]))]);
        }
        let (data, _) = read_with_notes(&directory.path(""), &options, None).unwrap();
        assert_eq!(data.names.columns, ["x[0]", "x[1]", "z"]);
        assert_eq!(values(&data), [2.0, 3.0, 4.0]);
    }
}

#[test]
fn parquet_columns_that_exceed_the_memory_budget_give_the_same_data() {
    const ROWS: i64 = 3000;
    let words = |period: i64| (0..ROWS).map(move |row| Some(format!("a rather long word {}", row % period)));
    let long_lists = (0..ROWS).map(|row| Some((0..500).map(move |index| Some((row * index % 11) as f64))));
    let sparse: Vec<_> = (0..ROWS).map(|row| (Some(vec![row as i32 % 4]), vec![row as f64])).collect();
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("a", Arc::new(Int64Array::from_iter((0..ROWS).map(|row| (row % 7 > 0).then_some(row % 100))))),
        ("b", Arc::new(StringViewArray::from_iter(words(5)))),
        ("c", Arc::new(StringArray::from_iter((1..=ROWS).map(|row| (row == ROWS).then_some("late"))))),
        ("d", Arc::new(ListArray::from_iter_primitive::<Float64Type, _, _>(long_lists))),
        ("e", vectors(4, &sparse)),
        ("y", Arc::new(StringArray::from_iter(words(3)))),
    ];
    let directory = TestDir::new();
    directory.write("part", &encode(columns, 3, 2500));
    let categorical = vec!["b".into(), "c".into()];
    let options = ReadOptions { missing: Missing::Mean, categorical, ..one_block() };
    let read =
        |budget| Reader::new(&options).with_memory_budget(budget).read(&directory.path("part")).unwrap().data;
    let expected = read(None);
    assert_eq!(expected.shape.rows, ROWS as usize);
    for budget in [1, 100_000] {
        assert!(read(Some(budget)) == expected, "{budget}");
    }
    // A caller that asks for the first rows may later read all of them.
    let name = &directory.path("part");
    let size = std::fs::metadata(name).unwrap().len();
    let scan = |budget| -> Vec<RecordBatch> {
        let budget = MemoryBudget::of(Reader::new(&options).with_memory_budget(budget));
        let file = BatchFile::open_within_budget(
            &FileRange { name, size, bytes: 0..size, frame: None },
            budget.as_ref(),
        )
        .unwrap();
        file.batches(&(0..size), &[0, 3], ReadMode::FirstRows).map(Result::unwrap).collect()
    };
    assert!(scan(Some(1)) == scan(None));
}

#[test]
fn float32_columns_far_from_zero_are_centered_exactly() {
    let singles = || (0..20).map(|row| 1e5 + row as f32 / 19.0);
    let mut options = ReadOptions { from_origins: true, ..dense() };
    options.shift_targets();
    let column: ArrayRef = Arc::new(Float32Array::from_iter_values(singles()));
    let (data, _) = read(vec![("x", column.clone()), ("y", column)], &options).unwrap();
    assert_eq!(values(&data), Vec::from_iter(singles().map(|value| value - 1e5)));
    assert_eq!(
        data.blocks[0].targets(),
        Vec::from_iter(singles().map(|value| value - data.names.target_origin(&data.shape) as f32))
    );
}

#[test]
fn metadata_counts_toward_the_memory_budget() {
    let names: Vec<String> = (0..3000).map(|index| format!("x{index}")).collect();
    let column: ArrayRef = Arc::new(Int64Array::from_iter_values([0, 1]));
    let directory = TestDir::new();
    directory.write("part", &encode(names.iter().map(|name| (&name[..], column.clone())).collect(), 3, 2));
    let options = one_block();
    let read = |budget| Reader::new(&options).with_memory_budget(Some(budget)).read(&directory.path("part"));
    let error = read(10_000_000).err().unwrap().to_string();
    assert!(error.contains("its metadata takes about"), "{error}");
    assert_eq!(read(20_000_000).unwrap().data.shape.columns, 2999);
}

#[test]
fn later_files_cannot_add_weights_or_counts() {
    let directory = TestDir::new();
    let write = |name: &str, columns: &[&str]| {
        let columns = columns.iter().map(|column| (*column, integers(&[1, 2]))).collect();
        directory.write(name, &encode(columns, 2, 10));
    };
    write("a0.parquet", &["x", "label"]);
    write("a1.parquet", &["x", "label", "w"]);
    let options = ReadOptions { weight: Some("w".into()), ..one_block() };
    let trained = Reader::new(&options).read(&directory.path("a1.parquet")).unwrap();
    let (reader, source) = (Reader::new(&options), directory.path("a*"));
    let evaluated = reader.for_evaluation(&trained.data, &trained.schema).read(&source);
    assert_rejected(
        evaluated.map(|loaded| (loaded.data, loaded.notes)),
        &["a1.parquet: it has a column \"w\""],
    );
    let predicted = reader.for_prediction(&trained.data, &trained.schema).read(&source).unwrap();
    assert_eq!(predicted.data.blocks[0].rows(), 4);

    write("b0.parquet", &["user", "item"]);
    write("b1.parquet", &["user", "item", "device"]);
    write("b2.parquet", &["user", "item", "count"]);
    let implicit = ReadOptions { deeds: true, kind: Some(Kind::Ratings), ..one_block() };
    let read = |pattern: &str| read_with_notes(&directory.path(pattern), &implicit, None);
    assert_eq!(read("b[01]*").unwrap().0.shape.samples, 4);
    assert_rejected(read("b*"), &["b2.parquet: it has a column \"count\""]);
}

#[test]
fn decimal_and_integer_ids_of_equal_value_are_one_user() {
    let directory = TestDir::new();
    let decimals = Decimal128Array::from(vec![100, 250]).with_precision_and_scale(38, 2).unwrap();
    for (name, users) in [("0.parquet", integers(&[1, 2])), ("1.parquet", Arc::new(decimals))] {
        let columns = vec![("user", users), ("item", integers(&[5, 6])), ("rating", integers(&[3, 4]))];
        directory.write(name, &encode(columns, 2, 10));
    }
    let (data, _) = read_with_notes(&directory.path(""), &one_block(), None).unwrap();
    assert_eq!(data.names.rows, ["1", "2", "2.5"]);
}

#[test]
fn decimal_categories_do_not_depend_on_their_scale() {
    let directory = TestDir::new();
    for (scale, digits) in [(1, [15, 100]), (3, [1500, 10_000])] {
        let decimals = Decimal128Array::from(digits.to_vec()).with_precision_and_scale(9, scale).unwrap();
        let columns = vec![("size", Arc::new(decimals) as ArrayRef), ("label", integers(&[0, 1]))];
        directory.write(&format!("{scale}.parquet"), &encode(columns, 2, 10));
    }
    let options = ReadOptions { categorical: vec!["size".into()], ..one_block() };
    let (data, _) = read_with_notes(&directory.path(""), &options, None).unwrap();
    assert_eq!(data.names.columns, ["size=1.5", "size=10"]);
}

#[test]
fn an_ignored_column_is_never_read_as_part_of_a_rating() {
    let read_ignoring = |ignored: &str| {
        let columns = ["row", "who", "what", "stars"].map(|name| (name, integers(&[1, 2, 3])));
        let mut options =
            ReadOptions { kind: Some(Kind::Ratings), ignore: vec![ignored.into()], ..one_block() };
        options.set("columns", &["item=what".into(), "user=who".into()]).unwrap();
        read(columns.into(), &options)
    };
    assert_rejected(read_ignoring("stars"), &["\"stars\" would be read as the rating", "--columns"]);
    assert_eq!(read_ignoring("row").unwrap().0.shape.samples, 3);
}

#[test]
fn categories_that_may_have_been_rounded_are_reported() {
    for (largest, count) in [(2.0_f64.powi(60), 1), (2.0_f64.powi(52), 0)] {
        let floats: ArrayRef = Arc::new(Float64Array::from(vec![1.5, 2.0, largest]));
        let options = ReadOptions { categorical: vec!["c".into()], ..one_block() };
        let (_, notes) = read(vec![("c", floats), ("label", integers(&[0, 1, 0]))], &options).unwrap();
        assert_eq!(notes.warnings().iter().filter(|text| text.contains("rounded")).count(), count);
    }
}

#[test]
fn user_ids_may_be_directory_keys() {
    let options = ReadOptions { kind: Some(Kind::Ratings), ..one_block() };
    let training = crate::testing::read_csv(Reader::new(&options), "user,item,rating\n1,2,3\n2,3,4\n").schema;
    let read_ids = |key: &str, column: &str| {
        let directory = TestDir::new();
        for id in [1, 2] {
            let part = encode(vec![(column, integers(&[id + 50]))], 3, 2);
            std::fs::create_dir_all(directory.path(&format!("users/{key}={id}"))).unwrap();
            directory.write(&format!("users/{key}={id}/part.parquet"), &part);
        }
        crate::read_ids(&directory.path("users"), &training, false).map(|(ids, _)| ids)
    };
    assert_eq!(read_ids("user", "segment").unwrap(), ["1", "2"]);
    assert_eq!(read_ids("day", "customer_id").unwrap(), ["51", "52"]);
    assert!(read_ids("who", "segment").unwrap_err().to_string().contains("found segment, who"));
}

#[test]
fn durations_and_plain_numbers_are_not_mixed() {
    let directory = TestDir::new();
    let durations: ArrayRef = Arc::new(DurationMillisecondArray::from(vec![1500, 0]));
    for (name, waits) in [("0.parquet", durations), ("1.parquet", integers(&[1500, 0]))] {
        directory.write(name, &encode(vec![("wait", waits), ("label", integers(&[0, 1]))], 3, 2));
    }
    assert_rejected(
        read_with_notes(&directory.path(""), &one_block(), None),
        &["has type Int64, but durations"],
    );
}

/// Returns a Parquet file whose column `user` has these Julian days and nanoseconds as INT96, followed by a null.
fn int96_file(times: &[(u32, u64)], has_dictionary: bool) -> Vec<u8> {
    use parquet::data_type::{Int32Type, Int96, Int96Type};
    let schema = "message rows { optional int96 user; required int32 label; }";
    let schema = parquet::schema::parser::parse_message_type(schema).unwrap();
    let properties = WriterProperties::builder().set_dictionary_enabled(has_dictionary).build();
    let mut writer =
        parquet::file::writer::SerializedFileWriter::new(Vec::new(), schema.into(), properties.into())
            .unwrap();
    let values = Vec::from_iter(
        times.iter().map(|&(day, time)| Int96::from(vec![time as u32, (time >> 32) as u32, day])),
    );
    let levels = Vec::from_iter(times.iter().map(|_| 1).chain([0]));
    let mut group = writer.next_row_group().unwrap();
    let mut users = group.next_column().unwrap().unwrap();
    users.typed::<Int96Type>().write_batch(&values, Some(&levels), None).unwrap();
    users.close().unwrap();
    let mut labels = group.next_column().unwrap().unwrap();
    labels
        .typed::<Int32Type>()
        .write_batch(&Vec::from_iter(levels.into_iter().map(i32::from)), None, None)
        .unwrap();
    labels.close().unwrap();
    group.close().unwrap();
    writer.into_inner().unwrap()
}

#[test]
fn every_reader_reports_the_lost_nanoseconds_of_int96_once() {
    let ratings = ReadOptions { kind: Some(Kind::Ratings), ..one_block() };
    let training = crate::testing::read_csv(Reader::new(&ratings), "user,item,rating\n1,2,3\n2,3,4\n").schema;
    let options = ReadOptions { categorical: vec!["user".into()], missing: Missing::Mean, ..one_block() };
    let count = |warnings: &[String]| warnings.iter().filter(|text| text.contains("as INT96")).count();
    for (nanoseconds, has_dictionary) in [(0, false), (0, true), (1, false), (999, true)] {
        let (directory, expected) = (TestDir::new(), usize::from(nanoseconds > 0));
        let times = [(5_373_484, 86_399_999_999_000), (1_721_426, 1000 + nanoseconds)];
        directory.write("rows", &int96_file(&times, has_dictionary));
        let source = directory.path("rows");
        let (ids, warnings) = crate::read_ids(&source, &training, false).unwrap();
        assert_eq!(ids, ["9999-12-31 23:59:59.999999", "0001-01-01 00:00:00.000001"]);
        assert_eq!(count(&warnings), expected);
        assert!(warnings.concat().contains("skipped 1 null ID"), "{warnings:?}");
        let columns = || crate::IdColumns::new(&["user".into()], None).unwrap();
        assert_eq!(count(&columns().finish(&source, 3, &[]).unwrap().warnings), expected);
        // A small budget makes the decoder spill the columns.
        for budget in [None, Some(20_000)] {
            let columns = columns();
            let reader = Reader::new(&options).with_id_columns(Some(&columns)).with_memory_budget(budget);
            assert_eq!(count(&reader.read(&source).unwrap().notes.warnings()), expected);
            assert_eq!(columns.finish(&source, 3, &[]).unwrap().warnings, [""; 0]);
        }
    }
}

#[test]
fn a_constant_above_double_precision_gives_no_warning_unlike_rounded_variation() {
    const START: i64 = 1_700_000_000_123_456_789;
    for (last, from_origins) in [(START, false), (START, true), (START + 1, false), (START + 1, true)] {
        let values = Vec::from_iter(std::iter::repeat_n(START, 299).chain([last]));
        let labels = Vec::from_iter((0..300).map(|row| row % 2));
        let text =
            |line: fn((&i64, &i64)) -> String| -> String { values.iter().zip(&labels).map(line).collect() };
        let directory = TestDir::with_files(&[
            ("plain.csv", &format!("order,label\n{}", text(|(value, label)| format!("{value},{label}\n")))),
            ("quoted.csv", &format!("x,label\n{}", text(|(value, label)| format!("\"{value}\",{label}\n")))),
            ("rows.svm", &text(|(value, label)| format!("{label} 1:{value} 2:{label} \n"))),
        ]);
        directory
            .write("rows", &encode(vec![("x", integers(&values)), ("label", integers(&labels))], 3, 100));
        let options = ReadOptions { from_origins, ..one_block() };
        for name in ["plain.csv", "quoted.csv", "rows.svm", "rows"] {
            let warnings = read_with_notes(&directory.path(name), &options, None).unwrap().1.warnings();
            let is_expected = warnings.iter().all(|text| text.contains("changes integers of this size"));
            assert!(
                is_expected && warnings.len() == usize::from(last != START),
                "{name}, {last}: {warnings:?}"
            );
        }
    }
}

#[test]
fn a_binary_key_is_compared_with_the_bytes_of_its_directory() {
    let options = ReadOptions { categorical: vec!["k".into()], ..one_block() };
    let cases: [(&str, &[u8], bool); 5] = [
        ("%00%01", b"\0\x01", true),
        ("%20x", b" x", true),
        ("\\x41", b"\\x41", true),
        ("%5Cx00", b"\0", true),
        ("%00%02", b"\0\x01", false),
    ];
    for (name, key, agrees) in cases {
        let directory = TestDir::new();
        let keys: ArrayRef = Arc::new(BinaryViewArray::from(vec![key; 2]));
        write_part(&directory, &format!("k={name}/a"), vec![("k", keys), ("label", integers(&[0, 1]))]);
        let warnings = read_with_notes(&directory.path(""), &options, None).unwrap().1.warnings().concat();
        assert_eq!(!warnings.contains("its directory"), agrees, "{name}: {warnings}");
    }
}
