//! Tests of the pipeline simulation against closed forms and brute force, and of its input validation.

use super::partition::Partitioning;
use super::schedule::{Stage, one_forward_one_backward};
use super::*;
use dunlin_rng::stream;

fn tiny() -> LayerTable {
    let text = "model,tiny\nglobal_batch,8\nmicro_batch,1\nsequence,1\nhidden,1\nnetwork,0,0\nnetwork,1000000,0\n\
        tied_embedding,no\n\
        layer,count,forward_ms,backward_ms,optimizer_ms,activation_mib,parameters\nblock,4,1,2,0,1024,0\n";
    LayerTable::read(text.as_bytes(), "tiny").unwrap()
}

#[test]
fn equal_stages_without_transfers_match_closed_form() {
    for (stages, micro_batches) in [(1, 1), (1, 7), (4, 1), (4, 3), (4, 8), (7, 20)] {
        let stage_times = vec![Stage { forward_ms: 1.0, backward_ms: 2.0 }; stages];
        let ends = one_forward_one_backward(&stage_times, micro_batches, 0.0);
        let expected = (micro_batches + stages - 1) as f64 * 3.0;
        assert_eq!(ends[0], expected, "{stages} stages, {micro_batches} micro-batches");
    }
}

#[test]
fn one_micro_batch_crosses_every_hop_twice() {
    let stage_times = vec![Stage { forward_ms: 1.0, backward_ms: 2.0 }; 5];
    assert_eq!(one_forward_one_backward(&stage_times, 1, 0.5)[0], 15.0 + 2.0 * 4.0 * 0.5);
}

#[test]
fn slowest_stage_limits_throughput() {
    let mut stage_times = vec![Stage { forward_ms: 1.0, backward_ms: 1.0 }; 3];
    stage_times[1] = Stage { forward_ms: 4.0, backward_ms: 6.0 };
    let extra_ms = one_forward_one_backward(&stage_times, 201, 0.0)[0]
        - one_forward_one_backward(&stage_times, 101, 0.0)[0];
    assert_eq!(extra_ms, 1000.0);
}

#[test]
fn balanced_partition_is_optimal() {
    let mut rng = stream(7, "cuts", &[]);
    for case in 0..60 {
        let layers = 1 + rng.below(9);
        let weights: Vec<f64> = (0..layers).map(|_| rng.below(5) as f64).collect();
        let partitions = Partitioning::Balanced.boundaries_by_depth(&weights, layers);
        for (stages, bounds) in (1..=layers).zip(&partitions) {
            assert_eq!((bounds.len(), bounds[0], bounds[stages]), (stages + 1, 0, layers));
            assert!(
                bounds.windows(2).all(|pair| pair[0] < pair[1]),
                "seed 7, case {case}: {weights:?} {bounds:?}"
            );
            let heaviest = |bounds: &[usize]| {
                bounds
                    .windows(2)
                    .map(|ends| weights[ends[0]..ends[1]].iter().sum::<f64>())
                    .fold(0.0, f64::max)
            };
            let mut minimum = f64::INFINITY;
            for chosen in 0u32..1 << (layers - 1) {
                if chosen.count_ones() as usize + 1 == stages {
                    let inner = (1..layers).filter(|bound| chosen >> (bound - 1) & 1 == 1);
                    let candidate: Vec<usize> = std::iter::once(0).chain(inner).chain([layers]).collect();
                    minimum = minimum.min(heaviest(&candidate));
                }
            }
            assert_eq!(heaviest(bounds), minimum, "seed 7, case {case}: {weights:?} {bounds:?}");
        }
    }
}

#[test]
fn even_partition_gives_the_remainder_to_early_stages() {
    assert_eq!(Partitioning::Even.boundaries_by_depth(&[1.0; 7], 3)[2], [0, 3, 5, 7]);
}

#[test]
fn profile_contains_every_feasible_layout() {
    let entries = simulate_all_layouts(&tiny(), &Settings::default(), 6).unwrap();
    let layouts: Vec<(u32, u32)> =
        entries.iter().map(|entry| (entry.layout.pipelines, entry.layout.stages)).collect();
    assert_eq!(
        layouts,
        [(1, 1), (1, 2), (1, 3), (1, 4), (2, 1), (2, 2), (2, 3), (3, 1), (3, 2), (4, 1), (5, 1), (6, 1)]
    );
    assert_eq!(entries[0].iteration_ms, Some(96.0), "8 samples x 4 layers x 3 ms");
    assert_eq!(entries[3].iteration_ms, Some(33.0), "8 + 3 slots of 3 ms");
    assert_eq!(entries[3].samples_per_second(8), 8.0 * 1e3 / 33.0);
    let best = fastest_by_machine_count(&entries, 6);
    assert_eq!(best[0].unwrap().layout, Layout::new(1, 1));
    assert_eq!(best[3].unwrap().layout, Layout::new(4, 1), "data parallelism has no pipeline bubble");
    assert_eq!(best[4].unwrap().layout, Layout::new(4, 1), "a fifth machine would not shorten ceil(8 / D)");
}

#[test]
fn memory_limit_triggers_recomputation_or_rejection() {
    let mut table = tiny();
    table.memory_gib = 5.0;
    let four_stages = Layout::new(1, 4);
    let simulate = |table: &LayerTable, rule| {
        simulate_layout(table, &Settings { recompute: rule, ..Settings::default() }, four_stages).unwrap()
    };
    let entry = simulate(&table, Recompute::Rule);
    assert_eq!((entry.memory_gib, entry.recomputing), (4.0, 0), "4 micro-batches in flight, 1 GiB each");
    table.memory_gib = 3.5;
    let entry = simulate(&table, Recompute::Rule);
    assert_eq!(entry.recomputing, 1, "only the first stage recomputes: {entry:?}");
    assert!(entry.iteration_ms.unwrap() > 33.0 && entry.memory_gib < 3.5);
    let entry = simulate(&table, Recompute::Never);
    assert_eq!(entry.iteration_ms, None);
    assert_eq!(entry.refused.unwrap(), "stage 1 of 4 needs 4.0 GiB, a machine has 3.5");
    table.layers.iter_mut().for_each(|layer| layer.parameters = 1e9);
    let entry = simulate(&table, Recompute::Rule);
    assert!(
        entry.refused.unwrap().contains("needs 12.2 GiB"),
        "12 bytes per parameter plus 1 GiB of activations"
    );
}

#[test]
fn fit_recovers_the_compute_scale() {
    let table = LayerTable::built_in("gpt-2").unwrap().unwrap();
    let settings = Settings { compute_scale: 0.02 * 1.05f64.powi(70), ..Settings::default() };
    let entries = simulate_all_layouts(&table, &settings, 12).unwrap();
    let measured: Vec<Measurement> = entries
        .iter()
        .filter_map(|entry| Some(Measurement { layout: entry.layout, iteration_ms: entry.iteration_ms? }))
        .collect();
    let fit = fit(&table, &Settings::default(), &measured).unwrap();
    assert!((fit.compute_scale / settings.compute_scale - 1.0).abs() < 1e-9, "{fit:?}");
    assert!(
        fit.worst_error < 1e-9 && fit.rank_correlation > 0.999 && fit.regret.iter().all(|(_, r)| *r == 0.0)
    );
}

#[test]
fn built_in_tables_and_network_parse() {
    for (name, layers, parameters) in [
        ("gpt-1.5b", 50, 1.6398e9),
        ("gpt-2", 26, 4.064e8),
        ("gpt-2.7b", 34, 2.7812e9),
        ("gpt-6.7b", 38, 7.67855e9),
    ] {
        let table = LayerTable::built_in(name).unwrap().unwrap();
        assert_eq!((table.model.as_str(), table.layers.len()), (name, layers));
        assert!((table.parameters() / parameters - 1.0).abs() < 1e-3, "{name}: {}", table.parameters());
    }
    assert_eq!(LayerTable::built_in_names().count(), 4);
    let network = Network::ten_gigabit();
    assert!((network.time_ms(1048576.0) - 1.428108).abs() < 1e-9);
    assert!((network.time_ms(1.5 * 1048576.0) - (1.428108 + 3.006771) / 2.0).abs() < 1e-9);
    assert!((network.time_ms(0.0) - 0.142907).abs() < 1e-9);
    let slope = 1198.2559 - 601.380752;
    assert!((network.time_ms(3.0 * 536870912.0) - (1198.2559 + slope)).abs() < 1e-6, "beyond the table");
}

#[test]
fn invalid_tables_are_rejected_with_line_numbers() {
    let good = "model,m\nglobal_batch,8\nmicro_batch,1\nsequence,1\nhidden,1\n";
    let header = "layer,count,forward_ms,backward_ms,optimizer_ms,activation_mib,parameters\n";
    let cases = [
        (String::new(), "t: no layers"),
        (good.into(), "t: no layers"),
        (format!("{good}{header}"), "t: no layers"),
        (format!("{good}{header}a,1,1,1\n"), "t:7: 4 fields, but a layer needs 7"),
        (
            format!("{good}{header}a,0,1,1,0,0,0\n"),
            "t:7: count \"0\" is invalid: expected an integer from 1 to 1024",
        ),
        (format!("{good}{header}a,1000,1,1,0,0,0\nb,25,1,1,0,0,0\n"), "t:8: more than 1024 layers"),
        (
            format!("{good}{header}a,1,-1,1,0,0,0\n"),
            "t:7: forward_ms \"-1\" is invalid: expected a number from 0",
        ),
        (format!("{good}{header}a,1,nan,1,0,0,0\n"), "t:7: forward_ms \"nan\""),
        (format!("{good}{header}a,1,0,0,0,0,0\n"), "t: every layer takes 0 ms"),
        (format!("{good}hidden,2\n"), "t:6: hidden is given a second time"),
        (format!("{good}speed,2\n"), "t:6: setting \"speed\" is unknown: expected model"),
        (format!("{good}layer,forward\n"), "t:6: header"),
        (format!("{good}memory_gib,0\n"), "t:6: memory_gib 0 is invalid: expected a positive number"),
        (format!("{good}tied_embedding,1\n"), "t:6: tied_embedding \"1\" is invalid: expected yes or no"),
        (format!("{good}network,5\n"), "t:6: \"network,5\" is invalid: expected network,BYTES,MICROSECONDS"),
        (format!("{good}network,5,1\n{header}a,1,1,1,0,0,0\n"), "t: network: 1 rows given, but at least 2"),
        (format!("model,m\n{header}a,1,1,1,0,0,0\n"), "t: the required setting global_batch is missing"),
        (
            "global_batch,4000000000000\n".into(),
            "t:1: global_batch \"4000000000000\" is invalid: expected a positive integer",
        ),
        (format!("# {}\n", "x".repeat(5000)), "t:1: a line of 5002 bytes"),
        ("\u{0}\u{1}".into(), "t:1: "),
    ];
    for (text, expected) in cases {
        let error = LayerTable::read(text.as_bytes(), "t").unwrap_err().to_string();
        assert!(error.starts_with(expected), "{text:?} gave {error:?}, expected {expected:?}");
    }
    assert!(LayerTable::read(&b"\xff\xfe"[..], "t").unwrap_err().to_string().starts_with("t:1: "));
}

#[test]
fn invalid_settings_are_rejected() {
    let table = tiny();
    let settings = Settings::default();
    for machines in [0, 1025] {
        assert!(simulate_all_layouts(&table, &settings, machines).is_err());
    }
    for compute_scale in [0.0, -1.0, f64::NAN, f64::INFINITY] {
        assert!(simulate_all_layouts(&table, &Settings { compute_scale, ..settings }, 4).is_err());
    }
    assert!(simulate_layout(&table, &settings, Layout::IDLE).is_err());
    assert!(simulate_layout(&table, &settings, Layout::new(1, 5)).is_err(), "5 stages of 4 layers");
    let many = LayerTable { global_batch: 1_000_000, ..table.clone() };
    assert!(simulate_all_layouts(&many, &settings, 2).unwrap_err().to_string().contains("limit of 16384"));
    assert!(fit(&table, &settings, &[]).is_err());
    assert!(Partitioning::parse("best").is_err() && Recompute::parse("maybe").is_err());
    let rows = "model,global_batch,micro_batch,dp,pp,iter_ms\ntiny,8,1,0,2,5\n";
    let error = Measurement::read(rows.as_bytes(), "f", "tiny").unwrap_err().to_string();
    assert!(error.starts_with("f:2: "), "{error}");
    assert!(
        Measurement::read(rows.as_bytes(), "f", "other")
            .unwrap_err()
            .to_string()
            .contains("no row of model other")
    );
}
