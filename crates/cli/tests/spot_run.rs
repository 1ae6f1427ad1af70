//! `dunlin spot run` with models of rows, and what it refuses. Networks need PyTorch: `python/tests` has them.

use crate::common::{Folder, addresses};
use rustix::process::Signal;

const RUN: &str = "train mf --train synth:mf?n=3000&users=200&items=50 --lanes 4 --set rate=0.001 --strategy rotation \
                   --slow random:1:20 --epochs 1000000 --out run";

#[test]
fn newcomers_wait_until_the_lanes_are_dealt_better_with_them() {
    let folder = Folder::new();
    let address = &addresses(1)[0];
    let mut first = folder.begin(&format!("spot run --listen {address} --workers 2 --deadline 10m -- {RUN}"));
    first.until_said(" 2 workers");
    first.until_said("with a chance of 0 %; more machines would not make it likely");
    let join = || folder.begin(&format!("spot run --join {address} --workers 1 -- {RUN}"));
    // Of three workers one would still have two of the four lanes.
    let third = join();
    let stays = r#""decided","machines":3,"from":"2x1","to":"2x1""#;
    first.until("a decision", |_| folder.text("run/ledger.jsonl").contains(stays).then_some(()));
    let fourth = join();
    first.until_said(" 4 workers");
    first.signal(Signal::TERM);
    let ran = first.end().exits(3);
    assert!(!ran.err.contains(" 3 workers"), "{ran}");
    drop([third, fourth]);
    let audit = folder.say("audit run --replay").exits(0);
    assert!(audit.err.contains("made again") && !audit.err.contains("dunlin: 0 of"), "{audit}");
}

#[test]
fn wrong_terms_are_refused_before_anything_is_started() {
    let folder = Folder::new();
    std::fs::write(folder.path("zones.csv"), "seconds,zone,dollars_per_hour\n0,a,1\n0,b,2\n").unwrap();
    for (flags, told) in [
        ("--price-file zones.csv", "has prices of zones a, b; name one by --zone"),
        ("--price-file zones.csv --zone c", "has prices of zones a, b"),
        ("--price-file -", "a plain file is wanted"),
        ("--price-file zones.csv --stays --on-demand-price nan", "dollars an hour, from 0"),
        ("--coordinator db:2379", "give etcd://HOST:PORT"),
    ] {
        folder.say(&format!("spot run -n 1 --deadline 1h {flags} -- touch started")).exits(2).tells(&[told]);
    }
    assert!(!folder.path("started").exists());
}
