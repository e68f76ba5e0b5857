//! Keeps a shovel or a federation link from having more permissions than the user who sets it.
//!
//! A URI without a host and without a password connects to this broker with every permission, or
//! with those of any user that it names. Only an administrator may set such a URI. For any other
//! stored user the link runs as that user, so that it ends with the user's permissions.
//! An external backend cannot list permissions, so its users must put credentials into the URI.
//!
//! A link runs on a node's host, so a broker there would take it for a local client. If its login
//! could need that, its URI gets [`NO_LOOPBACK`], which also stays in exports and backups.
//!
//! A shovel that posts to a URL makes requests from a node's host, to any address that this reaches.
//! Only an administrator may set or change one.

use leveret_client::amqp::uri::{NO_LOOPBACK, Uri};
use leveret_client::link::{federation, shovel, webhook};
use leveret_topology::{Refusal, SetParameter};
use serde_json::Value;

use crate::call::Call;
use crate::reply::Result;

/// Adds the caller's name to the local URIs of a link, and keeps the others from logging in as a
/// local client.
///
/// # Errors
/// Such a URI names another user, the caller's permissions are not stored in the broker, or the
/// link posts to a URL.
pub(super) fn confine(call: &Call, set: &mut SetParameter) -> Result<()> {
    refuse_webhook(call, set)?;
    let fields: &[&str] = match set.component.as_str() {
        shovel::COMPONENT => &["src-uri", "dest-uri"],
        federation::UPSTREAM => &["uri"],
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
                confine_uri(call, text)?;
            }
        }
    }
    Ok(())
}

fn refuse_webhook(call: &Call, set: &SetParameter) -> Result<()> {
    let topology = call.topology();
    let vhost = topology.vhost(&set.vhost);
    let stored = vhost.and_then(|vhost| vhost.parameter(&set.component, &set.name));
    let posts = |value: &Value| webhook::is_in(&set.component, value);
    if !posts(&set.value) && !stored.is_some_and(posts) {
        return Ok(());
    }
    Err(Refusal::precondition(
        "Validation failed\n\nonly an administrator may set or change a shovel that posts to a URL\n",
    )
    .into())
}

fn confine_uri(call: &Call, text: &mut String) -> Result<()> {
    let Ok(uri) = Uri::parse(text) else {
        return Ok(());
    };
    if uri.host.is_some() {
        return forbid_loopback(call, &uri, text);
    }
    let user = &call.caller.name;
    let identity = call.caller.identity.as_ref();
    let is_stored = identity.is_none_or(|identity| identity.has_stored_permissions());
    if uri.user.is_some() && uri.password.is_some() {
        return Ok(());
    }
    if uri.user.is_none() {
        let escaped: String = user.bytes().map(escape).collect();
        *text = text.replacen("://", &format!("://{escaped}@"), 1);
    }
    if is_stored && Uri::parse(text).is_ok_and(|uri| uri.user.as_ref() == Some(user)) {
        return Ok(());
    }
    let reason = if is_stored {
        "is not an administrator"
    } else {
        "has its permissions from an external backend"
    };
    Err(Refusal::precondition(format!(
        "Validation failed\n\nuser \"{user}\" {reason}, so the URI needs a user and its password\n"
    ))
    .into())
}

fn forbid_loopback(call: &Call, uri: &Uri, text: &mut String) -> Result<()> {
    let access = &call.api.config().access;
    let is_confined = |(user, password): (&str, &str)| access.confines(user, password.as_bytes());
    if !uri.allows_loopback || !uri.known_login().is_none_or(is_confined) {
        return Ok(());
    }
    text.push(if text.contains('?') { '&' } else { '?' });
    text.push_str(NO_LOOPBACK);
    // A fragment would hide the parameter.
    if Uri::parse(text).is_ok_and(|marked| !marked.allows_loopback) {
        return Ok(());
    }
    Err(Refusal::precondition(format!(
        "Validation failed\n\nuser \"{}\" is not an administrator, so the URI needs the parameter \
         {NO_LOOPBACK}\n",
        call.caller.name
    ))
    .into())
}

fn escape(byte: u8) -> String {
    if byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
        char::from(byte).to_string()
    } else {
        format!("%{byte:02X}")
    }
}
