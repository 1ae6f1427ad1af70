//! Which machine leads where any may: the one that holds the run's name in etcd.
//!
//! A machine asks at its start, and then only while it leads or its workers miss whoever does. So nobody takes over a run that has ended.

use crate::coordinator::Coordinator;
use dunlin::Result;
use dunlin::comm::time::unix_time;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// From one question to the next.
const ROUND: Duration = Duration::from_millis(250);

/// This machine as one that may lead. The name is free again once this is gone.
pub(super) struct Election {
    /// Its address and a number: an earlier process at the same address is another.
    own: String,
    /// Where workers read who leads.
    file: PathBuf,
    holder: String,
    holders: Receiver<String>,
    /// Who asks, since etcd may take seconds, and what ends it.
    asking: Option<(JoinHandle<()>, Sender<()>)>,
}

impl Election {
    /// Of a machine that would lead at `address`. Its workers read `file`, and make one beside it that ends in `.missed`.
    pub(super) fn start(coordinator: &Coordinator, address: &str, file: PathBuf) -> Election {
        let own = format!("{address}/{}-{}", std::process::id(), unix_time());
        let ((told, holders), (end, ended)) = (channel(), channel());
        let (chair, name, missed) = (coordinator.chair(), own.clone(), file.with_extension("missed"));
        let ask = move || {
            let mut follows = false;
            loop {
                if (std::fs::remove_file(&missed).is_ok() || !follows)
                    && let Some(holder) = chair(&name)
                {
                    follows = holder != name;
                    let _ = told.send(holder); // it is heard as long as this goes on
                }
                if ended.recv_timeout(ROUND) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        Election { own, file, holder: String::new(), holders, asking: Some((std::thread::spawn(ask), end)) }
    }

    /// If another leads than before: where, and whether that is this machine. The workers are told.
    pub(super) fn change(&mut self) -> Result<Option<(&str, bool)>> {
        let Some(holder) = self.holders.try_iter().last().filter(|holder| *holder != self.holder) else {
            return Ok(None);
        };
        self.holder = holder;
        let address = self.holder.split('/').next().unwrap_or_default();
        dunlin_pipeline::replace(&self.file, address.as_bytes())?;
        Ok(Some((address, self.holder == self.own)))
    }
}

impl Drop for Election {
    fn drop(&mut self) {
        if let Some((thread, end)) = self.asking.take() {
            drop(end);
            let _ = thread.join(); // if it panicked, etcd forgets the name by itself
        }
    }
}
