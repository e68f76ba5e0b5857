//! Keeps a finalize from starting federation links that nobody was allowed to create.
//!
//! A URI without a host and a user reads a local virtual host without a password. Release 0.1.0
//! stores such an upstream for any policymaker, and records no author. Every node runs a later
//! release when a finalize begins, so upstreams that are set from then on have been checked.

use leveret_client::amqp::uri::Uri;
use leveret_topology::{SetParameter, Topology};
use serde_json::Value;

use crate::{Upgrade, UpgradeError};

/// The field that keeps an upstream's links from running. It is part of the value, so backups and
/// exports keep it. Validation refuses it, so it goes only when a user sets the upstream again.
pub const NEEDS_REVIEW: &str = "needs-review";
const UPSTREAM: &str = "federation-upstream";

/// Whether a URI, or one of a list, enters another local virtual host than `own` without a login.
fn enters_other_vhost(uri: &Value, own: &str) -> bool {
    match uri {
        Value::Array(list) => list.iter().any(|uri| enters_other_vhost(uri, own)),
        Value::String(text) => Uri::parse(text).is_ok_and(|uri| {
            uri.host.is_none() && uri.user.is_none() && uri.vhost.is_some_and(|name| name != own)
        }),
        _ => false,
    }
}

/// The upstreams that need a review, with the mark added.
fn marked(topology: &Topology) -> Vec<SetParameter> {
    let mut all = Vec::new();
    for vhost in topology.vhosts() {
        for (name, value) in vhost.parameters_of(UPSTREAM) {
            if let Value::Object(fields) = value
                && enters_other_vhost(&value["uri"], vhost.name())
            {
                let mut fields = fields.clone();
                fields.insert(NEEDS_REVIEW.to_owned(), true.into());
                all.push(SetParameter {
                    vhost: vhost.name().clone(),
                    component: UPSTREAM.into(),
                    name: name.clone(),
                    value: fields.into(),
                });
            }
        }
    }
    all
}

impl Upgrade {
    /// Adds [`NEEDS_REVIEW`] to the upstreams that read another virtual host without a password,
    /// and waits until that is durable. Blocks.
    pub(super) fn mark_unchecked_upstreams(&self) -> Result<(), UpgradeError> {
        self.metadata.await_current_metadata()?;
        let upstreams = marked(&self.base.topology());
        for set in upstreams {
            let (vhost, name) = (set.vhost.clone(), set.name.clone());
            self.set_durably(set)?;
            tracing::warn!(
                vhost = vhost.as_str(),
                upstream = name.as_str(),
                "a federation upstream reads another virtual host without a password; its links do \
                 not run. If that is intended, set it again without needs-review"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_foreign_virtual_host_without_a_login_needs_a_review() {
        let needs_review = |uri: Value| enters_other_vhost(&uri, "own");
        assert!(needs_review(json!("amqp:///other")));
        assert!(needs_review(json!(["amqp://host", "AMQPS:///%2F"])));
        for uri in [
            "amqp://",
            "amqp:///own",
            "amqp://u:p@/other",
            "amqp://host/other",
        ] {
            assert!(!needs_review(json!(uri)), "{uri}");
        }
    }
}
