//! Tests of `dunlin audit` and `dunlin show` on runs whose machines joined and left.

use crate::common::{TestDir, assert_contains, dunlin};
use crate::show::embedded_view;
use dunlin_pipeline::ledger::{self, Event, Ledger};
use dunlin_pipeline::sampler;
use serde_json::Value;

const SAMPLES: u32 = 100;
const BATCH: u32 = 16;
/// The number of steps per epoch. The last step has 4 samples.
const STEPS_PER_EPOCH: u64 = 7;
const PROFILE: &str = r#"{"name": "mine", "global_batch": 16, "micro_batch": 1, "layers": [{"count": 4, "parameters": 1000}],
    "dollars_per_hour": {"spot": 1.0, "on_demand": 3.0}, "throughput": [[1, 1, 1.0], [2, 1, 2.0], [3, 1, 3.0]]}"#;

fn started_event(step: u64) -> Event {
    let seed = Some(7);
    Event::Begun {
        version: "1".into(),
        samples: SAMPLES,
        batch: BATCH,
        lanes: 4,
        steps: 20,
        seed,
        layers: 4,
        step,
        run: 0,
    }
}

fn joined_event(worker: u64, host: &str, on_demand: bool) -> Event {
    Event::Came { worker, host: host.into(), zone: Some("east".into()), stays: on_demand }
}

fn layout(step: u64, workers: &[u64], [repeated_seconds, paused_seconds]: [f64; 2], why: &str) -> Event {
    Event::Layout {
        view: 1,
        step,
        pipelines: workers.len() as u32,
        stages: 1,
        workers: workers.to_vec(),
        why: why.into(),
        kept_lanes: 0,
        kept_seconds: 0.0,
        repeated_seconds,
        paused_seconds,
        moved_bytes: 1 << 20,
    }
}

fn step(step: u64) -> Event {
    let epoch_order = sampler::epoch(Some(7), step / STEPS_PER_EPOCH, SAMPLES);
    let samples = epoch_order.chunks(BATCH as usize).nth((step % STEPS_PER_EPOCH) as usize).unwrap();
    let digest = format!("{:016x}", sampler::digest(samples));
    Event::Step { step, samples: samples.len() as u32, digest, loss: 1.0 / (step + 1) as f64, seconds: 10.0 }
}

/// Writes a ledger to `run`. Each event is paired with the seconds since the previous one.
fn write_ledger(dir: &TestDir, events: Vec<(f64, Event)>) {
    let run = dir.path("run");
    let mut ledger = Ledger::open(&run).unwrap();
    let delays: Vec<f64> = events.iter().map(|event| event.0).collect();
    events.into_iter().for_each(|event| ledger.write(event.1).unwrap());
    let (mut timestamp, mut text) = (1.8e9, String::new());
    for (mut line, seconds) in ledger::read(&run).unwrap().unwrap().lines.into_iter().zip(delays) {
        timestamp += seconds;
        line.at = timestamp;
        text += &(serde_json::to_string(&line).unwrap() + "\n");
    }
    std::fs::write(run.join(ledger::FILE), text).unwrap();
}

/// Returns the events of a run on three machines. The second fails in step 10, which is then repeated.
fn run_with_a_failure(host: &str, why: &str) -> Vec<(f64, Event)> {
    let mut events = vec![
        (0.0, started_event(0)),
        (0.0, joined_event(1, "home", true)),
        (0.0, joined_event(2, host, false)),
        (0.0, joined_event(3, "gull", false)),
        (20.0, layout(0, &[1, 2], [0.0, 20.0], "two are the quickest")),
    ];
    events.extend((0..10).map(|number| (10.0, step(number))));
    events.push((4.0, Event::Noticed { worker: 2, within: Some(30.0) }));
    events.push((1.0, Event::Gone { worker: 2, handed_over: false, why: why.into() }));
    events.push((5.0, layout(10, &[1, 3], [5.0, 5.0], why)));
    events.push((0.0, Event::Seen { before: 3, added: 0, removed: 1 }));
    let (from, to) = ("2x1".to_string(), "2x1".to_string());
    events.push((0.0, Event::Decided { machines: 2, from, to, why: "nothing is quicker".into() }));
    events.extend((10..20).map(|number| (10.0, step(number))));
    events.push((0.0, Event::Ended { step: 20, reason: "steps".into() }));
    events
}

fn parse_json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[test]
fn audit_verifies_samples_and_reports_time_and_cost() {
    let dir = TestDir::new();
    write_ledger(&dir, run_with_a_failure("heron", "preempted"));
    let without_profile = dunlin(&dir, "audit run").assert_exit(0);
    assert_contains(
        &without_profile.out,
        "every sample exactly once in 2 complete epochs; 96 samples of the next, none twice",
    );
    assert_contains(&without_profile.out, "run/profile.json not found: other policies cannot be compared");
    assert!(!without_profile.out.contains('$'), "{without_profile}");

    dir.write("run/profile.json", PROFILE);
    let report = dunlin(&dir, "audit run").assert_exit(0);
    for part in [
        "state                        finished: all steps completed",
        "steps                        20 of 20, 2.9 epochs",
        "0 active; 3 machines joined, 1 left (1 after a preemption notice)",
        "1 decision, 0 of which changed the layout",
        "machine-seconds ",
        "this run                                  296 ",
        "on-demand machines (on-demand) ",
        "checkpoints only (reactive) ",
        "no forecast (persistence) ",
        "free layout changes (ideal) ",
    ] {
        assert_contains(&report.out, part);
    }
    let json = parse_json(&dunlin(&dir, "audit run --json").assert_exit(0).out);
    // Machines 1 and 3 were present for all 230 s, and machine 2 for 125 s.
    let seconds = &json["machine_seconds"];
    let assert_seconds = |name: &str, expected: f64| {
        let found = seconds[name].as_f64().unwrap();
        assert!((found - expected).abs() < 1e-3, "{name}: found {found}, expected {expected}");
    };
    assert_seconds("useful", 400.0);
    assert_seconds("repeated", 10.0);
    assert_seconds("migrating", 50.0);
    assert_seconds("waiting", 125.0);
    assert_eq!((&json["proof"]["result"], &json["proof"]["epochs"]), (&"holds".into(), &2.into()), "{json}");
    assert_eq!(json["decisions"][0]["why"], "nothing is quicker", "{json}");
    let dollars = |json: &Value, name: &str| json["dollars"][name].as_f64().unwrap() * 3600.0;
    assert!((dollars(&json, "spot") - 355.0).abs() < 0.01, "{json}");
    assert!((dollars(&json, "on_demand") - 690.0).abs() < 0.01, "{json}");

    dir.write("prices.csv", "seconds,zone,dollars_per_hour\n0,east,2\n0,west,9\n");
    let json = parse_json(&dunlin(&dir, "audit run --prices prices.csv --json").assert_exit(0).out);
    assert!((dollars(&json, "spot") - 710.0).abs() < 0.01, "{json}");
    dir.write("prices.csv", "seconds,zone,dollars_per_hour\n0,north,2\n0,west,9\n");
    assert_contains(
        &dunlin(&dir, "audit run --prices prices.csv").assert_exit(2).err,
        "in zone east, which has no price",
    );
}

#[test]
fn tampered_ledger_fails_verification() {
    let dir = TestDir::new();
    write_ledger(&dir, run_with_a_failure("heron", "preempted"));
    let original = dir.text("run/ledger.jsonl");
    let lines: Vec<&str> = original.lines().collect();
    let is_step = |line: &str, number: u64| line.contains(&format!("\"event\":\"step\",\"step\":{number},"));
    let digest = |number| {
        let line = lines.iter().find(|line| is_step(line, number)).unwrap();
        parse_json(line)["digest"].as_str().unwrap().to_string()
    };
    // Replace the samples of step 5 with those of step 3.
    dir.write("run/ledger.jsonl", original.replace(&digest(5), &digest(3)));
    let tampered = dunlin(&dir, "audit run").assert_exit(1);
    assert_contains(
        &tampered.err,
        "dunlin: run: the ledger does not prove that every sample was trained on once: step 5: found \
         different samples",
    );
    assert_contains(&tampered.out, "proof                        verification failed at step 5: ");
    assert_contains(&tampered.out, "machine-seconds ");
    // Omit a step.
    let remaining_lines: Vec<&str> = lines.iter().copied().filter(|line| !is_step(line, 12)).collect();
    dir.write("run/ledger.jsonl", remaining_lines.join("\n"));
    assert_contains(&dunlin(&dir, "audit run").assert_exit(1).err, "step 12: found step 13 instead");
    assert_eq!(parse_json(&dunlin(&dir, "audit run --json").assert_exit(1).out)["proof"]["step"], 12);
}

#[test]
fn unfinished_run_is_audited_up_to_its_last_step() {
    let dir = TestDir::new();
    let mut events = run_with_a_failure("heron", "preempted");
    events.truncate(14);
    write_ledger(&dir, events);
    let text = dir.text("run/ledger.jsonl");
    dir.write("run/ledger.jsonl", &text[..text.len() - 30]);
    let report = dunlin(&dir, "audit run").assert_exit(0);
    assert_contains(
        &report.out,
        "every sample exactly once in 1 complete epoch; 16 samples of the next, none twice",
    );
    assert_contains(&report.out, "ledger.jsonl: skipped 1 line, starting at line 14");
    let shown = dunlin(&dir, "show run").assert_exit(0);
    for part in [
        "state                        no end recorded: still running or killed; the last entry is ",
        "steps                        8 of 20, 1.1 epochs",
        "warning                      ledger.jsonl: skipped 1 line, starting at line 14",
        "     2                       heron, east: training\n",
        "     3                       gull, east: waiting\n",
        "   0:00:20                   layout 2x1 from step 0: two are the quickest",
    ] {
        assert_contains(&shown.out, part);
    }
}

#[test]
fn missing_or_invalid_ledger_is_rejected() {
    let dir = TestDir::new();
    let missing = dunlin(&dir, "audit .").assert_exit(2);
    assert_contains(&missing.err, "dunlin: .: no ledger.jsonl found; only `dunlin spot run` writes one");
    assert_contains(&dunlin(&dir, "audit absent").assert_exit(2).err, "absent: no ledger.jsonl found");
    dir.write("ledger.jsonl", "{\"at\":1.0,\"event\":\"of another time\"}\n");
    assert_contains(
        &dunlin(&dir, "audit .").assert_exit(2).err,
        "none of its lines (1) is a valid ledger entry for this version",
    );
    dir.write("ledger.jsonl", "");
    assert_contains(
        &dunlin(&dir, "audit .").assert_exit(0).out,
        "nothing to verify: the ledger has no steps",
    );
}

#[test]
fn html_report_shows_every_machine_and_escapes_user_text() {
    let dir = TestDir::new();
    let markup = "</title><script>alert(1)</script>";
    write_ledger(&dir, run_with_a_failure(markup, markup));
    let shown = dunlin(&dir, "show run --html").assert_exit(0);
    assert_eq!(shown.out.lines().last(), Some("wrote run/report.html"), "{shown}");
    let page = dir.text("run/report.html");
    let view = embedded_view(&page);
    assert_eq!(view["timeline"]["rows"][2]["name"], "gull (machine 3)");
    assert_eq!(view["timeline"]["rows"][1]["notice"], 124.0);
    let failure = &view["failures"][0];
    assert_eq!((&failure["seconds"], &failure["cause"]), (&125.0.into(), &markup.into()), "{failure}");
    assert!(failure["repeated_seconds"].as_f64().unwrap() > 0.0, "{failure}");
    assert_eq!(view["quality"]["headline"], "loss 0.05000");
    assert_contains(&view["events"].to_string(), "the planner keeps 2x1: nothing is quicker");
    assert!(!page.contains("<script>alert"), "{page}");
    assert_eq!(page.matches("</script").count(), 2);
    let json = parse_json(&dunlin(&dir, "show run --json").assert_exit(0).out);
    assert_eq!((&json["ended"], &json["machines"][1]["host"]), (&"steps".into(), &markup.into()), "{json}");
}

#[test]
fn show_includes_the_ledger_of_a_builtin_model() {
    let dir = TestDir::new();
    dunlin(&dir, "train softmax --train sample:digits --epochs 2 --quiet --out run").assert_exit(0);
    let before = dunlin(&dir, "show run --html").assert_exit(0);
    assert!(!dir.text("run/report.html").contains("Machines available"));
    write_ledger(
        &dir,
        vec![
            (0.0, joined_event(1, "heron", false)),
            (9.0, Event::Gone { worker: 1, handed_over: true, why: "preempted".into() }),
            (1.0, Event::Remark { text: "continued with the surviving workers".into() }),
        ],
    );
    let shown = dunlin(&dir, "show run --html").assert_exit(0);
    assert!(
        shown.out.starts_with(before.out.trim_end_matches("wrote run/report.html\n").trim_end()),
        "{shown}"
    );
    assert_contains(&shown.out, "machine 1 (heron) left: preempted; it had been drained");
    let page = dir.text("run/report.html");
    ["Machines available", "continued with the surviving workers", "\"name\":\"train_objective\""]
        .iter()
        .for_each(|part| assert_contains(&page, part));
    let json = parse_json(&dunlin(&dir, "show run --json").assert_exit(0).out);
    assert_eq!((&json["state"], &json["ledger"]["machines"][0]["host"]), (&"ended".into(), &"heron".into()));
    assert_contains(&dunlin(&dir, "audit run").assert_exit(0).out, "nothing to verify");
}
