//! Exchange links: copy the messages of an exchange on the upstream that local bindings want.
//!
//! ```text
//! upstream:   exchange ─(copies of the local bindings)─▶ internal exchange ─▶ queue
//! downstream: link ─▶ exchange ─▶ queues
//! ```
//!
//! The queue on the upstream is durable, and holds the messages while the link is down. The link
//! leaves such a backlog there until the local exchange has a binding: an exchange that is declared
//! again gets its link before its bindings, and would drop every message.

mod bindings;
mod setup;

use std::pin::pin;
use std::time::Duration;

use leveret_amqp_codec::method::BasicPublish;
use leveret_amqp_codec::{FieldTable, PropertiesRef};
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{BACKLOG_BYTES, Client, Closed, Delivery, short};
use leveret_node::Node;
use leveret_shovel::renewal::Renewal;
use leveret_topology::{ExchangeInfo, HopLimit, RECEIVED_FROM};
use leveret_transfer::{Failure, Forward, Transfer, Watch};
use tokio::time::{Instant, sleep};

use crate::headers::{add_exchange_hop, forwarded_properties};
use crate::link::Link;
use bindings::Route;
pub(crate) use setup::clean_up;

/// The pause between two rounds that renew the bindings on the upstream. A round also notices that
/// another node, which briefly ran the link, has replaced the internal exchange.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The pause between the slices of one round.
const SLICE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs an exchange link over one connection to the upstream.
pub(crate) async fn run(
    link: &Link,
    node: &Node,
    exchange: &ExchangeInfo,
    uri: &Uri,
    source: Client,
) -> Result<!, Failure> {
    let route = Route::new(
        &link.spec,
        link.host.cluster_name(),
        uri,
        source.cluster_name(),
    );
    let mut changes = link.bindings.subscribe();
    let local = link.connect_downstream().await;
    let mut local = local.map_err(Failure::Destination)?;
    let prepared = setup::prepare(link, node, exchange, &route, uri, source).await;
    let (mut source, mut bound) = prepared.map_err(Failure::Source)?;

    let mut hop = link.hop(uri);
    if let Some(name) = &route.upstream_cluster {
        hop.insert("cluster-name", name.as_str());
    }
    hop.insert("vhost", route.upstream_vhost.as_str());
    let limit = route.hop_limit();
    let mut forwarder = Forwarder { link, hop, limit };
    let (queue, arguments) = (route.queue(), FieldTable::new());
    let plan = link.transfer_plan(&queue, &arguments);
    let mut transfer = Transfer::open(&mut source, &mut local, &plan, &mut forwarder).await?;
    let consume = transfer.consume(&link.spec.upstream.consumer_tag)?;
    let mut deferred = None;
    let is_unbound = link.bindings.borrow().is_empty();
    if is_unbound
        && setup::has_backlog(transfer.source(), &route)
            .await
            .map_err(Failure::Source)?
    {
        deferred = Some(consume);
        link.set_stalled(Some(
            "the local exchange has no bindings, so its backlog waits",
        ));
    } else {
        let consumed = transfer.source().call(consume).await;
        consumed.map_err(Failure::Source)?;
        setup::unlock(transfer.source(), &route).map_err(Failure::Source)?;
        link.set_running(uri);
    }

    // A method that the upstream refuses closes the channel, which fails the next step.
    let mut renewal = Renewal::new(link.connector(), uri);
    let mut check = pin!(sleep(CHECK_INTERVAL));
    loop {
        let can_send = transfer.source().backlog() < BACKLOG_BYTES;
        tokio::select! {
            biased;
            Ok(()) = changes.changed(), if can_send => {
                let bindings = changes.borrow_and_update().clone();
                for method in bound.update(&route, &bindings) {
                    transfer.source().put(method);
                }
                if let Some(consume) = deferred.take_if(|_| !bindings.is_empty()) {
                    transfer.source().put(consume);
                    setup::unlock(transfer.source(), &route).map_err(Failure::Source)?;
                    link.set_running(uri);
                }
            }
            () = &mut check, if can_send || transfer.is_stalled() => {
                let (methods, is_last) = bound.renew(&short(&queue).map_err(Failure::Source)?);
                renewal.send(&mut transfer, &methods).await?;
                let pause = if is_last { CHECK_INTERVAL } else { SLICE_INTERVAL };
                check.as_mut().reset(Instant::now() + pause);
            }
            stepped = transfer.step() => stepped?,
        }
    }
}

struct Forwarder<'a> {
    link: &'a Link,
    hop: FieldTable,
    limit: HopLimit,
}

impl Watch for Forwarder<'_> {
    /// An upstream without the exchange type `x-federation-upstream` does not apply the limit.
    fn skips(&mut self, delivery: &Delivery) -> bool {
        let headers = PropertiesRef::new(&delivery.content.properties).headers();
        let path = headers.and_then(|table| table.get(RECEIVED_FROM.as_bytes())?.value().ok());
        !self.limit.allows(path.as_ref())
    }

    fn forward(&mut self, delivery: &Delivery) -> Result<Forward, Closed> {
        let spec = &self.link.spec;
        let publish = BasicPublish {
            exchange: short(&spec.key.name)?,
            routing_key: delivery.routing_key.clone(),
            ..Default::default()
        };
        let properties = forwarded_properties(delivery, spec.upstream.trust_user_id, |headers| {
            add_exchange_hop(headers, &self.hop, delivery);
        });
        Ok((publish, Some(properties)))
    }

    fn moved(&mut self, messages: u64) {
        self.link.report.lock().moved += messages;
    }

    fn dropped(&mut self) {
        self.link.count_drop();
    }

    fn blocked(&mut self, blocked: bool) {
        self.stalled(blocked.then_some("an alarm blocks local publishers"));
    }

    fn stalled(&mut self, reason: Option<&str>) {
        self.link.set_stalled(reason);
    }
}
