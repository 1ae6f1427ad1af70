//! A parameter-server shard: an I/O-free state machine that owns some chunks of every table.
//!
//! In lockstep mode (`bsp`) a shard holds no values. It buffers a clock's updates until every lane has
//! committed it, sums them along the lane tree and sends the sum to all workers, which add it to their own
//! copies. This gives the same result as sending values, and counts can be sent as narrow integers. A few
//! workers that share memory instead receive the raw updates and sum them in parallel, so that none waits for
//! the shard.
//!
//! In arrival mode (`ssp`, `essp`, `asp`) a shard applies each update to its values immediately and tracks
//! which clocks each lane has committed. Its pull replies and pushes contain the chunks that changed since
//! the receiver's version.
//!
//! Updates are deduplicated by (lane, clock), and early updates also by sequence number, so a duplicate has
//! no effect.

pub use crate::util::channel::FROM_SHARD;

use crate::codec::{Entry, Part, sum_subtrees};
use crate::table::Geometry;
use crate::table::Params;
use crate::{Result, Sums};
use dunlin_comm::collective::Node;
use dunlin_comm::{Channel, Message, Outbox, Service};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A message from a worker to a shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ToShard {
    /// The summed updates of `lanes` in `clock`. Commits that clock for those lanes.
    Push {
        /// The shard that owns the chunks.
        shard: u16,
        /// A subtree of lanes.
        lanes: Node,
        /// The completed clock, counted from 0.
        clock: u64,
        /// In lockstep, the model's sums by lane. Only one of a worker's messages carries them.
        sums: Vec<(Node, Sums)>,
        /// The updates.
        entries: Vec<Entry>,
    },
    /// Updates that `lane` sends before `clock` ends, under a bandwidth budget (`strategy/ps/bandwidth.rs`).
    Early {
        /// The shard that owns the chunks.
        shard: u16,
        /// The lane.
        lane: u32,
        /// The lane's current clock.
        clock: u64,
        /// Sequence number among this clock's early messages to this shard.
        number: u32,
        /// The updates.
        entries: Vec<Entry>,
    },
    /// A request for the chunks of `table` that changed after `version`, answered once every lane has
    /// committed `wanted` clocks.
    Pull {
        /// The receiving shard.
        shard: u16,
        /// Index of the table.
        table: u16,
        /// Number of clocks that the reply must include.
        wanted: u64,
        /// The version that the worker has.
        version: u64,
    },
}

/// A message from a shard to a worker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum FromShard {
    /// The sum of the updates of `lanes` in `clock`, which all lanes have committed.
    Combined {
        /// The sending shard.
        shard: u16,
        /// The clock that has ended.
        clock: u64,
        /// All lanes, or a subtree if workers share memory.
        lanes: Node,
        /// The model's sums by lane. Only the first message of a clock carries them.
        sums: Vec<(Node, Sums)>,
        /// The sum of the updates.
        entries: Vec<Entry>,
    },
    /// Values of `table`.
    Fresh {
        /// The sending shard.
        shard: u16,
        /// Index of the table.
        table: u16,
        /// The version to pass with the next pull.
        version: u64,
        /// Per lane, the number of clocks included in these values.
        committed: Vec<u64>,
        /// Per lane, the number of included early messages of its next clock; empty if no lane sends any.
        early: Vec<u32>,
        /// True for a reply to a pull, false for a push.
        answer: bool,
        /// The chunks that changed.
        entries: Vec<Entry>,
    },
    /// Updates that another worker has sent early.
    Early {
        /// The sending shard.
        shard: u16,
        /// The shard's version after applying these updates.
        version: u64,
        /// The updates.
        entries: Vec<Entry>,
    },
}

/// The way in which a shard applies updates.
#[derive(Debug)]
pub enum Mode {
    /// Buffer a clock's updates until all lanes have committed it.
    LockStep {
        /// Forward the updates unsummed, so that the workers sum them.
        relay: bool,
    },
    /// Apply updates immediately.
    Arrival {
        /// Push to all workers whenever the slowest lane advances.
        eager: bool,
    },
}

/// A pull that is waiting for lanes to commit.
#[derive(Debug)]
struct PendingPull {
    worker: usize,
    table: u16,
    wanted: u64,
    version: u64,
}

/// The state of one shard.
#[derive(Debug)]
pub struct Shard {
    number: usize,
    workers: usize,
    geometry: Vec<Geometry>,
    mode: Mode,
    committed: Vec<u64>,
    /// Per lane, the number of early messages in its first uncommitted clock; empty if none ever arrived.
    early: Vec<u32>,
    pending: BTreeMap<u64, Vec<(Node, Part)>>,
    /// In lockstep: the model's sums for the current clock.
    sums: Vec<(Node, Sums)>,
    values: Option<Params>,
    /// Version of the last change, by table and chunk.
    chunk_versions: Vec<Vec<u64>>,
    version: u64,
    /// Version of the last push, by worker and table.
    pushed_versions: Vec<Vec<u64>>,
    pending_pulls: Vec<PendingPull>,
}

impl Shard {
    /// Creates shard `number` for `workers` workers and `lanes` lanes. `values` holds the initial tables,
    /// which a lockstep shard does not need.
    pub fn new(
        number: usize,
        workers: usize,
        lanes: usize,
        geometry: Vec<Geometry>,
        mode: Mode,
        values: Option<Params>,
    ) -> Shard {
        let chunk_versions = geometry.iter().map(|table| vec![0; table.chunks]).collect();
        let pushed_versions = vec![vec![0; geometry.len()]; workers];
        let (committed, pending, pending_pulls) = (vec![0; lanes], BTreeMap::new(), Vec::new());
        Shard {
            number,
            workers,
            geometry,
            mode,
            committed,
            early: Vec::new(),
            pending,
            sums: Vec::new(),
            values,
            chunk_versions,
            version: 0,
            pushed_versions,
            pending_pulls,
        }
    }

    /// Marks `clock` clocks as committed by all lanes, for a run that resumes from a checkpoint.
    pub fn start_at(&mut self, clock: u64) {
        self.committed.fill(clock);
    }

    fn slowest_clock(&self) -> u64 {
        self.committed.iter().copied().min().unwrap_or(0)
    }

    fn push(
        &mut self,
        message: &mut Message,
        (lanes, clock): (Node, u64),
        sums: Vec<(Node, Sums)>,
        entries: Vec<Entry>,
        out: &mut Outbox,
    ) -> Result<()> {
        let range = lanes.start as usize..lanes.end as usize;
        let Some(committed) = self.committed.get(range.clone()).filter(|lanes| !lanes.is_empty()) else {
            return Err(message.bad(format!("lanes {range:?} of {}", self.committed.len())).into());
        };
        if committed.iter().all(|committed| *committed > clock) {
            return Ok(()); // A duplicate.
        }
        if committed.iter().any(|committed| *committed != clock) {
            let description =
                format!("clock {clock} of lanes {range:?}, which have committed {committed:?} clocks");
            return Err(message.bad(description).into());
        }
        let previous_slowest = self.slowest_clock();
        let part = Part::received(message, entries, &self.geometry)?;
        self.early.get_mut(range.clone()).into_iter().for_each(|early| early.fill(0));
        self.committed[range].fill(clock + 1);
        match self.mode {
            Mode::LockStep { relay } => {
                self.pending.entry(clock).or_default().push((lanes, part));
                self.sums.extend(sums);
                if self.slowest_clock() > previous_slowest {
                    self.combine(clock, relay, out);
                }
            }
            Mode::Arrival { eager } => {
                self.apply(&part);
                if self.slowest_clock() > previous_slowest {
                    self.answer_pending_pulls(out);
                    if eager {
                        self.push_all(out);
                    }
                }
            }
        }
        Ok(())
    }

    /// Applies early updates and forwards them to the other workers. They commit no clock.
    fn handle_early(
        &mut self,
        message: &mut Message,
        (lane, clock, sequence): (usize, u64, u32),
        entries: Vec<Entry>,
        out: &mut Outbox,
    ) -> Result<()> {
        let reject = |description: &str| {
            let description =
                format!("early update {sequence} of lane {lane} in clock {clock}: {description}");
            Err(message.bad(description).into())
        };
        let Some(committed) = self.committed.get(lane) else { return reject("no such lane") };
        if self.values.is_none() {
            return reject("early updates are not allowed in lockstep");
        }
        self.early.resize(self.committed.len(), 0);
        let next = (*committed, self.early[lane]);
        if (clock, sequence) < next {
            return Ok(()); // A duplicate.
        }
        if (clock, sequence) != next {
            return reject(&format!(
                "earlier messages are missing; expected update {} in clock {}",
                next.1, next.0
            ));
        }
        let (from, body) = (message.from, message.body.clone());
        let part = Part::received(message, entries.clone(), &self.geometry)?;
        self.early[lane] += 1;
        self.apply(&part);
        let header = FromShard::Early { shard: self.number as u16, version: self.version, entries };
        let forwarded = Message::shared(&header, body);
        let others = (0..self.workers).filter(|worker| *worker != from);
        out.extend(others.map(|worker| (worker, FROM_SHARD, forwarded.clone())));
        Ok(())
    }

    /// Sends the updates of `clock` to all workers, once every lane has committed it in lockstep.
    fn combine(&mut self, clock: u64, relay: bool, out: &mut Outbox) {
        let mut parts = self.pending.remove(&clock).unwrap_or_default();
        parts.sort_by_key(|(node, _)| node.start);
        if !relay {
            parts = sum_subtrees(parts, self.committed.len(), &self.geometry, &mut Vec::new());
        }
        for (lanes, Part { entries, body }) in parts {
            let sums = std::mem::take(&mut self.sums);
            let header = FromShard::Combined { shard: self.number as u16, clock, lanes, sums, entries };
            let message = Message::shared(&header, body);
            out.extend((0..self.workers).map(|worker| (worker, FROM_SHARD, message.clone())));
        }
    }

    fn apply(&mut self, part: &Part) {
        self.version += 1;
        if let Some(values) = &mut self.values {
            values.add_part(part, |_| true, &self.geometry);
        }
        for entry in &part.entries {
            self.chunk_versions[usize::from(entry.table)][entry.chunk as usize] = self.version;
        }
    }

    fn answer_pending_pulls(&mut self, out: &mut Outbox) {
        let slowest = self.slowest_clock();
        let (ready, pending_pulls) =
            std::mem::take(&mut self.pending_pulls).into_iter().partition(|pull| pull.wanted <= slowest);
        self.pending_pulls = pending_pulls;
        ready.into_iter().for_each(|pull: PendingPull| {
            out.push(self.changed_chunks(pull.worker, pull.table, pull.version, true))
        });
    }

    fn push_all(&mut self, out: &mut Outbox) {
        for worker in 0..self.workers {
            for table in 0..self.geometry.len() {
                let version = std::mem::replace(&mut self.pushed_versions[worker][table], self.version);
                out.push(self.changed_chunks(worker, table as u16, version, false));
            }
        }
    }

    /// Returns a message for `worker` with the chunks of `table` that changed after `version`.
    fn changed_chunks(
        &self,
        worker: usize,
        table: u16,
        version: u64,
        is_reply: bool,
    ) -> (usize, Channel, Message) {
        let table_index = usize::from(table);
        let newer = self.chunk_versions[table_index]
            .iter()
            .enumerate()
            .filter(|(_, chunk_version)| **chunk_version > version);
        let chunks = newer.map(|(chunk, _)| (table_index, chunk));
        let part = self.values.as_ref().map(|values| values.read(chunks, &self.geometry));
        let Part { entries, body } = part.unwrap_or_default();
        let (shard, version) = (self.number as u16, self.version);
        let (committed, early) = (self.committed.clone(), self.early.clone());
        let header = FromShard::Fresh { shard, table, version, committed, early, answer: is_reply, entries };
        (worker, FROM_SHARD, Message::shared(&header, body))
    }

    /// Handles one message from a worker and appends any resulting messages to `out`.
    ///
    /// # Errors
    /// Returns an error naming the sender if the message is invalid.
    pub fn handle(&mut self, request: ToShard, message: &mut Message, out: &mut Outbox) -> Result<()> {
        match request {
            ToShard::Push { lanes, clock, sums, entries, .. } => {
                self.push(message, (lanes, clock), sums, entries, out)
            }
            ToShard::Early { lane, clock, number: sequence, entries, .. } => {
                self.handle_early(message, (lane as usize, clock, sequence), entries, out)
            }
            ToShard::Pull { table, wanted: min_clock, version, .. } => {
                if usize::from(table) >= self.geometry.len() || message.from >= self.workers {
                    return Err(message.bad(format!("an invalid pull of table {table}")).into());
                }
                if min_clock <= self.slowest_clock() {
                    out.push(self.changed_chunks(message.from, table, version, true));
                } else {
                    self.pending_pulls.push(PendingPull {
                        worker: message.from,
                        table,
                        wanted: min_clock,
                        version,
                    });
                }
                Ok(())
            }
        }
    }
}

/// The shards of one rank.
#[derive(Debug)]
pub struct Shards(pub Vec<Shard>);

impl Shards {
    fn handle_message(&mut self, message: &mut Message, out: &mut Outbox) -> Result<()> {
        let request: ToShard = message.head()?;
        let (ToShard::Push { shard: number, .. }
        | ToShard::Early { shard: number, .. }
        | ToShard::Pull { shard: number, .. }) = request;
        match self.0.iter_mut().find(|shard| shard.number == usize::from(number)) {
            Some(shard) => shard.handle(request, message, out),
            None => {
                Err(message.bad(format!("a message for shard {number}, which is not on this rank")).into())
            }
        }
    }
}

impl Service for Shards {
    fn handle(&mut self, mut message: Message, out: &mut Outbox) -> dunlin_comm::Result<()> {
        self.handle_message(&mut message, out).map_err(Into::into)
    }
}
