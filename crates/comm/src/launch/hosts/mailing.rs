//! The mail of a process that may come and go.

use super::{Hosts, meeting};
use crate::launch::door::{ANY, Identity, Patience};
use crate::time::unix_time;
use crate::{Mail, Result};
use twox_hash::XxHash3_64;

impl Hosts {
    /// The mail of this process, for any number of them that [meet](Hosts::meet). The one that `leads` listens at the address that all know,
    /// the others at a free port of their hosts.
    ///
    /// # Errors
    /// [`Error::Launch`](crate::Error::Launch) if the address cannot be listened at, as by a second one that leads, or if it is beyond this host and there is no token.
    pub fn mail(&self, leads: bool) -> Result<Mail> {
        let resolved = self.resolve(Patience::start(self.patience), || Ok(()))?;
        self.check_reach(&resolved)?;
        let is_beyond = self.is_beyond(&resolved);
        let own = Some(if leads { 0 } else { ANY });
        let (_, door, address) = meeting::open((resolved[0], &self.addresses[0]), own, None, is_beyond)?;
        // The port of one that is gone may be another's soon.
        let born = format!("{address} {} {}", std::process::id(), unix_time());
        let number = XxHash3_64::oneshot(born.as_bytes());
        let name = format!("{address}/{:08x}", number as u32);
        let identity = Identity {
            rank: number as usize,
            size: self.size(),
            token: self.token.clone(),
            address: name.clone(),
            job: name,
            label: String::new(),
            is_sealed: is_beyond && !self.insecure,
            is_open: true,
        };
        Mail::start(identity, door, self.lost_after)
    }
}
