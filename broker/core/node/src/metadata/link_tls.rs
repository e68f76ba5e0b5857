//! The TLS settings of stored links, that is, of shovels and federation upstreams.
//!
//! A link verifies its server unless its owner has set `verify=verify_none`. Two kinds of links did
//! not in earlier releases, and may therefore fail after an upgrade:
//!
//! - Releases before 0.3.0 verify no URI that has neither `verify` nor `cacertfile`.
//! - Releases 0.3.0 to 0.6.0 added `MARK` to such stored URIs. The parser of URIs ignores it.

use leveret_bytes::ClusterFeature;
use leveret_client::amqp::uri::Uri;
use leveret_client::tls::TlsOptions;
use leveret_topology::{SetParameter, Topology};
use serde_json::Value;

use crate::Base;

const MARK: &str = "?verify=verify_none&set_by=upgrade";
const COMPONENTS: [&str; 2] = ["shovel", "federation-upstream"];
const URI_FIELDS: [&str; 3] = ["src-uri", "dest-uri", "uri"];

/// The URIs in a parameter's value.
pub fn uris(value: &mut Value) -> impl Iterator<Item = &mut String> {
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

/// The parameters of all shovels and upstreams.
pub fn links(topology: &Topology) -> Vec<SetParameter> {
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

/// The links that verify a server which the release with data at `version` has not verified.
pub fn newly_verified(topology: &Topology, version: u16) -> Vec<SetParameter> {
    let was_unverified = |uri: &mut String| {
        let is_marked = uri.contains(MARK);
        tls_of(uri).is_some_and(|tls| {
            is_marked && tls.verify.is_none()
                || tls.is_bare() && !ClusterFeature::VerifiedLinks.is_in(version)
        })
    };
    let mut all = links(topology);
    all.retain_mut(|link| uris(&mut link.value).any(was_unverified));
    all
}

/// The TLS parameters of every URI of every link.
pub fn options(base: &Base) -> Vec<TlsOptions> {
    let mut all = links(&base.topology());
    let uris = all.iter_mut().flat_map(|link| uris(&mut link.value));
    uris.filter_map(|uri| tls_of(uri)).collect()
}
