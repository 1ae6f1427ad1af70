//! Times an iteration of exact k-means.
//!
//! ```text
//! kmeans_speed --clusters 100 --workers 2 rows.svm
//! ```
//!
//! Options: `--epochs N` (default 20), `--blocks N` (default 64), `--start random|plusplus`,
//! `--layout auto|sparse|dense`, and `--fill X` (replaces zeros in dense rows, so that none are skipped).
//! The time per iteration is derived from the difference between an N-epoch run and a one-epoch run, and
//! excludes loading and evaluation.

use dunlin::comm::Cluster;
use dunlin::data::{Contents, Layout, ReadOptions, read};
use dunlin::run::Run;
use dunlin::train::Source;
use std::collections::BTreeMap;

type BoxError = Box<dyn std::error::Error>;

#[allow(clippy::print_stdout, reason = "the example prints its results")]
fn main() -> Result<(), BoxError> {
    let (mut options, mut file) = (BTreeMap::new(), None);
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.strip_prefix("--") {
            Some(name) => drop(
                options.insert(name.to_owned(), arguments.next().ok_or("an option is missing its value")?),
            ),
            None => file = Some(argument),
        }
    }
    let file = file.ok_or("expected an svmlight file")?;
    let option = |name: &str, default: &str| options.get(name).map_or(default.to_owned(), String::clone);
    let number = |name: &str, default: &str| option(name, default).parse::<usize>();
    let layout = match &*option("layout", "auto") {
        "dense" => Layout::Dense,
        "sparse" => Layout::Sparse,
        _ => Layout::Auto,
    };
    let model = dunlin_models::find("kmeans")?;
    let (clusters, start) = (option("clusters", "100"), option("start", "random"));
    let settings = model.settings([("clusters", &*clusters), ("start", &*start)])?;
    let blocks = number("blocks", "64")?;
    let options = model.reading(&settings, ReadOptions { blocks, layout, ..ReadOptions::default() })?;
    let mut data = read(&file, &options, None)?;
    let fill: f32 = option("fill", "0").parse()?;
    for block in &mut data.blocks {
        if let Contents::Dense(rows) = &mut block.contents {
            rows.values.iter_mut().filter(|value| **value == 0.0).for_each(|value| *value = fill);
        }
    }
    let (workers, epochs) = (number("workers", "1")?, number("epochs", "20")?);
    let mut seconds = Vec::new();
    for run_epochs in [1, epochs] {
        let mut run =
            Run { workers, lanes: workers, eval_every: run_epochs, ..dunlin_models::run("kmeans", &file)? };
        (run.settings, run.stop.epochs) = (settings.clone(), run_epochs);
        let outcome =
            dunlin_models::train(&Cluster::Threads(workers), &run, &Source::new(data.clone(), None))?;
        println!("{} epochs, {:.3} s: {:?}", outcome.epochs, outcome.seconds, outcome.metrics);
        seconds.push(outcome.seconds);
    }
    let per_iteration = (seconds[1] - seconds[0]) / (epochs - 1) as f64;
    println!(
        "{workers} workers: {:.2} ms per iteration, {:.3} s for initialization and the first iteration",
        1e3 * per_iteration,
        seconds[0]
    );
    Ok(())
}
