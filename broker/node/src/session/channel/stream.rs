//! Streams: a consumer's start position, message offsets, and the operations that
//! streams refuse. Error texts are those of RabbitMQ 3.10.

use leveret_protocol::{FieldTable, FieldValue, ReplyCode};
use leveret_queue::{Seq, Start};
use leveret_topology::{QueueInfo, QueueType, parse_max_age};

use super::settle::Unacked;
use super::{SessionChannel, Subscribe};
use crate::session::Fault;

/// The basic.consume argument with the start position, and the delivery header with the offset.
pub(super) const OFFSET: &str = "x-stream-offset";

fn is_stream(queue: &QueueInfo) -> bool {
    queue.kind == QueueType::Stream
}

/// Converts a sequence number, which starts at 1, to an offset, which starts at 0.
pub(super) fn offset(seq: Seq) -> i64 {
    i64::try_from(seq.saturating_sub(1)).unwrap_or(i64::MAX)
}

/// Refuses, with 540, a method that would remove messages from a stream.
pub(crate) fn refuse(method: &str, queue: &QueueInfo) -> Result<(), Fault> {
    match is_stream(queue) {
        true => Err(not_supported(method, queue)),
        false => Ok(()),
    }
}

fn not_supported(what: &str, stream: &QueueInfo) -> Fault {
    let stream = stream.resource();
    let text = format!("{what} not supported by stream queues {stream}");
    Fault::new(ReplyCode::NotImplemented, text)
}

/// Reads the start position from arguments that have been validated. `now_ms` is the queue time,
/// and `at_wall` converts a date to it.
fn start(arguments: &FieldTable, now_ms: u64, at_wall: impl Fn(u64) -> u64) -> Start {
    let value = match arguments.get(OFFSET) {
        None => return Start::Next,
        Some(FieldValue::Timestamp(seconds)) => {
            return Start::Since(at_wall(seconds.saturating_mul(1000)));
        }
        Some(value) => value,
    };
    if let Some(offset) = value.as_integer() {
        return Start::From(u64::try_from(offset).unwrap_or(0).saturating_add(1));
    }
    match value.as_text() {
        Some("first") => Start::First,
        Some("last") => Start::Last,
        Some(age) => parse_max_age(age).map_or(Start::Next, |age_ms| {
            Start::Since(now_ms.saturating_sub(age_ms))
        }),
        None => Start::Next,
    }
}

impl SessionChannel {
    /// Validates a stream consumer and returns its start position; `None` if the queue is not a
    /// stream.
    pub(super) fn start(
        &self,
        queue: &QueueInfo,
        request: &Subscribe<'_>,
        time: &crate::QueueTime,
    ) -> Result<Option<Start>, Fault> {
        if !is_stream(queue) {
            return Ok(None);
        }
        let stream = queue.resource();
        if self.prefetch == 0 {
            let text = format!("consumer prefetch count is not set for '{stream}'");
            return Err(Fault::precondition(text));
        }
        if request.no_ack {
            return Err(not_supported("automatic acknowledgement", queue));
        }
        if self.limiter.as_ref().is_some_and(|l| l.limit() > 0) {
            let text = format!("{stream} does not support global qos");
            return Err(Fault::new(ReplyCode::NotImplemented, text));
        }
        Ok(Some(start(request.arguments, time.now_ms(), |ms| {
            time.at_wall(ms)
        })))
    }

    /// Refuses basic.nack, basic.reject and basic.recover if they cover a delivery from a stream.
    /// They cover `tag` and, with `multiple`, all earlier tags, or every tag if `tag` is 0.
    pub(super) fn refuse_stream_nack(&self, tag: u64, multiple: bool) -> Result<(), Fault> {
        if !self.consumers.has_streams() {
            return Ok(());
        }
        let stream_of = |unacked: &Unacked| {
            let mut streams = self.consumers.iter().filter(|c| c.is_stream);
            streams.find(|c| c.subscription.queue.id.0 == unacked.queue)
        };
        // Look a single tag up directly, so that rejecting many deliveries one by one does not take
        // quadratic time.
        let found = match multiple {
            false => self.tags.get(tag).and_then(stream_of),
            true => {
                let mut meant = self
                    .tags
                    .iter()
                    .take_while(|(at, _)| tag == 0 || *at <= tag);
                meant.find_map(|(_, unacked)| stream_of(unacked))
            }
        };
        match found {
            Some(consumer) => Err(not_supported(
                "basic.nack and basic.reject",
                &consumer.subscription.queue,
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_argument_selects_the_start_position() {
        const NOW_MS: u64 = 10_000_000;
        let start = |value: FieldValue| {
            let mut arguments = FieldTable::new();
            arguments.insert(OFFSET, value);
            start(&arguments, NOW_MS, |ms| ms)
        };
        let cases = [
            (FieldValue::from("first"), Start::First),
            (FieldValue::from("last"), Start::Last),
            (FieldValue::from("next"), Start::Next),
            (FieldValue::from("1h"), Start::Since(NOW_MS - 3_600_000)),
            (FieldValue::from("7D"), Start::Since(0)),
            (FieldValue::Timestamp(5), Start::Since(5000)),
            (FieldValue::Long(0), Start::From(1)),
            (FieldValue::Long(99), Start::From(100)),
            (FieldValue::Long(-7), Start::From(1)),
        ];
        for (value, expected) in cases {
            assert_eq!(start(value.clone()), expected, "{value:?}");
        }
        assert_eq!(
            super::start(&FieldTable::new(), NOW_MS, |ms| ms),
            Start::Next
        );
        assert_eq!((offset(1), offset(100)), (0, 99));
    }
}
