//! Tests of invalid input. Each case must exit with code 2 and one line that names the location, the
//! offending value and the valid values.

mod output;
#[cfg(target_os = "linux")] // other systems do not enforce `ulimit -v`
mod oversized;
mod sources;

use crate::common::TestDir;
use std::io::Write;

const VALID_ROWS: &str = "1 1:0.5 3:1\n-1 2:1\n1 1:1\n-1 2:0.5 3:0.25\n";
const VALID_RATINGS: &str = "u1\ti1\t3\nu1\ti2\t4\nu2\ti1\t5\nu2\ti2\t1\n";

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

/// Asserts that training `model` on a file with the given `name` and `bytes` is rejected with an error that
/// contains all `parts`.
fn assert_rejected(model: &str, name: &str, bytes: impl AsRef<[u8]>, parts: &[&str]) {
    let dir = TestDir::new();
    dir.write(name, bytes);
    dir.run_line(&format!("train {model} --train {name}")).assert_rejected(parts);
    dir.run_line(&format!("train {model} --train {name} --cluster processes --workers 2"))
        .assert_rejected(parts);
}

#[test]
fn invalid_rows_are_rejected() {
    let after_valid_rows = |line: &str| format!("{VALID_ROWS}{line}\n");
    assert_rejected("softmax", "a.svm", after_valid_rows("1 1:0.5 zebra"), &["a.svm:5", "zebra"]);
    assert_rejected("softmax", "a.svm", after_valid_rows("1 1:nan"), &["a.svm:5", "nan", "finite"]);
    assert_rejected("softmax", "a.svm", after_valid_rows("1 1:1e999"), &["a.svm:5", "1e999"]);
    assert_rejected("softmax", "a.svm", after_valid_rows("1 0:2"), &["a.svm:5", "0", "zero"]);
    assert_rejected("softmax", "a.svm", after_valid_rows("1 99999999999:1"), &["a.svm:5", "99999999999"]);
    assert_rejected("softmax", "a.svm", after_valid_rows("1 2:1 1:1"), &["a.svm:5", "1"]);
    assert_rejected("softmax", "a.svm", after_valid_rows("1,2 1:1"), &["a.svm:5", "1,2"]);
    assert_rejected("softmax", "a.svm", after_valid_rows("red 1:1"), &["a.svm:5", "red"]);
    assert_rejected("softmax", "a.svm", "", &["a.svm", "empty"]);
    assert_rejected("softmax", "a.svm", "\n# nothing\n", &["a.svm", "no rows"]);
    assert_rejected("softmax", "a.svm", "7 1:1\n7 2:1\n", &["a.svm", "label 7", "two classes"]);
    assert_rejected("softmax", "a.svm", "1 \n2 \n", &["a.svm"]);
}

#[test]
fn invalid_ratings_and_documents_are_rejected() {
    assert_rejected("mf", "r.tsv", format!("{VALID_RATINGS}u3\ti1\tgood\n"), &["r.tsv:5", "good"]);
    assert_rejected("mf", "r.tsv", format!("{VALID_RATINGS}u3\ti1\tNaN\n"), &["r.tsv:5", "NaN"]);
    assert_rejected("mf", "r.tsv", format!("{VALID_RATINGS}u3\n"), &["r.tsv:5", "u3"]);
    assert_rejected("lda", "docword.x.txt", "2\n3\n", &["docword.x.txt"]);
    assert_rejected("lda", "docword.x.txt", "2\nthree\n1\n1 1 1\n", &["docword.x.txt:2", "three"]);
    assert_rejected("lda", "docword.x.txt", "2\n3\n5\n1 1 1\n2 2 1\n", &["docword.x.txt", "5", "2"]);
    assert_rejected("lda", "docword.x.txt", "2\n3\n2\n1 1 1\n2 4 1\n", &["docword.x.txt:5", "4", "3"]);
    assert_rejected("lda", "docword.x.txt", "2\n3\n2\n1 1 1\n2 0 1\n", &["docword.x.txt:5", "0"]);
    assert_rejected(
        "lda",
        "docword.x.txt",
        "99999999999999\n3\n2\n1 1 1\n",
        &["docword.x.txt:1", "99999999999999"],
    );
    assert_rejected(
        "lda",
        "docword.x.txt",
        "2\n3\n2\n1 1 1\n2 1 4294967295\n",
        &["docword.x.txt:5", "count 4294967295", "1 to 1000000"],
    );
    assert_rejected(
        "lda",
        "docword.x.txt",
        "1\n2000000000\n1\n1 1 1\n",
        &["line 2", "2,000,000,000 words", "1,000,064"],
    );
    assert_rejected(
        "lda",
        "docword.x.txt",
        "2\n3\n99\n1 1 1\n",
        &["docword.x.txt:3", "99 entries", "at most 6"],
    );
    assert_rejected(
        "lda --set topics=60000",
        "docword.x.txt",
        "2\n1000000\n2\n1 1 1\n2 1 1\n",
        &["word_topic", "1000000 rows", "GB"],
    );
}

#[test]
fn corrupt_missing_and_mismatched_files_are_rejected() {
    let compressed = gzip(&VALID_ROWS.repeat(1000));
    assert_rejected("softmax", "a.svm.gz", &compressed[..compressed.len() / 2], &["a.svm.gz", "truncated"]);
    assert_rejected("softmax", "a.svm.gz", &compressed[..compressed.len() - 4], &["a.svm.gz", "truncated"]);
    let mut damaged = compressed.clone();
    let checksum = damaged.len() - 8;
    damaged[checksum] ^= 0x55;
    assert_rejected("softmax", "a.svm.gz", &damaged, &["a.svm.gz", "damaged"]);
    let garbage: Vec<u8> =
        (0..9999u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    assert_rejected("softmax", "garbage", &garbage, &["garbage", "unsupported binary file"]);
    assert_rejected("softmax", "garbage.svm", &garbage, &["garbage.svm"]);
    assert_rejected(
        "softmax",
        "prose",
        "It was a dark and stormy night.\n",
        &["prose", "svmlight", "ratings"],
    );
    assert_rejected("softmax", "r.tsv", VALID_RATINGS, &["r.tsv"]);
    assert_rejected("mf", "a.svm", VALID_ROWS, &["a.svm", "labeled rows", "but ratings are required"]);

    let dir = TestDir::new();
    dir.write("ratings.tsv", VALID_RATINGS);
    std::fs::create_dir(dir.path("some")).unwrap();
    dir.run_line("train mf --train some").assert_rejected(&["some", "directory"]);
    dir.run_line("train mf --train rating.tsv").assert_rejected(&[
        "rating.tsv",
        "no such file",
        "did you mean ratings.tsv",
    ]);
    dir.run_line("train mf --train nowhere/r.tsv")
        .assert_rejected(&["nowhere/r.tsv", "the directory nowhere does not exist"]);
    dir.run_line("train mf --train ratings.tsv --test test.tsv")
        .assert_rejected(&["test.tsv", "no such file"]);
    dir.run_line("data rating.tsv").assert_rejected(&["rating.tsv", "ratings.tsv"]);
    dir.run_line("train mf --train synth:mg?n=5").assert_rejected(&["mg", "mf", "softmax"]);
    dir.run_line("train mf --train synth:mf?uses=5").assert_rejected(&["uses", "did you mean users"]);
    dir.run_line("train mf --train synth:mf?n=-5").assert_rejected(&["n=-5", "from 1 to"]);
    dir.run_line("train mf --train sample:digit").assert_rejected(&["digit"]);
    dir.run_line("train mf --train synth:lda").assert_rejected(&["synth:lda", "documents", "ratings"]);
}

#[test]
fn options_incompatible_with_rotation_are_rejected() {
    let dir = TestDir::new();
    dir.write("a.svm", VALID_ROWS);
    let mf = "train mf --train synth:mf?n=500 --lanes 4 --strategy rotation";
    for cluster_flags in ["", "--workers 2 --cluster processes"] {
        dir.run_line(&format!("{mf} {cluster_flags} --clocks-per-epoch 4")).assert_rejected(&[
            "--clocks-per-epoch 4 with --strategy rotation",
            "an epoch has R sub-steps",
            "R is 8",
            "remove the option",
        ]);
        dir.run_line(&format!("{mf} {cluster_flags} --servers 2")).assert_rejected(&[
            "--servers 2 cannot be used with --strategy rotation",
            "dedicated servers require",
        ]);
    }
    dir.run_line("train softmax --train a.svm --strategy rotation")
        .assert_rejected(&["softmax does not support rotation"]);
    dir.run_line(&format!("{mf}:3")).assert_rejected(&["rotation takes no \":3\""]);
}

#[test]
fn unknown_names_and_invalid_values_are_rejected() {
    let dir = TestDir::new();
    dir.write("r.tsv", VALID_RATINGS);
    let assert_rejected = |line: &str, parts: &[&str]| drop(dir.run_line(line).assert_rejected(parts));
    assert_rejected("train mff --train r.tsv", &["mff", "did you mean mf?", "lda", "softmax"]);
    assert_rejected("train mf", &["--train is missing"]);
    assert_rejected("train", &["the model is missing"]);
    assert_rejected("models mg", &["mg", "mf"]);
    assert_rejected("train mf --train r.tsv --set rnk=3", &["rnk", "did you mean rank?", "regularisation"]);
    assert_rejected("train mf --train r.tsv --set rank", &["'rank' for --set", "key=value"]);
    assert_rejected(
        "train mf --train r.tsv --set rank=many",
        &["--set rank=many", "many", "1 to 4096", "default is 32"],
    );
    assert_rejected("train mf --train r.tsv --set rank=0", &["rank = 0", "1 to 4096"]);
    assert_rejected("train mf --train r.tsv --set bias=perhaps", &["bias=perhaps", "boolean"]);
    assert_rejected("train mf --train r.tsv --set rate=-1", &["rate = -1", "above 0"]);
    assert_rejected(
        "train mf --train r.tsv --strategy bps",
        &["bps", "did you mean bsp", "ssp:S", "allreduce"],
    );
    assert_rejected("train mf --train r.tsv --strategy ssp:x", &["ssp:x", "0 to 1000000"]);
    assert_rejected("train mf --train r.tsv --strategy bsp:3", &["bsp:3"]);
    assert_rejected(
        "train mf --train r.tsv --lanes 2 --strategy ssp:4,item=1",
        &["item", "did you mean items?", "users"],
    );
    assert_rejected(
        "train mf --train r.tsv --cluster thread",
        &["thread", "did you mean threads", "hosts:FILE"],
    );
    assert_rejected("train mf --train r.tsv --cluster sim:x", &["sim:x", "sim:WORKERS"]);
    assert_rejected("train mf --train r.tsv --cluster hosts:h.txt", &["h.txt", "cannot read"]);
    assert_rejected("train mf --train r.tsv --cluster sim:2 --net fast", &["fast"]);
    assert_rejected("train mf --train r.tsv --net 1gbit", &["--net", "sim:N"]);
    assert_rejected("train mf --train r.tsv --until rmse<1", &["rmse<1", "metric<=x"]);
    assert_rejected("train mf --train r.tsv --slow 0:x", &["0:x", "RANK:FACTOR"]);
    assert_rejected("train mf --train r.tsv --slow 7:2", &["--slow 7:2", "no such worker"]);
    assert_rejected("train mf --train r.tsv --format tsv", &["tsv", "svmlight", "ratings"]);
    assert_rejected("train mf --train r.tsv --isa avx3", &["avx3", "portable"]);
    assert_rejected("train mf --train r.tsv --seconds -1", &["-1"]);
    assert_rejected("train mf --train r.tsv --seconds nan", &["'NaN' for --seconds", "above 0"]);
    assert_rejected("train mf --train r.tsv --workers two", &["two", "--workers"]);
    assert_rejected("train mf --train r.tsv --epoch 3", &["--epoch", "--epochs"]);
    assert_rejected("trian mf", &["trian", "train"]);
    assert_rejected("predict", &["<RUN>", "<FILE>"]);
}

#[test]
fn conflicting_options_are_rejected() {
    let dir = TestDir::new();
    dir.write("r.tsv", VALID_RATINGS);
    dir.write("one.txt", "127.0.0.1:7001\n").write("bad.txt", "here\n");
    std::fs::create_dir(dir.path("empty")).unwrap();
    let assert_rejected = |line: &str, parts: &[&str]| drop(dir.run_line(line).assert_rejected(parts));
    assert_rejected("train mf --train r.tsv --workers 3 --lanes 2", &["--lanes 2", "--workers 3"]);
    assert_rejected("train mf --train r.tsv --lanes 300", &["--lanes 300", "blocks"]);
    assert_rejected("train mf --train r.tsv --workers 0", &["--workers 0", "1 to 1000"]);
    assert_rejected("train mf --train r.tsv --workers 2 --cluster sim:3", &["--workers is 2", "sim:3", "3"]);
    assert_rejected(
        "train mf --train r.tsv --workers 2 --servers 1 --strategy allreduce",
        &["--servers 1", "cannot be used with --strategy allreduce"],
    );
    assert_rejected("train mf --train r.tsv --servers 1", &["--servers 1", "--lanes 1"]);
    assert_rejected(
        "train mf --train r.tsv --rank 5 --cluster hosts:one.txt",
        &["'5' for --rank", "one.txt has 1", "from 0"],
    );
    assert_rejected("predict r.tsv r.tsv", &["r.tsv", "model.json", "run directory"]);
    assert_rejected("train mf --train synth:mf?n=9&n=8", &["synth:mf", "n is given twice"]);
    assert_rejected("train mf --train r.tsv --servers 1 --cluster hosts:one.txt", &["one.txt", "no worker"]);
    assert_rejected("train mf --train r.tsv --cluster hosts:bad.txt", &["bad.txt:1", "here", "host:port"]);
    assert_rejected("train mf --train - --workers 2 --cluster processes", &["standard input", "processes"]);
    assert_rejected("train mf --train r.tsv --resume", &["--resume", "--out"]);
    assert_rejected("train mf --train r.tsv --eval-every 0", &["--eval-every", "at least 1"]);
    assert_rejected(
        "train softmax --train synth:softmax --strategy ssp:2",
        &["softmax", "ssp", "supported strategies"],
    );
    assert_rejected("predict empty r.tsv", &["empty", "model.json"]);
    assert_rejected("eval nowhere r.tsv", &["nowhere", "model.json"]);
    let servers = "train mf --train r.tsv --workers 2 --servers 0 --strategy allreduce";
    assert_rejected(servers, &["--servers 0", "allreduce", "bsp, ssp, essp or asp"]);
    let until = "train mf --train r.tsv --quiet --until test_rsme<=0.9";
    assert_rejected(until, &["test_rsme", "train_rmse", "--test"]);
    assert_rejected(&format!("{until} --test r.tsv"), &["test_rsme", "did you mean test_rmse?"]);
    let dml = "train dml --train sample:digits --quiet --until held_pair_loss<=1";
    assert_rejected(dml, &["held_pair_loss", "did you mean heldout_pair_loss?"]);
}

#[test]
fn inapplicable_flags_are_rejected() {
    let dir = TestDir::new();
    dir.write("r.tsv", VALID_RATINGS).write("a.svm", VALID_ROWS).write("c.csv", "x,label\n1,0\n2,1\n");
    let assert_rejected = |line: &str, parts: &[&str]| drop(dir.run_line(line).assert_rejected(parts));
    for (flag, scope) in [
        ("--rank 0", "hosts:FILE"),
        ("--token secret", "hosts:FILE"),
        ("--insecure", "hosts:FILE"),
        ("--net 1gbit", "sim:N"),
        ("--stragglers 0.1:5x", "sim:N"),
        ("--compute-ns 5", "sim:N"),
        ("--label x", "labeled rows"),
        ("--zero-based", "labeled rows"),
    ] {
        let name = flag.split(' ').next().unwrap();
        assert_rejected(&format!("train mf --train r.tsv {flag}"), &[name, scope, "mf on --cluster threads"]);
    }
    assert_rejected("train mf --train r.tsv --cluster sim:2 --rank 0", &["--rank", "hosts:FILE", "sim:2"]);
    assert_rejected("train softmax --train a.svm --label 0", &["--label", "csv files", "a.svm is svmlight"]);
    assert_rejected(
        "train softmax --train c.csv --zero-based",
        &["--zero-based", "svmlight files", "c.csv is csv"],
    );
    assert_rejected("data c.csv --label z", &["c.csv:1", "\"z\"", "position from 0", "x, label"]);
    assert_rejected("data r.tsv --format ratings --label 0", &["--label", "r.tsv is ratings"]);
    // Without --format, --label makes the file a table.
    assert_rejected("data r.tsv --label 0", &["r.tsv:1", "--categorical 1"]);
    assert_rejected(
        "train mf --train r.tsv --vocabulary v.txt",
        &["--vocabulary", "docword and mtx", "r.tsv is ratings"],
    );
    assert_rejected("train softmax --train synth:softmax --label 0", &["--label", "is synthetic"]);
    assert_rejected("compare mf --train r.tsv --net 1gbit", &["--net", "sim:N"]);
    dir.run_line("train softmax --train c.csv --label 1 --epochs 1").assert_exit(0);
}

#[test]
fn empty_names_and_out_of_range_numbers_are_rejected() {
    let dir = TestDir::new();
    dir.write("r.tsv", VALID_RATINGS);
    let assert_rejected =
        |arguments: &[&str], parts: &[&str]| drop(dir.run(arguments).assert_rejected(parts));
    assert_rejected(&["train", "mf", "--train", ""], &["--train", "empty", "sample:NAME"]);
    assert_rejected(&["train", "mf", "--train", "r.tsv", "--test", ""], &["--test", "empty"]);
    assert_rejected(&["train", "mf", "--train", "r.tsv", "--out", ""], &["--out", "value is required"]);
    assert_rejected(
        &["train", "mf", "--train", "r.tsv", "--cluster", "hosts:"],
        &["--cluster hosts", "empty", "host:port"],
    );
    assert_rejected(&["data", ""], &["empty", "sample:NAME"]);
    assert_rejected(&["train", "", "--train", "r.tsv"], &["model", "mf"]);
    for flag in ["--epochs", "--workers", "--lanes", "--seed", "--blocks", "--clocks-per-epoch"] {
        let output = dir.run(&["train", "mf", "--train", "r.tsv", flag, "-1"]).assert_rejected(&[
            flag,
            "-1",
            "non-negative integer",
        ]);
        assert!(!output.err.contains("tip"), "{output}");
    }
    for flag in ["--epochs", "--eval-every", "--checkpoint-epochs"] {
        let arguments = ["train", "mf", "--train", "r.tsv", flag, "18446744073709551615", "--out", "o"];
        assert_rejected(&arguments, &[flag, "at most 1000000000"]);
    }
    assert_rejected(
        &["train", "mf", "--train", "r.tsv", "--seconds", "-1"],
        &["'-1' for --seconds", "above 0"],
    );
    assert_rejected(
        &["train", "mf", "--train", "r.tsv", "--epochs", "99999999999999999999"],
        &["--epochs", "too large"],
    );
}

#[test]
fn unwritable_outputs_are_rejected_before_training() {
    let dir = TestDir::new();
    dir.write("r.tsv", VALID_RATINGS);
    let assert_rejected = |line: &str, parts: &[&str]| drop(dir.run_line(line).assert_rejected(parts));
    assert_rejected("train mf --train r.tsv --out r.tsv", &["--out r.tsv", "this is a file"]);
    assert_rejected(
        "train mf --train r.tsv --out r.tsv/o",
        &["--out r.tsv/o", "cannot create the directory"],
    );
    assert_rejected(
        "compare mf --train r.tsv --html no/page.html",
        &["--html no/page.html", "cannot write the file"],
    );
    assert_rejected("data r.tsv --write no/copy.tsv", &["--write no/copy.tsv", "cannot write the file"]);
    // The directories created by the writability check are removed.
    dir.run_line("train mf --train none.tsv --out a/b/c").assert_rejected(&["none.tsv"]);
    assert!(!dir.path("a").exists());
}

/// Uses a directory under /proc, to which not even root can write.
#[cfg(target_os = "linux")]
#[test]
fn read_only_directories_are_rejected_before_training() {
    let dir = TestDir::new();
    dir.write("r.tsv", VALID_RATINGS);
    let assert_rejected = |line: &str, parts: &[&str]| drop(dir.run_line(line).assert_rejected(parts));
    assert_rejected(
        "train mf --train r.tsv --out /proc/x",
        &["--out /proc/x", "cannot create the directory"],
    );
    assert_rejected("train mf --train r.tsv --out /proc", &["--out /proc", "the directory is not writable"]);
    assert_rejected(
        "compare mf --train r.tsv --out /proc/x",
        &["--out /proc/x", "cannot create the directory"],
    );
}

#[test]
fn eval_interval_beyond_the_last_epoch_warns() {
    let dir = TestDir::new();
    dir.write("r.tsv", VALID_RATINGS);
    let warned =
        dir.run_line("train mf --train r.tsv --epochs 2 --eval-every 9 --until train_rmse<=9").assert_exit(0);
    let line = warned.err.lines().nth(1).unwrap_or_default(); // the first line summarizes the data
    assert!(line.contains("--eval-every 9 exceeds --epochs 2") && line.contains("train_rmse<=9"), "{warned}");
    let unwarned = dir.run_line("train mf --train r.tsv --epochs 2 --eval-every 2").assert_exit(0);
    assert!(!unwarned.err.contains("--eval-every"), "{unwarned}");
}

#[test]
fn rejected_run_leaves_its_directory_reusable() {
    let dir = TestDir::new();
    dir.write("r.tsv", VALID_RATINGS);
    dir.run_line("train mf --train r.tsv --out o --quiet --until rsme<=0.9").assert_rejected(&["rsme"]);
    dir.run_line("train mf --train r.tsv --out o --set rank=0").assert_rejected(&["rank"]);
    dir.run_line("train mf --train r.tsv --out o").assert_exit(0);
    let output = dir.run_line("train mf --train r.tsv --out o").assert_rejected(&[
        "o: this directory already contains a run",
        "it has finished",
        "--out",
    ]);
    assert!(!output.err.contains("training"), "{output}");
    dir.run_line("train mf --train r.tsv --out o --workers 2 --cluster processes")
        .assert_rejected(&["o: this directory already contains a run"]);
}

#[test]
fn run_files_are_validated() {
    let dir = TestDir::new();
    dir.write("a.svm", VALID_ROWS).write("b.svm", "1 0:1\n2 1:1\n");
    let prefix = "model = \"softmax\"\ntrain = \"a.svm\"\n";
    let assert_rejected = |text: &str, parts: &[&str]| {
        dir.write("run.toml", format!("{prefix}{text}"));
        dir.run_line("train run.toml").assert_rejected(parts);
    };
    assert_rejected("lane = 3\n", &["run.toml:3", "lane", "did you mean lanes?"]);
    assert_rejected("lanes = \"three\"\n", &["run.toml:3", "three", "a whole number"]);
    assert_rejected("lanes = \n", &["run.toml:3"]);
    assert_rejected("seed = 1\nseed = 2\n", &["run.toml:4", "duplicate"]);
    assert_rejected("zerobased = true\n", &["run.toml:3", "did you mean zero_based?"]);
    assert_rejected("format = \"tsv\"\n", &["tsv", "svmlight"]);
    assert_rejected("[set]\nd = 3\n", &["no setting d", "c"]);
    assert_rejected("[set]\nc = \"much\"\n", &["c=much", "much"]);
    dir.run_line("train no.toml").assert_rejected(&["no.toml", "cannot read"]);
    let keys =
        "train = \"b.svm\"\nmodel = \"softmax\"\nepochs = 2\nblocks = 2\nlanes = 2\nformat = \"svmlight\"\n";
    dir.write("run.toml", keys);
    dir.run_line("train run.toml").assert_rejected(&["b.svm:1", "0"]);
    dir.write("run.toml", format!("{keys}zero_based = true\nout = \"o\"\n[set]\nc = 2.0\n"));
    let output = dir.run_line("train run.toml --json").assert_exit(0);
    assert_eq!(
        (&output.json()["epochs"], &output.json()["settings"]["c"]),
        (&2.into(), &2.0.into()),
        "{output}"
    );
    // A trained model reads new data with the options of its training data.
    dir.run_line("eval o b.svm").assert_exit(0);
}

#[test]
fn rendezvous_times_out_after_the_stall_timeout() {
    let dir = TestDir::new();
    dir.write("hosts", crate::common::addresses(2).join("\n"));
    let line = "train mf --train synth:mf --cluster hosts:hosts --rank 0 --stall-timeout 0.5";
    dir.run_line(line)
        .assert_exit(1)
        .assert_error(&["expected 2 ranks, 1 joined within 0.5 s", "rank 1 is missing"]);
}

/// Clustering ignores labels, whereas classification needs at least two classes.
#[test]
fn single_label_suffices_only_for_clustering() {
    let dir = TestDir::new();
    dir.write("a.svm", "1 1:0 2:1\n1 1:0.1 2:1\n1 1:5 2:7\n1 1:5.1 2:7\n");
    let output = dir.run_line("train kmeans --train a.svm --set clusters=2 --epochs 5 --json").assert_exit(0);
    assert!(
        output.out.contains("\"train_objective\":0.0024")
            || output.out.contains("\"train_objective\":0.0025"),
        "{output}"
    );
    dir.run_line("train softmax --train a.svm").assert_rejected(&["a.svm", "at least two classes"]);
}
