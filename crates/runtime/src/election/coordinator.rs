//! The value of `--coordinator`, and the cluster that it describes.

use super::address::{self, ADVERTISE_VARIABLE};
use super::candidate::{Candidate, JobIdentity};
use super::embedded::EmbeddedElection;
use super::etcd::{Endpoints, EtcdLease};
use super::lease::Lease;
use super::storage::{StorageLease, TimeLimited};
use super::{Elector, Signature};
use crate::console::log_line;
use crate::control::RunControl;
use crate::timeouts::Timeouts;
use dunlin::comm::Hosts;
use dunlin::comm::rendezvous::environment::host_name;
use dunlin::comm::rendezvous::hosts::{DEFAULT_HEARTBEAT_TIMEOUT, is_loopback_literal};
use dunlin::comm::session::{Election, NodeId};
use dunlin::{Error, Result};
use dunlin_store::{Store, is_url};
use std::sync::Arc;
use std::time::Duration;

/// The subdirectory of a storage coordinator that holds the election.
const ELECTION_DIRECTORY: &str = "election";

/// The service through which the processes of a run elect their leader: etcd, a bucket or a shared directory.
///
/// Neither `Display` nor `Debug` shows a password.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Coordinator {
    service: Service,
    /// The name of the run in etcd, or the URL of the storage.
    name: String,
    advertised_host: Option<String>,
}

#[derive(Clone, Debug, PartialEq)]
enum Service {
    Etcd(Endpoints),
    Storage(Store),
}

impl Coordinator {
    /// Parses one of these URLs, without contacting the service:
    ///
    /// - `etcd://[USER:PASSWORD@]HOST:PORT[,HOST:PORT...][/NAME]`, or `etcds://` for TLS. The run is called
    ///   `default_name` unless the URL includes a name.
    /// - `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`.
    /// - `file:///PATH`, a directory on a shared file system.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `url` is invalid.
    pub fn parse(url: &str, default_name: &str) -> Result<Coordinator> {
        let directory = url.strip_prefix("file://").filter(|path| path.starts_with('/'));
        let (service, name) = if directory.is_some() || is_url(url) {
            (Service::Storage(Store::open(directory.unwrap_or(url))?), url)
        } else if let Some((endpoints, name)) = Endpoints::parse(url) {
            (Service::Etcd(endpoints), name.unwrap_or(default_name))
        } else {
            let shown = url.rsplit_once('@').map_or(url.into(), |(_, rest)| format!("...@{rest}"));
            return Err(Error::Usage(format!(
                "invalid value '{shown}' for --coordinator: expected etcd://HOST:PORT[,HOST:PORT...][/NAME], \
                 etcds://... for TLS, s3://BUCKET/RUN, gs://BUCKET/RUN, az://CONTAINER/RUN or file:///PATH"
            )));
        };
        let advertised_host = std::env::var(ADVERTISE_VARIABLE).ok().filter(|host| !host.is_empty());
        Ok(Coordinator { service, name: name.into(), advertised_host })
    }

    /// Sets the IP address or host name at which other machines reach this one, unless `host` is `None`. The
    /// default is `DUNLIN_ADVERTISE_ADDRESS`, or else the local address that routes to the coordinator.
    #[must_use]
    pub fn advertise(self, host: Option<String>) -> Coordinator {
        Coordinator { advertised_host: host.or(self.advertised_host), ..self }
    }

    /// Returns a dynamic cluster of at most `max_ranks` ranks that elects its leader here. A leader resigns
    /// when the last clone of the cluster is dropped.
    ///
    /// # Errors
    /// Returns an error if the credentials, certificates or advertised address are wrong, or if the storage is
    /// unreachable or ignores conditional writes. An unreachable etcd is retried during the rendezvous.
    pub fn hosts(&self, max_ranks: usize) -> Result<Hosts> {
        let (signature, control) = (Signature::new("dunlin.join"), RunControl::new(Timeouts::from_env()?));
        let elector = self.enter(signature, DEFAULT_HEARTBEAT_TIMEOUT, false, &control)?;
        self.hosts_with(max_ranks, Arc::new(EmbeddedElection(elector)))
    }

    /// Returns a dynamic cluster of at most `max_ranks` ranks whose leader `elector` finds.
    pub(crate) fn hosts_with(&self, max_ranks: usize, elector: Arc<dyn Election>) -> Result<Hosts> {
        Ok(Hosts::dynamic(self.local_address()?, max_ranks).with_election(elector))
    }

    /// Enters this process in the election of the job with `signature`, whose workers notice a failed leader
    /// within `heartbeat_timeout`. With `runs_once`, a job that has already finished does not run again. That
    /// applies only to storage, because a name in etcd does not identify one run for good.
    ///
    /// # Errors
    /// Returns the errors of [`Coordinator::hosts`] that concern the service.
    pub(crate) fn enter(
        &self,
        signature: Signature,
        heartbeat_timeout: Duration,
        runs_once: bool,
        control: &Arc<RunControl>,
    ) -> Result<Arc<Elector>> {
        let duration = Duration::from_secs_f64(control.timeouts.lease);
        let lease: Box<dyn Lease> = match &self.service {
            Service::Etcd(endpoints) => {
                Box::new(EtcdLease::new(endpoints, &self.name, control.timeouts.lease)?)
            }
            Service::Storage(store) => {
                let store = store.join(ELECTION_DIRECTORY);
                store.check_conditional_writes()?;
                Box::new(StorageLease::new(TimeLimited(store), NodeId::random().to_string(), duration))
            }
        };
        let job = JobIdentity {
            signature,
            failover_time: heartbeat_timeout + 3 * duration,
            runs_once: runs_once && self.store().is_some(),
        };
        Elector::start(Candidate::new(lease, job, host_name()), control)
    }

    /// Returns the `HOST:PORT` above which the processes on this machine listen.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the advertised address is invalid, or if there is no route.
    pub(crate) fn local_address(&self) -> Result<String> {
        let port = address::base_port()?;
        let local_address = match (&self.advertised_host, &self.service) {
            (Some(host), _) => return address::advertised(host, port),
            (None, Service::Storage(_)) => address::routing_to_store(&self.name, port),
            (None, Service::Etcd(endpoints)) => {
                let local_address = address::routing_to(endpoints.members.iter().map(String::as_str), port);
                if local_address.as_deref().is_some_and(is_loopback_literal) {
                    warn_if_members_are_remote(endpoints, port);
                }
                // The names may appear in DNS only while the cluster is starting, which the rendezvous awaits.
                let first_host = endpoints.members[0].rsplit_once(':').map(|(host, _)| host);
                local_address.or(first_host.map(|host| format!("{host}:{port}")))
            }
        };
        local_address.ok_or_else(|| {
            Error::Usage(format!(
                "cannot find the local address that routes to {self}; pass --advertise-address with an address \
                 of this machine that the others can reach"
            ))
        })
    }

    /// Returns the log message of a process that finds its job finished.
    pub(crate) fn finished_message(&self) -> String {
        format!(
            "dunlin: the run at {self} has finished, so there is nothing to train; to start a new run, for example on \
             changed data, use another URL"
        )
    }

    /// Returns the name that identifies the run.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the bucket or directory, unless the coordinator is etcd.
    pub(crate) fn store(&self) -> Option<&Store> {
        match &self.service {
            Service::Etcd(_) => None,
            Service::Storage(store) => Some(store),
        }
    }

    /// Returns the environment variables with which a child process completes the URL that `Display` gives.
    pub(crate) fn variables(&self) -> Vec<(&'static str, String)> {
        let mut variables =
            Vec::from_iter(self.advertised_host.clone().map(|host| (ADVERTISE_VARIABLE, host)));
        if let Service::Etcd(Endpoints { login: Some((user, password)), .. }) = &self.service {
            variables.extend([("ETCDCTL_USER", user.clone()), ("ETCDCTL_PASSWORD", password.clone())]);
        }
        variables
    }
}

/// Warns if the etcd cluster that this process reaches on loopback spans other machines.
fn warn_if_members_are_remote(endpoints: &Endpoints, port: u16) {
    let peers =
        EtcdLease::new(endpoints, "", 0.0).and_then(|mut etcd| etcd.peer_addresses()).unwrap_or_default();
    let route = address::routing_to(peers.iter().map(String::as_str), port);
    if let Some((host, _)) =
        route.as_deref().filter(|route| !is_loopback_literal(route)).and_then(|route| route.rsplit_once(':'))
    {
        log_line(&format!(
            "dunlin: warning: only processes on this machine can join, because it reaches etcd on loopback; to \
             admit other machines, pass --advertise-address {host}"
        ));
    }
}

/// Formats the URL that [`Coordinator::parse`] accepts, including the run's name but not the login.
impl std::fmt::Display for Coordinator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.service {
            Service::Etcd(endpoints) => write!(f, "{endpoints}/{}", self.name),
            Service::Storage(_) => f.write_str(&self.name),
        }
    }
}
