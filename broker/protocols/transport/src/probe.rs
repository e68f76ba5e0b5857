//! Finds out whether a client is gone while the broker does not read its socket.
//!
//! The end of a blocked publisher's stream waits behind its unread data, so no read reports it.
//! The task therefore writes to it, and a closed socket answers with a reset. If the client's host
//! is gone, those writes or TCP's keepalive probes time out.

use std::io;
use std::time::Duration;

use leveret_host::net::TcpStream;
use leveret_host::{acknowledge_now, set_user_timeout};
use leveret_net::Stream;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long the host of a blocked client may accept no data. This does not apply to a consumer,
/// whose unread deliveries can fill its window.
const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(100);

/// A byte stream that runs over a TCP socket.
pub(crate) trait OverTcp {
    fn socket(&self) -> &TcpStream;
}

impl OverTcp for Stream {
    fn socket(&self) -> &TcpStream {
        match self {
            Stream::Tcp(socket) => socket,
            Stream::Tls(stream) => stream.get_ref().0,
        }
    }
}

impl<S: OverTcp + ?Sized> OverTcp for Box<S> {
    fn socket(&self) -> &TcpStream {
        S::socket(self)
    }
}

/// Watches the socket under a stream of type `S`.
pub(crate) struct Probe<S> {
    socket: fn(&S) -> &TcpStream,
    /// While the socket is watched: whether it had keepalive probes before.
    had_keepalive: Option<bool>,
}

impl<S> Probe<S> {
    pub fn new() -> Self
    where
        S: OverTcp,
    {
        Probe {
            socket: S::socket,
            had_keepalive: None,
        }
    }

    /// Has TCP acknowledge the input now. A failure only leaves that to the kernel's timer.
    pub fn acknowledge(&self, stream: &S) {
        let _ = (self.socket)(stream).configure(acknowledge_now);
    }

    /// Keeps the probes on while the client `is_blocked`, and fails if it is then disconnected.
    pub fn check(&mut self, stream: &S, is_blocked: bool, is_idle: bool) -> io::Result<()> {
        let socket = (self.socket)(stream);
        if !is_blocked {
            let restore = |was_on| {
                socket.configure(|socket| {
                    set_user_timeout(socket, None)?;
                    socket.set_keepalive(was_on)
                })
            };
            return self.had_keepalive.take().map_or(Ok(()), restore);
        }
        if self.had_keepalive.is_none() {
            let was_on = self.had_keepalive.insert(false);
            socket.configure(|socket| socket.keepalive().map(|is_on| *was_on = is_on))?;
            socket.set_keepalive(KEEPALIVE_INTERVAL)?;
        }
        let timeout = is_idle.then_some(UNANSWERED_TIMEOUT);
        socket.configure(|socket| set_user_timeout(socket, timeout))?;
        // `SO_ERROR` would also report a passing ICMP error of a live connection.
        socket.configure(|socket| socket.peer_addr().map(drop))
    }
}
