//! Keeps a shovel or a federation link from having more permissions than the user who sets it.
//!
//! A URI without a host and without a password connects to this broker with every permission, or
//! with those of any user that it names. Only an administrator may set such a URI. For any other
//! stored user the link runs as that user, so that it ends with the user's permissions.
//! An external backend cannot list permissions, so its users must put credentials into the URI.

use leveret_client::amqp::uri::Uri;
use leveret_client::link::{federation, shovel};
use leveret_topology::{Refusal, SetParameter};
use serde_json::Value;

use crate::call::Call;
use crate::reply::Result;

/// Adds the caller's name to the local URIs of a link.
///
/// # Errors
/// Such a URI names another user, or the caller's permissions are not stored in the broker.
pub(super) fn confine(call: &Call, set: &mut SetParameter) -> Result<()> {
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

fn confine_uri(call: &Call, text: &mut String) -> Result<()> {
    let Some(uri) = Uri::parse(text).ok().filter(|uri| uri.host.is_none()) else {
        return Ok(());
    };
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

fn escape(byte: u8) -> String {
    match byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    }
}
