//! Tests of the CSV dialects listed in `docs/guides/loading-data.md`.

use crate::testing::{TestDir, assert_rejected, one_block};
use crate::{
    Contents, Data, Kind, Missing, Notes, ReadOptions, ScaleSensitivity, Scratch, UNKNOWN, describe_data,
    read_from, read_to_disk,
};
use dunlin_error::Result;

fn parse(bytes: &[u8], options: &ReadOptions, training_data: Option<&Data>) -> Result<(Data, Notes)> {
    read_from(Box::new(std::io::Cursor::new(bytes.to_vec())), "x.csv", options, training_data)
}

#[track_caller]
fn read(text: &str) -> (Data, Notes) {
    parse(text.as_bytes(), &one_block(), None).unwrap_or_else(|error| panic!("{text}: {error}"))
}

/// Returns the rows of the only block as (class, values), and its targets.
fn rows(data: &Data) -> (Vec<(u32, Vec<f32>)>, Vec<f32>) {
    let width = data.shape.columns;
    match &data.blocks[0].contents {
        Contents::Dense(rows) => {
            let values = rows.values.chunks(width).map(<[f32]>::to_vec);
            (rows.classes.iter().copied().zip(values).collect(), rows.targets.clone())
        }
        Contents::Sparse(rows) => {
            let densify = |row: usize| {
                let mut values = vec![0.0; width];
                for index in rows.offsets[row] as usize..rows.offsets[row + 1] as usize {
                    values[rows.columns[index] as usize] = rows.values[index];
                }
                values
            };
            let all = rows.classes.iter().enumerate().map(|(row, class)| (*class, densify(row)));
            (all.collect(), rows.targets.clone())
        }
        _ => panic!("rows"),
    }
}

const BASE_TABLE: &str = "height,weight,label\n1.62,58.5,0\n1.8,81.25,1\n1.75,70,0\n";

#[test]
fn all_dialects_parse_to_the_same_table() {
    let (expected, notes) = read(BASE_TABLE);
    assert_eq!(
        describe_data(&expected, &notes),
        "3 rows, 2 features, label \"label\": 2 classes, header read"
    );
    let utf16 = |text: &str| -> Vec<u8> { text.encode_utf16().flat_map(u16::to_le_bytes).collect() };
    let semicolons = "height;weight;label\n1,62;58,5;0\n1,80;81,25;1\n1,75;70;0\n";
    let with_end = |end: &str| BASE_TABLE.replace('\n', end).into_bytes();
    let with_title = |title: &str| format!("{title}{BASE_TABLE}").into_bytes();
    for (variant, bytes) in [
        ("mark", with_title("\u{feff}")),
        ("UTF-16", utf16(&format!("\u{feff}{BASE_TABLE}"))),
        ("UTF-16 without a BOM", utf16(BASE_TABLE)),
        ("UTF-16 with tabs", utf16(&format!("\u{feff}{}", BASE_TABLE.replace(',', "\t")))),
        ("CR LF", with_end("\r\n")),
        ("CR", with_end("\r")),
        ("blank lines", with_end("\n\n  \n")),
        ("no final newline", BASE_TABLE.trim_end().into()),
        ("semicolons", BASE_TABLE.replace(',', ";").into()),
        ("tabs", BASE_TABLE.replace(',', "\t").into()),
        ("bars", BASE_TABLE.replace(',', "|").into()),
        ("blanks", BASE_TABLE.replace(',', "  ").into()),
        ("decimal commas", semicolons.into()),
        (
            "decimal commas in quotes",
            "height,weight,label\n\"1,62\",\"58,5\",0\n\"1,80\",\"81,25\",1\n\"1,75\",70,0\n".into(),
        ),
        (
            "quotes",
            BASE_TABLE
                .lines()
                .map(|line| format!("\"{}\"\n", line.replace(',', "\",\"")))
                .collect::<String>()
                .into(),
        ),
        ("spaces around fields", BASE_TABLE.replace(',', " , ").into()),
        ("exponents", BASE_TABLE.replace("1.62", "1.62e0").into()),
        ("rows of separators", format!("{BASE_TABLE},,\n,,\n").into()),
        ("a separator at the end", BASE_TABLE.replace('\n', ",\n").into()),
        ("a separator at the end of rows", BASE_TABLE.replace("0\n", "0,\n").replace("1\n", "1,\n").into()),
        ("sep=", with_title("sep=,\n")),
        ("a title", with_title("Report of May,,\n,,\n")),
        ("a title alone", with_title("Report of May\n\n")),
        ("comments", with_title("# Exported: 2024-05-01\n# by me\n")),
        ("names in a comment", with_title("# ")),
        ("row numbers", ",height,weight,label\n0,1.62,58.5,0\n1,1.8,81.25,1\n2,1.75,70,0\n".into()),
        (
            "row numbers of pandas",
            "Unnamed: 0,height,weight,label\n7,1.62,58.5,0\n3,1.8,81.25,1\n9,1.75,70,0\n".into(),
        ),
        (
            "row names of R",
            "\"height\" \"weight\" \"label\"\n\"ann\" 1.62 58.5 0\n\"bo\" 1.8 81.25 1\n\"cy\" 1.75 70 0\n"
                .into(),
        ),
    ] {
        let (data, _) =
            parse(&bytes, &one_block(), None).unwrap_or_else(|error| panic!("{variant}: {error}"));
        assert_eq!(data, expected, "{variant}");
    }
}

#[test]
fn header_is_detected_or_reported_as_ambiguous() {
    let (data, notes) = read("5.1,3.4,setosa\n4.9,3.0,setosa\n7.0,3.2,versicolor\n");
    assert_eq!(
        (data.shape.rows, data.shape.columns, &data.names.columns[..]),
        (3, 2, &["0".to_string(), "1".into()][..])
    );
    assert_eq!(describe_data(&data, &notes), "3 rows, 2 features, label \"2\": 2 classes, no header");
    assert_eq!(read("1,2,0\n4,5,1\n").0.shape.rows, 2);
    // A first line with a missing value is not a header.
    assert_rejected(
        parse(b"1,2,3,NA,5\n1,2,5,4,5\n2,1,4,1,2\n", &one_block(), None),
        &["x.csv:1", "NA", "--missing"],
    );
    let ambiguous = "2019,2020\n7,9\n7,8\n";
    assert_rejected(
        parse(ambiguous.as_bytes(), &one_block(), None),
        &["line 1", "column names", "a data row", "--header no"],
    );
    let explicit = |header| ReadOptions { header: Some(header), ..one_block() };
    assert_eq!(parse(ambiguous.as_bytes(), &explicit(true), None).unwrap().0.shape.rows, 2);
    assert_eq!(parse(ambiguous.as_bytes(), &explicit(false), None).unwrap().0.shape.rows, 3);
}

#[test]
fn encoding_is_detected_or_reported_as_ambiguous() {
    let table = "x,y,answer\n1,2,да\n2,1,нет\n1,3,да\n3,1,нет\n0,2,может\n";
    let bytes = encode_windows_1251(table);
    // The sample is so short that it could also be Hebrew.
    assert_rejected(parse(&bytes, &one_block(), None), &["windows-1251 (может)", "--encoding"]);
    let longer = "1,2,может быть\n2,1,наверное\n3,1,пожалуй нет\n".repeat(30);
    let longer = format!("x,y,answer\n{longer}");
    let (data, notes) = parse(&encode_windows_1251(&longer), &one_block(), None).unwrap();
    assert_eq!(notes.understood.encoding.as_deref(), Some("windows-1251"));
    assert!(describe_data(&data, &notes).contains("--encoding"), "a guessed encoding must be reported");
    let explicit = ReadOptions { encoding: Some("cp1251".into()), ..one_block() };
    assert_eq!(parse(&bytes, &explicit, None).unwrap().0.names.classes, ["да", "может", "нет"]);
    // One invalid byte in a UTF-8 file.
    let with_invalid_byte = [table.as_bytes(), b"1,1,caf\xe9\n"].concat();
    assert_rejected(parse(&with_invalid_byte, &one_block(), None), &["x.csv:7", "0xe9", "--encoding"]);
}

/// Encodes ASCII and lowercase Russian letters as Windows-1251, which has them in Unicode order.
fn encode_windows_1251(text: &str) -> Vec<u8> {
    let byte = |letter: char| match letter {
        'а'..='я' => (letter as u32 - 'а' as u32) as u8 + 0xe0,
        _ => letter as u8,
    };
    text.chars().map(byte).collect()
}

#[test]
fn label_is_detected_by_name_or_text_values() {
    for (text, label, classes) in [
        ("class,a,b\n1,2,3\n2,3,4\n", "class", 2),
        ("Target,a,b\n1,2,3\n2,3,4\n", "Target", 2),
        ("species,a,b\nx,2,3.5\ny,3,4\n", "species", 2),
        ("a,b,c\n1,2,3\n2,3,3\n", "c", 1),
    ] {
        let (data, notes) = read(text);
        assert_eq!(
            (notes.understood.label.as_deref(), data.shape.classes.len()),
            (Some(label), classes),
            "{text}"
        );
    }
    assert_rejected(
        parse(b"sex,age,survived\nmale,22,0\nfemale,38,1\n", &one_block(), None),
        &["--label \"sex\"", "--label \"survived\""],
    );
    let (data, notes) = read("a,member,class\n1,True,Old\n2,False,old\n");
    assert_eq!(rows(&data).0, [(0, vec![1.0, 1.0]), (1, vec![2.0, 0.0])]);
    assert!(describe_data(&data, &notes).ends_with("labels \"Old\" and \"old\" differ only in formatting"));
    let (data, notes) = read("a,class\n1,Type A\n2,Type\u{a0}A\n");
    assert!(describe_data(&data, &notes).ends_with("\"Type\\u{a0}A\" differ only in formatting"));
    let with_label = |label: &str| ReadOptions { label: Some(label.into()), ..one_block() };
    assert_eq!(parse(b"a,b,c\n1,2,3\n", &with_label("none"), None).unwrap().0.shape.columns, 3);
    assert_eq!(parse(b"a,b,c\n1,2,3\n", &with_label("0"), None).unwrap().0.names.columns, ["b", "c"]);
    assert_rejected(parse(b"a,label\n1,2\n", &with_label("lable"), None), &["did you mean label?"]);
    // Unsupervised models do not take a numeric column as the label by position.
    let unsupervised = ReadOptions { any_labels: true, kind: Some(Kind::Labelled), ..one_block() };
    assert_eq!(parse(b"x,y\n1,2\n1,3\n", &unsupervised, None).unwrap().0.names.columns, ["x", "y"]);
    assert_eq!(parse(b"x,y,class\n1,2,0\n1,3,1\n", &unsupervised, None).unwrap().0.names.columns, ["x", "y"]);
    assert_eq!(parse(b"x,y,kind\n1,2,a\n1,3,b\n", &unsupervised, None).unwrap().0.names.columns, ["x", "y"]);
}

#[test]
fn fractional_labels_are_regression_targets() {
    let fares = b"survived,age,fare\n0,22,7.25\n1,38,71.2833\n";
    let classes = ReadOptions { kind: Some(Kind::Labelled), ..one_block() };
    assert_rejected(parse(fares, &classes, None), &["7.25", "\"fare\"", "lasso", "--label"]);
    let (data, notes) = parse(fares, &one_block(), None).unwrap();
    assert_eq!(rows(&data).1, [7.25, 71.2833]);
    assert!(describe_data(&data, &notes).contains("label \"fare\" from 7.25 to 71.2833"));
    let targets = ReadOptions { targets: true, ..classes };
    assert_eq!(rows(&parse(fares, &targets, None).unwrap().0).1, [7.25, 71.2833]);
}

#[test]
fn missing_values_are_rejected_imputed_or_dropped() {
    let text = b"a,b,label\n1,10,x\n,20,y\n5,NA,x\n3,30,\n6,30,y\n";
    assert_rejected(
        parse(text, &one_block(), None),
        &["x.csv:3", "no value in column \"a\"", "\"a\" (1), \"b\" (1), \"label\" (1); add --missing mean"],
    );
    let drop = ReadOptions { missing: Missing::Drop, ..one_block() };
    let (data, notes) = parse(text, &drop, None).unwrap();
    assert_eq!(rows(&data).0, [(0, vec![1.0, 10.0]), (1, vec![6.0, 30.0])]);
    assert!(describe_data(&data, &notes).ends_with("; 3 rows lack a value and were left out"));
    assert_eq!(notes.left_out, [1, 2, 3]);
    let mean = ReadOptions { missing: Missing::Mean, ..one_block() };
    assert_eq!(parse(text, &mean, None).unwrap().1.left_out, [3]);
    let text = b"a,b,label\n1,10,x\n,20,y\n5,NA,x\n6,30,y\n";
    let (data, _) = parse(text, &mean, None).unwrap();
    assert_eq!((data.names.means.as_slice(), data.shape.rows), (&[4.0, 20.0][..], 4));
    assert_eq!(rows(&data).0[1..3], [(1, vec![4.0, 20.0]), (0, vec![5.0, 20.0])]);
    // New rows get the means of the training data.
    let (new, _) = parse(b"b,a\n?,7\n", &mean, Some(&data)).unwrap();
    assert_eq!(rows(&new).0, [(UNKNOWN, vec![7.0, 20.0])]);
    let scratch = Scratch::new(&std::env::temp_dir());
    let directory = TestDir::new();
    directory.write("means.csv", text);
    let (metadata, _, store) = read_to_disk(&directory.path("means.csv"), &mean, None, &scratch).unwrap();
    assert_eq!((metadata.names, store.load(0, None).unwrap()), (data.names, data.blocks[0].clone()));
}

#[test]
fn large_offsets_are_subtracted_for_shift_invariant_models() {
    let text = b"time,length\n1766188800.5,0.1\n1766188801.25,0.3\n1766188790,0.2\n";
    let options = ReadOptions { label: Some("none".into()), any_labels: true, ..one_block() };
    let with_origins = ReadOptions { from_origins: true, ..options.clone() };
    let (data, _) = parse(text, &with_origins, None).unwrap();
    let values: Vec<Vec<f32>> = rows(&data).0.into_iter().map(|row| row.1).collect();
    assert_eq!(values, [[0.0, 0.1], [0.75, 0.3], [-10.5, 0.2]]);
    assert_eq!(data.names.origins, [1766188800.5, 0.0]);
    assert_eq!(
        [data.names.format_original(0, 0.75), data.names.format_original(1, 0.3)],
        ["1766188801.25", "0.3"]
    );
    // New rows use the training origins, regardless of their own options.
    let (new, _) = parse(b"length,time\n1,1766188802.5\n", &options, Some(&data)).unwrap();
    assert_eq!(rows(&new).0[0].1, [2.0, 1.0]);
    assert!(parse(text, &options, None).unwrap().0.names.origins.is_empty());
}

#[test]
fn badly_scaled_columns_warn_for_scale_sensitive_models() {
    let remarks = |text: &str, units: ScaleSensitivity| {
        let options = ReadOptions { label: Some("none".into()), any_labels: true, units, ..one_block() };
        parse(text.as_bytes(), &options, None).unwrap().1.understood.remarks.join("\n")
    };
    let people = "age,income\n31,28000.5\n64,51000\n25,90500\n47,30100\n";
    let warning = remarks(people, ScaleSensitivity::Distances);
    assert!(
        warning.contains("in column \"income\" are") && warning.contains("standard deviation"),
        "{warning}"
    );
    let areas = "a,b,c,d\n1,2,900.5,1800\n2,1,100,4000\n3,2,500,100\n";
    assert!(remarks(areas, ScaleSensitivity::Distances).contains("in columns \"d\" and \"c\" are"));
    let small = "age,share\n31,0.00002\n64,0.00005\n25,0.00001\n47,0.00003\n";
    let warning = remarks(small, ScaleSensitivity::Weights);
    assert!(warning.contains("of column \"share\" vary") && warning.contains("by 100000"), "{warning}");
    for (text, units) in [
        (people, ScaleSensitivity::NoMatter),
        (people, ScaleSensitivity::Weights),
        ("age,size\n31,180.5\n64,165\n25,172\n47,191\n", ScaleSensitivity::Distances),
        ("one,income\n1,28000.5\n1,51000\n1,90500\n", ScaleSensitivity::Distances), // no other column varies
        ("one,income\n1,28000.5\n1,51000\n1,90500\n", ScaleSensitivity::Weights),
    ] {
        assert_eq!(remarks(text, units), "", "{text} {units:?}");
    }
}

#[test]
fn categorical_columns_are_one_hot_encoded_on_request() {
    let text = b"colour,size,label\nred,1,0\nblue,2,1\nred,3,1\n";
    let hint = &["x.csv:2", "\"red\"", "add --categorical colour"];
    assert_rejected(parse(text, &one_block(), None), hint);
    for column in ["colour", "auto"] {
        let options = ReadOptions { categorical: vec![column.into()], ..one_block() };
        let (data, _) = parse(text, &options, None).unwrap();
        assert_eq!(data.names.columns, ["size", "colour=red", "colour=blue"]);
        assert_eq!(
            rows(&data).0,
            [(0, vec![1.0, 1.0, 0.0]), (1, vec![2.0, 0.0, 1.0]), (1, vec![3.0, 1.0, 0.0])]
        );
        let (new, notes) = parse(b"size,colour\n4,blue\n5,green\n", &options, Some(&data)).unwrap();
        assert_eq!(rows(&new).0, [(UNKNOWN, vec![4.0, 0.0, 1.0]), (UNKNOWN, vec![5.0, 0.0, 0.0])]);
        assert!(
            notes.understood.remarks[0]
                .contains("not seen in training are treated as missing in 1 row, such as \"green\"")
        );
    }
    let ignore = ReadOptions { ignore: vec!["colour".into()], ..one_block() };
    assert_eq!(parse(text, &ignore, None).unwrap().0.names.columns, ["size"]);
    let wrong = ReadOptions { ignore: vec!["color".into()], ..one_block() };
    assert_rejected(parse(text, &wrong, None), &["--ignore", "did you mean colour?"]);
}

#[test]
fn a_text_column_that_an_unsupervised_model_takes_for_the_label_is_reported() {
    for (label, columns, is_reported) in
        [(None, 2, true), (Some("color"), 2, false), (Some("none"), 4, false)]
    {
        let (label, categorical) = (label.map(String::from), vec!["auto".into()]);
        let options = ReadOptions { label, categorical, any_labels: true, ..one_block() };
        let (data, notes) = parse(b"a,color,b\n1,red,2\n3,blue,4\n5,red,6\n", &options, None).unwrap();
        assert_eq!(data.shape.columns, columns);
        assert_eq!(notes.warnings().concat().contains("--label none makes it a feature"), is_reported);
    }
}

#[test]
fn a_column_that_is_skipped_because_of_its_first_rows_is_reported_as_such() {
    let options = ReadOptions { categorical: vec!["auto".into()], ..one_block() };
    for (stores, is_partial) in [(100, false), (60_000, true)] {
        let rows: String = (0..stores).map(|store| format!("s{store}x,1,{}\n", store % 2)).collect();
        let (_, notes) = parse(format!("store,size,label\n{rows}").as_bytes(), &options, None).unwrap();
        let remarks = notes.understood.remarks.concat();
        assert!(remarks.contains("was left out"), "{remarks}");
        assert_eq!(remarks.contains("judging by its first 50,000 values"), is_partial, "{remarks}");
    }
}

#[test]
fn text_that_counts_as_a_missing_category_is_reported() {
    let plain = "pet,age,label\ncat,1,0\nnone,2,1\n,NA,1\nNone,4,0\nnone,5,1\n";
    let quoted = plain.replace("none", "\"none\"");
    let warning = "column \"pet\": text counts as missing in 3 rows, such as \"none\", \"None\"";
    for (text, is_hashed) in [(plain, false), (&quoted, false), (plain, true)] {
        let mut options =
            ReadOptions { categorical: vec!["pet".into()], missing: Missing::Mean, ..one_block() };
        if is_hashed {
            options.set("hash-bits", &["2".into()]).unwrap();
        }
        let (data, notes) = parse(text.as_bytes(), &options, None).unwrap();
        assert_eq!(notes.warnings(), [warning]);
        let category_counts: Vec<f32> = rows(&data).0.iter().map(|(_, row)| row[1..].iter().sum()).collect();
        assert_eq!(category_counts, [1.0, 0.0, 0.0, 0.0, 0.0]);
        options.missing = Missing::Drop;
        let (_, notes) = parse(text.as_bytes(), &options, None).unwrap();
        assert_eq!(notes.warnings(), ["4 rows lack a value and were left out", warning]);
    }
}

#[test]
fn new_rows_are_matched_by_name() {
    let (train, _) = read("a,b,kind\n1,2,x\n3,4,y\n");
    let new = |text: &[u8]| parse(text, &one_block(), Some(&train));
    let expected = [(UNKNOWN, vec![5.0, 6.0])];
    for text in [&b"b,a\n6,5\n"[..], b"A , B\n5,6\n", b",b,a\n0,6,5\n", b"5,6\n"] {
        let (data, notes) = new(text).unwrap();
        assert_eq!((&rows(&data).0[..], notes.unlabelled, notes.unknown_rows), (&expected[..], 1, 0));
        assert_eq!((notes.dropped_entries, notes.understood.label), (0, None));
    }
    let (data, notes) = new(b"kind,b,more,a\ny,6,1,5\nz,8,1,7\n").unwrap();
    assert_eq!(rows(&data).0, [(1, vec![5.0, 6.0]), (UNKNOWN, vec![7.0, 8.0])]);
    assert_eq!((notes.unlabelled, notes.unknown_rows, notes.dropped_entries), (0, 1, 2));
    assert_eq!(notes.unknown_labels, ["z"]);
    assert_rejected(new(b"a,kind\n1,x\n"), &["x.csv:1: no column \"b\", which the training data has"]);
    assert_rejected(new(b"kind\nx\n"), &["\"a\", \"b\""]);
}

/// The check runs before shuffling, so the row number refers to the file.
#[test]
fn negative_value_error_names_the_row() {
    let options = ReadOptions { non_negative: true, blocks: 3, ..ReadOptions::default() };
    let text = b"a,b,label\n1,3,0\n2,0,1\n0,0,0\n4,3,1\n5,-2,0\n6,3,1\n";
    assert_rejected(parse(text, &options, None), &["x.csv: row 5, column \"b\": value -2"]);
}

#[test]
fn quoted_fields_may_span_lines_but_must_be_closed() {
    let (data, _) = read("a,label\n1,\"one\nline, \"\"two\"\"\"\n2,x\n");
    assert_eq!(data.names.classes, ["one\nline, \"two\"", "x"]);
    assert_rejected(parse(b"a,b\n1,x\n\"1,2\n3,4\n", &one_block(), None), &["x.csv:3: unterminated quote"]);
}

#[test]
fn errors_include_their_location() {
    for (text, expected) in [
        ("a,b\n", "no rows; the file has only a header"),
        (
            "height,b\nabout 1.6,2\n1.7,3\n",
            "x.csv:2: value \"about 1.6\" is not a number (column \"height\")",
        ),
        ("a,b,c\n１.５,2,3\n1,2,3\n", "x.csv:2: value \"１.５\""),
        ("a,b,c\n#DIV/0!,2,3\n1,2,3\n", "x.csv:2: value \"#DIV/0!\" is not a number (column \"a\")"),
        ("a,b,c\n1,2,3\n1,2\n1,2,3\n", "x.csv:3: 2 fields; the header has 3"),
        (
            "plan,day,age,label\nx,2023-01-02,,1\ny,2023-02-03,4,0\n",
            "categorical columns: \"plan\"; dates: \"day\"; missing values: \"age\" (1); \
             add --ignore day --categorical plan --missing mean",
        ),
        ("a,b\n1.5,2\n1.234,1\n\"2,5\",3\n\"1,5\",3\n", "--decimal comma"),
    ] {
        assert_rejected(parse(text.as_bytes(), &one_block(), None), &[expected]);
    }
    assert_rejected(parse(b"a,b\n1,\x1b[32mx\n", &one_block(), None), &["x.csv:2: byte 0x1b"]);
    assert_rejected(parse(b"PK\x03\x04\0\0\0", &one_block(), None), &["workbook", "save the sheet as CSV"]);
}

/// The weight column is not a feature, whatever its position, and training rows with weight 0 are dropped.
#[test]
fn weight_column_sets_sample_weights() {
    let table = "w,height,seen,label\n2,1.5,0,a\n0,9,9,c\n0.5,1.25,1,b\n1,1,1,a\n";
    let options = ReadOptions { weight: Some("w".into()), kind: Some(Kind::Labelled), ..one_block() };
    let (data, notes) = parse(table.as_bytes(), &options, None).unwrap();
    assert_eq!((data.blocks[0].weights(), data.shape.total_weight), (&[2.0f32, 0.5, 1.0][..], 3.5));
    assert_eq!(
        (data.names.columns.join(" "), data.names.classes.join(" ")),
        ("height seen".into(), "a b".into())
    );
    assert_eq!(data.names.weight.as_deref(), Some("w"));
    let description = describe_data(&data, &notes);
    assert!(
        description.contains("column \"w\" has the weights")
            && description.contains("dropped 1 row with weight 0"),
        "{description}"
    );
    // Test rows with weight 0 are kept. Rows to predict need no weights.
    let test = "label,w,seen,height\na,0,0,1\nb,3,0,1\n";
    let (test, notes) =
        parse(test.as_bytes(), &ReadOptions { weight: None, ..options.clone() }, Some(&data)).unwrap();
    assert_eq!((test.blocks[0].weights(), notes.dropped_entries), (&[0.0f32, 3.0][..], 0));
    let mut ignoring = options.clone();
    ignoring.set("ignore", &["W".into()]).unwrap();
    let (unweighted, notes) = parse(table.replace(",c", ",a").as_bytes(), &ignoring, Some(&data)).unwrap();
    assert!(unweighted.blocks[0].weights().is_empty() && notes.warnings().is_empty());
    ignoring.set("ignore", &["height".into()]).unwrap();
    let (_, notes) = parse(table.as_bytes(), &ignoring, Some(&data)).unwrap();
    assert!(notes.warnings().concat().contains("--ignore height has no effect"));
    let (new, _) = parse(b"seen,height\n0,1\n", &options, Some(&data)).unwrap();
    assert!(new.blocks[0].weights().is_empty());
    let balanced =
        ReadOptions { class_weight: "balanced".to_string().try_into().unwrap(), ..options.clone() };
    let (data, _) = parse(table.as_bytes(), &balanced, None).unwrap();
    assert_eq!(
        data.blocks[0].weights(),
        [2.0 * 3.5 / 6.0, 0.5 * 3.5, 3.5 / 6.0].map(|weight: f64| weight as f32)
    );
    let parse_edited = |from: &str, to: &str| parse(table.replace(from, to).as_bytes(), &options, None);
    assert_rejected(
        parse_edited("0.5,", "-1,"),
        &["x.csv:4", "weight \"-1\" in column \"w\"", "non-negative"],
    );
    assert_rejected(parse_edited("0.5,", ","), &["x.csv:4", "column \"w\""]);
    assert_rejected(parse_edited("2,1.5", "inf,1.5"), &["x.csv:2", "\"inf\""]);
    let parse_with_columns = |weight: &str, label: Option<&str>| {
        let options =
            ReadOptions { weight: Some(weight.into()), label: label.map(String::from), ..options.clone() };
        parse(table.as_bytes(), &options, None)
    };
    assert_rejected(parse_with_columns("hight", None), &["--weight", "did you mean height?"]);
    assert_rejected(parse_with_columns("w", Some("w")), &["--weight \"w\" and --label \"w\""]);
    assert_rejected(parse(b"w,x,y\n0,1,1\n0,1,2\n", &options, None), &["none has a weight above 0"]);
}

#[test]
fn targets_that_collapse_in_single_precision_warn() {
    let options = ReadOptions { targets: true, ..ReadOptions::default() };
    let remarks = |text: &str| parse(text.as_bytes(), &options, None).unwrap().1.understood.remarks.concat();
    assert!(
        remarks("x,y\n1,1700000001\n5,1700000009\n")
            .contains("steps of 128, which loses most of their variation; subtract 1700000000")
    );
    assert_eq!(remarks("x,y\n1,1700000001\n5,1800000009\n"), "");
}

#[test]
fn stream_longer_than_the_replay_buffer_is_read_completely() {
    let row = format!("{},1,0\n", "x".repeat(9_999));
    let text = format!("note,a,label\n{}", row.repeat(1_800));
    let options = ReadOptions { ignore: vec!["note".into()], ..one_block() };
    assert_eq!(parse(text.as_bytes(), &options, None).unwrap().0.shape.rows, 1_800);
    assert_rejected(
        parse(format!("{text}x,late,1\n").as_bytes(), &options, None),
        &["x.csv:1802", "\"late\""],
    );
}

#[test]
fn arrays_use_the_origins_of_a_table() {
    use crate::{Csr, Labels};
    let options = ReadOptions { from_origins: true, categorical: vec!["c".into()], ..one_block() };
    let (table, _) = parse(b"t,c,label\n1700000001,u,0\n1700000004,u,1\n", &options, None).unwrap();
    let values = [1_700_000_001.0, 1.0, 1_700_000_004.0, 1.0];
    let (csr, labels) =
        (Csr::new(&[0, 2, 4], &[0, 1, 0, 1], &values, 2).unwrap(), || Labels::Classes(&[0, 1]));
    for training_data in [Some(&table), None] {
        for data in [
            Data::from_dense(&values, 2, labels(), &options, training_data),
            Data::from_csr(csr, labels(), &options, training_data),
        ] {
            assert_eq!(rows(&data.unwrap()).0, [(0, vec![0.0, 1.0]), (1, vec![3.0, 1.0])]);
        }
    }
    let no_intercept = ReadOptions { kind: Some(Kind::Labelled), ..one_block() };
    assert!(Data::from_dense(&values, 2, labels(), &no_intercept, None).is_err());
    assert!(Data::from_csr(csr, labels(), &no_intercept, None).is_err());
}

#[test]
fn a_header_that_may_be_a_row_with_a_typo_is_reported() {
    let warns = |first: &str, header| {
        let text = format!("{first}\n0,7,2,9\n1,3,8,4\n0,6,1,5\n");
        let options = ReadOptions { header, ..one_block() };
        let (_, notes) = parse(text.as_bytes(), &options, None).unwrap();
        notes.warnings().iter().any(|warning| warning.contains("the first row is used as the header"))
    };
    for first in ["1,1O,5,3", "1,2,3,4x", "1,8,five,3", "1,NA,$5,3", "inf,73,1,0"] {
        assert!(warns(first, None) && !warns(first, Some(true)), "{first}");
    }
    for first in ["y,a,b,c", "y,a,b,2020", "y,2010,2015,2020", "y,0,1,2", "label,9,2,5"] {
        assert!(!warns(first, None), "{first}");
    }
}

#[test]
fn backslash_before_a_quote_gets_a_hint() {
    let text = "note,x,label\na,1,0\nb,2,1\nc,3,0\n\"say \\\"a\\\", b\",4,1\n";
    let options = ReadOptions { ignore: vec!["note".into()], ..one_block() };
    assert_rejected(parse(text.as_bytes(), &options, None), &["4 fields", "set the option escape"]);
}

#[test]
fn unmatched_quotes_do_not_merge_rows() {
    // Spark escapes a quote with a backslash, and many programs write tab-separated text without any quoting.
    let spark = "x,item,label\n1,a,0\n2,\"27\\\"\",1\n3,b,0\n4,\"27\\\"\",1\n5,a,1\n";
    let unquoted = "x\titem\tlabel\n1\ta\t0\n2\t\"Heroes\t1\n3\tb\t0\n4\t12\" single\t1\n5\ta\t1\n";
    let options = ReadOptions { categorical: vec!["item".into()], ..one_block() };
    for text in [spark, unquoted] {
        assert_rejected(
            parse(text.as_bytes(), &options, None),
            &["x.csv:5: a quoted field starts 2 lines above"],
        );
    }
}

#[test]
fn description_of_targets_includes_their_offset() {
    let mut options = ReadOptions { targets: true, ..one_block() };
    options.shift_targets();
    let (data, notes) = parse(b"x,target\n1,1700000001\n2,1700000005\n", &options, None).unwrap();
    assert!(crate::describe_data(&data, &notes).contains("from 1700000001 to 1700000005"));
    assert_eq!(crate::summary(&data).targets, Some([1700000001.0, 1700000003.0, 1700000005.0]));
}
