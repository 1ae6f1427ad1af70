//! Tests of 16-bit updates. They must halve the bytes sent, preserve model quality, and give identical
//! results for any lane placement and after a resume.

use crate::common::{Trained, clusters, run, train_on};
use dunlin::run::{CheckpointPolicy, Run, Stop};
use dunlin_os::temp_dir::TempDir;

fn quantized(transfer: &str, strategy: &str, workers: usize, lanes: usize, epochs: usize) -> Run {
    Run { transfer: transfer.parse().unwrap(), ..run("tiny-mf", strategy, workers, lanes, epochs) }
}

#[test]
fn six_lanes_are_identical_on_every_cluster() {
    let exact = train_on(&clusters(1)[0].1, &run("tiny-mf", "bsp", 1, 6, 4)).unwrap();
    for transfer in ["bf16", "f16"] {
        let mut first: Option<Trained> = None;
        for workers in 1..=3 {
            for (name, cluster) in clusters(workers) {
                let trained = train_on(&cluster, &quantized(transfer, "bsp", workers, 6, 4)).unwrap();
                let first = first.get_or_insert(trained.clone());
                let context = format!("{transfer} on {workers} workers, {name}");
                assert_eq!(
                    (trained.hash, &trained.metric_bits),
                    (first.hash, &first.metric_bits),
                    "{context}"
                );
            }
        }
        let first = first.unwrap();
        assert_ne!(first.hash, exact.hash, "{transfer}: quantization must change the model");
        let (loss, expected) = (first.metric("train_objective"), exact.metric("train_objective"));
        assert!(
            (loss - expected).abs() < 1e-3 * expected,
            "{transfer}: loss {loss}, but {expected} without quantization"
        );
        assert_eq!(first.metric("seen"), exact.metric("seen"), "counts must be exact");
    }
}

#[test]
fn tables_can_opt_out_and_invalid_formats_are_rejected() {
    let cluster = &clusters(2)[0].1;
    let exact = train_on(cluster, &run("tiny-mf", "bsp", 2, 2, 2)).unwrap();
    let unquantized = train_on(cluster, &quantized("f32,items=f32", "bsp", 2, 2, 2)).unwrap();
    assert_eq!(unquantized.hash, exact.hash);
    let message = |run: &Run| train_on(cluster, run).unwrap_err().to_string();
    let error = message(&quantized("bf16,items=f32", "bsp", 2, 2, 2));
    assert!(error.contains("nothing to quantize") && error.contains("tiny-mf"), "{error}");
    assert!(message(&quantized("bf16,seen=f16", "bsp", 2, 2, 2)).contains("counts, which are sent exactly"));
    for (strategy, lanes, reason) in [
        ("bsp", 1, "a single lane sends no updates"),
        ("allreduce", 2, "sums of several lanes"),
        ("rotation", 2, "rotation sends the rows themselves"),
    ] {
        let error = message(&quantized("bf16", strategy, 1, lanes, 2));
        assert!(error.contains(reason), "{error}");
    }
}

/// A shard holds 40 x 8 floats. The smaller tables are sent unquantized.
#[test]
fn bytes_of_updates_are_halved() {
    for strategy in ["bsp", "ssp:2", "essp:2", "asp"] {
        for (name, cluster) in clusters(3) {
            let bytes = |transfer: &str| {
                let trained = train_on(&cluster, &quantized(transfer, strategy, 3, 3, 3)).unwrap();
                trained.update_bytes[1] as f64
            };
            let (half, full) = (bytes("bf16"), bytes("f32"));
            assert!(half < 0.58 * full, "{strategy}, {name}: {half} of {full} bytes");
        }
    }
}

#[test]
fn resumed_run_is_identical() {
    for transfer in ["bf16", "f16"] {
        let dir = TempDir::new("transfer").unwrap();
        let checkpoint = CheckpointPolicy { epochs: 3, seconds: None };
        let stop = |epochs| Stop { epochs, ..Stop::default() };
        let first = Run { out: Some(dir.path().into()), checkpoint, ..quantized(transfer, "bsp", 2, 4, 3) };
        train_on(&clusters(2)[0].1, &first).unwrap();
        let second = Run { resume: true, workers: 3, stop: stop(6), ..first };
        let resumed = train_on(&clusters(3)[1].1, &second).unwrap();
        let full = train_on(&clusters(2)[0].1, &quantized(transfer, "bsp", 2, 4, 6)).unwrap();
        assert_eq!((resumed.hash, &resumed.metrics), (full.hash, &full.metrics), "{transfer}");
        let other = Run { transfer: "f32".parse().unwrap(), ..second };
        let error = train_on(&clusters(3)[1].1, &other).unwrap_err().to_string();
        assert!(
            error.contains(&format!("was written with --compression {transfer}, but this run has f32;")),
            "{error}"
        );
    }
}
