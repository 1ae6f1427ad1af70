//! The server of the live dashboard: a read-only web page and Prometheus metrics for one or more runs.
//!
//! It reads the run directories only when it gets a request, so it costs nothing while no page is open.

mod access;
mod http;
mod runs;

pub use runs::read_report;

use access::Access;
use dunlin::{Error, Result};
use dunlin_os::sync::lock;
use dunlin_os::time::{Clock, sleep};
use dunlin_report::dashboard;
use http::{Request, Response};
use runs::Runs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// The port that is used if it is free and none is requested.
pub const DEFAULT_PORT: u16 = 8470;
/// The maximum number of connections that are served at once.
const MAX_CONNECTIONS: usize = 64;
/// The pause after a failure to accept a connection, for example for lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// How long a finished run waits for an open page to fetch its final state.
const FINAL_FETCH_GRACE: Duration = Duration::from_secs(1);

/// A dashboard server that listens but does not answer yet.
pub struct Dashboard {
    listener: TcpListener,
    address: SocketAddr,
    site: Arc<Site>,
}

/// The state that all connections share.
struct Site {
    access: Access,
    /// The runs. A connection holds the lock while it reads their logs, so that they are read only once.
    runs: Mutex<Runs>,
    is_stopping: AtomicBool,
}

impl Dashboard {
    /// Listens on `host`, or on loopback, for requests about the runs in `directories`, which need not have started.
    /// Without a `port`, it uses [`DEFAULT_PORT`] or else any free port. With a `token_file`, requests must present its
    /// contents.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the token is invalid, if there is none although `host` is not a loopback address, or
    /// if the address is unavailable.
    pub fn bind(
        directories: &[PathBuf],
        host: Option<IpAddr>,
        port: Option<u16>,
        token_file: Option<&Path>,
    ) -> Result<Dashboard> {
        let host = host.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let (access, runs) = (Access::new(host, token_file)?, Runs::new(directories)?);
        let requested = SocketAddr::new(host, port.unwrap_or(DEFAULT_PORT));
        let listener = match TcpListener::bind(requested) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && port.is_none() => {
                TcpListener::bind((host, 0))
            }
            listener => listener,
        };
        let (address, listener) =
            listener.and_then(|listener| Ok((listener.local_addr()?, listener))).map_err(|error| {
                Error::Usage(format!(
                    "the dashboard cannot listen on {requested}: {error}; choose another port or address"
                ))
            })?;
        let site = Site { access, runs: Mutex::new(runs), is_stopping: AtomicBool::new(false) };
        Ok(Dashboard { listener, address, site: Arc::new(site) })
    }

    /// Returns the URL of the page, with a placeholder for the token.
    pub fn url(&self) -> String {
        format!(
            "http://{}/{}",
            self.address,
            if self.site.access.needs_token() { "?token=TOKEN" } else { "" }
        )
    }

    /// Serves requests until the process ends.
    pub fn serve(self) {
        let connections = Arc::new(());
        for stream in self.listener.incoming() {
            match stream {
                _ if self.site.is_stopping.load(Ordering::Relaxed) => return,
                Err(_) => sleep(ACCEPT_RETRY),
                Ok(_) if Arc::strong_count(&connections) > MAX_CONNECTIONS => {}
                Ok(stream) => {
                    let (site, slot) = (Arc::clone(&self.site), Arc::clone(&connections));
                    // If no thread can be started, the connection is closed, and the page tries again.
                    let _ = thread::Builder::new().spawn(move || {
                        http::serve(stream, |request| site.respond(request));
                        drop(slot);
                    });
                }
            }
        }
    }

    /// Serves requests in the background while `work` runs, and lets an open page fetch the final state afterwards.
    pub fn serve_during<T>(self, work: impl FnOnce() -> T) -> T {
        let (site, address) = (Arc::clone(&self.site), self.address);
        let server = thread::spawn(|| self.serve());
        let result = work();
        let (clock, is_watched) = (Clock::start(), lock(&site.runs).expire());
        while is_watched
            && lock(&site.runs).is_expired()
            && clock.now().seconds() < FINAL_FETCH_GRACE.as_secs_f64()
        {
            sleep(FINAL_FETCH_GRACE / 10);
        }
        if is_watched {
            sleep(FINAL_FETCH_GRACE / 10); // The response is still being sent.
        }
        site.is_stopping.store(true, Ordering::Relaxed);
        // A connection ends the wait for the next one.
        if TcpStream::connect_timeout(&address, FINAL_FETCH_GRACE).is_ok() {
            let _ = server.join(); // A panic has already been printed.
        }
        result
    }
}

impl Site {
    fn respond(&self, request: &Request) -> Response {
        if let Err(refusal) = self.access.check(request) {
            return refusal;
        }
        match request.path {
            "/" => Response::ok("text/html; charset=utf-8", dashboard::page()),
            "/api/runs" => {
                let mut runs = lock(&self.runs);
                let (views, version) = runs.views();
                Response::versioned(request, version, "application/json", || dashboard::to_json(&views))
            }
            "/metrics" => Response::ok(
                "text/plain; version=0.0.4; charset=utf-8",
                dashboard::to_prometheus(&lock(&self.runs).views().0),
            ),
            _ => Response::error(
                "404 Not Found",
                "the dashboard is at /, and its Prometheus metrics at /metrics",
            ),
        }
    }
}
