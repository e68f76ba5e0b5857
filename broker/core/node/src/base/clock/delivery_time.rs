//! Reads the annotation `x-opt-delivery-time` of AMQP 1.0's `modified` outcome.

use leveret_amqp10_codec::Value;
use leveret_queue::amendment::Amendment;

use super::Clock;

impl Clock {
    /// The steady time at which a consumer wants its requeued message to be delivered again. As in
    /// RabbitMQ, the annotation is a wall time in milliseconds, as a timestamp or an integer.
    pub(super) fn delivery_time_ms(&self, amendment: Amendment<'_>) -> Option<u64> {
        let mut annotations = amendment.annotations();
        let (_, mut encoded) = annotations.find(|(name, _)| *name == b"x-opt-delivery-time")?;
        let wall_ms: u64 = match Value::read(&mut encoded).ok()? {
            Value::Timestamp(ms) => ms.try_into().ok()?,
            other => other.number().ok()?,
        };
        Some(wall_ms.saturating_add_signed(self.stepped_ms().saturating_neg()))
    }
}
