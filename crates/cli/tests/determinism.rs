//! Tests that runs with the same number of lanes (logical workers) give bitwise identical models. They cover
//! every model under every deterministic strategy, across worker counts, cluster backends and instruction
//! sets, and after resuming from a checkpoint.

use crate::common::{TestDir, dunlin};

/// Trains with the arguments in `line` and compares the saved models byte by byte. All `strategies` must give
/// the same model.
fn assert_deterministic(line: &str, strategies: &[&str]) {
    let dir = TestDir::new();
    let model = |out: &str, arguments: &str| {
        dunlin(&dir, &format!("train {arguments} --quiet --out {out}")).assert_exit(0);
        dir.model(out)
    };
    let train = |strategy: &str, out: &str, extra_flags: &str| {
        model(out, &format!("{line} --lanes 3 --strategy {strategy} {extra_flags}"))
    };
    let reference = train(strategies[0], "one", "--epochs 4 --workers 1");
    let clusters =
        ["--workers 2", "--workers 3 --isa portable", "--workers 2 --cluster processes", "--cluster sim:3"];
    for (index, cluster_flags) in clusters.iter().enumerate() {
        let other = train(strategies[0], &format!("place-{index}"), &format!("--epochs 4 {cluster_flags}"));
        assert!(reference == other, "{line}, {}: {cluster_flags} differs from --workers 1", strategies[0]);
    }
    for (index, strategy) in strategies.iter().enumerate() {
        let out = format!("resumed-{index}");
        train(strategy, &out, "--epochs 2 --workers 2 --checkpoint-epochs 1");
        let resumed = model(&out, "--resume --epochs 4 --workers 3");
        assert!(reference == resumed, "{line}, {strategy}: the resumed run differs");
    }
}

/// With test data, every worker evaluates the complete table. Without it, lanes evaluate the rows that they hold.
#[test]
fn lda_evaluates_rows_in_place_with_the_same_result() {
    let dir = TestDir::new();
    let line = "train lda --train sample:documents --set topics=20 --lanes 3 --workers 2 --epochs 3 --json";
    let [complete, in_place] =
        ["--test sample:documents-test --out complete", "--out in-place"].map(|flags| {
            let outcome = dunlin(&dir, &format!("{line} {flags}")).assert_exit(0).json();
            outcome["metrics"]["train_loglik"].as_f64().unwrap()
        });
    assert!((in_place / complete - 1.0).abs() < 1e-12, "got {in_place}, expected {complete}");
    assert!(dir.model("complete") == dir.model("in-place"));
}

#[test]
fn models_with_sharded_features() {
    let dir = TestDir::new();
    let row = |row: usize| {
        let entry =
            |group: usize| format!(" {}:{}", 1500 * group + row * (group + 3) % (5 << group), 1 + row % 3);
        format!("{}{}\n", row % 10, (1..=8).map(entry).collect::<String>())
    };
    dir.write("wide.svm", (0..300).map(row).collect::<String>());
    for model in ["lasso --clocks-per-epoch 15", "nmf --set components=5", "kmeans --set clusters=7"] {
        assert_deterministic(
            &format!("{model} --train {}", dir.path("wide.svm").display()),
            &["allreduce", "bsp"],
        );
    }
}

#[test]
fn implicit_with_sharded_items() {
    let data = "synth:mf?users=500&items=40000&n=16000";
    assert_deterministic(
        &format!("implicit --train {data} --set rank=5 --validation 0.1"),
        &["allreduce", "bsp"],
    );
}

#[test]
fn sharded_items_follow_the_clocks_per_epoch_and_may_be_on_disk() {
    let dir = TestDir::new();
    let train = "train implicit --train synth:mf?users=500&items=40000&n=16000 --lanes 2 --epochs 2 --quiet";
    let model = |out: &str, flags: &str| {
        dunlin(&dir, &format!("{train} {flags} --out {out}")).assert_exit(0);
        dir.model(out)
    };
    let (default, two_steps) = (model("default", ""), model("steps", "--set cg_steps=2"));
    assert!(model("clocks", "--clocks-per-epoch 3") == two_steps && two_steps != default);
    assert!(model("disk", "--blocks 2 --memory 300MB") == default);
}

macro_rules! determinism_tests {
    ($($name:ident: $line:literal, $strategies:expr;)*) => {
        $(#[test]
        fn $name() {
            assert_deterministic($line, &$strategies);
        })*
    };
}

determinism_tests! {
    mf: "mf --train sample:ratings --set rank=8", ["rotation"];
    mf_parameter_server: "mf --train sample:ratings --set rank=8", ["bsp", "allreduce"];
    mf_als: "mf --train sample:ratings --set rank=5 --set solver=als", ["rotation"];
    implicit: "implicit --train sample:ratings --set rank=9", ["allreduce", "bsp"];
    lda: "lda --train sample:documents --set topics=20 --set sampler=ahead", ["rotation"];
    lda_sparse: "lda --train sample:documents --set topics=20 --set sampler=sparse", ["bsp", "allreduce"];
    lda_metropolis_hastings: "lda --train sample:documents --set topics=20 --set sampler=mh", ["rotation"];
    lda_vb: "lda-vb --train sample:documents --set topics=9", ["allreduce", "bsp"];
    lda_vb_in_batches: "lda-vb --train sample:documents --set topics=9 --set batch=30 --set start=warm", ["allreduce"];
    kmeans: "kmeans --train sample:digits --set clusters=7", ["allreduce", "bsp"];
    kmeans_in_batches: "kmeans --train sample:digits --set clusters=7 --set batch=300", ["allreduce"];
    nmf: "nmf --train sample:digits --set components=5", ["allreduce", "bsp"];
    nmf_multiplicative: "nmf --train sample:digits --set components=5 --set solver=multiplicative --set l1=0.1", ["allreduce"];
    sparse_coding: "sparse-coding --train sample:digits --set atoms=10", ["allreduce", "bsp"];
    sparse_coding_full_batch: "sparse-coding --train sample:digits --set atoms=10 --set batch=0", ["allreduce"];
    softmax: "softmax --train sample:digits --set solver=newton", ["allreduce", "bsp"];
    softmax_dual: "softmax --train sample:digits --set solver=dual", ["allreduce", "bsp"];
    softmax_lbfgs: "softmax --train sample:digits --set solver=lbfgs", ["allreduce"];
    svm: "svm --train sample:digits --set loss=squared_hinge", ["allreduce", "bsp"];
    svm_hinge: "svm --train sample:digits --set loss=hinge", ["allreduce"];
    ds_softmax: "ds-softmax --train sample:digits --set solver=dual", ["rotation"];
    ds_softmax_pcg: "ds-softmax --train sample:digits --set solver=pcg", ["rotation"];
    ds_softmax_dual_pcg: "ds-softmax --train sample:digits --set solver=dual-pcg", ["rotation"];
    ds_softmax_auto: "ds-softmax --train sample:digits", ["rotation"];
    ds_softmax_stochastic: "ds-softmax --train sample:digits --set solver=stochastic --set bias=true", ["rotation"];
    dml: "dml --train sample:digits --set solver=descent", ["bsp", "allreduce"];
    dml_closed: "dml --train sample:digits --set solver=closed", ["bsp", "allreduce"];
    dml_nca: "dml --train sample:digits --set references=300", ["bsp", "allreduce"];
    logistic: "logistic --train synth:softmax?classes=2 --set solver=newton", ["allreduce", "bsp"];
    logistic_pcg: "logistic --train synth:softmax?classes=2&columns=3000&nonzeros=10 --set solver=pcg", ["allreduce", "bsp"];
    softmax_pcg: "softmax --train synth:softmax?classes=5&columns=3000&nonzeros=10 --set solver=pcg", ["allreduce"];
    logistic_dual: "logistic --train synth:softmax?classes=2 --set solver=dual", ["allreduce"];
    logistic_proximal: "logistic --train synth:softmax?classes=2 --set solver=proximal --set penalty=l1", ["bsp"];
    logistic_scheduled: "logistic --train synth:softmax?classes=2 --set penalty=l1", ["scheduled:dependency,want=6,depth=2"];
    lasso: "lasso --train synth:lasso --set lambda_fraction=0.1", ["allreduce"];
    lasso_cross_validated: "lasso --train synth:lasso?n=100&columns=40", ["allreduce", "bsp"];
    lasso_cross_validated_wide: "lasso --train synth:lasso?n=100&columns=600", ["allreduce", "bsp"];
    lasso_cross_validated_scheduled: "lasso --train synth:lasso?n=100&columns=40", ["scheduled:dependency,want=8"];
    lasso_path: "lasso --train synth:lasso --set lambda_fraction=0.1 --set path=4", ["allreduce"];
    lasso_by_columns: "lasso --train synth:lasso --set lambda_fraction=0.1 --set cut=columns", ["allreduce"];
    lasso_proximal: "lasso --train synth:lasso --set lambda_fraction=0.1 --set solver=proximal", ["bsp"];
    lasso_scheduled: "lasso --train synth:lasso --set lambda_fraction=0.1", ["scheduled:dependency,want=8"];
    lasso_scheduled_by_columns: "lasso --train synth:lasso --set lambda_fraction=0.1 --set cut=columns", ["scheduled:dependency,want=8,depth=2"];
    mlp: "mlp --train sample:digits --set schedule=constant", ["allreduce", "bsp"];
    mlp_regression: "mlp --train synth:lasso?n=200&columns=20 --set task=regression --set hidden=16 --set schedule=constant", ["allreduce"];
    mlp_local_sgd: "mlp --train sample:digits --set hidden=64,32 --set schedule=constant", ["allreduce:every=3"];
    mlp_gossip_pairs: "mlp --train sample:digits --set hidden=64,32 --set schedule=constant --set optimiser=sgd --set average=0.9", ["gossip:pairs"];
    mlp_int8: "mlp --train sample:digits --set hidden=64,32 --set schedule=constant --transfer int8", ["allreduce"];
    lenet: "lenet --train synth:softmax?columns=256&n=300 --set schedule=constant --set average=0.9", ["allreduce"];
}
