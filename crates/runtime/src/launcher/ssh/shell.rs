//! Runs POSIX shell scripts on remote hosts, whatever the login shell is and whatever its startup files
//! print.

use dunlin::{Error, Result};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};

/// The default login command. It never prompts, and detects an unreachable host within 15 seconds.
pub const DEFAULT_SSH_COMMAND: &str =
    "ssh -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=5 -o ServerAliveCountMax=3";

/// The line that separates the output of shell startup files from the output of the script that Dunlin runs.
const OUTPUT_MARKER: &str = "dunlin-output-begins";

/// A login command, invoked as `COMMAND HOST SCRIPT`.
#[derive(Clone, Debug)]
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

    /// Runs `script` on `login` and returns its standard output.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the login or the script fails, or if the login shell never starts the
    /// script.
    pub(super) fn run(&self, login: &str, script: &str, input: Stdio) -> Result<String> {
        let output = self.command(login, script).stdin(input).output().map_err(self.spawn_error(login))?;
        if output.status.success() {
            let reply = script_output(&output.stdout[..]).and_then(std::io::read_to_string);
            return reply.map_err(|error| Error::Usage(format!("{login}: {error}")));
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let status = output.status.to_string();
        // tar prints the cause before a summary line.
        let is_reason = |line: &&str| !line.is_empty() && !line.starts_with("tar: Exiting with failure");
        let reason = stderr.lines().map(str::trim).rfind(is_reason).unwrap_or(&status);
        let is_denied = ["denied", "verification failed"].iter().any(|phrase| reason.contains(phrase));
        Err(Error::Usage(match output.status.code() {
            Some(255) if is_denied => {
                format!("{login}: {reason}; `{self} {login}` must work without a password")
            }
            _ => format!("{login}: {reason}"),
        }))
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
    Err(std::io::Error::other("the login shell exited without running the command; check its startup files"))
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
