//! What whoever starts a run asks of it beside training: by when, at what prices, and whether another may lead.

use crate::aside::Aside;
use crate::ledger::{Event, Line, ongoing, span};
use crate::planner::{Adviser, Budget, Planner, Prices, told};
use crate::saved::replace;
use crate::word::Machine;
use dunlin_comm::time::unix_time;
use dunlin_comm::{Error, Result};
use dunlin_spot::market::PriceSeries;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The copy of the prices that a run keeps in its folder.
pub const PRICES: &str = "ledger.prices";

/// Unless it is said, a machine that stays costs so many times the dearest other at the start.
const DEARER: f64 = 3.0;

/// As `dunlin spot run` tells its processes, in JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Terms {
    /// When `dunlin spot run` was started here: seconds since 1970.
    pub started: f64,
    /// When the run is to be done: seconds since 1970.
    pub deadline: Option<f64>,
    /// A file with the prices of machines that may be taken away.
    pub prices: Option<PathBuf>,
    /// Up to how many machines that stay it may ask for.
    pub on_demand: u32,
    /// Dollars an hour for each of them.
    pub on_demand_price: Option<f64>,
    /// What the run is called, if any of its machines may come to lead it.
    pub name: Option<String>,
}

impl Terms {
    /// When the run of these `lines` is to be done. This machine may have been started hours after the first, with the same "6h from now".
    pub fn due(&self, lines: &[Line]) -> Option<f64> {
        let told = ongoing(lines).iter().filter_map(|line| match line.event {
            Event::Due { seconds, .. } if self.name.is_some() => Some(line.at + seconds),
            _ => None,
        });
        Some(told.filter(|due| *due > self.started).fold(self.deadline?, f64::min))
    }

    /// The adviser of one on `host` that leads from now on the run in `folder`, whose ledger has these `lines`.
    ///
    /// # Errors
    /// Prices that cannot be read, understood or copied.
    pub fn adviser(
        &self,
        planner: Planner,
        host: &str,
        folder: Option<&Path>,
        lines: &[Line],
    ) -> Result<Adviser> {
        let prices = PriceFile::open(self, folder, lines.first().map_or(unix_time(), |first| first.at))?;
        let budget =
            prices.map(|prices| Budget::new(Box::new(prices), self.on_demand, host.into()).after(lines));
        Ok(Adviser::new(planner, self.due(lines).map(|at| at - unix_time()), budget))
    }
}

/// What is said of a run that is done now, and was to be at `deadline`, in seconds since 1970.
pub fn verdict(deadline: f64) -> Event {
    let left = deadline - unix_time();
    Event::Remark {
        text: format!(
            "done {} {} the deadline",
            span(left.abs()),
            if left < 0.0 { "after" } else { "before" }
        ),
    }
}

/// Prices in a file, to which rows may be added while the run goes on.
struct PriceFile {
    source: Source,
    /// The disk may be another machine's.
    reading: Aside<(Source, Result<Option<PriceSeries>>)>,
    series: PriceSeries,
    on_demand: f64,
    /// How long the run had gone on when this process began to lead.
    before_s: f64,
}

#[derive(Clone)]
struct Source {
    path: PathBuf,
    copy: Option<PathBuf>,
    /// As it was read last, whether that could be understood or not.
    text: Arc<[u8]>,
    /// When the run began, in seconds since 1970.
    began: f64,
}

impl Source {
    /// The prices of its text, which is copied if it has some.
    fn take_in(&self) -> Result<PriceSeries> {
        let series = PriceSeries::read(&*self.text, &self.path.display().to_string()).map_err(told)?;
        if let Some(copy) = &self.copy {
            replace(copy, &self.text)?;
        }
        Ok(series.begun_at(self.began))
    }

    /// The prices of the file, if that has changed. One that is not there is about to be replaced, or has nothing new.
    fn read_again(&mut self) -> Option<Result<PriceSeries>> {
        self.text = std::fs::read(&self.path).ok().filter(|text| **text != *self.text)?.into();
        Some(self.take_in())
    }
}

impl PriceFile {
    /// That of `terms`, if they name one, for the run in `folder` that `began` so many seconds after 1970.
    ///
    /// # Errors
    /// What cannot be read, understood or copied.
    fn open(terms: &Terms, folder: Option<&Path>, began: f64) -> Result<Option<PriceFile>> {
        let Some(path) = terms.prices.clone() else { return Ok(None) };
        let text = std::fs::read(&path).map_err(Error::io(format!("reading {}", path.display())))?.into();
        let source = Source { path, copy: folder.map(|folder| folder.join(PRICES)), text, began };
        let series = source.take_in()?;
        let on_demand = terms.on_demand_price.unwrap_or(DEARER * dearest(&series, 0.0));
        Ok(Some(PriceFile {
            source,
            reading: Aside::new(),
            series,
            on_demand,
            before_s: unix_time() - began,
        }))
    }
}

/// Dollars an hour in the dearest zone, so many `seconds` into the run.
fn dearest(series: &PriceSeries, seconds: f64) -> f64 {
    series.zones().filter_map(|zone| series.mean(zone, seconds, seconds)).fold(0.0, f64::max)
}

impl Prices for PriceFile {
    fn of(&self, machine: &Machine, now: f64) -> f64 {
        if machine.stays {
            return self.on_demand;
        }
        let seconds = self.before_s + now;
        let own = self
            .series
            .zone_of(machine.zone.as_deref())
            .and_then(|zone| self.series.mean(zone, seconds, seconds));
        own.unwrap_or_else(|| dearest(&self.series, seconds))
    }

    fn renew(&mut self) {
        if !self.reading.is_busy() {
            let mut source = self.source.clone();
            self.reading.start(move || {
                let series = source.read_again().transpose();
                (source, series)
            });
        }
    }

    fn news(&mut self) -> Option<String> {
        let (source, series) = self.reading.take()?;
        self.source = source;
        match series {
            Ok(series) => self.series = series?,
            Err(error) => return Some(format!("the prices stay as they were: {error}")),
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn renewed(file: &mut PriceFile) -> Option<String> {
        file.renew();
        std::iter::from_fn(|| file.reading.is_busy().then(|| file.news())).last()?
    }

    #[test]
    fn new_rows_count_and_wrong_ones_are_told_once() {
        let path = std::env::temp_dir().join(format!("dunlin-prices-{}", std::process::id()));
        let write = |rows: &str| {
            std::fs::write(&path, format!("seconds,zone,dollars_per_hour\n0,a,1\n0,b,2\n{rows}")).unwrap()
        };
        write("");
        let terms = Terms { prices: Some(path.clone()), ..Terms::default() };
        let mut file = PriceFile::open(&terms, None, unix_time() - 5000.0).unwrap().unwrap();
        let machine = |zone: &str, stays| Machine { zone: Some(zone.into()), stays, ..Machine::default() };
        let machines = [machine("a", false), machine("unknown", false), machine("a", true)];
        let prices = |file: &PriceFile| machines.each_ref().map(|machine| file.of(machine, 0.0));
        assert_eq!(prices(&file), [1.0, 2.0, 6.0]);
        write("4000,a,5\n9000,a,7\n");
        assert_eq!((renewed(&mut file), prices(&file)), (None, [5.0, 5.0, 6.0]));
        write("4000,a,dear\n");
        assert!(renewed(&mut file).unwrap().contains(":4:"));
        assert_eq!((renewed(&mut file), prices(&file)), (None, [5.0, 5.0, 6.0]));
        std::fs::remove_file(path).unwrap();
    }
}
