//! A remote host: installs the executable and the input files, and sends requests to the job's agent.

use super::agent::{self, AgentConfig, AgentStatus, Entry, Request};
use super::connection::Input;
use super::download::STAGING_DIR;
use super::layout::MIRROR_DIR;
use super::shell::{Script, Ssh, quote};
use crate::launcher::process::current_executable;
use crate::run_dir::RECORD_DIR;
use dunlin::comm::rendezvous::processes::random_token;
use dunlin::table::io::checksum_of_file;
use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};
use std::io::{self, Cursor, Read};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The options for reaching remote hosts.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RemoteOptions {
    pub(super) ssh: Ssh,
    remote_dir: String,
    pub(super) remote_program: Option<String>,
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
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Member {
    /// The SSH destination of the rank's host.
    pub(crate) login: String,
    /// The address at which other ranks connect to it.
    pub(crate) address: String,
}

/// The hosts of a job and the files to install on them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Deployment {
    /// The random name of the job.
    pub(super) id: String,
    pub(super) members: Vec<Member>,
    remote_dir: String,
    remote_program: Option<String>,
    /// The checksum of the executable. A host that already has it skips the upload.
    program_hash: String,
    /// The local directory to which `files` and `data` are relative.
    pub(super) root: PathBuf,
    /// The files that every host receives.
    pub(super) files: Vec<PathBuf>,
    /// The data files. Only the host of rank 0 receives them, and the ranks distribute the data.
    pub(super) data: Vec<PathBuf>,
}

impl Deployment {
    /// Creates a deployment of the current executable, without files.
    pub(super) fn new(members: Vec<Member>, options: &RemoteOptions) -> Result<Deployment> {
        Ok(Deployment {
            id: random_token()?[..12].into(),
            members,
            remote_dir: options.remote_dir.clone(),
            remote_program: options.remote_program.clone(),
            program_hash: checksum_of_file(&current_executable()?)?,
            root: PathBuf::new(),
            files: Vec::new(),
            data: Vec::new(),
        })
    }

    /// Returns the options of this deployment, with the login command `ssh`.
    pub(super) fn options(&self, ssh: Ssh) -> RemoteOptions {
        RemoteOptions::new(ssh, self.remote_dir.clone(), self.remote_program.clone())
    }

    /// Returns the hosts, starting with that of rank 0.
    pub(super) fn hosts(&self, ssh: &Ssh) -> Vec<RemoteHost> {
        let (deployment, mut hosts) = (Arc::new(self.clone()), Vec::<RemoteHost>::new());
        for (rank, Member { login, .. }) in self.members.iter().enumerate() {
            match hosts.iter_mut().find(|host| host.login == *login) {
                Some(host) => host.ranks.push(rank),
                None => hosts.push(RemoteHost {
                    ssh: ssh.clone(),
                    deployment: deployment.clone(),
                    login: login.clone(),
                    ranks: vec![rank],
                    // Each host has its own directory, because the hosts may share a file system.
                    work_dir: format!("{}/run-{}-{rank}", self.remote_dir, self.id),
                    is_canceled: Arc::default(),
                }),
            }
        }
        hosts
    }
}

/// A remote host and the ranks that it runs.
#[derive(Clone, Debug)]
pub(super) struct RemoteHost {
    ssh: Ssh,
    deployment: Arc<Deployment>,
    pub(super) login: String,
    pub(super) ranks: Vec<usize>,
    pub(super) work_dir: String,
    is_canceled: Arc<AtomicBool>,
}

impl RemoteHost {
    /// Runs `work` on all `hosts` in parallel and returns the results in order.
    pub(super) fn in_parallel<T: Send>(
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

    /// Returns a copy of this host, and a flag that makes all commands of the copy fail.
    pub(super) fn cancelable(&self) -> (RemoteHost, Arc<AtomicBool>) {
        let is_canceled = Arc::new(AtomicBool::new(false));
        (RemoteHost { is_canceled: is_canceled.clone(), ..self.clone() }, is_canceled)
    }

    /// Prepares the shell script `text` to run on the host.
    pub(super) fn script(&self, text: &str) -> Script<'_> {
        self.ssh.script(&self.login, text).canceled_by(&self.is_canceled)
    }

    /// Returns a shell statement that sets `$program` to the executable, valid in any working directory.
    fn set_program(&self) -> String {
        let Deployment { remote_dir, remote_program, program_hash, .. } = &*self.deployment;
        let uploaded = format!("{remote_dir}/program-{program_hash}");
        let path = remote_program.as_ref().unwrap_or(&uploaded);
        let base = if path.contains('/') && !path.starts_with('/') { "\"$PWD\"/" } else { "" };
        format!("program={base}{}", quote(path))
    }

    /// Uploads the executable, or checks the installed one if `--remote-program` is given.
    fn install_program(&self) -> Result<()> {
        let set_program = self.set_program();
        if let Some(installed_path) = &self.deployment.remote_program {
            let version = self.script(&format!(r#"{set_program}; "$program" --version"#)).output()?;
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
        let program = current_executable()?;
        if checksum_of_file(&program)? != self.deployment.program_hash {
            let text = "the job was started by another build of dunlin, which this host no longer has";
            return Err(Error::Usage(format!("{}: {text}", self.login)));
        }
        let opened = std::fs::File::open(&program).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (bytes, file) = opened.map_err(Error::io(format!("cannot read {}", program.display())))?;
        // The input ends early if the launcher is killed, so the size is checked.
        let script = format!(
            r#"{set_program}; new="$program.{}-{}"; cat > "$new" && test $(wc -c < "$new") -eq {bytes} &&
            chmod +x "$new" && mv "$new" "$program" && exec "$program" --version; rm -f "$new"; exit 1"#,
            self.deployment.id, self.ranks[0]
        );
        self.script(&script).with_input(Box::new(file)).output().map(drop).map_err(|error| {
            Error::Usage(format!(
                "{error}; cannot upload or run the executable. If {} is full or mounted noexec, choose another directory with \
                 --remote-dir; on a different architecture, install dunlin there and pass --remote-program",
                self.deployment.remote_dir
            ))
        })
    }

    /// Uploads the executable, the input files, the rank addresses and `token`, unless the host has them.
    pub(super) fn install(&self, token: &str) -> Result<()> {
        let (work_dir, set_program) = (quote(&self.work_dir), self.set_program());
        // Check the owner (`test -O`), because in a shared directory another user could have created a file
        // with the executable's name.
        let has_program = r#"test -O "$program" && "$program" --version >/dev/null 2>&1"#;
        let list_missing = format!(
            "umask 077; mkdir -p {work_dir} || exit; {set_program}; {has_program} || echo program; \
             test -f {work_dir}/token.txt || echo files"
        );
        let missing = self.script(&list_missing).output()?;
        let is_missing = |what: &str| missing.lines().any(|line| line == what);
        if is_missing("program") || self.deployment.remote_program.is_some() {
            self.install_program()?;
        }
        if is_missing("files") { self.upload_files(token) } else { Ok(()) }
    }

    fn upload_files(&self, token: &str) -> Result<()> {
        let Deployment { members, root, files, data, .. } = &*self.deployment;
        let files: Vec<&PathBuf> = files.iter().chain(data.iter().filter(|_| self.ranks[0] == 0)).collect();
        let addresses: Vec<String> = members.iter().map(|member| quote(&member.address)).collect();
        // The token precedes the archive on standard input, which keeps it out of process listings. It is
        // stored last, so its presence shows that the upload is complete.
        let script = format!(
            r#"cd {} && read -r token && {} && printf '%s\n' {} > hosts.txt && umask 077 &&
            printf %s "$token" > token.txt"#,
            quote(&self.work_dir),
            if files.is_empty() {
                "true".into()
            } else {
                format!("mkdir -p {MIRROR_DIR} && tar -C {MIRROR_DIR} -xf -")
            },
            addresses.join(" ")
        );
        let (script, token) = (self.script(&script), Cursor::new(format!("{token}\n")));
        if files.is_empty() {
            return script.with_input(Box::new(token)).output().map(drop);
        }
        let mut tar = Command::new("tar");
        // -h uploads the targets of symbolic links.
        tar.args(["-chf", "-", "--exclude", RECORD_DIR, "--exclude", STAGING_DIR, "--"])
            .args(files)
            .current_dir(root);
        let tar = tar.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let mut tar = tar.map_err(Error::io("cannot start tar"))?;
        let archive = tar.stdout.take().map_or(Box::new(io::empty()) as Input, |stdout| Box::new(stdout));
        let extraction = script.with_input(Box::new(token.chain(archive))).output();
        if extraction.is_err() {
            let _ = tar.kill(); // it may be blocked on a stalled connection
        }
        let tar_status = tar.wait().map_err(Error::io("cannot wait for tar"))?;
        extraction?;
        match tar_status.success() {
            true => Ok(()),
            false => Err(Error::Usage("tar cannot read the data files; check that they all exist".into())),
        }
    }

    /// Returns the job's token. It exists only while the host's agent is running.
    pub(super) fn read_token(&self) -> Result<String> {
        self.script(&format!("cat {}/token.txt", quote(&self.work_dir))).output()
    }

    /// Returns a script that runs the executable with `arguments` in the working directory.
    fn run_program(&self, arguments: &str) -> String {
        format!(r#"{}; cd {} && exec "$program" {arguments}"#, self.set_program(), quote(&self.work_dir))
    }

    /// Starts the executable with `arguments` and piped standard input and output. Read the output through
    /// [`super::shell::script_output`].
    pub(super) fn spawn_program(&self, arguments: &str) -> Result<Child> {
        let mut command = self.ssh.command(&self.login, &self.run_program(arguments));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        command.spawn().map_err(self.ssh.spawn_error(&self.login))
    }

    /// Prepares a `request` to the agent. If the agent was never started, any request except the start does
    /// nothing.
    fn request(&self, request: &Request) -> Script<'_> {
        let script = self.run_program(&format!("job agent {}", quote(&agent::encode(request))));
        let state_dir = format!("{}/{}", quote(&self.work_dir), agent::STATE_DIR);
        match request {
            Request::Start(_) => self.script(&script),
            _ => self.script(&format!("test -d {state_dir} || exit 0; {script}")),
        }
    }

    /// Starts the agent, unless it is running.
    pub(super) fn start_agent(&self, config: &AgentConfig) -> Result<()> {
        let config = AgentConfig { login: self.login.clone(), ranks: self.ranks.clone(), ..config.clone() };
        self.request(&Request::Start(config)).output().map(drop)
    }

    /// Returns the status of the agent. If `checks_leader` is set, the host also tries to connect to rank 0.
    pub(super) fn status(&self, checks_leader: bool) -> Result<AgentStatus> {
        let leader = checks_leader.then(|| self.deployment.members[0].address.clone());
        match self.request(&Request::Status { leader }).output()?.trim() {
            "" => Ok(AgentStatus::default()),
            reply => serde_json::from_str(reply)
                .map_err(|error| Error::Damaged(format!("{}: invalid job status: {error}", self.login))),
        }
    }

    /// Passes the agent's log entries from the byte `offset` on to `consume`, and advances the offset. Heartbeats
    /// are passed as `None`. `mode` determines when this ends.
    pub(super) fn read_log(
        &self,
        offset: &AtomicU64,
        mode: agent::ReadMode,
        mut consume: impl FnMut(Option<Entry>) -> io::Result<()>,
    ) -> Result<()> {
        let request = Request::ReadLog { offset: offset.load(Ordering::Relaxed), mode };
        self.request(&request).shielded_from_ctrl_c().read(|reader| {
            let mut line = Vec::new();
            while reader.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
                if line.len() > 1 {
                    offset.fetch_add(line.len() as u64, Ordering::Relaxed);
                }
                consume(serde_json::from_slice(&line).ok())?;
                line.clear();
            }
            Ok(())
        })
    }

    /// Asks the ranks on this host to stop, and waits for the agent to exit if `waits` is set.
    pub(super) fn stop(&self, waits: bool) -> Result<()> {
        self.request(&Request::Stop { waits }).output().map(drop)
    }

    /// Stops the ranks on this host and deletes its working directory.
    pub(super) fn remove(&self) -> Result<()> {
        let stop =
            self.run_program(&format!("job agent {}", quote(&agent::encode(&Request::Stop { waits: true }))));
        let work_dir = quote(&self.work_dir);
        let script = format!("test -d {work_dir}/{} && ({stop}); rm -rf {work_dir}", agent::STATE_DIR);
        self.script(&script).output().map(drop)
    }
}
