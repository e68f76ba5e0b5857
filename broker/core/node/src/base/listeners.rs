//! The addresses on which the server listens, for reports and for in-process connections.

use std::net::SocketAddr;

use parking_lot::Mutex;

/// The bound addresses. They remain while the listeners are closed.
#[derive(Debug, Default)]
pub struct ListenerAddresses {
    listeners: Mutex<Vec<(SocketAddr, bool)>>,
    http_listeners: Mutex<Vec<(SocketAddr, String)>>,
}

impl ListenerAddresses {
    /// AMQP listener addresses, each with a flag for TLS.
    pub fn listeners(&self) -> Vec<(SocketAddr, bool)> {
        self.listeners.lock().clone()
    }

    /// Records the server's AMQP listener addresses, each with a flag for TLS.
    pub fn set_listeners(&self, listeners: Vec<(SocketAddr, bool)>) {
        *self.listeners.lock() = listeners;
    }

    /// HTTP listener addresses, each with RabbitMQ's name for its protocol.
    pub fn http_listeners(&self) -> Vec<(SocketAddr, String)> {
        self.http_listeners.lock().clone()
    }

    /// Records the server's HTTP listener addresses.
    pub fn set_http_listeners(&self, listeners: Vec<(SocketAddr, String)>) {
        *self.http_listeners.lock() = listeners;
    }
}
