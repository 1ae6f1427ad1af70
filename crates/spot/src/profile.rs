//! The profile of a model on one machine type: the throughput of each layout and the migration constants.
//!
//! The five built-in profiles ([`BUILT_IN`]) were measured on AWS p3.2xlarge by the authors of Parcae
//! (NSDI 2024) and released with their code. Custom profiles are JSON files in the same format; see
//! [`Profile::parse`]. Measurements are not smoothed, so a larger layout can be slower.

mod constants;
mod csv;
mod multi_gpu;
mod simulated_layouts;
mod synthetic;

use crate::{Error, Layout, Result};
pub use constants::{Allowed, Costs, Dollars, Groups, Layers, Network};
use serde::Deserialize;
use std::collections::BTreeMap;
pub use synthetic::synthetic;

/// The name and JSON text of each built-in profile.
pub const BUILT_IN: [(&str, &str); 5] = [
    ("resnet152", include_str!("../data/profiles/resnet152.json")),
    ("vgg19", include_str!("../data/profiles/vgg19.json")),
    ("bert", include_str!("../data/profiles/bert.json")),
    ("gpt-1.5b", include_str!("../data/profiles/gpt-1.5b.json")),
    ("gpt-6.7b", include_str!("../data/profiles/gpt-6.7b.json")),
];

/// Maximum number of machines in a layout.
pub const MAX_MACHINES: u32 = 4096;
/// Maximum number of layers in a model.
const MAX_LAYERS: usize = 100_000;
/// The valid range of nonzero throughputs, in samples per second.
const MIN_THROUGHPUT: f64 = 1e-9;
const MAX_THROUGHPUT: f64 = 1e12;

/// The file's contents before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ProfileFile {
    name: String,
    #[serde(default)]
    description: String,
    #[serde(default)]
    source: String,
    global_batch: u32,
    micro_batch: u32,
    #[serde(default)]
    dollars_per_hour: Dollars,
    #[serde(default)]
    allowed: Allowed,
    #[serde(default)]
    costs: Costs,
    #[serde(default = "default_bytes_per_parameter")]
    bytes_per_parameter: f64,
    #[serde(default)]
    cut_points: u32,
    #[serde(default = "default_redundancy_overhead")]
    redundancy_overhead: f64,
    layers: Vec<Layers>,
    #[serde(default)]
    network: Network,
    throughput: Vec<(u32, u32, f64)>,
    #[serde(default)]
    #[serde(rename = "shapes")]
    simulated_rates: BTreeMap<String, f64>,
}

/// Returns the bytes for an fp32 weight and Adam's two moments.
fn default_bytes_per_parameter() -> f64 {
    12.0
}

/// Returns Bamboo's measured overhead for BERT.
fn default_redundancy_overhead() -> f64 {
    0.198
}

/// A validated profile.
#[derive(Clone, Debug)]
pub struct Profile {
    /// The profile's name.
    pub name: String,
    /// A one-line description of the model and machine.
    pub description: String,
    /// Where the numbers come from.
    pub source: String,
    /// Samples per optimizer step.
    pub global_batch: u32,
    /// Samples per micro-batch.
    pub micro_batch: u32,
    /// Prices of a machine.
    pub dollars_per_hour: Dollars,
    /// Migration constants, in milliseconds.
    pub costs: Costs,
    /// Bytes of weight and optimizer state per parameter.
    pub bytes_per_parameter: f64,
    /// Number of equal blocks in the model, for systems that require equal stages; 0 if the model can be
    /// split anywhere.
    pub cut_points: u32,
    /// Fraction of throughput lost to redundant computation, below 1.
    pub redundancy_overhead: f64,
    /// Parameters of every layer, first to last.
    pub layers: Vec<f64>,
    /// Time of one transfer between two machines.
    pub network: Network,
    /// Selectable layouts, sorted by machines and then by pipelines.
    layouts: Vec<Layout>,
    /// Samples per second of every measured layout.
    rates: BTreeMap<Layout, f64>,
    /// Samples per second of the simulated layouts.
    simulated_rates: BTreeMap<Layout, f64>,
    /// Whether the simulated layouts are enabled.
    uses_simulated_layouts: bool,
    /// GPUs per machine. If there are several, `on_gpus` maps machine layouts to GPU layouts.
    gpus: u32,
    on_gpus: BTreeMap<Layout, Layout>,
    fingerprint: u64,
}

impl Profile {
    /// Returns the built-in profile called `name`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the name is unknown.
    ///
    /// # Examples
    /// ```
    /// use dunlin_spot::{Layout, profile::Profile};
    /// let bert = Profile::built_in("bert").unwrap();
    /// assert_eq!(bert.best(30), Layout::new(10, 3));
    /// assert_eq!(bert.best(1), Layout::IDLE); // It needs two machines.
    /// ```
    pub fn built_in(name: &str) -> Result<Profile> {
        let known = BUILT_IN.iter().find(|(known, _)| *known == name);
        let names = BUILT_IN.map(|(name, _)| name).join(", ");
        let (_, text) = known.ok_or_else(|| {
            Error::usage(format!("unknown model '{name}': expected one of {names}, or use --profile FILE"))
        })?;
        let mut profile = Profile::parse(text, name)?;
        profile.simulated_rates = simulated_layouts::built_in(name)
            .map_err(|problem| Error::data(format!("profile {name}: {problem}")))?;
        Ok(profile)
    }

    /// Parses a JSON profile. `source_name` identifies the input in errors.
    ///
    /// The required keys are `name`, `global_batch`, `micro_batch`, `layers` (rows `{"count", "parameters"}`)
    /// and `throughput` (rows `[pipelines, stages, samples per second]`, with 0 for a layout that does not
    /// fit).
    ///
    /// The optional keys are `description`, `source`, `dollars_per_hour`, `allowed`, `costs`,
    /// `bytes_per_parameter` (default 12), `cut_points`, `redundancy_overhead`, `network` (rows `[bytes,
    /// microseconds]`, default 10 Gb/s) and `shapes` (samples per second for the layouts that
    /// [`Profile::with_simulated_layouts`] adds, with keys such as `3x7+1x9`).
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the JSON is malformed, a value is out of range, or no layout is usable.
    pub fn parse(text: &str, source_name: &str) -> Result<Profile> {
        let file: ProfileFile = serde_json::from_str(text)
            .map_err(|error| Error::data(format!("profile {source_name}: {error}")))?;
        Profile::check(file, text).map_err(|problem| Error::data(format!("profile {source_name}: {problem}")))
    }

    /// Parses a profile from JSON ([`Profile::parse`]) or from the output of `dunlin spot profile --csv`.
    ///
    /// For CSV, `model` selects the rows. Costs, layers and prices come from the built-in profile of the same
    /// name; without one, default costs and zero-size state apply.
    ///
    /// # Errors
    /// Returns the errors of [`Profile::parse`], and [`Error::Data`] with the line number for a malformed
    /// row.
    pub fn read(text: &str, source_name: &str, model: Option<&str>) -> Result<Profile> {
        if text.trim_start().starts_with('{') {
            return Profile::parse(text, source_name);
        }
        csv::parse(text, model)
            .and_then(|file| Profile::check(file, text))
            .map_err(|problem| Error::data(format!("profile {source_name}: {problem}")))
    }

    fn check(file: ProfileFile, text: &str) -> std::result::Result<Profile, String> {
        check_numbers(&file)?;
        let layers = constants::expand(&file.layers, MAX_LAYERS)?;
        let rates = rates(&file.throughput)?;
        let mut layouts: Vec<Layout> =
            rates.keys().copied().filter(|&layout| file.allowed.allows(layout)).collect();
        if layouts.is_empty() {
            return Err("no layout is both allowed and has a positive throughput; check stages and \
                 min_pipelines in `allowed`"
                .into());
        }
        if let Some(deep) = layouts.iter().find(|layout| layout.stages as usize > layers.len()) {
            return Err(format!(
                "layout {deep} has more stages than the model has layers ({})",
                layers.len()
            ));
        }
        sort(&mut layouts);
        let mut simulated_rates = simulated_layouts::check(&file.simulated_rates, layers.len())?;
        simulated_rates.retain(|layout, _| !rates.contains_key(layout));
        Ok(Profile {
            name: file.name,
            description: file.description,
            source: file.source,
            global_batch: file.global_batch,
            micro_batch: file.micro_batch,
            dollars_per_hour: file.dollars_per_hour,
            costs: file.costs,
            bytes_per_parameter: file.bytes_per_parameter,
            cut_points: file.cut_points,
            redundancy_overhead: file.redundancy_overhead,
            layers,
            network: file.network,
            layouts,
            rates,
            simulated_rates,
            uses_simulated_layouts: false,
            gpus: 1,
            on_gpus: BTreeMap::new(),
            fingerprint: crate::fingerprint(text.as_bytes()),
        })
    }

    /// Returns a copy that includes simulated layouts ([`crate::pipeline::simulate_unmeasured_layouts`]),
    /// which exist for models with a layer table. All single-depth layouts become selectable, as do mixed
    /// layouts that are nearly the fastest for their machine count.
    ///
    /// # Examples
    /// ```
    /// use dunlin_spot::{Layout, profile::Profile};
    /// let gpt = Profile::built_in("gpt-6.7b").unwrap();
    /// assert_eq!(gpt.best(19), Layout::new(1, 16)); // A measured layout.
    /// assert_eq!(gpt.with_simulated_layouts().best(31), Layout::mixed((1, 13), (1, 18)));
    /// ```
    pub fn with_simulated_layouts(&self) -> Profile {
        let mut profile = Profile { uses_simulated_layouts: true, ..self.clone() };
        let measured = self.without_simulated_layouts().layouts;
        profile.layouts = simulated_layouts::selectable(&measured, &self.simulated_rates, |layout| {
            profile.samples_per_second(layout)
        });
        profile
    }

    /// Returns a copy without simulated layouts.
    pub fn without_simulated_layouts(&self) -> Profile {
        let mut profile = Profile { uses_simulated_layouts: false, ..self.clone() };
        profile.layouts.retain(|layout| !self.simulated_rates.contains_key(layout));
        profile
    }

    /// Returns the selectable layouts, sorted by machines and then by pipelines. The result is never empty.
    pub fn layouts(&self) -> &[Layout] {
        &self.layouts
    }

    /// Returns every measured layout with its samples per second.
    pub fn measured(&self) -> Vec<(Layout, f64)> {
        self.rates.iter().map(|(&layout, &rate)| (layout, rate)).collect()
    }

    /// Returns a layout's measured throughput, or its simulated throughput if enabled. Returns 0 for an idle
    /// or unknown layout.
    pub fn samples_per_second(&self, layout: Layout) -> f64 {
        let simulated = || self.simulated_rates.get(&layout).filter(|_| self.uses_simulated_layouts);
        self.rates.get(&layout).or_else(simulated).copied().unwrap_or(0.0)
    }

    /// Returns the fastest layout that fits on `machines`, or idle if none fits. Ties go to more machines, as
    /// in Parcae's plans.
    pub fn best(&self, machines: u32) -> Layout {
        let mut best = (Layout::IDLE, 0.0);
        for &layout in self.layouts.iter().filter(|layout| layout.machines() <= machines) {
            if self.samples_per_second(layout) > 0.0 && self.samples_per_second(layout) >= best.1 {
                best = (layout, self.samples_per_second(layout));
            }
        }
        best.0
    }

    /// Returns the size of the smallest layout.
    pub fn min_machines(&self) -> u32 {
        self.layouts[0].machines()
    }

    /// Partitions the layers into `stages` contiguous ranges of nearly equal length, longer ones first. With
    /// several GPUs per machine, `stages` counts machines, and each range covers the layers of all GPUs of
    /// one machine.
    pub fn partition(&self, stages: u32) -> Vec<std::ops::Range<usize>> {
        let (count, machines, gpus) = (self.layers.len(), stages.max(1) as usize, self.gpus as usize);
        let stages = if gpus > 1 { self.stages_on(stages.max(1)) as usize } else { machines };
        let (per_stage, longer) = (count / stages, count % stages);
        let start = |machine: usize| {
            let stage = (machine * gpus).min(stages);
            stage * per_stage + stage.min(longer)
        };
        (0..machines).map(|machine| start(machine)..start(machine + 1)).collect()
    }

    /// Returns the state size of a range of layers, in bytes.
    pub fn bytes(&self, layers: std::ops::Range<usize>) -> f64 {
        self.layers[layers].iter().sum::<f64>() * self.bytes_per_parameter
    }

    /// Returns a hash of the profile's text.
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }
}

/// Sorts layouts by machines and then by pipelines.
fn sort(layouts: &mut [Layout]) {
    layouts.sort_by_key(|layout| (layout.machines(), layout.total_pipelines(), *layout));
}

/// Validates the throughput table.
fn rates(rows: &[(u32, u32, f64)]) -> std::result::Result<BTreeMap<Layout, f64>, String> {
    let mut rates = BTreeMap::new();
    for &(pipelines, stages, rate) in rows {
        let machines = u64::from(pipelines) * u64::from(stages);
        if machines == 0 || machines > u64::from(MAX_MACHINES) {
            return Err(format!(
                "layout {pipelines}x{stages} has {machines} machines; expected 1 to {MAX_MACHINES}"
            ));
        }
        if rate != 0.0 && !(MIN_THROUGHPUT..=MAX_THROUGHPUT).contains(&rate) {
            return Err(format!(
                "layout {pipelines}x{stages} trains {rate} samples/s; expected 0 (does not fit) or \
                 {MIN_THROUGHPUT:e} to {MAX_THROUGHPUT:e}"
            ));
        }
        if rates.insert(Layout::new(pipelines, stages), rate).is_some() {
            return Err(format!("layout {pipelines}x{stages} is in the throughput table twice"));
        }
    }
    // Layouts with zero throughput were kept only to detect duplicates.
    rates.retain(|_, rate| *rate > 0.0);
    Ok(rates)
}

/// Validates batch sizes, costs and state sizes.
fn check_numbers(file: &ProfileFile) -> std::result::Result<(), String> {
    if file.global_batch == 0 || file.micro_batch == 0 {
        return Err("global_batch and micro_batch must be at least 1".into());
    }
    file.costs.check()?;
    file.network.check()?;
    file.dollars_per_hour.check()?;
    if !constants::is_in_range(file.bytes_per_parameter) {
        return Err(format!(
            "bytes_per_parameter is {}; expected 0 to {:e}",
            file.bytes_per_parameter,
            constants::MAX_CONSTANT
        ));
    }
    if !(0.0..1.0).contains(&file.redundancy_overhead) {
        return Err(format!(
            "redundancy_overhead is {}; expected a value in [0, 1)",
            file.redundancy_overhead
        ));
    }
    Ok(())
}
