//! `dunlin spot run` with models of rows, and what it refuses. Networks need PyTorch: `python/tests` has them.

use crate::common::{Folder, Running, addresses, holds};
use crate::joining::Etcd;
use rustix::process::{Signal, kill_process};
use serde_json::Value;

const RUN: &str = "train mf --train synth:mf?n=3000&users=200&items=50 --lanes 4 --set rate=0.001 --strategy rotation \
                   --slow random:1:20 --epochs 1000000 --out run";

#[test]
fn newcomers_wait_until_the_lanes_are_dealt_better_with_them() {
    let folder = Folder::new();
    let address = &addresses(1)[0];
    let mut first = folder.begin(&format!("spot run --listen {address} --workers 2 --deadline 10m -- {RUN}"));
    first.until_said(" 2 workers");
    first.until_said(" is 0%; more machines would not make it likely");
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
    assert!(
        audit.err.contains("with identical results") && !audit.err.contains("dunlin: replayed 0 of"),
        "{audit}"
    );
}

/// One that ends.
const SHORT: &str = "train mf --train synth:mf?n=3000&users=200&items=50 --lanes 3 --set rate=0.001 --strategy rotation --epochs 60";
const SLOWLY: &str = "--slow random:1:40 --checkpoint-epochs 1 --out run";

/// The lines of a kind in the ledger so far.
fn lines(folder: &Folder, kind: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(folder.path("run/ledger.jsonl")).unwrap_or_default();
    text.lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .filter(|line| line["event"] == kind)
        .collect()
}

fn has_the_bits_of_one_process(folder: &Folder) {
    folder.say(&format!("{SHORT} --quiet --out alone")).exits(0);
    let model = |run: &str| std::fs::read(folder.path(run).join("model.safetensors")).unwrap();
    assert!(model("alone") == model("run"), "other bits");
    folder.say("audit run --replay").exits(0);
}

#[test]
fn the_worker_that_leads_is_started_again() {
    let folder = Folder::new();
    let mut run = folder.begin(&format!("spot run -n 3 --deadline 1s -- {SHORT} {SLOWLY}"));
    run.until_said("epoch    3 ");
    kill_process(run.until_children(3)[0], Signal::KILL).unwrap();
    holds(&run.end().exits(0).err, "resuming after epoch");
    holds(&lines(&folder, "remark").pop().unwrap().to_string(), "after the deadline");
    assert_eq!(lines(&folder, "gone")[0]["worker"], 1);
    assert_eq!(lines(&folder, "ended")[0]["reason"], "whoever led was lost");
    has_the_bits_of_one_process(&folder);
}

#[test]
fn another_machine_leads_after_a_notice_and_after_a_kill() {
    let folder = Folder::new();
    let Some((_etcd, nodes)) = Etcd::start(&folder) else {
        return eprintln!("SKIPPED: another machine leads: etcd is not installed (Debian: etcd-server)");
    };
    let line = format!("spot run -n 1 --coordinator etcd://{nodes}/test -- {SHORT} {SLOWLY} --min-workers 2");
    let mut machines: Vec<Running> = (0..4).map(|_| folder.begin(&line)).collect();
    let mut leader = || {
        let (first, others) = machines.split_first_mut().unwrap();
        let leads = |machine: &Running| machine.stderr().matches("\nepoch ").count() > 2;
        let at = first.until("a lead", |first| std::iter::once(first).chain(&*others).position(leads));
        machines.remove(at)
    };
    let noticed = leader();
    noticed.signal(Signal::TERM);
    noticed.end().exits(0);
    leader().signal_group(Signal::KILL);
    holds(&leader().end().exits(0).err, "epoch   60 ");
    machines.remove(0).end().exits(0);
    let reasons: Vec<Value> = lines(&folder, "ended").iter().map(|line| line["reason"].clone()).collect();
    assert_eq!(reasons, ["the lead is handed over", "whoever led was lost", "epochs"]);
    has_the_bits_of_one_process(&folder);
}

#[test]
fn who_leads_at_the_address_of_one_that_was_killed_is_found_by_newcomers() {
    let folder = Folder::new();
    let Some((_etcd, nodes)) = Etcd::start(&folder) else {
        return eprintln!("SKIPPED: the same address: etcd is not installed (Debian: etcd-server)");
    };
    let line = format!("spot run -n 1 --coordinator etcd://{nodes} -- {RUN}");
    let mut first = folder.begin(&line);
    first.until_said("\nepoch ");
    kill_process(first.until_children(1)[0], Signal::KILL).unwrap();
    // By then etcd has forgotten the one that was killed.
    dunlin::comm::time::sleep(std::time::Duration::from_secs(7));
    let _second = folder.begin(&line);
    first.until_said(" 2 workers");
}

#[test]
fn a_dear_machine_is_let_go_and_the_bill_has_its_price() {
    let folder = Folder::new();
    folder.write("prices.csv", "seconds;dollars_per_hour\r\n0;0,36\r\n");
    let (address, train) = (&addresses(1)[0], RUN.replace("1000000", "600").replace("lanes 4", "lanes 2"));
    let money = "--deadline 4m --price-file prices.csv --on-demand-price 36";
    let mut cheap = folder.begin(&format!("spot run -n 1 --listen {address} {money} -- {train}"));
    cheap.until("the lead", |_| std::net::TcpStream::connect(address).ok());
    let dear = folder.begin(&format!("spot run -n 1 --join {address} --stays --name i-0dear -- {train}"));
    cheap.until_said("machine 2 (i-0dear) is not needed: shut it down to save $36.000 per hour");
    dear.signal(Signal::TERM);
    assert_eq!(cheap.until("its end", |_| lines(&folder, "gone").pop())["handed_over"], true);
    cheap.signal(Signal::TERM);
    cheap.end().exits(3);
    let audit = folder.say("audit run --replay --json").exits(0).object();
    let number = |value: &Value| value.as_f64().unwrap();
    for (at, kind, price) in [(0, "spot", 1e-4), (1, "on_demand", 1e-2)] {
        let seconds = number(&audit["machines"][at]["to"]) - number(&audit["machines"][at]["from"]);
        assert!((number(&audit["dollars"][kind]) / seconds / price - 1.0).abs() < 1e-6, "{audit}");
    }
}

#[test]
fn wrong_terms_are_refused_before_anything_is_started() {
    let folder = Folder::new();
    std::fs::write(folder.path("zones.csv"), "seconds,zone,dollars_per_hour\n0,a,1\n0,b,2\n").unwrap();
    for (flags, told) in [
        ("--price-file zones.csv", "has prices for the zones a, b; select one with --zone"),
        ("--price-file zones.csv --zone c", "has prices for the zones a, b"),
        ("--price-file -", "expected a regular file"),
        ("--price-file zones.csv --stays --on-demand-price nan", "expected 0 to 1000000 dollars per hour"),
        ("--coordinator db:2379", "expected etcd://HOST:PORT"),
    ] {
        folder.say(&format!("spot run -n 1 --deadline 1h {flags} -- touch started")).exits(2).tells(&[told]);
    }
    assert!(!folder.path("started").exists());
}
