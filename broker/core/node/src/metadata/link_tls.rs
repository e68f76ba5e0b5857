//! The TLS settings of stored links, that is, of shovels and federation upstreams.
//!
//! A *bare* URI is an `amqps` URI with neither `verify` nor `cacertfile`. Releases before 0.3.0 do
//! not verify its server, and later ones do. The links that they stored keep running:
//!
//! - The migration of their data adds `EXEMPT` to each bare URI.
//! - Setting a parameter again with the same URI leaves that URI as it is stored.

use std::collections::BTreeSet;

use leveret_client::amqp::uri::Uri;
use leveret_client::tls::TlsOptions;
use leveret_topology::{SetParameter, Topology, keep_passwords};
use serde_json::Value;

use crate::Base;

/// The query parameters that exempt an old link. Clients ignore the second, which tells the link
/// from one whose operator chose `verify_none`.
const EXEMPT: &str = "verify=verify_none&set_by=upgrade";
/// The query parameter that releases 0.3.0 to 0.6.0 add to a new bare URI below version 6.
const VERIFIED: &str = "verify=verify_peer";
const COMPONENTS: [&str; 2] = ["shovel", "federation-upstream"];
const URI_FIELDS: [&str; 3] = ["src-uri", "dest-uri", "uri"];

/// A link that does not verify its server only because an earlier release stored it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnverifiedLink {
    /// The virtual host.
    pub vhost: String,
    /// `shovel` or `federation-upstream`.
    pub component: String,
    /// The parameter's name.
    pub name: String,
}

/// The URIs in a parameter's value.
fn uris(value: &mut Value) -> impl Iterator<Item = &mut String> {
    let fields = value.as_object_mut().into_iter().flatten();
    let fields = fields.filter(|(name, _)| URI_FIELDS.contains(&name.as_str()));
    let items = fields.flat_map(|(_, field)| match field {
        Value::Array(items) => items.as_mut_slice(),
        one => std::slice::from_mut(one),
    });
    items.filter_map(|item| match item {
        Value::String(text) => Some(text),
        _ => None,
    })
}

fn tls_of(uri: &str) -> Option<TlsOptions> {
    Uri::parse(uri).ok().filter(|uri| uri.host.is_some())?.tls
}

fn is_bare(uri: &str) -> bool {
    tls_of(uri).is_some_and(|tls| tls.is_bare())
}

/// Puts `parameters` at the start of the query, where no fragment can hide them.
fn with(uri: &str, parameters: &str) -> String {
    match uri.split_once('?') {
        Some((address, query)) => format!("{address}?{parameters}&{query}"),
        None => format!("{uri}?{parameters}"),
    }
}

/// The URI from before the migration, if `uri` is exempt.
fn before_exemption(uri: &str) -> Option<String> {
    let (address, query) = uri.split_once('?')?;
    let rest = query.strip_prefix(EXEMPT)?.replacen('&', "?", 1);
    Some(format!("{address}{rest}"))
}

/// The parameters of all shovels and upstreams.
pub(crate) fn links(topology: &Topology) -> Vec<SetParameter> {
    let mut all = Vec::new();
    for vhost in topology.vhosts() {
        for component in COMPONENTS {
            all.extend(
                vhost
                    .parameters_of(component)
                    .map(|(name, value)| SetParameter {
                        vhost: vhost.name().clone(),
                        component: component.into(),
                        name: name.clone(),
                        value: value.clone(),
                    }),
            );
        }
    }
    all
}

/// Adds [`EXEMPT`] to the bare URIs in a link's value.
pub(crate) fn exempt(value: &mut Value) {
    for uri in uris(value).filter(|uri| is_bare(uri)) {
        *uri = with(uri, EXEMPT);
    }
}

/// [`keep_passwords`] for definitions that were exported before the migration.
pub(crate) fn keep_exempt_passwords(value: &mut Value, stored: &Value) {
    let mut stored = stored.clone();
    for uri in uris(&mut stored) {
        if let Some(before) = before_exemption(uri) {
            *uri = before;
        }
    }
    keep_passwords(value, &stored);
}

/// The parameter as it is to be stored.
pub(crate) fn completed(base: &Base, set: &SetParameter) -> SetParameter {
    let topology = base.topology();
    let vhost = topology.vhost(&set.vhost);
    let stored = vhost.and_then(|vhost| vhost.parameter(&set.component, &set.name));
    let mut stored = stored.cloned().unwrap_or_default();
    drop(topology);
    let stored: BTreeSet<String> = uris(&mut stored).map(std::mem::take).collect();
    let mut set = set.clone();
    for uri in uris(&mut set.value).filter(|uri| is_bare(uri) && !stored.contains(*uri)) {
        let (exempt, verified) = (with(uri, EXEMPT), with(uri, VERIFIED));
        if stored.contains(&exempt) {
            *uri = exempt;
        } else if stored.contains(&verified) {
            *uri = verified;
        }
    }
    set
}

/// The links that do not verify a server only because an earlier release stored them.
pub fn unverified(base: &Base) -> BTreeSet<UnverifiedLink> {
    let is_unverified = |uri: &mut String| {
        before_exemption(uri).is_some() && tls_of(uri).is_some_and(|tls| tls.verify == Some(false))
    };
    let mut all = links(&base.topology());
    all.retain_mut(|link| uris(&mut link.value).any(is_unverified));
    let named = |link: &SetParameter| UnverifiedLink {
        vhost: link.vhost.to_string(),
        component: link.component.to_string(),
        name: link.name.to_string(),
    };
    all.iter().map(named).collect()
}

/// The TLS parameters of every URI of every link.
pub fn options(base: &Base) -> Vec<TlsOptions> {
    let mut all = links(&base.topology());
    let uris = all.iter_mut().flat_map(|link| uris(&mut link.value));
    uris.filter_map(|uri| tls_of(uri)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exemption_applies_to_any_bare_uri_and_is_reversible() {
        for uri in [
            "amqps://h",
            "AMQPS://u:p#@h:1/v?",
            "amqps://h/v#x",
            "amqps://h?a=1&b=?#c",
        ] {
            assert!(is_bare(uri), "{uri}");
            let exempt = with(uri, EXEMPT);
            assert_eq!(tls_of(&exempt).unwrap().verify, Some(false), "{uri}");
            assert_eq!(before_exemption(&exempt).as_deref(), Some(uri));
        }
        for uri in [
            "amqp://h",
            "amqps://",
            "amqps://h?cacertfile=a",
            "amqps://h?verify=verify_none",
        ] {
            assert!(!is_bare(uri) && before_exemption(uri).is_none(), "{uri}");
        }
    }
}
