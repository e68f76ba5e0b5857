//! One configured address of a set of listeners, and the sockets that listen on it.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use leveret_config::{ListenAddr, NetConfig, TcpOptions};
use leveret_host::net::{TcpListener, TcpStream};

use crate::bind::{BindError, listen};
use crate::unix::UnixListener;

/// An address, with the options that a socket gets when it is bound.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    /// An interface and a port.
    Tcp(ListenAddr, TcpOptions),
    /// A file and its mode.
    Unix(PathBuf, u32),
}

impl Place {
    /// Whether a socket at `other` may keep one from being bound here.
    pub fn collides_with(&self, other: &Place) -> bool {
        match (self, other) {
            (Place::Tcp(own, _), Place::Tcp(other, _)) => own.port != 0 && own.port == other.port,
            (Place::Unix(own, _), Place::Unix(other, _)) => own == other,
            _ => false,
        }
    }
}

/// How the clients of a socket arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Tcp,
    Tls,
    Unix,
}

/// A listening socket.
#[derive(Debug)]
pub(crate) enum Socket {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Socket {
    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Socket::Tcp(listener) => listener.accept().await,
            Socket::Unix(listener) => listener.accept().await,
        }
    }

    pub(crate) fn tcp_address(&self) -> Option<SocketAddr> {
        match self {
            Socket::Tcp(listener) => listener.local_addr().ok(),
            Socket::Unix(_) => None,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Binding {
    pub(crate) place: Place,
    pub(crate) transport: Transport,
    /// Empty while the place is not bound. A host name can have several sockets.
    pub(crate) sockets: Vec<Arc<Socket>>,
}

impl Binding {
    /// The addresses of `net`, not bound yet.
    pub(crate) fn all_of(net: &NetConfig) -> Vec<Binding> {
        let options = TcpOptions {
            backlog: net.tcp.backlog,
            send_buffer_bytes: net.tcp.send_buffer_bytes,
            receive_buffer_bytes: net.tcp.receive_buffer_bytes,
            ..TcpOptions::default()
        };
        let mut all = Vec::new();
        let mut add = |place, transport| {
            all.push(Binding {
                place,
                transport,
                sockets: Vec::new(),
            });
        };
        for (addresses, transport) in [
            (&net.tcp_listeners, Transport::Tcp),
            (&net.tls_listeners, Transport::Tls),
        ] {
            for (at, address) in addresses.iter().enumerate() {
                // As in RabbitMQ, two keys may name one address.
                if address.port == 0 || !addresses[..at].contains(address) {
                    add(Place::Tcp(address.clone(), options.clone()), transport);
                }
            }
        }
        if let Some(path) = &net.unix.path {
            add(Place::Unix(path.clone(), net.unix.mode), Transport::Unix);
        }
        all
    }

    pub(crate) fn is_bound(&self) -> bool {
        !self.sockets.is_empty()
    }

    pub(crate) fn shares_sockets_with(&self, other: &Binding) -> bool {
        let both = self.sockets.first().zip(other.sockets.first());
        both.is_some_and(|(own, other)| Arc::ptr_eq(own, other))
    }

    pub(crate) async fn bind(&mut self) -> Result<(), BindError> {
        match &self.place {
            Place::Tcp(address, options) => {
                let bound = listen(address, options).await?.into_iter();
                self.sockets = bound.map(Socket::Tcp).map(Arc::new).collect();
            }
            Place::Unix(path, mode) => {
                let bound = UnixListener::bind(path, *mode).await;
                let bound = bound.map_err(|source| BindError {
                    address: std::path::absolute(path)
                        .unwrap_or_else(|_| path.clone())
                        .display()
                        .to_string(),
                    source,
                })?;
                self.sockets = vec![Arc::new(Socket::Unix(bound))];
            }
        }
        Ok(())
    }
}
