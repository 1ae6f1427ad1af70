use super::*;
use crate::order;
use dunlin_rng::{Stream, stream};

/// A ledger in the making: what is written, and what should be found in it.
struct Book {
    at: f64,
    lines: Vec<Line>,
    samples: u32,
    batch: u32,
    seed: Option<u64>,
}

impl Book {
    fn new(samples: u32, batch: u32, seed: Option<u64>) -> Book {
        Book { at: 1e9, lines: Vec::new(), samples, batch, seed }
    }

    fn write(&mut self, event: Event) {
        self.lines.push(Line { at: self.at, event });
    }

    fn begun(&mut self, step: u64) {
        let (samples, batch, seed) = (self.samples, self.batch, self.seed);
        let version = "1".into();
        self.write(Event::Begun {
            version,
            samples,
            batch,
            lanes: 1,
            steps: 100,
            seed,
            layers: 4,
            step,
            run: 0,
        });
    }

    fn came(&mut self, worker: u64) {
        self.write(Event::Came { worker, host: format!("host-{worker}"), zone: None, stays: false });
    }

    fn gone(&mut self, worker: u64) {
        self.write(Event::Gone { worker, handed_over: false, why: "taken away".into() });
    }

    fn layout(&mut self, step: u64, workers: &[u64], repeated_seconds: f64, paused_seconds: f64) {
        self.write(Event::Layout {
            view: 0,
            step,
            pipelines: workers.len() as u32,
            stages: 1,
            workers: workers.to_vec(),
            why: "because".into(),
            kept_lanes: 0,
            kept_seconds: 0.0,
            repeated_seconds,
            paused_seconds,
            moved_bytes: 0,
        });
    }

    fn step(&mut self, step: u64, seconds: f64) {
        self.at += seconds;
        let (samples, batch, seed) = (self.samples, self.batch, self.seed);
        let course = Course { samples, batch, lanes: 1, steps: 100, seed, layers: 4, data: 0 };
        let all = order::epoch(seed, step / course.steps_per_epoch(), samples);
        let places = course.places(step);
        let these = &all[places.start as usize..places.end as usize];
        let digest = format!("{:016x}", order::digest(these));
        self.write(Event::Step { step, samples: these.len() as u32, digest, loss: 1.0, seconds });
    }

    fn ended(&mut self, step: u64, reason: &str) {
        self.write(Event::Ended { step, reason: reason.into() });
    }

    fn audit(&self) -> Audit {
        Audit::of(&self.lines)
    }
}

fn near(found: Seconds, wanted: [f64; 4]) {
    let is_near = found.each().iter().zip(wanted).all(|(found, wanted)| (found - wanted).abs() < 1e-4);
    assert!(is_near, "{found:?}, wanted {wanted:?}");
}

/// Two machines train; one is lost in the middle of a step, which the other does again; a third waits.
fn with_a_loss() -> Book {
    let mut book = Book::new(10, 4, Some(7));
    book.begun(0);
    book.came(1);
    book.came(2);
    book.at += 3.0;
    book.layout(0, &[1, 2], 0.0, 3.0);
    book.step(0, 1.0);
    book.step(1, 1.0);
    book.came(3);
    book.at += 0.5;
    book.gone(2);
    book.at += 2.0;
    book.layout(2, &[1], 0.5, 2.0);
    book.step(2, 2.0);
    book.step(3, 2.0);
    book
}

#[test]
fn every_second_of_every_machine_has_one_use() {
    let audit = with_a_loss().audit();
    assert_eq!(audit.proof, Proof::Holds { epochs: 1, samples_beyond: 4 });
    // Useful: two steps of two machines, two steps of 2 s of one. Machine 3 waits for 6.5 s; 2 is gone after half a second of repeated work.
    near(audit.seconds(), [8.0, 1.0, 8.0, 6.5]);
    assert_eq!(audit.machines[1].to, 5.5);
    assert!(matches!(&audit.machines[1].end, End::Gone { why, .. } if why == "taken away"));
    assert_eq!((audit.samples(), audit.ended), (14, None));
}

#[test]
fn what_is_kept_of_a_broken_step_was_useful() {
    let mut book = with_a_loss();
    for line in &mut book.lines {
        if let Event::Layout { step: 2, kept_seconds, repeated_seconds, .. } = &mut line.event {
            (*kept_seconds, *repeated_seconds) = (0.25, 0.25);
        }
    }
    near(book.audit().seconds(), [8.5, 0.5, 8.0, 6.5]);
}

#[test]
fn steps_above_a_new_layout_are_repeated_and_do_not_count() {
    let mut book = with_a_loss();
    book.layout(1, &[1], 0.0, 0.0);
    for step in 1..6 {
        book.step(step, 1.0);
    }
    book.ended(6, "steps");
    let audit = book.audit();
    assert_eq!(audit.proof, Proof::Holds { epochs: 2, samples_beyond: 0 });
    // Step 0 counts, 1 does not, nor do 2 and 3.
    near(audit.seconds(), [7.0, 7.0, 8.0, 11.5]);
    assert_eq!(audit.ended.as_deref(), Some("steps"));
}

#[test]
fn steps_count_again_if_somebody_still_knows_of_them() {
    let mut book = with_a_loss();
    book.begun(1);
    book.layout(1, &[1], 0.0, 0.0);
    book.step(1, 1.0);
    book.begun(1);
    book.layout(4, &[1, 3], 0.0, 0.0);
    book.step(4, 1.0);
    assert_eq!(book.audit().proof, Proof::Holds { epochs: 1, samples_beyond: 8 });
}

#[test]
fn the_first_fault_is_told_in_words() {
    let fault = |change: fn(&mut Vec<Line>)| {
        let mut book = with_a_loss();
        book.ended(4, "steps");
        change(&mut book.lines);
        match book.audit().proof {
            Proof::Broken(fault) => fault.to_string(),
            proof => panic!("{proof:?}"),
        }
    };
    fn step(lines: &mut [Line], wanted: u64) -> (&mut u64, &mut u32, &mut String) {
        let found = lines.iter_mut().find_map(|line| match &mut line.event {
            Event::Step { step, samples, digest, .. } if *step == wanted => Some((step, samples, digest)),
            _ => None,
        });
        found.unwrap()
    }
    assert_eq!(
        fault(|lines| *step(lines, 1).0 = 2),
        "step 1: found step 2 in its place, wanted every step once, in order"
    );
    assert_eq!(fault(|lines| *step(lines, 2).1 = 4), "step 2: found 4 samples, wanted 2");
    let other = fault(|lines| {
        let digest = step(lines, 0).2.clone();
        *step(lines, 1).2 = digest;
    });
    assert!(other.starts_with("step 1: found other samples (digest "), "{other}");
    assert!(other.contains("wanted those at places 4 to 7 of epoch 0 (digest "), "{other}");
    assert_eq!(
        fault(|lines| lines.retain(|line| !matches!(line.event, Event::Step { step: 3, .. }))),
        "step 3: found no line of it, wanted one, since 4 steps are said to count"
    );
    let unsaid = fault(|lines| lines.retain(|line| !matches!(line.event, Event::Begun { .. })));
    assert!(unsaid.contains("no line that says what is trained"), "{unsaid}");
}

#[test]
fn machines_of_a_run_that_was_killed_went_with_it() {
    let mut book = with_a_loss();
    let killed = book.at;
    book.at += 86_400.0;
    book.came(4);
    book.begun(4);
    book.layout(4, &[4], 0.0, 0.0);
    book.step(4, 1.0);
    let audit = book.audit();
    assert_eq!(audit.parts.len(), 2, "{:?}", audit.parts);
    assert!((audit.running_seconds(f64::INFINITY) - (killed - 1e9 + 1.0)).abs() < 1e-4);
    assert_eq!(audit.machines[0].end, End::Stopped);
    near(audit.seconds(), [9.0, 1.0, 8.0, 6.5]);
    // The same with a leader that takes over from another: the machines stay, and nobody trained meanwhile.
    let mut book = with_a_loss();
    book.at += 10.0;
    book.begun(4);
    book.layout(4, &[1], 0.0, 0.0);
    let audit = book.audit();
    assert_eq!((audit.parts.len(), &audit.machines[0].end), (1, &End::There));
    near(audit.seconds(), [8.0, 1.0, 18.0, 16.5]);
}

#[test]
fn waiting_for_enough_machines_is_no_migration() {
    let mut book = Book::new(10, 4, None);
    book.begun(0);
    book.came(1);
    book.layout(0, &[], 0.0, 0.0);
    book.at += 100.0;
    book.came(2);
    book.at += 5.0;
    book.layout(0, &[1, 2], 0.0, 105.0);
    near(book.audit().seconds(), [0.0, 0.0, 10.0, 100.0]);
}

#[test]
fn prices_hold_for_the_time_a_machine_was_there() {
    use dunlin_spot::{market::PriceSeries, profile::Dollars};
    let mut book = Book::new(10, 4, None);
    let zones = [Some("a"), Some("b"), None];
    for (worker, zone) in (1..).zip(zones) {
        let (host, zone) = ("host".to_string(), zone.map(String::from));
        book.write(Event::Came { worker, host, stays: zone.is_none(), zone });
    }
    book.at += 3600.0;
    book.gone(1);
    book.at += 3600.0;
    book.ended(0, "steps");
    let (audit, dollars) = (book.audit(), Dollars { spot: 1.0, on_demand: 3.0 });
    assert_eq!(audit.bill(dollars, None).unwrap(), Bill { spot: 3.0, on_demand: 6.0 });
    let series = |text: &str| PriceSeries::read(text.as_bytes(), "prices").unwrap();
    let rows = "seconds,zone,dollars_per_hour\n0,a,2\n3600,a,9\n0,b,1\n3600,b,2\n";
    assert_eq!(audit.bill(dollars, Some(&series(rows))).unwrap(), Bill { spot: 5.0, on_demand: 6.0 });
    let error = audit.bill(dollars, Some(&series(&rows.replace(",b,", ",c,")))).unwrap_err().to_string();
    assert!(error.contains("zone b, which has no price; there are prices of a, c"), "{error}");
}

#[test]
fn others_are_replayed_on_the_same_machines() {
    use dunlin_spot::profile::Profile;
    let mut book = Book::new(10, 4, None);
    book.begun(0);
    (1..=8).for_each(|worker| book.came(worker));
    for minute in 0..60 {
        book.write(Event::Seen { before: 8, added: 0, removed: 0 });
        book.at += 60.0;
        if minute % 20 == 10 {
            book.gone(minute / 20 + 1);
        }
    }
    book.ended(0, "interrupted");
    let audit = book.audit();
    assert_eq!(audit.interval_seconds, 60.0);
    let counts = audit.availability(audit.parts[0], 60_000).unwrap().counts();
    assert_eq!((counts[0], counts[30], counts[59]), (8, 7, 5));
    let profile = Profile::built_in("bert").unwrap();
    let bill = audit.bill(profile.dollars_per_hour, None).unwrap();
    let instead = audit.instead(&profile, &bill).unwrap();
    let [on_demand, checkpoints, unforeseen, ideal] = &instead[..] else { panic!("{instead:?}") };
    assert!((on_demand.dollars - 8.0 * profile.dollars_per_hour.on_demand).abs() < 0.01, "{instead:?}");
    assert_eq!(ideal.dollars, bill.sum());
    assert!(0.0 < checkpoints.samples && checkpoints.samples < ideal.samples, "{instead:?}");
    assert!(unforeseen.samples < ideal.samples && ideal.samples < on_demand.samples, "{instead:?}");
}

/// A history of losses, arrivals, steps that are done again and new leaders, with the machine-seconds that it should come to.
fn history(random: &mut Stream) -> (Book, u64, f64) {
    let seed = (random.below(2) == 0).then(|| random.next());
    let mut book = Book::new(1 + random.below(40) as u32, 1 + random.below(9) as u32, seed);
    let (mut there, mut next, mut step, mut there_seconds) = (vec![1u64], 2, 0u64, 0.0);
    book.begun(0);
    book.came(1);
    book.layout(0, &there, 0.0, 0.0);
    for _ in 0..random.below(60) {
        let (seconds, before) = (random.unit() * 3.0, book.at);
        match random.below(6) {
            0 => {
                book.came(next);
                there.push(next);
                next += 1;
            }
            1 if there.len() > 1 => {
                book.at += seconds;
                let lost = there.remove(random.below(there.len()));
                there_seconds += book.at - before;
                book.gone(lost);
            }
            2 => {
                step -= random.below(step.min(3) as usize + 1) as u64;
                book.at += seconds;
                if random.below(3) == 0 {
                    book.begun(step);
                }
                let roles = 1 + random.below(there.len());
                book.layout(step, &there[..roles], seconds * random.unit(), seconds * random.unit());
            }
            _ => {
                book.step(step, seconds);
                step += 1;
            }
        }
        there_seconds += (book.at - before) * there.len() as f64;
    }
    (book, step, there_seconds)
}

#[test]
fn whatever_happens_the_proof_holds_and_the_seconds_add_up() {
    for case in 0..dunlin_rng::cases(300, 10_000) as u64 {
        let mut random = stream(1, "ledgers", &[case]);
        let (mut book, steps, there_seconds) = history(&mut random);
        let audit = book.audit();
        assert!(!matches!(audit.proof, Proof::Broken(_)), "case {case}: {}", audit.proof);
        assert_eq!(audit.steps.len() as u64, steps, "case {case}");
        let sum = audit.seconds().sum();
        assert!((sum - there_seconds).abs() < 1e-3, "case {case}: {sum}, wanted {there_seconds}");
        // A run that goes on is a ledger that is cut off somewhere.
        let cut = random.below(book.lines.len() + 1);
        let part = Audit::of(&book.lines[..cut]);
        assert!(!matches!(part.proof, Proof::Broken(_)), "case {case}, {cut} lines: {}", part.proof);
        // A step that counts and has no line is enough to break it, unless it is the last.
        let Some(place) = audit.steps.len().checked_sub(2).map(|most| random.below(most + 1) as u64) else {
            continue;
        };
        let is_it = |line: &Line| matches!(line.event, Event::Step { step, .. } if step == place);
        book.lines.retain(|line| !is_it(line));
        assert!(matches!(book.audit().proof, Proof::Broken(_)), "case {case}: without step {place}");
    }
}
