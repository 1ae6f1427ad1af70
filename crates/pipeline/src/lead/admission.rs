//! Who is let in, and what those that are there know of the run.

use super::{KEEPER, Lead, Member, Phase};
use crate::ledger::Event;
use crate::word::{Letter, Machine, Standing, Word};
use dunlin_comm::{Buffer, Result};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Lead {
    /// Lets one in that says it is there.
    pub(super) fn admit(
        &mut self,
        from: &str,
        machine: Machine,
        standing: Standing,
        settled: Arc<Buffer>,
        now: f64,
    ) -> Result<()> {
        self.lose(from, "it has come again", now)?;
        if ![0, self.run].contains(&standing.run) && !self.members.is_empty() {
            // What it has learned is of another run, and so may be its program.
            self.letters.push(Letter { to: from.into(), word: Word::Leave, body: Arc::default() });
            return Ok(());
        }
        let id = if self.members.is_empty() { KEEPER } else { self.last_worker + 1 };
        if id != KEEPER {
            self.last_worker = id;
            let Machine { host, zone, stays } = machine.clone();
            self.sounding.meet(id, from);
            self.events.push(Event::Came { worker: id, host, zone, stays });
        }
        self.latest = self.latest.max(standing.view);
        self.known = self.known.max(standing.steps);
        let is_current = standing.steps == self.steps && !matches!(self.phase, Phase::Gathering { .. });
        let layers = if is_current { standing.layers.iter().copied().collect() } else { BTreeSet::new() };
        let name = from.to_string();
        let member =
            Member { name, machine, standing, settled, layers, role: None, is_leaving: false, may_go: false };
        self.members.insert(id, member);
        self.send(id, Word::Welcome { course: self.course.clone(), run: self.run }, &Arc::default());
        if matches!(self.phase, Phase::Training { .. }) {
            self.choice(now); // so that it is known what to do with it by the end of this step
        }
        self.look(now)
    }

    /// Makes the worker `name` on `host` exit with an error, and logs the reason.
    pub(crate) fn reject(&mut self, name: &str, host: &str, reason: &str) {
        self.events.push(Event::Remark { text: format!("rejected a worker on {host}: {reason}") });
        let word = Word::Rejected { reason: reason.into() };
        self.letters.push(Letter { to: name.into(), word, body: Arc::default() });
    }

    /// Finds out how many steps count: the most that all layers are there of. A lead that was lost may have known more than the keeper of this
    /// one does; its workers know.
    pub(super) fn agree(&mut self) {
        let all: BTreeSet<u32> = (0..self.course.layers).collect();
        let mut counts: Vec<u64> = self.members.values().map(|member| member.standing.steps).collect();
        counts.sort_unstable();
        for steps in counts.into_iter().rev() {
            let current = self.members.values().filter(|member| member.standing.steps == steps);
            let discarded = current.map(|member| member.standing.discarded).max().unwrap_or(0);
            let has = |member: &Member| {
                let Standing { steps: own, has_next, view, .. } = member.standing;
                own == steps || (own + 1 == steps && has_next && view >= discarded)
            };
            let layers =
                |member: &Member| -> BTreeSet<u32> { member.standing.layers.iter().copied().collect() };
            let there: BTreeSet<u32> =
                self.members.values().filter(|one| has(one)).flat_map(&layers).collect();
            if there == all {
                let knows = |member: &&Member| member.standing.steps == steps;
                self.settled =
                    self.members.values().find(knows).map_or_else(Arc::default, |one| one.settled.clone());
                self.steps = steps;
                for member in self.members.values_mut() {
                    member.layers = if has(member) { layers(member) } else { BTreeSet::new() };
                }
                return;
            }
        }
    }
}
