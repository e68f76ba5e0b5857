//! The processes of the fleet on one event loop: they connect, reconnect, call and cast.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use mio::{Events, Poll, Token};

use super::link::{Link, Stamp};
use super::plan::{Plan, Role};
use crate::clock::now_ns;
use crate::error::{Context, Error, Result};
use crate::stats::Latency;

const ROLES: [Role; 3] = [Role::Server, Role::Sender, Role::Replies];
/// A sender with this many unconfirmed messages drops further ones, which then count as unanswered.
const OUTGOING_MAX: usize = 100_000;
const POLL_TIMEOUT: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Connect(usize),
    Heartbeat(usize),
    Call(usize),
    Cast,
}

/// One connection of a process, across its reconnects.
struct Slot {
    link: Option<Link>,
    /// The index of the node that it uses.
    node: usize,
    outgoing: VecDeque<Vec<u8>>,
}

/// What happened since the last [`Cloud::take_tally`].
pub(super) struct Tally {
    pub(super) calls: Latency,
    pub(super) casts: Latency,
    pub(super) disconnects: u64,
}

impl Tally {
    fn new() -> Tally {
        Tally {
            calls: Latency::new(),
            casts: Latency::new(),
            disconnects: 0,
        }
    }
}

pub(super) struct Cloud<'a> {
    plan: &'a Plan,
    addresses: Vec<SocketAddr>,
    poll: Poll,
    events: Events,
    /// [`ROLES`] for each process.
    slots: Vec<Slot>,
    timers: BinaryHeap<Reverse<(u64, Timer)>>,
    tally: Tally,
    /// The number of the current start.
    pub(super) start: u32,
    /// The connections that are not ready.
    pub(super) missing: usize,
    /// The calls without a reply, as (caller, send time).
    pub(super) open_calls: rustc_hash::FxHashSet<(usize, u64)>,
    pub(super) last_error: Option<Error>,
}

fn after(seconds: f64) -> u64 {
    now_ns() + (seconds * 1e9) as u64
}

impl<'a> Cloud<'a> {
    pub(super) fn new(plan: &'a Plan) -> Result<Cloud<'a>> {
        let mut addresses = Vec::new();
        for uri in &plan.uris {
            let mut found = (uri.host.as_str(), uri.port)
                .to_socket_addrs()
                .context(format!("resolving {}", uri.host))?;
            addresses.push(
                found
                    .next()
                    .ok_or_else(|| Error::Usage(format!("{} has no address", uri.host)))?,
            );
        }
        Ok(Cloud {
            plan,
            addresses,
            poll: Poll::new().context("epoll")?,
            events: Events::with_capacity(1024),
            slots: Vec::new(),
            timers: BinaryHeap::new(),
            tally: Tally::new(),
            start: 0,
            missing: 0,
            open_calls: Default::default(),
            last_error: None,
        })
    }

    /// Ends all processes and starts new ones at the same moment.
    pub(super) fn restart(&mut self) {
        self.start += 1;
        self.missing = self.plan.processes() * ROLES.len();
        // oslo.messaging shuffles the addresses for each connection.
        let mut rng = fastrand::Rng::with_seed(self.start.into());
        let slot = |_| Slot {
            link: None,
            node: rng.usize(..self.addresses.len()),
            outgoing: VecDeque::new(),
        };
        self.slots = (0..self.missing).map(slot).collect();
        self.timers = (0..self.missing)
            .map(|slot| Reverse((0, Timer::Connect(slot))))
            .collect();
        if self.plan.heartbeat_s > 0 {
            for slot in 0..self.missing {
                self.schedule_heartbeat(slot, slot as f64 / self.missing as f64);
            }
        }
    }

    /// Schedules a connection's next heartbeat, after `part` of the time between two of them.
    fn schedule_heartbeat(&mut self, at: usize, part: f64) {
        let due = after(part * f64::from(self.plan.heartbeat_s) / 2.0);
        self.timers.push(Reverse((due, Timer::Heartbeat(at))));
    }

    fn heartbeat(&mut self, at: usize) {
        self.schedule_heartbeat(at, 1.0);
        // Read first, so that a stall of this process does not count against the broker.
        self.work(at);
        let link = self.slots[at].link.as_mut();
        match link.map(|link| link.heartbeat(self.plan.heartbeat_s)) {
            Some(Err(error)) => self.reconnect(at, error),
            _ => self.work(at),
        }
    }

    /// Starts the periodic calls, spread evenly over their period, and the casts.
    pub(super) fn start_traffic(&mut self) {
        let Plan {
            conductors,
            agents,
            call_period_s,
            ..
        } = *self.plan;
        for agent in 0..agents {
            let due = after(call_period_s * agent as f64 / agents as f64);
            self.timers
                .push(Reverse((due, Timer::Call(conductors + agent))));
        }
        self.timers.push(Reverse((now_ns(), Timer::Cast)));
    }

    pub(super) fn stop_traffic(&mut self) {
        self.timers
            .retain(|Reverse((_, timer))| matches!(timer, Timer::Connect(_) | Timer::Heartbeat(_)));
    }

    pub(super) fn take_tally(&mut self) -> Tally {
        std::mem::replace(&mut self.tally, Tally::new())
    }

    /// The processes with a connection that is not ready.
    pub(super) fn processes_down(&self) -> usize {
        let is_ready = |slot: &Slot| slot.link.as_ref().is_some_and(Link::is_ready);
        let processes = self.slots.chunks(ROLES.len());
        processes
            .filter(|slots| !slots.iter().all(is_ready))
            .count()
    }

    pub(super) fn disconnects(&self) -> u64 {
        self.tally.disconnects
    }

    /// Runs the due timers, and handles the sockets once.
    pub(super) fn turn(&mut self) -> Result<()> {
        let now = now_ns();
        while let Some(&Reverse((due, timer))) =
            self.timers.peek().filter(|Reverse((due, _))| *due <= now)
        {
            self.timers.pop();
            self.fire(due, timer);
        }
        match self.poll.poll(&mut self.events, Some(POLL_TIMEOUT)) {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => return Ok(()),
            polled => polled.context("epoll")?,
        }
        let ready: Vec<usize> = self.events.iter().map(|event| event.token().0).collect();
        ready.into_iter().for_each(|slot| self.work(slot));
        Ok(())
    }

    fn fire(&mut self, due: u64, timer: Timer) {
        let plan = self.plan;
        // A message has the time when it was due, so a stall counts in full.
        let stamp = |is_cast, process| Stamp {
            is_cast,
            process,
            start: self.start,
            sent_ns: due,
        };
        let (process, frames, period_s) = match timer {
            Timer::Connect(slot) => return self.connect(slot),
            Timer::Heartbeat(slot) => return self.heartbeat(slot),
            Timer::Call(process) => {
                let frames = stamp(false, process).frames(&plan.prefix, &plan.topic(0), plan.size);
                self.open_calls.insert((process, due));
                (process, frames, plan.call_period_s)
            }
            Timer::Cast => (
                0,
                stamp(true, 0).frames(&plan.fanout_exchange(plan.conductors), "", plan.size),
                plan.cast_period_s,
            ),
        };
        self.timers
            .push(Reverse((due + (period_s * 1e9) as u64, timer)));
        self.send(process, frames);
    }

    fn connect(&mut self, at: usize) {
        let slot = &mut self.slots[at];
        let (process, role) = (at / ROLES.len(), ROLES[at % ROLES.len()]);
        let uri = &self.plan.uris[slot.node];
        let script = self.plan.script(uri, role, process, self.start);
        match Link::connect(
            uri,
            self.addresses[slot.node],
            script,
            self.poll.registry(),
            Token(at),
        ) {
            Ok(link) => slot.link = Some(link),
            Err(error) => self.reconnect(at, error),
        }
    }

    /// Waits and tries the next node, as oslo.messaging does after any error.
    fn reconnect(&mut self, at: usize, error: Error) {
        let slot = &mut self.slots[at];
        self.missing += usize::from(slot.link.take().is_some_and(|link| link.is_ready()));
        slot.node = (slot.node + 1) % self.addresses.len();
        self.tally.disconnects += 1;
        self.last_error = Some(error);
        self.timers.push(Reverse((
            after(self.plan.reconnect_delay_s),
            Timer::Connect(at),
        )));
    }

    fn send(&mut self, process: usize, frames: Vec<u8>) {
        let at = process * ROLES.len() + 1;
        if self.slots[at].outgoing.len() < OUTGOING_MAX {
            self.slots[at].outgoing.push_back(frames);
        }
        self.work(at);
    }

    fn work(&mut self, at: usize) {
        let Some(Slot {
            link: Some(link),
            outgoing,
            ..
        }) = self.slots.get_mut(at)
        else {
            return;
        };
        let (was_ready, mut received) = (link.is_ready(), Vec::new());
        let worked = link.work(outgoing, &mut received);
        self.missing -= usize::from(link.is_ready() && !was_ready);
        if let Err(error) = worked {
            self.reconnect(at, error);
        }
        for stamp in received {
            let waited_ns = now_ns().saturating_sub(stamp.sent_ns);
            match ROLES[at % ROLES.len()] {
                // A stream gives a new consumer the last cast of an earlier start.
                Role::Server if stamp.is_cast && stamp.start != self.start => {}
                Role::Server if stamp.is_cast => self.tally.casts.record(waited_ns),
                Role::Server => {
                    let queue = self.plan.reply_queue(stamp.process, stamp.start);
                    self.send(at / ROLES.len(), stamp.frames("", &queue, self.plan.size));
                }
                Role::Replies if self.open_calls.remove(&(stamp.process, stamp.sent_ns)) => {
                    self.tally.calls.record(waited_ns)
                }
                Role::Replies | Role::Sender => {}
            }
        }
    }
}
