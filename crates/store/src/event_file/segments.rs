//! An event file in a bucket, where objects cannot be appended to.
//!
//! The file is the concatenated payloads of a commit log of its own, under `segments/NAME/`. A superseded writer
//! therefore cannot add to it. To keep reading fast, the writer also stores each aligned span of 16, 256 and 4,096
//! segments as one object under `merged/`. These objects are only a cache, and the same for every writer.

use crate::commit_log::{CommitLog, unique_node};
use crate::store::{Storage, Store};
use dunlin_error::{Error, Result, comm};
use dunlin_os::sync::lock;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

const UPLOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The number of spans that are merged into a longer one.
const FAN_IN: u64 = 16;
/// The numbers of segments in merged objects, longest first.
const SPANS: [u64; 3] = [FAN_IN.pow(3), FAN_IN.pow(2), FAN_IN];
/// A character that discards the text before it. JSON cannot contain it.
const CLEAR: char = '\x0c';

#[derive(Debug)]
struct Segments {
    directory: Store,
    log: CommitLog<Store>,
}

impl Segments {
    fn new(store: &Store, name: &str) -> Segments {
        let directory = store.join(&format!("segments/{name}"));
        Segments { log: CommitLog::in_store(&directory), directory }
    }

    /// Returns the text of the `length` segments after position `start`.
    fn span(&self, start: u64, length: u64) -> Result<String> {
        if length == 1 {
            return Ok(self.log.read(start + 1)?.map(|record| record.payload).unwrap_or_default());
        }
        let merged = self.directory.get(&merged_key(start, length))?;
        if let Some(text) = merged.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
            return Ok(text);
        }
        (0..FAN_IN).map(|part| self.span(start + part * length / FAN_IN, length / FAN_IN)).collect()
    }

    /// Merges the spans that end at `position`.
    fn merge(&self, position: u64) -> Result<()> {
        for length in SPANS.into_iter().rev().filter(|length| position.is_multiple_of(*length)) {
            let text = serde_json::Value::from(self.span(position - length, length)?).to_string();
            self.directory.put(&merged_key(position - length, length), text.as_bytes())?;
        }
        Ok(())
    }
}

fn merged_key(start: u64, length: u64) -> String {
    format!("merged/{:010}-{:010}.json", start + 1, start + length)
}

pub(super) fn exists(store: &Store, name: &str) -> Result<bool> {
    Ok(Segments::new(store, name).log.end()? > 0)
}

/// Returns the contents of the file `name`. They follow those of an ordinary object of that name, which exists if the
/// run was copied from a local directory.
pub(super) fn read(store: &Store, name: &str) -> Result<Option<Vec<u8>>> {
    let (mut segments, copied) = (Segments::new(store, name), store.get(name)?);
    let (mut start, end) = (0, segments.log.end()?);
    if end == 0 {
        return Ok(copied);
    }
    let mut text = copied.unwrap_or_default();
    while start < end {
        let length = SPANS.into_iter().find(|length| start + length <= end).unwrap_or(1);
        text.extend(segments.span(start, length)?.bytes());
        start += length;
    }
    let first = text.iter().rposition(|byte| char::from(*byte) == CLEAR).map_or(0, |clear| clear + 1);
    Ok(Some(text.split_off(first)))
}

/// The writer of a file, with a thread that uploads new lines.
#[derive(Debug)]
pub(super) struct Uploader {
    shared: Arc<Shared>,
    /// Dropping this ends the thread.
    _stop: mpsc::Sender<()>,
}

#[derive(Debug)]
struct Shared {
    /// The lines that are not part of a segment yet.
    pending: Mutex<String>,
    /// The log, and the segment that is being uploaded. It is retried unchanged, so that it is stored only once.
    upload: Mutex<(Segments, String)>,
    /// The message of the error with which this writer was deposed.
    deposed: OnceLock<String>,
}

impl Uploader {
    pub(super) fn start(store: &Store, name: &str, check: &dyn Fn() -> Result<()>) -> Result<Uploader> {
        let mut segments = Segments::new(store, name);
        let term = segments.log.try_take_over_with(&unique_node(), |_| check().map(|()| String::new()))?.term;
        let _ = segments.merge(term); // Readers fall back to the segments.
        let upload = Mutex::new((segments, String::new()));
        let shared = Arc::new(Shared { pending: Mutex::default(), upload, deposed: OnceLock::new() });
        let ((stop, stopped), background) = (mpsc::channel(), shared.clone());
        let upload_periodically = move || {
            while stopped.recv_timeout(UPLOAD_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let _ = background.upload(); // The lines remain for the next attempt.
            }
        };
        let thread = std::thread::Builder::new().name("event-upload".into()).spawn(upload_periodically);
        thread.map_err(Error::io("cannot start a thread to upload events"))?;
        Ok(Uploader { shared, _stop: stop })
    }

    pub(super) fn append(&self, line: &str) -> Result<()> {
        self.check()?;
        lock(&self.shared.pending).extend([line, "\n"]);
        Ok(())
    }

    pub(super) fn clear(&self) -> Result<()> {
        lock(&self.shared.pending).push(CLEAR);
        self.flush()
    }

    pub(super) fn flush(&self) -> Result<()> {
        self.shared.upload()
    }

    pub(super) fn check(&self) -> Result<()> {
        self.shared.check()
    }
}

impl Drop for Uploader {
    fn drop(&mut self) {
        let _ = self.flush(); // A caller that needs the result flushes first.
    }
}

impl Shared {
    fn check(&self) -> Result<()> {
        self.deposed.get().map_or(Ok(()), |text| Err(comm::Error::deposed(text).into()))
    }

    fn upload(&self) -> Result<()> {
        let (segments, segment) = &mut *lock(&self.upload);
        self.check()?;
        // First the segment of a failed attempt, then the new lines.
        self.send(segments, segment)?;
        *segment = std::mem::take(&mut *lock(&self.pending));
        self.send(segments, segment)
    }

    fn send(&self, segments: &mut Segments, segment: &mut String) -> Result<()> {
        if segment.is_empty() {
            return Ok(());
        }
        match segments.log.append(segment) {
            Ok(position) => {
                segment.clear();
                let _ = segments.merge(position); // Readers fall back to the segments.
                Ok(())
            }
            Err(error) if error.is_deposed() => {
                self.deposed.get_or_init(|| format!("{}: {error}", segments.directory));
                self.check()
            }
            Err(error) => Err(error),
        }
    }
}
