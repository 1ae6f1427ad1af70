//! Builds the Python command line of `dunlin run`, for torchrun's short forms and for the `torch.distributed`
//! backend.

use dunlin::util::location::require_local;
use dunlin::{Error, Result};
use dunlin_runtime::launcher::local::count_devices;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The flags that determine how Python runs the command.
#[derive(Debug, clap::Args)]
#[group(conflicts_with = "hosts")]
#[command(next_help_heading = "Python scripts")]
pub(super) struct PythonArgs {
    /// Run COMMAND as a Python module, like `python -m`
    #[arg(short, long)]
    module: bool,
    /// Execute COMMAND directly, even if its name ends in `.py`
    #[arg(long, alias = "no_python", conflicts_with_all = ["module", "backend"])]
    no_python: bool,
    /// Run a DistributedDataParallel script on Dunlin's fault-tolerant torch.distributed backend: `allreduce`,
    /// `local:STEPS` (local SGD) or `diloco:STEPS`
    #[arg(long, value_name = "STRATEGY", group = "backend")]
    strategy: Option<String>,
    /// Use that backend, and send gradients or updates in this format
    #[arg(long, value_name = "FORMAT", group = "backend", value_parser = ["f32", "bf16", "f16", "int8", "top"])]
    compression: Option<String>,
    /// With the backend: fill a failed rank's part of a gather with a copy of a surviving rank's, so that
    /// evaluation continues with approximate metrics. Gathered predictions are then wrong
    #[arg(long, requires = "backend")]
    approximate_gather: bool,
    /// With the backend: the directory in which the training state is saved if the job cannot continue [default: .]
    #[arg(long, value_name = "DIR", requires = "backend")]
    state_dir: Option<String>,
}

impl PythonArgs {
    pub(super) fn uses_backend(&self) -> bool {
        self.strategy.is_some() || self.compression.is_some()
    }

    /// Returns whether `command` has one of torchrun's forms, in which the interpreter is implied.
    pub(super) fn omits_interpreter(&self, command: &[String]) -> bool {
        let (name, path) = (&command[0], Path::new(&command[0]));
        let is_script = name.ends_with(".py") && path.is_file() && !self.no_python;
        self.module
            || (is_script && (self.uses_backend() || !name.contains('/') || !is_executable_script(path)))
    }

    /// Returns `command` with the interpreter, if that is implied.
    pub(super) fn add_interpreter(&self, command: Vec<String>) -> Vec<String> {
        if !self.omits_interpreter(&command) {
            return command;
        }
        let prefix = [default_interpreter(), "-u".into()].into_iter().chain(self.module.then(|| "-m".into()));
        prefix.chain(command).collect()
    }

    /// Makes the interpreter in `command` install the backend before it runs the script.
    pub(super) fn add_backend(&self, command: &mut Vec<String>, min_workers: Option<usize>) -> Result<()> {
        let Some(script) = find_script(command) else {
            return Err(Error::Usage(format!(
                "--strategy and --compression before `--` need a Python script or module, but the command is \
                 `{}`; write `python SCRIPT` or `python -m MODULE`, or move them after `train`",
                command.join(" ")
            )));
        };
        let state_dir = self.state_dir.as_deref().unwrap_or(".");
        if require_local(state_dir.as_ref()).is_err() {
            return Err(Error::Usage(format!(
                "invalid value '{state_dir}' for --state-dir: expected a local directory"
            )));
        }
        let settings = serde_json::json!({
            "strategy": self.strategy.as_deref().unwrap_or("allreduce"),
            "compression": self.compression.as_deref().unwrap_or("f32"),
            "min_workers": min_workers,
            "approximate_gather": self.approximate_gather,
            "state_dir": state_dir,
        });
        command.splice(script..script, ["-m".into(), "dunlin._distributed".into(), settings.to_string()]);
        Ok(())
    }
}

/// Returns whether the operating system can execute the file at `path` through its `#!` line.
fn is_executable_script(path: &Path) -> bool {
    let mut start = [0; 2];
    path.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o111 != 0)
        && std::fs::File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && start == *b"#!"
}

/// Returns `PYTHON_EXEC` as torchrun does, or else the interpreter that is installed beside this executable, or else
/// the one on the `PATH`.
fn default_interpreter() -> String {
    let installed = || {
        let path = std::env::current_exe().ok()?.with_file_name("python3");
        path.is_file().then(|| path.display().to_string())
    };
    std::env::var("PYTHON_EXEC").ok().or_else(installed).unwrap_or_else(|| "python3".into())
}

/// Returns the position of the interpreter in `command`, which may follow a wrapper such as `uv run`.
fn find_interpreter(command: &[String]) -> Option<usize> {
    command.iter().position(|word| {
        let version = word.rsplit('/').next().and_then(|name| name.strip_prefix("python"));
        version.is_some_and(|version| version.chars().all(|letter| letter.is_ascii_digit() || letter == '.'))
            || *word == default_interpreter()
    })
}

/// Returns the position of the script, or of `-m`, after the interpreter and its options.
fn find_script(command: &[String]) -> Option<usize> {
    let mut position = find_interpreter(command)? + 1;
    loop {
        position += match command.get(position)?.as_str() {
            "-m" => return command.get(position + 1).map(|_| position),
            "-W" | "-X" => 2,
            word if word.starts_with("-W") || word.starts_with("-X") => 1,
            word if !word.starts_with('-') => return Some(position),
            word if word.len() > 1 && word[1..].chars().all(|option| "bBdEIOPqsSuv".contains(option)) => 1,
            _ => return None,
        };
    }
}

/// Returns the number of local ranks for a value of `-n`. PyTorch counts the devices for `gpu`, `xpu` and `auto`.
pub(super) fn count_ranks(value: &str, command: &[String]) -> Result<usize> {
    let invalid = |reason: &str| Error::Usage(format!("invalid value '{value}' for -n: {reason}"));
    match value {
        "cpu" => return Ok(std::thread::available_parallelism().map_or(1, usize::from)),
        "auto" | "gpu" | "xpu" => {}
        _ => {
            return value
                .parse()
                .map_err(|_| invalid("expected a non-negative integer, auto, cpu, gpu or xpu"));
        }
    }
    let python =
        find_interpreter(command).map_or_else(default_interpreter, |position| command[position].clone());
    count_devices(&python, value)?
        .ok_or_else(|| invalid(&format!("{python} could not count the devices; give a number")))
}
