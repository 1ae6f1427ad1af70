//! A bucket in memory, with outages and lost responses for each host.

use super::HOSTS;
use super::process::Model;
use dunlin::{Error, Result};
use dunlin_store::{Record, Storage};
use std::collections::HashMap;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex};

const ELECTION: &str = "election";
const RUN: &str = "run";

#[derive(Default)]
struct State {
    tick: u64,
    objects: HashMap<(&'static str, String), Vec<u8>>,
    /// Whether create-if-absent works in the run's directory.
    is_fenced: bool,
    /// The records of the run that were stored since the last call of [`Bucket::take_commits`].
    commits: Vec<Record<Model>>,
    disconnected_until: [u64; HOSTS],
    loses_next_response: [bool; HOSTS],
}

pub(super) struct Bucket(Arc<Mutex<State>>);

impl Bucket {
    pub(super) fn new(is_fenced: bool) -> Bucket {
        Bucket(Arc::new(Mutex::new(State { is_fenced, ..State::default() })))
    }

    pub(super) fn set_tick(&self, tick: u64) {
        self.0.lock().unwrap().tick = tick;
    }

    pub(super) fn disconnect(&self, host: usize, until: u64) {
        self.0.lock().unwrap().disconnected_until[host] = until;
    }

    /// Makes the next conditional write of `host` take effect but report an error.
    pub(super) fn lose_next_response(&self, host: usize) {
        self.0.lock().unwrap().loses_next_response[host] = true;
    }

    /// Returns the new records of the run in the order in which they took effect, whatever their writers were told.
    pub(super) fn take_commits(&self) -> Vec<Record<Model>> {
        std::mem::take(&mut self.0.lock().unwrap().commits)
    }

    pub(super) fn election(&self, host: usize) -> Client {
        Client { state: self.0.clone(), host, directory: ELECTION }
    }

    pub(super) fn run(&self, host: usize) -> Client {
        Client { state: self.0.clone(), host, directory: RUN }
    }
}

/// One host's access to a directory of the bucket.
#[derive(Clone)]
pub(super) struct Client {
    state: Arc<Mutex<State>>,
    host: usize,
    directory: &'static str,
}

fn timeout() -> Error {
    Error::io("the bucket")(ErrorKind::TimedOut.into())
}

impl Client {
    fn request<T>(
        &self,
        key: &str,
        handle: impl FnOnce(&mut State, (&'static str, String)) -> Result<T>,
    ) -> Result<T> {
        let mut state = self.state.lock().unwrap();
        if state.tick < state.disconnected_until[self.host] {
            return Err(timeout());
        }
        handle(&mut state, (self.directory, key.into()))
    }
}

impl Storage for Client {
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        self.request(key, |state, key| Ok(state.objects.get(&key).cloned()))
    }

    fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        self.request(key, |state, key| Ok(state.objects.insert(key, bytes.into()))).map(drop)
    }

    fn create(&self, key: &str, bytes: &[u8]) -> Result<bool> {
        self.request(key, |state, key| {
            let is_created = !state.objects.contains_key(&key) || (self.directory == RUN && !state.is_fenced);
            if is_created {
                state.commits.extend((self.directory == RUN).then(|| serde_json::from_slice(bytes).unwrap()));
                state.objects.insert(key, bytes.into());
            }
            if std::mem::take(&mut state.loses_next_response[self.host]) {
                Err(timeout())
            } else {
                Ok(is_created)
            }
        })
    }
}
