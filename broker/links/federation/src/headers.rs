//! Records a hop in the headers of a message, in RabbitMQ's format.

use leveret_amqp_codec::properties::{PropertiesEdit, Property};
use leveret_amqp_codec::{FieldTable, FieldValue, PropertiesRef};
use leveret_amqp10_codec::with_checked_original;
use leveret_client::amqp::Delivery;
use leveret_topology::RECEIVED_FROM;

/// Collects the values that a client put into a header that the broker needs as a list.
const INVALID_HEADERS: &str = "x-invalid-headers";

/// Puts `entry` at the front of the list in the field `name`.
pub(crate) fn prepend(table: &mut FieldTable, name: &str, entry: FieldValue) {
    let mut list = vec![entry];
    match table.remove(name) {
        Some(FieldValue::Array(earlier)) => list.extend(earlier),
        Some(other) => {
            let invalid = table.get(INVALID_HEADERS).and_then(FieldValue::as_table);
            let mut invalid = invalid.cloned().unwrap_or_default();
            let earlier = invalid.get(name).and_then(FieldValue::as_array);
            let values = [&[other], earlier.unwrap_or_default()].concat();
            invalid.insert(name, values);
            table.insert(INVALID_HEADERS, invalid);
        }
        None => {}
    }
    table.insert(name, list);
}

/// The encoded properties of a message after `edit` has changed its headers. Headers that cannot
/// be decoded stay as they are.
pub(crate) fn forwarded_properties(
    delivery: &Delivery,
    trust_user_id: bool,
    edit: impl FnOnce(&mut FieldTable),
) -> Vec<u8> {
    let raw = &delivery.content.properties;
    let mut properties = PropertiesEdit::new(raw);
    if !trust_user_id {
        properties = properties.remove(Property::UserId);
    }
    if let Ok(mut headers) = PropertiesRef::new(raw).decode_headers() {
        edit(&mut headers);
        properties = properties.headers(&headers);
    }
    with_checked_original(properties.to_bytes(), &delivery.content.body)
}

/// Records the hop of an exchange link. `hop` has the fields that all its messages share.
pub(crate) fn add_exchange_hop(headers: &mut FieldTable, hop: &FieldTable, delivery: &Delivery) {
    let mut hop = hop.clone();
    hop.insert("redelivered", delivery.redelivered);
    prepend(headers, RECEIVED_FROM, hop.into());
}

/// Records the hop of a queue link. A message may pass a link any number of times, so the link has
/// one entry with a count.
pub(crate) fn add_queue_hop(headers: &mut FieldTable, hop: &FieldTable, delivery: &Delivery) {
    let mut visits = 0;
    match headers.get(RECEIVED_FROM).and_then(FieldValue::as_array) {
        Some(path) => {
            let is_this_link = |entry: &FieldValue| {
                let has = |table: &FieldTable| hop.iter().all(|(k, v)| table.get(k) == Some(v));
                entry.as_table().is_some_and(has)
            };
            let (same, others): (Vec<_>, Vec<_>) = path.iter().cloned().partition(is_this_link);
            let count = |entry: &FieldValue| entry.as_table()?.get("visit-count")?.as_integer();
            visits = same.first().and_then(count).unwrap_or(0);
            headers.insert(RECEIVED_FROM, others);
        }
        None => {
            for (name, value) in [
                ("x-original-exchange", &delivery.exchange),
                ("x-original-routing-key", &delivery.routing_key),
            ] {
                headers.insert(name, FieldValue::LongStr(value.as_bytes().to_vec()));
            }
        }
    }
    // The default exchange would route a copy to each queue that `CC` or `BCC` names.
    while let Some(keys) = headers.remove("CC") {
        headers.insert("x-original-cc", keys);
    }
    while headers.remove("BCC").is_some() {}
    let mut hop = hop.clone();
    hop.insert("redelivered", delivery.redelivered);
    hop.insert("visit-count", visits.saturating_add(1));
    prepend(headers, RECEIVED_FROM, hop.into());
}

#[cfg(test)]
mod tests {
    use leveret_amqp_codec::BasicProperties;
    use leveret_client::amqp::short;

    use super::*;

    fn hop(uri: &str) -> FieldTable {
        let mut hop = FieldTable::new();
        hop.insert("uri", uri);
        hop
    }

    fn field(headers: &FieldTable, name: &str) -> Vec<FieldValue> {
        let path = headers.get(RECEIVED_FROM).unwrap().as_array().unwrap();
        let of = |entry: &FieldValue| entry.as_table().unwrap().get(name).unwrap().clone();
        path.iter().map(of).collect()
    }

    #[test]
    fn queue_links_count_visits_and_keep_the_first_route() {
        let mut headers = FieldTable::new();
        headers.insert("CC", vec![FieldValue::from("other")]);
        let mut delivery = Delivery {
            exchange: short("x").unwrap(),
            ..Delivery::default()
        };
        for uri in ["a", "b", "a"] {
            add_queue_hop(&mut headers, &hop(uri), &delivery);
            delivery.exchange = short("").unwrap();
        }
        assert_eq!(field(&headers, "uri"), ["a", "b"].map(FieldValue::from));
        assert_eq!(field(&headers, "visit-count"), [2, 1].map(FieldValue::Long));
        assert_eq!(headers.get("x-original-exchange"), Some(&"x".into()));
        assert!(!headers.contains("CC") && headers.contains("x-original-cc"));
    }

    #[test]
    fn header_of_another_type_is_moved_aside() {
        let mut headers = FieldTable::new();
        headers.insert(RECEIVED_FROM, "text");
        add_exchange_hop(&mut headers, &hop("a"), &Delivery::default());
        assert_eq!(field(&headers, "redelivered"), [FieldValue::Bool(false)]);
        let invalid = headers.get(INVALID_HEADERS).unwrap().as_table().unwrap();
        let kept = FieldValue::Array(vec!["text".into()]);
        assert_eq!(invalid.get(RECEIVED_FROM), Some(&kept));
    }

    #[test]
    fn user_id_is_kept_only_if_trusted() {
        let mut delivery = Delivery::default();
        let properties = BasicProperties {
            user_id: Some(short("ann").unwrap()),
            ..BasicProperties::default()
        };
        delivery.content.properties = properties.to_bytes();
        for trusted in [false, true] {
            let raw = forwarded_properties(&delivery, trusted, |_| {});
            assert_eq!(PropertiesRef::new(&raw).user_id().is_some(), trusted);
        }
    }
}
