//! Tests of the exports that several workers write together.

use crate::find;
use dunlin::comm::Cluster;
use dunlin::data::{Data, Names, Schema, read};
use dunlin::run::Run;
use dunlin::run::event::Event;
use dunlin::strategy::StrategySpec;
use dunlin::train::{Observer, Source};
use dunlin::util::temp_dir::TempDir;
use std::path::Path;

const FILES: [&str; 2] = ["users.tsv", "items.tsv"];

#[derive(Default)]
struct ExportObserver {
    is_exported: bool,
}

impl Observer for ExportObserver {
    fn event(&mut self, _: &Event) {}

    fn needs_tables(&self) -> bool {
        false
    }

    fn wants_exports(&self) -> bool {
        true
    }

    fn exported(&mut self) {
        self.is_exported = true;
    }
}

/// Returns a run whose exports take two rounds, and its data.
fn setup(out: &Path) -> (Run, Data) {
    let mut run = crate::run("mf", "synth:mf?users=45000&items=3000&n=200000").unwrap();
    (run.workers, run.lanes, run.strategy, run.stop.epochs) = (3, 3, StrategySpec::Rotation, 1);
    run.out = Some(out.into());
    let mut data = read(&run.train, &run.read, None).unwrap();
    let ids = |prefix: &str, count: usize| (0..count).map(|index| format!("{prefix}{index}")).collect();
    data.names =
        Names { rows: ids("=ü", data.shape.rows), columns: ids("\"\t", data.shape.columns), ..data.names };
    (run, data)
}

/// Trains, and returns whether the workers have written the exports.
fn train(run: &Run, data: &Data) -> bool {
    let source = Source::new(data.clone(), None);
    let results = Cluster::Threads(run.workers).run_closure(|comm| {
        let mut observer = ExportObserver::default();
        find("mf")?.train(run, &source, comm, &mut observer)?;
        Ok(observer.is_exported)
    });
    results.unwrap()[0]
}

#[test]
fn workers_write_the_same_exports_as_one_process() {
    let dir = TempDir::new("exports").unwrap();
    let (run, data) = setup(dir.path());
    assert!(train(&run, &data));
    let contents = || FILES.map(|name| std::fs::read_to_string(dir.path().join(name)).unwrap());
    let shared = contents();
    assert_eq!(shared[0].lines().count(), data.shape.rows + 1);
    FILES.iter().for_each(|name| std::fs::remove_file(dir.path().join(name)).unwrap());
    let metadata = (&data.shape, &data.names, &Schema::default());
    find("mf").unwrap().save_with_exports(dir.path(), &run, metadata, None, true).unwrap();
    assert!(shared == contents());
}

#[test]
fn error_on_one_worker_leaves_the_exports_to_the_observer() {
    let dir = TempDir::new("exports").unwrap();
    let (run, mut data) = setup(dir.path());
    // The last worker lacks an ID in the last round.
    data.names.columns.pop();
    assert!(!train(&run, &data));
    let names: Vec<_> = dir.path().read_dir().unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(names.contains(&"model.safetensors".into()));
    assert!(!names.iter().any(|name| name.to_string_lossy().contains(".tsv")), "{names:?}");
}
