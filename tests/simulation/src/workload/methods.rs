//! Constructors for the AMQP methods that several clients send.

use leveret_amqp_codec::ShortStr;
use leveret_amqp_codec::method::{QueueBind, QueueUnbind};

use super::topology::KEY;

pub(super) fn short(text: &str) -> ShortStr {
    ShortStr::truncated(text.as_bytes())
}

pub(super) fn bind(queue: &str, exchange: &str) -> QueueBind {
    QueueBind {
        queue: short(queue),
        exchange: short(exchange),
        routing_key: short(KEY),
        ..Default::default()
    }
}

pub(super) fn unbind(queue: &str, exchange: &str) -> QueueUnbind {
    QueueUnbind {
        queue: short(queue),
        exchange: short(exchange),
        routing_key: short(KEY),
        ..Default::default()
    }
}
