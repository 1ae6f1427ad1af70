//! What a person finds in a run folder beside the model.

use crate::common::{Folder, dunlin, holds};

#[test]
fn mf_writes_factors_by_original_id() {
    let folder = Folder::new();
    let ratings: String = (0..60).map(|n| format!("u{}\ti{}\t{}\n", n % 7, n % 11, 1 + n % 5)).collect();
    std::fs::write(folder.path("ratings.tsv"), ratings).unwrap();
    let train = "train mf --train ratings.tsv --set rank=3 --workers 2 --epochs 2 --quiet --out run";
    dunlin(&folder, train).exits(0);
    for (file, rows, id) in [("run/users.tsv", 7, "u3"), ("run/items.tsv", 11, "i10")] {
        let text = folder.text(file);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!((lines.len(), lines[0]), (rows + 1, "id\tbias\tfactor_0\tfactor_1\tfactor_2"), "{text}");
        let of_id = lines.iter().find(|line| line.split('\t').next() == Some(id)).unwrap();
        let numbers: Vec<f32> = of_id.split('\t').skip(1).map(|number| number.parse().unwrap()).collect();
        assert!(numbers.len() == 4 && numbers.iter().all(|n| n.is_finite() && *n != 0.0), "{of_id}");
    }
}

/// What `auto` comes to mean may depend on the strategy; a saved model is made again as it was.
#[test]
fn every_model_opens_whatever_it_was_trained_under() {
    let folder = Folder::new();
    for model in dunlin_models::MODELS {
        let data = match model.name {
            "mf" | "implicit" => "sample:ratings",
            "lda" | "lda-vb" => "sample:documents",
            "lenet" => "synth:softmax?n=200&columns=256",
            "logistic" => "synth:softmax?classes=2&n=200&columns=30",
            _ => "sample:digits",
        };
        for strategy in model.strategies {
            let (name, strategy) = (model.name, strategy.word());
            let out = format!("{name}-{strategy}");
            let train = format!("train {name} --train {data} --strategy {strategy} --lanes 2 --epochs 1");
            dunlin(&folder, &format!("{train} --quiet --out {out}")).exits(0);
            dunlin(&folder, &format!("eval {out} {data}")).exits(0);
        }
    }
}

#[test]
fn worse_than_nothing_is_said_to_be_so() {
    let folder = Folder::new();
    let train = "train ds-softmax --train sample:digits --set solver=stochastic --set rate=0.5 --epochs 1";
    let run = dunlin(&folder, train).exits(0);
    assert_eq!(
        run.err.contains("worse than all-zero weights"),
        run.out.contains("objective_of_zero_weights"),
        "{run}"
    );
    assert!(run.err.contains("worse than all-zero weights"), "{run}");
}

#[test]
fn a_model_that_can_tell_says_that_it_has_not_converged() {
    let folder = Folder::new();
    let train = "train softmax --train sample:digits --set tolerance=1e-3 --set c=0.01 --epochs";
    let short = dunlin(&folder, &format!("{train} 2 --out short --checkpoint-epochs 1")).exits(0);
    let said = "not converged after 2 epochs: relative_gap";
    assert!(short.err.contains(said) && short.err.contains("tolerance 1e-3"), "{short}");
    assert!(short.out.contains("2 (ended by: epochs, not converged)"), "{short}");
    // Over before it begins: as it was.
    let again =
        dunlin(&folder, &format!("{train} 2 --out short --resume --json --checkpoint-epochs 1")).exits(0);
    assert_eq!(again.object()["reason"], "epochs_used_up", "{again}");
    holds(&dunlin(&folder, "show short").exits(0).out, "ended by --epochs 2, not converged");
    let compared =
        dunlin(&folder, &format!("{} 2", train.replace("train softmax", "compare softmax"))).exits(0);
    assert!(compared.out.matches("epochs, not converged").count() == 2, "{compared}");
    assert!(compared.err.matches(said).count() == 2, "{compared}");
    let long = dunlin(&folder, &format!("{train} 400")).exits(0);
    assert!(long.out.contains("ended by: converged") && !long.err.contains("not converged"), "{}", long.err);
    assert!(!dunlin(&folder, &format!("{train} 2 --quiet")).exits(0).err.contains("not converged"));
}

#[test]
fn softmax_writes_the_largest_and_smallest_weights_of_every_class() {
    let folder = Folder::new();
    dunlin(&folder, "train softmax --train sample:digits --set bias=true --epochs 3 --quiet --out run")
        .exits(0);
    let text = folder.text("run/weights.tsv");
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
    let folder = Folder::new();
    let counts: String = (1..=8)
        .flat_map(|document| (1..=3).map(move |word| (document, word)))
        .map(|(document, word)| format!("{document} {} {}\n", word + 3 * (document % 2), 5 - word))
        .collect();
    std::fs::write(folder.path("docword.tea.txt"), format!("8\n6\n24\n{counts}")).unwrap();
    std::fs::write(folder.path("vocab.tea.txt"), "tea\ncup\npot\ncar\nroad\nwheel\n").unwrap();
    let train = "train lda --train docword.tea.txt --set topics=2 --epochs 30 --quiet --out run";
    dunlin(&folder, train).exits(0);
    let text = folder.text("run/topics.txt");
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 2, "{text}");
    for (number, line) in lines.iter().enumerate() {
        holds(line, &format!("topic {number} ("));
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
    let folder = Folder::new();
    dunlin(&folder, "train dml --train sample:digits --epochs 1 --quiet --out run").exits(0);
    let read = |file: &str| -> Vec<Vec<f64>> {
        let text = folder.text(file);
        text.lines().map(|line| line.split('\t').map(|number| number.parse().unwrap()).collect()).collect()
    };
    let (map, metric) = (read("run/map.tsv"), read("run/metric.tsv"));
    assert_eq!((metric.len(), metric[0].len(), map[0].len()), (64, 64, 64));
    let product: f64 = map.iter().map(|row| row[20] * row[30]).sum();
    assert!((product - metric[20][30]).abs() < 1e-9, "{product} {}", metric[20][30]);
    assert!(metric[20][20] > 0.0 && metric[20][30] == metric[30][20]);
}

/// Passes over the data at most, by default.
fn epochs(model: &str) -> usize {
    match model {
        "lda" => 500,
        "softmax" => 200,
        _ => 20,
    }
}

#[test]
fn models_are_described() {
    let folder = Folder::new();
    let list = dunlin(&folder, "models").exits(0);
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
        let told = dunlin(&folder, &format!("models {model}")).exits(0);
        parts.iter().for_each(|part| holds(&told.out, part));
        holds(&told.out, &format!("epochs      at most {}, unless --epochs is set", epochs(model)));
        let json = dunlin(&folder, &format!("models {model} --json")).exits(0).object();
        let about = json["about_settings"].as_array().unwrap();
        assert_eq!(about.len(), json["settings"].as_object().unwrap().len(), "{json}");
        for setting in about {
            assert_eq!(setting["default"], json["settings"][setting["name"].as_str().unwrap()], "{setting}");
        }
    }
    // A model may say that it wants more epochs.
    assert_eq!(dunlin(&folder, "models lasso --json").exits(0).object()["epochs"], 1000);
}

#[test]
fn the_example_of_every_model_runs() {
    let folder = Folder::new();
    for model in dunlin_models::MODELS {
        let told = dunlin(&folder, &format!("models {}", model.name)).exits(0);
        let example = told.out.lines().find_map(|line| line.strip_prefix("example     dunlin ")).unwrap();
        // The quotes are for a shell.
        dunlin(&folder, &format!("{} --quiet", example.replace('\'', ""))).exits(0);
    }
}

#[test]
fn an_item_that_most_rate_does_not_diverge_on_several_lanes() {
    let folder = Folder::new();
    let ran = dunlin(&folder, "train mf --train sample:ratings --workers 4 --strategy bsp --epochs 3 --json")
        .exits(0);
    let rmse = ran.object()["metrics"]["train_rmse"].as_f64().unwrap();
    assert!(rmse < 0.6, "{ran}");
}

/// Images in MNIST's form: a bright square on one side or the other.
fn images(count: u32) -> (Vec<u8>, Vec<u8>) {
    let head = |magic: u8, sizes: &[u32]| -> Vec<u8> {
        [vec![0, 0, 8, magic], sizes.iter().flat_map(|size| size.to_be_bytes()).collect()].concat()
    };
    let (mut pixels, mut labels) = (head(3, &[count, 16, 18]), head(1, &[count]));
    for item in 0..count {
        let side = item % 2;
        let is_bright = |at: u32| at / 18 > item % 5 && at / 18 < 12 && (at % 18 < 8) == (side == 0);
        pixels.extend((0..16 * 18).map(|at| if is_bright(at) { 200 } else { 3 * (at % 7) as u8 }));
        labels.push(side as u8);
    }
    (pixels, labels)
}

#[test]
fn images_are_learned_and_new_ones_need_no_labels() {
    let folder = Folder::new();
    let (pixels, labels) = images(200);
    std::fs::create_dir_all(folder.path("new")).unwrap();
    for (name, bytes) in [
        ("train-images-idx3-ubyte", &pixels),
        ("train-labels-idx1-ubyte", &labels),
        ("new/some-images-idx3-ubyte", &images(6).0),
    ] {
        std::fs::write(folder.path(name), bytes).unwrap();
    }
    let wrong = dunlin(&folder, "train lenet --train train-images-idx3-ubyte --set image=18x18").exits(2);
    assert!(wrong.err.contains("other images than rows of 288 numbers"), "{wrong}");
    let train = "train lenet --train train-images-idx3-ubyte --set image=16x18 --epochs 3 --out run --quiet";
    dunlin(&folder, train).exits(0);
    let told = dunlin(&folder, "predict run new/some-images-idx3-ubyte --labels").exits(0);
    assert_eq!(told.out.split_whitespace().collect::<Vec<_>>(), ["0", "1", "0", "1", "0", "1"], "{told}");
    let refused = dunlin(&folder, "eval run new/some-images-idx3-ubyte").exits(2);
    assert!(refused.err.contains("label"), "{refused}");
}

#[test]
fn a_plan_says_how_long_an_epoch_takes_on_machines_that_are_not_there() {
    let folder = Folder::new();
    let plan = "plan mlp --train sample:digits --ranks 3 --strategies allreduce,gossip --price 0.5 --epochs 2 --json";
    let plan = dunlin(&folder, plan).exits(0);
    let plan: serde_json::Value = serde_json::from_str(&plan.out).unwrap();
    let rows = plan["rows"].as_array().unwrap();
    let told: Vec<(u64, &str)> =
        rows.iter().map(|row| (row["ranks"].as_u64().unwrap(), row["strategy"].as_str().unwrap())).collect();
    assert_eq!(told, [(1, "one machine"), (3, "allreduce"), (3, "gossip")]);
    let number = |row: usize, name: &str| rows[row][name].as_f64().unwrap();
    assert!((0..3).all(|row| number(row, "epoch_seconds") > 0.0 && number(row, "cost") > 0.0), "{plan}");
    assert!(number(1, "waiting") > number(2, "waiting"), "who gossips waits for nobody: {plan}");
    for (wrong, says) in [
        ("plan mlp --train sample:digits --net fast", "--net"),
        ("plan mlp --train sample:digits --ranks 1", "expected 2 to 1000"),
        ("plan mlp --train sample:digits --workers 2", "in the simulator"),
    ] {
        let refused = dunlin(&folder, wrong).exits(2);
        assert!(refused.err.contains(says), "{refused}");
    }
}
