//! Measures how long replays take. See `examples/decision_times` for the time of single decisions.

use crate::Study;
use dunlin_spot::Result;
use dunlin_spot::cost::CostModel;
use dunlin_spot::policy::Notice;
use dunlin_spot::replay::replay;
use std::time::Instant;

#[expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
fn milliseconds<T>(run: impl FnOnce() -> T) -> (f64, T) {
    let start = Instant::now();
    let value = run();
    (start.elapsed().as_secs_f64() * 1000.0, value)
}

/// Times the replays of each model.
pub(crate) fn times(study: &Study) -> Result<()> {
    println!("\n### milliseconds of a replay\n");
    println!(
        "| model | parcae | persistence | dunlin none | dunlin at-event | parcae-truth |\n|---|---|---|---|---|---|"
    );
    for (profile, trace) in study.runs()? {
        let costs = CostModel::new(&profile);
        let time = |policy: &str, notice: Notice| milliseconds(|| replay(policy, &trace, &costs, notice)).0;
        let (none, event) = (Notice::None, Notice::AtEvent);
        println!(
            "| {} | {:.0} | {:.0} | {:.0} | {:.0} | {:.0} |",
            profile.name,
            time("parcae", none),
            time("persistence", none),
            time("dunlin", none),
            time("dunlin", event),
            time("parcae-truth", none)
        );
    }
    Ok(())
}
