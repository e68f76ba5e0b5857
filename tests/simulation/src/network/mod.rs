//! TCP between the simulated machines.
//!
//! A connection delivers its bytes once and in order, or fails. A lost packet is therefore a delay,
//! and a cut link holds the bytes back until it heals or the sender's user timeout expires. A killed
//! process closes its connections; a machine without power sends nothing.

mod socket;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use crate::kernel::{Process, now_ms};
use crate::random::Random;
use crate::world::CLIENTS;
pub(crate) use socket::{RemoteEnd, Sockets, Stream, connect};

/// TCP's shortest retransmission timeout.
const RETRANSMIT_MS: u64 = 200;
/// The longest time that a segment waits in the queues of a healthy network.
const OUTLIER_MS: u64 = 30;

thread_local! {
    static NETWORK: RefCell<Option<Network>> = const { RefCell::new(None) };
}

pub(crate) fn with<T>(act: impl FnOnce(&mut Network) -> T) -> T {
    NETWORK.with_borrow_mut(|network| act(network.as_mut().expect("the network is installed")))
}

pub(crate) fn ip(machine: usize) -> IpAddr {
    [10, 0, 0, machine as u8].into()
}

/// One direction between two machines. Overlapping faults add up.
#[derive(Clone, Copy, Default)]
pub(crate) struct Link {
    pub(crate) cuts: u64,
    /// Firewall rules that refuse the connections which are opened in this direction.
    pub(crate) rejects: u64,
    pub(crate) delay_ms: u64,
    pub(crate) loss_permille: u64,
}

enum Segment {
    Data(Bytes),
    Keepalive,
    Fin,
    Reset,
}

/// One end of a connection. The other end of end `n` is end `n ^ 1`.
struct End {
    process: Rc<Process>,
    address: SocketAddr,
    /// Segments that have not arrived, with the times of sending and of arrival.
    in_flight: VecDeque<(u64, u64, Segment)>,
    /// Bytes that this end has written and the other has not read.
    unread_bytes: usize,
    received: VecDeque<Bytes>,
    has_sent_fin: bool,
    has_received_fin: bool,
    /// The process has closed its socket. It may not yet know of an `error` alone.
    is_closed: bool,
    /// Set once the end is closed or broken.
    error: Option<ErrorKind>,
    user_timeout_ms: u64,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl End {
    fn abort(&mut self, error: ErrorKind) {
        self.error.get_or_insert(error);
        self.in_flight.clear();
        wake(&mut self.reader);
        wake(&mut self.writer);
    }
}

struct Port {
    process: Rc<Process>,
    backlog: VecDeque<usize>,
    acceptor: Option<Waker>,
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

pub(crate) struct Network {
    random: Random,
    jitter_ms: u64,
    /// One segment in this many is late, so that a round trip on other connections can overtake it.
    /// That is no fault, and voids no check.
    outlier_one_in: u64,
    window_bytes: usize,
    /// One write in this many is cut short.
    short_one_in: u64,
    ends: Vec<End>,
    ports: BTreeMap<(usize, u16), Port>,
    links: BTreeMap<(usize, usize), Link>,
    unpowered: BTreeSet<usize>,
    /// The machines whose name `pod-N` has an address.
    pub(crate) pods: BTreeSet<usize>,
    pub(crate) is_pod_dns_down: bool,
    /// When each end with segments in flight tries its oldest.
    due: BTreeSet<(u64, usize)>,
    carrier: Option<Waker>,
}

/// Creates the network, and starts the task that carries its segments.
pub(crate) fn install(mut random: Random) {
    NETWORK.set(Some(Network {
        jitter_ms: random.choose([0, 1, 1, 3]),
        outlier_one_in: random.choose([u64::MAX, u64::MAX, 30, 6]),
        window_bytes: random.choose([32 << 10, 256 << 10, 4 << 20]),
        short_one_in: random.choose([u64::MAX, 100, 10]),
        random,
        ends: Vec::new(),
        ports: BTreeMap::new(),
        links: BTreeMap::new(),
        unpowered: BTreeSet::new(),
        pods: BTreeSet::new(),
        is_pod_dns_down: false,
        due: BTreeSet::new(),
        carrier: None,
    }));
    Process::new(0, None).spawn(async {
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        poll_fn(|cx| {
            if let Some(ms) = with(|network| network.carry(cx.waker())) {
                timer.set(tokio::time::sleep(Duration::from_millis(ms)));
                let _ = timer.as_mut().poll(cx);
            }
            Poll::<()>::Pending
        })
        .await;
    });
}

impl Network {
    /// Makes every write arrive whole and at once.
    pub(crate) fn make_steady(&mut self) {
        (self.jitter_ms, self.window_bytes) = (0, usize::MAX);
        (self.outlier_one_in, self.short_one_in) = (u64::MAX, u64::MAX);
    }

    pub(crate) fn link(&mut self, from: usize, to: usize) -> &mut Link {
        self.links.entry((from, to)).or_default()
    }

    pub(crate) fn is_listening(&self, machine: usize, port: u16) -> bool {
        self.ports.contains_key(&(machine, port))
    }

    /// Closes the sockets of the processes that have ended.
    pub(crate) fn close_orphans(&mut self) {
        self.ports.retain(|_, port| !port.process.is_dead());
        for end in 0..self.ends.len() {
            if self.ends[end].process.is_dead() {
                self.close(end);
            }
        }
    }

    pub(crate) fn power_off(&mut self, machine: usize) {
        self.unpowered.insert(machine);
        for end in &mut self.ends {
            if end.process.machine == machine {
                end.abort(ErrorKind::NotConnected);
            }
        }
    }

    pub(crate) fn power_on(&mut self, machine: usize) {
        self.unpowered.remove(&machine);
    }

    /// Resets one in `one_in` of a machine's connections, as a firewall does.
    pub(crate) fn reset(&mut self, machine: usize, one_in: u64) {
        for end in 0..self.ends.len() {
            let is_open = self.ends[end].error.is_none();
            if is_open && self.route(end).0 == machine && self.random.one_in(one_in) {
                // The other end may only find out when it next sends.
                let first = end ^ self.random.below(2) as usize;
                self.ends[first].abort(ErrorKind::ConnectionReset);
                // Clients use no heartbeats, so a node would keep their messages for ever.
                if !self.random.one_in(4) || self.route(first).0 == CLIENTS {
                    self.send(first, Segment::Reset);
                }
            }
        }
    }

    /// Resets the connections that use one of `links`, and drops their segments in flight.
    pub(crate) fn reset_links(&mut self, links: &[(usize, usize)]) {
        for end in 0..self.ends.len() {
            if self.ends[end].error.is_none() && links.contains(&self.route(end)) {
                self.ends[end].abort(ErrorKind::ConnectionReset);
                self.send(end, Segment::Reset);
            }
        }
    }

    fn route(&self, end: usize) -> (usize, usize) {
        let machine = |end: usize| self.ends[end].process.machine;
        (machine(end), machine(end ^ 1))
    }

    fn is_open(&mut self, from: usize, to: usize) -> bool {
        self.link(from, to).cuts == 0 && !self.unpowered.contains(&to)
    }

    fn latency_ms(&mut self, from: usize, to: usize) -> u64 {
        let link = *self.link(from, to);
        let losses = u64::from(self.random.permille(link.loss_permille));
        let is_between_nodes = from != CLIENTS && to != CLIENTS;
        let jitter_ms = if is_between_nodes && self.random.one_in(self.outlier_one_in) {
            OUTLIER_MS
        } else {
            self.jitter_ms
        };
        link.delay_ms + losses * RETRANSMIT_MS + self.random.between(0, jitter_ms)
    }

    fn close(&mut self, end: usize) {
        self.ends[end].is_closed = true;
        if self.ends[end].error.is_some() {
            return;
        }
        self.ends[end].error = Some(ErrorKind::NotConnected);
        if std::mem::take(&mut self.ends[end].received).is_empty() {
            self.send(end, Segment::Fin)
        } else {
            self.send(end, Segment::Reset)
        }
    }

    fn send(&mut self, end: usize, segment: Segment) {
        let ((from, to), now) = (self.route(end), now_ms());
        let arrival = now + self.latency_ms(from, to);
        self.ends[end].in_flight.push_back((now, arrival, segment));
        if self.ends[end].in_flight.len() == 1 {
            if self.due.first().is_none_or(|(first, _)| arrival < *first) {
                wake(&mut self.carrier);
            }
            self.due.insert((arrival, end));
        }
    }

    /// Delivers the segments that are due, and returns the time until the next one.
    fn carry(&mut self, carrier: &Waker) -> Option<u64> {
        self.carrier = Some(carrier.clone());
        loop {
            let &(at, end) = self.due.first()?;
            if at > now_ms() {
                return Some(at - now_ms());
            }
            self.due.pop_first();
            if let Some(next) = self.transmit(end).or_else(|| self.probe_window(end)) {
                self.due.insert((next, end));
            }
        }
    }

    /// Lets a writer that waits for space find out that the other end is gone. Returns when to
    /// probe again.
    fn probe_window(&mut self, end: usize) -> Option<u64> {
        self.ends[end].writer.as_ref()?;
        // A reset that is in flight needs no further probe.
        if self.ends[end ^ 1].error.is_some() && self.ends[end ^ 1].in_flight.is_empty() {
            self.send(end, Segment::Data(Bytes::new()));
            return None;
        }
        Some((now_ms() + 1).next_multiple_of(RETRANSMIT_MS))
    }

    /// Delivers the due segments of one end, and returns when to continue.
    fn transmit(&mut self, end: usize) -> Option<u64> {
        let ((from, to), now) = (self.route(end), now_ms());
        loop {
            let &(sent, arrival, _) = self.ends[end].in_flight.front()?;
            let deadline = sent.saturating_add(self.ends[end].user_timeout_ms);
            if now >= deadline {
                self.ends[end].abort(ErrorKind::TimedOut);
                return None;
            }
            if arrival > now {
                return Some(arrival.min(deadline));
            }
            if !self.is_open(from, to) {
                return Some(deadline.min(now + RETRANSMIT_MS));
            }
            let (_, _, segment) = self.ends[end].in_flight.pop_front()?;
            let receiver = &mut self.ends[end ^ 1];
            wake(&mut receiver.reader);
            match segment {
                Segment::Reset => receiver.abort(ErrorKind::ConnectionReset),
                _ if receiver.error.is_some() => self.send(end ^ 1, Segment::Reset),
                Segment::Data(bytes) => receiver.received.push_back(bytes),
                Segment::Keepalive => {}
                Segment::Fin => receiver.has_received_fin = true,
            }
        }
    }
}
