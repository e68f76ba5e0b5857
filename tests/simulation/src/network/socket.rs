//! The sockets through which processes use the simulated network.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use leveret_host::net::{self, Acceptor, Connecting, Socket};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{End, Network, Port, RETRANSMIT_MS, Segment, ip, wake, with};
use crate::budgets::meter;
use crate::kernel::{Process, now_ms, sleep};
use crate::trace;

/// A connect sends this many SYN segments, a second apart.
const CONNECT_ATTEMPTS: u32 = 120;
const INTER_NODE_PORT: u16 = 25672;
const FIRST_EPHEMERAL_PORT: usize = 32768;
/// The running time in which a process cleans up after it has closed a socket.
const CLEANUP_MS: u64 = 300;
const CLEANUP_POLL_MS: u64 = 20;

/// The socket calls of the running process.
pub(crate) struct Sockets;

impl net::Network for Sockets {
    fn connect(&self, address: SocketAddr) -> Connecting {
        Box::pin(async move { Ok(Box::new(connect(address).await?) as Box<dyn Socket>) })
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Acceptor>> {
        let process = Process::current();
        let machine = process.machine;
        if with(|network| network.is_listening(machine, address.port())) {
            return Err(ErrorKind::AddrInUse.into());
        }
        let port = Port {
            process,
            backlog: VecDeque::new(),
            acceptor: None,
        };
        with(|network| network.ports.insert((machine, address.port()), port));
        Ok(Box::new(Listener { machine, address }))
    }

    fn lookup(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let pod = host.strip_prefix("pod-").and_then(|id| id.parse().ok());
        if pod.is_some() && with(|network| network.is_pod_dns_down) {
            return Err(ErrorKind::TimedOut.into());
        }
        let machine = match host {
            _ if pod.is_some() => pod.filter(|pod| with(|network| network.pods.contains(pod))),
            "localhost" => Some(Process::current().machine),
            _ => host.strip_prefix('n').and_then(|id| id.parse().ok()),
        };
        Ok(vec![ip(machine.ok_or(ErrorKind::NotFound)?)])
    }
}

pub(crate) async fn connect(address: SocketAddr) -> io::Result<Stream> {
    let from = Process::current().machine;
    let to = match address.ip() {
        IpAddr::V4(ip) if !ip.is_loopback() => ip.octets()[3].into(),
        _ => from,
    };
    for _ in 0..CONNECT_ATTEMPTS {
        sleep(with(|network| network.latency_ms(from, to))).await;
        if with(|network| network.is_open(from, to) && network.is_open(to, from)) {
            let stream = with(|network| network.establish(to, address));
            sleep(with(|network| network.latency_ms(to, from))).await;
            return stream.ok_or(ErrorKind::ConnectionRefused.into());
        }
        sleep(1000).await;
    }
    Err(ErrorKind::TimedOut.into())
}

impl Network {
    fn establish(&mut self, to: usize, address: SocketAddr) -> Option<Stream> {
        if self.link(Process::current().machine, to).rejects > 0 {
            return None;
        }
        let port = self.ports.get_mut(&(to, address.port()))?;
        let (end, client) = (self.ends.len(), Process::current());
        let number = FIRST_EPHEMERAL_PORT + end / 2 % FIRST_EPHEMERAL_PORT;
        let local = SocketAddr::new(ip(client.machine), number as u16);
        for (process, address) in [(client, local), (Rc::clone(&port.process), address)] {
            self.ends.push(End {
                process,
                address,
                in_flight: VecDeque::new(),
                unread_bytes: 0,
                received: VecDeque::new(),
                has_sent_fin: false,
                has_received_fin: false,
                is_closed: false,
                error: None,
                user_timeout_ms: u64::MAX,
                reader: None,
                writer: None,
            });
        }
        port.backlog.push_back(end ^ 1);
        wake(&mut port.acceptor);
        Some(Stream(end))
    }
}

#[derive(Debug)]
struct Listener {
    machine: usize,
    address: SocketAddr,
}

impl Acceptor for Listener {
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Box<dyn Socket>>> {
        let accepted = with(|network| {
            let port = network
                .ports
                .get_mut(&(self.machine, self.address.port()))?;
            port.acceptor = Some(cx.waker().clone());
            port.backlog.pop_front()
        });
        match accepted {
            Some(end) => Poll::Ready(Ok(Box::new(Stream(end)))),
            None => Poll::Pending,
        }
    }

    fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        with(|network| {
            let port = network.ports.remove(&(self.machine, self.address.port()));
            for end in port.into_iter().flat_map(|port| port.backlog) {
                network.close(end);
            }
        });
    }
}

/// The other end of a [`Stream`], which can outlive it.
#[derive(Clone, Copy)]
pub(crate) struct RemoteEnd(usize);

impl RemoteEnd {
    /// Waits until the process at this end has died, or has closed the socket and cleaned up.
    pub(crate) async fn released(self) {
        let process = with(|network| Rc::clone(&network.ends[self.0].process));
        let mut cleanup_ms = 0;
        while !process.is_dead() && cleanup_ms < CLEANUP_MS {
            if !process.is_frozen() && with(|network| network.ends[self.0].is_closed) {
                cleanup_ms += CLEANUP_POLL_MS;
            }
            sleep(CLEANUP_POLL_MS).await;
        }
    }
}

/// One end of a connection.
#[derive(Debug)]
pub(crate) struct Stream(usize);

impl Stream {
    pub(crate) fn remote_end(&self) -> RemoteEnd {
        RemoteEnd(self.0 ^ 1)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        with(|network| network.close(self.0));
    }
}

impl Socket for Stream {
    fn local_addr(&self) -> SocketAddr {
        with(|network| network.ends[self.0].address)
    }

    fn peer_addr(&self) -> SocketAddr {
        with(|network| network.ends[self.0 ^ 1].address)
    }

    fn set_keepalive(&self, interval: Duration) {
        let end = self.0;
        Process::current().spawn(async move {
            loop {
                sleep(interval.as_millis() as u64).await;
                if with(|network| network.ends[end].error.is_some()) {
                    return;
                }
                with(|network| network.send(end, Segment::Keepalive));
            }
        });
    }

    fn set_user_timeout(&self, timeout: Duration) {
        with(|network| network.ends[self.0].user_timeout_ms = timeout.as_millis() as u64);
    }
}

/// Reads or writes. tokio makes no system call for a socket that it knows not to be ready.
fn transfer<T>(operation: impl FnOnce(&mut Network) -> Poll<T>) -> Poll<T> {
    let result = meter::uncounted(|| with(operation));
    if result.is_ready() {
        meter::count_system_call();
    }
    result
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        transfer(|network| {
            let end = &mut network.ends[self.0];
            if end.received.is_empty() && !end.has_received_fin {
                end.reader = Some(cx.waker().clone());
                return end
                    .error
                    .map_or(Poll::Pending, |e| Poll::Ready(Err(e.into())));
            }
            let space = buf.remaining();
            while let Some(bytes) = end.received.front_mut().filter(|_| buf.remaining() > 0) {
                buf.put_slice(&bytes.split_to(bytes.len().min(buf.remaining())));
                if bytes.is_empty() {
                    end.received.pop_front();
                }
            }
            let sender = &mut network.ends[self.0 ^ 1];
            sender.unread_bytes -= space - buf.remaining();
            wake(&mut sender.writer);
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        transfer(|network| {
            let end = &mut network.ends[self.0];
            if end.error.is_some() || end.has_sent_fin {
                return Poll::Ready(Err(end.error.unwrap_or(ErrorKind::BrokenPipe).into()));
            }
            let space = network.window_bytes - end.unread_bytes;
            if space == 0 {
                if end.writer.replace(cx.waker().clone()).is_none() {
                    network.due.insert((now_ms() + RETRANSMIT_MS, self.0));
                    wake(&mut network.carrier);
                }
                return Poll::Pending;
            }
            let mut len = space.min(bufs.iter().map(|buf| buf.len()).sum());
            if len == 0 {
                return Poll::Ready(Ok(0));
            }
            if network.random.one_in(network.short_one_in) {
                len = network.random.between(1, len as u64) as usize;
            }
            let mut bytes = Vec::with_capacity(len);
            for buf in bufs {
                bytes.extend_from_slice(&buf[..buf.len().min(len - bytes.len())]);
            }
            end.unread_bytes += len;
            let ports = [self.0, self.0 ^ 1].map(|end| network.ends[end].address.port());
            if ports.contains(&INTER_NODE_PORT) {
                // The keys of TLS do not follow the seed. The host digests the frames instead.
                trace::digest(len as u64);
            } else {
                trace::digest_bytes(&bytes);
            }
            network.send(self.0, Segment::Data(bytes.into()));
            Poll::Ready(Ok(len))
        })
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        with(|network| {
            let end = &mut network.ends[self.0];
            if !std::mem::replace(&mut end.has_sent_fin, true) && end.error.is_none() {
                network.send(self.0, Segment::Fin);
            }
        });
        Poll::Ready(Ok(()))
    }
}
