//! The process that leads: the lead, and the worker that keeps the whole network, under one name.

use crate::lead::Lead;
use crate::network::Network;
use crate::word::{Letter, Word};
use crate::worker::Worker;
use dunlin_comm::{Buffer, Result};
use std::sync::Arc;

pub(crate) struct Home {
    name: String,
    pub(crate) lead: Lead,
    pub(crate) keeper: Worker,
    /// To others.
    pub(crate) letters: Vec<Letter>,
    /// From one of the two to the other, once others have theirs: the keeper takes longer than any of them.
    own: Vec<Letter>,
}

impl Home {
    /// The keeper calls on the lead.
    ///
    /// # Errors
    /// As [`Home::hear`].
    pub(crate) fn new(
        name: String,
        lead: Lead,
        mut keeper: Worker,
        network: &mut dyn Network,
        now: f64,
    ) -> Result<Home> {
        keeper.call();
        let mut home = Home { name, lead, keeper, letters: Vec::new(), own: Vec::new() };
        home.pass_on(network, now)?;
        Ok(home)
    }

    /// Takes in what `from` says at `now`.
    ///
    /// # Errors
    /// Those of the lead and of the network.
    pub(crate) fn hear(
        &mut self,
        network: &mut dyn Network,
        (from, word, mut body): (&str, Word, Arc<Buffer>),
        now: f64,
    ) -> Result<()> {
        if let Word::Here { machine, fingerprint_bytes, .. } = &word {
            let (fingerprint, settled) = body.bytes().split_at(body.len().min(*fingerprint_bytes));
            if let Some(reason) = network.compare_fingerprint(fingerprint)? {
                self.lead.reject(from, &machine.host, &reason);
                return self.pass_on(network, now);
            }
            body = Arc::new(Buffer::from(settled));
        }
        match word.is_for_lead() {
            true => self.lead.hear(from, word, body, now)?,
            false => self.keeper.hear(network, from, word, body)?,
        }
        self.pass_on(network, now)
    }

    /// One is gone.
    ///
    /// # Errors
    /// As [`Home::hear`].
    pub(crate) fn lose(&mut self, network: &mut dyn Network, who: &str, why: &str, now: f64) -> Result<()> {
        self.lead.lose(who, why, now)?;
        self.pass_on(network, now)
    }

    /// Does the next piece of work, if it is alone; looks at the time.
    ///
    /// # Errors
    /// As [`Home::hear`].
    pub(crate) fn work(&mut self, network: &mut dyn Network, now: f64) -> Result<bool> {
        self.lead.look(now)?;
        let has_worked = self.keeper.work(network)?;
        self.pass_on(network, now)?;
        Ok(has_worked)
    }

    /// True once nothing more is to be done, and the keeper has learned all.
    pub(crate) fn is_over(&self) -> bool {
        self.lead.is_over() && self.own.is_empty()
    }

    /// Hands over what the two say to each other.
    fn pass_on(&mut self, network: &mut dyn Network, now: f64) -> Result<()> {
        loop {
            let mut letters = std::mem::take(&mut self.own);
            letters.append(&mut self.lead.letters);
            letters.append(&mut self.keeper.letters);
            let (own, others): (Vec<Letter>, Vec<Letter>) =
                letters.into_iter().partition(|one| one.to == self.name);
            self.letters.extend(others);
            if own.is_empty() || !self.letters.is_empty() {
                self.own = own;
                return Ok(());
            }
            for Letter { word, body, .. } in own {
                match word.is_for_lead() {
                    true => self.lead.hear(&self.name, word, body, now)?,
                    false => self.keeper.hear(network, &self.name, word, body)?,
                }
            }
        }
    }
}
