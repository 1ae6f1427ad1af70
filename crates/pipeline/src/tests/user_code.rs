//! Tests of exceptions and hangs in user code.

use super::*;

#[test]
fn a_micro_batch_that_fails_once_does_not_affect_the_result() {
    let (expected, reference) = train_alone();
    for seed in 0..90 {
        let (stages, pipelines) = (1 + seed as u32 % 3, 1 + seed as u32 / 3 % 3);
        let mut simulation = Simulation::with_layout(seed, (stages * pipelines) as usize, stages);
        simulation.workers.get_mut("w1").unwrap().1.failing_backward_pass = Some(1 + seed as usize % 7);
        simulation.run_until(&mut stream(seed, "retry", &[]), |_| false);
        simulation.check_digests();
        assert_eq!(simulation.messages("failed on host-w1: out of memory").len(), 1, "seed {seed}");
        assert!(simulation.full_replica.bits() == expected, "seed {seed}");
        assert_eq!(simulation.losses(), reference.losses(), "seed {seed}");
    }
    let mut alone = Simulation::new(spec(), 0, None);
    alone.full_replica.failing_backward_pass = Some(7);
    alone.run_until(&mut stream(0, "retry", &[]), |_| false);
    assert!(alone.messages("retrying").len() == 1 && alone.full_replica.bits() == expected);
}

#[test]
fn a_failed_micro_batch_moves_to_another_worker_for_one_step() {
    let expected = train_alone().0;
    let mut retries = 0;
    for (seed, name) in (0..).zip(["w1", "w2"].repeat(10)) {
        let mut simulation = Simulation::with_layout(seed, 2, 1);
        simulation.workers.get_mut(name).unwrap().1.fails_at = Some((4, 0));
        simulation.run_until(&mut stream(seed, "retry", &[]), |_| false);
        assert!(simulation.full_replica.bits() == expected, "seed {seed}");
        let last_layout = simulation.events.iter().rfind(|event| matches!(event, Event::Layout { .. }));
        std::assert_matches!(last_layout, Some(Event::Layout { pipelines: 2, .. }), "seed {seed}");
        retries += simulation.messages("retrying micro-batch 0 of step 4").len();
    }
    assert!(retries >= 5, "{retries}");
}

#[test]
fn a_micro_batch_that_fails_twice_ends_the_run() {
    for workers in 1..4 {
        let mut simulation = Simulation::with_layout(0, workers, 1);
        simulation.workers.values_mut().for_each(|(_, toy)| toy.fails_at = Some((4, 2)));
        simulation.run_until(&mut stream(0, "retry", &[]), |_| false);
        let [error] = simulation.messages("failed: ")[..] else { panic!("{:?}", simulation.events) };
        assert!(error.contains("micro-batch 2 of step 4") && error.ends_with("unreadable sample"), "{error}");
        let named = simulation.workers.keys().filter(|name| error.contains(*name)).count();
        assert_eq!((named, simulation.node.leader.steps()), (workers.min(2), 4), "{error}");
    }
}

impl Simulation {
    fn send_to_leader(&mut self, name: &str, header: PipelineMessage) {
        self.node.handle(&mut self.full_replica, (name, header, Arc::default()), self.now).unwrap();
        self.flush_outbox(LEADER);
    }

    fn stall(&mut self, name: &str) {
        let stack = "train.py, line 7".into();
        self.send_to_leader(name, PipelineMessage::Stalled { seconds: 5.0, timeout: 20.0, stack });
    }

    fn kill_after(&mut self, seconds: f64, name: &str) {
        self.now += seconds;
        self.kill(name);
    }
}

fn simulation_at_step_three() -> (Simulation, Stream) {
    let (mut simulation, mut stream) = (Simulation::with_layout(0, 4, 1), stream(0, "hang", &[]));
    simulation.run_until(&mut stream, |simulation| simulation.node.leader.steps() == 3);
    (simulation, stream)
}

#[test]
fn simultaneous_hangs_are_survived() {
    let (mut simulation, mut stream) = simulation_at_step_three();
    ["w1", "w2", "w2"].into_iter().for_each(|name| simulation.stall(name));
    let [warning] = simulation.messages("(host-w2) has made no progress")[..] else { panic!() };
    assert!(warning.ends_with("train.py, line 7"), "{warning}");
    simulation.kill_after(15.0, "w1");
    simulation.kill_after(0.0, "w2");
    simulation.run_until(&mut stream, |simulation| simulation.node.leader.steps() == 5);
    simulation.stall("w3");
    simulation.kill_after(15.0, "w3");
    simulation.run_until(&mut stream, |_| false);
    assert!(simulation.full_replica.bits() == train_alone().0);
}

#[test]
fn a_step_that_hangs_twice_ends_the_run() {
    let (mut simulation, _) = simulation_at_step_three();
    // These two are preempted, one during a short stall and one after it.
    simulation.stall("w1");
    simulation.kill_after(1.0, "w1");
    simulation.stall("w2");
    simulation.send_to_leader("w2", PipelineMessage::Resumed);
    simulation.kill_after(15.0, "w2");
    for name in ["w3", "w4"] {
        assert!(simulation.messages("failed: ").is_empty());
        simulation.stall(name);
        simulation.kill_after(15.0, name);
    }
    assert_eq!(simulation.messages("step 3 hung on host-w3, and again on host-w4").len(), 1);
}
