//! With default settings, strategies that synchronize less must come close to the quality of those that wait.

use crate::common::TestDir;

fn metric(line: &str, name: &str) -> f64 {
    let output = TestDir::new().run_line(&format!("train {line} --json")).assert_exit(0);
    assert!(!output.err.contains("warning"), "{output}");
    output.json()["metrics"][name].as_f64().unwrap()
}

#[test]
fn dml_is_stable_with_stale_reads() {
    let train = "dml --train sample:digits --set solver=descent --cluster sim:4 --blocks 32";
    let objective = |strategy| metric(&format!("{train} --strategy {strategy}"), "train_objective");
    let expected = objective("bsp");
    for strategy in ["ssp", "essp", "asp"] {
        assert!(objective(strategy) < 1.05 * expected, "{strategy}");
    }
}

#[test]
fn lda_does_not_stop_early_with_stale_reads() {
    let train = "lda --train sample:documents --set topics=50 --cluster sim:16";
    let [expected, found] = ["bsp", "ssp"]
        .map(|strategy| metric(&format!("{train} --strategy {strategy}"), "train_loglik_per_token"));
    assert!(found > expected - 0.07, "{found}, against {expected}");
}

#[test]
fn only_averaged_replicas_with_an_adaptive_optimizer_scale_the_automatic_rate() {
    let train = "mlp --train sample:digits --set hidden=16 --set batch=32 --epochs 4 --lanes 16 --workers 1";
    let loss = |flags: &str| metric(&format!("{train} --strategy {flags}"), "train_objective");
    let (expected, scaled) = (loss("allreduce"), loss("local:4"));
    assert!(scaled < 1.1 * expected && loss("local:4 --set scale_rate=false") > 1.3 * expected);
    assert_eq!(scaled, loss("local:4 --set rate=0.004"));
    for flags in ["allreduce", "diloco:4", "local:4 --set optimiser=sgd"] {
        assert_eq!(loss(flags), loss(&format!("{flags} --set scale_rate=false")), "{flags}");
    }
}
