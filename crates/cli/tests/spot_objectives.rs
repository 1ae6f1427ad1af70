//! Tests of `dunlin spot replay` with changing prices, objectives, deadlines and multi-GPU machines.

use crate::common::{TestDir, assert_contains, dunlin};
use serde_json::Value;

const PRICE_SPIKE: &str = "seconds,dollars_per_hour\n0,0.918\n1200,4.59\n2400,0.918\n";

fn test_dir() -> TestDir {
    let dir = TestDir::new();
    dir.write("spike.csv", PRICE_SPIKE);
    dir
}

fn policy<'o>(object: &'o Value, name: &str) -> &'o Value {
    object["policies"].as_array().unwrap().iter().find(|policy| policy["policy"] == name).unwrap()
}

#[test]
fn prices_affect_only_the_cost() {
    let dir = test_dir();
    dir.write("same.csv", "seconds,zone,dollars_per_hour\n0,z,0.918\n");
    let replay = |extra_flags: &str| {
        let command = format!(
            "spot replay sample:p3 --model bert --minutes 60 --policies reactive,ideal --json {extra_flags}"
        );
        dunlin(&dir, &command).assert_exit(0).json()
    };
    let (default_price, constant_price, spike) =
        (replay(""), replay("--prices same.csv"), replay("--prices spike.csv"));
    for name in ["reactive", "ideal"] {
        let value = |object: &Value, key: &str| policy(object, name)[key].as_f64().unwrap();
        for object in [&constant_price, &spike] {
            assert_eq!(value(object, "samples_per_second"), value(&default_price, "samples_per_second"));
        }
        assert!((value(&constant_price, "dollars") / value(&default_price, "dollars") - 1.0).abs() < 1e-12);
        // 20 of 60 minutes cost five times as much.
        let factor = value(&spike, "dollars") / value(&default_price, "dollars");
        assert!((2.0..2.7).contains(&factor), "{factor}");
    }
    let table =
        dunlin(&dir, "spot replay sample:p3 --model bert --minutes 60 --prices spike.csv").assert_exit(0);
    assert_contains(&table.out, " · prices spike.csv · notice none");
    assert_contains(&table.out, "$ from spike.csv, 3.060 on demand");
}

#[test]
fn machines_are_billed_by_zone() {
    let dir = test_dir();
    dir.write("zones.csv", "0,add,x,a\n0,add,y,b\n0,add,z,b\n3599999,remove,z\n")
        .write("two.csv", "seconds,zone,dollars_per_hour\n1800,b,4\n0,b,2\n0,a,1\n");
    let command = "spot replay zones.csv --model bert --policies ideal --prices two.csv --json";
    let output = dunlin(&dir, command).assert_exit(0);
    assert_contains(&output.err, "the prices go back in time at 1 row; sorted");
    let dollars = policy(&output.json(), "ideal")["dollars"].as_f64().unwrap();
    // One machine-hour in zone a, plus two machines in zone b for half an hour each at $2 and $4, minus one
    // machine's last minute.
    assert!((dollars - (1.0 + 2.0 * (1.0 + 2.0) - 4.0 / 60.0)).abs() < 1e-9, "{dollars}");
}

#[test]
fn cost_and_deadline_objectives_add_columns() {
    let dir = test_dir();
    let replay = |extra_flags: &str| {
        dunlin(
            &dir,
            &format!("spot replay sample:p3 --model bert --minutes 60 --policies dunlin,ideal {extra_flags}"),
        )
        .assert_exit(0)
    };
    let cost_per_million = |extra_flags: &str| {
        policy(&replay(&format!("--json {extra_flags}")).json(), "dunlin")["dollars_per_million_samples"]
            .as_f64()
            .unwrap()
    };
    assert!(cost_per_million("--objective dollars") < cost_per_million("--objective dollars:20"));
    assert!(
        cost_per_million("--objective dollars:20 --prices spike.csv")
            < cost_per_million("--prices spike.csv")
    );
    let table = replay("--objective dollars").out;
    for part in [" · dollars · notice none", "released         $", "releases unused machines"] {
        assert_contains(&table, part);
    }
    let table = replay("--objective deadline:1e6@0.9 --draws 3").out;
    for part in [
        "done h  $ so far    chance",
        "time to train 1000000 samples, if within 0.9 h",
        "of 3 resampled traces",
    ] {
        assert_contains(&table, part);
    }
    let object = replay("--objective deadline:1e6@0.9 --draws 3 --json").json();
    for name in ["dunlin", "ideal"] {
        let found = policy(&object, name);
        assert!(found["finish"]["seconds"].as_f64().unwrap() <= 3240.0, "{found}");
        assert!((0.0..=1.0).contains(&found["chance_drawn"].as_f64().unwrap()), "{found}");
    }
    let dollars = |name: &str| policy(&object, name)["finish"]["dollars"].as_f64().unwrap();
    assert!(dollars("dunlin") < dollars("ideal"), "{object}");
    assert!(policy(&object, "dunlin")["finish"]["chance"].as_f64().unwrap() > 0.5, "{object}");
}

#[test]
fn every_policy_supports_multi_gpu_machines() {
    let dir = test_dir();
    let counts: String =
        (0..60).map(|minute| format!("{minute},{}\n", 8 - u32::from(minute % 20 > 12))).collect();
    dir.write("eight.csv", counts);
    for model in ["bert", "gpt-1.5b"] {
        let object = dunlin(&dir, &format!("spot replay eight.csv --model {model} --gpus 4 --json"))
            .assert_exit(0)
            .json();
        assert_eq!(object["gpus"], 4);
        for policy in object["policies"].as_array().unwrap() {
            assert!(policy["samples_per_second"].as_f64().unwrap() > 0.0, "{model}: {policy}");
        }
    }
    let replay_output = |extra_flags: &str| {
        dunlin(&dir, &format!("spot replay eight.csv --model bert {extra_flags}")).assert_exit(0).out
    };
    assert_eq!(replay_output(""), replay_output("--gpus 1 --objective samples"));
    let plan = dunlin(&dir, "spot plan --history 8,8,7 --model gpt-1.5b --gpus 4").assert_exit(0);
    assert_contains(&plan.out, "7 machines of 4 GPUs: 4x8 on GPUs");
}

#[test]
fn invalid_input_is_rejected_in_one_line() {
    let dir = test_dir();
    dir.write("bare.csv", "0,0.9\n")
        .write("minus.csv", "seconds,dollars_per_hour\n0,1\n60,-2\n")
        .write("bytes.csv", b"seconds,dollars_per_hour\n0,\0\xff\n")
        .write("empty.csv", "")
        .write("two.csv", "seconds,zone,dollars_per_hour\n0,a,1\n0,b,2\n")
        .write("events.csv", "0,add,x,c\n0,add,y,a\n60000,remove,x\n");
    let prices: [(&str, &str, &[&str]); 8] = [
        ("sample:p3", "no.csv", &["no.csv: no such file"]),
        ("sample:p3", ".", &["directory"]),
        ("sample:p3", "bare.csv", &["bare.csv:1: `0,0.9`", "dollars_per_hour"]),
        ("sample:p3", "minus.csv", &["minus.csv:3: dollars_per_hour `-2`", "from 0"]),
        ("sample:p3", "bytes.csv", &["bytes.csv", "not a text file"]),
        ("sample:p3", "empty.csv", &["empty.csv: no rows", "seconds (or date),zone"]),
        ("sample:p3", "two.csv", &["zones a, b", "the trace has no zones"]),
        ("events.csv", "two.csv", &["zone c of the trace has no price", "a, b"]),
    ];
    for (trace, file, parts) in prices {
        dunlin(&dir, &format!("spot replay {trace} --model bert --prices {file}")).assert_rejected(parts);
    }
    let settings: [(&str, &[&str]); 8] = [
        ("--objective fast", &["objective fast", "samples, dollars"]),
        ("--objective dollars:-1", &["objective dollars:-1", "positive numbers"]),
        ("--objective deadline:1e6", &["objective deadline:1e6", "deadline:SAMPLES@HOURS"]),
        ("--objective deadline:1e6@2", &["the deadline is at 2 h", "the trace has 1.00 h"]),
        ("--draws 5", &["'5' for --draws", "--objective deadline"]),
        ("--objective deadline:1e6@1 --draws 10001", &["'10001' for --draws", "at most 10000"]),
        ("--gpus 0", &["0 GPUs per machine", "1 to 64"]),
        ("--gpus 65", &["65 GPUs per machine", "1 to 64"]),
    ];
    for (extra_flags, parts) in settings {
        dunlin(&dir, &format!("spot replay sample:p3 --model bert --minutes 60 {extra_flags}"))
            .assert_rejected(parts);
    }
}
