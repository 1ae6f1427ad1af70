//! Tests of `--compression` (formerly `--transfer`) and `--bandwidth` in flags, run files, reports and errors.

use crate::common::{TestDir, dunlin};

const DATA: &str = "synth:mf?users=300&items=200&n=20000";

#[test]
fn quantization_halves_bytes_and_bandwidth_use_is_reported() {
    let dir = TestDir::new();
    let mf = format!("train mf --train {DATA} --cluster sim:3 --epochs 4 --quiet");
    let update_bytes = |flags: &str| {
        let output = dunlin(&dir, &format!("{mf} --json {flags}")).assert_exit(0);
        let object: serde_json::Value = serde_json::from_str(output.out.lines().last().unwrap()).unwrap();
        (
            object["report"]["update_bytes"][1].as_f64().unwrap(),
            object["transfer"].as_str().unwrap().to_string(),
        )
    };
    let (f32_run, f16_run) =
        (update_bytes("--strategy ssp:2"), update_bytes("--strategy ssp:2 --transfer f16"));
    assert_eq!((&*f32_run.1, &*f16_run.1), ("f32", "f16"));
    assert!(f16_run.0 < 0.55 * f32_run.0, "{} of {} bytes", f16_run.0, f32_run.0);

    let keys = ["model = \"mf\"", "strategy = \"ssp:2\"", "transfer = \"bf16\"", "bandwidth = \"20MB/s\""];
    dir.write("run.toml", keys.join("\n"));
    let output =
        dunlin(&dir, &format!("{} --out run", mf.replace("train mf", "train run.toml"))).assert_exit(0);
    assert!(output.out.contains(" early, ") && output.out.contains("% of the budget used"), "{}", output.out);
    let shown = dunlin(&dir, "show run").assert_exit(0);
    for text in ["update compression           bf16", "20.0 MB/s per worker", "% of the budget used"] {
        assert!(shown.out.contains(text), "{text}: {}", shown.out);
    }
}

#[test]
fn unsupported_communication_options_are_rejected() {
    let dir = TestDir::new();
    let assert_rejected = |flags: &str, message: &str| {
        let output = dunlin(&dir, &format!("train mf --train {DATA} {flags}")).assert_exit(2);
        assert!(output.err.contains(message), "{flags}: {}", output.err);
    };
    assert_rejected("--workers 2 --strategy bsp --bandwidth 5MB/s", "none may arrive early");
    assert_rejected("--workers 2 --strategy ssp --bandwidth 5MB", "such as 50MB/s");
    assert_rejected("--lanes 2 --strategy ssp --bandwidth 5MB/s", "no other worker to send updates to");
    assert_rejected("--workers 2 --strategy ssp --transfer bf8", "expected f32, bf16 or f16");
    assert_rejected("--workers 2 --strategy ssp --transfer bf16,itms=f32", "did you mean items?");
    assert_rejected("--workers 2 --strategy rotation --transfer bf16", "rotation sends the rows themselves");
    assert_rejected("--strategy bsp --transfer bf16", "a single lane sends no updates");
}

#[test]
fn compression_does_not_round_the_rows_that_initialization_copies() {
    let dir = TestDir::new();
    let rows = (0..200).map(|row| format!("{},{},{}\n", 200_000 + row * 7919 % 503, 90_000 + row, row % 2));
    dir.write("prices.csv", format!("a,b,label\n{}", rows.collect::<String>()));
    let [exact, compressed] = ["f32", "f16"].map(|format| {
        let flags = format!("--workers 2 --strategy bsp --epochs 1 --json --compression {format}");
        dir.run_line(&format!("train kmeans --train prices.csv {flags}")).assert_exit(0).json()
    });
    assert_eq!(exact["metrics"], compressed["metrics"]);
}
