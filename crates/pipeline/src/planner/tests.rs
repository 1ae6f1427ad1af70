//! Tests of the background planner against a simulated cloud that follows its requests.

use super::*;
use crate::layout_policy::{AvailableWorker, ClusterState, LayoutPolicy, Stage};
use crate::profile::LayerProfile;
use crate::protocol::Machine;

/// Returns a profile for which one machine trains about 44 samples per second with 6 layers.
fn model_profile(layers: usize, memory_gib: f64) -> ModelProfile {
    let layer = |index| LayerProfile {
        name: format!("layer {index}"),
        forward_ms: 10.0,
        backward_ms: 20.0,
        activation_mib: 4.0,
        parameters: 1e6,
        bytes: 12e6,
    };
    let layers = (0..layers).map(layer).collect();
    ModelProfile {
        name: "test".into(),
        batch: 64,
        lanes: 8,
        hidden: 1000,
        memory_gib,
        interval_s: 60.0,
        stages: None,
        layers,
    }
}

fn planner() -> Planner {
    Planner::new(model_profile(6, 8.0)).unwrap()
}

/// Prices of one dollar per hour for spot and three for on-demand machines.
struct FixedPrices;

impl Prices for FixedPrices {
    fn of(&self, machine: &Machine, _: f64) -> f64 {
        if machine.stays { 3.0 } else { 1.0 }
    }
}

const STEP_S: f64 = 10.0;
const HOUR: f64 = 3600.0;

struct Cloud {
    policy: BackgroundPlanner,
    cluster: ClusterState,
    rates: BTreeMap<Layout, f64>,
    last_id: u64,
    /// The arrival time of each requested machine, and whether it is on-demand.
    requested: Vec<(f64, bool)>,
    has_spot: bool,
    dollars: f64,
    lines: Vec<Line>,
}

impl Cloud {
    /// Creates a run that takes one machine `hours` hours. With `on_demand`, it has a budget and a one-hour
    /// deadline.
    fn new(hours: f64, on_demand: Option<u32>) -> Cloud {
        let rates = planner().rates();
        let samples = hours * HOUR * rates[&Layout::new(1, 1)];
        let budget = on_demand.map(|count| Budget::new(Box::new(FixedPrices), count, "home".into()));
        Cloud {
            policy: BackgroundPlanner::new(planner(), on_demand.map(|_| HOUR), budget),
            cluster: ClusterState { there: BTreeMap::new(), layout: Layout::IDLE, samples, now: 0.0 },
            rates,
            last_id: 0,
            requested: Vec::new(),
            has_spot: true,
            dollars: 0.0,
            lines: Vec::new(),
        }
    }

    fn add(&mut self, count: usize, is_on_demand: bool) {
        for _ in 0..count {
            self.last_id += 1;
            let machine = Machine { host: self.last_id.to_string(), zone: None, stays: is_on_demand };
            self.cluster.there.insert(self.last_id, AvailableWorker { machine, is_busy: false });
        }
    }

    /// Trains until time `seconds` or until the run finishes.
    fn run_until(&mut self, seconds: f64) {
        while self.cluster.now < seconds && self.cluster.samples > 0.0 {
            let Cloud { policy, cluster, .. } = self;
            cluster.layout = policy.choose(cluster).0;
            while policy.is_planning() {
                dunlin_comm::time::sleep(std::time::Duration::from_millis(1));
                cluster.layout = policy.choose(cluster).0;
            }
            self.apply_events();
            self.step();
        }
    }

    fn apply_events(&mut self) {
        let now = self.cluster.now;
        for event in self.policy.events() {
            match event {
                Event::Released { worker, whole_host, .. } => {
                    assert!(whole_host);
                    assert!(!self.cluster.there.remove(&worker).unwrap().is_busy)
                }
                Event::Wanted { stays: is_on_demand, .. } if is_on_demand || self.has_spot => {
                    self.requested.push((now + 90.0, is_on_demand))
                }
                _ => {}
            }
            self.lines.push(Line { at: now, event });
        }
        for (_, is_on_demand) in self.requested.extract_if(.., |(at, _)| *at <= now).collect::<Vec<_>>() {
            self.add(1, is_on_demand);
        }
    }

    fn step(&mut self) {
        let ClusterState { there: workers, layout, samples, now } = &mut self.cluster;
        assert!(layout.machines() as usize <= workers.len(), "{layout} on {workers:?}");
        let mut by_priority: Vec<_> = workers.iter_mut().collect();
        by_priority.sort_by_key(|(id, worker)| (self.policy.shuns(**id), !worker.is_busy));
        for (index, (_, worker)) in (0..).zip(by_priority) {
            worker.is_busy = index < layout.machines();
            self.dollars += FixedPrices.of(&worker.machine, *now) * STEP_S / HOUR;
        }
        if let Some(rate) = self.rates.get(layout) {
            self.policy.measure(*layout, rate * STEP_S, STEP_S);
            *samples -= rate * STEP_S;
        }
        *now += STEP_S;
    }

    fn count(&self, predicate: impl Fn(&Event) -> bool) -> usize {
        self.lines.iter().filter(|line| predicate(&line.event)).count()
    }

    /// Checks that replaying the serialized ledger gives the same decisions.
    fn check_replay(&self) {
        let lines: Vec<Line> = serde_json::from_str(&serde_json::to_string(&self.lines).unwrap()).unwrap();
        let pairs = replay(&lines).unwrap();
        assert!(pairs.len() >= 9, "{pairs:?}");
        for (line, replayed) in pairs {
            assert!(
                matches!(&line.event, Event::Decided { to, .. } if *to == replayed.to_string()),
                "{line:?}: {replayed}"
            );
        }
    }
}

#[test]
fn failure_shrinks_the_layout_immediately_and_decisions_replay() {
    let mut cloud = Cloud::new(100.0, None);
    cloud.add(4, false);
    cloud.run_until(240.0);
    cloud.cluster.there.remove(&2);
    assert!((1..=3).contains(&cloud.policy.choose(&cloud.cluster).0.machines()));
    cloud.run_until(360.0);
    cloud.add(2, false);
    cloud.run_until(600.0);
    assert!(cloud.cluster.layout.machines() >= 4, "new machines should be used: {}", cloud.cluster.layout);
    assert_eq!(cloud.count(|event| matches!(event, Event::Seen { .. })), 9);
    cloud.check_replay();
}

#[test]
fn expensive_machines_are_released_when_time_allows() {
    let [without_budget, with_budget] = [None, Some(0)].map(|on_demand| {
        let mut cloud = Cloud::new(1.5, on_demand);
        cloud.add(4, true);
        cloud.add(4, false);
        cloud.run_until(HOUR);
        assert!(cloud.cluster.samples <= 0.0, "late: {:?}", cloud.cluster);
        cloud
    });
    assert!(
        with_budget.dollars < 0.7 * without_budget.dollars,
        "{} and {}",
        with_budget.dollars,
        without_budget.dollars
    );
    with_budget.check_replay();
}

#[test]
fn stale_plan_does_not_release_a_new_worker() {
    let mut cloud = Cloud::new(10.0, Some(0));
    cloud.add(1, false);
    cloud.run_until(200.0);
    cloud.add(1, false);
    cloud.run_until(250.0);
    assert_eq!(cloud.cluster.layout.machines(), 2);
}

#[test]
fn new_leader_can_request_released_but_not_preempted_machines() {
    let joined = |worker: u64| Event::Came { worker, host: worker.to_string(), zone: None, stays: false };
    let left = |worker| Event::Gone { worker, handed_over: false, why: String::new() };
    let released = Event::Released { worker: 1, host: "1".into(), whole_host: true, dollars_per_hour: 1.0 };
    let lines =
        [joined(1), joined(2), joined(3), released, left(1), left(2)].map(|event| Line { at: 0.0, event });
    let budget = Budget::new(Box::new(FixedPrices), 0, "home".into()).resume(&lines);
    assert_eq!(budget.absent().map(|machine| &*machine.host).collect::<Vec<_>>(), ["1", "3"]);
}

#[test]
fn machines_are_kept_while_too_few_for_any_layout() {
    let mut cloud = Cloud::new(1.0, None);
    let planner = Planner::new(ModelProfile { stages: Some(2), ..model_profile(6, 8.0) }).unwrap();
    cloud.policy = BackgroundPlanner::new(
        planner,
        Some(HOUR),
        Some(Budget::new(Box::new(FixedPrices), 0, "home".into())),
    );
    cloud.add(1, false);
    cloud.run_until(600.0);
    assert_eq!((cloud.cluster.there.len(), cloud.cluster.layout), (1, Layout::IDLE));
}

#[test]
fn cheap_work_is_not_postponed() {
    let mut cloud = Cloud::new(0.2, Some(4));
    cloud.add(2, false);
    cloud.run_until(0.11 * HOUR);
    assert!(cloud.cluster.samples <= 0.0, "{:?}", cloud.cluster);
}

#[test]
fn on_demand_machines_are_requested_when_spot_is_unavailable() {
    let mut cloud = Cloud::new(2.0, Some(6));
    let is_on_demand = |event: &Event| matches!(event, Event::Wanted { stays: true, .. });
    cloud.add(4, false);
    cloud.run_until(600.0);
    assert_eq!(cloud.count(is_on_demand), 0);
    cloud.has_spot = false;
    cloud.cluster.there.clear();
    cloud.run_until(HOUR);
    assert!(cloud.cluster.samples <= 0.0, "late: {:?}", cloud.cluster);
    assert!((2..=8).contains(&cloud.count(is_on_demand)), "{}", cloud.count(is_on_demand));
}

#[test]
fn infeasible_deadline_is_reported_early_and_training_continues() {
    let mut cloud = Cloud::new(5.0, Some(2));
    cloud.add(2, false);
    cloud.run_until(60.0);
    assert_eq!(cloud.count(|event| matches!(event, Event::Due { chance: ..0.5, more: Some(1..), .. })), 1);
    cloud.run_until(1.5 * HOUR);
    assert!(cloud.cluster.samples <= 0.0, "{:?}", cloud.cluster);
}

#[test]
fn deadline_estimate_counts_the_missing_machines() {
    let mut planner = planner();
    (0..900).for_each(|_| planner.observe(&Event::Seen { before: 4, added: 0, removed: 0 }));
    let rates = planner.rates();
    let [four, eight] = [4, 8].map(|machines| HOUR * rates[&planner.best(machines)]);
    let mut estimate = |samples| {
        planner.deadline_probability(4, &Goal { samples, seconds: HOUR, stay: 0, prices: Vec::new() })
    };
    assert_eq!(estimate(0.7 * four).1, Some(0));
    let (probability, extra_machines) = estimate(0.5 * (four + eight));
    assert!(
        probability < 0.5 && extra_machines.is_some_and(|extra_machines| (1..=8).contains(&extra_machines)),
        "{probability} {extra_machines:?}"
    );
    assert_eq!(estimate(1e3 * eight), (0.0, None));
}

#[test]
fn slow_link_favors_stages_over_replicas() {
    let mut planner = planner();
    assert_eq!(planner.best(2), Layout::new(2, 1));
    for bytes_per_second in [1.25e7, 1e10] {
        planner.observe(&Event::Wired {
            worker: 1,
            wire: LinkProfile { latency_seconds: 1e-3, bytes_per_second },
        });
        planner.estimate().unwrap();
        assert_eq!(planner.best(2), Layout::new(1, 2), "the slowest link applies");
    }
}

#[test]
fn slower_link_and_new_machines_are_replanned_in_the_background() {
    let mut cloud = Cloud::new(100.0, None);
    cloud.add(2, false);
    cloud.run_until(10.0);
    cloud.policy.wired(1, LinkProfile { latency_seconds: 1e-3, bytes_per_second: 1.25e7 });
    assert_eq!(
        cloud.policy.choose(&cloud.cluster).0,
        Layout::new(2, 1),
        "training continues during replanning"
    );
    cloud.run_until(100.0);
    assert_eq!(cloud.cluster.layout, Layout::new(1, 2));
    cloud.add(10, false);
    cloud.run_until(600.0);
    cloud.check_replay();
}

#[test]
fn errors_name_the_layer_or_stage_count_that_does_not_fit() {
    let mut large = model_profile(3, 1.0);
    (large.layers[1].parameters, large.layers[1].bytes) = (1e9, 12e9);
    let error = |model_profile| Planner::new(model_profile).unwrap_err().to_string();
    assert!(error(large).contains("\"layer 1\", needs more than a worker's 1.0 GiB"));
    assert!(
        error(ModelProfile { stages: Some(4), ..model_profile(3, 1.0) })
            .contains("stages=4: expected 1 to 3")
    );
}

#[test]
fn stages_recompute_activations_when_memory_is_tight() {
    let mut tight = model_profile(4, 0.06);
    for layer in &mut tight.layers {
        (layer.activation_mib, layer.parameters, layer.bytes) = (20.0, 1e5, 12e5);
    }
    let stages = BackgroundPlanner::new(Planner::new(tight).unwrap(), None, None).cut(2);
    assert_eq!(stages.iter().map(|stage| stage.layers.len()).sum::<usize>(), 4);
    assert!(stages[0].lean && stages[0].ahead == 2, "{stages:?}");
    let roomy = BackgroundPlanner::new(planner(), None, None).cut(2);
    assert_eq!((roomy[0].lean, roomy[0].ahead, roomy[1].ahead), (false, 4, 2));
}

fn megabytes_to_gib(megabytes: f64) -> f64 {
    megabytes * 1e6 / 2f64.powi(30)
}

#[test]
fn gradients_raise_the_number_of_stages_and_decisions_replay() {
    // A layer has 12 MB of state and four partial sums of 4 MB. A stage has 12.2 MB of temporaries and activations.
    let planner = |megabytes| Planner::new(model_profile(6, megabytes_to_gib(megabytes))).unwrap();
    let min_stages = |megabytes| planner(megabytes).with_gradient_memory().ok().map(|it| it.min_stages);
    assert_eq!([181.0, 180.0, 91.0, 41.0, 40.0].map(min_stages), [Some(1), Some(2), Some(3), Some(6), None]);
    assert_eq!(planner(91.0).best(4).stages, 1);

    let mut cloud = Cloud::new(1.0, None);
    cloud.policy = BackgroundPlanner::new(planner(91.0).with_gradient_memory().unwrap(), None, None);
    cloud.add(4, false);
    cloud.run_until(100.0);
    let decisions = replay(&cloud.lines).unwrap();
    assert!(cloud.cluster.layout.stages >= 3 && !decisions.is_empty());
    assert!(decisions.iter().all(|(_, layout)| *layout == cloud.cluster.layout));
}

#[test]
fn stages_are_sized_for_the_workers_and_decisions_replay() {
    // One stage needs 173 MiB, two need 92 MiB, three need 66 MiB, and one layer needs 39 MiB.
    let mut cloud = Cloud::new(100.0, None);
    let mut run_with = |memory_mib: &[u64]| {
        let min_mib = cloud.policy.size_stages(memory_mib);
        cloud.cluster.there.clear();
        cloud.add(memory_mib.iter().filter(|mib| **mib >= min_mib).count(), false);
        cloud.run_until(cloud.cluster.now + 100.0);
        (min_mib, cloud.cluster.layout, cloud.policy.choose(&cloud.cluster).1)
    };
    for (memory_mib, expected) in [
        (&[200][..], (200, Layout::new(1, 1))),
        (&[200, 50], (200, Layout::new(1, 1))),
        (&[100, 101], (100, Layout::new(1, 2))),
        (&[70, 100, 100], (70, Layout::new(1, 3))),
        (&[10, 100, 100], (100, Layout::new(1, 2))),
        (&[10, 70], (70, Layout::IDLE)),
    ] {
        let (min_mib, layout, _) = run_with(memory_mib);
        assert_eq!((min_mib, layout), expected, "{memory_mib:?}");
    }
    assert!(run_with(&[10]).2.starts_with("the model does not fit"));
    assert_eq!(run_with(&[10, 200]).1, Layout::new(1, 1));
    for (line, layout) in replay(&cloud.lines).unwrap() {
        std::assert_matches!(&line.event, Event::Decided { to, .. } if *to == layout.to_string(), "{line:?}");
    }
}

#[test]
fn a_large_fast_layer_gets_a_shorter_stage_only_if_memory_requires_it() {
    let first_stage = |megabytes, bytes| {
        let mut profile = model_profile(7, megabytes_to_gib(megabytes));
        profile.layers[0] = LayerProfile { parameters: 4e6, bytes, ..LayerProfile::default() };
        let Stage { layers, lean, .. } =
            BackgroundPlanner::new(Planner::new(profile).unwrap(), None, None).cut(2).remove(0);
        (layers, lean)
    };
    let (trainable, frozen) = (48e6, 16e6);
    assert_eq!(first_stage(260.0, trainable), (0..4, false));
    assert_eq!(first_stage(220.0, trainable), (0..3, false));
    assert_eq!(first_stage(205.0, trainable), (0..3, true));
    assert_eq!(first_stage(205.0, frozen), (0..4, false));
}

#[test]
fn stages_that_fit_only_in_the_best_case_are_preferred_to_balanced_ones() {
    let first_stage = |megabytes, sparse_bytes| {
        let mut profile = model_profile(7, megabytes_to_gib(megabytes));
        profile.layers[0] = LayerProfile { parameters: 4e6, bytes: 48e6, ..LayerProfile::default() };
        let planner = Planner::new(profile).unwrap().with_sparse_gradients(vec![sparse_bytes]);
        let stage = BackgroundPlanner::new(planner, None, None).cut(2).remove(0);
        assert!(stage.lean, "a second pipeline would need the memory of stored activations");
        stage.layers
    };
    // In the best case, a small layer needs 24 MB. The large one needs 112 MB, or 80 MB if its gradient is sparse.
    assert_eq!(first_stage(150.0, 0.0), 0..2);
    assert_eq!(first_stage(150.0, 16e6), 0..3);
    assert_eq!(first_stage(110.0, 0.0), 0..4, "nothing fits");
}

#[test]
fn a_borrowed_embedding_needs_no_memory_for_its_update() {
    let fits = |megabytes, borrowed_bytes| {
        let mut profile = model_profile(7, megabytes_to_gib(megabytes));
        profile.layers[0] = LayerProfile { parameters: 4e6, bytes: 48e6, ..LayerProfile::default() };
        Planner::new(profile)
            .unwrap()
            .with_borrowed_weights(vec![borrowed_bytes])
            .stage_memory()
            .fits(&(0..1), 0)
    };
    // The weights and four partial sums take 80 MB, and the optimizer's state and temporary tensors 64 MB.
    assert_eq!([fits(143.0, 0.0), fits(145.0, 0.0)], [false, true]);
    assert_eq!([fits(79.0, 16e6), fits(81.0, 16e6)], [false, true]);
}

#[test]
fn the_largest_stage_shrinks_only_while_the_step_stays_as_fast() {
    let first_stage = |lanes, update_ms: f64, last_layer_ms| {
        let mut profile = ModelProfile { lanes, ..model_profile(10, 8.0) };
        profile.layers[0] = LayerProfile { parameters: 4e6, bytes: 48e6, ..LayerProfile::default() };
        profile.layers[9].backward_ms = last_layer_ms;
        let updates = profile.layers.iter().map(|layer| update_ms * layer.parameters / 1e6).collect();
        let planner = Planner::new(profile).unwrap().with_update_times(updates);
        BackgroundPlanner::new(planner, None, None).cut(2).remove(0).layers
    };
    assert_eq!(first_stage(4, 0.0, 21.0), 0..5, "120 + 151 ms is as fast as 150 + 121 ms");
    assert_eq!(first_stage(4, 0.0, 30.0), 0..6, "120 + 160 ms is slower than 150 + 130 ms");
    assert_eq!(first_stage(4, 30.0, 30.0), 0..5, "the shorter update makes up for it");
    assert_eq!(first_stage(64, 30.0, 30.0), 0..6, "many lanes outweigh the update");
}
