//! Finds out whether a client is gone while the broker does not read its socket.
//!
//! The end of a blocked publisher's stream waits behind its unread data, so no read reports it.
//! Without heartbeats, no write fails either. TCP's keepalive probes get a reset once the client's
//! system has given up on that data, and time out if its host is gone.

use std::io;
use std::time::Duration;

use leveret_host::net::TcpStream;
use leveret_net::Stream;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// A byte stream that runs over a TCP socket.
pub(crate) trait OverTcp {
    fn socket(&self) -> &TcpStream;
}

impl OverTcp for Stream<TcpStream> {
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
    has_keepalive: bool,
}

impl<S> Probe<S> {
    pub fn new() -> Self
    where
        S: OverTcp,
    {
        Probe {
            socket: S::socket,
            has_keepalive: false,
        }
    }

    /// Fails if the socket has an error. The first call turns the keepalive probes on.
    pub fn check(&mut self, stream: &S) -> io::Result<()> {
        let socket = (self.socket)(stream);
        if !std::mem::replace(&mut self.has_keepalive, true) {
            socket.set_keepalive(KEEPALIVE_INTERVAL)?;
        }
        socket.configure(|socket| socket.take_error()?.map_or(Ok(()), Err))
    }
}
