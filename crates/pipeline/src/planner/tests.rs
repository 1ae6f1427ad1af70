//! An adviser beside machines that do as it says, in time that is made up.

use super::*;
use crate::choose::{Choose, Present, Situation};
use crate::survey::Timed;
use crate::word::Machine;

/// One machine trains about 44 samples a second of 6 layers.
fn survey(layers: usize, memory_gib: f64) -> Survey {
    let layer = |at| Timed {
        name: format!("layer {at}"),
        forward_ms: 10.0,
        backward_ms: 20.0,
        activation_mib: 4.0,
        parameters: 1e6,
        bytes: 12e6,
    };
    let layers = (0..layers).map(layer).collect();
    Survey {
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
    Planner::new(survey(6, 8.0)).unwrap()
}

/// A dollar an hour, three for one that stays.
struct Usual;

impl Prices for Usual {
    fn of(&self, machine: &Machine, _: f64) -> f64 {
        if machine.stays { 3.0 } else { 1.0 }
    }
}

const STEP_S: f64 = 10.0;
const HOUR: f64 = 3600.0;

struct Cloud {
    adviser: Adviser,
    situation: Situation,
    rates: BTreeMap<Layout, f64>,
    born: u64,
    /// When machines that were wanted come, and whether they stay.
    coming: Vec<(f64, bool)>,
    has_spot: bool,
    dollars: f64,
    lines: Vec<Line>,
}

impl Cloud {
    /// For what one machine would train in so many `hours`; with machines `on_demand`, due in one hour.
    fn new(hours: f64, on_demand: Option<u32>) -> Cloud {
        let rates = planner().rates();
        let samples = hours * HOUR * rates[&Layout::new(1, 1)];
        let budget = on_demand.map(|count| Budget::new(Box::new(Usual), count, "home".into()));
        Cloud {
            adviser: Adviser::new(planner(), on_demand.map(|_| HOUR), budget),
            situation: Situation { there: BTreeMap::new(), layout: Layout::IDLE, samples, now: 0.0 },
            rates,
            born: 0,
            coming: Vec::new(),
            has_spot: true,
            dollars: 0.0,
            lines: Vec::new(),
        }
    }

    fn add(&mut self, count: usize, stays: bool) {
        for _ in 0..count {
            self.born += 1;
            let machine = Machine { host: self.born.to_string(), zone: None, stays };
            self.situation.there.insert(self.born, Present { machine, is_busy: false });
        }
    }

    /// Trains until then, or until all is done.
    fn until(&mut self, seconds: f64) {
        while self.situation.now < seconds && self.situation.samples > 0.0 {
            let Cloud { adviser, situation, .. } = self;
            situation.layout = adviser.choose(situation).0;
            while adviser.is_thinking() {
                dunlin_comm::time::sleep(std::time::Duration::from_millis(1));
                situation.layout = adviser.choose(situation).0;
            }
            self.obey();
            self.step();
        }
    }

    fn obey(&mut self) {
        let now = self.situation.now;
        for event in self.adviser.events() {
            match event {
                Event::Released { worker, whole_host, .. } => {
                    assert!(whole_host);
                    assert!(!self.situation.there.remove(&worker).unwrap().is_busy)
                }
                Event::Wanted { stays, .. } if stays || self.has_spot => {
                    self.coming.push((now + 90.0, stays))
                }
                _ => {}
            }
            self.lines.push(Line { at: now, event });
        }
        for (_, stays) in self.coming.extract_if(.., |(at, _)| *at <= now).collect::<Vec<_>>() {
            self.add(1, stays);
        }
    }

    fn step(&mut self) {
        let Situation { there, layout, samples, now } = &mut self.situation;
        assert!(layout.machines() as usize <= there.len(), "{layout} on {there:?}");
        let mut cast: Vec<_> = there.iter_mut().collect();
        cast.sort_by_key(|(id, one)| (self.adviser.shuns(**id), !one.is_busy));
        for (place, (_, one)) in (0..).zip(cast) {
            one.is_busy = place < layout.machines();
            self.dollars += Usual.of(&one.machine, *now) * STEP_S / HOUR;
        }
        if let Some(rate) = self.rates.get(layout) {
            self.adviser.measure(*layout, rate * STEP_S, STEP_S);
            *samples -= rate * STEP_S;
        }
        *now += STEP_S;
    }

    fn count(&self, is: impl Fn(&Event) -> bool) -> usize {
        self.lines.iter().filter(|line| is(&line.event)).count()
    }

    /// The ledger, as it is read from its file, gives the same decisions.
    fn check_replay(&self) {
        let lines: Vec<Line> = serde_json::from_str(&serde_json::to_string(&self.lines).unwrap()).unwrap();
        let pairs = replay(&lines).unwrap();
        assert!(pairs.len() >= 9, "{pairs:?}");
        for (line, own) in pairs {
            assert!(
                matches!(&line.event, Event::Decided { to, .. } if *to == own.to_string()),
                "{line:?}: {own}"
            );
        }
    }
}

#[test]
fn a_loss_is_answered_at_once_and_the_ledger_shows_why() {
    let mut cloud = Cloud::new(100.0, None);
    cloud.add(4, false);
    cloud.until(240.0);
    cloud.situation.there.remove(&2);
    assert!((1..=3).contains(&cloud.adviser.choose(&cloud.situation).0.machines()));
    cloud.until(360.0);
    cloud.add(2, false);
    cloud.until(600.0);
    assert!(cloud.situation.layout.machines() >= 4, "who comes is made use of: {}", cloud.situation.layout);
    assert_eq!(cloud.count(|event| matches!(event, Event::Seen { .. })), 9);
    cloud.check_replay();
}

#[test]
fn with_time_enough_dear_machines_are_let_go() {
    let [all, thrifty] = [None, Some(0)].map(|on_demand| {
        let mut cloud = Cloud::new(1.5, on_demand);
        cloud.add(4, true);
        cloud.add(4, false);
        cloud.until(HOUR);
        assert!(cloud.situation.samples <= 0.0, "late: {:?}", cloud.situation);
        cloud
    });
    assert!(thrifty.dollars < 0.7 * all.dollars, "{} and {}", thrifty.dollars, all.dollars);
    thrifty.check_replay();
}

#[test]
fn a_newcomer_is_not_sent_away_by_an_old_plan() {
    let mut cloud = Cloud::new(10.0, Some(0));
    cloud.add(1, false);
    cloud.until(200.0);
    cloud.add(1, false);
    cloud.until(250.0);
    assert_eq!(cloud.situation.layout.machines(), 2);
}

#[test]
fn whoever_leads_next_counts_on_what_was_let_go_but_not_on_what_was_taken() {
    let came = |worker: u64| Event::Came { worker, host: worker.to_string(), zone: None, stays: false };
    let gone = |worker| Event::Gone { worker, handed_over: false, why: String::new() };
    let released = Event::Released { worker: 1, host: "1".into(), whole_host: true, dollars_per_hour: 1.0 };
    let lines = [came(1), came(2), came(3), released, gone(1), gone(2)].map(|event| Line { at: 0.0, event });
    let budget = Budget::new(Box::new(Usual), 0, "home".into()).after(&lines);
    assert_eq!(budget.absent().map(|machine| &*machine.host).collect::<Vec<_>>(), ["1", "3"]);
}

#[test]
fn machines_that_are_too_few_are_kept() {
    let mut cloud = Cloud::new(1.0, None);
    let planner = Planner::new(Survey { stages: Some(2), ..survey(6, 8.0) }).unwrap();
    cloud.adviser = Adviser::new(planner, Some(HOUR), Some(Budget::new(Box::new(Usual), 0, "home".into())));
    cloud.add(1, false);
    cloud.until(600.0);
    assert_eq!((cloud.situation.there.len(), cloud.situation.layout), (1, Layout::IDLE));
}

#[test]
fn what_is_cheap_is_not_put_off() {
    let mut cloud = Cloud::new(0.2, Some(4));
    cloud.add(2, false);
    cloud.until(0.11 * HOUR);
    assert!(cloud.situation.samples <= 0.0, "{:?}", cloud.situation);
}

#[test]
fn machines_that_stay_are_asked_for_when_the_others_are_gone() {
    let mut cloud = Cloud::new(2.0, Some(6));
    let is_dear = |event: &Event| matches!(event, Event::Wanted { stays: true, .. });
    cloud.add(4, false);
    cloud.until(600.0);
    assert_eq!(cloud.count(is_dear), 0);
    cloud.has_spot = false;
    cloud.situation.there.clear();
    cloud.until(HOUR);
    assert!(cloud.situation.samples <= 0.0, "late: {:?}", cloud.situation);
    assert!((2..=8).contains(&cloud.count(is_dear)), "{}", cloud.count(is_dear));
}

#[test]
fn a_deadline_that_cannot_be_met_is_told_early_and_training_goes_on() {
    let mut cloud = Cloud::new(5.0, Some(2));
    cloud.add(2, false);
    cloud.until(60.0);
    assert_eq!(cloud.count(|event| matches!(event, Event::Due { chance: ..0.5, more: Some(1..), .. })), 1);
    cloud.until(1.5 * HOUR);
    assert!(cloud.situation.samples <= 0.0, "{:?}", cloud.situation);
}

#[test]
fn a_deadline_tells_how_many_machines_are_missing() {
    let mut planner = planner();
    (0..900).for_each(|_| planner.hear(&Event::Seen { before: 4, added: 0, removed: 0 }));
    let rates = planner.rates();
    let [four, eight] = [4, 8].map(|machines| HOUR * rates[&planner.best(machines)]);
    let mut due = |samples| planner.due(4, &Goal { samples, seconds: HOUR, stay: 0, prices: Vec::new() });
    assert_eq!(due(0.7 * four).1, Some(0));
    let (chance, more) = due(0.5 * (four + eight));
    assert!(chance < 0.5 && more.is_some_and(|more| (1..=8).contains(&more)), "{chance} {more:?}");
    assert_eq!(due(1e3 * eight), (0.0, None));
}

#[test]
fn over_a_slow_wire_stages_are_better_than_replicas() {
    let mut planner = planner();
    assert_eq!(planner.best(2), Layout::new(2, 1));
    for bytes_per_second in [1.25e7, 1e10] {
        planner.hear(&Event::Wired { worker: 1, wire: Wire { latency_seconds: 1e-3, bytes_per_second } });
        planner.reckon().unwrap();
        assert_eq!(planner.best(2), Layout::new(1, 2), "the slowest counts");
    }
}

#[test]
fn a_slower_wire_and_more_machines_are_reckoned_with_aside() {
    let mut cloud = Cloud::new(100.0, None);
    cloud.add(2, false);
    cloud.until(10.0);
    cloud.adviser.wired(1, Wire { latency_seconds: 1e-3, bytes_per_second: 1.25e7 });
    assert_eq!(cloud.adviser.choose(&cloud.situation).0, Layout::new(2, 1), "it goes on meanwhile");
    cloud.until(100.0);
    assert_eq!(cloud.situation.layout, Layout::new(1, 2));
    cloud.add(10, false);
    cloud.until(600.0);
    cloud.check_replay();
}

#[test]
fn what_does_not_fit_is_named() {
    let mut large = survey(3, 1.0);
    (large.layers[1].parameters, large.layers[1].bytes) = (1e9, 12e9);
    let error = |survey| Planner::new(survey).unwrap_err().to_string();
    assert!(error(large).contains("layer 1, needs a machine with more than 1.0 GiB"));
    assert!(error(Survey { stages: Some(4), ..survey(3, 1.0) }).contains("stages=4: from 1 to the 3 layers"));
}

#[test]
fn stages_that_do_not_fit_otherwise_compute_twice() {
    let mut tight = survey(4, 0.06);
    for layer in &mut tight.layers {
        (layer.activation_mib, layer.parameters, layer.bytes) = (20.0, 1e5, 12e5);
    }
    let stages = Adviser::new(Planner::new(tight).unwrap(), None, None).cut(2);
    assert_eq!(stages.iter().map(|stage| stage.layers.len()).sum::<usize>(), 4);
    assert!(stages[0].lean && stages[0].ahead == 2, "{stages:?}");
    let roomy = Adviser::new(planner(), None, None).cut(2);
    assert_eq!((roomy[0].lean, roomy[0].ahead, roomy[1].ahead), (false, 4, 1));
}
