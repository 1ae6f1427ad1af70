//! Tests of mixed layouts against closed forms and exhaustive search.

use super::super::{LayerTable, Measurement, Settings, simulate_layout, simulate_unmeasured_layouts};
use super::MixedLayoutSimulator;
use crate::{Layout, PipelineGroup};

/// Returns six layers of 1 ms forward and 2 ms backward, with ten micro-batches and no communication cost.
fn six_layers() -> LayerTable {
    let text = "model,six\nglobal_batch,10\nmicro_batch,1\nsequence,1\nhidden,1\nnetwork,0,0\nnetwork,1000000,0\n\
        tied_embedding,no\n\
        layer,count,forward_ms,backward_ms,optimizer_ms,activation_mib,parameters\nblock,6,1,2,0,1,0\n";
    LayerTable::read(text.as_bytes(), "six").unwrap()
}

#[test]
fn mixed_iteration_matches_closed_form() {
    let table = six_layers();
    let mut simulator = MixedLayoutSimulator::new(&table, &Settings::default(), 6);
    // m micro-batches take (m + 1) 9 ms in two stages and (m + 2) 6 ms in three. The split 4 + 6 takes 45 and
    // 48 ms, 3 + 7 takes 36 and 54 ms, and 5 + 5 takes 54 and 42 ms.
    let iteration = simulator.iteration(Layout::mixed((1, 2), (1, 3)), |_| 1.0).unwrap();
    assert_eq!((iteration.iteration_ms, iteration.micro_batches), (48.0, vec![4, 6]));
    // If the deeper pipeline is half as fast, 5 + 5 takes 54 and 84 ms, 6 + 4 takes 63 and 72 ms, and 7 + 3
    // takes 72 and 60 ms.
    let slowdown = |stages: u32| if stages == 3 { 2.0 } else { 1.0 };
    let iteration = simulator.iteration(Layout::mixed((1, 2), (1, 3)), slowdown).unwrap();
    assert_eq!(iteration.iteration_ms, 72.0);
    // With two pipelines of two stages and one of three, the split 3 + 3 + 4 takes 36 ms in each.
    let iteration = simulator.iteration(Layout::mixed((2, 2), (1, 3)), |_| 1.0).unwrap();
    assert_eq!((iteration.iteration_ms, iteration.micro_batches), (36.0, vec![3, 4]));
}

#[test]
fn a_layer_is_reduced_when_every_pipeline_has_its_gradients() {
    // 1.25 MB per layer at 10 Gb/s: 1 ms x 2 (2 - 1) / 2 = 1 ms per layer over two pipelines.
    let mut table = six_layers();
    table.layers.iter_mut().for_each(|layer| layer.parameters = 0.625e6);
    let mut simulator = MixedLayoutSimulator::new(&table, &Settings::default(), 6);
    // The first stages finish last, at 45 and 48 ms, and reduce three and two layers.
    let iteration = simulator.iteration(Layout::mixed((1, 2), (1, 3)), |_| 1.0).unwrap();
    assert!((iteration.iteration_ms - (48.0 + 3.0)).abs() < 1e-9, "{iteration:?}");
}

#[test]
fn single_depth_matches_uniform_simulation() {
    for name in ["gpt-1.5b", "gpt-2"] {
        let table = LayerTable::built_in(name).unwrap().unwrap();
        let settings = Settings { compute_scale: 0.3, ..Settings::default() };
        let mut simulator = MixedLayoutSimulator::new(&table, &settings, 16);
        for uniform_layout in [(1, 16), (2, 7), (4, 3), (5, 1), (3, 2)] {
            let uniform_layout = Layout::new(uniform_layout.0, uniform_layout.1);
            let uniform = simulate_layout(&table, &settings, uniform_layout).unwrap().iteration_ms;
            let actual = simulator.iteration(uniform_layout, |_| 1.0).map(|iteration| iteration.iteration_ms);
            assert_eq!(uniform, actual, "{name} {uniform_layout}");
        }
    }
}

#[test]
fn split_matches_exhaustive_search() {
    let table = LayerTable { global_batch: 24, ..six_layers() };
    let mut simulator = MixedLayoutSimulator::new(&table, &Settings::default(), 6);
    for (shallow, deep) in
        [((1, 1), (1, 5)), ((2, 2), (1, 3)), ((1, 2), (2, 6)), ((3, 1), (2, 4)), ((4, 1), (1, 2))]
    {
        let actual = simulator.iteration(Layout::mixed(shallow, deep), |_| 1.0).unwrap();
        let groups = [shallow, deep].map(|(pipelines, stages)| PipelineGroup { pipelines, stages });
        let mut minimum = f64::INFINITY;
        for share in 1..24 / shallow.0 + 1 {
            let remaining = 24u32.saturating_sub(share * shallow.0);
            if remaining > 0 {
                let split = [share, remaining.div_ceil(deep.0)];
                minimum = minimum.min(simulator.iteration_ms(&groups, &split, &|_| 1.0).unwrap());
            }
        }
        assert_eq!(actual.iteration_ms, minimum, "{shallow:?} {deep:?}");
        let processed = actual.micro_batches[0] * shallow.0 + actual.micro_batches[1] * deep.0;
        assert!(processed >= 24, "{actual:?} omits samples");
    }
}

#[test]
fn infeasible_layouts_have_no_iteration() {
    let table = six_layers();
    let mut simulator = MixedLayoutSimulator::new(&table, &Settings::default(), 6);
    for layout in
        [Layout::IDLE, Layout::new(1, 7), Layout::mixed((1, 2), (1, 7)), Layout::mixed((8, 1), (3, 2))]
    {
        assert_eq!(simulator.iteration(layout, |_| 1.0), None, "{layout}");
    }
    let mut tight = six_layers();
    tight.layers.iter_mut().for_each(|layer| layer.parameters = 1e9);
    let mut simulator = MixedLayoutSimulator::new(&tight, &Settings::default(), 6);
    assert_eq!(simulator.iteration(Layout::mixed((1, 2), (1, 6)), |_| 1.0), None, "three layers need 36 GB");
}

#[test]
fn simulation_covers_unmeasured_layouts_and_interpolates() {
    let table = six_layers();
    let mut simulator = MixedLayoutSimulator::new(&table, &Settings::default(), 6);
    // Every measurement is half as fast as the simulation.
    let measured: Vec<Measurement> = [(1, 2), (2, 2), (1, 3), (2, 3), (3, 2)]
        .map(|(pipelines, stages)| {
            let layout = Layout::new(pipelines, stages);
            Measurement {
                layout,
                iteration_ms: 2.0 * simulator.iteration(layout, |_| 1.0).unwrap().iteration_ms,
            }
        })
        .to_vec();
    let simulated = simulate_unmeasured_layouts(&table, &Settings::default(), &measured, 7).unwrap();
    let names: Vec<String> = simulated.iter().map(|entry| entry.layout.to_string()).collect();
    assert_eq!(names, ["1x4", "1x2+1x3", "1x5", "1x2+1x4", "1x6", "1x2+1x5", "1x3+1x4", "2x2+1x3"]);
    let rate = |label: &str| {
        simulated.iter().find(|entry| entry.layout.to_string() == label).unwrap().samples_per_second
    };
    assert_eq!(rate("1x2+1x3"), 10.0 * 1e3 / 96.0);
    let measured_rate = |index: usize| 10.0 * 1e3 / measured[index].iteration_ms;
    assert!(measured_rate(1) < rate("1x2+1x3") && rate("1x2+1x3") < measured_rate(3));
    assert!(simulate_unmeasured_layouts(&table, &Settings::default(), &[], 7).is_err());
    assert!(simulate_unmeasured_layouts(&table, &Settings::default(), &measured, 0).is_err());
}
