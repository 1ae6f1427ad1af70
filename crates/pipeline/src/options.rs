//! Options of a spot run: the deadline, prices, and the run name that enables leader failover.

use crate::background::BackgroundTask;
use crate::ledger::{Event, Line, format_duration, lines_since_last_end};
use crate::planner::{BackgroundPlanner, Budget, Planner, Prices, planning_error};
use crate::protocol::Machine;
use dunlin_comm::time::unix_time;
use dunlin_comm::{Error, Result};
use dunlin_spot::market::PriceSeries;
use dunlin_store::{Storage, Store};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The file name of the copy of the price file in the run directory.
pub const PRICES_FILE: &str = "ledger.prices";

/// The default on-demand price, as a multiple of the highest spot price at the start.
const ON_DEMAND_FACTOR: f64 = 3.0;

/// The options that `dunlin spot run` passes to its processes as JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SpotOptions {
    /// The Unix time at which `dunlin spot run` started on this machine.
    pub started: f64,
    /// The deadline of the run, as a Unix time.
    pub deadline: Option<f64>,
    /// A file of spot prices.
    pub prices: Option<PathBuf>,
    /// Maximum number of on-demand instances that the run may request.
    pub on_demand: u32,
    /// The price of an on-demand instance in dollars per hour.
    pub on_demand_price: Option<f64>,
    /// The name of the run in the election coordinator. It is set only if any of the run's machines may
    /// become the leader.
    pub name: Option<String>,
}

impl SpotOptions {
    /// Returns the deadline as a Unix time, preferring an earlier one recorded in the ledger `lines`. The two
    /// can differ because each machine resolves a relative deadline, such as "6h", from its own start time.
    pub fn effective_deadline(&self, lines: &[Line]) -> Option<f64> {
        let recorded = lines_since_last_end(lines).iter().filter_map(|line| match line.event {
            Event::Due { seconds, .. } if self.name.is_some() => Some(line.at + seconds),
            _ => None,
        });
        Some(recorded.filter(|deadline| *deadline > self.started).fold(self.deadline?, f64::min))
    }

    /// Creates the planner for a new leader on `host`. `run_dir` is the run directory, and `lines` is its
    /// ledger.
    ///
    /// # Errors
    /// Returns an error if the price file cannot be read, parsed or copied.
    pub fn background_planner(
        &self,
        planner: Planner,
        host: &str,
        run_dir: Option<&Path>,
        lines: &[Line],
    ) -> Result<BackgroundPlanner> {
        let prices = PriceFile::open(self, run_dir, lines.first().map_or(unix_time(), |first| first.at))?;
        let budget =
            prices.map(|prices| Budget::new(Box::new(prices), self.on_demand, host.into()).resume(lines));
        Ok(BackgroundPlanner::new(planner, self.effective_deadline(lines).map(|at| at - unix_time()), budget))
    }
}

/// Returns a remark on how long before or after `deadline`, a Unix time, the run has just finished.
pub fn deadline_summary(deadline: f64) -> Event {
    let remaining = deadline - unix_time();
    Event::Remark {
        text: format!(
            "finished {} {} the deadline",
            format_duration(remaining.abs()),
            if remaining < 0.0 { "after" } else { "before" }
        ),
    }
}

/// A price file, to which rows may be appended during the run.
struct PriceFile {
    source: PriceSource,
    /// The task that reloads the file. It runs in the background, because the file may be on a network disk.
    pending_reload: BackgroundTask<(PriceSource, Result<Option<PriceSeries>>)>,
    series: PriceSeries,
    on_demand: f64,
    /// Seconds that the run had lasted when this process became the leader.
    elapsed_s: f64,
}

#[derive(Clone)]
struct PriceSource {
    path: PathBuf,
    run_dir: Option<Store>,
    /// The contents at the last read, whether or not they were valid.
    text: Arc<[u8]>,
    /// The Unix time at which the run started.
    started_at: f64,
}

impl PriceSource {
    /// Parses the contents and, if they are valid, copies them to the run directory.
    fn load(&self) -> Result<PriceSeries> {
        let series =
            PriceSeries::read(&*self.text, &self.path.display().to_string()).map_err(planning_error)?;
        if let Some(run_dir) = &self.run_dir {
            run_dir.put(PRICES_FILE, &self.text)?;
        }
        Ok(series.aligned_to_start(self.started_at))
    }

    /// Reloads the prices if the file has changed. A missing file counts as unchanged, since it may be being
    /// replaced.
    fn reload(&mut self) -> Option<Result<PriceSeries>> {
        self.text = std::fs::read(&self.path).ok().filter(|text| **text != *self.text)?.into();
        Some(self.load())
    }
}

impl PriceFile {
    /// Opens the price file of `options`, if any, for a run that started at the Unix time `started_at`.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, parsed or copied.
    fn open(options: &SpotOptions, run_dir: Option<&Path>, started_at: f64) -> Result<Option<PriceFile>> {
        let Some(path) = options.prices.clone() else { return Ok(None) };
        let text = std::fs::read(&path).map_err(Error::io(format!("reading {}", path.display())))?.into();
        let source = PriceSource { path, run_dir: run_dir.map(Store::open).transpose()?, text, started_at };
        let series = source.load()?;
        let on_demand = options.on_demand_price.unwrap_or(ON_DEMAND_FACTOR * highest_price(&series, 0.0));
        Ok(Some(PriceFile {
            source,
            pending_reload: BackgroundTask::new("prices"),
            series,
            on_demand,
            elapsed_s: unix_time() - started_at,
        }))
    }
}

/// Returns the highest price of any zone at `seconds` into the run, in dollars per hour.
fn highest_price(series: &PriceSeries, seconds: f64) -> f64 {
    series.zones().filter_map(|zone| series.mean(zone, seconds, seconds)).fold(0.0, f64::max)
}

impl Prices for PriceFile {
    fn of(&self, machine: &Machine, now: f64) -> f64 {
        if machine.stays {
            return self.on_demand;
        }
        let seconds = self.elapsed_s + now;
        let zone_price = self
            .series
            .zone_of(machine.zone.as_deref())
            .and_then(|zone| self.series.mean(zone, seconds, seconds));
        zone_price.unwrap_or_else(|| highest_price(&self.series, seconds))
    }

    fn renew(&mut self) {
        if !self.pending_reload.is_busy() {
            let mut source = self.source.clone();
            self.pending_reload.start(move || {
                let series = source.reload().transpose();
                Ok((source, series))
            });
        }
    }

    fn news(&mut self) -> Option<String> {
        let series = self.pending_reload.take()?.and_then(|(source, series)| {
            self.source = source;
            series
        });
        match series {
            Ok(series) => self.series = series?,
            Err(error) => return Some(format!("keeping the previous prices: {error}")),
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_os::temp_dir::TempDir;

    fn reload_and_wait(file: &mut PriceFile) -> Option<String> {
        file.renew();
        std::iter::from_fn(|| file.pending_reload.is_busy().then(|| file.news())).last()?
    }

    #[test]
    fn appended_rows_apply_and_invalid_rows_are_reported_once() {
        let dir = TempDir::new("prices").unwrap();
        let path = dir.path().join("prices.csv");
        let write = |rows: &str| {
            std::fs::write(&path, format!("seconds,zone,dollars_per_hour\n0,a,1\n0,b,2\n{rows}")).unwrap()
        };
        write("");
        let options = SpotOptions { prices: Some(path.clone()), ..SpotOptions::default() };
        let mut file = PriceFile::open(&options, None, unix_time() - 5000.0).unwrap().unwrap();
        let machine = |zone: &str, is_on_demand| Machine {
            zone: Some(zone.into()),
            stays: is_on_demand,
            ..Machine::default()
        };
        let machines = [machine("a", false), machine("unknown", false), machine("a", true)];
        let prices = |file: &PriceFile| machines.each_ref().map(|machine| file.of(machine, 0.0));
        assert_eq!(prices(&file), [1.0, 2.0, 6.0]);
        write("4000,a,5\n9000,a,7\n");
        assert_eq!((reload_and_wait(&mut file), prices(&file)), (None, [5.0, 5.0, 6.0]));
        write("4000,a,invalid\n");
        assert!(reload_and_wait(&mut file).unwrap().contains(":4:"));
        assert_eq!((reload_and_wait(&mut file), prices(&file)), (None, [5.0, 5.0, 6.0]));
    }
}
