//! Scores every forecaster on one trace, for `dunlin spot trace --forecasts`.

use super::{FORECASTERS, ForecasterKind, Score, ScoringSchedule, Settings, score};
use crate::trace::Availability;
use crate::{Error, Result};

/// The approximate limit on the number of forecasts per score.
const MAX_FORECASTS: usize = 3000;

/// The scores of all [`FORECASTERS`] on a trace.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Benchmark {
    /// Each forecaster's name and its score at each of [`Benchmark::HORIZONS`].
    pub scores: Vec<(&'static str, [Score; 2])>,
    /// The number of intervals between scored forecasts.
    pub stride: usize,
}

impl Benchmark {
    /// The forecast horizons, in intervals. Each forecast uses a history of the same length.
    pub const HORIZONS: [usize; 2] = [8, 12];

    /// Scores every forecaster on `trace`, limiting predictions to `capacity` machines if it is given.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the trace is shorter than twice the longest horizon.
    pub fn run(trace: &Availability, capacity: Option<u32>) -> Result<Benchmark> {
        let [short, long] = Benchmark::HORIZONS;
        let (length, required) = (trace.intervals.len(), 2 * long);
        if length < required {
            return Err(Error::usage(format!(
                "--forecasts requires at least {required} intervals, but the trace has {length}"
            )));
        }
        let stride = (length / MAX_FORECASTS).max(3);
        let score_at = |kind: &ForecasterKind, horizon: usize| -> Result<Score> {
            let mut forecaster =
                kind.make(&Settings { history: Some(horizon), capacity, ..Settings::default() })?;
            let scoring = ScoringSchedule { stride, ..ScoringSchedule::parcae(horizon, horizon) };
            Ok(score(forecaster.as_mut(), &trace.intervals, &scoring))
        };
        let scores =
            FORECASTERS.iter().map(|kind| Ok((kind.name, [score_at(kind, short)?, score_at(kind, long)?])));
        Ok(Benchmark { scores: scores.collect::<Result<_>>()?, stride })
    }
}
