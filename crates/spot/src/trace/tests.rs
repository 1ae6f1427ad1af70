//! Tests of reading, resampling and generating availability traces.

use super::generate::{Batched, Bootstrap, Diurnal, GENERATORS, Generator, Poisson, assign_machine_names};
use super::*;

/// The per-minute sample trace.
const P3: &str = include_str!("../../data/p3_minutes.csv");

fn parse(text: &str) -> Result<TraceFile> {
    read(text.as_bytes(), "t.csv", &ReadOptions::default())
}

fn p3() -> Availability {
    parse(P3).unwrap().availability(60_000).unwrap()
}

/// Returns the text of an external data file, or logs that the test is skipped.
fn external_data(path: &str) -> Option<String> {
    let path = format!("{}/../../../shared/data/spot/{path}", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(&path);
    if text.is_err() {
        eprintln!("SKIPPED: {path} is absent");
    }
    text.ok()
}

#[test]
fn p3_trace_has_known_statistics() {
    let statistics = Statistics::of(&p3());
    assert_eq!((statistics.intervals, statistics.lowest, statistics.highest), (683, 10, 32));
    assert_eq!((statistics.events, statistics.additions, statistics.at_start), (344, 177, 18));
    assert_eq!((statistics.removals, statistics.removal_intervals), (167, 79));
    let sizes: Vec<(u32, u64)> = statistics.removal_sizes.clone().into_iter().collect();
    assert_eq!(sizes, [(1, 39), (2, 13), (3, 15), (4, 7), (5, 1), (6, 4)]);
    assert_eq!(
        statistics.addition_sizes.iter().map(|(size, times)| u64::from(*size) * times).sum::<u64>(),
        177 - 18
    );
    assert_eq!(statistics.removal_gaps.values().sum::<u64>(), 78);
    assert_eq!(statistics.autocorrelation.len(), 12);
    assert!((statistics.time_average - 24.0073).abs() < 1e-3, "{}", statistics.time_average);
}

#[test]
fn event_rows_match_minute_rows() {
    let Some(text) = external_data("parcae/p3trace.csv") else { return };
    let source = parse(&text).unwrap();
    assert_eq!((source.form, source.notes.len()), ("event rows", 0));
    assert_eq!(source.availability(60_000).unwrap(), p3());
    let Content::Events(trace) = &source.content else { panic!("{:?}", source.form) };
    let statistics = Statistics::of_trace(trace, 60_000).unwrap();
    assert!((statistics.time_average - 24.03).abs() < 0.005, "{}", statistics.time_average);
    let hour = trace.segment(330 * 60_000, 390 * 60_000).unwrap().availability(60_000).unwrap();
    assert_eq!(hour.counts(), p3().segment(330, 390).unwrap().counts());
}

#[test]
fn oobleck_traces_shrink_from_thirty_to_fifteen() {
    for (name, length) in [("10m", 601_200u64), ("30m", 0), ("1h", 0)] {
        let Some(text) = external_data(&format!("oobleck/{name}.csv")) else { return };
        let statistics = Statistics::of(&parse(&text).unwrap().availability(60_000).unwrap());
        assert_eq!((statistics.at_start, statistics.removals, statistics.lowest), (30, 15, 15), "{name}");
        if length > 0 {
            assert_eq!(statistics.intervals as u64, (15 * length) / 60_000 + 1);
        }
    }
}

#[test]
fn every_format_is_detected() {
    let cases: [(&str, &str, u64, &[u32]); 11] = [
        ("0,add,a\n60000,add,b\n", "event rows", 60_000, &[1, 2]),
        (
            "\u{feff}# made by hand\nms,event,node,zone\n0,add,a,z1\n5,remove,a,z1\n\n60000,ADD,a,z1",
            "event rows",
            60_000,
            &[0, 1],
        ),
        ("minute,available_after,added,removed\n0,2,2,0\n1,2,1,1\n", "minutes", 60_000, &[2, 2]),
        ("5,3\n6,4\n7,1\n", "minutes", 60_000, &[3, 4, 1]),
        ("2024-02-28,23:59,3\n2024-02-29,00:01:30,5\n", "polls", 60_000, &[3, 3, 5]),
        (
            "date,time,count\n2024-05-31,10:02:00,7\n2024-05-31,10:00,4\n2024-05-31,10:00,5\n",
            "polls",
            60_000,
            &[5, 5, 7],
        ),
        ("2024-05-31T10:00:00Z,4\r\n2024-05-31 10:01:00.5,6\r\n", "polls", 60_000, &[4, 6]),
        ("{\"metadata\": {\"gap_seconds\": 600}, \"data\": [4, 4, 3]}", "JSON series", 600_000, &[4, 4, 3]),
        (
            "\n {\"data\": [1, 0.0, 2], \"metadata\": {\"gap_seconds\": 1.5, \"zone\": \"x\"}}",
            "JSON series",
            1500,
            &[1, 0, 2],
        ),
        ("{\"metadata\": {\"gap_seconds\": 120}, \"data\": [2, 5]}", "JSON series", 60_000, &[2, 2, 5, 5]),
        ("{\"metadata\": {\"gap_seconds\": 30}, \"data\": [2, 5, 1]}", "JSON series", 60_000, &[5, 1]),
    ];
    for (text, form, interval_ms, counts) in cases {
        let source = parse(text).unwrap_or_else(|error| panic!("{text:?}: {error}"));
        assert_eq!(source.form, form, "{text:?}");
        assert_eq!(source.availability(interval_ms).unwrap().counts(), counts, "{text:?}");
    }
    let source = parse(cases[5].0).unwrap();
    assert_eq!(
        source.notes,
        [
            "the polls go back in time at 1 row; sorted",
            "1 poll with duplicate timestamps; using the last of each"
        ]
    );
    let options = ReadOptions { interval_ms: Some(1000), capacity: Some(3) };
    let bare = read("[1,2,3]".as_bytes(), "t", &options).unwrap();
    assert_eq!(bare.availability(1000).unwrap().counts(), [1, 2, 3]);
}

#[test]
fn spreadsheet_exports_are_parsed() {
    let expected = parse("0,add,a,z\n0,add,b,z\n180000,remove,a,z\n").unwrap().content;
    for text in [
        "\"ms\",\"change\",\"machine\",\"zone\"\n\"0\",\"add\",\"a\",\"z\"\n\"0\",\"add\",\"b\",\"z\"\n\"180000\",\"remove\",\"a\",\"z\"\n",
        "zone;machine;note;ms;change\r\nz;a;;0;add\r\nz;b;new;0;add\r\nz;a;;180000;remove\r\n;;;;\r\n",
        "ms\tchange\tmachine\tzone\t\r0\tadd\ta\tz\t\r0\tadd\tb\tz\t\r180000\tremove\ta\tz\t\r",
    ] {
        assert_eq!(parse(text).unwrap_or_else(|error| panic!("{text}: {error}")).content, expected, "{text}");
    }
    let formatted = "0.0,add,a,z\n0E+00,add,b,z\n\"180,000\",remove,a,z\n";
    assert_eq!(parse(formatted).unwrap().content, expected);
    for invalid in ["0,add,a\n180.000,remove,a\n", "0,add,a\n#REF!,remove,a\n"] {
        assert!(parse(invalid).unwrap_err().to_string().contains("t.csv:2: time `"), "{invalid}");
    }
    let minutes = parse("0,18\n1,17\n2,17\n").unwrap();
    let utf16: Vec<u8> = "\u{feff}minute;count\r\n0;18\r\n1;17\r\n2;17\r\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let source = read(&utf16[..], "t", &ReadOptions::default()).unwrap();
    assert_eq!((source.content, &source.notes[..]), (minutes.content, &["read as utf-16le".to_string()][..]));
}

/// Each error gives the location, the invalid value and the accepted values.
#[test]
fn invalid_traces_give_clear_errors() {
    let long_line = format!("0,add,{}\n", "x".repeat(5000));
    let many = format!("[{}]", "1,".repeat(20) + "x");
    let cases: [(&str, &[&str]); 40] = [
        ("", &["t.csv: no rows"]),
        ("# nothing\n\n", &["t.csv: no rows"]),
        ("ms,change,node\n", &["t.csv:1", "no rows after `ms,change,node`"]),
        ("hello world\nfoo\n", &["t.csv:2", "`foo` is not a trace row", "date,time,count"]),
        ("1 2 3\n", &["t.csv:1", "`1 2 3`"]),
        ("0,add,a\n5,add,b\n4,add,c\n", &["t.csv:3", "4 ms comes after 5 ms", "sort"]),
        ("0,add,a\n-5,remove,a\n", &["t.csv:2", "time `-5`", "nonnegative integer"]),
        ("-1,add,a\n", &["t.csv:1", "time `-1`"]),
        ("0,add,a\n0,add,a\n", &["t.csv:2", "`a` is added", "already present"]),
        ("0,add,a\n9,remove,b\n", &["t.csv:2", "`b` is removed", "not present"]),
        ("0,add,a\n9,remove,a\n9,remove,a\n", &["t.csv:3", "`a` is removed"]),
        ("0,add,a\n9,explode,a\n", &["t.csv:2", "`explode`", "add or remove"]),
        ("0,add,\n", &["t.csv:1", "no name"]),
        ("0,add,a\n1,add\n", &["t.csv:2", "2 columns"]),
        ("0,add,a\n1.5,add,b\n", &["t.csv:2", "time `1.5`", "nonnegative integer"]),
        ("0,add,a\n99999999999999999999999,add,b\n", &["t.csv:2", "time `9999"]),
        ("0,add,a\n10000000000001,add,b\n", &["t.csv:2", "limit of 10000000000000"]),
        (&long_line, &["t.csv:1", "more than 4096 bytes"]),
        ("0,2,2,0\n2,2,0,0\n", &["t.csv:2", "minute 2 comes after minute 0; expected 1"]),
        ("1,2,2,0\n0,2,0,0\n", &["t.csv:2", "minute 0"]),
        ("0,2,2,0\n1,5,1,0\n", &["t.csv:2", "count 5", "give 3"]),
        ("0,2,5,0\n", &["t.csv:1", "-3 before"]),
        ("0,2,2,0\n1,-1,0,3\n", &["t.csv:2", "count `-1`"]),
        ("0,4000000000\n", &["t.csv:1", "4000000000 machines", "capacity of 1000000"]),
        ("18446744073709551615,1\n0,1\n", &["t.csv:1", "limit of 1000000000"]),
        ("2024-02-30,10:00,1\n", &["t.csv:1", "date `2024-02-30`"]),
        ("2024-05-31,25:00,1\n", &["t.csv:1", "time `25:00`", "13:45"]),
        ("2024-05-31,10:00,4\n2024-05-31,10:01,many\n", &["t.csv:2", "count `many`"]),
        ("2024-05-31,10:00,-4\n", &["t.csv:1", "count `-4`"]),
        ("2024-05-31,4\n", &["t.csv:1", "no time of day"]),
        ("0001-01-01,00:00,1\n9999-12-31,00:00,2\n", &["t.csv: the polls span", "10000000 intervals"]),
        ("31.05.2024,10:00,4\n", &["t.csv:1", "2024-05-31"]),
        ("[1, 2]", &["t.csv: the series has no \"gap_seconds\""]),
        ("{\"data\": []}", &["t.csv", "gap_seconds"]),
        ("{\"metadata\": {\"gap_seconds\": 60}, \"data\": []}", &["t.csv: the series is empty"]),
        ("{\"metadata\": {\"gap_seconds\": -60}, \"data\": [1]}", &["gap_seconds -60"]),
        (
            "{\"metadata\": {\"gap_seconds\": 60}, \"data\": [1, -2]}",
            &["number 2 of the data: -2", "nonnegative integer"],
        ),
        ("{\"metadata\": {\"gap_seconds\": 60}, \"data\": [1.5]}", &["1.5", "nonnegative integer"]),
        ("{\"metadata\": {\"gap_seconds\": 60}, \"data\": [1e300]}", &["machines", "capacity of 1000000"]),
        (&many, &["t.csv: expected value at line 1"]),
    ];
    for (text, parts) in cases {
        let message = parse(text).map(|source| source.form).expect_err(text).to_string();
        for part in parts {
            assert!(message.contains(part), "{text:?}: {part:?} is missing in {message:?}");
        }
    }
    let bytes = read(&b"0,add,a\n1,add,\0\xe9\n"[..], "t.csv", &ReadOptions::default());
    assert_eq!(bytes.unwrap_err().to_string(), "t.csv: not a text file");
    let nested = format!("{}1", "[".repeat(100_000));
    assert!(parse(&nested).is_err());
}

#[test]
fn capacity_is_enforced_in_every_format() {
    let options = ReadOptions { interval_ms: Some(60_000), capacity: Some(2) };
    let forms =
        ["0,add,a\n0,add,b\n0,add,c\n", "0,1\n1,3\n", "2024-05-31,10:00,1\n2024-05-31,10:01,3\n", "[1, 3]"];
    for text in forms {
        let message = read(text.as_bytes(), "t", &options).expect_err(text).to_string();
        assert!(message.contains("3 machines") && message.contains("capacity of 2"), "{text:?}: {message}");
    }
    assert!(read("0,add,a\n0,add,b\n".as_bytes(), "t", &options).is_ok());
}

#[test]
fn invalid_intervals_are_rejected() {
    for interval_ms in [0, u64::MAX] {
        let options = ReadOptions { interval_ms: Some(interval_ms), capacity: None };
        assert!(read("[1, 2]".as_bytes(), "t", &options).unwrap_err().to_string().contains("expected 1 to"));
    }
    let source = parse("0,add,a\n9000000000000,remove,a\n").unwrap();
    assert!(source.availability(0).unwrap_err().to_string().contains("at least 1"));
    assert!(source.availability(1000).unwrap_err().to_string().contains("limit of 10000000"));
    assert!(p3().segment(10, 10).is_err() && p3().segment(600, 700).is_err());
    assert!(p3().segment(20, 10).is_err());
    let Content::Events(trace) = source.content else { panic!() };
    assert!(trace.segment(5, 5).is_err() && trace.segment(u64::MAX - 1, u64::MAX).is_err());
    assert!(
        Trace::new(vec![Event { ms: 0, change: Change::Remove, machine: "a".into(), zone: None }], 0)
            .is_err()
    );
}

#[test]
fn resampling_preserves_event_totals() {
    let minutes = p3();
    for interval_ms in [120_000, 600_000, 30_000, 45_000] {
        let other = minutes.resample(interval_ms).unwrap();
        let (a, b) = (Statistics::of(&minutes), Statistics::of(&other));
        assert_eq!((a.additions, a.removals), (b.additions, b.removals), "{interval_ms}");
        assert_eq!(minutes.counts().last(), other.counts().last());
        assert_eq!(other.intervals.len() as u64, (683u64 * 60_000).div_ceil(interval_ms));
        for pair in other.intervals.windows(2) {
            assert_eq!(pair[0].after(), pair[1].before);
        }
    }
}

#[test]
fn generated_traces_resemble_the_reference() {
    let reference = p3();
    let reference_statistics = Statistics::of(&reference);
    for generator in GENERATORS {
        let mut means = 0.0;
        for seed in 0..8 {
            let trace = generator.generate(&reference, 32, 683, seed).unwrap();
            assert_eq!(
                trace,
                generator.generate(&reference, 32, 683, seed).unwrap(),
                "{} {seed}",
                generator.name
            );
            let generated = trace.availability(60_000).unwrap();
            assert_eq!(generated.intervals.len(), 683);
            assert!(generated.peak() <= 32, "{} {seed}", generator.name);
            let statistics = Statistics::of(&generated);
            assert_eq!(statistics.at_start, 18);
            let ratio = statistics.events as f64 / reference_statistics.events as f64;
            assert!((0.4..2.5).contains(&ratio), "{} {seed}: {ratio} of the events", generator.name);
            means += statistics.time_average / 8.0;
            let mut text = Vec::new();
            trace.write(&mut text).unwrap();
            let reparsed = read(&text[..], "again", &ReadOptions::default()).unwrap();
            let Content::Events(reparsed) = reparsed.content else { panic!() };
            assert_eq!(reparsed.events(), trace.events(), "{} {seed}", generator.name);
        }
        assert!((10.0..31.0).contains(&means), "{}: mean {means}", generator.name);
        assert_ne!(
            generator.generate(&reference, 32, 683, 1).unwrap(),
            generator.generate(&reference, 32, 683, 2).unwrap()
        );
    }
    assert!(Generator::named("magic").err().unwrap().to_string().contains("bootstrap"));
    assert!(GENERATORS[0].generate(&reference, 31, 683, 0).is_err());
}

#[test]
fn generators_recover_their_parameters() {
    let original = Poisson { hazard: 0.01, additions: 0.2, ..Poisson::fit(&p3(), 60) };
    let fitted = Poisson::fit(&original.generate(200_000, 3), 60);
    assert!(
        (fitted.hazard / 0.01 - 1.0).abs() < 0.05 && (fitted.additions / 0.2 - 1.0).abs() < 0.05,
        "{fitted:?}"
    );
    let original = Batched::fit(&p3(), 32);
    let fitted = Batched::fit(&original.generate(200_000, 3), 32);
    assert!((fitted.removal_chance / original.removal_chance - 1.0).abs() < 0.1, "{fitted:?} {original:?}");
    let original = Diurnal {
        mean: 20.0,
        amplitude: 8.0,
        peak: 400.0,
        period: 1440.0,
        pull: 0.1,
        churn: 0.05,
        ..Diurnal::fit(&p3(), 40)
    };
    let fitted = Diurnal::fit(&original.generate(1440 * 20, 3), 40);
    assert!((fitted.mean - 20.0).abs() < 1.0 && (fitted.amplitude - 8.0).abs() < 1.0, "{fitted:?}");
    assert!((fitted.peak - 400.0).abs() < 40.0 && (0.03..0.3).contains(&fitted.pull), "{fitted:?}");
}

#[test]
fn a_bootstrap_of_one_block_is_the_trace_itself() {
    let reference = p3();
    let one_block = Bootstrap { block: 682, ..Bootstrap::fit(&reference, 32) };
    assert_eq!(one_block.generate(683, 5), reference);
    let bounded = Bootstrap { lowest: 10, ..Bootstrap::fit(&reference, 32) };
    for seed in 0..20 {
        let counts = bounded.generate(2000, seed).counts();
        assert!(counts.iter().all(|count| *count <= 32), "seed {seed}");
    }
}

#[test]
fn short_lived_machines_get_names() {
    let intervals =
        vec![Interval { before: 2, added: 3, removed: 4 }, Interval { before: 1, added: 0, removed: 0 }];
    let availability = Availability { interval_ms: 1000, intervals };
    let trace = assign_machine_names(&availability, 1).unwrap();
    assert_eq!(trace.availability(1000).unwrap().counts(), [1, 1]);
}
