//! Tests of human-readable output: exported tables, convergence warnings, model descriptions and plans.

use crate::common::{TestDir, assert_contains, dunlin};

#[test]
fn mf_writes_factors_by_original_id() {
    let dir = TestDir::new();
    let ratings: String = (0..60).map(|n| format!("u{}\ti{}\t{}\n", n % 7, n % 11, 1 + n % 5)).collect();
    std::fs::write(dir.path("ratings.tsv"), ratings).unwrap();
    let train = "train mf --train ratings.tsv --set rank=3 --workers 2 --epochs 2 --quiet --out run";
    dunlin(&dir, train).assert_exit(0);
    for (file, rows, id) in [("run/users.tsv", 7, "u3"), ("run/items.tsv", 11, "i10")] {
        let text = dir.text(file);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!((lines.len(), lines[0]), (rows + 1, "id\tbias\tfactor_0\tfactor_1\tfactor_2"), "{text}");
        let row = lines.iter().find(|line| line.split('\t').next() == Some(id)).unwrap();
        let numbers: Vec<f32> = row.split('\t').skip(1).map(|number| number.parse().unwrap()).collect();
        assert!(numbers.len() == 4 && numbers.iter().all(|n| n.is_finite() && *n != 0.0), "{row}");
    }
}

/// An `auto` setting can resolve differently under each strategy, and loading must restore the value used in
/// training.
#[test]
fn every_model_loads_after_training_under_any_strategy() {
    let dir = TestDir::new();
    for model in dunlin_models::MODELS {
        let data = match model.name {
            "mf" | "implicit" => "sample:ratings",
            "lda" | "lda-vb" => "sample:documents",
            "lenet" => "synth:softmax?n=200&columns=256",
            "logistic" => "synth:softmax?classes=2&n=200&columns=30",
            _ => "sample:digits",
        };
        for strategy in model.strategies {
            let (name, strategy) = (model.name, strategy.name());
            let out = format!("{name}-{strategy}");
            let train = format!("train {name} --train {data} --strategy {strategy} --lanes 2 --epochs 1");
            dunlin(&dir, &format!("{train} --quiet --out {out}")).assert_exit(0);
            dunlin(&dir, &format!("eval {out} {data}")).assert_exit(0);
            let files = std::fs::read_dir(dir.path(&out)).unwrap().map(|entry| entry.unwrap().file_name());
            let mut exports = files
                .flat_map(|file| file.into_string())
                .filter(|file| file.ends_with(".tsv") || file.ends_with(".txt"));
            assert_eq!(exports.find(|file| !model.exports.contains(&file.as_str())), None, "{out}");
        }
    }
}

#[test]
fn model_worse_than_zero_weights_warns() {
    let dir = TestDir::new();
    let train = "train ds-softmax --train sample:digits --set solver=stochastic --set rate=0.5 --epochs 1";
    let run = dunlin(&dir, train).assert_exit(0);
    assert_eq!(
        run.err.contains("worse than all-zero weights"),
        run.out.contains("objective_of_zero_weights"),
        "{run}"
    );
    assert!(run.err.contains("worse than all-zero weights"), "{run}");
}

#[test]
fn unconverged_run_warns() {
    let dir = TestDir::new();
    let train = "train softmax --train sample:digits --set tolerance=1e-3 --set c=0.01 --epochs";
    let unconverged = dunlin(&dir, &format!("{train} 2 --out short --checkpoint-epochs 1")).assert_exit(0);
    let warning = "not converged after 2 epochs: relative_gap";
    assert!(unconverged.err.contains(warning) && unconverged.err.contains("tolerance 1e-3"), "{unconverged}");
    assert!(unconverged.out.contains("2 (ended by: epochs, not converged)"), "{unconverged}");
    // Resuming a run that has no epochs left keeps its stop reason.
    let resumed =
        dunlin(&dir, &format!("{train} 2 --out short --resume --json --checkpoint-epochs 1")).assert_exit(0);
    assert_eq!(resumed.json()["reason"], "epochs_used_up", "{resumed}");
    assert_contains(&dunlin(&dir, "show short").assert_exit(0).out, "ended by --epochs 2, not converged");
    let compared =
        dunlin(&dir, &format!("{} 2", train.replace("train softmax", "compare softmax"))).assert_exit(0);
    assert!(compared.out.matches("epochs, not converged").count() == 2, "{compared}");
    assert!(compared.err.matches(warning).count() == 2, "{compared}");
    let converged = dunlin(&dir, &format!("{train} 400")).assert_exit(0);
    assert!(
        converged.out.contains("ended by: converged") && !converged.err.contains("not converged"),
        "{}",
        converged.err
    );
    assert!(!dunlin(&dir, &format!("{train} 2 --quiet")).assert_exit(0).err.contains("not converged"));
}

#[test]
fn softmax_writes_the_largest_and_smallest_weights_of_every_class() {
    let dir = TestDir::new();
    dunlin(&dir, "train softmax --train sample:digits --set bias=true --epochs 3 --quiet --out run")
        .assert_exit(0);
    let text = dir.text("run/weights.tsv");
    let rows: Vec<(&str, f32)> = text
        .lines()
        .skip(1)
        .map(|line| (line.split('\t').next().unwrap(), line.rsplit('\t').next().unwrap().parse().unwrap()))
        .collect();
    for class in ["0", "9"] {
        let weights: Vec<f32> = rows.iter().filter(|row| row.0 == class).map(|row| row.1).collect();
        assert_eq!(weights.len(), 40, "{text}");
        assert!(
            weights.windows(2).all(|pair| pair[0] >= pair[1]) && weights[0] > 0.0 && weights[39] < 0.0,
            "{text}"
        );
    }
    assert_eq!(rows.len(), 400);
}

#[test]
fn lda_writes_the_likeliest_words_of_every_topic() {
    let dir = TestDir::new();
    let counts: String = (1..=8)
        .flat_map(|document| (1..=3).map(move |word| (document, word)))
        .map(|(document, word)| format!("{document} {} {}\n", word + 3 * (document % 2), 5 - word))
        .collect();
    std::fs::write(dir.path("docword.tea.txt"), format!("8\n6\n24\n{counts}")).unwrap();
    std::fs::write(dir.path("vocab.tea.txt"), "tea\ncup\npot\ncar\nroad\nwheel\n").unwrap();
    let train = "train lda --train docword.tea.txt --set topics=2 --epochs 30 --quiet --out run";
    dunlin(&dir, train).assert_exit(0);
    let text = dir.text("run/topics.txt");
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 2, "{text}");
    for (number, line) in lines.iter().enumerate() {
        assert_contains(line, &format!("topic {number} ("));
        let words =
            line.split_once(':').unwrap().1.split(',').map(|word| word.trim().split_once(' ').unwrap());
        let probabilities: Vec<f64> = words.map(|(_, probability)| probability.parse().unwrap()).collect();
        assert!(probabilities.windows(2).all(|pair| pair[0] >= pair[1]), "{text}");
        assert!(probabilities.iter().sum::<f64>() < 1.001 && probabilities[0] > 0.2, "{text}");
    }
    assert!(["tea", "road"].iter().all(|word| text.contains(word)), "{text}");
}

#[test]
fn dml_writes_the_map_and_the_metric() {
    let dir = TestDir::new();
    dunlin(&dir, "train dml --train sample:digits --epochs 1 --quiet --out run").assert_exit(0);
    let read = |file: &str| -> Vec<Vec<f64>> {
        let text = dir.text(file);
        text.lines().map(|line| line.split('\t').map(|number| number.parse().unwrap()).collect()).collect()
    };
    let (map, metric) = (read("run/map.tsv"), read("run/metric.tsv"));
    assert_eq!((metric.len(), metric[0].len(), map[0].len()), (64, 64, 64));
    let product: f64 = map.iter().map(|row| row[20] * row[30]).sum();
    assert!((product - metric[20][30]).abs() < 1e-9, "{product} {}", metric[20][30]);
    assert!(metric[20][20] > 0.0 && metric[20][30] == metric[30][20]);
}

/// Returns the model's default maximum number of epochs.
fn default_epochs(model: &str) -> usize {
    match model {
        "lda" => 500,
        "softmax" => 200,
        _ => 20,
    }
}

#[test]
fn models_are_described() {
    let dir = TestDir::new();
    let list = dunlin(&dir, "models").assert_exit(0);
    for (model, parts) in [
        (
            "mf",
            [
                "rank            32        whole number, 1 to 4096",
                "schedule        inverse   constant, inverse or power",
                "test_rmse (with --test)",
            ],
        ),
        (
            "lda",
            [
                "beta            0.01      number, above 0, tokens",
                "word_topic      words x topics",
                "heldout_loglik_per_token (with --test)",
            ],
        ),
        (
            "softmax",
            [
                "bias            auto      auto, free, true or false",
                "strategies  allreduce (default), bsp",
                "relative_gap",
            ],
        ),
        (
            "dml",
            ["held_out        0.1       number, 0 to 0.5", "moments         features x 2", "train_pair_loss"],
        ),
    ] {
        assert!(list.out.lines().any(|line| line.starts_with(model)), "{list}");
        let output = dunlin(&dir, &format!("models {model}")).assert_exit(0);
        parts.iter().for_each(|part| assert_contains(&output.out, part));
        assert_contains(
            &output.out,
            &format!("epochs      at most {}, unless --epochs is set", default_epochs(model)),
        );
        let json = dunlin(&dir, &format!("models {model} --json")).assert_exit(0).json();
        let descriptions = json["about_settings"].as_array().unwrap();
        assert_eq!(descriptions.len(), json["settings"].as_object().unwrap().len(), "{json}");
        for setting in descriptions {
            assert_eq!(setting["default"], json["settings"][setting["name"].as_str().unwrap()], "{setting}");
        }
    }
    // A model can raise the default number of epochs.
    assert_eq!(dunlin(&dir, "models lasso --json").assert_exit(0).json()["epochs"], 1000);
}

#[test]
fn the_example_of_every_model_runs() {
    let dir = TestDir::new();
    for model in dunlin_models::MODELS {
        let output = dunlin(&dir, &format!("models {}", model.name)).assert_exit(0);
        let example = output.out.lines().find_map(|line| line.strip_prefix("example     dunlin ")).unwrap();
        // Remove the shell quotes.
        dunlin(&dir, &format!("{} --quiet", example.replace('\'', ""))).assert_exit(0);
    }
}

#[test]
fn popular_item_does_not_cause_divergence_on_several_lanes() {
    let dir = TestDir::new();
    let output = dunlin(&dir, "train mf --train sample:ratings --workers 4 --strategy bsp --epochs 3 --json")
        .assert_exit(0);
    let rmse = output.json()["metrics"]["train_rmse"].as_f64().unwrap();
    assert!(rmse < 0.6, "{output}");
}

/// Returns images and labels in MNIST format. Each image has a bright rectangle on the left or right side.
fn images(count: u32) -> (Vec<u8>, Vec<u8>) {
    let idx_header = |dimensions: u8, sizes: &[u32]| -> Vec<u8> {
        [vec![0, 0, 8, dimensions], sizes.iter().flat_map(|size| size.to_be_bytes()).collect()].concat()
    };
    let (mut pixels, mut labels) = (idx_header(3, &[count, 16, 18]), idx_header(1, &[count]));
    for item in 0..count {
        let side = item % 2;
        let is_bright =
            |index: u32| index / 18 > item % 5 && index / 18 < 12 && (index % 18 < 8) == (side == 0);
        pixels.extend((0..16 * 18).map(|index| if is_bright(index) { 200 } else { 3 * (index % 7) as u8 }));
        labels.push(side as u8);
    }
    (pixels, labels)
}

#[test]
fn images_are_learned_and_new_ones_need_no_labels() {
    let dir = TestDir::new();
    let (pixels, labels) = images(200);
    std::fs::create_dir_all(dir.path("new")).unwrap();
    for (name, bytes) in [
        ("train-images-idx3-ubyte", &pixels),
        ("train-labels-idx1-ubyte", &labels),
        ("new/some-images-idx3-ubyte", &images(6).0),
    ] {
        std::fs::write(dir.path(name), bytes).unwrap();
    }
    let invalid =
        dunlin(&dir, "train lenet --train train-images-idx3-ubyte --set image=18x18").assert_exit(2);
    assert!(invalid.err.contains("does not match rows of 288 values"), "{invalid}");
    let train = "train lenet --train train-images-idx3-ubyte --set image=16x18 --epochs 3 --out run --quiet";
    dunlin(&dir, train).assert_exit(0);
    let output = dunlin(&dir, "predict run new/some-images-idx3-ubyte --labels").assert_exit(0);
    assert_eq!(output.out.split_whitespace().collect::<Vec<_>>(), ["0", "1", "0", "1", "0", "1"], "{output}");
    let rejected = dunlin(&dir, "eval run new/some-images-idx3-ubyte").assert_exit(2);
    assert!(rejected.err.contains("label"), "{rejected}");
}

#[test]
fn plan_estimates_epoch_time_on_simulated_clusters() {
    let dir = TestDir::new();
    let plan = "plan mlp --train sample:digits --ranks 3 --strategies allreduce,gossip --price 0.5 --epochs 2 --json";
    let plan = dunlin(&dir, plan).assert_exit(0);
    let plan: serde_json::Value = serde_json::from_str(&plan.out).unwrap();
    let rows = plan["rows"].as_array().unwrap();
    let configurations: Vec<(u64, &str)> =
        rows.iter().map(|row| (row["ranks"].as_u64().unwrap(), row["strategy"].as_str().unwrap())).collect();
    assert_eq!(configurations, [(1, "one machine"), (3, "allreduce"), (3, "gossip")]);
    let number = |row: usize, name: &str| rows[row][name].as_f64().unwrap();
    assert!((0..3).all(|row| number(row, "epoch_seconds") > 0.0 && number(row, "cost") > 0.0), "{plan}");
    assert!(number(1, "waiting") > number(2, "waiting"), "gossip must wait less than allreduce: {plan}");
    for (invalid, message) in [
        ("plan mlp --train sample:digits --net fast", "--net"),
        ("plan mlp --train sample:digits --ranks 1", "expected 2 to 1000"),
        ("plan mlp --train sample:digits --workers 2", "in the simulator"),
    ] {
        let rejected = dunlin(&dir, invalid).assert_exit(2);
        assert!(rejected.err.contains(message), "{rejected}");
    }
}

#[test]
fn outputs_never_replace_inputs_or_the_files_of_a_run() {
    let dir = TestDir::new();
    dir.write("a.csv", "x,label\n1,0\n2,1\n").write("r.tsv", "1\t1\t4\n2\t2\t2\n1\t2\t3\n2\t1\t1\n");
    dir.write("new.txt", "x\n1\n")
        .write("docword.txt", "1\n2\n2\n1 1 9\n1 2 9\n")
        .write("words", "cat\ndog\n");
    dir.write("trace", "0,4\n1,3\n").write("prices", "seconds,zone,dollars_per_hour\n0,a,1\n");
    dunlin(&dir, "train logistic --train a.csv --out run --quiet").assert_exit(0);
    for (line, file) in [
        ("predict run new.txt --output", "a.csv"),
        ("export run --onnx --output", "a.csv"),
        ("show run --html", "a.csv"),
        ("data docword.txt --vocabulary words --write", "words"),
        ("compare lda --train docword.txt --vocabulary words --workers 2 --html", "words"),
        ("spot trace trace --html", "trace"),
        ("spot replay trace --model bert --html", "trace"),
        ("spot replay trace --model bert --prices prices --html", "prices"),
        ("predict run *.csv --output", "a.csv"),
        ("data a.csv --write", "a.csv"),
        ("train mf --train r.tsv --lanes 2 --strategy rotation:async --quiet --log-order", "r.tsv"),
        ("predict run a.csv --output", "run/model.json"),
        ("export run --onnx --output", "run/model.json"),
        ("show run --html", "run/events.jsonl"),
    ] {
        let contents = dir.text(file);
        assert_contains(&dunlin(&dir, &format!("{line} {file}")).assert_exit(2).err, "choose another name");
        assert_eq!(dir.text(file), contents, "{line}");
    }
    for _ in 0..2 {
        dunlin(&dir, "predict run *.csv --output run/predictions.tsv").assert_exit(0);
    }
}

#[test]
fn new_documents_are_read_with_their_own_vocabulary() {
    let dir = TestDir::new();
    dir.write("docword.old.txt", "2\n4\n4\n1 1 50\n1 2 50\n2 3 50\n2 4 50\n")
        .write("words.txt", "cat\ndog\ntax\nlaw\n");
    dir.write("docword.new.txt", "1\n4\n2\n1 1 9\n1 2 9\n").write("vocab.new.txt", "tax\nlaw\ncat\ndog\n");
    dir.write("docword.same.txt", "1\n4\n2\n1 3 9\n1 4 9\n");
    dunlin(&dir, "train lda --train docword.old.txt --vocabulary words.txt --set topics=2 --out run --quiet")
        .assert_exit(0);
    std::fs::remove_file(dir.path("words.txt")).unwrap();
    let predict = |name: &str| dunlin(&dir, &format!("predict run docword.{name}.txt")).assert_exit(0).out;
    assert_eq!(predict("new"), predict("same"));
    dir.write("vocab.same.txt", "CAT\nDOG\nTAX\nLAW\n");
    assert_contains(&dunlin(&dir, "predict run docword.same.txt").assert_exit(2).err, "--vocabulary");
}
