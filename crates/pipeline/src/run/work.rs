//! A process that works for whoever leads.

use super::{PATIENCE, Watch, Wish, post};
use crate::ledger::Event;
use crate::network::Network;
use crate::word::{Letter, Machine, Word};
use crate::worker::{End, Worker};
use dunlin_comm::time::{Clock, sleep};
use dunlin_comm::{Error, Hosts, Lost, Mail, News, Result};
use std::sync::Arc;
use std::time::Duration;

/// How long a worker that is to go waits for somebody who leads.
const LAST_WAIT: Duration = Duration::from_secs(3);
/// How long a worker waits before it calls again on a lead that is gone.
const AGAIN: Duration = Duration::from_millis(200);
/// After how long without a lead it says so.
const QUIET: Duration = Duration::from_secs(20);

/// Works in the run that others lead at `hosts` on the same `data` ([`crate::Course::data`]), until it is over or this process may leave. Gives the exit
/// status of the process: other than 0 if something went wrong elsewhere, where it was told.
///
/// # Blocking
/// Until then. A lead that is gone is waited for as long as `hosts` has patience; their chair, if any, says where the next one is.
///
/// # Errors
/// What goes wrong here.
pub fn work(
    hosts: &Hosts,
    (machine, data): (Machine, u64),
    network: &mut dyn Network,
    watch: &mut dyn Watch,
) -> Result<u8> {
    let mail = hosts.mail(false)?;
    let names = (mail.name().into(), hosts.addresses[0].clone());
    let mut worker = Worker::new(names, machine, 0..0, (0, Arc::default()));
    worker.fingerprint = network.fingerprint()?;
    let mut hand =
        Hand { mail, worker, data, has_told: false, lead: Lead::Missed(Clock::start(), String::new()) };
    hand.worker.call();
    while hand.worker.end.is_none() && hand.goes_on(hosts, watch)? {
        hand.turn(network)?;
    }
    post(Some(&hand.mail), &mut hand.worker.letters);
    match hand.worker.end {
        Some(End::Rejected(reason)) => {
            Err(Error::Failed { status: 2, text: format!("the leader rejected this worker: {reason}") })
        }
        Some(End::Failed(status)) => Ok(status),
        Some(End::Over | End::Left) | None => Ok(0),
    }
}

/// A worker with its mail.
struct Hand {
    mail: Mail,
    worker: Worker,
    data: u64,
    lead: Lead,
    /// It has said that it misses the lead.
    has_told: bool,
}

enum Lead {
    /// Its name.
    Known(String),
    /// For how long, and what was heard last.
    Missed(Clock, String),
}

impl Hand {
    /// Looks for a lead if there is none, and at what is asked of this process; false if it is to end.
    fn goes_on(&mut self, hosts: &Hosts, watch: &mut dyn Watch) -> Result<bool> {
        let Hand { mail, worker, .. } = self;
        if let Lead::Missed(clock, last) = &self.lead {
            let alone = Duration::from_secs_f64(clock.now().seconds());
            if alone > LAST_WAIT && worker.is_leaving() {
                return Ok(false); // there is nobody to hand over to
            }
            let own = mail.name().split('/').next().unwrap_or_default();
            if alone > QUIET && !std::mem::replace(&mut self.has_told, true) {
                let text = format!(
                    "waiting up to {} s for whoever leads at {}{last}",
                    hosts.patience.as_secs(),
                    worker.lead
                );
                watch.tell(&Event::Remark { text });
            }
            if alone > hosts.patience {
                let (centre, seconds) = (&worker.lead, hosts.patience.as_secs());
                let text = format!(
                    "nobody who leads the run at {centre} has taken this process in for {seconds} s; it listens at {own}{last}"
                );
                return Err(Error::Failed { status: Lost::GONE, text });
            }
            if let Some(next) =
                hosts.chair.as_ref().and_then(|chair| chair(own)).filter(|next| *next != worker.lead)
            {
                mail.forget(&std::mem::replace(&mut worker.lead, next));
                worker.letters.clear();
                worker.call();
            }
        }
        match watch.wish()? {
            Some(Wish::Stop) => return Ok(false),
            // Nobody has anything from it.
            Some(Wish::Leave(_)) if !worker.has_role() && matches!(self.lead, Lead::Missed(..)) => {
                return Ok(false);
            }
            Some(Wish::Leave(within)) => worker.leaves(within),
            Some(Wish::Stay) => worker.stays(),
            None => {}
        }
        Ok(true)
    }

    /// One letter or, if there is none, one piece of work: a letter may make work needless, or be waited for by others.
    fn turn(&mut self, network: &mut dyn Network) -> Result<()> {
        post(Some(&self.mail), &mut self.worker.letters);
        let news = self.mail.next(Duration::ZERO);
        if news.is_none() && self.worker.work(network).inspect_err(|error| self.fail(error))? {
            return Ok(());
        }
        match news.or_else(|| self.mail.next(PATIENCE)) {
            None => {}
            Some(News::Message { from, message, .. }) => {
                let word = message.head::<Word>()?;
                if let Word::Welcome { course, .. } = &word {
                    (self.lead, self.has_told) = (Lead::Known(from.clone()), false);
                    if course.data != self.data {
                        let text = "the data set is another one here than where the run is led; is it split or shuffled without a seed?";
                        return Err(Error::Failed { status: 2, text: text.into() });
                    }
                }
                self.worker.hear(network, &from, word, message.body).inspect_err(|error| self.fail(error))?;
            }
            Some(News::Gone { who, why }) => self.miss(who, &why),
        }
        Ok(())
    }

    fn miss(&mut self, who: String, why: &str) {
        let last = format!("; last heard: {why}");
        match &mut self.lead {
            Lead::Known(name) if who == *name || who == self.worker.lead => {
                self.lead = Lead::Missed(Clock::start(), last)
            }
            Lead::Missed(_, heard) if who == self.worker.lead => *heard = last,
            _ => return self.worker.misses(who), // whoever leads says what comes of it
        }
        sleep(AGAIN);
        // What has come meanwhile is of a layout that is no more, or says the same of the other direction.
        while self.mail.next(Duration::ZERO).is_some() {}
        self.mail.forget(&self.worker.lead);
        self.worker.call();
    }

    /// Has the whole run end.
    fn fail(&self, error: &Error) {
        let word = Word::Failed { text: error.to_string(), status: error.status() };
        post(
            Some(&self.mail),
            &mut vec![Letter { to: self.worker.lead.clone(), word, body: Arc::default() }],
        );
    }
}
