//! A node's event loop. One pass reads all ready sockets, and makes at most one entry.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use rustc_hash::FxHashMap;

use super::client::Client;
use super::leader::{self, Leader};
use super::link::Link;
use super::log::Log;
use super::op::{Address, Kind, Op};
use crate::error::{Context, Result};

/// Lower tokens are those of the peers, and higher ones those of the clients.
const LISTENER: usize = 16;
/// How often the followers that no commit needs get their entries.
const SPARE_INTERVAL: Duration = Duration::from_millis(10);

/// A node's sockets.
struct Links {
    id: u8,
    /// The followers of the leader, or the leader of a follower.
    peers: Vec<Link>,
    clients: FxHashMap<u32, Client>,
    /// The clients that may have output.
    unflushed: Vec<u32>,
    /// One bit for each peer whose output must not wait.
    urgent_peers: u16,
}

impl Links {
    /// Queues a delivery or a confirm for its client, or for the client's node.
    fn send(&mut self, op: Op<'_>) {
        if op.client.node != self.id {
            self.send_to_peer(usize::from(op.client.node) - 1, op);
        } else if let Some(client) = self.clients.get_mut(&op.client.token) {
            client.send(op);
            self.unflushed.push(op.client.token);
        }
    }

    fn send_to_peer(&mut self, peer: usize, op: Op<'_>) {
        op.put(&mut self.peers[peer].output);
        self.urgent_peers |= 1 << peer;
    }

    fn flush(&mut self) -> Result<()> {
        for (at, peer) in self.peers.iter_mut().enumerate() {
            if self.urgent_peers >> at & 1 == 1 {
                peer.flush().context("floor: writing to a peer")?;
                self.urgent_peers &= !(u16::from(peer.output.is_empty()) << at);
            }
        }
        for token in self.unflushed.drain(..) {
            if self
                .clients
                .get_mut(&token)
                .is_some_and(|client| client.link.flush().is_err())
            {
                self.clients.remove(&token);
            }
        }
        Ok(())
    }
}

pub struct Node {
    poll: Poll,
    listener: TcpListener,
    links: Links,
    last_token: usize,
    log: Log,
    /// Only node 0 uses it.
    leader: Leader,
    /// The ops for the leader's next entry.
    ops: Vec<u8>,
    /// One of those ops must not wait.
    is_urgent: bool,
    spares_due: Option<Instant>,
    scratch: Vec<u8>,
}

impl Node {
    pub fn new(
        id: u8,
        listener: std::net::TcpListener,
        peers: Vec<std::net::TcpStream>,
        log: Log,
    ) -> Result<Node> {
        let open = || {
            let poll = Poll::new()?;
            listener.set_nonblocking(true)?;
            let mut listener = TcpListener::from_std(listener);
            poll.registry()
                .register(&mut listener, Token(LISTENER), Interest::READABLE)?;
            let mut links = Vec::new();
            for stream in peers {
                stream.set_nonblocking(true)?;
                links.push(Link::new(
                    TcpStream::from_std(stream),
                    poll.registry(),
                    links.len(),
                )?);
            }
            std::io::Result::Ok((poll, listener, links))
        };
        let (poll, listener, peers) = open().context("floor: starting a node")?;
        Ok(Node {
            poll,
            listener,
            links: Links {
                id,
                peers,
                clients: FxHashMap::default(),
                unflushed: Vec::new(),
                urgent_peers: 0,
            },
            last_token: LISTENER,
            log,
            leader: Leader::default(),
            ops: Vec::new(),
            is_urgent: false,
            spares_due: None,
            scratch: vec![0; 256 << 10],
        })
    }

    pub fn run(&mut self) -> Result<Infallible> {
        let mut events = Events::with_capacity(1024);
        loop {
            let timeout = self
                .spares_due
                .map(|due| due.saturating_duration_since(Instant::now()));
            match self.poll.poll(&mut events, timeout) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                polled => polled.context("floor: epoll")?,
            }
            for event in &events {
                match event.token().0 {
                    LISTENER => self.accept()?,
                    peer if peer < LISTENER => self.read_peer(peer)?,
                    client => self.read_client(client as u32),
                }
            }
            if self
                .spares_due
                .take_if(|due| *due <= Instant::now())
                .is_some()
            {
                self.links.urgent_peers = u16::MAX;
            }
            if std::mem::take(&mut self.is_urgent) {
                self.submit()?;
            }
            self.links.flush()?;
        }
    }

    fn accept(&mut self) -> Result<()> {
        while let Ok((stream, _)) = self.listener.accept() {
            self.last_token += 1;
            let link = Link::new(stream, self.poll.registry(), self.last_token);
            let address = Address {
                node: self.links.id,
                token: self.last_token as u32,
            };
            let client = Client::new(link.context("floor: accepting")?, address);
            self.links.clients.insert(address.token, client);
        }
        Ok(())
    }

    /// Drops a client that has hung up, or has broken the protocol.
    fn read_client(&mut self, token: u32) {
        let Some(client) = self.links.clients.get_mut(&token) else {
            return;
        };
        let is_open = client.link.read(&mut self.scratch).is_ok();
        match client.parse(&mut self.ops) {
            Ok(is_urgent) if is_open => {
                self.is_urgent |= is_urgent;
                self.links.unflushed.push(token);
            }
            _ => drop(self.links.clients.remove(&token)),
        }
    }

    fn read_peer(&mut self, peer: usize) -> Result<()> {
        let link = &mut self.links.peers[peer];
        link.read(&mut self.scratch)
            .context("floor: reading from a peer")?;
        let mut input = std::mem::take(&mut link.input);
        let mut rest = &input[..];
        let mut appended = None;
        let mut must_sync = false;
        while let Some(op) = Op::take(&mut rest) {
            match op.kind {
                Kind::Append | Kind::AppendDurably => {
                    self.log.append(op.content)?;
                    must_sync |= op.kind == Kind::AppendDurably;
                    appended = Some(op.number);
                }
                Kind::Appended => self.commit(op.number),
                Kind::Deliver | Kind::Confirm => self.links.send(op),
                _ => {
                    op.put(&mut self.ops);
                    self.is_urgent |= op.kind != Kind::Ack;
                }
            }
        }
        input.drain(..input.len() - rest.len());
        self.links.peers[peer].input = input;
        if must_sync {
            self.links.flush()?;
            self.log.sync()?;
        }
        if let Some(number) = appended {
            self.links
                .send_to_peer(peer, Op::new(Kind::Appended, Address::default(), number));
        }
        Ok(())
    }

    /// Forwards the ops to the leader, which makes an entry of them.
    fn submit(&mut self) -> Result<()> {
        let links = &mut self.links;
        if links.id != 0 {
            links.peers[0].output.append(&mut self.ops);
            links.urgent_peers = 1;
            return Ok(());
        }
        let entry = std::mem::take(&mut self.ops);
        let is_durable = self.leader.admit(&entry);
        let is_standalone = links.peers.is_empty();
        if is_standalone {
            self.leader.deliver(&entry, |op| links.send(op));
        } else {
            let kind = if is_durable {
                Kind::AppendDurably
            } else {
                Kind::Append
            };
            let number = self.leader.committed + self.leader.in_flight.len() as u64 + 1;
            let append = Op {
                content: &entry,
                ..Op::new(kind, Address::default(), number)
            };
            links
                .peers
                .iter_mut()
                .for_each(|peer| append.put(&mut peer.output));
            links.urgent_peers |= 1;
            self.spares_due
                .get_or_insert_with(|| Instant::now() + SPARE_INTERVAL);
        }
        if is_durable || !is_standalone {
            links.flush()?;
            self.log.append(&entry)?;
        }
        if is_durable {
            self.log.sync()?;
        }
        if is_standalone {
            leader::confirm(&entry, |op| links.send(op));
        } else {
            self.leader.in_flight.push_back(entry);
        }
        Ok(())
    }

    /// The leader has each entry in flight on its own disk, so one follower completes a majority
    /// of three.
    fn commit(&mut self, number: u64) {
        while self.leader.committed < number
            && let Some(entry) = self.leader.in_flight.pop_front()
        {
            self.leader.committed += 1;
            self.leader.deliver(&entry, |op| self.links.send(op));
            leader::confirm(&entry, |op| self.links.send(op));
        }
    }
}
