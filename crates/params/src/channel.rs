//! The channel numbers that separate the kinds of messages in a run. They are declared in one place so that
//! no number is used twice.

use dunlin_comm::Channel;

/// Values and sums that parameter-server shards send to workers.
pub const FROM_SHARD: Channel = Channel(Channel::USER.0);
/// Start, ready and stop messages between rank 0 and dedicated servers, and the streaming of the final model.
pub const CONTROL: Channel = Channel(Channel::USER.0 + 1);
/// Reports to rank 0 that a rank's checkpoint files are on disk.
pub const SAVED: Channel = Channel(Channel::USER.0 + 2);
/// A channel on which nothing is ever sent. A rank waits on it in order to keep serving requests while idle.
pub const NEVER: Channel = Channel(Channel::USER.0 + 3);
/// Wakes a rank that is waiting for the stop protocol to choose the clock at which all ranks stop.
pub const WAKE: Channel = Channel(Channel::USER.0 + 4);
/// Row blocks that move between lanes under `rotation`. Their ownership passes to the receiver.
pub const ROTATION: Channel = Channel(Channel::UNPOOLED.0);
/// Lane state that moves to another worker.
pub const MIGRATION: Channel = Channel(Channel::USER.0 + 7);
/// The sets of features that occur in each worker's data.
pub const FEATURE_USAGE: Channel = Channel(Channel::USER.0 + 8);
/// Partial sums of scheduled coordinate descent ([`crate::schedule`]).
pub const SCHEDULE: Channel = Channel(Channel::USER.0 + 6);
/// Checkpoint files, between ranks that do not share a disk.
pub const FILES: Channel = Channel(Channel::USER.0 + 9);
/// Staged input files.
pub const STAGING: Channel = Channel(Channel::USER.0 + 12);
/// Dictionaries, statistics and rows that ranks exchange while they load the data.
pub const LOADING: Channel = Channel(Channel::USER.0 + 13);
/// Requests for the table rows that an evaluation reads, and those rows.
pub const EVALUATION_ROWS: Channel = Channel(Channel::USER.0 + 14);
/// Progress announcements of workers under replica strategies.
pub const PROGRESS: Channel = Channel(Channel::USER.0 + 11);
/// Messages between replicas.
pub const LANE_MESSAGES: Channel = Channel(Channel::USER.0 + 10);
