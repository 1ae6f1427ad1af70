//! Tests of `dunlin spot trace` on valid and invalid traces in every format.

use crate::common::{TestDir, assert_contains, dunlin};

const P3_TRACE: &str = include_str!("../../spot/data/p3_minutes.csv");

fn test_dir() -> TestDir {
    let dir = TestDir::new();
    dir.write("p3.csv", P3_TRACE);
    dir
}

#[test]
fn trace_statistics_and_plot_are_shown() {
    let dir = test_dir();
    let shown = dunlin(&dir, "spot trace p3.csv").assert_exit(0);
    for part in [
        "trace                        p3.csv (minutes)",
        "intervals                    683 of 60 s: 11.4 h",
        "machines, mean over time     24.01",
        "machines, min and max        10 and 32",
        "events                       344: 177 additions (18 at the start), 167 removals",
        "intervals with removals      79",
        "sizes of removals            39 of 1, 13 of 2, 15 of 3, 7 of 4, 1 of 5, 4 of 6",
        "intervals between removals   median ",
        "machines over time, █ = 32 (one character per interval)",
        "    1:00  ",
        "   11:00  ",
    ] {
        assert_contains(&shown.out, part);
    }
    let json = dunlin(&dir, "spot trace p3.csv --json --interval 600").assert_exit(0).json();
    assert_eq!((&json["form"], &json["statistics"]["intervals"]), (&"minutes".into(), &69.into()), "{json}");
    let part = dunlin(&dir, "spot trace p3.csv --segment 330..390 --json").assert_exit(0).json();
    assert_eq!(part["statistics"]["intervals"], 60);
}

#[test]
fn forecasts_are_scored_in_text_json_and_on_a_page() {
    let dir = test_dir();
    let shown = dunlin(&dir, "spot trace p3.csv --forecasts --html page.html").assert_exit(0);
    assert_contains(&shown.out, "persistence         1.742      2.288      2.288");
    for name in ["mean", "smoothing", "holt", "arima", "arima-nodrift", "parcae", "hazard"] {
        assert!(shown.out.lines().any(|line| line.starts_with(&format!("{name} "))), "{name}: {shown}");
    }
    assert_contains(&shown.out, "wrote page.html");
    let page = dir.text("page.html");
    for part in ["Trace: p3.csv", "Machines per removal", "<svg", "arima-nodrift", "\"machines\""] {
        assert_contains(&page, part);
    }
    let json = dunlin(&dir, "spot trace p3.csv --forecasts --json").assert_exit(0).json();
    let scores = json["forecasts"].as_array().unwrap();
    assert_eq!(scores.len(), 16);
    let hazard =
        scores.iter().find(|score| score["forecaster"] == "hazard" && score["horizon"] == 12).unwrap();
    assert!(hazard["mean_crps"].as_f64().unwrap() < 2.0, "{hazard}");
}

#[test]
fn generated_trace_can_be_read_back() {
    let dir = test_dir();
    for generator in ["poisson", "batched", "diurnal", "zones", "bootstrap"] {
        let command = format!("spot trace --generate {generator} --fit p3.csv --seed 7");
        let generated = dunlin(&dir, &command).assert_exit(0);
        assert_eq!(
            generated.out,
            dunlin(&dir, &command).assert_exit(0).out,
            "the same seed must give the same trace"
        );
        dir.write("new.csv", &generated.out);
        let json = dunlin(&dir, "spot trace new.csv --json --capacity 32").assert_exit(0).json();
        assert_eq!(
            (&json["form"], &json["statistics"]["at_start"]),
            (&"event rows".into(), &18.into()),
            "{json}"
        );
    }
    let short =
        dunlin(&dir, "spot trace --generate poisson --fit p3.csv --intervals 5 --capacity 64").assert_exit(0);
    assert!(short.out.lines().count() >= 19, "{short}");
}

#[test]
fn invalid_input_is_rejected_in_one_line() {
    let dir = test_dir();
    dir.write("late.csv", "0,add,a\n5,add,b\n4,remove,a\n")
        .write("bare.json", "[1, 2, 3]")
        .write("empty.csv", "");
    dir.write("bytes.csv", b"0,add,\0\xff\n").write("seven.csv", "0,7\n1,8\n");
    let cases: [(&str, &[&str]); 15] = [
        ("spot trace", &["no trace", "--generate"]),
        ("spot trace no.csv", &["no.csv", "no such file"]),
        ("spot trace .", &["is a directory"]),
        ("spot trace late.csv", &["late.csv:3", "4 ms comes after 5 ms"]),
        ("spot trace empty.csv", &["empty.csv: no rows"]),
        ("spot trace bytes.csv", &["bytes.csv", "not a text file"]),
        ("spot trace bare.json", &["bare.json", "gap_seconds", "--gap"]),
        ("spot trace bare.json --gap 0", &["'0' for --gap", "0.001"]),
        ("spot trace p3.csv --interval nan", &["--interval"]),
        ("spot trace p3.csv --interval 0.0001", &["'0.0001' for --interval", "expected 0.001 to"]),
        ("spot trace p3.csv --capacity 31", &["p3.csv:", "32 machines", "capacity of 31"]),
        ("spot trace p3.csv --segment 600..700", &["600..700", "0..683"]),
        ("spot trace p3.csv --segment all", &["'all' for --segment", "330..390"]),
        ("spot trace seven.csv --forecasts", &["the trace has 2", "at least 24 intervals"]),
        ("spot trace --generate magic --fit p3.csv", &["`magic`", "poisson", "bootstrap"]),
    ];
    for (command, parts) in cases {
        dunlin(&dir, command).assert_rejected(parts);
    }
    dunlin(&dir, "spot trace p3.csv --seed 3").assert_rejected(&["--generate"]);
    dunlin(&dir, "spot trace --generate poisson").assert_rejected(&["--fit"]);
    dunlin(&dir, "spot trace --generate poisson --fit p3.csv --capacity 8")
        .assert_rejected(&["capacity of 8"]);
    dunlin(&dir, "spot trace bare.json --gap 600").assert_exit(0);
}
