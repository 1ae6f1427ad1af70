//! Runs POSIX shell scripts on remote hosts, whatever the login shell is and whatever its startup files
//! print.

use super::connection::{Connection, Input};
use crate::timeouts::Timeouts;
use dunlin::{Error, Result};
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// The default login command. It never prompts, and detects an unreachable host within 15 seconds.
pub const DEFAULT_SSH_COMMAND: &str =
    "ssh -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=5 -o ServerAliveCountMax=3";

/// The line that separates the output of shell startup files from the output of the script that Dunlin runs.
const OUTPUT_MARKER: &str = "dunlin-output-begins";

/// A login command, invoked as `COMMAND HOST SCRIPT`.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Ssh {
    program: String,
    arguments: Vec<String>,
}

impl Ssh {
    /// Splits `command` into words as a shell does.
    ///
    /// # Errors
    /// Returns a message if a quote is not closed.
    pub fn parse(command: &str) -> std::result::Result<Ssh, &'static str> {
        let mut words = shlex::split(command).ok_or("a quote is not closed")?.into_iter();
        Ok(Ssh { program: words.next().unwrap_or_else(|| "ssh".into()), arguments: words.collect() })
    }

    /// Returns the command that runs `script` with `sh` on `login`. Read its standard output through
    /// [`script_output`].
    pub(super) fn command(&self, login: &str, script: &str) -> Command {
        let script = escape(&format!("echo; echo {OUTPUT_MARKER}; {script}"));
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).arg(login);
        command.arg(format!(r#"exec sh -c 'eval "$(printf %b "$1")"' sh '{script}'"#));
        command
    }

    /// Prepares the script `text` to run on `login`.
    pub(super) fn script<'a>(&'a self, login: &'a str, text: &str) -> Script<'a> {
        let (command, input) = (self.command(login, text), Box::new(io::empty()));
        Script { ssh: self, login, command, input, work_time: Duration::ZERO, is_canceled: Arc::default() }
    }

    /// Returns the `HostName` that the SSH configuration gives `login`, or `None` if the login command is not
    /// OpenSSH.
    pub(super) fn configured_hostname(&self, login: &str) -> Option<String> {
        self.words().find(|word| Path::new(word).ends_with("ssh"))?;
        let output = Command::new(&self.program).args(&self.arguments).args(["-G", login]).output().ok()?;
        let configuration = String::from_utf8_lossy(&output.stdout);
        configuration.lines().find_map(|line| line.strip_prefix("hostname ")).map(String::from)
    }

    pub(super) fn spawn_error(&self, login: &str) -> impl FnOnce(std::io::Error) -> Error {
        Error::io(format!("starting {self} for {login}"))
    }

    fn words(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.program).chain(&self.arguments).map(String::as_str)
    }
}

impl Default for Ssh {
    fn default() -> Ssh {
        let arguments = DEFAULT_SSH_COMMAND.split(' ').skip(1).map(String::from).collect();
        Ssh { program: "ssh".into(), arguments }
    }
}

/// A script that is ready to run on a host. It fails if no data moves for [`Timeouts::ssh_stall`].
pub(super) struct Script<'a> {
    ssh: &'a Ssh,
    login: &'a str,
    command: Command,
    input: Input,
    work_time: Duration,
    is_canceled: Arc<AtomicBool>,
}

impl Script<'_> {
    pub(super) fn with_input(self, input: Input) -> Self {
        Script { input, ..self }
    }

    /// Allows the script to work silently for `work_time` in addition to the stall timeout.
    pub(super) fn with_work_time(self, work_time: Duration) -> Self {
        Script { work_time, ..self }
    }

    pub(super) fn canceled_by(self, is_canceled: &Arc<AtomicBool>) -> Self {
        Script { is_canceled: is_canceled.clone(), ..self }
    }

    /// Runs the login in its own process group, where it cannot prompt and Ctrl-C does not reach it.
    pub(super) fn shielded_from_ctrl_c(mut self) -> Self {
        self.command.process_group(0);
        self
    }

    /// Runs the script and returns its standard output.
    pub(super) fn output(self) -> Result<String> {
        self.read(|reader| io::read_to_string(reader))
    }

    /// Runs the script and passes its standard output to `consume`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the login, the script or `consume` fails, or if the login shell never starts
    /// the script.
    pub(super) fn read<T>(self, consume: impl FnOnce(&mut dyn BufRead) -> io::Result<T>) -> Result<T> {
        let Script { ssh, login, command, input, work_time, is_canceled } = self;
        let timeout = Duration::from_secs_f64(Timeouts::from_env()?.ssh_stall) + work_time;
        let mut connection =
            Connection::open(command, input, timeout, is_canceled).map_err(ssh.spawn_error(login))?;
        let failed = |error: io::Error| Error::Usage(format!("{login}: {error}"));
        let reply = match script_output(&mut connection).and_then(|mut reader| consume(&mut reader)) {
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => return Err(failed(error)),
            reply => reply,
        };
        let (status, stderr) = connection.finish().map_err(failed)?;
        if status.success() {
            return reply.map_err(failed);
        }
        let fallback =
            if status.code() == Some(255) { "the connection failed".into() } else { status.to_string() };
        // tar prints the cause before a summary line.
        let is_reason = |line: &&str| !line.is_empty() && !line.starts_with("tar: Exiting with failure");
        let reason = stderr.lines().map(str::trim).rfind(is_reason).unwrap_or(&fallback);
        let is_denied = ["denied", "verification failed"].iter().any(|phrase| reason.contains(phrase));
        Err(Error::Usage(match status.code() {
            Some(255) if is_denied => {
                format!("{login}: {reason}; `{ssh} {login}` must work without a password")
            }
            _ => format!("{login}: {}", reason.trim_start_matches("dunlin: ")),
        }))
    }
}

impl std::fmt::Display for Ssh {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let quoted = |word: &str| if word.contains(' ') { quote(word) } else { word.into() };
        out.write_str(&self.words().map(quoted).collect::<Vec<_>>().join(" "))
    }
}

/// Skips what the login printed to `stdout` before the script started.
///
/// # Errors
/// Returns an error if the stream fails or ends before the script starts.
pub(crate) fn script_output<R: Read>(stdout: R) -> std::io::Result<BufReader<R>> {
    let mut reader = BufReader::new(stdout);
    for line in reader.by_ref().split(b'\n') {
        if line?.trim_ascii() == OUTPUT_MARKER.as_bytes() {
            return Ok(reader);
        }
    }
    let text = "the login shell exited without running the command; check its startup files";
    Err(io::Error::new(ErrorKind::UnexpectedEof, text))
}

/// Quotes `word` for `sh`.
pub(super) fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', "'\\''"))
}

/// Encodes `script` for `printf %b`, leaving only characters that sh, tcsh and fish all take literally inside
/// single quotes.
fn escape(script: &str) -> String {
    let escaped = |byte: u8| match byte {
        b' '..=b'~' if !b"'\\!".contains(&byte) => char::from(byte).to_string(),
        _ => format!("\\0{byte:03o}"),
    };
    script.bytes().map(escaped).collect()
}
