//! Tests of in-memory models: fitting, prediction, saving and loading.

use super::{run, sample_datasets};
use crate::{MODELS, find};
use dunlin::comm::Cluster;
use dunlin::data::{Data, read};
use dunlin::model::SavedModel;
use dunlin::run::event::Event;
use dunlin::train::StopToken;
use dunlin::util::temp_dir::TempDir;

fn predictions(model: &SavedModel, data: &Data) -> Vec<f32> {
    let mut outputs = Vec::new();
    model.predict(data, &mut |_, values| outputs.extend_from_slice(values)).unwrap();
    outputs
}

#[test]
fn saved_model_matches_in_memory_model() {
    for name in ["softmax", "mf", "lda", "mlp"] {
        let (run, source) = run(name, 2);
        let mut ended_events = 0;
        let fitted = find(name).unwrap().fit(&Cluster::Threads(1), &run, &source, &mut |event| {
            ended_events += usize::from(matches!(event, Event::Ended { .. }));
        });
        let (outcome, model) = fitted.unwrap();
        assert_eq!((outcome.epochs, ended_events), (1, 1), "{name}");
        let test = read(sample_datasets(name)[1], &run.read, Some(&model.training_metadata())).unwrap();
        let (metrics, expected) = (model.evaluate(&test).unwrap(), predictions(&model, &test));
        assert!(!metrics.is_empty() && expected.len() >= test.shape.rows.min(10), "{name}");

        let temporary = TempDir::new("fit").unwrap();
        let directory = temporary.path().join("model");
        model.save(&directory).unwrap();
        let loaded = SavedModel::load(&directory, MODELS).unwrap();
        assert_eq!(predictions(&loaded, &test), expected, "{name}");
        assert_eq!(loaded.evaluate(&test).unwrap(), metrics, "{name}");

        let files = loaded.files().unwrap();
        let find = |name: &str| Ok(files.iter().find(|(file, _)| *file == name).unwrap().1.clone());
        let restored = SavedModel::from_files("memory", &find, MODELS).unwrap();
        assert_eq!(predictions(&restored, &test), expected, "{name}");
    }
}

#[test]
fn stop_token_affects_only_its_own_run() {
    let train = |token: &StopToken, stop_epoch: usize| {
        let (mut run, source) = run("mf", 1);
        run.stop.epochs = 30;
        let source = source.stopped_by(token);
        let mut on_event = |event: &Event| {
            if matches!(event, Event::Evaluated { epochs, .. } if *epochs == stop_epoch) {
                token.stop();
            }
        };
        find("mf").unwrap().fit(&Cluster::Threads(1), &run, &source, &mut on_event).unwrap()
    };
    let (stopped, completed) = std::thread::scope(|scope| {
        let stopped = scope.spawn(|| train(&StopToken::default(), 3));
        let completed = train(&StopToken::default(), 31);
        (stopped.join().unwrap(), completed)
    });
    assert_eq!((stopped.0.reason.as_str(), stopped.0.epochs), ("interrupted", 3));
    assert_eq!((completed.0.reason.as_str(), completed.0.epochs), ("epochs", 30));
}
