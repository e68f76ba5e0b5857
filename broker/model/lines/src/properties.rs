//! The names by which users know the properties of a message.

use leveret_amqp_codec::properties::Property;

/// The names in the order of [`Property::ALL`].
pub const PROPERTY_NAMES: [&str; 14] = [
    "content_type",
    "content_encoding",
    "headers",
    "delivery_mode",
    "priority",
    "correlation_id",
    "reply_to",
    "expiration",
    "message_id",
    "timestamp",
    "type",
    "user_id",
    "app_id",
    "cluster_id",
];

/// The property with this name.
pub fn property_named(name: &str) -> Option<Property> {
    PROPERTY_NAMES
        .iter()
        .position(|known| *known == name)
        .map(|at| Property::ALL[at])
}

/// The value of a property that is a number.
pub fn property_number(property: Property, raw: &[u8]) -> Option<u64> {
    matches!(
        property,
        Property::DeliveryMode | Property::Priority | Property::Timestamp
    )
    .then(|| {
        raw.iter()
            .fold(0, |number, byte| number << 8 | u64::from(*byte))
    })
}
