//! Applies the amendment with which a message has left its queue.

use std::borrow::Cow;

use leveret_amqp10_codec::message::added;
use leveret_queue::Message;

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
