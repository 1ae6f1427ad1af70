//! Tests of faults: killed or frozen ranks, interrupts, full disks and divergence.
//!
//! When recovery is disabled (`--elastic off`) or impossible, the run must exit with the right code and a
//! last line that names the cause, and earlier checkpoints must stay valid.

use crate::common::retry::{ended_before_first_clock, missed_if, retry_if_missed};
use crate::common::{ProcessOutput, RunningProcess, TestDir, addresses, assert_exited};
use dunlin::comm::time::sleep;
use rustix::process::{Pid, Signal, kill_process};
use std::fmt::Write as _;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Starts a three-worker run that does not finish by itself.
fn start_endless(dir: &TestDir, cluster: &str, extra_flags: &str) -> RunningProcess {
    dir.start_line(&endless_command(cluster, extra_flags))
}

fn endless_command(cluster: &str, extra_flags: &str) -> String {
    let run =
        "train mf --train synth:mf?n=3000&users=200&items=50 --workers 3 --set rate=0.001 --epochs 1000000";
    let eval_flag = if extra_flags.contains("--eval-every") { "" } else { "--eval-every 1" };
    let elastic_flag = if cluster == "processes" { "--elastic off" } else { "" };
    let clocks_flag = if extra_flags.contains("rotation") { "" } else { "--clocks-per-epoch 2" };
    format!(
        "{run} {eval_flag} {clocks_flag} --slow random:1:20 --cluster {cluster} {elastic_flag} {extra_flags}"
    )
}

/// Starts an endless run, calls `inject` with its children (ranks 1 and 2) once it is training, and waits for
/// all processes to exit.
fn inject_fault(extra_flags: &str, inject: impl FnOnce(&mut RunningProcess, &[Pid])) -> ProcessOutput {
    let dir = TestDir::new();
    let mut running = start_endless(&dir, "processes", extra_flags);
    running.wait_for_stderr("epoch    3 ");
    let children = running.wait_for_children(2);
    inject(&mut running, &children);
    let output = running.wait();
    assert_exited(&children);
    output
}

/// Waits until the run logs an epoch after 1.5 seconds of training. By then every rank has reported its
/// status in a heartbeat, which is sent twice per second.
fn wait_for_heartbeats(running: &mut RunningProcess) {
    running.wait_for("1.5 seconds of training", |running| {
        let seconds =
            |line: &str| line.strip_prefix("epoch ")?.split_whitespace().nth(1)?.parse::<f64>().ok();
        running.stderr().lines().filter_map(seconds).find(|seconds| *seconds >= 1.5)
    });
}

#[test]
fn a_killed_rank_is_named() {
    for (rank, strategy) in [(1, "bsp"), (2, "ssp:2"), (1, "essp:1"), (2, "allreduce")] {
        let output = inject_fault(&format!("--strategy {strategy}"), |running, children| {
            wait_for_heartbeats(running);
            kill_process(children[rank - 1], Signal::KILL).unwrap();
        });
        let failure = format!("rank {rank} failed: its connection closed");
        let output = output.assert_exit(4).assert_error(&[&failure, "last status: lane"]);
        assert!(!output.err.contains("aborted") && output.out.is_empty(), "{output}");
        assert_eq!(output.err.matches(" failed: ").count(), 1, "the failure must be logged once: {output}");
    }
}

#[test]
fn a_rank_killed_under_rotation_is_named_with_its_row_block() {
    let output = inject_fault("--strategy rotation --lanes 6", |running, children| {
        wait_for_heartbeats(running);
        kill_process(children[0], Signal::KILL).unwrap();
    });
    let output = output.assert_exit(4).assert_error(&[
        "rank 1 failed: its connection closed",
        "last status: lane",
        " with row block ",
    ]);
    assert_eq!(output.err.matches(" failed: ").count(), 1, "the failure must be logged once: {output}");
    assert!(output.err.contains("rotation, 12 row blocks rotated once per epoch"), "{output}");
}

#[test]
fn rank_killed_during_startup_is_named() {
    for milliseconds in [0, 3, 10, 30, 100] {
        let dir = TestDir::new();
        let mut running = start_endless(&dir, "processes", "--quiet");
        let children = running.wait_for_children(2);
        sleep(Duration::from_millis(milliseconds)); // varies the moment of the fault
        kill_process(children[0], Signal::KILL).unwrap();
        running.wait().assert_exit(4).assert_error(&["rank 1 failed"]);
        assert_exited(&children);
    }
}

#[test]
fn launcher_killed_during_startup_leaves_no_orphans() {
    for milliseconds in [0, 3, 10, 30] {
        let dir = TestDir::new();
        let mut running = start_endless(&dir, "processes", "--quiet");
        let children = running.wait_for_children(2);
        sleep(Duration::from_millis(milliseconds)); // varies the moment of the fault
        running.signal(Signal::KILL);
        assert_eq!(running.wait().code, None);
        assert_exited(&children);
    }
}

#[test]
fn a_stopped_rank_is_named() {
    let output =
        inject_fault("--strategy ssp:3", |_, children| kill_process(children[1], Signal::STOP).unwrap());
    output.assert_exit(4).assert_error(&["rank 2 failed: no heartbeat"]);
}

#[test]
fn the_heartbeat_timeout_applies_to_local_processes() {
    let output = inject_fault("--heartbeat-timeout 2.5", |_, children| {
        kill_process(children[1], Signal::STOP).unwrap()
    });
    output.assert_exit(4).assert_error(&["rank 2 failed: no heartbeat for 2.5"]);
}

#[test]
fn children_exit_when_the_launcher_is_killed() {
    for strategy in ["bsp", "asp"] {
        let output =
            inject_fault(&format!("--strategy {strategy}"), |launcher, _| launcher.signal(Signal::KILL));
        assert_eq!(output.code, None, "killed: {output}");
    }
}

#[test]
fn ctrl_c_once_checkpoints_and_exits() {
    let dir = TestDir::new();
    for (out, cluster, strategy) in [
        ("a", "processes", "bsp"),
        ("b", "processes", "ssp:2"),
        ("c", "threads", "allreduce"),
        ("d", "processes", "rotation"),
    ] {
        let mut running = start_endless(&dir, cluster, &format!("--strategy {strategy} --out {out}"));
        running.wait_for_stderr("epoch    2 ");
        running.signal_group(Signal::INT); // like a terminal, signal the children too
        let output = running.wait().assert_exit(3);
        let resume = format!("resume with --out {out} --resume");
        let output = output.assert_error(&["interrupted after epoch", &resume]);
        assert!(
            output.err.contains("again to abort") && output.err.contains("checkpoint epochs-"),
            "{output}"
        );
        let checkpoint_count = std::fs::read_dir(dir.path(out).join("checkpoints")).unwrap().count();
        assert_eq!(checkpoint_count, 1, "{output}");
    }
}

#[test]
fn ctrl_c_twice_aborts() {
    let dir = TestDir::new();
    // Make each training step long, so that the second signal arrives before the run has stopped.
    let line = endless_command("processes", "--eval-every 1000000 --slow random:1:60000 --events");
    // No output marks the start of a step, so wait longer whenever the first signal arrived before it.
    let mut delay = Duration::from_millis(100);
    let (output, children) = retry_if_missed(|| {
        let mut running = dir.start_with_timeouts(&line, "abort_delay=0.000001,stop_grace=30");
        running.wait_for_stderr("training mf");
        let children = running.wait_for_children(2);
        sleep(delay);
        delay += Duration::from_millis(500);
        running.signal_group(Signal::INT);
        running.wait_for_stderr("again to abort");
        running.signal_group(Signal::INT);
        let output = running.wait();
        missed_if(ended_before_first_clock(&output.out))?;
        Ok((output, children))
    });
    let output = output.assert_exit(1);
    assert!(output.err.contains("dunlin: aborted"), "{output}");
    assert_exited(&children);
}

/// Returns ratings by two groups of users for disjoint items. The second group, which the last lanes own, has
/// ratings so large that every step overshoots.
fn diverging_ratings() -> String {
    let mut text = String::new();
    for user in 0..60 {
        for item in 0..8 {
            let sign = if (user + item) % 2 == 0 { 1 } else { -1 };
            let _ = match user < 30 {
                true => writeln!(text, "a{user}\ti{item}\t{}", 3 + sign),
                false => writeln!(text, "b{user}\tj{item}\t{}", sign * 1_000_000),
            };
        }
    }
    text
}

#[test]
fn divergence_on_another_rank_sets_the_exit_code() {
    let dir = TestDir::new();
    dir.write("uneven.tsv", diverging_ratings());
    for cluster in ["threads", "processes", "sim"] {
        for strategy in ["bsp", "allreduce", "asp"] {
            let line = format!(
                "train mf --train uneven.tsv --set unit=1 --workers 2 --cluster {cluster} --strategy {strategy}"
            );
            dir.run_line(&format!("{line} --quiet")).assert_exit(5).assert_error(&[
                "mf",
                "lower rate",
                "no earlier checkpoint",
            ]);
        }
    }
}

#[test]
fn diverged_run_keeps_its_last_checkpoint() {
    let dir = TestDir::new();
    let line = "train mf --train synth:mf?n=4000&users=200&items=20 --workers 2 --lanes 6 --clocks-per-epoch 1 \
                --set schedule=constant --set rate=0.02 --set damping=off --checkpoint-epochs 1 --epochs 200 --quiet";
    for cluster in ["threads", "processes"] {
        let output = dir.run_line(&format!("{line} --cluster {cluster} --out {cluster}")).assert_exit(5);
        let output = output.assert_error(&[
            "mf diverged",
            "use more --clocks-per-epoch",
            "the checkpoint of epoch",
            "is kept",
        ]);
        let checkpoints = std::fs::read_dir(dir.path(cluster).join("checkpoints")).unwrap().count();
        assert!(checkpoints >= 1, "{output}");
        assert!(
            dir.text(&format!("{cluster}/events.jsonl")).contains("\"event\":\"checkpoint\""),
            "{output}"
        );
    }
}

/// A tmpfs mount, unmounted on drop.
struct Tmpfs(PathBuf);

impl Tmpfs {
    /// Mounts a tmpfs of the given size. Returns `None` if the tests lack the permission.
    fn mount(path: &Path, size: &str) -> Option<Tmpfs> {
        std::fs::create_dir_all(path).unwrap();
        let options = format!("size={size}");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(path).output();
        match mounted {
            Ok(output) if output.status.success() => Some(Tmpfs(path.into())),
            _ => {
                eprintln!("SKIPPED: the tests of full and read-only disks need root, to mount a tmpfs");
                None
            }
        }
    }

    fn remount(&self, option: &str) {
        let options = format!("remount,{option}");
        assert!(Command::new("mount").args(["-o", &options]).arg(&self.0).status().unwrap().success());
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status(); // removing the directory reveals a failure
    }
}

#[test]
fn full_disk_preserves_earlier_checkpoints() {
    let dir = TestDir::new();
    let Some(disk) = Tmpfs::mount(&dir.path("disk"), "1m") else { return };
    let line =
        "train mf --train synth:mf?n=2000&users=200&items=50 --lanes 2 --out disk/o --checkpoint-epochs 1";
    dir.run_line(&format!("{line} --epochs 2")).assert_exit(0);
    for extra_flags in ["", "--workers 2 --cluster processes"] {
        let filler = dir.path("disk/filler");
        assert!(std::fs::write(&filler, vec![1; 2 << 20]).is_err(), "the disk must be full");
        let output =
            dir.run_line(&format!("{line} {extra_flags} --resume --epochs 4 --quiet")).assert_exit(1);
        let output = output.assert_error(&["cannot", "disk/o/", "No space left on device"]);
        let error_lines = output.err.lines().filter(|line| !line.contains("warning: cannot write")).count();
        assert_eq!(error_lines, 1, "{output}");
        let names: Vec<_> = std::fs::read_dir(dir.path("disk/o/checkpoints")).unwrap().flatten().collect();
        assert!(names.iter().all(|entry| !entry.file_name().to_string_lossy().starts_with('.')), "{names:?}");
        std::fs::remove_file(&filler).unwrap();
    }
    let output = dir.run_line(&format!("{line} --resume --epochs 4")).assert_exit(0);
    assert!(output.err.contains("resuming after epoch 2"), "{output}");
    drop(disk);
}

#[test]
fn read_only_disk_is_rejected() {
    let dir = TestDir::new();
    let Some(disk) = Tmpfs::mount(&dir.path("disk"), "1m") else { return };
    disk.remount("ro");
    for extra_flags in ["", "--workers 2 --cluster processes"] {
        let output = dir
            .run_line(&format!("train mf --train synth:mf?n=500 --out disk/o --quiet {extra_flags}"))
            .assert_exit(2);
        let output = output.assert_error(&["--out disk/o: cannot create the directory", "Read-only"]);
        assert_eq!(output.err.lines().count(), 1, "{output}");
    }
}

#[test]
fn deleting_the_run_directory_fails_the_run() {
    let dir = TestDir::new();
    for (out, extra_flags) in [("a", "--checkpoint-epochs 1"), ("b", "")] {
        for cluster in ["threads", "processes"] {
            let mut running = start_endless(&dir, cluster, &format!("{extra_flags} --out {out}"));
            running.wait_for_stderr("epoch    2 ");
            // Renaming is atomic, whereas deleting could race with a checkpoint write.
            std::fs::rename(dir.path(out), dir.path(&format!("{out}-{cluster}"))).unwrap();
            let output = running.wait().assert_exit(1);
            let output = output.assert_error(&["cannot", &format!("{out}/")]);
            let error = output.last_line();
            assert!(error.contains("deleted or moved") || error.contains("No such file"), "{output}");
            assert!(!dir.path(out).join("model.safetensors").exists(), "{output}");
            let _ = std::fs::remove_dir_all(dir.path(out)); // exists if a checkpoint had just started
        }
    }
}

#[test]
fn hosts_agree_with_threads() {
    let dir = TestDir::new();
    let line = "train mf --train synth:mf?n=3000 --epochs 3 --json";
    let threads = dir.run_line(&format!("{line} --workers 2 --lanes 2")).assert_exit(0).json();
    dir.write("hosts.txt", addresses(2).join("\n"));
    let line = format!("{line} --cluster hosts:hosts.txt --token plover");
    let other = dir.start_line(&format!("{line} --rank 1"));
    let hosts = dir.run_line(&format!("{line} --rank 0")).assert_exit(0).json();
    assert_eq!(hosts["metrics"], threads["metrics"]);
    assert!(hosts["bytes_sent"].as_u64().unwrap() > 0);
    let other = other.wait().assert_exit(0);
    assert!(other.out.is_empty() && other.err.contains("rank 0 has the result"), "{other}");
}

#[test]
fn a_stalled_host_is_evicted_and_the_others_finish() {
    let dir = TestDir::new();
    // Find a seed for which rank 1 pauses for a long time in its second clock, and rank 0 never pauses.
    let slow = dunlin::run::Slow::Random { probability: 0.1, max_ms: 60_000.0 };
    let pause = |rank, clock, seed| slow.extra_seconds(rank, 2, clock, 0.0, seed);
    let seed = (0..10_000)
        .find(|&seed| pause(1, 1, seed) > 50.0 && (0..8).all(|clock| pause(0, clock, seed) == 0.0));
    let flags = format!("--epochs 2 --clocks-per-epoch 2 --lanes 2 --seed {} --json", seed.unwrap());
    let line = format!("train mf --train synth:mf?n=3000 {flags}");
    let expected = dir.run_line(&line).assert_exit(0).json();
    dir.write("hosts.txt", addresses(2).join("\n"));
    let line = format!("{line} --cluster hosts:hosts.txt --slow {slow}");
    let stalled = dir.start_line(&format!("{line} --rank 1"));
    let output = dir.run_line(&format!("{line} --rank 0 --stall-timeout 5")).assert_exit(0);
    assert!(output.err.contains("rank 1 failed: no progress for 5 s"), "{output}");
    assert_eq!(output.json()["metrics"], expected["metrics"]);
    stalled.wait().assert_exit(4).assert_error(&["no progress for 5 s"]);
}

#[test]
fn ctrl_c_interrupts_the_rendezvous() {
    let dir = TestDir::new();
    dir.write("hosts.txt", addresses(2).join("\n"));
    for rank in 0..2 {
        let line = format!("train mf --train synth:mf?n=3000 --cluster hosts:hosts.txt --rank {rank}");
        let mut running = dir.start_with_timeouts(&line, "rendezvous_log_delay=0.01");
        running.wait_for_stderr("waiting for the other hosts to join");
        running.signal(Signal::INT);
        running.wait().assert_exit(3).assert_error(&["interrupted during the rendezvous"]);
    }
}

#[test]
fn divergence_is_reported_on_all_hosts() {
    let dir = TestDir::new();
    dir.write("uneven.tsv", diverging_ratings()).write("hosts.txt", addresses(2).join("\n"));
    let line = "train mf --train uneven.tsv --set unit=1 --quiet --cluster hosts:hosts.txt";
    let other = dir.start_line(&format!("{line} --rank 1"));
    dir.run_line(&format!("{line} --rank 0")).assert_exit(5).assert_error(&["lower rate"]);
    other.wait().assert_exit(5).assert_error(&["lower rate"]);
}

#[test]
fn data_missing_on_every_host_fails_all_hosts() {
    let (dir, other) = (TestDir::new(), TestDir::new());
    let addresses = addresses(2).join("\n");
    dir.write("hosts.txt", &addresses);
    other.write("hosts.txt", &addresses);
    let line = "train mf --train uneven.tsv --set unit=1 --quiet --cluster hosts:hosts.txt";
    let rank_1 = other.start_line(&format!("{line} --rank 1"));
    let output =
        dir.run_line(&format!("{line} --rank 0")).assert_exit(2).assert_error(&["uneven.tsv: no such file"]);
    assert_eq!(output.err.lines().count(), 1, "{output}");
    rank_1.wait().assert_exit(2).assert_error(&["uneven.tsv: no such file"]);
}

#[test]
fn port_in_use_is_reported() {
    let dir = TestDir::new();
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap().to_string());
    dir.write("hosts.txt", addresses.join("\n"));
    let line = "train mf --train synth:mf?n=500 --cluster hosts:hosts.txt";
    let output = dir.run_line(&format!("{line} --rank 0")).assert_exit(1);
    output.assert_error(&["cannot listen at", &addresses[0], "another program uses this port"]);
    let output =
        dir.run_line(line).assert_exit(1).assert_error(&["cannot listen at any address", &addresses[1]]);
    assert_eq!(output.err.lines().count(), 1, "{output}");
}
