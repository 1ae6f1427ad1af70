//! Sends the output of the ranks to files, in torchrun's layout, and copies it from there to the console. A rank thus never
//! waits for the console, and can still write after its launcher has exited.

use crate::console::log_line;
use dunlin::{Error, Result};
use dunlin_os::process::nonce;
use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The length at which an unfinished line is copied to the console.
const MAX_LINE_BYTES: usize = 1 << 20;

/// The destinations of the ranks' standard output and standard error. By default, they share the launcher's.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LogOptions {
    /// The parent of the job's log directory, or `None` for the temporary directory.
    pub directory: Option<PathBuf>,
    /// The streams that go to a file.
    pub redirects: StreamSelection,
    /// The streams that go to a file and, with the rank before each line, to the console.
    pub tee: StreamSelection,
    /// The local ranks whose output reaches the console. If it is empty, that of all ranks does.
    pub console_ranks: Vec<usize>,
}

/// A set of streams for each local rank. Its text is a mask for all ranks, or a list such as `0:1,2:3`, in which 1 is
/// standard output and 2 is standard error.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StreamSelection {
    for_all: u8,
    by_rank: BTreeMap<usize, u8>,
}

impl StreamSelection {
    fn contains(&self, local_rank: usize, stream: Stream) -> bool {
        self.by_rank.get(&local_rank).unwrap_or(&self.for_all) & stream as u8 != 0
    }
}

impl FromStr for StreamSelection {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<StreamSelection, &'static str> {
        let mask = |text: &str| text.parse().ok().filter(|mask| *mask <= 3);
        let entry = |text: &str| {
            text.split_once(':').and_then(|(rank, rest)| Some((rank.parse().ok()?, mask(rest)?)))
        };
        let selection = match mask(text) {
            Some(for_all) => Some(StreamSelection { for_all, by_rank: BTreeMap::new() }),
            None => text
                .split(',')
                .map(entry)
                .collect::<Option<_>>()
                .map(|by_rank| StreamSelection { for_all: 0, by_rank }),
        };
        selection.ok_or(
            "expected 0 (none), 1 (stdout), 2 (stderr), 3 (both), or a value per local rank such as 0:1,1:3",
        )
    }
}

#[derive(Clone, Copy)]
enum Stream {
    Stdout = 1,
    Stderr = 2,
}

impl LogOptions {
    fn has_file(&self, local_rank: usize, stream: Stream) -> bool {
        self.redirects.contains(local_rank, stream) || self.tee.contains(local_rank, stream)
    }

    fn is_on_console(&self, local_rank: usize) -> bool {
        self.console_ranks.is_empty() || self.console_ranks.contains(&local_rank)
    }

    /// Returns whether the standard error of `local_rank` reaches the console.
    pub(super) fn shows_errors(&self, local_rank: usize) -> bool {
        let is_redirected =
            self.has_file(local_rank, Stream::Stderr) && !self.tee.contains(local_rank, Stream::Stderr);
        self.is_on_console(local_rank) && !is_redirected
    }

    /// Returns a new path for the logs of a job.
    pub(super) fn job_directory(&self, run_id: &str) -> PathBuf {
        let name = format!("{}_{:08x}", run_id.replace('/', "_"), nonce() as u32);
        self.directory.clone().unwrap_or_else(std::env::temp_dir).join(name)
    }
}

/// The log files of one attempt. Dropping it copies their remaining lines.
pub(super) struct Logs<'a> {
    options: &'a LogOptions,
    /// The files for standard output and standard error of each local rank.
    files: Vec<[Option<File>; 2]>,
    /// The thread that copies lines to the console, and the channel whose closing ends it.
    copier: Option<(Sender<()>, JoinHandle<()>)>,
}

impl<'a> Logs<'a> {
    /// Creates the files of `ranks` local ranks in `directory`. `role` begins the prefix of each line on the console.
    pub(super) fn create(
        options: &'a LogOptions,
        directory: &Path,
        ranks: usize,
        role: &str,
    ) -> Result<Logs<'a>> {
        let (mut files, mut tails) = (Vec::new(), Vec::new());
        for rank in 0..ranks {
            let mut create = |stream, name| {
                let path = directory.join(rank.to_string()).join(name);
                let mut open = || {
                    DirBuilder::new().recursive(true).mode(0o700).create(directory.join(rank.to_string()))?;
                    let file = File::options().append(true).create_new(true).open(&path)?;
                    if options.tee.contains(rank, stream) && options.is_on_console(rank) {
                        let prefix = format!("[{role}{rank}]:");
                        tails.push(Tail { file: File::open(&path)?, stream, prefix, unfinished: Vec::new() });
                    }
                    Ok(file)
                };
                let file = options.has_file(rank, stream).then(&mut open).transpose();
                file.map_err(Error::io(format!("cannot create the log file {}", path.display())))
            };
            files.push([create(Stream::Stdout, "stdout.log")?, create(Stream::Stderr, "stderr.log")?]);
        }
        if files.iter().flatten().any(Option::is_some) {
            log_line(&format!("dunlin: writing the output of the ranks to {}", directory.display()));
        }
        let copier = (!tails.is_empty()).then(|| start_copying(tails)).transpose();
        Ok(Logs { options, files, copier: copier.map_err(Error::io("cannot start the thread for --tee"))? })
    }

    /// Sets the standard output and standard error of the process for `local_rank`.
    pub(super) fn connect(&self, local_rank: usize, command: &mut Command) -> std::io::Result<()> {
        let [stdout, stderr] = self.files[local_rank].each_ref().map(|file| match file {
            Some(file) => file.try_clone().map(Stdio::from),
            None if self.options.is_on_console(local_rank) => Ok(Stdio::inherit()),
            None => Ok(Stdio::null()),
        });
        command.stdout(stdout?).stderr(stderr?);
        Ok(())
    }
}

impl Drop for Logs<'_> {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.copier.take() {
            drop(sender);
            let _ = thread.join();
        }
    }
}

fn start_copying(mut tails: Vec<Tail>) -> std::io::Result<(Sender<()>, JoinHandle<()>)> {
    let (sender, receiver) = channel();
    let copy = move || {
        let mut is_last = false;
        while !is_last {
            is_last = receiver.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout);
            for tail in &mut tails {
                let _ = tail.copy_new_lines(is_last); // The file keeps what a closed console cannot take.
            }
        }
    };
    Ok((sender, std::thread::Builder::new().name("dunlin-tee".into()).spawn(copy)?))
}

/// The reader of a growing log file.
struct Tail {
    file: File,
    stream: Stream,
    prefix: String,
    unfinished: Vec<u8>,
}

impl Tail {
    /// Copies the lines that the file has now. If this `is_last`, an unfinished line is copied too.
    fn copy_new_lines(&mut self, is_last: bool) -> std::io::Result<()> {
        // A process that a rank has left behind may keep writing.
        let position = self.file.stream_position()?;
        let mut new_bytes = (&self.file).take(self.file.metadata()?.len().saturating_sub(position));
        loop {
            let is_at_end =
                (&mut new_bytes).take(MAX_LINE_BYTES as u64).read_to_end(&mut self.unfinished)? == 0;
            let lines = take_lines(&mut self.unfinished, &self.prefix, is_last && is_at_end);
            match self.stream {
                Stream::Stdout => {
                    std::io::stdout().write_all(&lines).and_then(|()| std::io::stdout().flush())?
                }
                Stream::Stderr => std::io::stderr().write_all(&lines)?,
            }
            if is_at_end {
                return Ok(());
            }
        }
    }
}

/// Removes the finished lines from `bytes`, or all of them if this `is_last`, and returns them with `prefix` before each.
/// A carriage return also ends a line, so that progress bars advance.
fn take_lines(bytes: &mut Vec<u8>, prefix: &str, is_last: bool) -> Vec<u8> {
    let is_line_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
    let mut end = bytes.iter().rposition(is_line_end).map_or(0, |position| position + 1);
    if end < bytes.len() && (is_last || bytes.len() - end >= MAX_LINE_BYTES) {
        bytes.push(b'\n');
        end = bytes.len();
    }
    let mut lines = Vec::new();
    for line in bytes[..end].split_inclusive(is_line_end) {
        lines.extend(if line.len() > 1 { prefix.as_bytes() } else { &[] });
        lines.extend(line);
    }
    bytes.drain(..end);
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_get_a_prefix_once_they_are_finished() {
        let mut bytes = b"a\r\n\r 1%\r 2".to_vec();
        assert_eq!(take_lines(&mut bytes, ">", false), b">a\r\n\r> 1%\r");
        bytes.push(b'%');
        assert_eq!(take_lines(&mut bytes, ">", false), b"");
        assert_eq!(take_lines(&mut bytes, ">", true), b"> 2%\n");
        assert_eq!(take_lines(&mut vec![b'x'; MAX_LINE_BYTES], ">", false).len(), MAX_LINE_BYTES + 2);
    }
}
