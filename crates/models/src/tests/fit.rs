//! Models in memory: trained, used, put away and taken out again.

use super::{run, samples};
use crate::{MODELS, find};
use dunlin::comm::Cluster;
use dunlin::data::{Data, read};
use dunlin::model::SavedModel;
use dunlin::run::event::Event;
use dunlin::train::StopToken;

fn predictions(model: &SavedModel, data: &Data) -> Vec<f32> {
    let mut all = Vec::new();
    model.predict(data, &mut |_, values| all.extend_from_slice(values)).unwrap();
    all
}

#[test]
fn a_model_in_memory_is_the_one_that_is_saved() {
    for name in ["softmax", "mf", "lda", "mlp"] {
        let (run, source) = run(name, 2);
        let mut told = 0;
        let fitted = find(name).unwrap().fit(&Cluster::Threads(1), &run, &source, &mut |event| {
            told += usize::from(matches!(event, Event::Ended { .. }));
        });
        let (outcome, model) = fitted.unwrap();
        assert_eq!((outcome.epochs, told), (1, 1), "{name}");
        let test = read(samples(name)[1], &run.read, Some(&model.like())).unwrap();
        let (metrics, expected) = (model.evaluate(&test).unwrap(), predictions(&model, &test));
        assert!(!metrics.is_empty() && expected.len() >= test.shape.rows.min(10), "{name}");

        let folder = std::env::temp_dir().join(format!("dunlin-fit-{name}-{}", std::process::id()));
        model.save(&folder).unwrap();
        let loaded = SavedModel::load(&folder, MODELS).unwrap();
        std::fs::remove_dir_all(&folder).unwrap();
        assert_eq!(predictions(&loaded, &test), expected, "{name}");
        assert_eq!(loaded.evaluate(&test).unwrap(), metrics, "{name}");

        let files = loaded.files().unwrap();
        let find = |name: &str| Ok(files.iter().find(|(file, _)| *file == name).unwrap().1.clone());
        let again = SavedModel::from_files("memory", &find, MODELS).unwrap();
        assert_eq!(predictions(&again, &test), expected, "{name}");
    }
}

#[test]
fn of_two_runs_at_once_one_is_stopped() {
    let train = |token: &StopToken, last: usize| {
        let (mut run, source) = run("mf", 1);
        run.stop.epochs = 30;
        let source = source.stopped_by(token);
        let mut watch = |event: &Event| {
            if matches!(event, Event::Evaluated { epochs, .. } if *epochs == last) {
                token.stop();
            }
        };
        find("mf").unwrap().fit(&Cluster::Threads(1), &run, &source, &mut watch).unwrap()
    };
    let (stopped, whole) = std::thread::scope(|scope| {
        let stopped = scope.spawn(|| train(&StopToken::default(), 3));
        let whole = train(&StopToken::default(), 31);
        (stopped.join().unwrap(), whole)
    });
    assert_eq!((stopped.0.reason.as_str(), stopped.0.epochs), ("interrupted", 3));
    assert_eq!((whole.0.reason.as_str(), whole.0.epochs), ("epochs", 30));
}
