//! Tests of the dashboard server, and of the diagnosis of planted bottlenecks. The Python integration tests open the
//! page in a browser.

use crate::common::{RunningProcess, TestDir, assert_contains, dunlin};
use crate::show::embedded_view;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::TcpStream;

const TRAIN: &str = "train mf --train synth:mf?n=4000&users=200&items=50 --workers 4 --strategy bsp";
const TOKEN: &str = "0123456789abcdef";

/// Waits until `process` prints the URL of its dashboard, and returns the address.
fn address(process: &mut RunningProcess) -> String {
    process.wait_for("the URL", |process| {
        let output = process.stdout() + &process.stderr();
        Some(output.split_once("http://")?.1.split_once('/')?.0.to_string())
    })
}

fn request(address: &str, head: &str) -> String {
    let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), String::new());
    stream.write_all(format!("{head}\r\n\r\n").as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn get(address: &str, path: &str) -> String {
    let response = request(address, &format!("GET {path} HTTP/1.1\r\nHost: {address}"));
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    response.split_once("\r\n\r\n").unwrap().1.into()
}

/// Polls the dashboard until the view of its first run meets `condition`.
fn wait_for_view(server: &mut RunningProcess, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let address = address(server);
    let view = || serde_json::from_str::<Value>(&get(&address, "/api/runs")).unwrap()[0].take();
    server.wait_for(what, |_| Some(view()).filter(&condition))
}

#[test]
fn a_run_is_followed_from_before_its_start_and_through_truncation() {
    let dir = TestDir::new();
    let mut server = dir.start_line("ui run --port 0");
    wait_for_view(&mut server, "an empty view", |view| view["state"] == "starting");
    assert!(!dir.path("run").exists());
    let result = dunlin(&dir, &format!("{TRAIN} --epochs 6 --out run --json")).assert_exit(0).json();
    wait_for_view(&mut server, "the end", |view| view["state"] == "finished");
    let head = "GET /api/runs HTTP/1.1\r\nHost: localhost";
    let response = request(&address(&mut server), head);
    let version = response.lines().find_map(|line| line.strip_prefix("ETag: ")).unwrap();
    let conditional = format!("{head}\r\nIf-None-Match: {version}");
    assert_eq!(&request(&address(&mut server), &conditional)[9..12], "304");
    let metrics = get(&address(&mut server), "/metrics");
    let rmse = &result["metrics"]["train_rmse"];
    assert_contains(&metrics, &format!("dunlin_model_metric{{run=\"run\",name=\"train_rmse\"}} {rmse}\n"));
    assert_contains(&metrics, "dunlin_completed{run=\"run\",unit=\"epochs\"} 6\n");

    // Only a slow machine reports progress within these epochs.
    let is_progress = |line: &&str| line.starts_with(r#"{"event":"progress","#);
    let events: String =
        dir.text("run/events.jsonl").split_inclusive('\n').filter(|line| !is_progress(line)).collect();
    let truncated = &events[..events.find("\"epochs\":4,").unwrap()];
    dir.write("run/events.jsonl", truncated);
    let view = wait_for_view(&mut server, "a warning", |view| view["warnings"][0].is_string());
    assert_contains(&view["warnings"].to_string(), "events.jsonl: the last line is incomplete");
    assert_eq!((&view["state"], &view["progress"]["done"]), (&"unknown".into(), &3.0.into()));
    assert_eq!(dir.text("run/events.jsonl"), truncated);
    assert_eq!(&request(&address(&mut server), &conditional)[9..12], "200");
}

#[test]
fn only_read_requests_for_a_local_name_are_answered() {
    let dir = TestDir::new();
    let mut server = dir.start_line("ui run --port 0");
    let address = address(&mut server);
    assert!(address.starts_with("127.0.0.1:"), "{address}");
    let _silent_client = TcpStream::connect(&address).unwrap();
    for (head, status) in [
        ("GET / HTTP/1.1\r\nHost: localhost:9999", "200"),
        ("HEAD /metrics HTTP/1.1\r\nhost: [::1]:80", "200"),
        ("GET /api/runs HTTP/1.1\r\nHost: site.invalid", "403"),
        ("GET /api/runs HTTP/1.1\r\nHost: 127.0.0.1.site.invalid:80", "403"),
        ("GET /api/runs HTTP/1.0", "403"),
        ("GET /../run/events.jsonl HTTP/1.1\r\nHost: localhost", "404"),
        ("POST / HTTP/1.1\r\nHost: localhost", "405"),
        ("not HTTP", "400"),
    ] {
        assert_eq!(&request(&address, head)[9..12], status, "{head}");
    }
    let port = address.rsplit(':').next().unwrap();
    dunlin(&dir, &format!("ui run --port {port}")).assert_rejected(&["cannot listen on", "another port"]);
}

#[test]
fn other_addresses_need_a_token() {
    let dir = TestDir::new();
    dir.write("token", format!("{TOKEN}\n")).write("short", "secret").write("unsafe", format!("{TOKEN}#"));
    dunlin(&dir, "ui run --host 0.0.0.0").assert_rejected(&["needs --token-file"]);
    for file in ["short", "unsafe"] {
        dunlin(&dir, &format!("ui run --token-file {file}")).assert_rejected(&["at least 16"]);
    }
    dunlin(&dir, &format!("{TRAIN} --dashboard")).assert_rejected(&["add --out"]);
    let mut server = dir.start_line("ui run --port 0 --token-file token");
    let address = address(&mut server);
    for (head, status) in [
        ("GET / HTTP/1.1\r\nHost: localhost".to_string(), "401"),
        ("GET /api/runs?token=0123456789abcdeF HTTP/1.1".into(), "401"),
        (format!("GET /api/runs?token={TOKEN} HTTP/1.1\r\nHost: node07"), "200"),
        (format!("GET /metrics HTTP/1.1\r\nAuthorization: Bearer {TOKEN}"), "200"),
    ] {
        assert_eq!(&request(&address, &head)[9..12], status, "{head}");
    }
    assert!(!(server.stdout() + &server.stderr()).contains(TOKEN));
}

#[test]
fn train_serves_its_dashboard_and_names_a_killed_worker() {
    let dir = TestDir::new();
    let options = "--cluster processes --epochs 1000000 --slow random:1:10 --out run --dashboard=0";
    let mut run = dir.start_line(&format!("{TRAIN} {options}"));
    let view =
        wait_for_view(&mut run, "an estimate", |view| view["progress"]["remaining_seconds"].is_number());
    assert_eq!(view["state"], "running");
    run.kill_child(1, 3).unwrap();
    let view = wait_for_view(&mut run, "the failure", |view| view["failures"][0].is_object());
    let failure = &view["failures"][0];
    assert!(failure["worker"].as_str().is_some_and(|name| name.starts_with("worker ")), "{failure}");
    assert!(failure["paused_seconds"].as_f64().unwrap() > 0.0, "{failure}");
    run.signal(Signal::INT);
    run.wait().assert_exit(3);
}

#[test]
fn launchers_serve_the_dashboard_of_their_command() {
    let dir = TestDir::new();
    let train = "train mf --train synth:mf?n=4000&users=200&items=50 --epochs 1000000 --slow random:1:10";
    let program = env!("CARGO_BIN_EXE_dunlin");
    for (out, launcher) in [
        ("spot", "spot run -n 2 --dashboard spot --".to_string()),
        ("local", format!("run -n 1 --dashboard local -- {program}")),
    ] {
        let mut run = dir.start_line(&format!("{launcher} {train} --out {out}"));
        wait_for_view(&mut run, "an estimate", |view| view["progress"]["remaining_seconds"].is_number());
        run.signal(Signal::TERM);
        run.wait();
    }
    dir.write("train.py", "");
    dunlin(&dir, "run -n 2 --dashboard train.py -- true").assert_rejected(&["pass the run directory"]);
}

#[test]
fn timeline_follows_hosts_when_ranks_are_renumbered() {
    let dir = TestDir::new();
    dunlin(&dir, &format!("{TRAIN} --epochs 2 --out run")).assert_exit(0);
    let events: Vec<Value> = dir.text("run/events.jsonl").lines().map(|line| line.parse().unwrap()).collect();
    let find = |kind: &str| events.iter().filter(|event| event["event"] == kind).cloned().collect::<Vec<_>>();
    let (mut first, mut evaluations) = (find("started").remove(0), find("evaluated"));
    let mut second = first.clone();
    (first["hosts"], second["hosts"]) = (json!(["a", "b", "c", "d"]), json!(["a", "c", "d"]));
    (second["resumed_epochs"], second["unix_time"]) = (1.into(), 107.into());
    evaluations[1]["workers"].as_array_mut().unwrap().pop();
    let failed = json!({"event": "failed", "text": "rank 1 failed: killed", "unix_time": 100});
    dir.write(
        "run/events.jsonl",
        format!("{first}\n{}\n{failed}\n{second}\n{}\n", evaluations[0], evaluations[1]),
    );
    dunlin(&dir, "show run --html").assert_exit(0);
    let view = embedded_view(&dir.text("run/report.html"));
    let rows = view["timeline"]["rows"].as_array().unwrap().iter();
    let rows: Value = rows.map(|row| json!([row["name"], row["failures"][0].is_number()])).collect();
    let expected =
        [("a (worker 0)", false), ("c (worker 1)", false), ("d (worker 2)", false), ("b (earlier)", true)];
    assert_eq!(rows, json!(expected));
    let failure = &view["failures"][0];
    assert_eq!((&failure["worker"], &failure["paused_seconds"]), (&"b (worker 1)".into(), &7.0.into()));

    // Until the next evaluation, the diagnosis is that of the earlier ranks.
    evaluations[0]["seconds"] = 9.into();
    for (rank, times) in evaluations[0]["workers"].as_array_mut().unwrap().iter_mut().enumerate() {
        let busy = if rank == 1 { 9 } else { 3 };
        (times["compute_seconds"], times["blocked_seconds"]) = (busy.into(), (9 - busy).into());
    }
    dir.write("run/events.jsonl", format!("{first}\n{}\n{failed}\n{second}\n", evaluations[0]));
    assert_contains(&dunlin(&dir, "show run").out, "b (worker 1) is 3.0× slower");
}

/// The simulator makes the timings independent of this machine's load. `bench/dashboard.py` plants the same
/// bottlenecks in real processes.
#[test]
fn planted_bottlenecks_are_diagnosed() {
    let dir = TestDir::new();
    let diagnose = |name: &str, options: &str| {
        dunlin(&dir, &format!("{TRAIN} --epochs 10 --compute-ns 200000 {options} --out {name}"))
            .assert_exit(0);
        dunlin(&dir, &format!("show {name} --json")).assert_exit(0).json()["bottlenecks"].take()
    };
    let causes = |found: &Value| -> Vec<Value> {
        found.as_array().unwrap().iter().map(|found| found["cause"].clone()).collect()
    };
    assert_eq!(diagnose("healthy", "--cluster sim:4"), json!([]));
    let straggler = diagnose("straggler", "--cluster sim:4 --slow 2:3");
    assert_eq!(causes(&straggler), ["straggler"], "{straggler}");
    assert_contains(&dunlin(&dir, "show straggler").out, "worker 2 is 3.");
    diagnose("uneven", "--cluster sim:4 --lanes 5");
    assert_contains(&dunlin(&dir, "show uneven").out, "runs 2 lanes instead of 1");
    assert_eq!(causes(&diagnose("link", "--cluster sim:4 --net 1mbit,1ms")), ["communication"]);
}
