//! Tests of `dunlin show` on finished, running, truncated and missing runs.

use crate::common::{TestDir, assert_contains, dunlin};
use rustix::process::Signal;
use serde_json::Value;

const TRAIN: &str = "train softmax --train sample:digits --test sample:digits-test --workers 2 --strategy bsp --epochs 3 --quiet";

fn trained() -> TestDir {
    let dir = TestDir::new();
    dunlin(&dir, &format!("{TRAIN} --out run --checkpoint-epochs 2")).assert_exit(0);
    dir
}

/// Returns the view of the run that an HTML report embeds.
pub(crate) fn embedded_view(page: &str) -> Value {
    let data = page.split_once("id=\"data\">").and_then(|(_, rest)| rest.split_once("</script>")).unwrap().0;
    serde_json::from_str::<Value>(data).unwrap()[0].take()
}

#[test]
fn a_run_is_shown_as_a_table_and_as_json() {
    let dir = trained();
    let shown = dunlin(&dir, "show run").assert_exit(0);
    for part in [
        "model                        softmax (",
        "data                         sample:digits, tested on sample:digits-test; 1438 samples",
        "cluster                      threads, 2 workers",
        "lanes                        2, 1 clock per epoch",
        "strategy                     bsp",
        "state                        ended by --epochs 3, not converged",
        "epochs                       3\n",
        "evaluation seconds           ",
        "train_objective  ",
        "test_accuracy  ",
        "checkpoint                   epochs-000002, epoch 2, written in ",
        "worker   # compute",
        "staleness of weights         mean 0.000, variance 0.000 clocks",
    ] {
        assert_contains(&shown.out, part);
    }
    let json = dunlin(&dir, "show run --json").assert_exit(0).out;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&json["state"], &json["reason"]), (&"ended".into(), &"epochs_used_up".into()), "{json}");
    assert_eq!(
        (json["evaluations"].as_array().map(Vec::len), json["workers"].as_array().map(Vec::len)),
        (Some(3), Some(2))
    );
    assert_eq!(json["metrics"], json["evaluations"][2]["metrics"], "{json}");
    assert_eq!(
        (&json["staleness"]["weights"]["mean"], &json["damaged_lines"]),
        (&0.0.into(), &serde_json::json!([]))
    );
    assert!(json["evaluation_seconds"].as_f64().unwrap() > 0.0, "{json}");
}

#[test]
fn running_and_killed_runs_are_distinguished() {
    let dir = TestDir::new();
    let mut running = dir.start_line(
        "train mf --train synth:mf?n=3000&users=200&items=50 --epochs 1000000 --slow random:1:20 --out run",
    );
    running.wait_for_stderr("epoch    2 ");
    assert_contains(&dir.run_line("show run").assert_exit(0).out, "state                        running");
    running.signal(Signal::KILL);
    running.wait();
    assert_contains(
        &dir.run_line("show run").assert_exit(0).out,
        "state                        no end recorded",
    );
}

#[test]
fn truncated_event_log_is_shown_with_warnings() {
    let dir = trained();
    let events = dir.text("run/events.jsonl");
    let mut lines: Vec<&str> = events.lines().filter(|line| !line.contains("\"ended\"")).collect();
    lines.insert(1, "no event, but \u{1b}[31m a line");
    let last = lines.pop().unwrap();
    let truncated = format!("{}\n{}", lines.join("\n"), &last[..last.len() / 2]);
    std::fs::write(dir.path("run/events.jsonl"), truncated).unwrap();
    let shown = dunlin(&dir, "show run --html").assert_exit(0);
    assert_contains(&shown.out, "state                        no end recorded: still running or killed");
    assert_contains(&shown.out, "skipped 1 invalid line, starting at line 2");
    assert_contains(&shown.out, "the last line is incomplete");
    assert_eq!(shown.out.lines().last(), Some("wrote run/report.html"), "{shown}");
    assert_contains(&dir.text("run/report.html"), "the last line is incomplete");
    let json = dunlin(&dir, "show run --json").assert_exit(0).out;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&json["state"], &json["torn_last_line"]), (&"open".into(), &true.into()), "{json}");
    assert_eq!(json["damaged_lines"], serde_json::json!([2]), "{json}");
}

#[test]
fn failed_run_shows_its_error() {
    let dir = TestDir::new();
    let arguments = "train mf --train synth:mf?users=50&items=40&n=2000&seed=1 --set rate=1 --set schedule=constant \
                     --set regularisation=0 --set scale=5 --epochs 9 --quiet --out run";
    dunlin(&dir, arguments).assert_exit(5);
    let shown = dunlin(&dir, "show run").assert_exit(0);
    assert_contains(&shown.out, "state                        failed: mf");
    assert_contains(&shown.out, "lower rate");
}

#[test]
fn directory_without_a_run_is_rejected() {
    let dir = TestDir::new();
    let output = dunlin(&dir, "show .").assert_exit(2);
    assert_eq!(
        (output.out.as_str(), output.err.as_str()),
        (
            "",
            "dunlin: . is not a run directory: it has no events.jsonl; create one with `dunlin train --out`\n"
        )
    );
    std::fs::write(dir.path("events.jsonl"), "hello\n\n{}\n").unwrap();
    assert_contains(&dunlin(&dir, "show .").assert_exit(2).err, "none of its 3 lines is a valid event");
    assert_contains(&dunlin(&dir, "show absent").assert_exit(2).err, "absent is not a run directory");
}

#[test]
fn html_report_has_every_curve_and_is_self_contained() {
    let dir = trained();
    dunlin(&dir, "show run --html page.html").assert_exit(0);
    let page = dir.text("page.html");
    let view = embedded_view(&page);
    let json = dunlin(&dir, "show run --json").assert_exit(0).json();
    for (name, value) in json["metrics"].as_object().unwrap() {
        let curve = view["curves"].as_array().unwrap().iter().find(|curve| curve["name"] == **name).unwrap();
        let drawn = curve["points"][2][2].as_f64().unwrap();
        assert!(
            (drawn - value.as_f64().unwrap()).abs() <= 1e-6 * drawn.abs(),
            "{name}: {drawn} is not {value}"
        );
    }
    assert_contains(&view["quality"].to_string(), "(always predicts the most frequent class, ");
    assert_contains(&view["model_tables"].to_string(), "balanced_accuracy");
    assert_contains(&dunlin(&dir, "show run").out, "the baseline always predicts the most frequent class");
    assert_eq!(view["timeline"]["rows"][1]["name"], "worker 1");
    assert_contains(&view["charts"].to_string(), "Staleness of weights: mean 0.000");
    let page = page.replace("/*! https://github.com/leeoniya/uPlot", "");
    for external in ["http://", "https://", "//cdn", "src=", "connect-src", "href=", "@import", "url("] {
        assert!(!page.contains(external), "the page refers to an external resource: {external}");
    }
    assert_contains(&page, "default-src 'none'");
}

#[test]
fn html_report_escapes_markup() {
    let dir = trained();
    let markup = "<script>alert('digits')</script>";
    let events = dir
        .text("run/events.jsonl")
        .replace("\"train\":\"sample:digits\"", &format!("\"train\":\"{markup}\""));
    let events = events.replace("test_log_loss", "</script><img>");
    std::fs::create_dir(dir.path("<script>alert(1)<")).unwrap();
    std::fs::write(dir.path("<script>alert(1)</events.jsonl"), events).unwrap();
    dunlin(&dir, "show <script>alert(1)< --html page.html").assert_exit(0);
    let page = dir.text("page.html");
    assert!(!page.contains("<script>alert") && !page.contains("<img"), "{page}");
    assert_contains(&page, "&lt;script&gt;alert(1)&lt;</title>");
    assert_eq!(embedded_view(&page)["settings"]["train"], markup);
    assert_eq!(page.matches("</script").count(), 2);
}
