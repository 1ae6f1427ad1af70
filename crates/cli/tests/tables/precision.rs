//! Tests that features that single precision cannot represent are shifted or rejected.

use crate::common::{TestDir, dunlin};

const UNIX_TIME: usize = 1_766_188_800;

#[test]
fn an_offset_changes_no_prediction_in_any_format() {
    let dir = TestDir::new();
    let predictions = |start: usize, format: &str| {
        // The first rows are constant, so they do not reveal that an offset must be subtracted from the
        // column.
        let rows =
            || (0..300usize).map(|index| (usize::from(index > 275), start + index.saturating_sub(250)));
        dir.write("a.svm", rows().map(|(label, time)| format!("{label} 1:{time}\n")).collect::<String>());
        dir.write("a.csv", rows().map(|(label, time)| format!("{time},{label}\n")).collect::<String>());
        dunlin(&dir, &format!("train logistic --train a.{format} --out {format}{start}")).assert_exit(0);
        ["svm", "csv"].map(|new| dunlin(&dir, &format!("predict {format}{start} a.{new}")).assert_exit(0).out)
    };
    for format in ["svm", "csv"] {
        assert_eq!(predictions(UNIX_TIME, format), predictions(0, format), "{format}");
    }
}

#[test]
fn models_without_an_intercept_reject_a_column_lost_to_rounding() {
    let dir = TestDir::new();
    let table = |step: usize| {
        (0..40)
            .map(|index| format!("{},{},{}\n", UNIX_TIME + step * index, index % 3, index % 2))
            .collect::<String>()
    };
    dir.write("seconds.csv", format!("time,x,label\n{}", table(1))).write("days.csv", table(86_401));
    for model in ["nmf", "sparse-coding", "softmax --set bias=false"] {
        dunlin(&dir, &format!("train {model} --train seconds.csv"))
            .assert_rejected(&["\"time\"", "subtract 1766188800"]);
    }
    dir.write("a.mtx", "%%MatrixMarket matrix array real general\n2 1\n1700000001\n1700000009\n");
    dunlin(&dir, "train nmf --train a.mtx").assert_rejected(&["subtract 1700000001"]);
    dunlin(&dir, "train nmf --train days.csv --set components=2 --epochs 1").assert_exit(0);
}

#[test]
fn exact_values_far_from_zero_are_centered_or_rejected() {
    let dir = TestDir::new();
    let write = |base: u32| {
        let row = |row: u32| format!("{},{},{}\n", base + row % 12, row % 7, row % 12 / 6);
        dir.write("rows.csv", format!("month,noise,label\n{}", (0..240).map(row).collect::<String>()));
    };
    for model in ["logistic", "svm", "mlp"] {
        let [near, months, far] = [0, 202_401, 16_000_000].map(|base| {
            write(base);
            dir.run_line(&format!("train {model} --train rows.csv --test rows.csv --out {model}{base}"))
                .assert_exit(0);
            dir.logged_metrics(&format!("{model}{base}"))
        });
        assert_eq!([&months, &far], [&near; 2], "{model}");
    }
    write(202_401);
    dir.run_line("train dml --train rows.csv").assert_exit(2).assert_error(&["feature 0", "subtract 2024"]);
}

#[test]
fn placeholders_among_unix_times_give_a_warning_whose_advice_restores_the_fit() {
    let dir = TestDir::new();
    let train = |placeholder: &str| {
        let row = |row: usize| match row % 10 {
            9 => format!("{placeholder},1,0\n"),
            _ => format!("{},0,{}\n", UNIX_TIME + row % 97, row % 97),
        };
        dir.write("rows.csv", format!("time,unknown,target\n{}", (0..500).map(row).collect::<String>()));
        dir.run_line(&format!("train lasso --train rows.csv --missing mean --out run{placeholder}"))
            .assert_exit(0)
            .err
    };
    let expected = r#"column "time" has values from 1766188800 to 1766188896, but also -1, which"#;
    assert!(train("-1").contains(expected));
    assert!(!train("").contains("placeholders"));
    let predictions = dir.run_line("predict run rows.csv").assert_exit(0).out;
    let prediction: f64 = predictions.lines().nth(90).unwrap().parse().unwrap();
    assert!((prediction - 90.0).abs() < 0.5, "{prediction}");
}
