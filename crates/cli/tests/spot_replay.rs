//! Tests of `dunlin spot replay` and `dunlin spot plan` on valid and invalid input.

use crate::common::{TestDir, assert_contains, dunlin};

const BERT: &str = include_str!("../../spot/data/profiles/bert.json");

fn test_dir() -> TestDir {
    let dir = TestDir::new();
    dir.write("p3.csv", include_str!("../../spot/data/p3_minutes.csv"));
    dir
}

#[test]
fn table_and_json_agree() {
    let dir = test_dir();
    let table = dunlin(&dir, "spot replay p3.csv --model bert --minutes 60").assert_exit(0);
    for part in ["notice none · rules published", "varuna *", "modelled, unchecked", "live migration closes "]
    {
        assert_contains(&table.out, part);
    }
    let object = dunlin(&dir, "spot replay p3.csv --model bert --minutes 60 --json").assert_exit(0).json();
    for (key, value) in [("trace", "p3.csv"), ("model", "bert"), ("notice", "none"), ("rules", "published")] {
        assert_eq!(object[key], value, "{object}");
    }
    let policies = object["policies"].as_array().unwrap();
    assert_eq!(policies.len(), 12);
    for policy in policies {
        let name = policy["policy"].as_str().unwrap();
        assert!(
            table.out.lines().any(|line| line.split_whitespace().next() == Some(name)),
            "{name}: {table}"
        );
        for key in
            ["samples_per_second", "share_of_ideal", "gap_share", "dollars_per_million_samples", "relayouts"]
        {
            assert!(policy[key].is_number(), "{name} {key}: {policy}");
        }
        let hours: f64 =
            policy["hours"].as_object().unwrap().values().map(|hours| hours.as_f64().unwrap()).sum();
        assert!(
            (hours - 27.733).abs() < 0.01 || name == "on-demand",
            "expected 27.73 machine-hours: {policy}"
        );
        assert_eq!(policy["unchecked"], ["varuna", "bamboo", "oobleck"].contains(&name), "{policy}");
    }
    let gap_share =
        |name: &str| policies.iter().find(|p| p["policy"] == name).unwrap()["gap_share"].as_f64().unwrap();
    assert_eq!((gap_share("parcae"), gap_share("parcae-truth")), (0.0, 1.0));
    assert!(object["earned"]["live_migration"].as_f64().unwrap() > 0.0, "{object}");
}

#[test]
fn html_report_is_complete_and_self_contained() {
    let dir = test_dir();
    dunlin(&dir, "spot replay p3.csv --model bert --minutes 90 --html page.html").assert_exit(0);
    let page = dir.text("page.html");
    for part in [
        "Replay: bert on p3.csv",
        "Machine-hours by activity",
        "95 %",
        "parcae: machines, with the forecast made",
        "cumulative samples",
    ] {
        assert_contains(&page, part);
    }
    assert_eq!(page.matches("decisions, with reasons").count(), 12);
    assert!(
        !page.contains("http://") && !page.contains("https://") && page.len() < 4_000_000,
        "{}",
        page.len()
    );
}

#[test]
fn a_decision_is_explained() {
    let dir = TestDir::new();
    let plan = dunlin(&dir, "spot plan --history 30,30,28 --model bert").assert_exit(0);
    assert_contains(&plan.out, "9x3 -> ");
    assert_contains(&plan.out, "reason: ");
    let object = dunlin(&dir, "spot plan --history 30,30,28 --model bert --policy parcae --json")
        .assert_exit(0)
        .json();
    assert_eq!(
        (&object["machines"], object["forecast"].as_array().unwrap().len()),
        (&28.into(), 12),
        "{object}"
    );
    let mixed = "spot plan --history 30,30 --model gpt-1.5b --rules corrected --layout 3x7+1x9 --json";
    assert_eq!(dunlin(&dir, mixed).assert_exit(0).json()["from"], serde_json::json!([3, 7, 1, 9]));
    let no_machines = dunlin(&dir, "spot plan --history 1,0,0 --model bert").assert_exit(0);
    assert_contains(&no_machines.out, "no layout fits on 0 machines; waiting for at least 2");
}

#[test]
fn plan_honors_rules_and_notice() {
    let dir = TestDir::new();
    let plan = |flags: &str| {
        let command = format!("spot plan --history 30,28,26 --model gpt-1.5b --json {flags}");
        dunlin(&dir, &command).assert_exit(0).json()
    };
    let (published, corrected) = (plan(""), plan("--rules corrected"));
    assert_eq!((&published["rules"], &corrected["rules"]), (&"published".into(), &"corrected".into()));
    assert_ne!(published["why"], corrected["why"], "different costs must give different reasons");
    // With a notice, the last one or two values of the history are future intervals. The current layout is
    // therefore the one for the machine count that precedes them.
    for (notice, current_machines) in [("at-event", 28), ("120s", 30)] {
        let object = plan(&format!("--notice {notice}"));
        let from = object["from"].as_array().unwrap();
        let machines = from[0].as_u64().unwrap() * from[1].as_u64().unwrap();
        assert!(
            object["machines"] == 26 && machines <= current_machines && machines + 4 > current_machines,
            "{notice}: {object}"
        );
    }
}

#[test]
fn on_demand_machines_and_boot_time_affect_the_replay() {
    let dir = test_dir();
    let replay = |flags: &str| {
        let command =
            format!("spot replay p3.csv --model bert --minutes 60 --policies dunlin,ideal --json {flags}");
        dunlin(&dir, &command).assert_exit(0).json()
    };
    let rate = |object: &serde_json::Value| object["policies"][0]["samples_per_second"].as_f64().unwrap();
    let (baseline, on_demand, slow_boot) = (replay(""), replay("--on-demand 4"), replay("--boot 180"));
    assert!(
        rate(&on_demand) > rate(&baseline) && rate(&slow_boot) < rate(&baseline),
        "{baseline} {on_demand} {slow_boot}"
    );
    assert!(
        baseline["earned"].is_null(),
        "the ablation must be skipped when only two policies are requested"
    );
    let table =
        dunlin(&dir, "spot replay p3.csv --model bert --minutes 9 --on-demand 4 --boot 60").assert_exit(0);
    assert_contains(&table.out, " · 4 on demand · 60 s to boot · notice none");
    assert_contains(&table.out, "live migration closes ");
}

#[test]
fn intervals_without_machines_are_idle() {
    let dir = TestDir::new();
    let counts = |from: u32, to: u32, count: u32| {
        (from..to).map(|index| format!("{index},{count}\n")).collect::<String>()
    };
    dir.write("gone.csv", counts(0, 10, 20) + &counts(10, 70, 0) + &counts(70, 90, 20));
    dir.write("never.csv", counts(0, 9, 0));
    let object = dunlin(&dir, "spot replay gone.csv --model bert --json").assert_exit(0).json();
    for policy in object["policies"].as_array().unwrap() {
        assert!(policy["samples_per_second"].as_f64().unwrap() > 0.0, "{policy}");
    }
    let no_machines = dunlin(&dir, "spot replay never.csv --model bert --html page.html").assert_exit(0);
    assert!(
        no_machines.out.lines().any(|line| line.split_whitespace().take(2).eq(["ideal", "0"])),
        "{no_machines}"
    );
    assert!(!no_machines.out.contains("NaN") && !no_machines.out.contains("inf"), "{no_machines}");
}

#[test]
fn invalid_traces_are_rejected_in_one_line() {
    let dir = test_dir();
    dir.write("unsorted.csv", "5,add,a\n4,add,b\n")
        .write("twice.csv", "0,add,a\n1,add,a\n")
        .write("before.csv", "-5,add,a\n")
        .write("unknown.csv", "0,remove,a\n")
        .write("empty.csv", "")
        .write("many.csv", "0,20\n1,5000\n")
        .write("bytes", b"\xff\xfe\x00\x01{[,\n");
    let traces: [(&str, &[&str]); 7] = [
        ("unsorted.csv", &["unsorted.csv:2", "4 ms comes after 5 ms"]),
        ("twice.csv", &["twice.csv:2", "`a`", "already present"]),
        ("before.csv", &["before.csv:1", "`-5`"]),
        ("unknown.csv", &["unknown.csv:1", "`a`", "not present"]),
        ("empty.csv", &["empty.csv: no rows"]),
        ("many.csv", &["many.csv:2", "5000 machines", "capacity of 4096"]),
        ("bytes", &["bytes:1", "no rows"]),
    ];
    for (file, parts) in traces {
        dunlin(&dir, &format!("spot replay {file} --model bert")).assert_rejected(parts);
    }
}

#[test]
fn invalid_settings_are_rejected_in_one_line() {
    let dir = test_dir();
    let settings: [(&str, &[&str]); 16] = [
        ("spot plan --history 30 --model bert --layout 65535x65535+65535x65534", &["--layout", "3x7+1x9"]),
        ("spot plan --history 3 --model bert --rules odd", &["odd", "corrected"]),
        ("spot replay p3.csv --model bert --boot 90000", &["90000 seconds to boot", "86400"]),
        ("spot replay p3.csv --model bert --on-demand 9999", &["9999 machines on demand", "at most"]),
        ("spot replay . --model bert", &["directory"]),
        ("spot replay p3.csv", &["--model NAME", "--profile FILE"]),
        ("spot replay p3.csv --model bert --minutes 0", &["--minutes 0", "at least one"]),
        ("spot replay p3.csv --model bert --interval 0", &["'0' for --interval", "0.001"]),
        ("spot replay p3.csv --model bert --interval nan", &["'NaN' for --interval"]),
        (
            "spot replay p3.csv --model bert --policies ideal,magic",
            &["'magic' for --policies", "reactive-live"],
        ),
        ("spot replay p3.csv --model bert --notice soon", &["notice 'soon'", "at-event"]),
        ("spot replay p3.csv --model bert --rules odd", &["odd", "published"]),
        ("spot replay p3.csv --model bert --variant min99", &["'min99' for --variant", "at most 32"]),
        ("spot replay p3.csv --model bert --html .", &["--html ."]),
        ("spot plan --history 5000 --model bert", &["5000 machines", "4096"]),
        ("spot plan --history 3 --model bert --policy ideal", &["ideal", "dunlin"]),
    ];
    for (command, parts) in settings {
        dunlin(&dir, command).assert_rejected(parts);
    }
}

#[test]
fn invalid_profiles_are_rejected_in_one_line() {
    let dir = test_dir();
    let huge_costs = BERT.replace("\"process_ms\": 30", "\"process_ms\": 1e308");
    let not_a_number = BERT.replace("\"global_batch\": 1024", "\"global_batch\": NaN");
    let none_allowed = BERT.replace("\"stages\": [2, 3, 4, 5, 6, 7, 8, 10, 12, 14, 16]", "\"stages\": [77]");
    assert!(huge_costs != BERT && not_a_number != BERT && none_allowed != BERT);
    let row = |rate: &str| {
        format!("model,global_batch,micro_batch,dp,pp,iter_ms,samples_per_s\nm,8,1,1,2,1,{rate}\n")
    };
    dir.write("bytes", b"\xff\xfe\x00\x01{[,\n")
        .write("none.json", none_allowed)
        .write("costs.json", huge_costs)
        .write("nan.json", not_a_number)
        .write("negative.csv", row("-5"))
        .write("infinite.csv", row("inf"))
        .write("never.csv", row("0"))
        .write("half.json", &BERT[..300]);
    let profiles: [(&str, &[&str]); 9] = [
        ("none.json", &["no layout", "allowed"]),
        ("costs.json", &["costs", "1e15"]),
        ("nan.json", &["nan.json", "line 5"]),
        ("half.json", &["half.json", "EOF"]),
        ("bytes", &["bytes"]),
        ("negative.csv", &["1x2", "-5"]),
        ("infinite.csv", &["1x2", "inf"]),
        ("never.csv", &["no layout"]),
        (".", &["directory"]),
    ];
    for (file, parts) in profiles {
        dunlin(&dir, &format!("spot replay p3.csv --profile {file}")).assert_rejected(parts);
    }
}
