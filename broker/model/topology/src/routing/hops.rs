//! The hop limit and the cycle detection of exchange federation.

use leveret_amqp_codec::{FieldTable, FieldValue};

use crate::refusal::Refusal;

/// The message header that lists the upstreams that a message came through, the latest first.
pub const RECEIVED_FROM: &str = "x-received-from";

/// Decides which messages may cross one federation link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HopLimit {
    /// The number of links that a message may cross, including this one.
    pub max_hops: i64,
    /// The downstream's cluster name and virtual host. Old versions of RabbitMQ omit them.
    pub downstream: Option<(String, String)>,
}

impl HopLimit {
    const MAX_HOPS: &str = "x-max-hops";
    const NAME: &str = "x-downstream-name";
    const VHOST: &str = "x-downstream-vhost";

    /// Checks the arguments of a new `x-federation-upstream` exchange, in RabbitMQ's words.
    pub(crate) fn check_arguments(arguments: &FieldTable) -> Result<(), Refusal> {
        let wrong = match arguments.get(Self::MAX_HOPS).map(FieldValue::as_integer) {
            Some(Some(_)) => return Ok(()),
            Some(None) => "must be of type long",
            None => "missing",
        };
        let name = Self::MAX_HOPS;
        Err(Refusal::precondition(format!("Argument {name} {wrong}")))
    }

    /// Reads the arguments of an `x-federation-upstream` exchange.
    pub fn from_arguments(arguments: &FieldTable) -> HopLimit {
        let text = |name| Some(arguments.get(name)?.as_text()?.to_owned());
        let max_hops = arguments.get(Self::MAX_HOPS);
        HopLimit {
            max_hops: max_hops.and_then(FieldValue::as_integer).unwrap_or(1),
            downstream: text(Self::NAME).zip(text(Self::VHOST)),
        }
    }

    /// The arguments of an `x-federation-upstream` exchange with this limit.
    pub fn to_arguments(&self) -> FieldTable {
        let mut arguments = FieldTable::new();
        arguments.insert(Self::MAX_HOPS, self.max_hops);
        if let Some((name, vhost)) = &self.downstream {
            arguments.insert(Self::NAME, name.as_str());
            arguments.insert(Self::VHOST, vhost.as_str());
        }
        arguments
    }

    /// Whether a message with this [`RECEIVED_FROM`] header may cross the link.
    pub fn allows(&self, received_from: Option<&FieldValue>) -> bool {
        let Some(path) = received_from.and_then(FieldValue::as_array) else {
            return true;
        };
        let returns = |(name, vhost): &(String, String)| has_visited(path, name, vhost);
        (path.len() as i64) < self.max_hops && !self.downstream.as_ref().is_some_and(returns)
    }
}

/// Whether the path of a message or a binding includes this virtual host of this cluster.
pub fn has_visited(path: &[FieldValue], cluster: &str, vhost: &str) -> bool {
    path.iter().filter_map(FieldValue::as_table).any(|hop| {
        let text = |name| hop.get(name).and_then(FieldValue::as_text);
        text("cluster-name") == Some(cluster) && text("vhost") == Some(vhost)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(hops: &[(&str, &str)]) -> FieldValue {
        let hop = |(cluster, vhost): &(&str, &str)| {
            let mut table = FieldTable::new();
            table.insert("cluster-name", *cluster);
            table.insert("vhost", *vhost);
            FieldValue::Table(table)
        };
        FieldValue::Array(hops.iter().map(hop).collect())
    }

    #[test]
    fn message_stops_at_max_hops_and_never_returns() {
        let limit = HopLimit {
            max_hops: 2,
            downstream: Some(("c".to_owned(), "/".to_owned())),
        };
        assert_eq!(HopLimit::from_arguments(&limit.to_arguments()), limit);
        assert!(HopLimit::check_arguments(&limit.to_arguments()).is_ok());
        assert!(HopLimit::check_arguments(&FieldTable::new()).is_err());
        assert!(limit.allows(None));
        assert!(limit.allows(Some(&"set by a client".into())));
        assert!(limit.allows(Some(&path(&[("a", "/")]))));
        assert!(limit.allows(Some(&path(&[("c", "other")]))));
        assert!(!limit.allows(Some(&path(&[("c", "/")]))));
        assert!(!limit.allows(Some(&path(&[("a", "/"), ("b", "/")]))));
    }
}
