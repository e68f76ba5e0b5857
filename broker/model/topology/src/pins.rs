//! Pins, with which a live migration keeps a queue whose consumers are on the other broker.
//!
//! A pin is an ordinary binding, so it is stored and replicated like any other. A pinned queue
//! neither expires nor is deleted with its last consumer.

use crate::{Destination, ExchangeInfo, QueueInfo, Topology};

/// The name of the exchange whose bindings with an empty key are pins.
pub const PIN_EXCHANGE: &str = "leveret-migrate.pins";

impl ExchangeInfo {
    /// Whether the bindings of an exchange are pins.
    pub fn pins_queues(&self) -> bool {
        self.internal && self.name.as_str() == PIN_EXCHANGE
    }
}

impl Topology {
    /// Whether a queue must stay although it is unused.
    pub fn is_pinned(&self, queue: &QueueInfo) -> bool {
        let exchange = self.exchange(&queue.vhost, PIN_EXCHANGE);
        exchange.is_some_and(|exchange| exchange.pins_queues())
            && !queue.is_ending()
            && self.vhost(&queue.vhost).is_some_and(|vhost| {
                let bindings = vhost.bindings_with_key(&Destination::Queue(queue.name.clone()), "");
                bindings
                    .iter()
                    .any(|binding| binding.id.source.as_str() == PIN_EXCHANGE)
            })
    }
}
