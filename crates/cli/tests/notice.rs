//! Notices that a machine will be taken away, as `dunlin doctor` plays them on loopback.

use crate::common::{Folder, dunlin};
use std::process::{Command, Stdio};

#[test]
fn the_doctor_hears_every_notice_in_time() {
    let folder = Folder::new();
    let sources = ["aws", "gcp", "azure", "kubernetes", "slurm"];
    let running = sources.map(|source| (source, folder.begin(&format!("doctor --notice {source}"))));
    for (source, program) in running {
        let ran = program.end().exits(0);
        assert!(ran.out.starts_with(&format!("{source} gives ")), "{ran}");
        assert!(ran.out.contains("The notice was detected after") && ran.err.is_empty(), "{ran}");
    }
}

#[test]
fn a_worker_that_would_not_leave_is_told() {
    // As a script has it that protects itself.
    let program = env!("CARGO_BIN_EXE_dunlin");
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("trap '' TERM; exec {program} doctor --notice gcp")]).stdin(Stdio::null());
    let ran = shell.output().unwrap();
    let said = String::from_utf8_lossy(&ran.stderr);
    assert!(ran.status.code() == Some(2) && said.contains("SIGTERM is ignored"), "{said}");
}

#[test]
fn who_gives_no_notices_is_refused() {
    let folder = Folder::new();
    let refused = |words: &str, told: &[&str]| {
        dunlin(&folder, &format!("doctor --notice {words}")).refused(told);
    };
    refused("asw", &["expected one of aws, gcp, azure, kubernetes, slurm", "did you mean aws?"]);
    refused("aws=ftp://127.0.0.1", &["aws=http://HOST:PORT"]);
    refused("slurm=http://127.0.0.1", &["slurm sends signals"]);
    // The doctor asks nobody, whatever the address.
    refused("aws=http://127.0.0.1:1", &["the notice is simulated locally"]);
}
