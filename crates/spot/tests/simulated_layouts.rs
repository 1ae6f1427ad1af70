//! Checks that the simulated layouts in `data/shapes` match the simulation, and tests how profiles use them.

#![allow(clippy::unwrap_used, reason = "a test")]

use dunlin_spot::account::shrink_to_fit;
use dunlin_spot::cost::{CostModel, Migration, Rules};
use dunlin_spot::pipeline::{LayerTable, Measurement, Settings, simulate_unmeasured_layouts};
use dunlin_spot::policy::Notice;
use dunlin_spot::profile::Profile;
use dunlin_spot::replay::{replay, throughput_upper_bound};
use dunlin_spot::trace::Availability;
use dunlin_spot::{Layout, PipelineGroup};

const TABLES: [(&str, &str); 2] = [
    ("gpt-1.5b", include_str!("../data/shapes/gpt-1.5b.csv")),
    ("gpt-6.7b", include_str!("../data/shapes/gpt-6.7b.csv")),
];

#[test]
fn built_in_layouts_match_the_simulation() {
    for (name, text) in TABLES {
        let table = LayerTable::built_in(name).unwrap().unwrap();
        let profile = Profile::built_in(name).unwrap();
        let batch_ms = 1e3 * f64::from(profile.global_batch);
        let measured: Vec<Measurement> = profile
            .measured()
            .into_iter()
            .map(|(layout, rate)| Measurement { layout, iteration_ms: batch_ms / rate })
            .collect();
        let header = text.lines().find_map(|line| line.strip_prefix("# compute_scale,")).unwrap();
        let (scale, machines) = header.split_once(",machines,").unwrap();
        let settings = Settings { compute_scale: scale.parse().unwrap(), ..Settings::default() };
        let generated =
            simulate_unmeasured_layouts(&table, &settings, &measured, machines.parse().unwrap()).unwrap();
        let generated: Vec<String> = generated
            .iter()
            .map(|entry| format!("{},{:.4}", entry.layout, entry.samples_per_second))
            .collect();
        let built_in: Vec<&str> = text.lines().filter(|line| !line.starts_with(['#', 'l'])).collect();
        assert_eq!(generated, built_in, "{name}: regenerate the file with the `shapes` example");
    }
}

#[test]
fn simulated_layouts_are_opt_in() {
    for (name, _) in TABLES {
        let measured_only = Profile::built_in(name).unwrap();
        let extended = measured_only.with_simulated_layouts();
        assert!(measured_only.layouts().iter().all(|layout| !layout.is_mixed()));
        assert!(extended.layouts().len() > measured_only.layouts().len());
        assert_eq!(extended.with_simulated_layouts().layouts(), extended.layouts());
        assert_eq!(extended.without_simulated_layouts().layouts(), measured_only.layouts());
        assert_eq!(extended.fingerprint(), measured_only.fingerprint());
        assert_eq!(extended.measured(), measured_only.measured());
        let mut gains = 0;
        for machines in 0..=32 {
            let (extended_best, measured_best) = (extended.best(machines), measured_only.best(machines));
            let (fast, slow) =
                (extended.samples_per_second(extended_best), measured_only.samples_per_second(measured_best));
            assert!(extended_best.machines() <= machines && fast >= slow, "{extended_best} {measured_best}");
            assert!(extended_best == measured_best || measured_only.samples_per_second(extended_best) == 0.0);
            gains += usize::from(fast > slow);
        }
        assert!(gains >= 8, "{name}: {gains}");
        // Parcae's cost model excludes simulated layouts.
        let costs = CostModel::with_rules(&extended, Rules::Published);
        assert_eq!(costs.profile().layouts(), measured_only.layouts());
        let costs = CostModel::with_rules(&measured_only, Rules::Corrected);
        assert_eq!(costs.profile().layouts(), extended.layouts());
        assert_eq!(costs.without_simulated_layouts().profile().layouts(), measured_only.layouts());
    }
}

#[test]
fn every_machine_works_in_one_stage_at_most() {
    for (name, _) in TABLES {
        let costs = CostModel::with_rules(&Profile::built_in(name).unwrap(), Rules::Corrected);
        for &layout in costs.profile().layouts() {
            let sum: u32 = layout.groups().map(|group| group.machines()).sum();
            assert_eq!(layout.machines(), sum);
            assert_eq!(Layout::parse(&layout.to_string()), Some(layout));
            for machines in 0..=34 {
                let shrunk = shrink_to_fit(&costs, layout, machines);
                assert!(shrunk.machines() <= machines, "{layout} on {machines}: {shrunk}");
                assert!(
                    shrunk.is_idle() || costs.profile().layouts().contains(&shrunk),
                    "{layout}: {shrunk}"
                );
                assert!(machines < layout.machines() || shrunk == layout);
            }
        }
    }
}

#[test]
fn shared_pipelines_keep_training() {
    let mixed = Layout::mixed((3, 7), (1, 9));
    assert_eq!(mixed.deeper, PipelineGroup { pipelines: 1, stages: 9 });
    assert_eq!(mixed.intersection(Layout::new(4, 7)), Layout::new(3, 7));
    assert_eq!(mixed.intersection(Layout::mixed((2, 9), (1, 7))), Layout::mixed((1, 7), (1, 9)));
    assert!(mixed.intersection(Layout::new(4, 8)).is_idle());
    let costs = CostModel::with_rules(&Profile::built_in("gpt-1.5b").unwrap(), Rules::Corrected);
    let ms = |lost, from, to| costs.expected_ms(Migration { machines: 32, lost, from, to });
    let (with_deep, shallow_only) = (Layout::mixed((2, 8), (1, 9)), Layout::new(2, 8));
    let pause = 35.0 + 240.0;
    assert_eq!(ms(0, with_deep, with_deep), 0.0);
    assert_eq!(ms(0, with_deep, shallow_only), pause, "the deeper pipeline is dropped");
    // Nine machines build and load a pipeline while the other two pipelines train. This costs more than a
    // pause and less than a full stop.
    let grown = ms(0, shallow_only, with_deep);
    let stage = costs.profile().network.transfer_ms(costs.profile().bytes(0..6));
    let stopped = costs.profile().costs.build_ms(8) + stage + pause;
    assert!(grown > pause && grown < stopped, "{grown}, stopped {stopped}");
}

#[test]
fn profile_files_can_define_simulated_layouts() {
    let parse_with_shapes = |shapes: &str| {
        let text = format!(
            r#"{{"name":"m","global_batch":64,"micro_batch":1,"layers":[{{"count":24,"parameters":1e7}}],
            "throughput":[[1,2,10],[2,2,19],[1,4,18]],"shapes":{{{shapes}}}}}"#
        );
        Profile::parse(&text, "m").map_err(|error| error.to_string())
    };
    let profile = parse_with_shapes(r#""1x2+1x3": 23, "1x3": 14, "2x2": 99"#).unwrap();
    assert_eq!((profile.best(5), profile.best(4)), (Layout::new(2, 2), Layout::new(2, 2)));
    let extended = profile.with_simulated_layouts();
    assert_eq!((extended.best(5), extended.best(3)), (Layout::mixed((1, 2), (1, 3)), Layout::new(1, 3)));
    assert_eq!(extended.samples_per_second(Layout::new(2, 2)), 19.0, "measurements take precedence");
    let trace = Availability::from_counts(60_000, &[5, 5, 4, 5, 3, 0, 5, 2, 5]);
    let costs = CostModel::with_rules(&profile, Rules::Corrected);
    for notice in [Notice::None, Notice::AtEvent, Notice::Seconds120] {
        let bound = throughput_upper_bound(&trace, &costs).unwrap();
        for policy in ["reactive-live", "parcae", "persistence", "dunlin", "parcae-truth"] {
            let replay = replay(policy, &trace, &costs, notice).unwrap();
            assert!(replay.samples_per_second <= bound + 1e-9, "{policy}: {bound}");
            for record in &replay.turns {
                assert!(record.spent.machines <= record.interval.after());
                assert!(!policy.starts_with("parcae") || !record.spent.layout.is_mixed());
            }
        }
    }
    for (shapes, expected) in [
        (r#""1x3+1x2": 5"#, "ascending depth"),
        (r#""0x3": 5"#, "PIPELINESxSTAGES"),
        (r#""3": 5"#, "PIPELINESxSTAGES"),
        (r#""1x2+1x2": 5"#, "ascending depth"),
        (r#""99999x1": 5"#, "PIPELINESxSTAGES"),
        (r#""1x2+1x25": 5"#, "25 stages"),
        (r#""100x4": 5"#, "the maximum is 256"),
        (r#""1x3": -5"#, "-5 samples/s"),
        (r#""1x3": 0"#, "0 samples/s"),
    ] {
        let error = parse_with_shapes(shapes).unwrap_err();
        assert!(error.starts_with("profile m: ") && error.contains(expected), "{shapes}: {error}");
    }
}
