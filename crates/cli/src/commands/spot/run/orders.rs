//! What the processes of a run are started with: their command, and their environment.

use super::Run;
use super::news::News;
use crate::commands::run::holds_run;
use crate::commands::spot::read_prices;
use crate::console::{note, plural};
use dunlin::comm::time::unix_time;
use dunlin::{Error, Result, checkpoint};
use dunlin_pipeline::terms::Terms;
use serde_json::json;
use std::path::Path;

/// Variables that are set unless the user has.
const USUAL: [(&str, &str); 4] = [
    // Several that use all processors each are slower than one.
    ("OMP_NUM_THREADS", "1"),
    // Gradients come and go in large pieces. The GNU C library would give their memory back to the system each time, and a tenth of the time
    // would go into asking for it again.
    ("MALLOC_TRIM_THRESHOLD_", "4000000000"),
    ("MALLOC_MMAP_THRESHOLD_", "33000000"),
    ("MALLOC_TOP_PAD_", "67108864"),
];

impl Run {
    /// True for a model of `dunlin train`.
    pub(super) fn is_classical(&self) -> bool {
        self.command.iter().take(2).find(|word| *word != "dunlin").is_some_and(|word| word == "train")
    }

    /// The command of `dunlin train` for up to `most` workers that meet at `place`.
    pub(super) fn classical(&self, place: &str, most: usize) -> Result<Vec<String>> {
        let refuse = |text: &str| Err(Error::Usage(text.into()));
        let mut command = self.command.clone();
        let Some(out) = value_of(&command, "--out") else {
            return refuse("a run on machines that come and go needs a run folder: give `train` an --out");
        };
        let cluster = match (self.coordinator()?, &self.listen) {
            (Some(_), Some(_)) => {
                return refuse(
                    "--listen with --coordinator: workers of `train` take ports 7001 to 7100; leave it out",
                );
            }
            (Some(coordinator), None) => {
                vec!["--cluster=join".into(), format!("--coordinator={coordinator}")]
            }
            (None, _) => vec![format!("--cluster=join:{place}")],
        };
        command.extend(cluster);
        command.extend(value_of(&command, "--min-workers").is_none().then(|| "--min-workers=1".into()));
        // Any process may have to take over what another has begun.
        if value_of(&command, "--log-order").is_none() && !command.iter().any(|word| word == "--resume") {
            command.push("--resume".into());
            if self.join.is_none() && holds_run(out.as_ref()) {
                if Path::new(&out).join("model.json").exists() && !checkpoint::any(out.as_ref()) {
                    return refuse(&format!(
                        "the run in {out} has ended; name another folder by --out to begin anew"
                    ));
                }
                note(&format!("dunlin: going on with the run in {out}; name another folder to begin anew"));
            }
        }
        if value_of(&command, "--workers").is_none() {
            // Where other machines join, there is room for as many as there are lanes.
            let is_open = self.listen.is_some() || self.join.is_some() || self.coordinator.is_some();
            let lanes = value_of(&command, "--lanes").filter(|_| is_open);
            if is_open && lanes.is_none() {
                let room = plural(most, "worker");
                note(&format!(
                    "dunlin: there is room for {room} in all; give `train` as many --lanes as all machines have workers"
                ));
            }
            command.extend(["--workers".into(), lanes.unwrap_or(most.to_string())]);
        }
        if let Some(file) = &self.token_file {
            command.extend(["--token-file".into(), file.display().to_string()]);
        }
        command.extend(self.insecure.then(|| "--insecure".into()));
        Ok(command)
    }

    /// The environment of all processes that meet at `place`, `first` workers at the start.
    pub(super) fn variables(
        &self,
        place: &str,
        first: usize,
        news: &News,
    ) -> Result<Vec<(&'static str, String)>> {
        let mut variables = vec![
            ("DUNLIN_SPOT", place.into()),
            ("DUNLIN_SPOT_WORKERS", first.to_string()),
            ("DUNLIN_SPOT_NOTICE", news.notice().display().to_string()),
            ("DUNLIN_SPOT_EVENTS", news.events().display().to_string()),
            ("DUNLIN_SPOT_TERMS", json!(self.terms()?).to_string()),
            ("DUNLIN_TOKEN", self.token()?),
        ];
        variables.extend(
            self.coordinator.as_ref().map(|_| ("DUNLIN_SPOT_CHAIR", news.chair().display().to_string())),
        );
        variables.extend(self.insecure.then(|| ("DUNLIN_INSECURE", "1".into())));
        variables.extend(self.name.clone().map(|name| ("DUNLIN_HOST", name)));
        variables.extend(self.zone.clone().map(|zone| ("DUNLIN_ZONE", zone)));
        variables.extend(self.stays.then(|| ("DUNLIN_STAYS", "1".into())));
        let open = USUAL.into_iter().filter(|(name, _)| std::env::var_os(name).is_none());
        variables.extend(open.map(|(name, value)| (name, value.into())));
        Ok(variables)
    }

    fn terms(&self) -> Result<Terms> {
        if let Some(price) = self.on_demand_price.filter(|price| !(0.0..=1e6).contains(price)) {
            return Err(Error::Usage(format!(
                "--on-demand-price {price}: dollars an hour, from 0 to 1000000"
            )));
        }
        Ok(Terms {
            started: unix_time(),
            deadline: self.deadline.map(|seconds| unix_time() + seconds),
            prices: self
                .price_file
                .as_deref()
                .map(|file| self.checked_prices(file))
                .transpose()?
                .map(Into::into),
            on_demand: self.on_demand,
            on_demand_price: self.on_demand_price,
            name: self.coordinator()?.map(|coordinator| coordinator.name().into()),
        })
    }

    /// The whole path of `file`, once it is known to have prices for this machine.
    fn checked_prices(&self, file: &str) -> Result<String> {
        if file == "-" || std::fs::metadata(file).is_ok_and(|found| !found.is_file()) {
            return Err(Error::Usage(format!(
                "--price-file {file}: a plain file is wanted, since it is read again while the run goes on"
            )));
        }
        let series = read_prices(file)?;
        if series.zone_of(self.zone.as_deref()).is_none() && !self.stays {
            return Err(Error::Usage(format!(
                "{file} has prices of zones {}; name one by --zone, or give --stays",
                series.zones().collect::<Vec<_>>().join(", ")
            )));
        }
        if self.on_event.is_none() && self.join.is_none() {
            note(
                "dunlin: without --on-event, switch machines off and on yourself when the run says so: it rents none",
            );
        }
        Ok(std::path::absolute(file).map_err(Error::io(format!("finding {file}")))?.display().to_string())
    }

    /// The secret that all share; empty if there is none.
    fn token(&self) -> Result<String> {
        let Some(file) = &self.token_file else {
            return Ok(std::env::var("DUNLIN_TOKEN").unwrap_or_default());
        };
        let text = std::fs::read_to_string(file).map_err(Error::io(format!("reading {}", file.display())))?;
        Ok(text.trim().into())
    }
}

/// What a flag of `command` was given, as `--flag value` or `--flag=value`.
fn value_of(command: &[String], flag: &str) -> Option<String> {
    let at = command.iter().position(|word| word == flag || word.starts_with(&format!("{flag}=")))?;
    match command[at].split_once('=') {
        Some((_, value)) => Some(value.into()),
        None => command.get(at + 1).cloned(),
    }
}
