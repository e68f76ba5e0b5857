//! Adapts the shovels and upstreams of an import to the broker that gets them.

use leveret_client::amqp::uri::{Uri, VHOST};
use leveret_client::link::shovel;
use leveret_topology::SetParameter;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

/// Points a shovel's ends in the exported virtual host `original` at the one that gets the shovel.
/// Otherwise the copy would consume the original's queue. Returns whether any end has changed.
pub(super) fn follow_vhost(set: &mut SetParameter, original: &str) -> bool {
    if set.component != shovel::COMPONENT || set.vhost == original {
        return false;
    }
    let mut has_changed = false;
    for field in ["src-uri", "dest-uri"] {
        let uris = match set.value.get_mut(field) {
            Some(Value::Array(all)) => all.as_mut_slice(),
            Some(one) => std::slice::from_mut(one),
            None => continue,
        };
        for uri in uris {
            if let Some(moved) = uri
                .as_str()
                .and_then(|text| moved(text, original, &set.vhost))
            {
                (*uri, has_changed) = (moved.into(), true);
            }
        }
    }
    has_changed
}

/// The URI `text` with the virtual host `to`, if it names the virtual host `from` of this broker.
fn moved(text: &str, from: &str, to: &str) -> Option<String> {
    let uri = Uri::parse(text).ok()?;
    if uri.host.is_some() || uri.vhost.as_deref().unwrap_or(VHOST) != from {
        return None;
    }
    let (scheme, rest) = text.split_once("://")?;
    let (place, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
    let login = place.split('/').next()?;
    let to = utf8_percent_encode(to, NON_ALPHANUMERIC);
    Some(format!("{scheme}://{login}/{to}{query}"))
}

#[cfg(test)]
mod tests {
    use super::moved;

    #[test]
    fn only_local_uris_of_the_original_vhost_move() {
        for (uri, from, expected) in [
            ("amqp:///a", "a", Some("amqp:///b%2Fc")),
            ("amqp://", "/", Some("amqp:///b%2Fc")),
            (
                "amqp://u:p@/a?heartbeat=5",
                "a",
                Some("amqp://u:p@/b%2Fc?heartbeat=5"),
            ),
            ("amqp:///other", "a", None),
            ("amqp://host/a", "a", None),
        ] {
            assert_eq!(moved(uri, from, "b/c").as_deref(), expected, "{uri}");
        }
    }
}
