//! `--weight`: rows count as their column says, wherever they are read and kept.

mod solvers;

use crate::common::{Folder, holds};

/// A table of birds, each with a weight, and the same with as many copies of each row as it says.
fn write(folder: &Folder) {
    let (mut weighted, mut copies) =
        (String::from("bill,wing,seen,species\n"), String::from("bill,wing,species\n"));
    for at in 0..240 {
        let (bill, wing, seen) = (20 + at * 7 % 13, 100 + at * 11 % 29, at % 4);
        let species = if bill * 3 + wing * 2 + at * 5 % 9 > 312 { "knot" } else { "dunlin" };
        weighted += &format!("{bill},{wing},{seen},{species}\n");
        copies += &format!("{bill},{wing},{species}\n").repeat(seen);
    }
    folder.write("weighted.csv", weighted).write("copies.csv", copies);
}

#[test]
fn rows_count_like_their_copies_in_memory_on_disk_and_in_processes() {
    let folder = Folder::new();
    write(&folder);
    let fine = "--set tolerance=1e-6";
    folder.say(&format!("train logistic --train copies.csv --test copies.csv {fine} --out copies")).exits(0);
    let evaluated =
        |out: &str, data: &str| folder.say(&format!("eval {out} {data} --json")).exits(0).object();
    let wanted = evaluated("copies", "copies.csv");
    let train =
        format!("train logistic --train weighted.csv --test weighted.csv --weight seen {fine} --lanes 2");
    for (out, how) in [
        ("threads", "--workers 1"),
        ("memory", "--workers 1 --memory 1GB"),
        ("processes", "--workers 2 --cluster processes"),
    ] {
        let ran = folder.say(&format!("{train} {how} --out {out}")).exits(0);
        holds(&ran.err, "column \"seen\" has the weights of rows");
        // The model knows which column it is.
        for data in ["weighted.csv", "copies.csv"] {
            let found = evaluated(out, data);
            for metric in ["test_accuracy", "test_log_loss"] {
                let [found, wanted] = [&found, &wanted].map(|all| all["metrics"][metric].as_f64().unwrap());
                assert!(
                    (found - wanted).abs() < 1e-3 * wanted,
                    "{out}, {data}: {metric} {found} for {wanted}"
                );
            }
        }
        assert!(folder.text(&format!("{out}/weights.tsv")).contains("\twing\t"));
    }
    let models = ["threads", "memory", "processes"]
        .map(|out| std::fs::read(folder.path(&format!("{out}/model.safetensors"))).unwrap());
    assert!(models[0] == models[1] && models[0] == models[2], "the same bits");
}

#[test]
fn what_knows_no_weights_says_so() {
    let folder = Folder::new();
    write(&folder);
    let refused = |run: &str, parts: &[&str]| {
        folder.say(run).exits(2).tells(parts);
    };
    refused(
        "train nmf --train weighted.csv --weight seen --label species",
        &["nmf", "the rows have weights"],
    );
    refused("train softmax --train weighted.csv --weight sen", &["--weight", "did you mean seen"]);
    refused("train softmax --train sample:digits --weight seen", &["--weight"]);
    refused("train mf --train sample:ratings --weight seen", &["--weight applies only to"]);
    let class = |value: &str| format!("train softmax --train weighted.csv --set class_weight={value}");
    refused(&class("owl=2"), &["there is no class owl", "dunlin, knot"]);
    refused(&class("balance"), &["class_weight=balance", "such as a=2,b=1"]);
    folder.say(&class("knot=2,dunlin=0.5")).exits(0);
    let told = folder.say("models softmax").exits(0).out;
    ["class_weight", "--weight COLUMN"].iter().for_each(|part| holds(&told, part));
}
