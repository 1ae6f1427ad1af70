//! A [`Store`] whose operations fail quickly.

use dunlin::{Error, Result};
use dunlin_store::{Storage, Store};
use std::io::ErrorKind;
use std::sync::mpsc::channel;
use std::time::Duration;

/// The time after which an operation is abandoned. It is below half the lease, so that a leader's heartbeats
/// resume after an outage before any candidate takes over.
const TIME_LIMIT: Duration = Duration::from_secs(2);

/// A store that does not wait for the retries of a request, or for a file server that hangs. An abandoned
/// operation continues in the background and may still take effect, as after a lost response.
#[derive(Clone)]
pub(in crate::election) struct TimeLimited(pub(in crate::election) Store);

impl TimeLimited {
    fn run<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (store, (sender, receiver)) = (self.0.clone(), channel());
        let thread = std::thread::Builder::new().spawn(move || drop(sender.send(operation(&store))));
        thread.map_err(Error::io("cannot start a thread"))?;
        let timed_out = |_| Error::io(format!("{} is not responding", self.0))(ErrorKind::TimedOut.into());
        receiver.recv_timeout(TIME_LIMIT).map_err(timed_out)?
    }
}

impl Storage for TimeLimited {
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let key = key.to_string();
        self.run(move |store| store.get(&key))
    }

    fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        let (key, bytes) = (key.to_string(), bytes.to_vec());
        self.run(move |store| store.put(&key, &bytes))
    }

    fn create(&self, key: &str, bytes: &[u8]) -> Result<bool> {
        let (key, bytes) = (key.to_string(), bytes.to_vec());
        self.run(move |store| store.create(&key, &bytes))
    }
}
