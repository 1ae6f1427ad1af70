//! Tests of preemption notices, which `dunlin doctor` simulates on loopback.

use crate::common::{TIMEOUTS_VARIABLE, TestDir, dunlin};
use std::process::{Command, Stdio};

#[test]
fn doctor_detects_every_notice_in_time() {
    let dir = TestDir::new();
    let sources = ["aws", "gcp", "azure", "kubernetes", "slurm"];
    let running = sources.map(|source| (source, dir.start_line(&format!("doctor --notice {source}"))));
    for (source, program) in running {
        let output = program.wait().assert_exit(0);
        assert!(output.out.starts_with(&format!("{source} gives ")), "{output}");
        assert!(output.out.contains("The notice was detected after") && output.err.is_empty(), "{output}");
    }
}

#[test]
fn doctor_reports_ignored_sigterm() {
    // Ignore SIGTERM, as a wrapper script might.
    let program = env!("CARGO_BIN_EXE_dunlin");
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("trap '' TERM; exec {program} doctor --notice gcp")]).stdin(Stdio::null());
    let output = shell.env(TIMEOUTS_VARIABLE, "simulated_shutdown=0.1").output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && stderr.contains("SIGTERM is ignored"), "{stderr}");
}

#[test]
fn invalid_notice_providers_are_rejected() {
    let dir = TestDir::new();
    let assert_rejected = |value: &str, parts: &[&str]| {
        dunlin(&dir, &format!("doctor --notice {value}")).assert_rejected(parts);
    };
    assert_rejected("asw", &["expected one of aws, gcp, azure, kubernetes, slurm", "did you mean aws?"]);
    assert_rejected("aws=ftp://127.0.0.1", &["aws=http://HOST:PORT"]);
    assert_rejected("slurm=http://127.0.0.1", &["slurm sends signals"]);
    // The doctor only simulates notices, so it rejects any service address.
    assert_rejected("aws=http://127.0.0.1:1", &["the notice is simulated locally"]);
}
