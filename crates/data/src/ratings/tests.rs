//! Tests of the ratings layouts listed in `docs/guides/loading-data.md`.

use crate::testing::{assert_rejected, one_block};
use crate::{
    Contents, Data, Kind, Missing, Notes, ReadOptions, Reader, Summary, UNKNOWN, describe_data, read_from,
    summary,
};
use dunlin_error::Result;

fn parse(name: &str, bytes: &[u8], options: &ReadOptions) -> Result<(Data, Notes)> {
    read_from(Box::new(std::io::Cursor::new(bytes.to_vec())), name, options, None)
}

#[test]
fn single_pass_parser_agrees_with_the_field_splitter() {
    use super::{ITEM, LineFormat, OTHER_ROLE, RATING, USER, ids::Ids};
    use dunlin_text::{Decimals, Separator};
    let fields = [
        "7",
        "0",
        "31",
        "123456789",
        "042",
        "4.5",
        "4,5",
        "-1",
        "1e2",
        "1e99",
        "",
        " 3",
        "\"5",
        " \"",
        "x y",
    ];
    let (mut rng, mut accepted) = (dunlin_rng::stream(1, "rating lines", &[]), 0);
    for _ in 0..100_000 {
        let separator = b",;\t|"[rng.below(4)];
        let constant_rating = (rng.below(4) == 0).then_some(1.0);
        let mut roles = vec![USER as u8, ITEM as u8];
        roles.extend(constant_rating.is_none().then_some(RATING as u8));
        roles.extend((rng.below(2) == 0).then_some(OTHER_ROLE));
        rng.shuffle(&mut roles);
        let decimals = [Decimals::Plain, Decimals::Comma][rng.below(2)];
        let format = LineFormat {
            separator: Separator::Byte(separator),
            decimals,
            watches_points: rng.below(4) == 0,
            roles,
            constant_rating,
            current_item: None,
        };
        let count = 2 + rng.below(4);
        let line = (0..count)
            .map(|_| fields[rng.below(fields.len())].as_bytes())
            .collect::<Vec<_>>()
            .join(&separator);
        let Some(([user, item], rating)) = format.parse_integers(&line) else { continue };
        let expected = format.parse_fast(&line);
        let expected =
            expected.map(|(user, item, rating)| (Ids::as_integer(user), Ids::as_integer(item), rating));
        assert_eq!(Some((Some(user), Some(item), rating)), expected, "{}", line.escape_ascii());
        accepted += 1;
    }
    assert!(accepted > 500, "{accepted}");
}

/// Returns every rating as `user item rating`, sorted.
fn sorted_ratings(data: &Data) -> Vec<String> {
    let mut list = Vec::new();
    for block in &data.blocks {
        let Contents::Ratings(part) = &block.contents else { panic!("ratings") };
        for index in 0..part.ratings.len() {
            let (user, item) = (part.users[index] as usize, part.items[index] as usize);
            list.push(format!(
                "{} {} {}",
                data.names.rows[user], data.names.columns[item], part.ratings[index]
            ));
        }
    }
    list.sort();
    list
}

/// Reads `text` with auto-detection and returns its sorted ratings.
#[track_caller]
fn read(name: &str, text: &str) -> Vec<String> {
    let outcome = parse(name, text.as_bytes(), &one_block());
    sorted_ratings(&outcome.unwrap_or_else(|error| panic!("{text}: {error}")).0)
}

#[test]
fn columns_are_matched_by_name_in_any_order() {
    let expected = ["1 10 4", "1 20 3.5", "2 10 5"];
    for text in [
        "userId,movieId,rating,timestamp\n1,10,4.0,964982703\n1,20,3.5,964982931\n2,10,5,964982999\n",
        "userId,movieId,timestamp,rating\n1,10,964982703,4.0\n1,20,964982931,3.5\n2,10,964982999,5\n",
        "book_id,user_id,rating\n10,1,4\n20,1,3.5\n10,2,5\n",
        "date,stars,product_id,customer_id\n2024-01-02,4,10,1\n2024-01-02,3.5,20,1\n2024-01-03,5,10,2\n",
        "\"User-ID\";\"ISBN\";\"Book-Rating\"\n\"1\";\"10\";\"4\"\n\"1\";\"20\";\"3.5\"\n\"2\";\"10\";\"5\"\n",
        // Row numbers from a spreadsheet or pandas, and titles with commas.
        ",userId,movieId,rating\n0,1,10,4\n1,1,20,3.5\n2,2,10,5\n",
        "movieId,title,userId,rating\n10,\"Heat, The\",1,4\n20,Alien,1,3.5\n10,\"Heat, The\",2,5\n",
        // R writes row names, but no header for their column.
        "\"user\" \"item\" \"rating\"\n\"1\" 1 10 4\n\"2\" 1 20 3.5\n\"3\" 2 10 5\n",
        "user;item;rating\n1;10;4,0\n1;20;3,5\n2;10;5,0\n",
        "user,item,rating\n1,10,4\n,,\n1,20,3.5\n2,10,5\n,,\n",
        "sep=;\nuser;item;rating\n1;10;4\n1;20;3.5\n2;10;5\n",
        "My ratings,,\nuser,item,rating\n1,10,4\n1,20,3.5\n2,10,5\n",
    ] {
        for text in [text.to_string(), text.replace('\n', "\r\n"), text.replace('\n', "\r")] {
            assert_eq!(read("x.csv", &text), expected, "{text}");
        }
    }
    let (data, notes) = parse("x.csv", b"stars,film,who\n5,a,b\n4,b,b\n", &one_block()).unwrap();
    assert_eq!(
        describe_data(&data, &notes),
        "2 ratings, 1 user, 2 items, header read; user, item and rating: columns \"who\", \"film\" and \"stars\""
    );
}

#[test]
fn unrecognized_names_fall_back_to_column_order() {
    assert_eq!(read("x.csv", "用户,物品,rating评分\n1,2,5\n1,1,4\n"), ["1 1 4", "1 2 5"]);
    let ratings = ReadOptions { kind: Some(Kind::Ratings), ..one_block() };
    let (data, _) = parse("x.csv", "用户,物品,评分\n1,2,5\n1,1,4\n2,1,4\n".as_bytes(), &ratings).unwrap();
    assert_eq!(sorted_ratings(&data), ["1 1 4", "1 2 5", "2 1 4"]);
}

#[test]
fn columns_option_resolves_ambiguous_columns() {
    let columns = |pairs: &[(&str, &str)]| {
        let columns = pairs.iter().map(|(role, name)| (role.to_string(), name.to_string())).collect();
        ReadOptions { kind: Some(Kind::Ratings), columns, ..one_block() }
    };
    let text = b"a,b,c,d,e\n7,1,10,4,0\n7,1,20,3,0\n";
    assert_rejected(
        parse("x.csv", text, &columns(&[])),
        &["x.csv:1", "a, b, c, d, e", "--columns user=NAME"],
    );
    let explicit = columns(&[("user", "b"), ("item", "C"), ("rating", "3")]);
    assert_eq!(sorted_ratings(&parse("x.csv", text, &explicit).unwrap().0), ["1 10 4", "1 20 3"]);
    assert_rejected(
        parse("x.csv", text, &columns(&[("user", "z")])),
        &["--columns", "unknown user column \"z\"", "a, b, c"],
    );
    assert_eq!(
        parse("x.csv", b"1,10,4\n1,20,3\n", &columns(&[("rating", "3")])).unwrap_err().to_string(),
        "x.csv: --columns (a name, or a position from 0): unknown rating column \"3\"; valid names: 0, 1, 2"
    );
    // Without a header, the third column is the rating, unless it contains timestamps.
    let times = b"1\t10\t964982703\t4\n1\t20\t964982931\t3\n";
    assert_rejected(parse("x.tsv", times, &one_block()), &["looks like timestamps", "--columns"]);
    let explicit = columns(&[("rating", "3")]);
    assert_eq!(sorted_ratings(&parse("x.tsv", times, &explicit).unwrap().0), ["1 10 4", "1 20 3"]);
}

#[test]
fn quoted_ids_may_contain_any_character() {
    let text = "name,item,rating\n\"Lee, Ann\",\"12 \"\"A\"\"\",5\n\"Poe,\nBo\",;,1\nOwl,12,2\n";
    assert_eq!(read("x.csv", text), ["Lee, Ann 12 \"A\" 5", "Owl 12 2", "Poe,\nBo ; 1"]);
    assert_rejected(
        parse("x.csv", b"user,item,rating\n1,1,1\n\"2,1,1\n", &one_block()),
        &["x.csv:3: unterminated quote"],
    );
}

#[test]
fn missing_values_are_rejected_or_dropped() {
    let options = ReadOptions { kind: Some(Kind::Ratings), ..one_block() };
    let drop = ReadOptions { missing: Missing::Drop, ..options.clone() };
    for (text, location) in [
        ("1\t1\tNA\n1\t2\t5\n2\t1\t4\n", "x:1: rating \"NA\""),
        ("1\t2\t5\n2\t1\t4\n1\t1\tNA\n", "x:3: rating \"NA\""),
        (
            "user,item,rating\n1,1,n/a\n1,2,5\n2,1,4\n",
            "x:2: rating \"n/a\" is not a number (column \"rating\")",
        ),
        ("user,item,rating\n1,2,5\n2,1,4\n1,1,\n", "x:4: \"1,1,\" lacks"),
        ("user,item,rating\n1,2,5\n,1,3\n2,1,4\n", "x:3: \",1,3\" lacks"),
    ] {
        assert_rejected(parse("x", text.as_bytes(), &options), &[location, "add --missing drop"]);
        let (data, notes) = parse("x", text.as_bytes(), &drop).unwrap();
        assert_eq!(sorted_ratings(&data), ["1 2 5", "2 1 4"], "{text}");
        assert!(describe_data(&data, &notes).ends_with("1 row lacks a value and was left out"));
    }
    assert_rejected(
        parse("x", b"user,item,rating\n1,2,5\n1,2\n", &options),
        &["x:3: \"1,2\" has 2 fields", "expected 3"],
    );
    let mean = ReadOptions { missing: Missing::Mean, ..options };
    assert_rejected(parse("x", b"1,2,3\n", &mean), &["--missing drop"]);
}

#[test]
fn movielens_and_netflix_are_read_as_downloaded() {
    let statistics = |name: &str, text: &str| {
        let Summary { rows, columns, samples, mean, .. } =
            summary(&parse(name, text.as_bytes(), &one_block()).unwrap().0);
        (rows, columns, samples, mean)
    };
    let expected = (2, 2, 3, 4.0);
    for (name, text) in [
        ("u.data", "196\t242\t3\t881250949\n186\t302\t4\t891717742\n196\t302\t5\t881250949\n"),
        ("ratings.dat", "1::1193::5::978300760\n2::1193::3::978298413\n2::661::4::978220179\n"),
        (
            "ratings.csv",
            "userId,movieId,rating,timestamp\n1,2,3.5,1112486027\n1,29,3.5,1112484676\n7,2,5.0,974820598\n",
        ),
    ] {
        assert_eq!(statistics(name, text), expected, "{name}");
    }
    let netflix = "1:\n1488844,3,2005-09-06\n822109,5,2005-05-13\n2:\n822109,4,2005-10-19\n";
    assert_eq!(statistics("combined_data_1.txt", netflix), expected);
    assert_eq!(read("x.txt", netflix), ["1488844 1 3", "822109 1 5", "822109 2 4"]);
    assert_rejected(
        parse("probe.txt", b"1:\n30878\n2647871\n", &one_block()),
        &["probe.txt:2: \"30878\"", "user,rating[,date]"],
    );
}

#[test]
fn pairs_to_predict_need_no_rating() {
    let (train, _) = parse("x.csv", b"user,item,rating\nann,heat,3\nbo,alien,5\n", &one_block()).unwrap();
    for text in ["item,user\nheat,bo\nalien,eve\n", "bo,heat\neve,alien\n", "bo\theat\neve\talien\n"] {
        // Two text columns may or may not have a header, so the option is set explicitly.
        let header = Some(text.starts_with("item"));
        let options = ReadOptions { kind: Some(Kind::Ratings), header, ..one_block() };
        let new = Box::new(std::io::Cursor::new(text.as_bytes().to_vec()));
        let (data, notes) = read_from(new, "new.csv", &options, Some(&train)).unwrap();
        let Contents::Ratings(part) = &data.blocks[0].contents else { panic!("ratings") };
        assert_eq!((&part.users[..], &part.items[..]), (&[1, UNKNOWN][..], &[0, 1][..]), "{text}");
        assert_eq!((notes.unlabelled, notes.unknown_rows), (2, 1));
    }
}

#[test]
fn rating_none_applies_to_every_layout_until_a_rating_is_named() {
    let mut options = ReadOptions { kind: Some(Kind::Ratings), deeds: true, ..one_block() };
    let mut mean_with = |columns: &str, text: &str| {
        options.set("columns", &Vec::from_iter(columns.split(',').map(String::from))).unwrap();
        summary(&parse("x", text.as_bytes(), &options).unwrap().0).mean
    };
    assert_eq!(mean_with("rating=none", "1,10,3\n2,10,5\n"), 1.0);
    assert_eq!(mean_with("rating=none", "10:\n1,3,2005-09-06\n2,5\n"), 1.0);
    assert_eq!(mean_with("user=p,item=q", "p,q,r\n1,10,3\n2,10,5\n"), 1.0);
    assert_eq!(mean_with("user=p,item=q,rating=r", "p,q,r\n1,10,3\n2,10,5\n"), 4.0);
}

#[test]
fn implicit_feedback_counts_default_to_one() {
    let implicit = ReadOptions { kind: Some(Kind::Ratings), deeds: true, ..one_block() };
    for (text, expected) in [
        ("1\t10\n1\t20\n2\t10\n", ["1 10 1", "1 20 1", "2 10 1"]),
        ("user,item\n1,10\n1,20\n2,10\n", ["1 10 1", "1 20 1", "2 10 1"]),
        ("1 10 964982703\n1 20 964982931\n2 10 964982999\n", ["1 10 1", "1 20 1", "2 10 1"]),
        ("user,item,timestamp\n1,10,964982703\n1,20,964982931\n2,10,9\n", ["1 10 1", "1 20 1", "2 10 1"]),
        ("user,price,item,page\n1,9.5,10,3\n1,1,20,4\n2,5,10,5\n", ["1 10 1", "1 20 1", "2 10 1"]),
        ("1\t10\t4\n1\t20\t2\n2\t10\t7\n", ["1 10 4", "1 20 2", "2 10 7"]),
        ("artist,plays,user\n10,4,1\n20,2,1\n10,7,2\n", ["1 10 4", "1 20 2", "2 10 7"]),
    ] {
        let (data, notes) = parse("x", text.as_bytes(), &implicit).unwrap_or_else(|e| panic!("{text}: {e}"));
        assert_eq!(
            (sorted_ratings(&data), notes.unlabelled),
            (expected.map(String::from).into(), 0),
            "{text}"
        );
    }
    assert_rejected(parse("x", b"1\t10\n1\n2\t10\n", &implicit), &["x:2"]);
    let explicit = ReadOptions { deeds: false, ..implicit };
    for text in ["1\t10\n1\t20\n", "user,item\n1,10\n1,20\n"] {
        assert_rejected(
            parse("x", text.as_bytes(), &explicit),
            &["`dunlin train implicit` learns from users and items"],
        );
    }
}

#[test]
fn group_titles_are_not_taken_for_the_header() {
    let options = ReadOptions { kind: Some(crate::Kind::Ratings), deeds: true, ..ReadOptions::default() };
    let table = "Details,,Values\nuser,item,plays\na,x,3\nb,y,3\nb,z,3\n";
    let shape = crate::testing::read_csv(Reader::new(&options), table).data.shape;
    assert_eq!((shape.rows, shape.columns, shape.samples), (2, 3, 3));
    for (text, message) in [
        ("Who,What\nuser,item\na,x\n", "x:2: this row looks like the header"),
        ("Kunde,,Anzahl\na,x,3\nb,y,1\n", "cannot find a column for the user"),
    ] {
        assert_rejected(parse("x", text.as_bytes(), &options), &[message]);
    }
}

#[test]
fn ids_that_were_written_as_floats_are_reported() {
    let options = ReadOptions { kind: Some(crate::Kind::Ratings), ..ReadOptions::default() };
    let warnings = |second: &str| {
        let table = format!("user,item,rating\n7,a,3\n{second},a,4\n");
        crate::testing::read_csv(Reader::new(&options), &table).notes.warnings().join("; ")
    };
    assert!(warnings("7.0").contains("7 and 7.0 are read as different users"));
    assert!(!warnings("8.0").contains("different"));
    for id in ["4.61169E+18", "-4.611686018427388e+18", "1.2345678E17", "\"4,6E+18\""] {
        assert!(warnings(id).contains("may have been rounded"), "{id}");
    }
    for id in ["4611686018427387905", "1.5", "12e45", "j.doe"] {
        assert!(!warnings(id).contains("rounded"), "{id}");
    }
}

#[test]
fn repeated_headers_are_skipped_unless_they_are_numbers() {
    let options = ReadOptions { kind: Some(Kind::Ratings), deeds: true, header: Some(true), ..one_block() };
    for part in ["user,item\n1,2\n3,4\n", "user,item,plays\na,x,1\nb,y,2\n", "\"user\",\"item\"\na,x\nb,y\n"]
    {
        let (data, notes) = parse("x", part.repeat(2).as_bytes(), &options).unwrap();
        assert_eq!((data.shape.rows, data.shape.columns), (2, 2), "{part}");
        assert!(notes.warnings().contains(&"skipped 1 repeated header".into()), "{part}");
    }
    assert_eq!(parse("x", b"0,1\n2,3\n0,1\n", &options).unwrap().0.shape.samples, 2);
}

#[test]
fn an_evaluation_rejects_the_options_of_other_tables() {
    let options = ReadOptions { kind: Some(Kind::Ratings), ..one_block() };
    let table = "user,item,rating,truth\n1,2,3,4\n2,3,4,5\n";
    let train = crate::testing::read_csv(Reader::new(&options), table);
    let evaluate = |option: &str, value: &str| {
        let mut options = options.clone();
        options.set(option, &[value.into()]).unwrap();
        let reader = Reader::new(&options).for_evaluation(&train.data, &train.schema);
        reader.read_stream("x", Box::new(table.as_bytes())).map(|loaded| (loaded.data, loaded.notes))
    };
    assert_rejected(evaluate("label", "truth"), &["--columns rating=truth"]);
    assert_rejected(evaluate("weight", "truth"), &["--weight does not apply"]);
    assert_eq!(evaluate("label", "rating").unwrap().0.shape.samples, 2);
}
