//! Rows held out for validation, patience, and the best model: what is told of them, and that nothing of it is lost with a stop or a worker.

use crate::common::{Folder, Ran};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

/// Too many factors for so few ratings: it gets better, then worse.
const MF: &str =
    "train mf --train sample:ratings --set rank=32 --set regularisation=0 --lanes 4 --validation 0.2";

/// What a run has come to, but for times and places.
fn result(folder: &Folder, out: &str, ran: &Ran) -> (Value, Vec<u8>) {
    let object = ran.object();
    let parts = ["reason", "epochs", "kept", "metrics", "validation"].map(|key| object[key].clone());
    (parts.to_vec().into(), std::fs::read(folder.path(out).join("model.safetensors")).unwrap())
}

#[test]
fn a_split_is_the_same_on_any_number_of_workers_in_memory_and_on_disk() {
    let folder = Folder::new();
    let softmax = "train softmax --train sample:digits --test sample:digits-test --set solver=dual --lanes 4 --validation 0.1";
    let documents = "train lda --train sample:documents --test sample:documents-test --set topics=8 --lanes 4 --validation 0.1";
    let ratings = format!("{MF} --test sample:ratings-test");
    for (name, line) in [("softmax", softmax), ("lda", documents), ("mf", &ratings)] {
        let run = |place: &str, more: &str| {
            let out = format!("{name}-{place}");
            result(
                &folder,
                &out,
                &folder.say(&format!("{line} --epochs 3 --json --out {out} {more}")).exits(0),
            )
        };
        let one = run("one", "--workers 1");
        assert!(one == run("four", "--workers 4 --cluster processes"), "{name}: {}", one.0);
        let metrics = one.0[3].as_object().unwrap();
        let has = |data: &str| metrics.keys().any(|metric| metric.starts_with(data));
        assert!(has("validation_") && (has("test_") || has("heldout_")), "{name}: {metrics:?}");
        assert_eq!(one.0[0], run("disk", "--workers 2 --memory 1GB").0[0], "{name}");
        assert!(one.0[3] == run("disk-again", "--workers 2 --memory 1GB").0[3], "{name}: on disk");
        let described: Value = serde_json::from_str(&folder.text(&format!("{name}-one/run.json"))).unwrap();
        assert_eq!(described["validation"], one.0[4]);
    }
    // What the model says of the test data now is what was told of them.
    let told =
        result(&folder, "mf-one", &folder.say(&format!("{ratings} --epochs 3 --json --out again")).exits(0))
            .0;
    let now = folder.say("eval mf-one sample:ratings-test --json").exits(0).object();
    let [told, now] = [&told[3], &now["metrics"]].map(|metrics| metrics["test_rmse"].as_f64().unwrap());
    assert!((told / now - 1.0).abs() < 1e-6, "{told}, {now}");
}

/// A run that stops after its best epoch, and goes on with patience, ends as one that was left alone: in the end, and with the best model.
#[test]
fn patience_and_the_best_model_outlast_a_stop() {
    let folder = Folder::new();
    let line = format!("{MF} --patience 3 --json");
    let ran = folder.say(&format!("{line} --epochs 200 --out whole")).exits(0);
    let whole = result(&folder, "whole", &ran);
    let (best, end) = (whole.0[2]["epochs"].as_u64().unwrap(), whole.0[1].as_u64().unwrap());
    assert_eq!((whole.0[0].as_str(), end), (Some("patience"), best + 3), "{ran}");
    // Saved after the evaluation, and before it.
    for (number, saves) in ["--checkpoint-epochs 1", "--checkpoint-seconds 0.000001"].iter().enumerate() {
        for stop in [best, best + 1] {
            let out = format!("part-{number}-{stop}");
            folder.say(&format!("{line} {saves} --epochs {stop} --out {out}")).exits(0);
            let on =
                format!("train --out {out} --resume --epochs 200 --workers 2 --cluster processes --json");
            let ran = folder.say(&on).exits(0);
            assert!(result(&folder, &out, &ran) == whole, "{saves}, {stop}: {}\n{ran}", whole.0);
            // Who asks again gets the same; who is more patient gets more.
            let again = folder.say(&on).exits(0);
            assert!(result(&folder, &out, &again) == whole, "{again}");
            let more = folder.say(&format!("{on} --patience 5")).exits(0).object();
            assert_eq!((&more["epochs"], &more["kept"]), (&Value::from(best + 5), &whole.0[2]));
        }
    }
    let shown = folder.say("show whole").exits(0);
    assert!(shown.out.contains("ended by --patience 3"), "{shown}");
    assert!(shown.out.contains(&format!("from epoch {best}, the best by validation_rmse")), "{shown}");
}

/// Lanes of a network go on from where they are, without a checkpoint: with the best model before.
#[test]
fn the_best_model_outlasts_a_worker() {
    let folder = Folder::new();
    let line = "train mlp --train synth:softmax?n=3000&columns=20&classes=3 --lanes 4 --strategy allreduce --set hidden=64 --set rate=0.02 \
                --validation 0.3 --epochs 20 --keep best --json";
    let alone = result(&folder, "alone", &folder.say(&format!("{line} --out alone")).exits(0));
    let best = alone.0[2]["epochs"].as_u64().unwrap();
    assert!(best < 10, "it has been before the loss: {}", alone.0);
    let line = line.replace(" --json", "");
    let mut running =
        folder.begin(&format!("{line} --workers 2 --cluster processes --slow random:1:10 --out killed"));
    running.until_said(&format!("epoch {:>4} ", best + 3));
    kill_process(running.until_children(1)[0], Signal::KILL).unwrap();
    let ran = running.end().exits(0);
    assert!(ran.err.contains("with a replacement process, from the current state"), "{ran}");
    assert!(ran.out.contains(&format!("from epoch {best}, the best by validation_log_loss")), "{ran}");
    assert!(std::fs::read(folder.path("killed/model.safetensors")).unwrap() == alone.1, "{ran}");
}

#[test]
fn a_run_file_has_the_same_words() {
    let folder = Folder::new();
    let text = "model = \"mf\"\ntrain = \"sample:ratings\"\nvalidation = 0.2\npatience = 2\nkeep = \"last\"\nepochs = 3\n";
    folder.write("run.toml", text);
    let ran = folder.say("train run.toml --json --out run").exits(0).object();
    assert_eq!((&ran["validation"], &ran["kept"]), (&Value::from(0.2), &Value::Null));
    let described: Value = serde_json::from_str(&folder.text("run/run.json")).unwrap();
    assert_eq!((described["patience"].as_str(), described["keep"].as_str()), (Some("2"), Some("last")));
}

#[test]
fn what_cannot_be_is_refused_with_what_can() {
    let folder = Folder::new();
    let refused = |line: &str, parts: &[&str]| {
        folder.say(&format!("train mf --train sample:ratings {line}")).refused(parts);
    };
    refused("--validation 1.5", &["--validation 1.5", "above 0 and below 1"]);
    refused("--validation 0.1 --patience many", &["--patience many", "3,test_rmse"]);
    refused("--validation 0.1 --keep worst", &["--keep worst", "best or last"]);
    refused("--patience 3", &["--patience 3: there is no held-out data", "--validation 0.1 or --test"]);
    refused("--keep best", &["--keep best: there is no held-out data"]);
    refused("--validation 0.1 --patience 3,validation_rsme", &["did you mean validation_rmse?"]);
    let spread = "--validation 0.1 --patience 3 --memory 1GB --lanes 4 --strategy rotation";
    let spread = folder.say(&format!("train mf --train sample:ratings {spread}")).exits(2);
    spread.tells(&["--memory and --strategy rotation", "--keep last"]);
    folder
        .say("train mf --train sample:ratings --validation 0.1 --epochs 2 --checkpoint-epochs 1 --out run")
        .exits(0);
    let other = folder.say("train --out run --resume --validation 0.2 --epochs 3");
    other.refused(&["--resume: --validation of this run: 0.2", "was written with 0.1"]);
}
