//! Streams: a consumer's start position and filter, message offsets, and the operations that
//! streams refuse. Error texts are those of RabbitMQ 3.10.

use leveret_amqp_codec::{FieldTable, FieldValue, ReplyCode};
use leveret_amqp10_codec::StreamFilter;
use leveret_queue::{Seq, Start};
use leveret_topology::wording::either;
use leveret_topology::{QueueInfo, QueueType, Resource, parse_max_age};

use super::{SessionChannel, Subscribe};
use crate::session::{ClientSession, Fault};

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
    if is_stream(queue) {
        Err(not_supported(method, queue.resource()))
    } else {
        Ok(())
    }
}

fn not_supported(what: &str, stream: Resource<'_>) -> Fault {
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

/// The values of the header `x-stream-filter-value` that a consumer asks for.
#[derive(Debug)]
pub(super) struct Filter(StreamFilter);

impl Filter {
    /// Reads `x-stream-filter`, which has been validated as a string or an array of them.
    pub(super) fn of(arguments: &FieldTable) -> Option<Filter> {
        let values = match arguments.get("x-stream-filter")? {
            one @ FieldValue::LongStr(_) => std::slice::from_ref(one),
            other => other.as_array()?,
        };
        let values = values.iter().filter_map(FieldValue::as_longstr);
        Some(Filter(StreamFilter {
            values: values.map(<[u8]>::to_vec).collect(),
            matches_unfiltered: arguments.get("x-stream-match-unfiltered")
                == Some(&FieldValue::Bool(true)),
        }))
    }

    pub(super) fn matches(&self, properties: &[u8]) -> bool {
        self.0.matches(properties)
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
        has_credit: bool,
    ) -> Result<Option<Start>, Fault> {
        if !is_stream(queue) {
            return Ok(None);
        }
        self.check_stream_consumer(queue.resource(), request, self.prefetch > 0 || has_credit)?;
        Ok(Some(start(request.arguments, time.now_ms(), |ms| {
            time.at_wall(ms)
        })))
    }

    fn check_stream_consumer(
        &self,
        stream: Resource<'_>,
        request: &Subscribe<'_>,
        has_window: bool,
    ) -> Result<(), Fault> {
        if !has_window {
            let text = format!(
                "consumer prefetch count is not set for {}",
                either(format!("'{stream}'"), format!("stream {stream}"))
            );
            return Err(Fault::precondition(text));
        }
        if request.no_ack {
            let kind = either("stream queues", "stream");
            let text = format!("automatic acknowledgement not supported by {kind} {stream}");
            return Err(Fault::new(ReplyCode::NotImplemented, text));
        }
        if self.limiter.as_ref().is_some_and(|l| l.limit() > 0) {
            let text = format!("{stream} does not support global qos");
            return Err(Fault::new(ReplyCode::NotImplemented, text));
        }
        Ok(())
    }

    /// Checks a consumer before its queue is declared with the type `kind`. `has_window` is set if
    /// the consumer will have a prefetch or link credit.
    ///
    /// # Errors
    /// The refusal that the consumer would meet.
    pub fn check_consumer(
        &self,
        client: &mut ClientSession,
        request: &Subscribe<'_>,
        kind: QueueType,
        has_window: bool,
    ) -> Result<(), Fault> {
        self.admit_consumer(client, request.tag)?;
        let queue = Resource::queue(&client.principal.vhost, &request.queue);
        leveret_topology::check_consumer_of(queue, kind, request.arguments)?;
        match kind {
            QueueType::Stream => self.check_stream_consumer(queue, request, has_window),
            _ => Ok(()),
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
