//! The floor: the least work that a replicated broker must do for the calls of `rpc`.
//!
//! Node 0 leads, and the others forward to it. Each node writes every entry to a file. An entry is
//! committed when the leader and a follower have it, on disk if one of its queues is durable.
//! Node 2 gets its entries every 10 ms. Deliveries and confirms follow the commit. A single
//! node delivers at once, and writes only for durable queues.
//!
//! Each node is one thread with one `epoll`. There are no elections, recovery, limits, permissions or
//! encryption, so no real broker can reach its rate. The routing key is the queue's name.

mod client;
mod leader;
mod link;
mod log;
mod node;
mod op;

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc;
use std::thread;

use crate::error::{Context, Error, Result};
use crate::flags::Flags;
use log::Log;

/// Starts the nodes. Returns their addresses for clients, and the receiver of their failures.
pub fn start(count: u8, folder: &Path) -> Result<(Vec<SocketAddr>, mpsc::Receiver<Error>)> {
    let listen = || TcpListener::bind("127.0.0.1:0").context("floor: listening");
    let address = |listener: &TcpListener| listener.local_addr().context("floor: listening");
    let for_peers = listen()?;
    let mut peers = vec![Vec::new()];
    for _ in 1..count {
        let to_leader = TcpStream::connect(address(&for_peers)?).context("floor: connecting")?;
        peers[0].push(for_peers.accept().context("floor: accepting")?.0);
        peers.push(vec![to_leader]);
    }
    let (failed, failures) = mpsc::channel();
    let mut addresses = Vec::new();
    for (id, peers) in (0..).zip(peers) {
        let listener = listen()?;
        addresses.push(address(&listener)?);
        let mut node = node::Node::new(id, listener, peers, Log::create(folder)?)?;
        let failed = failed.clone();
        thread::spawn(move || {
            let Err(error) = node.run();
            // Nobody may be waiting for a failure.
            let _ = failed.send(error);
        });
    }
    Ok((addresses, failures))
}

/// `floor --nodes N --dir FOLDER`: prints the nodes' URIs, and runs until it is killed.
///
/// # Errors
/// A socket or a log has failed.
pub fn floor(mut flags: Flags) -> Result<bool> {
    let count = flags.count("nodes", 3)?;
    let folder = flags.text("dir")?.unwrap_or_else(|| ".".into());
    flags.finish()?;
    if ![1, 3].contains(&count) {
        return Err(Error::Usage("--nodes must be 1 or 3".into()));
    }
    let (addresses, failures) = start(count as u8, Path::new(&folder))?;
    let uris = Vec::from_iter(addresses.iter().map(|address| format!("amqp://{address}")));
    println!("{}", uris.join(","));
    failures.recv().map_or(Ok(true), Err)
}
