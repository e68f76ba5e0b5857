//! Turns the properties and headers of a message into the headers of a request to a webhook.
//!
//! A publisher chooses these texts. Percent-encoding keeps line breaks out of the request, and a
//! prefix keeps the message's headers apart from those that a server or a proxy trusts.

use leveret_amqp_codec::method::BasicPublish;
use leveret_amqp_codec::properties::{PropertiesRef, Property};
use leveret_lines::{PROPERTY_NAMES, property_number};
use leveret_topology::arguments_to_json;
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_encode};

const ESCAPED_IN_VALUES: &AsciiSet = &CONTROLS.add(b'%');
const ESCAPED_IN_NAMES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
/// The most headers of a message that is posted.
const HEADERS_MAX: usize = 1000;

/// The names and values of the headers that `shovel` sends with a message.
///
/// # Errors
/// The message's headers are unreadable, or too many.
pub(crate) fn of(
    shovel: &str,
    publish: &BasicPublish,
    properties: &[u8],
) -> Result<Vec<(String, String)>, String> {
    let properties = PropertiesRef::new(properties);
    let table = (properties.decode_headers()).map_err(|error| error.to_string())?;
    if table.len() > HEADERS_MAX {
        return Err(format!("it has more than {HEADERS_MAX} headers"));
    }
    let mut headers = Vec::new();
    let mut add = |name: &str, value: &[u8]| {
        let value = percent_encode(value, ESCAPED_IN_VALUES);
        headers.push((name.to_owned(), value.to_string()));
    };
    let content_type = properties.content_type();
    add(
        "content-type",
        content_type.unwrap_or(b"application/octet-stream"),
    );
    add("x-shovel", shovel.as_bytes());
    add("x-exchange", publish.exchange.as_bytes());
    add("x-routing-key", publish.routing_key.as_bytes());
    for (property, raw) in properties.iter() {
        let name = format!("x-{}", PROPERTY_NAMES[property as usize].replace('_', "-"));
        match property_number(property, raw) {
            Some(number) => add(&name, number.to_string().as_bytes()),
            None if matches!(property, Property::ContentType | Property::Headers) => {}
            None => add(&name, raw),
        }
    }
    let json = arguments_to_json(&table);
    for (name, value) in table.iter() {
        let encoded = percent_encode(name.as_bytes(), ESCAPED_IN_NAMES);
        let header = format!("x-header-{encoded}");
        match value.as_longstr() {
            Some(text) => add(&header, text),
            None => add(
                &header,
                json[&*name.to_string_lossy()].to_string().as_bytes(),
            ),
        }
    }
    Ok(headers)
}
