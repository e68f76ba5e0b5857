//! A relay that looks like a broker and keeps nothing: what a publisher sends goes straight to the
//! consumer's socket, in the thread that read it.
//!
//! It serves three ends: what a broker that does next to nothing gives on this machine, the cost of the
//! generator itself, and, with a fault switched on, the proof that the verdict finds faults. It is no bound: a thread for each connection
//! wakes one another more often than a broker needs to that serves several in one.
//! Routing is by routing key as queue name, whatever the exchange. There is no store: a message for
//! a queue without a consumer is dropped. Nothing here is meant for messages of value.

mod connection;
pub mod setup;

use std::collections::HashMap;
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use crate::error::{Context, Error, Result};
use crate::flags::Flags;

/// A fault that the relay commits once every so many messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The message is not delivered.
    Lose,
    /// It is delivered twice.
    Duplicate,
    /// It is delivered again, marked as redelivered.
    Redeliver,
    /// It is delivered after the next one.
    Swap,
    /// An octet of its body changes.
    Corrupt,
    /// It is confirmed with basic.nack and not delivered.
    Nack,
    /// It is delivered and never confirmed.
    Forget,
    /// Nothing of the connection is read for [`STALL`].
    Stall,
    /// The connection ends.
    HangUp,
}

/// How long a stall takes.
pub const STALL: Duration = Duration::from_millis(300);

/// What all connections share.
#[derive(Default)]
pub struct Relay {
    queues: Mutex<HashMap<Vec<u8>, Arc<Queue>>>,
    fault: Option<(Fault, u64)>,
}

/// The consumers of a queue.
#[derive(Default)]
pub struct Queue {
    outlets: Mutex<Vec<Arc<Outlet>>>,
    turn: AtomicU64,
}

/// One subscription.
pub struct Outlet {
    /// The consumer's connection.
    pub writer: Writer,
    /// Consumer tag.
    pub tag: String,
    /// Channel of the subscription.
    pub channel: u16,
    /// Delivery tags given out.
    pub delivered: AtomicU64,
}

/// The sending half of a connection. Whole frames only.
#[derive(Clone)]
pub struct Writer(Arc<Mutex<TcpStream>>);

impl Writer {
    /// Sends `frames`, waiting as long as the peer does not read.
    ///
    /// # Errors
    /// The connection is gone.
    pub fn send(&self, frames: &[u8]) -> Result<()> {
        self.send_after(|| (), frames)
    }

    /// Calls `first` and then writes `frames`. No other thread writes in between.
    fn send_after(&self, first: impl FnOnce(), frames: &[u8]) -> Result<()> {
        let mut stream = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        first();
        stream.write_all(frames).context("relay: writing")
    }
}

impl Relay {
    /// With a fault in each so-many-th message.
    pub fn new(fault: Option<(Fault, u64)>) -> Self {
        Relay {
            fault,
            ..Relay::default()
        }
    }

    /// Adds a consumer to a queue.
    pub fn subscribe(&self, queue: &[u8], outlet: Outlet) {
        let queue = self.queue(queue);
        queue
            .outlets
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(Arc::new(outlet));
    }

    /// The consumer whose turn it is.
    pub fn outlet(&self, queue: &[u8]) -> Option<Arc<Outlet>> {
        let queue = self.queue(queue);
        let outlets = queue.outlets.lock().unwrap_or_else(PoisonError::into_inner);
        let turn = queue.turn.fetch_add(1, Relaxed) as usize;
        outlets.get(turn % outlets.len().max(1)).cloned()
    }

    /// Takes all consumers of a connection out.
    pub fn forget(&self, writer: &Writer) {
        let queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        for queue in queues.values() {
            let mut outlets = queue.outlets.lock().unwrap_or_else(PoisonError::into_inner);
            outlets.retain(|outlet| !Arc::ptr_eq(&outlet.writer.0, &writer.0));
        }
    }

    fn queue(&self, name: &[u8]) -> Arc<Queue> {
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(queues.entry(name.to_vec()).or_default())
    }

    /// Serves every connection that `listener` accepts, each on a thread of its own.
    ///
    /// # Errors
    /// The listener failed.
    pub fn serve(self: Arc<Self>, listener: &TcpListener) -> Result<()> {
        loop {
            let (stream, _) = listener.accept().context("relay: accepting")?;
            let relay = Arc::clone(&self);
            // A connection that ends badly is the peer's affair.
            thread::spawn(move || drop(connection::serve(&relay, stream)));
        }
    }
}

/// `relay --listen ADDRESS [--fault KIND:EVERY]`: runs until it is killed.
///
/// # Errors
/// The address cannot be bound.
pub fn relay(mut flags: Flags) -> Result<bool> {
    let address = flags
        .text("listen")?
        .unwrap_or_else(|| "127.0.0.1:5679".into());
    let fault = flags
        .text("fault")?
        .map(|text| parse_fault(&text))
        .transpose()?;
    flags.finish()?;
    let listener = TcpListener::bind(&address).context(format!("binding {address}"))?;
    let address = listener.local_addr().context("binding")?;
    eprintln!("relaying on {address}; this is no broker, messages are not kept");
    Arc::new(Relay::new(fault)).serve(&listener).map(|()| true)
}

fn parse_fault(text: &str) -> Result<(Fault, u64)> {
    let bad = || {
        Error::Usage(format!(
            "--fault {text:?}: lose, duplicate, redeliver, swap, corrupt, nack, forget, stall or hangup, then :N for each N-th"
        ))
    };
    let (kind, every) = text.split_once(':').ok_or_else(bad)?;
    let kind = match kind {
        "lose" => Fault::Lose,
        "duplicate" => Fault::Duplicate,
        "redeliver" => Fault::Redeliver,
        "swap" => Fault::Swap,
        "corrupt" => Fault::Corrupt,
        "nack" => Fault::Nack,
        "forget" => Fault::Forget,
        "stall" => Fault::Stall,
        "hangup" => Fault::HangUp,
        _ => return Err(bad()),
    };
    let every = every
        .parse()
        .ok()
        .filter(|&n: &u64| n > 0)
        .ok_or_else(bad)?;
    Ok((kind, every))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::Client;
    use crate::uri::Uri;

    /// The relay keeps nothing, so it would drop a message published before the subscription.
    #[test]
    fn consumer_is_subscribed_when_consume_ok_arrives() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let uri = Uri::parse(&format!("amqp://{}", listener.local_addr().unwrap())).unwrap();
        let relay = Arc::new(Relay::new(None));
        let serving = Arc::clone(&relay);
        thread::spawn(move || serving.serve(&listener));
        let mut client = Client::open(&uri).unwrap();
        for queue in (0..5000).map(|number| format!("queue-{number}")) {
            client.consume(&queue, "tag", true).unwrap();
            assert!(relay.outlet(queue.as_bytes()).is_some(), "{queue}");
        }
    }
}
