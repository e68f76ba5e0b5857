//! The changes that a migration makes to the properties of a message.

use leveret_amqp_codec::FieldValue;
use leveret_amqp_codec::properties::{PropertiesEdit, PropertiesRef, Property};
use leveret_client::amqp::Delivery;

use super::mover::Outcome;

/// The header that marks a possible duplicate.
pub const AGAIN_HEADER: &str = "x-leveret-migrated-again";
/// The new name of the `CC` header, which would otherwise route the message again.
pub const CC_HEADER: &str = "x-leveret-original-cc";
/// The header that keeps a message's `user_id` when the migrating user may not set it.
pub const USER_HEADER: &str = "x-leveret-original-user-id";
/// The exchange and routing key of a message. The destination applies and removes this header.
const ORIGIN_HEADER: &str = "x-leveret-origin";

/// The properties of a message that moves to `queue`, if they have to change. With `again`, a
/// redelivery is marked. `only_user` is the one `user_id` that the destination accepts, if any.
pub fn properties(
    delivery: &Delivery,
    queue: &str,
    again: bool,
    only_user: Option<&str>,
    outcome: &mut Outcome,
) -> Option<Vec<u8>> {
    let raw = PropertiesRef::new(&delivery.content.properties);
    let again = again && delivery.redelivered;
    let renamed = raw
        .headers()
        .is_some_and(|headers| headers.get(b"CC").is_some());
    let user = raw
        .user_id()
        .filter(|user| only_user.is_some_and(|only| *user != only.as_bytes()));
    let has_route =
        !delivery.exchange.is_empty() || delivery.routing_key.as_bytes() != queue.as_bytes();
    let has_route = has_route
        || raw
            .headers()
            .is_some_and(|all| all.get(ORIGIN_HEADER.as_bytes()).is_some());
    if !has_route && !again && !renamed && user.is_none() {
        return None;
    }
    let mut headers = raw.decode_headers().ok()?;
    let mut edit = PropertiesEdit::new(&delivery.content.properties);
    if has_route {
        let route = [&delivery.exchange, &delivery.routing_key];
        while headers.remove(ORIGIN_HEADER).is_some() {}
        headers.insert(
            ORIGIN_HEADER,
            route
                .map(|it| FieldValue::LongStr(it.as_bytes().to_vec()))
                .to_vec(),
        );
    }
    if again {
        headers.insert(AGAIN_HEADER, true);
        outcome.again += 1;
    }
    if renamed && let Some(value) = headers.remove("CC") {
        headers.insert(CC_HEADER, value);
        outcome.renamed += 1;
    }
    if let Some(user) = user {
        headers.insert(USER_HEADER, FieldValue::LongStr(user.to_vec()));
        edit = edit.remove(Property::UserId);
        outcome.anonymous += 1;
    }
    Some(edit.headers(&headers).to_bytes())
}

/// Adds [`AGAIN_HEADER`] to the properties, unless their headers are malformed.
pub fn mark_again(properties: &[u8]) -> Option<Vec<u8>> {
    let mut headers = PropertiesRef::new(properties).decode_headers().ok()?;
    headers.insert(AGAIN_HEADER, true);
    Some(PropertiesEdit::new(properties).headers(&headers).to_bytes())
}
