//! Applies the amendment with which a message has left its queue.

use std::borrow::Cow;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp_codec::properties::PropertiesEdit;
use leveret_amqp10_codec::message::added;
use leveret_queue::Message;
use leveret_topology::{QueueInfo, QuorumRules};

/// A message's stored properties, with the failed deliveries and the annotations that consumers of
/// its queue have added.
#[inline]
pub fn amended_properties(message: &Message) -> Cow<'_, [u8]> {
    let Some(amendment) = message.amendment() else {
        return message.properties().into();
    };
    let annotations = Vec::from_iter(amendment.annotations());
    added::amend(message.properties(), amendment.failures, &annotations).into()
}

/// The headers that count the earlier deliveries of a message from `queue`.
pub fn count_headers(
    queue: &QueueInfo,
    message: &Message,
    delivery_count: Option<u32>,
) -> impl Iterator<Item = (&'static str, i64)> + use<> {
    let counted = i64::from(delivery_count.unwrap_or(0));
    let acquired = if QuorumRules::of(queue).counts_only_failures() {
        counted + i64::from(message.uncounted_requeues())
    } else {
        0
    };
    let headers = [
        ("x-acquired-count", acquired),
        ("x-delivery-count", counted),
    ];
    headers.into_iter().filter(|(_, count)| *count > 0)
}

/// Returns `properties` with the [`count_headers`], if the message has any.
#[inline]
pub(crate) fn with_counts(
    properties: &[u8],
    queue: &QueueInfo,
    message: &Message,
    delivery_count: Option<u32>,
) -> Option<Vec<u8>> {
    let has_counts = delivery_count.is_some() || message.uncounted_requeues() > 0;
    has_counts.then(|| add_counts(properties, queue, message, delivery_count))
}

#[cold]
fn add_counts(
    properties: &[u8],
    queue: &QueueInfo,
    message: &Message,
    delivery_count: Option<u32>,
) -> Vec<u8> {
    let mut headers = PropertiesRef::new(properties)
        .decode_headers()
        .unwrap_or_default();
    for (name, count) in count_headers(queue, message, delivery_count) {
        headers.insert(name, leveret_amqp_codec::FieldValue::Long(count));
    }
    PropertiesEdit::new(properties).headers(&headers).to_bytes()
}
