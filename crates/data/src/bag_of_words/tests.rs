//! Tests of reading text. `python/tests/test_text.py` compares the counts and weights with scikit-learn's.

use crate::testing::{TestDir, assert_rejected, one_block};
use crate::{Contents, Data, Kind, Layout, LoadedData, ReadOptions, Reader};

const MESSAGES: &str = "spam\tWin a boat now, call us\nham\tSee you at lunch\nspam\tCall now, and win, win\n";

fn options(kind: Kind, flags: &[(&str, &str)]) -> ReadOptions {
    let mut options = ReadOptions { kind: Some(kind), layout: Layout::Sparse, ..one_block() };
    flags.iter().for_each(|(name, value)| options.set(name, &[value.to_string()]).unwrap());
    options
}

/// Formats each row as `name:value` pairs.
fn rows(data: &Data) -> Vec<String> {
    let (offsets, columns, values): (_, _, Vec<f32>) = match &data.blocks[0].contents {
        Contents::Sparse(rows) => (&rows.offsets, &rows.columns, rows.values.clone()),
        Contents::Documents(rows) => {
            (&rows.offsets, &rows.words, rows.counts.iter().map(|count| *count as f32).collect())
        }
        other => panic!("{other:?}"),
    };
    let entry = |index: u32| {
        format!("{}:{}", data.names.columns[columns[index as usize] as usize], values[index as usize])
    };
    offsets.windows(2).map(|row| (row[0]..row[1]).map(entry).collect::<Vec<_>>().join(" ")).collect()
}

fn predict(trained: &LoadedData, options: &ReadOptions, source: &str) -> LoadedData {
    Reader::new(options).for_prediction(&trained.data, &trained.schema).read(source).unwrap()
}

#[test]
fn the_only_feature_column_is_read_as_text_without_options() {
    let files =
        TestDir::with_files(&[("train.tsv", MESSAGES), ("new.txt", "win, a prize\n\nzzz\nsee us now\n")]);
    for kind in [Kind::Labelled, Kind::Documents] {
        let options = options(kind, &[]);
        let trained = Reader::new(&options).read(&files.path("train.tsv")).unwrap();
        assert_eq!(rows(&trained.data)[2], "and:1 call:1 now:1 win:2");
        // Neither the comma nor the spaces separate columns.
        let new = predict(&trained, &options, &files.path("new.txt"));
        assert_eq!(rows(&new.data), ["a:1 win:1", "", "", "now:1 see:1 us:1"]);
        assert_eq!(new.notes.warnings(), ["1 text without any word of the vocabulary"]);
    }
}

#[test]
fn words_lie_between_numeric_and_one_hot_features_and_dropped_rows_add_none() {
    let train = "title,price,shop,body,label\nprice,1,a,low low,x\ngone,,b,gone,y\n,3,c,high,y\n";
    let files = TestDir::with_files(&[
        ("train.csv", train),
        ("new.csv", "shop,body,title,price\nc,low new,high,7\n"),
    ]);
    let mut options = options(Kind::Labelled, &[("categorical", "shop"), ("missing", "drop")]);
    options.set("text", &["title".into(), "body".into()]).unwrap();
    let trained = Reader::new(&options).read(&files.path("train.csv")).unwrap();
    assert_eq!(
        rows(&trained.data),
        ["price:1 word:low:2 word:price:1 shop=a:1", "price:3 word:high:1 shop=c:1"]
    );
    let new = predict(&trained, &options, &files.path("new.csv"));
    assert_eq!(rows(&new.data), ["price:7 word:high:1 word:low:1 shop=c:1"]);
}

#[test]
fn a_directory_gives_one_document_per_file_or_line() {
    let files = TestDir::new();
    for (name, text) in
        [("NA/10.txt", "cold\nrain"), ("NA/2.txt", ""), ("EU/1.txt", "warm sun"), (".git/x", "no")]
    {
        let path = files.path(&format!("docs/{name}"));
        std::fs::create_dir_all(std::path::Path::new(&path).parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    files.write("docs/README.txt", b"about");
    let (source, labeled) = (files.path("docs"), options(Kind::Labelled, &[]));
    let trained = Reader::new(&labeled).read(&source).unwrap();
    assert_eq!(rows(&trained.data), ["sun:1 warm:1", "", "cold:1 rain:1"]);
    assert_eq!(trained.data.names.classes, ["EU", "NA"]);
    assert_eq!(trained.data.blocks[0].classes(), [0, 1, 1]);
    assert_eq!(rows(&predict(&trained, &labeled, &files.path("docs/NA/10.txt")).data), ["cold:1 rain:1"]);
    assert_eq!(crate::source_files(&source, &labeled).unwrap().len(), 3);
    let lines = crate::read(&source, &options(Kind::Documents, &[("documents", "lines")]), None).unwrap();
    assert_eq!(rows(&lines), ["sun:1 warm:1", "cold:1", "rain:1"]);

    files.write("docs/stray.txt", b"where");
    assert_rejected(crate::read_with_notes(&source, &labeled, None), &["stray.txt has no class"]);
    files.write("docs/EU/image.txt", b"GIF\0\x01\x02");
    let topics = options(Kind::Documents, &[("documents", "files")]);
    assert_rejected(crate::read_with_notes(&source, &topics, None), &["image.txt"]);
}

#[test]
fn a_topic_model_does_not_guess_whether_prose_is_a_table() {
    let prose =
        "Call now, and win a boat\nSee you at lunch, or after it\nIt rains, so stay home\nRun, or walk\n";
    let files = TestDir::with_files(&[("prose.txt", prose)]);
    let read = |flags| Reader::new(&options(Kind::Documents, flags)).read(&files.path("prose.txt"));
    let error = read(&[]).unwrap_err().to_string();
    assert!(error.contains("--documents lines") && error.contains("--format csv"), "{error}");
    assert_eq!(
        rows(&read(&[("documents", "lines")]).unwrap().data)[0],
        "a:1 and:1 boat:1 call:1 now:1 win:1"
    );
}

#[test]
fn the_documents_option_of_a_prediction_is_never_ignored() {
    let files = TestDir::with_files(&[
        ("train.tsv", MESSAGES),
        ("numbers.csv", "x,label\n1,a\n2,b\n"),
        ("new.txt", "win a boat\nsee us\n"),
    ]);
    let saved = options(Kind::Labelled, &[("format", "csv")]);
    let requested = options(Kind::Labelled, &[("format", "csv"), ("documents", "files")]);
    let read = |train, source| {
        let trained = Reader::new(&saved).read(&files.path(train)).unwrap();
        let reader = Reader::new(&requested).for_prediction(&trained.data, &trained.schema);
        reader.read(&files.path(source)).map(|loaded| (loaded.data, loaded.notes))
    };
    assert_eq!(rows(&read("train.tsv", "new.txt").unwrap().0), ["a:1 boat:1 see:1 us:1 win:1"]);
    assert_rejected(read("train.tsv", "train.tsv"), &["train.tsv is a table"]);
    assert_rejected(read("numbers.csv", "new.txt"), &["trained on raw text"]);
}

#[test]
fn conflicting_options_are_rejected() {
    let files =
        TestDir::with_files(&[("a.tsv", MESSAGES), ("b.csv", "x,label\n1,a\n2,b\n"), ("c.svm", "1 1:2\n")]);
    for (file, kind, flags, expected) in [
        ("a.tsv", Kind::Labelled, &[("min-df", "4")][..], "no word is within --min-df 4"),
        ("a.tsv", Kind::Documents, &[("weighting", "tfidf")], "need word counts"),
        ("a.tsv", Kind::Labelled, &[("text", "1"), ("label", "1")], "different role"),
        ("a.tsv", Kind::Labelled, &[("text", "1"), ("hash-bits", "4")], "cannot be combined"),
        ("a.tsv", Kind::Labelled, &[("documents", "lines")], "--documents applies to plain text"),
        ("b.csv", Kind::Labelled, &[("max-words", "4")], "--max-words applies to columns of text"),
        ("b.csv", Kind::Documents, &[], "--text NAME"),
        ("c.svm", Kind::Labelled, &[("min-df", "2")], "--min-df applies to raw text"),
    ] {
        assert_rejected(crate::read_with_notes(&files.path(file), &options(kind, flags), None), &[expected]);
    }
}
