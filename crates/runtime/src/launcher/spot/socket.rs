//! The Unix socket between the launcher and its children, whose path is in `DUNLIN_SPOT_SOCKET`.
//!
//! Each message is one line of JSON. A child sends events, `{"request": "find_leader"}` while it has no
//! leader, and `{"request": "await_result"}` when the leader dismisses the workers.
//! The launcher sends its [`Status`] to every new child, and again whenever that changes. Signals
//! still tell a child *when* to act, because they also reach a program that has not connected yet.

use dunlin::comm::time::sleep;
use dunlin::{Error, Result};
use dunlin_os::fs::scratch_dir;
use dunlin_os::sync::lock;
use dunlin_os::temp_dir::TempDir;
use serde::Serialize;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The interval at which messages are read in the background, so that a slow hook cannot block a child.
const RECEIVE_INTERVAL: Duration = Duration::from_millis(100);

/// What the launcher tells its children.
#[derive(Clone, Default, Serialize)]
pub(super) struct Status {
    /// The address of the elected leader.
    pub(super) leader: Option<String>,
    /// The seconds until preemption, if known.
    pub(super) seconds_left: Option<f64>,
    /// Whether the latest preemption notice was withdrawn, in which case `SIGTERM` cancels the drain.
    pub(super) is_notice_withdrawn: bool,
}

/// The launcher's end of the socket.
pub(super) struct LauncherSocket {
    path: PathBuf,
    server: Arc<Mutex<Server>>,
    _directory: TempDir,
}

struct Server {
    listener: UnixListener,
    /// Each connection, and the incomplete line received from it.
    children: Vec<(BufReader<UnixStream>, Vec<u8>)>,
    status: Status,
    events: Vec<Value>,
    is_leader_requested: bool,
    is_result_awaited: bool,
    has_had_child: bool,
    finish_event: Option<Value>,
}

impl LauncherSocket {
    pub(super) fn bind() -> Result<LauncherSocket> {
        // The path of a socket is limited to about 100 bytes, which the scratch directory may exceed.
        LauncherSocket::bind_in(&scratch_dir()).or_else(|_| LauncherSocket::bind_in("/tmp".as_ref()))
    }

    fn bind_in(parent: &Path) -> Result<LauncherSocket> {
        let directory = TempDir::new_in(parent, "spot")?;
        let path = directory.path().join("socket");
        let listener = UnixListener::bind(&path)
            .and_then(|listener| listener.set_nonblocking(true).map(|()| listener))
            .map_err(Error::io(format!("cannot listen on {}", path.display())))?;
        let server = Arc::new(Mutex::new(Server {
            listener,
            children: Vec::new(),
            status: Status::default(),
            events: Vec::new(),
            is_leader_requested: false,
            is_result_awaited: false,
            has_had_child: false,
            finish_event: None,
        }));
        let weak = Arc::downgrade(&server);
        std::thread::spawn(move || {
            while weak.upgrade().map(|server| lock(&server).receive()).is_some() {
                sleep(RECEIVE_INTERVAL);
            }
        });
        Ok(LauncherSocket { path, server, _directory: directory })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Changes the status. Every connected child can read it once this returns.
    pub(super) fn publish(&self, change: impl FnOnce(&mut Status)) {
        let server = &mut *lock(&self.server);
        server.receive();
        change(&mut server.status);
        server.children.iter().for_each(|(stream, _)| send(stream.get_ref(), &server.status));
    }

    /// Returns the events that the children have sent since the last call.
    pub(super) fn take_events(&self) -> Vec<Value> {
        let mut server = lock(&self.server);
        server.receive();
        std::mem::take(&mut server.events)
    }

    /// Returns whether a worker has asked for a leader since the last call.
    pub(super) fn take_leader_request(&self) -> bool {
        std::mem::take(&mut lock(&self.server).is_leader_requested)
    }

    /// Returns whether the leader or a worker has reported that the leader has dismissed the workers.
    pub(super) fn is_result_awaited(&self) -> bool {
        let mut server = lock(&self.server);
        server.receive();
        server.is_result_awaited
    }

    /// Resets [`LauncherSocket::is_result_awaited`] for a new leader, also if the report has not been read yet.
    pub(super) fn reset_result_awaited(&self) {
        let mut server = lock(&self.server);
        server.receive();
        server.is_result_awaited = false;
    }

    /// Returns the event with which the local leader has finished training, if it has.
    pub(super) fn finish_event(&self) -> Option<Value> {
        let mut server = lock(&self.server);
        server.receive();
        server.finish_event.clone()
    }

    /// Resets [`LauncherSocket::finish_event`] for a new leader.
    pub(super) fn reset_finish_event(&self) {
        lock(&self.server).finish_event = None;
    }

    /// Returns whether any child has connected.
    pub(super) fn has_had_child(&self) -> bool {
        let mut server = lock(&self.server);
        server.receive();
        server.has_had_child
    }
}

impl Server {
    /// Accepts connections and reads their messages, without blocking.
    fn receive(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if stream.set_nonblocking(true).is_ok() {
                send(&stream, &self.status);
                self.children.push((BufReader::new(stream), Vec::new()));
                self.has_had_child = true;
            }
        }
        self.children.retain_mut(|(stream, line)| {
            loop {
                match stream.read_until(b'\n', line) {
                    Ok(0) => return false,
                    Err(error) => return error.kind() == ErrorKind::WouldBlock,
                    Ok(_) => match serde_json::from_slice::<Value>(&std::mem::take(line)) {
                        Ok(message) if message["request"] == "find_leader" => self.is_leader_requested = true,
                        Ok(message) if message["request"] == "await_result" => self.is_result_awaited = true,
                        Ok(event) => {
                            if event["reason"] == "steps" || event["has_stopped_early"] == true {
                                self.finish_event = Some(event.clone());
                            }
                            self.events.push(event);
                        }
                        Err(_) => {}
                    },
                }
            }
        });
    }
}

/// Sends the status. A failure means that the child has exited or never reads it.
fn send(mut stream: &UnixStream, status: &Status) {
    let _ = stream.write_all(format!("{}\n", json!(status)).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_fragmentation_and_the_exit_of_their_sender() {
        let socket = LauncherSocket::bind().unwrap();
        assert!(!socket.has_had_child());
        let mut child = UnixStream::connect(socket.path()).unwrap();
        child.write_all(b"{\"request\": \"find_leader\"}\n{\"event\":").unwrap();
        assert_eq!((socket.take_events(), socket.take_leader_request()), (vec![], true));
        child.write_all(b" \"ended\"}\n").unwrap();
        drop(child);
        assert_eq!(socket.take_events(), [json!({"event": "ended"})]);
        assert!(socket.has_had_child() && !socket.take_leader_request());
    }

    #[test]
    fn a_reset_discards_unread_reports_of_a_dismissal() {
        let socket = LauncherSocket::bind().unwrap();
        let mut child = UnixStream::connect(socket.path()).unwrap();
        let mut report = || child.write_all(b"{\"request\": \"await_result\"}\n").unwrap();
        report();
        socket.reset_result_awaited();
        assert!(!socket.is_result_awaited());
        report();
        assert!(socket.is_result_awaited());
    }

    #[test]
    fn a_child_receives_the_current_status_and_its_changes() {
        let socket = LauncherSocket::bind().unwrap();
        socket.publish(|status| status.leader = Some("a:1".into()));
        let child = UnixStream::connect(socket.path()).unwrap();
        socket.publish(|status| status.seconds_left = Some(30.0));
        child.set_nonblocking(true).unwrap();
        let lines = BufReader::new(child).lines().map_while(std::io::Result::ok);
        let received: Vec<Value> = lines.map(|line| serde_json::from_str(&line).unwrap()).collect();
        let fields: Vec<_> = received
            .iter()
            .map(|status| (status["leader"].as_str(), status["seconds_left"].as_f64()))
            .collect();
        assert_eq!(fields, [(Some("a:1"), None), (Some("a:1"), Some(30.0))]);
    }
}
