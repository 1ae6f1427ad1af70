//! TCP connections between hosts. A partition delays messages and the news of a closed connection, as TCP does.

use super::HOSTS;
use super::process::Message;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::rc::Rc;

type Queue = Rc<RefCell<VecDeque<Message>>>;

/// One end of a connection. Dropping it closes the connection.
pub(super) struct Socket {
    hosts: (usize, usize),
    inbox: Queue,
    outbox: Queue,
}

impl Socket {
    pub(super) fn send(&self, message: Message) {
        self.outbox.borrow_mut().push_back(message);
    }

    pub(super) fn receive(&self, network: &Network) -> Option<Message> {
        network.is_reachable(self.hosts).then(|| self.inbox.borrow_mut().pop_front()).flatten()
    }

    /// Returns whether the peer has closed the connection and all its messages have been received.
    pub(super) fn is_closed(&self, network: &Network) -> bool {
        network.is_reachable(self.hosts)
            && Rc::strong_count(&self.inbox) == 1
            && self.inbox.borrow().is_empty()
    }
}

/// Hosts with one port each, so that a restarted process has the address of its predecessor.
#[derive(Default)]
pub(super) struct Network {
    tick: u64,
    /// The tick until which each pair of hosts is partitioned.
    partitioned_until: [[u64; HOSTS]; HOSTS],
    /// The connections that each listening process has not accepted yet.
    backlogs: [Option<Vec<Socket>>; HOSTS],
}

impl Network {
    pub(super) fn set_tick(&mut self, tick: u64) {
        self.tick = tick;
    }

    pub(super) fn partition(&mut self, first: usize, second: usize, until: u64) {
        (self.partitioned_until[first][second], self.partitioned_until[second][first]) = (until, until);
    }

    fn is_reachable(&self, (from, to): (usize, usize)) -> bool {
        self.tick >= self.partitioned_until[from][to]
    }

    pub(super) fn listen(&mut self, host: usize) {
        self.backlogs[host] = Some(Vec::new());
    }

    pub(super) fn close_listener(&mut self, host: usize) {
        self.backlogs[host] = None;
    }

    pub(super) fn connect(&mut self, from: usize, to: usize) -> Result<Socket, ErrorKind> {
        if !self.is_reachable((from, to)) {
            return Err(ErrorKind::TimedOut);
        }
        let (inbox, outbox) = (Queue::default(), Queue::default());
        let backlog = self.backlogs[to].as_mut().ok_or(ErrorKind::ConnectionRefused)?;
        backlog.push(Socket { hosts: (to, from), inbox: outbox.clone(), outbox: inbox.clone() });
        Ok(Socket { hosts: (from, to), inbox, outbox })
    }

    /// Accepts a connection to `host`, and returns it with its first message.
    pub(super) fn accept(&mut self, host: usize) -> Option<(Socket, Message)> {
        let index =
            self.backlogs[host].as_ref()?.iter().position(|socket| self.is_reachable(socket.hosts))?;
        let socket = self.backlogs[host].as_mut()?.remove(index);
        socket.receive(self).map(|message| (socket, message))
    }
}
