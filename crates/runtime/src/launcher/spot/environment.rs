//! The command line and environment of the processes that the spot launcher starts.

use super::SpotLauncher;
use crate::console::log_line;
use crate::election::Coordinator;
use crate::launcher::arguments::{Resolver, add_run_file_output, flag_value, train_arguments};
use crate::run_dir::contains_run;
use crate::spot_inputs::read_prices;
use dunlin::comm::time::unix_time;
use dunlin::{Error, Result, checkpoint};
use dunlin_pipeline::options::SpotOptions;
use dunlin_report::format::plural;
use serde_json::json;
use std::path::Path;

/// Default environment variables, which apply unless the user has set them.
const DEFAULT_VARIABLES: [(&str, &str); 5] = [
    // Several processes that each use all cores are slower than a single one.
    ("OMP_NUM_THREADS", "1"),
    // Gradients are allocated and freed in large blocks. By default glibc returns them to the system each
    // time, and reallocating them takes about a tenth of the run time.
    ("MALLOC_TRIM_THRESHOLD_", "4000000000"),
    ("MALLOC_MMAP_THRESHOLD_", "33000000"),
    ("MALLOC_TOP_PAD_", "67108864"),
    // Blocks above that threshold are mapped again each time. Huge pages, which glibc 2.35 can request, save most of
    // their page faults.
    ("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1"),
];

/// The variable with the event with which the leader's predecessor had finished training, if it was then killed
/// before the program ended. The leader trains no further, and runs the rest of the program again.
pub(super) const FINISHED_VARIABLE: &str = "DUNLIN_SPOT_FINISHED";

impl SpotLauncher {
    /// Returns the command from the word `train` on, if it is `dunlin train`.
    pub fn train_arguments(&self) -> Option<&[String]> {
        train_arguments(&self.command)
    }

    /// Returns whether the command is `dunlin train`.
    pub(super) fn is_built_in_model(&self) -> bool {
        self.train_arguments().is_some()
    }

    /// Takes the run directory from the command's run file, unless `--out` is given.
    ///
    /// # Errors
    /// Returns the error of `resolve`.
    pub fn read_run_file(&mut self, resolve: Resolver<'_>) -> Result<()> {
        match flag_value(&self.command, "--out") {
            Some(_) => Ok(()),
            None => add_run_file_output(&mut self.command, resolve),
        }
    }

    /// Returns the `dunlin train` command for up to `max_workers` workers that rendezvous at `rendezvous`.
    pub(super) fn train_command(&self, rendezvous: &str, max_workers: usize) -> Result<Vec<String>> {
        let reject = |text: &str| Err(Error::Usage(text.into()));
        let mut command = self.command.clone();
        let Some(out) = flag_value(&command, "--out") else {
            return reject("a spot run needs a run directory; pass --out to `train`");
        };
        let cluster = match (self.coordinator()?, &self.listen) {
            (Some(_), Some(_)) => {
                return reject(
                    "--listen cannot be combined with --coordinator for `train`, whose workers use \
                     ports 7001 to 7100; remove --listen",
                );
            }
            (Some(coordinator), None) => {
                vec!["--cluster=join".into(), format!("--coordinator={coordinator}")]
            }
            (None, _) => vec![format!("--cluster=join:{rendezvous}")],
        };
        command.extend(cluster);
        command.extend(flag_value(&command, "--min-workers").is_none().then(|| "--min-workers=1".into()));
        // Add `--resume`, because any process may have to take over a run that another one started.
        if flag_value(&command, "--log-order").is_none()
            && !command.iter().any(|argument| argument == "--resume")
        {
            command.push("--resume".into());
            // A coordinator in storage records that a run has finished, and its workers then exit at once.
            let records_end = self.coordinator()?.is_some_and(|coordinator| coordinator.store().is_some());
            if self.join.is_none() && !records_end && contains_run(out.as_ref()) {
                if Path::new(&out).join("model.json").exists() && !checkpoint::any(out.as_ref()) {
                    return reject(&format!(
                        "the run in {out} has finished; choose another directory with --out to start a \
                         new one"
                    ));
                }
                log_line(&format!(
                    "dunlin: resuming the run in {out}; choose another directory to start a new one"
                ));
            }
        }
        if ["--workers", "--max-workers"].iter().all(|flag| flag_value(&command, flag).is_none()) {
            // If other machines can join, allow one worker per lane.
            let accepts_joins = self.listen.is_some() || self.join.is_some() || self.coordinator.is_some();
            let lanes = flag_value(&command, "--lanes").filter(|_| accepts_joins);
            if accepts_joins && lanes.is_none() {
                let limit = plural(max_workers, "worker");
                log_line(&format!(
                    "dunlin: the run is limited to {limit} in total; pass --lanes to `train` with the \
                     number of workers across all machines"
                ));
            }
            command.extend(["--workers".into(), lanes.unwrap_or(max_workers.to_string())]);
        }
        if let Some(file) = &self.token_file {
            command.extend(["--token-file".into(), file.display().to_string()]);
        }
        command.extend(self.insecure.then(|| "--insecure".into()));
        Ok(command)
    }

    /// Returns the environment for processes that rendezvous at `rendezvous`, with `initial_workers` initial
    /// workers.
    ///
    /// `DUNLIN_SPOT_TERMS` holds the deadline and price options as JSON, `DUNLIN_SPOT_ELECTED` means that
    /// the leader can change, and `DUNLIN_STAYS` marks a non-preemptible machine. `DUNLIN_SPOT_GPUS` is the
    /// number of GPUs over which the workers are spread, since each worker sees only its own.
    pub(super) fn variables(
        &self,
        rendezvous: &str,
        initial_workers: usize,
        socket: &Path,
    ) -> Result<Vec<(&'static str, String)>> {
        let mut variables = vec![
            ("DUNLIN_SPOT", rendezvous.into()),
            ("DUNLIN_SPOT_WORKERS", initial_workers.to_string()),
            ("DUNLIN_SPOT_GPUS", super::supervisor::gpus().len().to_string()),
            ("DUNLIN_SPOT_SOCKET", socket.display().to_string()),
            ("DUNLIN_SPOT_TERMS", json!(self.spot_options()?).to_string()),
            ("DUNLIN_TOKEN", self.token()?),
        ];
        variables.extend(self.coordinator.as_ref().map(|_| ("DUNLIN_SPOT_ELECTED", "1".into())));
        variables.extend(self.coordinator()?.iter().flat_map(Coordinator::variables));
        variables.extend(self.insecure.then(|| ("DUNLIN_INSECURE", "1".into())));
        variables.extend(self.name.clone().map(|name| ("DUNLIN_HOST", name)));
        variables.extend(self.zone.clone().map(|zone| ("DUNLIN_ZONE", zone)));
        variables.extend(self.non_preemptible.then(|| ("DUNLIN_STAYS", "1".into())));
        let unset_defaults =
            DEFAULT_VARIABLES.into_iter().filter(|(name, _)| std::env::var_os(name).is_none());
        variables.extend(unset_defaults.map(|(name, value)| (name, value.into())));
        Ok(variables)
    }

    fn spot_options(&self) -> Result<SpotOptions> {
        if let Some(price) = self.on_demand_price.filter(|price| !(0.0..=1e6).contains(price)) {
            return Err(Error::Usage(format!(
                "invalid value '{price}' for --on-demand-price: expected 0 to 1000000 dollars per hour"
            )));
        }
        Ok(SpotOptions {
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

    /// Checks that `file` has prices for this machine and returns its absolute path.
    fn checked_prices(&self, file: &str) -> Result<String> {
        if file == "-" || std::fs::metadata(file).is_ok_and(|metadata| !metadata.is_file()) {
            return Err(Error::Usage(format!(
                "--price-file {file}: expected a regular file, because it is reread during the run"
            )));
        }
        let price_series = read_prices(file)?;
        if price_series.zone_of(self.zone.as_deref()).is_none() && !self.non_preemptible {
            return Err(Error::Usage(format!(
                "{file} has prices for the zones {}; select one with --zone, or pass --non-preemptible",
                price_series.zones().collect::<Vec<_>>().join(", ")
            )));
        }
        if self.on_event.is_none() && self.join.is_none() {
            log_line(
                "dunlin: the run does not start or stop machines itself; follow its recommendations \
                 manually, or automate them with --on-event",
            );
        }
        Ok(std::path::absolute(file)
            .map_err(Error::io(format!("cannot resolve {file}")))?
            .display()
            .to_string())
    }

    /// Returns the shared secret, or an empty string if there is none.
    pub(super) fn token(&self) -> Result<String> {
        let Some(file) = &self.token_file else {
            return Ok(std::env::var("DUNLIN_TOKEN").unwrap_or_default());
        };
        let text =
            std::fs::read_to_string(file).map_err(Error::io(format!("cannot read {}", file.display())))?;
        Ok(text.trim().into())
    }
}
