//! Tests of stores, logs, runs and event files, in a local directory and against a mock of each provider.

use crate::mock::{Fault, MockStore, SECRET};
use crate::*;
use dunlin_error::Error;
use dunlin_os::temp_dir::TempDir;

const SERIES: Series = Series::new("saved", "step-");

fn bucket(scheme: &str) -> (MockStore, Store) {
    let mock = MockStore::start(scheme);
    let store = Store::open(mock.url("runs/a b/")).unwrap();
    (mock, store)
}

fn on_every_backend(test: impl Fn(&Store)) {
    let dir = TempDir::new("store").unwrap();
    test(&Store::open(dir.path().join("run")).unwrap());
    ["s3", "gs", "az"].into_iter().for_each(|scheme| test(&bucket(scheme).1));
}

fn stage(writer: &RunWriter, name: &str, contents: &str) -> Staged {
    let staged = writer.stage_checkpoint(name).unwrap();
    staged.store().put("state", contents.as_bytes()).unwrap();
    staged
}

/// Returns the name and contents of each checkpoint.
fn checkpoints(store: &Store) -> Vec<String> {
    let describe = |checkpoint: Checkpoint| {
        let contents = checkpoint.store.get("state").unwrap().unwrap();
        format!("{} {}", checkpoint.name, String::from_utf8(contents).unwrap())
    };
    RunReader::open(store.location())
        .unwrap()
        .checkpoints(SERIES)
        .unwrap()
        .into_iter()
        .map(describe)
        .collect()
}

fn events(store: &Store) -> String {
    String::from_utf8(EventFile::read(store, "events").unwrap().unwrap()).unwrap()
}

#[test]
fn files_are_written_listed_and_deleted() {
    on_every_backend(|store| {
        assert_eq!((store.get("a").unwrap(), store.list("").unwrap().len()), (None, 0));
        store.check_conditional_writes().unwrap();
        assert!(store.create("a", b"first").unwrap() && !store.create("a", b"second").unwrap());
        ["d/e/f", "d/g", "d2"].iter().for_each(|key| store.put(key, b"").unwrap());
        assert_eq!(store.get("a").unwrap().unwrap(), b"first");
        assert_eq!(store.list("").unwrap(), ["a", "d", "d2"]);
        store.delete_all("d").unwrap();
        ["a", "absent"].iter().for_each(|key| store.delete(key).unwrap());
        assert_eq!(store.list("").unwrap(), ["d2"]);
    });
}

#[test]
fn large_uploads_survive_a_truncated_part() {
    let contents = (0..=250).collect::<Vec<u8>>().repeat(34_000);
    for scheme in ["s3", "gs", "az"] {
        let (mock, store) = bucket(scheme);
        mock.state().put_faults = [("large", Fault::Truncate), ("large", Fault::LoseResponse)].into();
        store.put("large", &contents).unwrap();
        assert!(store.get("large").unwrap().unwrap() == contents, "{scheme}");
    }
}

#[test]
fn failed_writes_are_retried() {
    let (mock, store) = bucket("s3");
    let faults = [Fault::Status(400, "IncompleteBody"), Fault::Status(409, "Conflict"), Fault::Truncate];
    for key in ["put", "create"] {
        let outage = [Fault::Status(503, "SlowDown"); 15];
        mock.state().put_faults = outage.into_iter().chain(faults).map(|fault| (key, fault)).collect();
        match key {
            "put" => store.put(key, b"contents").unwrap(),
            _ => assert!(store.create(key, b"contents").unwrap()),
        }
        assert!(mock.state().put_faults.is_empty());
        assert_eq!(store.get(key).unwrap().unwrap(), b"contents");
    }
}

#[test]
fn a_checkpoint_survives_a_stalled_upload_and_commit() {
    let mock = MockStore::start("s3");
    mock.set("AWS_TIMEOUT", "1s");
    let store = Store::open(mock.url("run")).unwrap();
    let writer = RunWriter::take_over(&store, SERIES).unwrap();
    writer.commit(stage(&writer, "step-1", "a")).unwrap();
    mock.state().put_faults = ["state", "commits"].map(|key| (key, Fault::WithholdResponse)).into();
    let staged = stage(&writer, "step-2", "b");
    assert_eq!(checkpoints(&store), ["step-1 a"]);
    writer.commit(staged).unwrap();
    assert!(mock.state().put_faults.is_empty());
    assert_eq!(checkpoints(&store), ["step-1 a", "step-2 b"]);
}

#[test]
fn an_unusable_store_is_an_error_and_not_an_empty_run() {
    let (mock, store) = bucket("s3");
    for (status, code, text) in [(404, "NoSuchBucket", "does not exist"), (403, "AccessDenied", "is denied")]
    {
        mock.state().faults = [Fault::Status(status, code)].into();
        let message = RunReader::open(store.location()).unwrap_err().to_string();
        assert!(message.contains(text) && !message.contains(SECRET), "{message}");
    }
    mock.state().ignores_conditions = true;
    assert!(store.check_conditional_writes().unwrap_err().to_string().contains("ignores conditional writes"));
    let writer = RunWriter::take_over(&store, SERIES).unwrap();
    writer.commit(stage(&writer, "step-1", "a")).unwrap();
    store.delete("commits/0000000001.json").unwrap();
    // This process remembers the end of that log, so it must read a copy to search from the start.
    let copy = store.join("copy");
    copy.put("commits/0000000002.json", &store.get("commits/0000000002.json").unwrap().unwrap()).unwrap();
    assert!(RunReader::open(copy.location()).unwrap_err().to_string().contains("first records are missing"));
    assert!(writer.commit(stage(&writer, "step-2", "a")).unwrap_err().to_string().contains("was deleted"));
}

#[test]
fn the_log_has_one_winner_per_position_and_a_cheap_tail() {
    let (mock, store) = bucket("s3");
    let [mut first, mut second, mut reader] = [(); 3].map(|()| CommitLog::<_>::new(store.clone()));
    mock.state().put_faults = [("01.json", Fault::LoseResponse), ("02.json", Fault::LoseResponse)].into();
    assert!(first.take_over_at(1, "first", &"address".into()).unwrap());
    assert!(!second.take_over_at(1, "second", &"other".into()).unwrap());
    assert!(second.take_over_at(3, "second", &"gap".into()).is_err());
    for position in 2..=100 {
        assert_eq!(first.append(&"same".into()).unwrap(), position);
        assert_eq!(CommitLog::<_>::new(store.clone()).end().unwrap(), position);
    }
    mock.state().requests.clear();
    let takeover = reader.latest_takeover().unwrap().unwrap();
    assert_eq!((takeover.term, &*takeover.node, &*takeover.payload), (1, "first", "address"));
    assert!(mock.state().requests.len() < 20);

    store.put("commits/0000000101.json", b"{\"format\": 1, \"pos").unwrap();
    assert_eq!(reader.tail().unwrap().unwrap().position, 100);
    assert_eq!(second.take_over("second").unwrap(), 102);
    first.tail().unwrap();
    assert!(
        first.append(&"late".into()).unwrap_err().is_deposed() && first.check().unwrap_err().is_deposed()
    );
    store.put("commits/0000000103.json", b"{\"format\": 2}").unwrap();
    assert!(reader.tail().unwrap_err().to_string().contains("use a newer version"));
}

#[test]
fn two_checkpoints_are_kept_including_those_that_predate_the_log() {
    on_every_backend(|store| {
        store.put("saved/step-9/state", b"old").unwrap();
        let writer = RunWriter::take_over(store, SERIES).unwrap();
        drop(stage(&writer, "step-10", "abandoned"));
        writer.commit(stage(&writer, "step-9+5", "a")).unwrap();
        assert_eq!(checkpoints(store), ["step-9 old", "step-9+5 a"]);
        writer.commit(stage(&writer, "step-10", "b")).unwrap();
        writer.commit(stage(&writer, "step-10", "c")).unwrap();
        assert_eq!(checkpoints(store), ["step-9+5 a", "step-10 c"]);
        assert_eq!(store.list("saved").unwrap().len(), 2);
        writer.discard_checkpoint("step-10", Some("damaged")).unwrap();
        assert_eq!(checkpoints(store), ["step-9+5 a"]);
    });
}

#[test]
fn a_deposed_leader_cannot_commit() {
    on_every_backend(|store| {
        let old = RunWriter::take_over(store, SERIES).unwrap();
        old.commit(stage(&old, "step-1", "old")).unwrap();
        let interrupted = stage(&old, "step-2", "old");
        let new = RunWriter::take_over(store, SERIES).unwrap();
        new.commit(stage(&new, "step-2", "new")).unwrap();
        new.put("model.json", b"new").unwrap();
        let in_progress = stage(&new, "step-3", "new");
        let attempts = [
            old.commit(interrupted),
            old.commit(stage(&old, "step-3", "old")),
            old.put("model.json", b"old"),
            old.remove("model.json"),
            old.discard_checkpoint("step-2", None),
        ];
        assert!(
            attempts.iter().all(|attempt| attempt.as_ref().is_err_and(Error::is_deposed)),
            "{attempts:?}"
        );
        assert_eq!(checkpoints(store), ["step-1 old", "step-2 new"]);
        assert_eq!(RunReader::open(store.location()).unwrap().get("model.json").unwrap().unwrap(), b"new");
        new.commit(in_progress).unwrap();
        assert_eq!(checkpoints(store), ["step-2 new", "step-3 new"]);
        assert_eq!(store.list("saved").unwrap().len(), 2);
    });
}

#[test]
fn an_upload_of_a_deleted_run_does_not_replace_the_files_of_the_next() {
    let (mock, store) = bucket("s3");
    let old = RunWriter::take_over(&store, SERIES).unwrap();
    let paused = old.stage_files("model.json").unwrap();
    mock.state().objects.clear();
    RunWriter::take_over(&store, SERIES).unwrap().put("model.json", b"new").unwrap();
    paused.store().put("model.json", b"old").unwrap();
    assert!(old.commit(paused).is_err());
    assert_eq!(RunReader::open(store.location()).unwrap().get("model.json").unwrap().unwrap(), b"new");
}

#[test]
fn a_commit_keeps_an_earlier_upload_that_is_still_in_progress() {
    let (_mock, store) = bucket("s3");
    let writer = RunWriter::take_over(&store, SERIES).unwrap();
    let slow = writer.stage_files("model.json").unwrap();
    slow.store().put("model.json", b"slow").unwrap();
    writer.put("model.json", b"fast").unwrap();
    writer.commit(slow).unwrap();
    assert_eq!(RunReader::open(store.location()).unwrap().get("model.json").unwrap().unwrap(), b"slow");
}

#[test]
fn an_outdated_view_cannot_take_over_but_still_finds_replaced_files() {
    let (_mock, store) = bucket("s3");
    let view = || RunReader::open(store.location()).unwrap();
    let empty = view();
    let writer = RunWriter::take_over_if_unchanged(&empty, SERIES).unwrap().unwrap();
    assert!(RunWriter::take_over_if_unchanged(&empty, SERIES).unwrap().is_none());
    writer.put("run.json", b"first").unwrap();
    let outdated = view();
    writer.put("run.json", b"second").unwrap();
    assert_eq!(outdated.get("run.json").unwrap().unwrap(), b"second");
}

#[test]
fn a_deposed_leader_does_not_take_the_events_from_its_successor() {
    let (_mock, store) = bucket("s3");
    let [old, new] = [(); 2].map(|()| RunWriter::take_over(&store, SERIES).unwrap());
    let file = EventFile::take_over_as(&new, "events").unwrap();
    assert!(EventFile::take_over_as(&old, "events").unwrap_err().is_deposed());
    file.append("new").and_then(|()| file.flush()).unwrap();
    assert_eq!(events(&store), "new\n");
}

#[test]
fn a_superseded_writer_cannot_add_events() {
    on_every_backend(|store| {
        assert_eq!(EventFile::read(store, "events").unwrap(), None);
        let old = EventFile::open(store, "events").unwrap().unwrap();
        old.append("discarded").and_then(|()| old.clear()).unwrap();
        old.append("one").and_then(|()| old.flush()).unwrap();
        let new = EventFile::take_over(store, "events").unwrap();
        assert!(old.append("late").and_then(|()| old.flush()).unwrap_err().is_deposed());
        assert!(old.check().unwrap_err().is_deposed());
        assert!(store.local_dir().is_none() || EventFile::open(store, "events").unwrap().is_none());
        new.append("two").unwrap();
        drop((old, new));
        assert_eq!(events(store), "one\ntwo\n");
    });
}

#[test]
fn segments_are_stored_once_and_merged() {
    let (mock, store) = bucket("s3");
    let file = EventFile::take_over(&store, "events").unwrap();
    mock.state().put_faults =
        [("03.json", Fault::LoseResponse), ("03.json", Fault::Status(403, "Denied"))].into();
    for line in 0..65 {
        let _ = file.append(&line.to_string()).and_then(|()| file.flush());
    }
    mock.state().requests.clear();
    assert_eq!(events(&store), (0..65).map(|line| format!("{line}\n")).collect::<String>());
    assert!(mock.state().requests.len() < 25);
}

#[test]
fn reopening_a_run_takes_no_more_requests_as_its_log_grows() {
    let (mock, store) = bucket("s3");
    let writer = RunWriter::take_over(&store, SERIES).unwrap();
    let requests_after = |records: usize| {
        (0..records).for_each(|_| writer.remove("absent").unwrap());
        let before = mock.state().requests.len();
        RunReader::open(store.location()).unwrap();
        mock.state().requests.len() - before
    };
    assert_eq!(requests_after(1), requests_after(40));

    // The remembered end belongs to the deleted run.
    store.delete_all("").unwrap();
    assert_eq!(RunWriter::take_over(&store, SERIES).unwrap().term(), 1);
}
