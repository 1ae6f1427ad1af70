//! The commit log: numbered, immutable records that fence a deposed leader.
//!
//! Record `N` is the file `commits/N.json`, and positions start at 1. A record is written with create-if-absent, and only
//! after its predecessor exists, so the log has no gaps and each position has one winner. A new leader appends a
//! *takeover*, whose position is its *term*. The previous leader then finds its next position occupied and stops.
//!
//! Records are never deleted, because a paused leader could then write at a freed position. A record that cannot be
//! parsed occupies its position but has no effect.

use crate::ProcessLocal;
use crate::store::{Storage, Store};
use dunlin_error::{Error, Result, comm};
use dunlin_os::process::{host_name, nonce};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The directory of the records.
pub(crate) const DIRECTORY: &str = "commits";
/// The current format version of a record.
const FORMAT: u32 = 1;
/// The maximum number of positions that one takeover tries while other nodes keep appending.
const MAX_TAKEOVER_ATTEMPTS: usize = 1000;

/// The last end that this process has seen of each log in a bucket.
static END_HINTS: ProcessLocal<BTreeMap<PathBuf, Arc<AtomicU64>>> = ProcessLocal::new();

/// A record of a [`CommitLog`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Record<T = String> {
    format: u32,
    /// The position in the log.
    pub position: u64,
    /// The position of the writer's takeover. It equals `position` in a takeover.
    pub term: u64,
    /// The writer.
    pub node: String,
    /// The writer's data.
    pub payload: T,
}

/// The field that every format has.
#[derive(Deserialize)]
struct Header {
    format: u32,
}

/// One node's view of a commit log whose records carry a `T`. It uses no clocks or threads.
#[derive(Debug)]
pub struct CommitLog<S, T = String> {
    storage: S,
    /// The highest position that is known to be occupied.
    end: u64,
    /// The end that some view of this log saw last. It is verified before use, because the log may have been deleted.
    end_hint: Arc<AtomicU64>,
    leadership: Option<Leadership>,
    payload: PhantomData<fn(T) -> T>,
}

#[derive(Clone, Debug)]
struct Leadership {
    term: u64,
    node: String,
    /// The position of this leader's latest record.
    position: u64,
}

impl<T: Serialize + DeserializeOwned> CommitLog<Store, T> {
    /// Works like [`CommitLog::new`]. In a bucket, the search for the end starts where this process last saw it, so that
    /// a recovery takes no longer late in a run.
    pub(crate) fn in_store(store: &Store) -> CommitLog<Store, T> {
        let mut log = CommitLog::new(store.clone());
        if store.local_dir().is_none() {
            log.end_hint = END_HINTS.lock().entry(store.location().into()).or_default().clone();
        }
        log
    }
}

impl<S: Storage, T: Serialize + DeserializeOwned> CommitLog<S, T> {
    /// Returns the log under `commits/` in `storage`, without reading it.
    pub fn new(storage: S) -> CommitLog<S, T> {
        CommitLog { storage, end: 0, end_hint: Arc::default(), leadership: None, payload: PhantomData }
    }

    /// Returns the term of this node's latest takeover, which may have been superseded.
    pub fn term(&self) -> Option<u64> {
        self.leadership.as_ref().map(|leadership| leadership.term)
    }

    /// Returns the last occupied position, or 0 if the log is empty. The number of reads is logarithmic in the number
    /// of records that are new to this view, and is one if there are none.
    ///
    /// # Errors
    /// Returns the errors of the storage.
    pub fn end(&mut self) -> Result<u64> {
        let hint = self.end_hint.load(Ordering::Relaxed);
        if hint > self.end {
            self.probe(hint - self.end)?;
        }
        let mut step = 1;
        while self.probe(step)? {
            step = step.saturating_mul(2);
        }
        while step > 1 {
            step /= 2;
            self.probe(step)?;
        }
        self.end_hint.store(self.end, Ordering::Relaxed);
        Ok(self.end)
    }

    /// Advances the known end by `step` if that position is occupied.
    fn probe(&mut self, step: u64) -> Result<bool> {
        let Some(position) = self.end.checked_add(step) else { return Ok(false) };
        let is_occupied = self.storage.get(&key(position))?.is_some();
        if is_occupied {
            self.end = position;
        }
        Ok(is_occupied)
    }

    /// Returns the record at `position`, or `None` if it is absent or damaged.
    ///
    /// # Errors
    /// Returns the errors of the storage, or [`Error::Usage`] if a newer release wrote the record.
    pub fn read(&self, position: u64) -> Result<Option<Record<T>>> {
        self.storage.get(&key(position))?.map_or(Ok(None), |bytes| parse(position, &bytes))
    }

    /// Returns the last intact record.
    ///
    /// # Errors
    /// Returns the errors of [`CommitLog::read`].
    pub fn tail(&mut self) -> Result<Option<Record<T>>> {
        (1..=self.end()?).rev().find_map(|position| self.read(position).transpose()).transpose()
    }

    /// Returns the latest takeover, or `None` if there is none or it is damaged.
    ///
    /// # Errors
    /// Returns the errors of [`CommitLog::read`].
    pub fn latest_takeover(&mut self) -> Result<Option<Record<T>>> {
        match self.tail()? {
            Some(record) if record.term != record.position => self.read(record.term),
            takeover => Ok(takeover),
        }
    }

    /// Returns the position after the end that this view last saw, for [`CommitLog::take_over_at`].
    pub fn next_position(&self) -> u64 {
        self.end + 1
    }

    /// Deposes the current leader, if any, and returns the new term. `node` must be unique to the caller.
    ///
    /// # Errors
    /// Returns the errors of [`CommitLog::take_over_with`].
    pub fn take_over(&mut self, node: &str) -> Result<u64>
    where
        T: Default,
    {
        Ok(self.take_over_with(node, |_| T::default())?.term)
    }

    /// Works like [`CommitLog::take_over`], but derives the takeover's payload from the record that precedes it, and
    /// returns the takeover.
    ///
    /// # Errors
    /// Returns the errors of [`CommitLog::read`], or a [deposed](Error::is_deposed) error if others keep winning the race.
    pub fn take_over_with(
        &mut self,
        node: &str,
        mut payload: impl FnMut(Option<Record<T>>) -> T,
    ) -> Result<Record<T>> {
        self.try_take_over_with(node, |tail| Ok(payload(tail)))
    }

    /// Works like [`CommitLog::take_over_with`], but gives up if `payload` fails. The takeover then deposes only a leader
    /// that had taken over before the last call of `payload`.
    pub(crate) fn try_take_over_with(
        &mut self,
        node: &str,
        mut payload: impl FnMut(Option<Record<T>>) -> Result<T>,
    ) -> Result<Record<T>> {
        for _ in 0..MAX_TAKEOVER_ATTEMPTS {
            let (payload, position) = (payload(self.tail()?)?, self.next_position());
            if self.take_over_at(position, node, &payload)? {
                return Ok(Record { format: FORMAT, position, term: position, node: node.into(), payload });
            }
        }
        Err(comm::Error::deposed("cannot take over the run, because another leader keeps writing to it")
            .into())
    }

    /// Takes over with the term `position`, unless another record is there. Returns whether it succeeded. After an
    /// error, the same call can be repeated.
    ///
    /// # Errors
    /// Returns the errors of the storage, or [`Error::Usage`] if `position` would leave a gap.
    pub fn take_over_at(&mut self, position: u64, node: &str, payload: &T) -> Result<bool> {
        if position == 0 || position > self.next_position() && position > self.end()? + 1 {
            return Err(Error::Usage(format!(
                "the commit log ends at {}, so {position} is not next",
                self.end
            )));
        }
        let leadership = Leadership { term: position, node: node.into(), position };
        let has_won = self.write(&leadership, payload)?.is_none();
        if has_won {
            self.leadership = Some(leadership);
        }
        Ok(has_won)
    }

    /// Appends a record as the leader, and returns its position.
    ///
    /// After an error of the storage, the record may or may not exist. Appending the same payload again then writes it
    /// at most once.
    ///
    /// # Errors
    /// Returns a [deposed](Error::is_deposed) error if another node has taken over, or the errors of the storage.
    pub fn append(&mut self, payload: &T) -> Result<u64> {
        loop {
            let mut leadership = self.leadership()?.clone();
            leadership.position += 1;
            let (position, occupant) = (leadership.position, self.write(&leadership, payload)?);
            // An occupant of this term is an earlier append that reported an error but was stored.
            occupant.iter().try_for_each(|occupant| self.require_own(position, occupant))?;
            self.leadership = Some(leadership);
            if occupant.is_none() {
                return Ok(position);
            }
        }
    }

    /// Checks that this node is still the leader, without writing.
    ///
    /// # Errors
    /// Returns the errors of [`CommitLog::append`], or [`Error::Damaged`] if the log has been deleted.
    pub fn check(&self) -> Result<()> {
        let Leadership { term, node, position } = self.leadership()?;
        if self.read(*term)?.is_none_or(|takeover| takeover.node != *node) {
            return Err(Error::Damaged(format!("{}: it was deleted or moved during the run", key(*term))));
        }
        let mut next = position + 1;
        while let Some(occupant) = self.storage.get(&key(next))? {
            self.require_own(next, &occupant)?;
            next += 1;
        }
        Ok(())
    }

    fn leadership(&self) -> Result<&Leadership> {
        self.leadership.as_ref().ok_or_else(|| comm::Error::deposed("this process is not the leader").into())
    }

    /// Writes a record at the position of `writer`. Returns the occupant if a different record is there.
    fn write(&mut self, writer: &Leadership, payload: &T) -> Result<Option<Vec<u8>>> {
        let Leadership { term, node, position } = writer.clone();
        let mut bytes = serde_json::to_vec(&Record { format: FORMAT, position, term, node, payload })
            .map_err(|error| Error::Damaged(format!("cannot encode {}: {error}", key(position))))?;
        bytes.push(b'\n');
        let occupant = match self.storage.create(&key(position), &bytes)? {
            true => None,
            // If a response is lost, the retry finds the record of the first attempt.
            false => {
                Some(self.storage.get(&key(position))?.unwrap_or_default()).filter(|found| *found != bytes)
            }
        };
        self.end = self.end.max(position);
        self.end_hint.fetch_max(position, Ordering::Relaxed);
        Ok(occupant)
    }

    fn require_own(&self, position: u64, occupant: &[u8]) -> Result<()> {
        let Leadership { term, node, .. } = self.leadership()?;
        let successor = match parse::<T>(position, occupant)? {
            Some(record) if record.term == *term && record.node == *node => return Ok(()),
            Some(record) => format!(" ({})", record.node.escape_debug()),
            None => String::new(),
        };
        let text =
            format!("another leader{successor} has taken over the run, so this one stops writing to it");
        Err(comm::Error::deposed(text).into())
    }
}

/// Returns the node name for one takeover by this process.
pub(crate) fn unique_node() -> String {
    format!("process {} on {}, {:016x}", std::process::id(), host_name(), nonce())
}

/// Returns whether `name` is the file name of a record.
pub(crate) fn is_record(name: &str) -> bool {
    name.strip_suffix(".json").is_some_and(|number| number.len() == 10 && number.parse::<u64>().is_ok())
}

fn key(position: u64) -> String {
    format!("{DIRECTORY}/{position:010}.json")
}

fn parse<T: DeserializeOwned>(position: u64, bytes: &[u8]) -> Result<Option<Record<T>>> {
    match serde_json::from_slice(bytes) {
        Ok(Header { format }) if format > FORMAT => Err(Error::Usage(format!(
            "{} has format {format}, but dunlin {} reads only formats up to {FORMAT}; use a newer version",
            key(position),
            env!("CARGO_PKG_VERSION")
        ))),
        _ => Ok(serde_json::from_slice::<Record<T>>(bytes)
            .ok()
            .filter(|record| record.position == position && (1..=position).contains(&record.term))),
    }
}
