//! Pulling stale values from the shards and applying the replies.

use super::{ParameterServer, View};
use crate::Result;
use crate::codec::{Entry, Part};
use crate::strategy::server::{FROM_SHARD, FromShard, ToShard};
use crate::table::Params;
use dunlin_comm::{Comm, Message, Time};

impl ParameterServer {
    /// Handles one message from a shard.
    pub(super) fn handle_message(&mut self, mut message: Message, params: &mut Params) -> Result<()> {
        match message.head()? {
            FromShard::Combined { shard, clock, lanes, sums, entries } => {
                let part = Part::received(&mut message, entries, &self.geometry)?;
                self.sums.extend(sums);
                self.combined.push((clock, shard, lanes, part));
            }
            FromShard::Fresh { shard, table, version, committed, early, answer, entries } => {
                let (shard, table) = (usize::from(shard), usize::from(table));
                let known = self.views.get(shard).is_some_and(|tables| table < tables.len());
                if !known || committed.len() != self.lanes || ![0, self.lanes].contains(&early.len()) {
                    return Err(message
                        .bad(format!("invalid values of table {table} from shard {shard}"))
                        .into());
                }
                let part = Part::received(&mut message, entries, &self.geometry)?;
                let view = View { version, committed, early, is_pull_pending: false };
                self.refresh(shard, table, view, answer, &part, params);
            }
            FromShard::Early { shard, version, entries } => {
                let part = Part::received(&mut message, entries, &self.geometry)?;
                let Some(views) = self.views.get(usize::from(shard)) else {
                    return Err(message.bad(format!("updates from unknown shard {shard}")).into());
                };
                // Skip updates that newer values already include.
                let is_new = |entry: &Entry| views[usize::from(entry.table)].version < version;
                params.add_under(&part, is_new, &self.geometry);
            }
        }
        Ok(())
    }

    /// Applies newer values of a table, then reapplies this worker's unconfirmed updates.
    pub(super) fn refresh(
        &mut self,
        shard: usize,
        table: usize,
        new: View,
        answer: bool,
        part: &Part,
        params: &mut Params,
    ) {
        let view = &mut self.views[shard][table];
        let is_pull_pending = view.is_pull_pending & !answer;
        if new.version < view.version {
            view.is_pull_pending = is_pull_pending;
            return; // A newer push overtook this reply.
        }
        *view = View { is_pull_pending, ..new };
        let is_mid_clock = self.budget.is_some(); // With a budget, a lane may be in the middle of a clock.
        match is_mid_clock {
            true => params.set_under(part, &self.geometry),
            false => params.set(part, &self.geometry),
        }
        let in_part =
            |entry: &Entry| part.entries.binary_search_by_key(&entry.key(), |entry| entry.key()).is_ok();
        for update in self.unconfirmed[shard].iter().filter(|update| !view.includes(update)) {
            match is_mid_clock {
                true => params.add_under(&update.part, in_part, &self.geometry),
                false => params.add_part(&update.part, in_part, &self.geometry),
            }
        }
        let (views, tables) = (&self.views[shard], &self.shared_tables);
        self.unconfirmed[shard].retain(|update| tables.iter().any(|table| !views[*table].includes(update)));
    }

    /// Returns the (shard, table) pairs whose values lack `wanted(table)` clocks of some lane.
    pub(super) fn stale_views(&self, wanted: impl Fn(usize) -> u64) -> Vec<(usize, usize)> {
        let mut stale = Vec::new();
        for (shard, tables) in self.views.iter().enumerate() {
            for table in self.shared_tables.iter().copied() {
                if tables[table].committed.iter().any(|committed| *committed < wanted(table)) {
                    stale.push((shard, table));
                }
            }
        }
        stale
    }

    pub(super) fn pull(&mut self, comm: &mut Comm, shard: usize, table: usize, wanted: u64) -> Result<()> {
        let view = &mut self.views[shard][table];
        if view.is_pull_pending {
            return Ok(());
        }
        view.is_pull_pending = true;
        let head = ToShard::Pull { shard: shard as u16, table: table as u16, wanted, version: view.version };
        Ok(comm.call(self.shard_ranks[shard], Message::new(&head, Default::default()))?)
    }

    /// Waits for the next shard message and handles it.
    pub(super) fn wait(&mut self, comm: &mut Comm, params: &mut Params, what: &str) -> Result<()> {
        let start = comm.now();
        let message = comm.recv(FROM_SHARD, None, what);
        self.report.blocked_seconds += comm.now().since(start).as_secs_f64();
        self.handle_message(message?, params)
    }

    /// Handles all pending shard messages.
    pub(super) fn poll_shards(&mut self, comm: &mut Comm, params: &mut Params) -> Result<()> {
        comm.poll()?;
        while let Some(message) = comm.recv_deadline(FROM_SHARD, None, Time(0))? {
            self.handle_message(message, params)?;
        }
        Ok(())
    }

    /// Waits until every table includes `wanted(table)` clocks of every lane.
    pub(super) fn wait_until_fresh(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        pull: bool,
        wanted: impl Fn(usize) -> u64,
    ) -> Result<()> {
        loop {
            let stale = self.stale_views(&wanted);
            let Some((shard, table)) = stale.first().copied() else { return Ok(()) };
            if pull {
                for (shard, table) in stale {
                    self.pull(comm, shard, table, wanted(table))?;
                }
            }
            let committed = self.views[shard][table].committed.iter().enumerate();
            let slowest = committed.min_by_key(|(lane, clock)| (**clock, *lane)).unwrap_or((0, &0));
            let (wanted, name) = (wanted(table), &params.replicas[table].spec.name);
            let what = format!(
                "clock {wanted} of table {name} at shard {shard}; lane {} is furthest behind, last seen at clock {}",
                slowest.0, slowest.1
            );
            self.wait(comm, params, &what)?;
        }
    }
}
