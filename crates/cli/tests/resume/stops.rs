//! Tests of resuming runs that were stopped by a signal, a time limit or a kill.

use super::*;

/// All lanes stop at the end of a lap, which is one epoch.
#[test]
fn rotation_stops_at_the_end_of_a_lap() {
    let dir = TestDir::new();
    let line = format!(
        "{} --strategy rotation --lanes 5 --epochs 12 --eval-every 12 --json",
        MF.replace("--clocks-per-epoch 2 ", "")
    );
    let uninterrupted = dir.run_line(&format!("{line} --out whole")).assert_exit(0);
    let expected = result(&dir, "whole", &uninterrupted);
    for (number, cluster_flags) in ["--workers 3 --cluster processes", "--workers 2"].into_iter().enumerate()
    {
        let stopped = format!("stopped-{number}");
        let mut running =
            dir.start_line(&format!("{line} --slow random:1:60 {cluster_flags} --out {stopped}"));
        let events = dir.path(&stopped).join("events.jsonl");
        running.wait_for("progress", |_| {
            std::fs::read_to_string(&events).ok()?.contains("\"progress\"").then_some(())
        });
        running.signal_group(Signal::INT);
        running.wait().assert_exit(3).assert_error(&["interrupted after epoch"]);
        let name = only_checkpoint(&dir, &stopped);
        assert!(!name.contains('+') && *name < *"epochs-000012", "{cluster_flags}: {name}");
        let output = dir.run_line(&format!("{line} --workers 4 --out {stopped} --resume")).assert_exit(0);
        assert!(result(&dir, &stopped, &output) == expected, "{cluster_flags}: {output}");
    }
}

#[test]
fn run_stopped_within_an_epoch_resumes_identically() {
    let dir = TestDir::new();
    let model = "train mf --train synth:mf?n=3000&users=200&items=50 --set rate=0.01 --lanes 3 --blocks 192 \
                 --clocks-per-epoch 64 --epochs 3 --json";
    for (strategy, cluster_flags) in [
        ("bsp", "--workers 3 --cluster processes"),
        ("bsp", "--workers 2"),
        ("allreduce", "--workers 3 --cluster processes"),
        ("allreduce", "--workers 2"),
        ("bsp", "--workers 2 --servers 1 --cluster processes"),
    ] {
        let (line, number) =
            (format!("{model} --strategy {strategy}"), dir.path("").read_dir().unwrap().count());
        let (uninterrupted, stopped) = (format!("whole-{number}"), format!("stopped-{number}"));
        let output = dir.run_line(&format!("{line} --out {uninterrupted}")).assert_exit(0);
        let expected = result(&dir, &uninterrupted, &output);
        // An epoch takes over a second here and the signal arrives at its start, so the run stops within the
        // epoch.
        let mut running =
            dir.start_line(&format!("{line} --slow random:1:40 {cluster_flags} --out {stopped}"));
        let events = dir.path(&stopped).join("events.jsonl");
        running.wait_for("progress", |_| {
            std::fs::read_to_string(&events).ok()?.contains("\"progress\"").then_some(())
        });
        running.signal_group(Signal::INT);
        running.wait().assert_exit(3).assert_error(&["interrupted after epoch 0"]);
        let name = only_checkpoint(&dir, &stopped);
        assert!(name.starts_with("epochs-000000+"), "{strategy} {cluster_flags}: {name}");
        let other = line.replace("--clocks-per-epoch 64", "--clocks-per-epoch 32");
        dir.run_line(&format!("{other} --out {stopped} --resume"))
            .assert_rejected(&["--clocks-per-epoch 64", &name]);
        let output = dir.run_line(&format!("{line} --workers 2 --out {stopped} --resume")).assert_exit(0);
        assert!(result(&dir, &stopped, &output) == expected, "{strategy} {cluster_flags}: {output}");
    }
}

#[test]
fn time_limit_stops_every_strategy_within_an_epoch() {
    let dir = TestDir::new();
    let strategies = ["bsp", "essp:1", "allreduce", "ssp:2", "asp"];
    for (number, strategy) in strategies.into_iter().enumerate().take(dunlin::rng::cases(2, 5)) {
        for (cluster, slow) in [("processes", "--slow random:1:20"), ("sim", "--compute-ns 100000")] {
            let out = format!("{cluster}-{number}");
            let line = format!(
                "train mf --train synth:mf?n=3000&users=200&items=50 --set rate=0.01 --workers 3 --blocks 96 \
                 --clocks-per-epoch 32 --epochs 9 --eval-every 9 --strategy {strategy} --cluster {cluster} {slow}"
            );
            let output = dir
                .run_line(&format!("{line} --seconds 0.2 --checkpoint-epochs 1 --out {out} --json"))
                .assert_exit(0);
            let object = output.json();
            assert_eq!(object["reason"], "seconds", "{output}");
            let done = object["epochs"].as_u64().unwrap() * 32 + object["clock"].as_u64().unwrap();
            assert!(done > 0 && done < 9 * 32, "{output}");
            assert!(object["metrics"]["train_objective"].as_f64().unwrap().is_finite(), "{output}");
            let output = dir.run_line(&format!("{line} --out {out} --resume --json")).assert_exit(0);
            assert_eq!(
                (&output.json()["reason"], &output.json()["epochs"]),
                (&"epochs".into(), &9.into()),
                "{output}"
            );
        }
    }
}

#[test]
fn kill_at_any_moment_leaves_a_valid_checkpoint() {
    let dir = TestDir::new();
    // With multi-megabyte tables and a checkpoint after each short epoch, most kills interrupt a checkpoint
    // write.
    let line = "train mf --train synth:mf?n=6000&users=3000&items=40000 --set rank=32 --set rate=0.01 --lanes 2 \
                --epochs 60 --json";
    let output = dir.run_line(&format!("{line} --out whole")).assert_exit(0);
    let expected = result(&dir, "whole", &output);
    let mut unfinished = 0;
    for (number, milliseconds) in [0, 7, 19, 31, 53, 80].into_iter().enumerate() {
        let out = format!("killed-{number}");
        let cluster_flags = ["--workers 2", "--workers 2 --cluster processes"][number % 2];
        let mut running =
            dir.start_line(&format!("{line} {cluster_flags} --checkpoint-epochs 1 --out {out}"));
        let first = dir.path(&out).join("checkpoints/epochs-000001");
        running.wait_for("a checkpoint", |_| first.exists().then_some(()));
        dunlin::comm::time::sleep(std::time::Duration::from_millis(milliseconds));
        running.signal(Signal::KILL);
        assert_eq!(running.wait().code, None, "the run must still be running when killed");
        let entries = std::fs::read_dir(dir.path(&out).join("checkpoints")).unwrap().flatten();
        unfinished += entries.filter(|entry| entry.file_name().to_string_lossy().starts_with('.')).count();
        let output = dir.run_line(&format!("{line} --workers 2 --out {out} --resume")).assert_exit(0);
        assert!(
            !output.err.contains("older checkpoint"),
            "every visible checkpoint must be complete: {output}"
        );
        assert!(!dir.text(&format!("{out}/events.jsonl")).contains("\"resumed_epochs\":60"), "{output}");
        assert!(result(&dir, &out, &output) == expected, "{milliseconds} ms: {output}");
    }
    assert!(unfinished > 0, "no kill interrupted a checkpoint write");
}
