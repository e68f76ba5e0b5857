//! The loop of an RPC thread.

use std::time::Duration;

use mio::{Events, Poll, Token};

use super::caller::Caller;
use super::content::{Assembler, Event};
use super::server::Server;
use crate::clock::now_ns;
use crate::error::{Context, Error, Result};
use crate::load::{Counts, Schedule, Shared};
use crate::net::{ReadOutcome, Socket};
use crate::stats::Latency;

/// How soon a thread sees that it is to end.
const POLL: Duration = Duration::from_millis(20);
/// How often calls that take too long are looked for.
const CHECK_NS: u64 = 20_000_000;

/// A caller or a server.
pub enum Peer {
    /// Makes calls.
    Caller(Caller),
    /// Answers them.
    Server(Server),
}

impl Peer {
    fn sockets(&mut self) -> &mut [Socket] {
        match self {
            Peer::Caller(c) => c.sockets(),
            Peer::Server(s) => s.sockets(),
        }
    }
}

/// What a thread hands back.
pub struct Figures {
    /// `sent` counts calls begun, `received` calls completed.
    pub counts: Counts,
    /// Request to confirm.
    pub confirm: Latency,
    /// Request to reply and confirm, whichever is later.
    pub calls: Latency,
    /// When a call was last completed.
    pub progress_last_ns: u64,
    /// Replies to a call that had its reply.
    pub duplicated: u64,
    /// Marked as redelivered.
    pub redelivered: u64,
    /// Messages of others.
    pub misrouted: u64,
    /// What ended it early.
    pub failure: Option<Error>,
}

/// A thread's peers and the sockets among them.
pub struct PeerThread {
    peers: Vec<Peer>,
    poll: Poll,
    /// By token: peer, its socket, and that socket's unfinished content.
    places: Vec<(usize, usize, Assembler)>,
    figures: Figures,
    schedule: Schedule,
}

impl PeerThread {
    /// Registers all sockets.
    ///
    /// # Errors
    /// The system refuses.
    pub fn new(mut peers: Vec<Peer>) -> Result<PeerThread> {
        let poll = Poll::new().context("epoll")?;
        let mut places = Vec::new();
        for (p, peer) in peers.iter_mut().enumerate() {
            for (s, socket) in peer.sockets().iter_mut().enumerate() {
                socket.register(&poll, Token(places.len()))?;
                places.push((p, s, Assembler::default()));
            }
        }
        let figures = Figures {
            counts: Counts::default(),
            confirm: Latency::new(),
            calls: Latency::new(),
            progress_last_ns: 0,
            duplicated: 0,
            redelivered: 0,
            misrouted: 0,
            failure: None,
        };
        Ok(PeerThread {
            peers,
            schedule: Schedule::new(&poll)?,
            poll,
            places,
            figures,
        })
    }

    /// Runs as thread `number` until the watcher says finish, or a connection fails: what was seen until then counts.
    pub fn run(mut self, number: usize, shared: &Shared) -> Figures {
        self.figures.failure = self.call_and_answer(number, shared).err();
        self.figures
    }

    /// Sends the calls and replies that are due.
    fn start(&mut self, shared: &Shared) -> Result<()> {
        for peer in &mut self.peers {
            match peer {
                Peer::Caller(caller) if caller.is_calling() => {}
                Peer::Caller(caller) => caller.start(shared, &mut self.figures)?,
                Peer::Server(server) => server.reply()?,
            }
        }
        Ok(())
    }

    fn call_and_answer(&mut self, number: usize, shared: &Shared) -> Result<()> {
        self.start(shared)?;
        self.schedule.want(next_due(&self.peers, shared));
        let mut epoll_events = Events::with_capacity(256);
        let mut events = Vec::new();
        let mut check_ns = 0;
        while !shared.finishing() {
            match self.poll.poll(&mut epoll_events, Some(POLL)) {
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => continue,
                other => other.context("epoll")?,
            }
            for event in &epoll_events {
                if event.token() == Schedule::TIMER {
                    self.schedule.fired = true;
                    continue;
                }
                let readable = event.is_readable() || event.is_read_closed();
                self.turn(event.token().0, readable, shared, &mut events)?;
            }
            if self.schedule.fired {
                self.start(shared)?;
            }
            self.schedule.arm(|| next_due(&self.peers, shared))?;
            let now = now_ns();
            if now >= check_ns {
                check_ns = now + CHECK_NS;
                for peer in &mut self.peers {
                    if let Peer::Caller(caller) = peer {
                        caller.check(now, shared, &mut self.figures)?;
                    }
                }
            }
            let active = callers(&self.peers)
                .filter(|c| c.is_active(now, shared))
                .count() as u64;
            let last_ns = self.figures.progress_last_ns;
            shared
                .thread(number)
                .store(&self.figures.counts, last_ns, active, 0);
        }
        Ok(())
    }

    fn turn(
        &mut self,
        token: usize,
        readable: bool,
        shared: &Shared,
        events: &mut Vec<Event>,
    ) -> Result<()> {
        let Some((p, s, assembler)) = self.places.get_mut(token) else {
            return Ok(());
        };
        let Some(peer) = self.peers.get_mut(*p) else {
            return Ok(());
        };
        let Some(socket) = peer.sockets().get_mut(*s) else {
            return Ok(());
        };
        socket.flush()?;
        let mut more = readable;
        while more {
            more = socket.read()? == ReadOutcome::More;
            socket.frames(|frame, _| {
                events.extend(assembler.frame(frame)?);
                Ok(())
            })?;
        }
        for event in events.drain(..) {
            match &mut *peer {
                Peer::Caller(c) => {
                    c.event(*s, event, shared, &mut self.figures)?;
                    self.schedule.want(c.due_ns(shared));
                }
                Peer::Server(server) => {
                    server.event(*s, event, &mut self.figures)?;
                    self.schedule.want(server.due_ns());
                }
            }
        }
        // Acks of a whole batch of requests leave together.
        if let Some(socket) = peer.sockets().get_mut(*s) {
            socket.flush()?;
        }
        Ok(())
    }
}

fn callers(peers: &[Peer]) -> impl Iterator<Item = &Caller> {
    peers.iter().filter_map(|peer| match peer {
        Peer::Caller(caller) => Some(caller),
        Peer::Server(_) => None,
    })
}

fn next_due(peers: &[Peer], shared: &Shared) -> Option<u64> {
    let due = peers.iter().filter_map(|peer| match peer {
        Peer::Caller(caller) => caller.due_ns(shared),
        Peer::Server(server) => server.due_ns(),
    });
    due.min()
}
