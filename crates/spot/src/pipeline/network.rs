//! Point-to-point transfer times.

use crate::{Error, Result};
use std::io::BufRead;

/// Maximum number of rows in a table.
const MAX_ROWS: usize = 10_000;

/// Transfer time as a function of message size. It interpolates linearly between measurements, is constant
/// below the first, and extrapolates the last slope.
#[derive(Clone, Debug, PartialEq)]
pub struct Network {
    /// At least two (bytes, milliseconds) points, strictly increasing in bytes.
    points: Vec<(f64, f64)>,
}

impl Network {
    /// Creates a model from (bytes, milliseconds) measurements in any order.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if there are fewer than two points, a size is duplicated, a value is negative
    /// or not finite, or the last slope is negative.
    pub fn new(mut points: Vec<(f64, f64)>) -> Result<Network> {
        if let Some((bytes, ms)) =
            points.iter().find(|(b, ms)| !(b.is_finite() && ms.is_finite() && *b >= 0.0 && *ms >= 0.0))
        {
            return Err(Error::data(format!(
                "network: {bytes} bytes in {ms} ms is invalid: both must be finite and at least 0"
            )));
        }
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        if let Some(pair) = points.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(Error::data(format!("network: {} bytes are given twice", pair[0].0)));
        }
        match points.as_slice() {
            [.., a, b] if b.1 >= a.1 => Ok(Network { points }),
            [.., a, b] => Err(Error::data(format!(
                "network: {} bytes take {} ms, but {} bytes only {} ms; the last two rows are \
                 extrapolated, so the time must not fall",
                a.0, a.1, b.0, b.1
            ))),
            _ => Err(Error::data(format!(
                "network: {} rows given, but at least 2 sizes are required",
                points.len()
            ))),
        }
    }

    /// Reads CSV with the columns `bytes,microseconds`. Lines starting with `#` are comments.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if a row is malformed or [`Network::new`] rejects the points.
    pub fn read(input: impl BufRead, name: &str) -> Result<Network> {
        let mut points = Vec::new();
        for (line_index, line) in input.lines().enumerate() {
            let location = format!("{name}:{}", line_index + 1);
            let line = line.map_err(|error| Error::data(format!("{location}: {error}")))?;
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') || line == "bytes,microseconds" {
                continue;
            }
            let numbers = line.split_once(',').and_then(|(bytes, time)| {
                Some((bytes.trim().parse::<f64>().ok()?, time.trim().parse::<f64>().ok()?))
            });
            let Some((bytes, microseconds)) = numbers else {
                return Err(Error::data(format!(
                    "{location}: {line:?} is invalid: expected bytes,microseconds, such as 1024,137.4"
                )));
            };
            points.push((bytes, microseconds / 1e3));
            if points.len() > MAX_ROWS {
                return Err(Error::data(format!("{location}: more than {MAX_ROWS} rows")));
            }
        }
        Network::new(points).map_err(|error| Error::data(format!("{name}: {error}")))
    }

    /// Returns the measured 10 Gb/s network of Parcae's experiments (0.14 ms for small messages, about 0.9
    /// GB/s for large ones).
    pub fn ten_gigabit() -> Network {
        let text = include_str!("../../data/network/10gbit.csv");
        let fallback = || Network { points: vec![(0.0, 0.14), (1.25e9, 1e3)] };
        Network::read(text.as_bytes(), "10gbit.csv").unwrap_or_else(|_| fallback()) // A test checks that the file parses.
    }

    /// Returns the time to transfer `bytes`, in milliseconds.
    pub fn time_ms(&self, bytes: f64) -> f64 {
        let points = &self.points;
        if bytes <= points[0].0 {
            return points[0].1;
        }
        let upper = points.partition_point(|point| point.0 < bytes).clamp(1, points.len() - 1);
        let ((x0, y0), (x1, y1)) = (points[upper - 1], points[upper]);
        y0 + (y1 - y0) * (bytes - x0) / (x1 - x0)
    }
}
