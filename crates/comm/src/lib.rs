//! Who the ranks are and how bytes move between them; not a word of machine learning.
//!
//! One [`Comm`] is all that a rank gets. What is behind it is chosen by [`Cluster`]: threads of this
//! process, processes of this host over TCP, processes on many hosts, or a seeded simulator in virtual
//! time. A rank's code is the same on all of them.
//!
//! Reading order: [`buffer`] (aligned bytes), [`time`] (the only clock), [`wire`] (the frame), [`message`], [`link`]
//! (frames between ranks: memory, tcp, sim), [`comm`] (the handle), [`collective`], [`board`] (what ranks publish), [`control`] (who is alive),
//! [`standing`] (how far they are), [`launch`] (how processes find each other), [`cluster`]; and apart from ranks [`launch::mail`],
//! between processes that come and go.

pub mod board;
pub mod buffer;
pub mod cluster;
pub mod collective;
pub mod comm;
mod connection;
pub mod control;
pub mod error;
pub mod launch;
pub mod link;
pub mod message;
pub mod standing;
pub mod task;
pub mod time;
pub mod wire;

pub use board::Board;
pub use buffer::Buffer;
pub use cluster::Cluster;
pub use comm::Comm;
pub use error::{Error, Lost, Result};
pub use launch::hosts::{Awaited, Chair, Hosts, Seat};
pub use launch::mail::{Mail, News};
pub use launch::processes::{JobEntry, Processes, child, job};
pub use link::Place;
pub use link::sim::{Fault, Network, SimConfig, Stragglers};
pub use message::{Channel, Message, Outbox, Service};
pub use standing::{Doing, Standing};
pub use task::Job;
pub use time::Time;
