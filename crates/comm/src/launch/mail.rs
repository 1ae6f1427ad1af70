//! Letters between processes that come and go.
//!
//! A [`Comm`](crate::Comm) has its ranks, and ends with the first loss. Here nobody is a rank: a process writes to another by its name,
//! and hears of it when one is gone. What becomes of the work is up to whoever has the mail.
//!
//! ```text
//! A ── send ─▶ postman of A ── a connection from A to B ─▶ postman of B ── next ─▶ B
//! ```
//! One thread has all connections, so that they move while the process computes. Each goes one way, from who writes: what one writes to
//! another arrives in its order. A name is `host:port/number`; without the number it stands for whoever listens there.

use super::door::{Door, Identity, Patience, Role, Welcome, call_on};
use super::{resolve, sealed};
use crate::connection::{Connection, Pool, Progress, note, wait};
use crate::control::{self, ring, silence};
use crate::message::{Channel, Message};
use crate::time::Clock;
use crate::wire::{Frame, Kind};
use crate::{Error, Result, Time};
use crossbeam_channel::{Receiver, Sender, unbounded};
use rustix::event::{PollFd, PollFlags};
use std::collections::{BTreeMap, VecDeque};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::thread::JoinHandle;
use std::time::Duration;

/// How long one may take to open its door.
const CALL: Duration = Duration::from_secs(5);
/// How long what was written last may take to go out.
const LAST_WORDS: Duration = Duration::from_secs(2);

/// What the mail brings.
#[derive(Debug)]
pub enum News {
    /// A message.
    Message {
        /// The name of who wrote it.
        from: String,
        /// What it is about.
        channel: Channel,
        /// What it says.
        message: Message,
    },
    /// One that has written, or was written to, is gone, or cannot be reached. May be said twice.
    Gone {
        /// Its name, as it was written to.
        who: String,
        /// In words.
        why: String,
    },
}

/// The mail of a process: see [`Hosts::mail`](crate::Hosts::mail).
pub struct Mail {
    name: String,
    orders: Sender<Order>,
    bell: UnixStream,
    news: Receiver<News>,
    postman: Option<JoinHandle<()>>,
}

/// What the postman is to do.
enum Order {
    Send {
        to: String,
        frames: Vec<Frame>,
    },
    Reached {
        who: String,
        stream: Result<TcpStream>,
    },
    Forget {
        who: String,
    },
    /// Send what there is, and end.
    End,
}

impl Mail {
    pub(crate) fn start(identity: Identity, door: Door, lost_after: Duration) -> Result<Mail> {
        let (bell, inner) = control::bell()?;
        let (orders, taken) = unbounded();
        let (told, news) = unbounded();
        let name = identity.address.clone();
        let own = (orders.clone(), bell.try_clone().map_err(Error::io("making a pipe"))?);
        let postman = Postman {
            identity,
            door,
            orders: taken,
            bell: inner,
            own,
            news: told,
            lines: BTreeMap::new(),
            heard: Vec::new(),
            pool: Pool::default(),
            clock: Clock::start(),
            lost_after,
        };
        let thread = std::thread::Builder::new().name("dunlin-mail".into()).spawn(move || postman.run());
        let postman = Some(thread.map_err(Error::io("starting a thread for the mail"))?);
        Ok(Mail { name, orders, bell, news, postman })
    }

    /// The name of this process.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Sends `message` to the one of that name. Never blocks; if it cannot be reached, that is [`News::Gone`].
    pub fn send(&self, to: &str, channel: Channel, message: &Message) {
        let (head, body) = (message.head.clone(), message.body.clone());
        let frame = Frame { channel: channel.0, body, ..note(Kind::Data, 0, 0, head) };
        let order = Order::Send { to: to.into(), frames: frame.cut().collect() };
        let _ = self.orders.send(order); // the postman is there as long as this is
        ring(&self.bell);
    }

    /// Writes nothing more to the one of that name on the connection that there is: the next letter makes another.
    pub fn forget(&self, who: &str) {
        let _ = self.orders.send(Order::Forget { who: who.into() });
        ring(&self.bell);
    }

    /// What has come next; `None` if nothing does within `patience`.
    pub fn next(&self, patience: Duration) -> Option<News> {
        self.news.recv_timeout(patience).ok()
    }
}

/// Sends what was written last.
impl Drop for Mail {
    fn drop(&mut self) {
        let _ = self.orders.send(Order::End);
        ring(&self.bell);
        if let Some(postman) = self.postman.take() {
            let _ = postman.join();
        }
        sealed::settle();
    }
}

/// A connection to another.
enum Line {
    /// It is being called on; this is what waits for it.
    Calling(Vec<Frame>),
    Open {
        connection: Box<Connection>,
        /// When something was sent last.
        said: Time,
    },
}

/// A connection from another.
struct Heard {
    who: String,
    connection: Connection,
    /// When something came last.
    at: Time,
    /// A message of which more is to come.
    begun: Option<Frame>,
}

/// Has all connections.
struct Postman {
    identity: Identity,
    door: Door,
    orders: Receiver<Order>,
    bell: UnixStream,
    /// Where those say so who have reached somebody.
    own: (Sender<Order>, UnixStream),
    news: Sender<News>,
    lines: BTreeMap<String, Line>,
    heard: Vec<Heard>,
    pool: Pool,
    clock: Clock,
    lost_after: Duration,
}

impl Postman {
    fn run(mut self) {
        let mut end = None;
        while end.is_none_or(|end| self.clock.now() < end && self.is_writing()) {
            let (callers, lines) =
                self.wait(if end.is_some() { Duration::from_millis(10) } else { self.beat() });
            self.read(&callers); // first: it counts callers as the wait did
            while let Ok(order) = self.orders.try_recv() {
                match order {
                    Order::Send { to, frames } => self.send(to, frames),
                    Order::Reached { who, stream } => self.reached(who, stream),
                    Order::Forget { who } => drop(self.lines.remove(&who)),
                    Order::End => end = Some(self.clock.now() + LAST_WORDS),
                }
            }
            self.write(&lines);
            self.let_in();
        }
    }

    /// How often a sign of life is given.
    fn beat(&self) -> Duration {
        self.lost_after / 4
    }

    fn is_writing(&self) -> bool {
        self.lines.values().any(|line| match line {
            Line::Calling(_) => true,
            Line::Open { connection, .. } => connection.is_writing(),
        })
    }

    /// Waits until something can be done: which of those that were heard have something to say, and to whom more can be written.
    fn wait(&mut self, patience: Duration) -> (Vec<bool>, Vec<String>) {
        silence(&self.bell);
        if !self.orders.is_empty() {
            return (vec![true; self.heard.len()], self.lines.keys().cloned().collect());
        }
        let mut sources = vec![PollFd::new(&self.bell, PollFlags::IN)];
        sources.extend(self.heard.iter().map(|heard| PollFd::new(heard.connection.stream(), PollFlags::IN)));
        let mut names = Vec::new();
        for (name, line) in &self.lines {
            if let Line::Open { connection, .. } = line {
                let out = if connection.is_writing() { PollFlags::OUT } else { PollFlags::empty() };
                sources.push(PollFd::new(connection.stream(), PollFlags::IN | out));
                names.push(name);
            }
        }
        sources.extend(self.door.sources());
        wait(&mut sources, patience);
        let mut ready = sources[1..].iter().map(|source| !source.revents().is_empty());
        let callers = ready.by_ref().take(self.heard.len()).collect();
        (
            callers,
            names.into_iter().zip(ready).filter(|(_, ready)| *ready).map(|(name, _)| name.clone()).collect(),
        )
    }

    fn send(&mut self, to: String, frames: Vec<Frame>) {
        let now = self.clock.now();
        match self.lines.get_mut(&to) {
            Some(Line::Calling(waiting)) => waiting.extend(frames),
            Some(Line::Open { connection, said }) => {
                *said = now;
                let sent = frames.into_iter().try_for_each(|frame| connection.push(frame));
                if let Err(error) = sent {
                    self.part(to, error.to_string());
                }
            }
            None => {
                self.call(to.clone());
                self.lines.insert(to, Line::Calling(frames));
            }
        }
    }

    /// Has a thread of its own knock at the door of `who`, which may take long.
    fn call(&self, who: String) {
        let (orders, bell) = (self.own.0.clone(), self.own.1.try_clone());
        let mut identity = self.identity.clone();
        identity.job = if who.contains('/') { who.clone() } else { String::new() };
        let name = who.clone();
        let work = move || {
            let address = who.split('/').next().unwrap_or_default();
            let stream = resolve(address).and_then(|peer| {
                call_on("it", peer, Role::Data, &identity, Patience::start(CALL), || Ok(()))
            });
            let _ = orders.send(Order::Reached { who, stream }); // who does not wait for it has ended
            let _ = bell.map(|bell| ring(&bell));
        };
        let thread = std::thread::Builder::new().name("dunlin-call".into()).spawn(work);
        if let Err(error) = thread.map_err(Error::io("starting a thread that calls")) {
            let _ = self.own.0.send(Order::Reached { who: name, stream: Err(error) }); // it is this thread that hears it
        }
    }

    fn reached(&mut self, who: String, stream: Result<TcpStream>) {
        // It may have been called twice, and be there already.
        let Some(Line::Calling(waiting)) = self.lines.get_mut(&who) else { return };
        let waiting = std::mem::take(waiting);
        match stream.and_then(Connection::new).map(Box::new) {
            Ok(connection) => {
                self.lines.insert(who.clone(), Line::Open { connection, said: self.clock.now() });
                self.send(who, waiting);
            }
            Err(error) => self.part(who, error.to_string()),
        }
    }

    /// Writes more to those `ready` for it, and gives a sign of life to those that have not heard anything for some time.
    fn write(&mut self, ready: &[String]) {
        let (now, beat) = (self.clock.now(), self.beat());
        let mut lost = Vec::new();
        for (who, line) in &mut self.lines {
            let Line::Open { connection, said } = line else { continue };
            let mut outcome = Ok(());
            if ready.contains(who) {
                outcome = connection.flush().and_then(|()| refusal(connection, &mut self.pool));
            }
            if now.since(*said) >= beat && outcome.is_ok() {
                *said = now;
                outcome = connection.push(note(Kind::Heartbeat, 0, 0, Vec::new()));
            }
            if let Err(error) = outcome {
                lost.push((who.clone(), error.to_string()));
            }
        }
        lost.into_iter().for_each(|(who, why)| self.part(who, why));
    }

    /// Reads from those that have something to say; who has said nothing for too long is gone.
    fn read(&mut self, ready: &[bool]) {
        let now = self.clock.now();
        let mut gone = Vec::new();
        for (at, heard) in self.heard.iter_mut().enumerate() {
            let outcome = match ready.get(at) {
                Some(true) => heard.read(now, &mut self.pool, &self.news),
                _ if now.since(heard.at) > self.lost_after => Err(Error::Body(format!(
                    "no sign of life for {:.1} s",
                    now.since(heard.at).as_secs_f64()
                ))),
                _ => Ok(()),
            };
            if let Err(error) = outcome {
                gone.push((heard.who.clone(), error.to_string()));
            }
        }
        gone.into_iter().for_each(|(who, why)| self.part(who, why));
    }

    fn let_in(&mut self) {
        let at = self.clock.now();
        for (stream, hello) in self.door.admit(&self.identity) {
            if let Ok(connection) = Connection::new(stream) {
                self.heard.push(Heard { who: hello.address, connection, at, begun: None });
            }
        }
    }

    /// Has nothing more to do with one, in either direction: it notices too.
    fn part(&mut self, who: String, why: String) {
        self.lines.remove(&who);
        self.heard.retain(|heard| heard.who != who);
        self.tell(News::Gone { who, why });
    }

    fn tell(&self, news: News) {
        let _ = self.news.send(news); // who does not listen any more is about to end
    }
}

/// Whoever is written to says nothing on the same connection, unless that this process is sent away.
fn refusal(connection: &mut Connection, pool: &mut Pool) -> Result<()> {
    let mut frames = VecDeque::new();
    let progress = connection.fill(pool, &mut frames)?;
    if let Some(frame) = frames.pop_front() {
        let said = postcard::from_bytes::<std::result::Result<Welcome, String>>(&frame.head);
        let why = said.ok().and_then(std::result::Result::err).unwrap_or_default();
        return Err(Error::Body(format!("it sent this process away: {why}")));
    }
    match progress {
        Progress::Closed => Err(Error::Body("its connection closed".into())),
        _ => Ok(()),
    }
}

impl Heard {
    /// Reads all that has come.
    fn read(&mut self, now: Time, pool: &mut Pool, news: &Sender<News>) -> Result<()> {
        let mut frames = VecDeque::new();
        loop {
            let progress = self.connection.fill(pool, &mut frames)?;
            for frame in frames.drain(..).filter(|frame| frame.kind == Kind::Data) {
                if let Some(Frame { channel, head, body, .. }) = frame.join(&mut self.begun)? {
                    let (from, channel) = (self.who.clone(), Channel(channel));
                    let _ =
                        news.send(News::Message { from, channel, message: Message { from: 0, head, body } });
                }
            }
            match progress {
                Progress::Some => self.at = now,
                Progress::Nothing => return Ok(()),
                Progress::Closed => return Err(Error::Body("its connection closed".into())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Buffer, Hosts};

    fn hosts(port: u16, token: &str) -> Hosts {
        Hosts {
            token: token.into(),
            lost_after: Duration::from_secs(2),
            ..Hosts::meet(format!("127.0.0.1:{port}"), 9)
        }
    }

    /// A port that was free a moment ago.
    fn port() -> u16 {
        std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
    }

    fn next(mail: &Mail) -> News {
        mail.next(Duration::from_secs(20)).expect("some news")
    }

    #[test]
    fn letters_arrive_in_their_order_and_whoever_goes_is_missed() {
        let port = port();
        let centre = hosts(port, "t").mail(true).unwrap();
        assert!(hosts(port, "t").mail(true).is_err(), "one leads");
        let one = hosts(port, "t").mail(false).unwrap();
        let two = hosts(port, "t").mail(false).unwrap();
        for number in 0..100u32 {
            let body = vec![number; if number % 10 == 0 { 100_000 } else { 1 }];
            one.send(
                &format!("127.0.0.1:{port}"),
                Channel::USER,
                &Message::new(&number, Buffer::from(&body[..])),
            );
        }
        let mut who = String::new();
        for number in 0..100u32 {
            let News::Message { from, channel, message } = next(&centre) else { panic!("a message") };
            assert_eq!((channel, message.head::<u32>().unwrap()), (Channel::USER, number));
            assert_eq!(message.numbers::<u32>(0, 1).unwrap(), [number]);
            who = from;
        }
        assert_eq!(who, one.name());
        centre.send(&who, Channel::USER, &Message::new(&7u32, Buffer::new()));
        two.send(&who, Channel::USER, &Message::new(&8u32, Buffer::new()));
        let mut heard: Vec<u32> = (0..2)
            .map(|_| match next(&one) {
                News::Message { message, .. } => message.head().unwrap(),
                news => panic!("{news:?}"),
            })
            .collect();
        heard.sort_unstable();
        assert_eq!(heard, [7, 8]);
        drop(one);
        for mail in [&centre, &two] {
            assert!(matches!(next(mail), News::Gone { who: gone, .. } if gone == who));
        }
    }

    #[test]
    fn a_stranger_is_told_why_it_is_sent_away() {
        let port = port();
        let centre = hosts(port, "one").mail(true).unwrap();
        let other = hosts(port, "two").mail(false).unwrap();
        other.send(&format!("127.0.0.1:{port}"), Channel::USER, &Message::new(&1u32, Buffer::new()));
        let News::Gone { why, .. } = next(&other) else { panic!("sent away") };
        assert!(why.contains("token"), "{why}");
        assert!(centre.next(Duration::from_millis(50)).is_none());
    }

    #[test]
    fn who_has_another_name_by_now_does_not_get_the_letters_of_the_last() {
        let port = port();
        let centre = hosts(port, "t").mail(true).unwrap();
        let stale = format!("127.0.0.1:{port}/00000000");
        let one = hosts(port, "t").mail(false).unwrap();
        one.send(&stale, Channel::USER, &Message::new(&1u32, Buffer::new()));
        assert!(matches!(next(&one), News::Gone { who, .. } if who == stale));
        assert!(centre.next(Duration::from_millis(50)).is_none());
    }
}
