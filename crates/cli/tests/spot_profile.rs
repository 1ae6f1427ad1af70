//! Tests of `dunlin spot profile`.

use crate::common::{TestDir, assert_contains, dunlin};

const LAYERS: &str = "model,mine\nglobal_batch,64\nmicro_batch,1\nsequence,128\nhidden,256\n\n\
    layer,count,forward_ms,backward_ms,optimizer_ms,activation_mib,parameters\nblock,6,5,10,1,100,20000000\n";

#[test]
fn profile_round_trips_through_csv() {
    let dir = TestDir::new();
    std::fs::write(dir.path("layers.csv"), LAYERS).unwrap();
    let generated =
        dunlin(&dir, "spot profile layers.csv --machines 8 --compute-scale 0.5 --csv").assert_exit(0);
    std::fs::write(dir.path("profile.csv"), &generated.out).unwrap();
    assert!(
        generated
            .out
            .starts_with("model,global_batch,micro_batch,dp,pp,iter_ms,samples_per_s\nmine,64,1,1,1,")
    );
    let fitted = dunlin(&dir, "spot profile layers.csv --machines 8 --fit profile.csv --json").assert_exit(0);
    let object: serde_json::Value = serde_json::from_str(&fitted.out).unwrap();
    assert!((object["compute_scale"].as_f64().unwrap() / 0.5 - 1.0).abs() < 0.01, "{object}");
    assert!(object["fit"]["median_error"].as_f64().unwrap() < 0.01);
    assert_eq!(object["layouts"].as_array().unwrap().len(), generated.out.trim_end().lines().count() - 1);
    assert_eq!(object["best"].as_array().unwrap().len(), 8);
}

#[test]
fn report_names_layouts_that_do_not_fit() {
    let dir = TestDir::new();
    let page = dunlin(&dir, "spot profile gpt-6.7b --machines 12").assert_exit(0).out;
    assert_contains(&page, "stage 1 of 1 needs");
    assert_contains(&page, "does not fit");
    assert_contains(&page, "1x12");
}

#[test]
fn invalid_input_is_rejected() {
    let dir = TestDir::new();
    std::fs::write(dir.path("bad.csv"), LAYERS.replace("block,6", "block,-6")).unwrap();
    for (command, message) in [
        ("spot profile bad.csv", "bad.csv:8: count \"-6\" is invalid: expected an integer from 1"),
        ("spot profile missing.csv", "the built-in tables are gpt-1.5b"),
        ("spot profile .", "."),
        ("spot profile gpt-2 --machines 0", "machines 0 is out of range: expected 1 to 1024"),
        ("spot profile gpt-2 --machines 4000000000", "expected 1 to 1024"),
        ("spot profile gpt-2 --cut odd", "cut odd is invalid: expected balanced or even"),
        ("spot profile gpt-2 --compute-scale nan", "compute scale NaN"),
        ("spot profile gpt-2 --fit missing.csv", "--fit missing.csv: no such file"),
        ("spot profile gpt-2 --fit bad.csv", "no row of model gpt-2"),
        ("spot profile gpt-2 --json --csv", "cannot be used with"),
    ] {
        assert_contains(&dunlin(&dir, command).assert_exit(2).err, message);
    }
}
