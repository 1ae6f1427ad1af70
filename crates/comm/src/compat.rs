//! Hidden aliases that keep the names of earlier releases working.

use crate::link::{memory, sim};
use crate::{Channel, Comm, Endpoint, Fault, Hosts, Locality, MemberInfo, RankFailure, Result, Time};
use std::net::SocketAddr;

#[doc(hidden)]
pub use crate::{
    Activity as Doing, Endpoint as Mail, EndpointEvent as News, LeaderResolver as Chair, Locality as Place,
    MemberInfo as Seat, RankFailure as Lost, RankProgress as Standing, RendezvousStatus as Awaited,
    SnapshotSlot as Board,
};

#[doc(hidden)]
pub mod board {
    pub use crate::snapshot::SnapshotSlot as Board;
}

#[doc(hidden)]
pub mod control {
    pub use crate::failure_detector::{abort_cluster as give_up, print_error as last_line};
}

#[doc(hidden)]
pub mod launch {
    pub use crate::rendezvous::{DEFAULT_JOIN_TIMEOUT as DEFAULT_PATIENCE, MAX_RANKS};

    pub mod environment {
        pub use crate::rendezvous::environment::{LauncherEnv as Started, from_env as started, host_name};
    }

    pub mod hosts {
        pub use crate::rendezvous::hosts::{
            DEFAULT_HEARTBEAT_TIMEOUT as DEFAULT_LOST_AFTER, Hosts, LeaderResolver as Chair,
            MemberInfo as Seat, RendezvousStatus as Awaited,
        };
    }

    pub mod mail {
        pub use crate::endpoint::{Endpoint as Mail, EndpointEvent as News};
    }

    pub mod processes {
        pub use crate::rendezvous::processes::{
            JobEntry, Processes, RANK_VARIABLE as VARIABLE, child, job, random_token,
        };
    }
}

#[doc(hidden)]
pub mod standing {
    pub use crate::progress::{Activity as Doing, RankProgress as Standing};
}

#[doc(hidden)]
pub mod task {
    pub use crate::job::Job;
}

impl Channel {
    #[doc(hidden)]
    pub const KEPT: Channel = Channel::UNPOOLED;
}

impl Fault {
    #[doc(hidden)]
    pub fn loses(&self) -> Option<usize> {
        self.failed_rank()
    }
}

impl memory::Hub {
    #[doc(hidden)]
    pub fn lose(&self, rank: usize, cause: String, status: u8) {
        self.record_failure(rank, cause, status);
    }
}

impl sim::Hub {
    #[doc(hidden)]
    pub fn leave(&self, rank: usize, time: Time, failure: Option<String>) {
        self.record_exit(rank, time, failure);
    }

    #[doc(hidden)]
    pub fn absent(&self, rank: usize, cause: String) {
        self.record_start_failure(rank, cause);
    }

    #[doc(hidden)]
    pub fn lost(&self) -> Option<RankFailure> {
        self.first_failure()
    }
}

impl Comm {
    #[doc(hidden)]
    pub fn among<T>(&mut self, ranks: &[usize], work: impl FnOnce(&mut Comm) -> Result<T>) -> Result<T> {
        self.with_subgroup(ranks, work)
    }

    #[doc(hidden)]
    pub fn describe(&mut self, status: &str) {
        self.set_status(status);
    }

    #[doc(hidden)]
    pub fn place(&self) -> Locality {
        self.locality()
    }

    #[doc(hidden)]
    pub fn let_in(self) {
        self.restart_for_join();
    }
}

impl Hosts {
    #[doc(hidden)]
    pub fn meet(address: String, ranks: usize) -> Hosts {
        Hosts::dynamic(address, ranks)
    }

    #[doc(hidden)]
    pub fn started() -> Result<Option<Hosts>> {
        Hosts::from_env()
    }

    #[doc(hidden)]
    pub fn is_called(&self) -> bool {
        self.has_pending_join()
    }

    #[doc(hidden)]
    pub fn seats(&self) -> Vec<MemberInfo> {
        self.members()
    }

    #[doc(hidden)]
    pub fn facing(address: &str) -> Result<SocketAddr> {
        Hosts::local_address_for(address)
    }

    #[doc(hidden)]
    pub fn mail(&self, leads: bool) -> Result<Endpoint> {
        self.endpoint(leads)
    }
}
