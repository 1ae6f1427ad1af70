//! Tests of multi-file datasets.

use crate::testing::{TestDir, assert_rejected, one_block};
use crate::{
    Data, Format, Kind, Missing, Notes, ReadOptions, Reader, Scratch, read_to_disk, read_with_notes,
};
use dunlin_error::Result;

fn read(directory: &TestDir, pattern: &str) -> Result<(Data, Notes)> {
    read_with_notes(&directory.path(pattern), &one_block(), None)
}

#[test]
fn files_are_concatenated_in_natural_order() {
    let days = [
        ("day-1.csv", "userId,movieId,rating\n1,a,1\n"),
        ("day-10.csv", "userId,movieId,rating\n1,d,4\n"),
        ("day-2.csv", "userId,movieId,rating\n1,b,2"), // no final newline
        ("day-3.csv", "1,c,3\n"),                      // no header
        ("README.txt", "About the days."),
    ];
    let directory = TestDir::with_files(&days);
    let (all, _) = read(&directory, "day-*.csv").unwrap();
    assert_eq!(all.names.columns, ["a", "b", "c", "d"]);
    assert_eq!((all.shape.samples, all.shape.mean_target), (4, 2.5));
    let list = format!("{}\n{}", directory.path("day-1.csv"), directory.path("day-[23].csv"));
    let (part, _) = read_with_notes(&list, &ReadOptions::default(), None).unwrap();
    assert_eq!(part.names.columns, ["a", "b", "c"]);
    assert_eq!(read(&directory, "").unwrap().0, all, "reading the directory");
    let scratch = Scratch::new(&std::env::temp_dir());
    let (metadata, _, _) =
        read_to_disk(&directory.path("day-*.csv"), &ReadOptions::default(), None, &scratch).unwrap();
    assert_eq!((metadata.shape, metadata.names), (all.shape, all.names), "with --memory");
}

#[test]
fn text_formats_support_multiple_files() {
    let files = [
        ("a1.csv", "x,y,label\n1,2,0\n"),
        ("a2.csv", "x,y,label\n3,4,1\n"),
        ("b1.svm", "1 1:1\n"),
        ("b2.svm", "2 2:1\n"),
        ("docword.c1.txt", "1\n3\n2\n1 1 2\n1 3 1\n"),
        ("docword.c2.txt", "2\n3\n2\n1 2 5\n2 2 1\n"),
    ];
    let directory = TestDir::with_files(&files);
    for (pattern, rows, columns) in [("a*.csv", 2, 2), ("b*.svm", 2, 2), ("docword.c?.txt", 3, 3)] {
        let (data, _) = read(&directory, pattern).unwrap();
        assert_eq!((data.shape.rows, data.shape.columns), (rows, columns), "{pattern}");
    }
}

#[test]
fn later_files_give_the_rows_of_the_concatenated_table() {
    const YEARS: &str = "store,2022,2023,label\n";
    let dropping = ReadOptions { missing: Missing::Drop, ignore: vec!["id".into()], ..one_block() };
    let with_header = ReadOptions { header: Some(true), ..one_block() };
    for (options, header, first, later) in [
        (one_block(), "user,item,rating\n", "ann,x,1\nbob,y,2\n", "#dan,x,3\neve,y,2\n"),
        (dropping, "id,x,y,label\n", "A1,1,2,0\nA0,3,2,1\n", "A2,,,\nA3,2,1,1\n"),
        (with_header, "x,y,label\n", "1,2,0\n3,2,1\n", "4,5,0\n2,1,1\n"),
        (one_block(), YEARS, "1,0.5,2,0\n2,3,2,1\n", ""),
    ] {
        let whole = [header, first, later].concat();
        let files = [
            ("whole.csv", &*whole),
            ("0.csv", &[header, first].concat()),
            ("1.csv", header),
            ("2.csv", later),
        ];
        let directory = TestDir::with_files(&files);
        let [(parts, notes), (whole, expected)] = ["?.csv", "whole.csv"]
            .map(|name| read_with_notes(&directory.path(name), &options, None).unwrap());
        assert_eq!((parts, notes.left_out), (whole, expected.left_out), "{header}{later}");
    }
}

#[test]
fn skips_titles_and_comments_but_keeps_similar_data_rows() {
    for (first, later, rows) in [
        ("Day 1,,\nuser,item,rating\nann,x,1\n", "Day 2,,\nbob,y,2\n", 2),
        ("user,item,rating\n1,2,1\n", "Day 2,,\n2,2,2\n", 2),
        ("user,item,rating\n1,2,1\n", "#4,3,1\n2,2,2\n", 2),
        ("#dan,x,3\nann,x,1\n", "#eve,x,3\nbob,y,2\n", 4),
        ("user,item,rating\nann,x,1\n", "user,item,2\nbob,y,2\n", 3),
    ] {
        let directory = TestDir::with_files(&[("0.csv", first), ("1.csv", later)]);
        let options = ReadOptions { format: Some(Format::Ratings), ..one_block() };
        let (data, _) = read_with_notes(&directory.path(""), &options, None).unwrap();
        assert_eq!(data.shape.samples, rows, "{first}{later}");
    }
}

#[test]
fn each_file_has_its_own_encoding_in_training_and_evaluation() {
    let table = format!("x,city,label\n{}", "1,Málaga,1\n2,Zürich,0\n".repeat(50));
    let legacy: Vec<u8> = table.chars().map(|letter| letter as u8).collect();
    let options = ReadOptions { categorical: vec!["city".into()], ..one_block() };
    for legacy_name in ["0.csv", "2.csv"] {
        let directory = TestDir::with_files(&[("1.csv", &table)]);
        directory.write(legacy_name, &legacy);
        let source = directory.path("*.csv");
        let trained = Reader::new(&options).read(&source).unwrap();
        assert_eq!(trained.data.names.columns, ["x", "city=Málaga", "city=Zürich"]);
        assert_eq!(trained.notes.understood.encoding.as_deref(), Some("windows-1252"));
        let reader = Reader::new(&options).for_evaluation(&trained.data, &trained.schema);
        assert_eq!(reader.read(&source).unwrap().data.blocks, trained.data.blocks);
    }
}

#[test]
fn files_with_one_column_need_not_show_the_same_separator() {
    let files = [
        ("train.csv", "x,label\n1,0\n3,1\n"),
        ("new-0.csv", "x\n1.0\n\"\"\n3.0\n"),
        ("new-1.csv", "x\n4.0\n5.0\n"),
    ];
    let directory = TestDir::with_files(&files);
    let (train, _) = read(&directory, "train.csv").unwrap();
    let options = ReadOptions { missing: Missing::Drop, ..one_block() };
    let (new, _) = read_with_notes(&directory.path("new-*.csv"), &options, Some(&train)).unwrap();
    assert_eq!(new.blocks[0].rows(), 4);
}

#[test]
fn skipped_lines_that_may_be_rows_are_reported_for_each_file() {
    const LATER: &str = "#a,3,1\n2,2,2\n";
    for first in ["user,item,rating\n1,2,1\n", "Report\nuser,item,rating\n1,2,1\n"] {
        let directory = TestDir::with_files(&[("0.csv", first), ("1.csv", LATER), ("2.csv", LATER)]);
        let warnings = read(&directory, "").unwrap().1.warnings().concat();
        assert_eq!(warnings.matches("skipped 1 line at the start of").count(), 2, "{warnings}");
    }
}

#[test]
fn a_directory_of_docword_files_may_have_vocabularies_and_empty_parts() {
    const PART: &str = "2\n3\n2\n1 1 2\n2 3 1\n";
    let files = [
        ("docword.a.txt", PART),
        ("docword.b.txt", ""),
        ("docword.c.txt", PART),
        ("vocab.a.txt", "x\ny\nz\n"),
    ];
    let (data, _) = read(&TestDir::with_files(&files), "").unwrap();
    assert_eq!((data.shape.rows, data.names.columns), (4, ["x", "y", "z"].map(String::from).into()));
}

#[test]
fn a_number_that_may_have_another_decimal_mark_is_reported_once_unless_its_column_is_ignored() {
    for [own, other] in [[",", "."], [".", ","]] {
        let [first, second] = ["1D5;2D5;0\n2D25;3D5;1\n", "1O125;3;0\n2O250;4;1\n"]
            .map(|rows| format!("x;y;label\n{rows}").replace('D', own).replace('O', other));
        let directory = TestDir::with_files(&[("0.csv", &first), ("1.csv", &second)]);
        let count_warnings = |ignore: &[&str]| {
            let options =
                ReadOptions { ignore: ignore.iter().map(ToString::to_string).collect(), ..one_block() };
            let warnings = read_with_notes(&directory.path(""), &options, None).unwrap().1.warnings();
            warnings.iter().filter(|warning| warning.contains("read as 1125")).count()
        };
        assert_eq!([count_warnings(&[]), count_warnings(&["x"])], [1, 0], "{second}");
    }
}

#[test]
fn a_doubtful_mark_is_reported_in_any_row_of_ratings() {
    let warnings = |first: &str, last: &str, decimal_comma| {
        let part = |rating: &str, rows: usize, last: &str| {
            let rows: String = (0..rows).map(|item| format!("1;{item};{rating};0,5\n")).collect();
            format!("user;item;rating;price\n{rows}2;0;{last};1\n")
        };
        let directory =
            TestDir::with_files(&[("0.csv", &part(first, 300, first)), ("1.csv", &part("3", 20_000, last))]);
        let options = ReadOptions { kind: Some(Kind::Ratings), decimal_comma, ..one_block() };
        read_with_notes(&directory.path(""), &options, None).unwrap().1.warnings().concat()
    };
    for first in ["2,5", "2"] {
        let expected = r#"column "rating": 1.125 is read as 1125; if it means 1.125,"#;
        assert_eq!(warnings(first, "1.125", None).matches(expected).count(), 1, "{first}");
        assert!(!warnings(first, "1.125", Some(true)).contains("if it means"), "{first}");
    }
    for (first, last) in [("2,5", "1,125"), ("2,5", "1.125,5"), ("1.400", "1.125")] {
        assert!(!warnings(first, last, None).contains("if it means"), "{first} and {last}");
    }
}

#[test]
fn each_file_may_end_in_totals_and_footnotes() {
    let rows = "store,x,label\n1,2,0\n2,3,1\n";
    let warnings = |first: &str, last: &str| {
        let directory =
            TestDir::with_files(&[("0.csv", &format!("{rows}{first}")), ("1.csv", &format!("{rows}{last}"))]);
        let options = ReadOptions { ignore: vec!["store".into()], ..one_block() };
        read_with_notes(&directory.path(""), &options, None).unwrap().1.warnings().concat()
    };
    let (total, footnote) = ("Total,5,1\n", "Source: sales report\n");
    assert!(warnings(total, "").contains("the last row of a file starts with \"total\""));
    assert!(warnings(total, total).contains("the last row of 2 files"));
    assert_eq!(warnings(&total.repeat(2), ""), "");
    assert_eq!(warnings(footnote, footnote), "skipped 2 lines of text below the table");
}

#[test]
fn concatenated_files_keep_their_header() {
    let batch = |header: &str, row: fn(usize) -> String| {
        (0..50).fold(format!("{header}\n"), |text, index| text + &row(index) + "\n")
    };
    let table = |header| {
        batch(header, |index| format!("{},{}", ["no", "yes"][index % 2], ["a", "b", "c"][index % 3]))
    };
    let clicks = |header| batch(header, |index| format!("i{},u{}", index % 7, index % 20));
    let labeled = ReadOptions { categorical: vec!["size".into()], kind: Some(Kind::Labelled), ..one_block() };
    let implicit = ReadOptions { kind: Some(Kind::Ratings), deeds: true, ..one_block() };
    let read = |text: String, options: &ReadOptions| {
        let directory = TestDir::with_files(&[("all.csv", &text.repeat(3))]);
        let (data, notes) = read_with_notes(&directory.path("all.csv"), options, None).unwrap();
        assert_eq!(notes.warnings(), ["skipped 2 repeated headers"]);
        data.names
    };
    for header in ["label,size", "\u{feff}label,size", "\u{feff}\"label\",\"size\""] {
        assert_eq!(read(table(header), &labeled).classes, ["no", "yes"]);
    }
    for header in ["item,user", "\u{feff}item,user"] {
        let names = read(clicks(header), &implicit);
        assert_eq!((names.rows.len(), names.columns.len()), (20, 7));
    }
    let directory = TestDir::with_files(&[
        ("clicks.csv", &clicks("ann,tea\nann,tea")),
        ("table.csv", &table("label,size\nlabel,size")),
    ]);
    let (data, _) = read_with_notes(&directory.path("clicks.csv"), &implicit, None).unwrap();
    assert_eq!(data.shape.entries, 52, "a double click is not a header");
    let by_position = ReadOptions { categorical: vec!["0".into()], ..labeled.clone() };
    for (name, options) in [("clicks.csv", &implicit), ("table.csv", &by_position)] {
        let warnings = |header| {
            let options = ReadOptions { header, ..options.clone() };
            read_with_notes(&directory.path(name), &options, None).unwrap().1.warnings().concat()
        };
        assert!(warnings(None).contains("is repeated, and is read as data"), "{name}");
        assert_eq!([warnings(Some(false)), warnings(Some(true))], ["", "skipped 1 repeated header"]);
    }
    let (long, short) = (clicks("item,user"), "item,user\ni0,u0\ni1,u2\ni1,u3\n");
    for (parts, shape) in
        [([&long, short, &long], (20, 7)), ([short, &long, ""], (20, 7)), ([short; 3], (3, 2))]
    {
        let directory = TestDir::with_files(&[("all.csv", &parts.concat())]);
        let (data, _) = read_with_notes(&directory.path("all.csv"), &implicit, None).unwrap();
        assert_eq!((data.names.rows.len(), data.names.columns.len()), shape);
    }
}

#[test]
fn a_byte_order_mark_between_files_without_a_header_is_not_part_of_a_value() {
    let (part, empty_part) = ("\u{feff}ann,1,5\nbob,2,3\nann,2,3\n", "\u{feff}");
    let directory = TestDir::with_files(&[("all.csv", &[part, part, empty_part, part].concat())]);
    let read = |kind, categorical: &[&str]| {
        let categorical = categorical.iter().map(|name| name.to_string()).collect();
        let options = ReadOptions { kind: Some(kind), categorical, ..one_block() };
        read_with_notes(&directory.path("all.csv"), &options, None).unwrap().0
    };
    assert_eq!(read(Kind::Ratings, &[]).names.rows, ["ann", "bob"]);
    assert_eq!(read(Kind::Labelled, &["0"]).names.categories[0].words.len(), 2);
}

#[test]
fn points_that_may_group_thousands_are_reported_in_later_rows_and_after_a_parent_with_commas() {
    let table = |separator: char, last: &str| {
        format!("km;label\n{}{last};1\n", "7;0\n".repeat(500)).replace(';', &separator.to_string())
    };
    let directory = TestDir::with_files(&[
        ("late.csv", &table(';', "1.400")),
        ("clear.csv", &table(';', "1.400;0\n1.5")),
        ("late.tsv", &table('\t', "1.400")),
        ("early.tsv", "km\tlabel\n1.400\t0\n900\t1\n"),
        ("dollars.tsv", "km\tlabel\n$1.400\t0\n$900\t1\n"),
        ("mixed.tsv", "price\tkm\tlabel\n$2.500\t1.400\t0\n$900\t900\t1\n"),
        ("commas.csv", "km,label\n1.400,0\n900,1\n"),
    ]);
    let (options, commas) = (one_block(), ReadOptions { decimal_comma: Some(true), ..one_block() });
    let parent = Reader::new(&commas).read(&directory.path("early.tsv")).unwrap();
    let (plain, child) =
        (Reader::new(&options), Reader::new(&options).with_parent(&parent.data.names, &parent.schema));
    let warns = |reader: Reader, name| {
        reader
            .read(&directory.path(name))
            .map(|loaded| loaded.notes.warnings().concat().contains("if it means 1400"))
    };
    assert!(warns(plain, "late.csv").unwrap() && warns(child, "late.tsv").unwrap());
    assert!(!warns(plain, "clear.csv").unwrap() && !warns(plain, "late.tsv").unwrap());
    for name in ["early.tsv", "mixed.tsv"] {
        assert!(warns(child, name).unwrap_err().to_string().contains("1400 with --decimal comma"), "{name}");
    }
    for name in ["dollars.tsv", "commas.csv"] {
        assert!(warns(child, name).unwrap(), "{name}");
        assert_eq!(child.read(&directory.path(name)).unwrap().data.names.means, [450.7], "{name}");
    }
}

#[test]
fn amounts_whose_mark_is_unusual_for_their_currency_are_reported() {
    let warnings = |text: &str| {
        let directory = TestDir::with_files(&[("0.csv", text)]);
        read_with_notes(&directory.path("0.csv"), &one_block(), None).unwrap().1.warnings().concat()
    };
    let euros = format!("price\tlabel\n{}1.400 €\t1\n", "760 €\t0\n".repeat(500));
    assert!(warnings(&euros).contains("1.400 € is read as 1.4; if it means 1400"));
    let dollars = "kg;price;label\n1,5;$480;0\n1,125;$1,060;1\n";
    assert!(warnings(dollars).contains("$1,060 is read as 1.06; if it means 1060"));
    for clear in [dollars.replace("$480", "$4,8"), dollars.replace(";1,", ";1.").replace("\n1,", "\n1.")] {
        assert!(!warnings(&clear).contains("if it means"), "{clear}");
    }
}

#[test]
fn a_doubtful_mark_is_reported_in_any_row_of_any_part() {
    let warnings = |first: &str, last: &str, decimal_comma| {
        let part = |last: &str| format!("x;y;label\n{}{last};1\n", format!("{first};0\n").repeat(20_000));
        let directory = TestDir::with_files(&[("0.csv", &part(first)), ("1.csv", &part(last))]);
        let options = ReadOptions { decimal_comma, ..one_block() };
        read_with_notes(&directory.path(""), &options, None).unwrap().1.warnings().concat()
    };
    for (first, last, expected) in [
        ("2.5;1.5", "1,250;1.5", r#"column "x": 1,250 is read as 1250; if it means 1.25,"#),
        ("2,5;1,5", "2,5;1.250", r#"column "y": 1.250 is read as 1250; if it means 1.25,"#),
        ("480;1,5", "1.125;2", r#"column "x": 1.125 is read as 1125; if it means 1.125,"#),
        ("$480;1,5", "$1,250;1,5", r#"column "x": $1,250 is read as 1.25; if it means 1250,"#),
    ] {
        assert!(warnings(first, last, None).contains(expected), "{last}");
        assert!(!warnings(first, last, Some(first.contains(','))).contains("if it means"), "{last}");
    }
    // Whole numbers are often grouped, and a number with both marks shows the format.
    for (first, last) in
        [("480;1.5", "1,250;1.5"), ("1.400;1,5", "1.125;2"), ("2.5;1.5", "1,250;1.5;0\n1,250.5;1.5")]
    {
        assert_eq!(warnings(first, last, None), "", "{last}");
    }
}

#[test]
fn the_decimal_commas_of_a_parent_remain_until_other_numbers_show_a_mark() {
    let table = |value: &str| format!("a\tb\tc\n{}1\t2\t{value}\n", "1\t0\t7\n2\t1\t8\n".repeat(300));
    let directory = TestDir::with_files(&[
        ("commas.csv", "a;b;c\n1;0;7,5\n2;1;8\n"),
        ("whole.tsv", &table("9")),
        ("points.tsv", &table("9.5")),
        ("mixed.csv", "a;b;c\n1.5;0;1.400\n2;1;8\n"),
    ]);
    for options in [ReadOptions::default(), ReadOptions { kind: Some(Kind::Ratings), ..one_block() }] {
        let options = ReadOptions { label: options.kind.is_none().then(|| "b".into()), ..options };
        let parent = Reader::new(&options).read(&directory.path("commas.csv")).unwrap();
        let child = Reader::new(&options).with_parent(&parent.data.names, &parent.schema);
        let read = |name| child.read(&directory.path(name)).unwrap();
        assert_eq!(read("whole.tsv").schema.decimal_comma(), Some(true));
        assert_ne!(read("points.tsv").schema.decimal_comma(), Some(true));
        let warnings = read("mixed.csv").notes.warnings().concat();
        assert!(warnings.contains("1.400 is read as 1.4"), "{warnings}");
    }
}

#[test]
fn points_that_may_group_thousands_are_reported_in_any_row_of_ratings() {
    let options = ReadOptions { kind: Some(Kind::Ratings), ..one_block() };
    let warnings = |user: &str, rows_before: usize, last_rows: &str| {
        let rows: String = (0..rows_before).map(|item| format!("{user};{item};7\n")).collect();
        let directory = TestDir::with_files(&[("0.csv", &format!("{rows}{last_rows}"))]);
        read_with_notes(&directory.path("0.csv"), &options, None).unwrap().1.warnings()
    };
    for (user, rows_before) in [("1", 3), ("1", 20_000), ("ann", 20_000)] {
        let expected = "1.400 is read as 1.4; if it means 1400, use --decimal comma";
        assert_eq!(warnings(user, rows_before, "2;0;1.400\n"), [expected]);
        assert_eq!(warnings(user, rows_before, "2;0;1.400\n2;1;1.5\n"), [""; 0]);
    }
}

#[test]
fn parts_with_the_same_ambiguous_commas_give_no_warning() {
    let part = "kg;label\n51,494;0\n2,250;1\n";
    let directory = TestDir::with_files(&[("0.csv", part), ("1.csv", part)]);
    let (options, commas) = (one_block(), ReadOptions { decimal_comma: Some(true), ..one_block() });
    let training = Reader::new(&commas).read(&directory.path("")).unwrap();
    let test =
        Reader::new(&options).for_evaluation(&training.data, &training.schema).read(&directory.path(""));
    assert_eq!(test.unwrap().notes.warnings(), [""; 0]);
}

#[test]
fn report_rows_among_ratings_are_reported() {
    let options = ReadOptions { kind: Some(Kind::Ratings), deeds: true, ..one_block() };
    for row in ["Total,All", "----,----"] {
        let directory = TestDir::with_files(&[("0.csv", &format!("user,item\nann,tea\nbob,jam\n{row}\n"))]);
        let (_, notes) = read_with_notes(&directory.path("0.csv"), &options, None).unwrap();
        assert!(notes.warnings().concat().contains("is read as a user"), "{row}");
    }
}

#[test]
fn other_units_below_the_header_are_reported() {
    let table =
        |unit: &str| format!("height,mass,label\nm,{unit},class\n{}", "1.5,60,0\n1.8,80,1\n".repeat(5));
    let (directory, options) =
        (TestDir::with_files(&[("0.csv", &table("kg")), ("1.csv", &table("lb"))]), one_block());
    let training = Reader::new(&options).read(&directory.path("0.csv")).unwrap();
    let for_evaluation = Reader::new(&options).for_evaluation(&training.data, &training.schema);
    let warnings =
        |reader: Reader, name| reader.read(&directory.path(name)).unwrap().notes.warnings().concat();
    for found in [warnings(Reader::new(&options), ""), warnings(for_evaluation, "1.csv")] {
        assert!(found.contains("\"mass\" is marked \"lb\"") && found.contains("but \"kg\""), "{found}");
    }
    assert_eq!(warnings(for_evaluation, "0.csv"), "");
}

#[test]
fn mismatched_files_are_named_in_the_error() {
    let files = [
        ("a1.csv", "user,item,rating\n1,1,1\n"),
        ("a2.csv", "user,rating,item\n1,1,1\n"),
        ("b1.csv", "user,item,rating\n1,1,1\n"),
        ("b2.csv", "user,item,rating,date\n1,1,1,2\n"),
        ("c1.csv", "user,item,rating\n1,1,1\n"),
        ("c2.csv", "user,item,rating\n1,1,1\n1,1,x\n"),
        ("d1.csv", "user,item,rating\n1,1,1\n"),
        ("d2.csv", "user;item;rating\n1;1;1\n"),
    ];
    let directory = TestDir::with_files(&files);
    assert_rejected(read(&directory, "a*.csv"), &["a2.csv: column 2 is \"rating\", but it is \"item\" in "]);
    assert_rejected(read(&directory, "b*.csv"), &["b2.csv: 4 columns, but "]);
    assert_rejected(read(&directory, "b*.csv"), &["b1.csv has 3 (without \"date\")"]);
    assert_rejected(read(&directory, "c*.csv"), &["c2.csv:3: rating \"x\""]);
    assert_rejected(read(&directory, "d*.csv"), &["d2.csv: separated by semicolons, but "]);
    assert_rejected(read(&directory, "e*.csv"), &["no files match this pattern"]);
}

#[test]
fn wildcards_skip_the_directories_of_tools() {
    let directory = TestDir::new();
    for (rating, parent) in ["_2020", "_temporary/0", ".ipynb_checkpoints", "_delta_log"].iter().enumerate() {
        std::fs::create_dir_all(directory.path(&format!(".cache/{parent}"))).unwrap();
        std::fs::write(
            directory.path(&format!(".cache/{parent}/a.csv")),
            format!("user,item,rating\n1,a,{rating}\n"),
        )
        .unwrap();
    }
    for (pattern, rating) in [
        (".cache/**/*.csv", 0.0),
        (".cache/**/*", 0.0),
        (".cache/_temp*/*/*", 1.0),
        (".cache/.ipynb*/*", 2.0),
    ] {
        let shape = read(&directory, pattern).unwrap().0.shape;
        assert_eq!((shape.samples, shape.mean_target), (1, rating), "{pattern}");
    }
}

#[test]
fn wildcards_skip_the_files_of_tools() {
    let tools = ["._a.svm", ".a.svm.crc", "._SUCCESS.crc", "_SUCCESS", "_committed_1", ".DS_Store"];
    let mut files = tools.map(|name| (name, "crc\0")).to_vec();
    files.extend([("a.svm", "1 1:1\n"), ("_b.svm", "0 1:2\n")]);
    let directory = TestDir::with_files(&files);
    for pattern in ["*", "*.svm"] {
        assert_eq!(read(&directory, pattern).unwrap().0.shape.rows, 2, "{pattern}");
    }
}

#[test]
fn a_table_is_read_only_if_its_log_confirms_all_files() {
    const ADD_A: &str = r#"{"add":{"path":"a.svm","deletionVector":null}}"#;
    const ADD_B: &str = r#"{"add":{"path":"%62.svm"}}"#;
    const ADD_ABSENT: &str = r#"{"add":{"path":"c.svm"}}"#;
    const DELETE_ROWS: &str = r#"{"add":{"path":"b.svm","deletionVector":{}}}"#;
    const REMOVE_B: &str = r#"{"remove":{"path":"b.svm"}}"#;
    let read_table = |log: &str, commits: &[&[&str]]| {
        let directory = TestDir::with_files(&[("a.svm", "1 1:1\n"), ("b.svm", "1 1:2\n")]);
        std::fs::create_dir(directory.path(log)).unwrap();
        for (version, actions) in commits.iter().enumerate() {
            directory.write(&format!("{log}/{version:020}.json"), actions.join("\n").as_bytes());
        }
        read(&directory, "")
    };
    let restored = read_table("_delta_log", &[&[ADD_A, DELETE_ROWS], &[ADD_B, REMOVE_B]]);
    assert_eq!(restored.unwrap().0.shape.rows, 2);
    for last in [&[REMOVE_B][..], &[REMOVE_B, ADD_ABSENT], &[DELETE_ROWS, REMOVE_B]] {
        assert_rejected(read_table("_delta_log", &[&[ADD_A, ADD_B], last]), &["is a Delta Lake table"]);
    }
    assert_rejected(read_table("_delta_log", &[&[ADD_A]]), &["is a Delta Lake table"]);
    assert_rejected(read_table("_delta_log", &[&[ADD_A, ADD_B, ADD_ABSENT]]), &["c.svm is missing"]);
    assert_rejected(read_table(".hoodie", &[]), &["is a Hudi table"]);
}

#[test]
fn overlapping_paths_and_lost_keys_are_reported() {
    let directory = TestDir::new();
    for rating in [4, 5] {
        std::fs::create_dir(directory.path(&format!("rating={rating}"))).unwrap();
        directory.write(&format!("rating={rating}/a.csv"), b"user,item,price\n1,a,3\n");
    }
    let remarks = |paths: [&str; 2]| {
        let source = paths.map(|path| directory.path(path)).join("\n");
        let options = ReadOptions { format: Some(crate::Format::Ratings), ..one_block() };
        read_with_notes(&source, &options, None).unwrap().1.understood.remarks.join("; ")
    };
    let distinct = remarks(["rating=4", "rating=5"]);
    assert!(
        distinct.contains("key \"rating\" is not a column") && !distinct.contains("overlap"),
        "{distinct}"
    );
    assert!(remarks(["rating=4", "./rating=4/a.csv"]).contains("the paths overlap"));
}
