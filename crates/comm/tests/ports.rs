//! Loopback ports for tests that must know an address before its listener starts.
//!
//! A port found by binding port 0 is unsafe, because the OS may assign it to any other socket once it is
//! released. This module instead reserves blocks of ports below the ephemeral range. A listener on the first
//! port of a block serves as its lock, which also excludes tests in other processes.

use rustix::net::{AddressFamily, SocketType, bind, socket, sockopt};
use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering};

const FIRST_PORT: u16 = 10_000;
/// The ports per block. Workers without a host list use up to 100 ports above the leader's.
const BLOCK_SIZE: u16 = 128;
/// The number of blocks, chosen so that they end below 32768, where Linux's ephemeral ports start.
const BLOCKS: u32 = 170;

thread_local! {
    /// The locks of the current test, which are released when its thread ends.
    static LOCKS: RefCell<Vec<TcpListener>> = const { RefCell::new(Vec::new()) };
}

/// Reserves a block for the current test and returns its first usable port. The first `count` ports are free.
pub(crate) fn reserve(count: u16) -> u16 {
    // Cycle through the blocks, so that the processes of a finished test have time to exit.
    static NEXT_BLOCK: AtomicU32 = AtomicU32::new(0);
    for _ in 0..BLOCKS {
        let block = (std::process::id() + NEXT_BLOCK.fetch_add(1, Ordering::Relaxed)) % BLOCKS;
        let lock_port = FIRST_PORT + block as u16 * BLOCK_SIZE;
        if let Ok(lock) = TcpListener::bind((Ipv4Addr::LOCALHOST, lock_port))
            && (lock_port + 1..=lock_port + count).all(|port| try_bind(port).is_ok())
        {
            LOCKS.with_borrow_mut(|locks| locks.push(lock));
            return lock_port + 1;
        }
    }
    panic!("all {BLOCKS} blocks of test ports are in use");
}

/// Returns `count` loopback addresses that are reserved for the current test.
pub(crate) fn addresses(count: usize) -> Vec<String> {
    (reserve(count as u16)..).take(count).map(|port| format!("127.0.0.1:{port}")).collect()
}

/// Binds `port` without listening. A listening socket would keep the port busy if a process that another
/// test is starting inherited it.
fn try_bind(port: u16) -> rustix::io::Result<()> {
    let probe = socket(AddressFamily::INET, SocketType::STREAM, None)?;
    sockopt::set_socket_reuseaddr(&probe, true)?;
    bind(&probe, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, port))
}
