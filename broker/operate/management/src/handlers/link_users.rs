//! Keeps a shovel or a federation link from having more permissions than the user who sets it.
//!
//! A URI without a host and without a password connects to this broker with every permission, or
//! with those of any user that it names. An administrator may set such a URI, and so may a user who
//! has every permission in its virtual host. For any other stored user the link runs as that user.
//! An external backend cannot list permissions, so its users must put credentials into the URI.

use leveret_client::amqp::uri::Uri;
use leveret_client::link::{federation, shovel};
use leveret_topology::{Refusal, SetParameter, VHost};
use serde_json::Value;

use crate::call::Call;
use crate::reply::Result;

/// Adds the caller's name to the local URIs of a link where the caller's permissions are restricted.
///
/// # Errors
/// Such a URI names another user, or the caller's permissions are not stored in the broker.
pub(super) fn confine(call: &Call, set: &mut SetParameter) -> Result<()> {
    let (fields, default_vhost): (&[&str], &str) = match set.component.as_str() {
        shovel::COMPONENT => (&["src-uri", "dest-uri"], "/"),
        federation::UPSTREAM => (&["uri"], &set.vhost),
        _ => return Ok(()),
    };
    for field in fields {
        let uris = match set.value.get_mut(field) {
            Some(Value::Array(all)) => all.as_mut_slice(),
            Some(one) => std::slice::from_mut(one),
            None => continue,
        };
        for uri in uris {
            if let Value::String(text) = uri {
                confine_uri(call, text, default_vhost)?;
            }
        }
    }
    Ok(())
}

fn confine_uri(call: &Call, text: &mut String, default_vhost: &str) -> Result<()> {
    let Some(uri) = Uri::parse(text).ok().filter(|uri| uri.host.is_none()) else {
        return Ok(());
    };
    let (user, vhost) = (
        &call.caller.name,
        uri.vhost.as_deref().unwrap_or(default_vhost),
    );
    let identity = call.caller.identity.as_ref();
    let is_stored = identity.is_none_or(|identity| identity.has_stored_permissions());
    let topology = call.topology();
    let is_unrestricted = is_stored
        && (topology.vhost(vhost)).is_some_and(|vhost| has_every_stored_permission(vhost, user));
    if is_unrestricted || uri.user.is_some() && uri.password.is_some() {
        return Ok(());
    }
    if uri.user.is_none() {
        let escaped: String = user.bytes().map(escape).collect();
        *text = text.replacen("://", &format!("://{escaped}@"), 1);
    }
    if is_stored && Uri::parse(text).is_ok_and(|uri| uri.user.as_ref() == Some(user)) {
        return Ok(());
    }
    let reason = match is_stored {
        true => format!("does not have every permission in vhost \"{vhost}\""),
        false => "has its permissions from an external backend".to_owned(),
    };
    Err(Refusal::precondition(format!(
        "Validation failed\n\nuser \"{user}\" {reason}, so the URI needs a user and its password\n"
    ))
    .into())
}

fn escape(byte: u8) -> String {
    match byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    }
}

fn has_every_stored_permission(vhost: &VHost, user: &str) -> bool {
    let matches_all = |source: &str| matches!(source, ".*" | "^.*" | ".*$" | "^.*$");
    let own = vhost.permissions().find(|(name, _)| *name == user);
    let mut topics = vhost.topic_permissions().filter(|(name, ..)| *name == user);
    own.is_some_and(|(_, granted)| {
        [&granted.configure, &granted.write, &granted.read]
            .map(|pattern| matches_all(pattern.source()))
            == [true; 3]
    }) && topics.all(|(.., granted)| {
        matches_all(granted.write.source()) && matches_all(granted.read.source())
    })
}
