//! A remote host: installs the executable and the input files, and starts ranks that stop when the launcher
//! does.

use super::shell::{Ssh, quote};
use dunlin::util::humanize::format_bytes;
use dunlin::{Error, Result};
use dunlin_report::format::plural;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// The options for reaching remote hosts.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RemoteOptions {
    pub(super) ssh: Ssh,
    pub(super) remote_dir: String,
    remote_program: Option<String>,
}

impl RemoteOptions {
    /// Creates options that log in with `ssh` and keep all files in `remote_dir`, which is absolute or
    /// relative to the home directory. If `remote_program` is given, that installed executable is used
    /// instead of uploading the current one.
    pub fn new(ssh: Ssh, remote_dir: String, remote_program: Option<String>) -> RemoteOptions {
        RemoteOptions { ssh, remote_dir, remote_program }
    }
}

/// The login and address of one rank.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Member {
    /// The SSH destination of the rank's host.
    pub(crate) login: String,
    /// The address at which other ranks connect to it.
    pub(crate) address: String,
}

/// The executable, files and arguments to deploy to every host.
pub(crate) struct Deployment {
    pub(crate) program: PathBuf,
    /// The checksum of the executable. A host that already has it skips the upload.
    pub(crate) hash: String,
    pub(crate) files: Vec<PathBuf>,
    /// The data files, which are uploaded only to the host of rank 0.
    pub(crate) data: Vec<PathBuf>,
    /// The local directory that contains the rank addresses and the shared secret.
    pub(crate) rendezvous_files: PathBuf,
    /// The shell-quoted arguments for the executable.
    pub(crate) arguments: String,
    /// The working directory on the hosts.
    pub(crate) work_dir: String,
}

impl Deployment {
    /// Describes the upload, for the log.
    pub(super) fn describe(&self) -> String {
        let bytes = |path: &PathBuf| std::fs::metadata(path).map_or(0, |file| file.len());
        let size = |files: &[PathBuf]| format_bytes(files.iter().map(bytes).sum::<u64>() as f64);
        let program = format!("the executable ({})", size(std::slice::from_ref(&self.program)));
        match self.data.len() {
            0 => program,
            // The ranks distribute the data among themselves.
            count => format!(
                "{program} and, for rank 0 only, {} of data ({})",
                plural(count, "file"),
                size(&self.data)
            ),
        }
    }
}

/// A remote host and the ranks that it runs.
#[derive(Clone, Debug)]
pub(crate) struct RemoteHost {
    options: RemoteOptions,
    pub(crate) login: String,
    pub(crate) ranks: Vec<usize>,
}

impl RemoteHost {
    /// Groups `members` by host.
    pub(crate) fn from_members(options: &RemoteOptions, members: &[Member]) -> Vec<RemoteHost> {
        let mut hosts: Vec<RemoteHost> = Vec::new();
        for (rank, Member { login, .. }) in members.iter().enumerate() {
            match hosts.iter_mut().find(|host| host.login == *login) {
                Some(host) => host.ranks.push(rank),
                None => hosts.push(RemoteHost {
                    options: options.clone(),
                    login: login.clone(),
                    ranks: vec![rank],
                }),
            }
        }
        hosts
    }

    /// Runs `work` on all `hosts` in parallel and returns the results in order.
    pub(crate) fn in_parallel<T: Send>(
        hosts: &[RemoteHost],
        work: impl Fn(&RemoteHost) -> Result<T> + Sync,
    ) -> Vec<Result<T>> {
        std::thread::scope(|scope| {
            let work = &work;
            let threads: Vec<_> = hosts.iter().map(|host| scope.spawn(move || work(host))).collect();
            let panicked = |_| Err(Error::Usage("a thread that communicates with a host panicked".into()));
            threads.into_iter().map(|thread| thread.join().unwrap_or_else(panicked)).collect()
        })
    }

    /// Runs `script` on the host and returns its standard output.
    pub(super) fn run(&self, script: &str, input: Stdio) -> Result<String> {
        self.options.ssh.run(&self.login, script, input)
    }

    /// Starts `script` on the host with piped standard input and output. Read the output through
    /// [`super::shell::script_output`].
    pub(super) fn spawn_piped(&self, script: &str) -> Result<Child> {
        let mut command = self.options.ssh.command(&self.login, script);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        command.spawn().map_err(self.options.ssh.spawn_error(&self.login))
    }

    /// Returns a shell statement that sets `$program` to the executable, valid in any working directory.
    fn set_program(&self, deployment: &Deployment) -> String {
        let uploaded = format!("{}/program-{}", self.options.remote_dir, deployment.hash);
        let path = self.options.remote_program.as_ref().unwrap_or(&uploaded);
        let base = if path.contains('/') && !path.starts_with('/') { "$PWD/" } else { "" };
        format!("program={base}{}", quote(path))
    }

    /// Uploads the executable, or checks the installed one if `--remote-program` is given.
    fn install_program(&self, deployment: &Deployment) -> Result<()> {
        let set_program = self.set_program(deployment);
        if let Some(installed_path) = &self.options.remote_program {
            let version = self.run(&format!(r#"{set_program}; "$program" --version"#), Stdio::null())?;
            let (actual, expected) =
                (version.lines().next().unwrap_or_default(), concat!("dunlin ", env!("CARGO_PKG_VERSION")));
            return match actual == expected {
                true => Ok(()),
                false => Err(Error::Usage(format!(
                    "{}: --remote-program {installed_path} is {actual:?}; install {expected} on this host",
                    self.login
                ))),
            };
        }
        let file = std::fs::File::open(&deployment.program)
            .map_err(Error::io(format!("cannot read {}", deployment.program.display())))?;
        let upload = r#"cat > "$program.$$" && chmod +x "$program.$$" && mv "$program.$$" "$program""#;
        let script = format!(r#"{set_program}; {upload} && "$program" --version"#);
        self.run(&script, file.into()).map(drop).map_err(|error| {
            Error::Usage(format!(
                "{error}; cannot run the uploaded executable. If {} is full or mounted noexec, choose another directory with \
                 --remote-dir; on a different architecture, install dunlin there and pass --remote-program",
                self.options.remote_dir
            ))
        })
    }

    /// Uploads the executable and the input files, unless the host already has them.
    pub(crate) fn install(&self, deployment: &Deployment) -> Result<()> {
        let (work_dir, rendezvous_files, set_program) =
            (quote(&deployment.work_dir), &deployment.rendezvous_files, self.set_program(deployment));
        // Check the owner (`test -O`), because in a shared directory another user could have created a file
        // with the executable's name.
        let has_program = r#"test -O "$program" && "$program" --version >/dev/null 2>&1"#;
        let list_missing = format!(
            "umask 077; mkdir -p {work_dir} || exit; {set_program}; {has_program} || echo program; \
             test -f {work_dir}/token.txt || echo files"
        );
        let missing = self.run(&list_missing, Stdio::null())?;
        let is_missing = |what: &str| missing.lines().any(|line| line == what);
        if is_missing("program") || self.options.remote_program.is_some() {
            self.install_program(deployment)?;
        }
        if !is_missing("files") {
            return Ok(());
        }
        let mut tar = Command::new("tar");
        // Only the host of rank 0 receives the data.
        let data = if self.ranks.contains(&0) { &deployment.data[..] } else { &[] };
        // -h uploads the targets of symbolic links. The token is archived last, so its presence shows that
        // the upload is complete.
        tar.arg("-chf")
            .arg("-")
            .args(&deployment.files)
            .args(data)
            .arg("-C")
            .arg(rendezvous_files)
            .args(["hosts.txt", "token.txt"]);
        let tar = tar.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let mut tar = tar.map_err(Error::io("cannot start tar"))?;
        let files = tar.stdout.take().map_or_else(Stdio::null, Stdio::from);
        let extraction = self.run(&format!("tar -C {work_dir} -xf -"), files);
        let tar_status = tar.wait().map_err(Error::io("cannot wait for tar"))?;
        extraction?;
        match tar_status.success() {
            true => Ok(()),
            false => Err(Error::Usage("tar cannot read the data files; check that they all exist".into())),
        }
    }

    /// Starts a rank on the host. The rank receives `SIGTERM` when its standard input closes, which also
    /// happens if the launcher dies. The login runs in its own process group, so that Ctrl-C reaches only the
    /// launcher, which stops the ranks gracefully.
    pub(crate) fn start(&self, rank: usize, deployment: &Deployment) -> Result<Child> {
        let (work_dir, arguments, set_program) =
            (quote(&deployment.work_dir), &deployment.arguments, self.set_program(deployment));
        let script = format!(
            "{set_program}; cd {work_dir} && exec 3<&0 && {{ \"$program\" {arguments} --cluster hosts:hosts.txt --rank {rank} \
             --token-file token.txt </dev/null 3<&- & p=$!; {{ cat <&3; kill -TERM $p; }} >/dev/null 2>&1 & wait $p; }}"
        );
        let mut command = self.options.ssh.command(&self.login, &script);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        if rank > 0 {
            command.stdout(Stdio::null()).stderr(Stdio::null()); // rank 0 reports for all ranks
        }
        command.spawn().map_err(self.options.ssh.spawn_error(&self.login))
    }

    /// Starts the executable with `arguments` in the remote working directory, with piped standard input and
    /// output.
    pub(crate) fn spawn_program(&self, deployment: &Deployment, arguments: &str) -> Result<Child> {
        let (work_dir, set_program) = (quote(&deployment.work_dir), self.set_program(deployment));
        self.spawn_piped(&format!(r#"{set_program}; cd {work_dir} && exec "$program" {arguments}"#))
    }

    /// Returns whether the host accepts a login.
    pub(crate) fn is_reachable(&self) -> bool {
        self.run("true", Stdio::null()).is_ok()
    }

    /// Deletes the remote working directory. It remains on a host that is unreachable.
    pub(crate) fn remove_work_dir(&self, work_dir: &str) {
        let _ = self.run(&format!("rm -rf {}", quote(work_dir)), Stdio::null());
    }
}
