//! The check that the fuzz target and the mutation test share.

use std::sync::Arc;

use crate::observation::{Destination, Observation, Step};
use crate::reader::Message;
use crate::text::TEXT_BYTES_MAX;
use crate::view::View;

/// Takes a message through a view. `data` is the length of the properties in one byte, the
/// properties and the body.
///
/// # Panics
/// A kept text exceeds its bound, or the delivery of a request does not pair with it.
pub fn fuzz_message(data: &[u8]) {
    let Some((properties, body)) = data
        .split_first()
        .and_then(|(length, rest)| rest.split_at_checked((*length).into()))
    else {
        return;
    };
    let message = Message {
        exchange: b"",
        routing_key: b"queue",
        properties,
        body,
    };
    let client = Arc::default();
    let published = Observation::of_publish(message, Destination::Queue("queue"), false, &client);
    let delivered = Observation::of_delivery(message, "queue", &client);
    if let Some(Observation(Step::Request(call))) = &published {
        let mut texts = [&call.id, &call.name.method]
            .into_iter()
            .chain(&call.request_id);
        assert!(texts.all(|text| text.len() <= TEXT_BYTES_MAX));
        assert!(
            matches!(&delivered, Some(Observation(Step::Sighting { key, .. })) if *key == call.key)
        );
    }
    let mut view = View::new(false, 0);
    for observation in published.into_iter().chain(delivered) {
        view.record(observation, 1);
    }
    view.tick(&[], false, 1 << 60);
    assert!(view.report(None, 0, 1 << 60).rows.len() <= 1);
}
