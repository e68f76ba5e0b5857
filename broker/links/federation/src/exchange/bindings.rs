//! The names of a link's objects on the upstream, and the bindings that it copies there.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_amqp_codec::field_table::encode_table_body;
use leveret_amqp_codec::method::{ExchangeBind, ExchangeDeclare, ExchangeUnbind, QueueBind};
use leveret_amqp_codec::{FieldTable, FieldValue, Method, ShortStr};
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{Closed, short};
use leveret_topology::{Binding, HopLimit, has_visited};

use crate::headers::prepend;
use crate::plan::{LinkKey, LinkSpec};

/// The binding argument that lists the downstreams that a binding came through, the latest first.
const BOUND_FROM: &str = "x-bound-from";
/// The most bindings that one call of [`Bound::renew`] makes again.
const RENEWALS_MAX: usize = 250;

/// The routing key and the encoded arguments of a binding's copy.
type CopyId = (Vec<u8>, Vec<u8>);

/// The two ends of an exchange link.
#[derive(Debug)]
pub(super) struct Route {
    pub key: LinkKey,
    pub cluster: String,
    /// The name that the upstream announced.
    pub upstream_cluster: Option<String>,
    pub upstream_vhost: String,
    max_hops: i16,
}

impl Route {
    pub fn new(spec: &LinkSpec, cluster: String, uri: &Uri, upstream: Option<&str>) -> Route {
        Route {
            key: spec.key.clone(),
            cluster,
            upstream_cluster: upstream.map(str::to_owned),
            upstream_vhost: uri.vhost.as_deref().unwrap_or(&spec.key.vhost).to_owned(),
            max_hops: spec.upstream.max_hops,
        }
    }

    /// The name of the link's queue on the upstream.
    pub fn queue(&self) -> String {
        let key = &self.key;
        let mut name = format!("federation: {} -> {}", key.upstream_name, self.cluster);
        if key.vhost.as_str() != self.upstream_vhost {
            name = format!("{name}:{}:{}", key.vhost, key.name);
        } else if key.name.as_str() != key.upstream_name {
            name = format!("{name}:{}", key.name);
        }
        name
    }

    /// The name of another of the link's objects on the upstream.
    pub fn name_with(&self, suffix: &str) -> Result<ShortStr, Closed> {
        short(&format!("{} {suffix}", self.queue()))
    }

    pub fn hop_limit(&self) -> HopLimit {
        HopLimit {
            max_hops: self.max_hops.into(),
            downstream: Some((self.cluster.clone(), self.key.vhost.to_string())),
        }
    }

    /// The arguments of a binding's copy on the upstream, or `None` if the binding stops here.
    ///
    /// A binding travels against the messages, exactly as far as a message could come from. Its
    /// `hops` count down from the lowest `max-hops` of the links that it has crossed.
    fn propagate(&self, arguments: &FieldTable, suffix: &str) -> Option<FieldTable> {
        let mut hops = self.max_hops;
        if let Some(path) = arguments.get(BOUND_FROM).and_then(FieldValue::as_array) {
            let upstream = self.upstream_cluster.as_deref();
            if upstream.is_some_and(|name| has_visited(path, name, &self.upstream_vhost)) {
                return None;
            }
            let before = path.first()?.as_table()?.get("hops")?.as_integer()?;
            hops = i16::try_from(before.saturating_sub(1).min(hops.into())).ok()?;
        }
        if hops <= 0 {
            return None;
        }
        let LinkKey { vhost, name, .. } = &self.key;
        let mut hop = FieldTable::new();
        hop.insert("cluster-name", self.cluster.as_str());
        hop.insert("vhost", vhost.as_str());
        hop.insert("exchange", format!("{vhost}:{name} {suffix}"));
        hop.insert("hops", FieldValue::Short(hops));
        let mut arguments = arguments.clone();
        prepend(&mut arguments, BOUND_FROM, hop.into());
        Some(arguments)
    }
}

/// The bindings that a link has made from the upstream's exchange to one internal exchange.
#[derive(Debug)]
pub(super) struct Bound {
    source: ShortStr,
    pub internal: ShortStr,
    /// The declare that has made the internal exchange.
    pub declare: Option<ExchangeDeclare>,
    suffix: &'static str,
    /// Local bindings that agree in routing key and arguments share one copy.
    copies: BTreeMap<CopyId, FieldTable>,
    /// The copy with which the current round of renewals continues.
    next_renewal: Option<CopyId>,
}

impl Bound {
    pub fn new(route: &Route, suffix: &'static str) -> Result<Bound, Closed> {
        Ok(Bound {
            source: short(&route.key.upstream_name)?,
            internal: route.name_with(suffix)?,
            declare: None,
            suffix,
            copies: BTreeMap::new(),
            next_renewal: None,
        })
    }

    /// The methods, all with `no_wait`, that make the upstream match `bindings`. Binds come first,
    /// so that replacing a binding leaves no gap.
    pub fn update(&mut self, route: &Route, bindings: &[Arc<Binding>]) -> Vec<Method> {
        let copy = |binding: &Arc<Binding>| {
            let arguments = route.propagate(&binding.id.arguments, self.suffix)?;
            let mut encoded = Vec::new();
            encode_table_body(&arguments, &mut encoded);
            let key = binding.id.routing_key.as_bytes().to_vec();
            Some(((key, encoded), arguments))
        };
        let wanted: BTreeMap<_, _> = bindings.iter().filter_map(copy).collect();
        let mut methods = Vec::new();
        for (id, arguments) in &wanted {
            if self.copies.remove(id).is_none() {
                methods.push(self.bind(&id.0, arguments));
            }
        }
        for ((key, _), arguments) in std::mem::replace(&mut self.copies, wanted) {
            methods.push(Method::from(ExchangeUnbind {
                source: self.source.clone(),
                destination: self.internal.clone(),
                routing_key: ShortStr::truncated(&key),
                arguments,
                no_wait: true,
                ..Default::default()
            }));
        }
        methods
    }

    fn bind(&self, key: &[u8], arguments: &FieldTable) -> Method {
        Method::from(ExchangeBind {
            source: self.source.clone(),
            destination: self.internal.clone(),
            routing_key: ShortStr::truncated(key),
            arguments: arguments.clone(),
            no_wait: true,
            ..Default::default()
        })
    }

    /// The next methods of a round that makes all bindings again, and whether they end the round.
    ///
    /// The upstream does not report a deleted binding, and an exchange that is deleted and declared
    /// again has lost all of them. A missing exchange closes the channel, and so does an internal
    /// exchange of another type.
    pub fn renew(&mut self, queue: &ShortStr) -> (Vec<Method>, bool) {
        let mut methods = Vec::new();
        let start = self.next_renewal.take();
        if start.is_none() {
            methods.push(Method::from(ExchangeDeclare {
                exchange: self.source.clone(),
                passive: true,
                no_wait: true,
                ..Default::default()
            }));
            methods.push(Method::from(QueueBind {
                queue: queue.clone(),
                exchange: self.internal.clone(),
                no_wait: true,
                ..Default::default()
            }));
            // This follows the bind, so that it never brings a deleted exchange back.
            methods.extend(self.declare.clone().map(|declare| {
                Method::from(ExchangeDeclare {
                    no_wait: true,
                    ..declare
                })
            }));
        }
        let mut rest = self.copies.range(start.unwrap_or_default()..);
        let slice = rest.by_ref().take(RENEWALS_MAX);
        methods.extend(slice.map(|(id, arguments)| self.bind(&id.0, arguments)));
        self.next_renewal = rest.next().map(|(id, _)| id.clone());
        (methods, self.next_renewal.is_none())
    }
}

#[cfg(test)]
mod tests {
    use leveret_topology::{BindingId, Destination};
    use serde_json::{Value, json};

    use super::*;
    use crate::plan::tests::plan_of;

    fn route(upstream: Value, cluster: &str, upstream_cluster: &str) -> Route {
        let plan = plan_of(json!({"u": upstream}), json!({"federation-upstream": "u"}));
        let spec = plan.values().next().unwrap();
        let uri = &spec.upstream.uris[0];
        Route::new(spec, cluster.to_owned(), uri, Some(upstream_cluster))
    }

    #[test]
    fn queue_has_rabbitmqs_name() {
        for (upstream, name) in [
            (json!({"uri": "amqp://"}), "federation: x -> c"),
            (
                json!({"uri": "amqp://", "exchange": "y"}),
                "federation: y -> c:x",
            ),
            (json!({"uri": "amqp:///w"}), "federation: x -> c:v:x"),
        ] {
            assert_eq!(route(upstream, "c", "b").queue(), name);
        }
    }

    #[test]
    fn binding_travels_as_far_as_messages_may_and_not_in_a_circle() {
        let link =
            |hops: u8, from, to| route(json!({"uri": "amqp://", "max-hops": hops}), from, to);
        let local = FieldTable::new();
        let at_b = link(2, "c", "b").propagate(&local, "A").unwrap();
        let at_a = link(5, "b", "a").propagate(&at_b, "A").unwrap();
        assert_eq!(at_a.get(BOUND_FROM).unwrap().as_array().unwrap().len(), 2);
        assert_eq!(link(5, "a", "z").propagate(&at_a, "A"), None);
        assert_eq!(link(5, "b", "c").propagate(&at_b, "A"), None);
        assert_eq!(link(0, "c", "b").propagate(&local, "A"), None);
    }

    #[test]
    fn round_of_renewals_covers_every_copy_in_slices() {
        let route = route(json!({"uri": "amqp://"}), "c", "b");
        let mut bound = Bound::new(&route, "A").unwrap();
        let ids = (0..RENEWALS_MAX + 3).map(|it| (it.to_string().into_bytes(), Vec::new()));
        bound.copies = ids.map(|id| (id, FieldTable::new())).collect();
        let mut renew = || {
            let (methods, is_last) = bound.renew(&ShortStr::default());
            (methods.len(), is_last)
        };
        let first = (2 + RENEWALS_MAX, false);
        assert_eq!([renew(), renew(), renew()], [first, (3, true), first]);
    }

    #[test]
    fn copy_stays_until_its_last_local_binding_goes() {
        let route = route(json!({"uri": "amqp://"}), "c", "b");
        let mut bound = Bound::new(&route, "A").unwrap();
        let mut update = |bindings: &[(&str, &str)]| -> Vec<&'static str> {
            let binding = |(queue, key): &(&str, &str)| {
                let id = BindingId {
                    source: "x".into(),
                    destination: Destination::Queue((*queue).into()),
                    routing_key: (*key).into(),
                    arguments: Default::default(),
                };
                Arc::new(Binding {
                    id,
                    created: 0,
                    author: None,
                })
            };
            let bindings: Vec<_> = bindings.iter().map(binding).collect();
            let methods = bound.update(&route, &bindings);
            methods.iter().map(Method::name).collect()
        };
        assert_eq!(update(&[("q", "k"), ("r", "k")]), ["exchange.bind"]);
        assert!(update(&[("r", "k")]).is_empty());
        assert_eq!(update(&[("r", "l")]), ["exchange.bind", "exchange.unbind"]);
        assert_eq!(update(&[]), ["exchange.unbind"]);
    }
}
