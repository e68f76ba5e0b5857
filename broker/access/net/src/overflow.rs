//! The sockets beyond a listener's limit on connections.
//!
//! A load balancer that gets no answer to its health check takes the node for dead, and closes the
//! connections of all its clients. A socket beyond the limit therefore stays open until its first
//! bytes show whether it is a check. A client is closed without an answer.
//!
//! Few sockets wait, and the oldest makes room for a new one. A check sends its request at once, so
//! silent clients cannot displace it.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use leveret_host::net::TcpStream;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::preface::{HealthCheck, PROXY_SIGNATURES};
use crate::proxy::canonical;
use crate::refusal_log::{Ending, RefusalLog, Refused};

/// The most sockets that wait. They use reserved file descriptors.
const WAITING_MAX: usize = 8;
/// How long a socket may wait for its first bytes.
const WAIT_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Enough for a PROXY header without a certificate, and a request.
const INPUT_BYTES_MAX: usize = 256;

struct Waiting {
    /// The non-blocking socket. It is read directly, because the runtime may not yet know of its
    /// input when the socket has to make room.
    socket: TcpStream,
    peer: SocketAddr,
    input: Vec<u8>,
    deadline: Instant,
}

/// What a socket has turned out to be.
enum Sender {
    Balancer,
    Client,
    Unknown,
}

impl Waiting {
    /// Reads the input that has arrived, and answers a check.
    fn poll(&mut self, check: &HealthCheck) -> Sender {
        let room = (INPUT_BYTES_MAX - self.input.len()) as u64;
        let input = &mut self.input;
        let read = self
            .socket
            .configure(|socket| socket.take(room).read_to_end(input).map(drop));
        let is_open = read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        if input.ends_with(&check.request) {
            let answer = [&check.answer, check.full_suffix].concat();
            // The balancer repeats a check that has failed.
            let _ = self
                .socket
                .configure(|mut socket| socket.write_all(&answer));
            return Sender::Balancer;
        }
        let is_like = |start: &&[u8]| input.starts_with(start) || start.starts_with(input);
        let may_be_check = is_like(&&check.request[..]) || PROXY_SIGNATURES.iter().any(is_like);
        if !may_be_check || input.len() == INPUT_BYTES_MAX {
            Sender::Client
        } else if is_open {
            Sender::Unknown
        } else {
            // A check of the port connects and closes.
            Sender::Balancer
        }
    }
}

#[derive(Default)]
struct Queue {
    sockets: VecDeque<Waiting>,
    /// Whether a task polls the sockets.
    is_polled: bool,
}

/// The waiting sockets of a set of listeners.
#[derive(Clone, Default)]
pub(crate) struct Overflow(Arc<Mutex<Queue>>);

impl std::fmt::Debug for Overflow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Overflow")
    }
}

impl Overflow {
    /// Closes `socket`, after it has got the answer to a `check`. Logs the refusal of a client.
    pub(crate) fn refuse(
        &self,
        socket: TcpStream,
        peer: SocketAddr,
        check: Option<HealthCheck>,
        log: &Arc<RefusalLog>,
    ) {
        // The simulation has no load balancer.
        let Some(check) = check.filter(|_| !leveret_host::is_simulated()) else {
            return report(log, peer);
        };
        let mut queue = self.0.lock();
        queue.sockets.push_back(Waiting {
            socket,
            peer,
            input: Vec::new(),
            deadline: Instant::now() + WAIT_TIMEOUT,
        });
        queue.sweep(&check, log);
        if std::mem::replace(&mut queue.is_polled, true) {
            return;
        }
        let (queue, log) = (Arc::clone(&self.0), Arc::clone(log));
        leveret_host::spawn(async move {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let mut queue = queue.lock();
                queue.sweep(&check, &log);
                if queue.sockets.is_empty() {
                    queue.is_polled = false;
                    return;
                }
            }
        });
    }
}

impl Queue {
    /// Closes the sockets whose senders are known, and those that may wait no longer.
    fn sweep(&mut self, check: &HealthCheck, log: &Arc<RefusalLog>) {
        let now = Instant::now();
        self.sockets
            .retain_mut(|waiting| match waiting.poll(check) {
                Sender::Unknown if now < waiting.deadline => true,
                Sender::Balancer => false,
                Sender::Client | Sender::Unknown => {
                    report(log, waiting.peer);
                    false
                }
            });
        let excess = self.sockets.len().saturating_sub(WAITING_MAX);
        for waiting in self.sockets.drain(..excess) {
            report(log, waiting.peer);
        }
    }
}

fn report(log: &Arc<RefusalLog>, peer: SocketAddr) {
    let reason = "too many connections";
    log.report(Refused::of_peer(Ending::Socket, canonical(peer), reason));
}
