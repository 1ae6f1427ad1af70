//! The flags with which `run` and `doctor` log in to remote hosts and find the executable there.

use dunlin::util::location::require_local;
use dunlin_runtime::launcher::ssh::{DEFAULT_SSH_COMMAND, RemoteOptions, Ssh};

/// The options for reaching remote hosts, shared by `run` and `doctor`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RemoteArgs {
    /// The command that logs in to a host; quote its arguments as in a shell
    #[arg(long, value_name = "COMMAND", default_value = DEFAULT_SSH_COMMAND, value_parser = Ssh::parse)]
    ssh: Ssh,
    /// The directory on each host for the executable, the data and the run; absolute or relative to the home directory
    #[arg(long, value_name = "DIR", default_value = ".cache/dunlin", value_parser = remote_path)]
    remote_dir: String,
    /// Use this dunlin executable, already installed on each host, instead of uploading the local one
    #[arg(long, value_name = "PATH", value_parser = remote_path)]
    remote_program: Option<String>,
}

/// Parses a path on a remote host, where scripts start in the home directory.
fn remote_path(path: &str) -> std::result::Result<String, &'static str> {
    if require_local(path.as_ref()).is_err() {
        return Err("URLs and object stores are not supported; use a path on the hosts");
    }
    match path.strip_prefix("~/") {
        Some(relative) => Ok(format!("./{relative}")),
        None if path.is_empty() || path.starts_with(['~', '-']) => {
            Err("expected a path such as /scratch/dunlin or ~/dunlin")
        }
        None => Ok(path.into()),
    }
}

impl RemoteArgs {
    pub(crate) fn options(&self) -> RemoteOptions {
        RemoteOptions::new(self.ssh.clone(), self.remote_dir.clone(), self.remote_program.clone())
    }
}
