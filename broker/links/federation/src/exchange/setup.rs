//! Creates and deletes an exchange link's objects on the upstream.
//!
//! AMQP cannot list bindings, so a link that connects cannot know which of its earlier ones are
//! stale. It therefore alternates between two internal exchanges, `A` and `B`: it fills a new one
//! and then deletes the old one. The queue is bound to a complete one at every moment, so no
//! message is missed. The link finds the old one by asking the upstream, and stores nothing.
//!
//! Two nodes that briefly run the same link could each delete the exchange that the other has just
//! filled. An exclusive queue on the upstream excludes that: it is a lock that ends with the
//! connection on which its holder sends. A link holds it until it consumes, so a clean-up that holds
//! it sees whether any link uses the queue.

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::method::{
    ExchangeDeclare, ExchangeDelete, QueueBind, QueueDeclare, QueueDelete,
};
use leveret_amqp_codec::{FieldTable, Method, ReplyCode, ShortStr};
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{Client, Closed, short};
use leveret_node::Node;
use leveret_topology::{ExchangeInfo, ExchangePlugin, setting};

use super::bindings::{Bound, Route};
use crate::link::{Link, find};
use crate::upstream::INTERNAL_PURPOSE;

/// Binds that are sent before the link waits for a reply.
const BINDS_PER_REPLY: usize = 100;
/// Attempts to take the lock. The upstream releases it shortly after a connection has ended.
const LOCK_ATTEMPTS: u32 = 10;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Timeout for deleting the objects of a removed link.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes the upstream route the wanted messages into the link's queue. Returns the connection,
/// which may be a new one and holds the lock, and the bindings.
pub(super) async fn prepare(
    link: &Link,
    node: &Node,
    exchange: &ExchangeInfo,
    route: &Route,
    uri: &Uri,
    client: Client,
) -> Result<(Client, Bound), Closed> {
    let mut setup = Setup {
        link,
        node,
        route,
        client,
        lacks_type: false,
    };
    let bound = match setup.run(exchange).await {
        // Some brokers close the whole connection for an unknown exchange type.
        Err(_) if setup.lacks_type => {
            setup.client = link.connector().connect(uri).await?;
            setup.run(exchange).await?
        }
        result => result?,
    };
    Ok((setup.client, bound))
}

struct Setup<'a> {
    link: &'a Link,
    node: &'a Node,
    route: &'a Route,
    client: Client,
    /// The upstream has refused the exchange type `x-federation-upstream`.
    lacks_type: bool,
}

impl Setup<'_> {
    async fn run(&mut self, exchange: &ExchangeInfo) -> Result<Bound, Closed> {
        lock(&mut self.client, self.route).await?;
        self.ensure_exchange(exchange).await?;
        self.ensure_queue().await?;
        let (a, b) = (Bound::new(self.route, "A")?, Bound::new(self.route, "B")?);
        let has_a = self.has_exchange(&a.internal).await?;
        let has_b = self.has_exchange(&b.internal).await?;
        let (mut old, mut new) = if has_b && !has_a { (b, a) } else { (a, b) };
        if has_a && has_b {
            // An earlier switch was interrupted, and either exchange may be the incomplete one.
            self.fill(&mut old).await?;
            delete_exchange(&mut self.client, &new.internal).await?;
        }
        new.declare = Some(self.declare_internal(&new.internal).await?);
        self.fill(&mut new).await?;
        delete_exchange(&mut self.client, &old.internal).await?;
        Ok(new)
    }

    async fn has_exchange(&mut self, name: &ShortStr) -> Result<bool, Closed> {
        let passive = ExchangeDeclare {
            exchange: name.clone(),
            passive: true,
            ..Default::default()
        };
        Ok(find(&mut self.client, passive).await?.is_some())
    }

    /// Declares the upstream's exchange like the local one, unless it exists.
    async fn ensure_exchange(&mut self, local: &ExchangeInfo) -> Result<(), Closed> {
        let exchange = short(&self.route.key.upstream_name)?;
        if self.has_exchange(&exchange).await? {
            return Ok(());
        }
        let declare = ExchangeDeclare {
            exchange,
            kind: short(local.type_name())?,
            durable: local.durable,
            auto_delete: local.auto_delete,
            arguments: local.arguments.as_table().clone(),
            ..Default::default()
        };
        self.client.call(declare).await.map(drop)
    }

    /// Declares the link's queue. One with other arguments is kept, since it may hold messages.
    async fn ensure_queue(&mut self) -> Result<(), Closed> {
        let name = self.route.queue();
        let declare = QueueDeclare {
            queue: short(&name)?,
            durable: true,
            arguments: self.link.spec.upstream.queue_arguments.clone(),
            ..Default::default()
        };
        let refusal = match self.client.call(declare.clone()).await {
            Err(closed) if closed.is(ReplyCode::PreconditionFailed) => closed,
            result => return result.map(drop),
        };
        self.client.open_again().await?;
        let passive = QueueDeclare {
            passive: true,
            ..declare
        };
        if find(&mut self.client, passive).await?.is_none() {
            return Err(refusal);
        }
        tracing::warn!(
            vhost = self.route.key.vhost.as_str(),
            upstream = self.route.key.upstream,
            queue = name,
            reason = refusal.to_string(),
            "a federation link's queue on the upstream has other arguments; the link uses it as \
             it is. To apply the new ones, delete that queue when it is empty"
        );
        Ok(())
    }

    async fn declare_internal(&mut self, name: &ShortStr) -> Result<ExchangeDeclare, Closed> {
        let (kind, mut arguments) = if !self.lacks_type {
            (
                ExchangePlugin::FederationUpstream.as_str(),
                self.route.hop_limit().to_arguments(),
            )
        } else {
            ("fanout", FieldTable::new())
        };
        arguments.insert(INTERNAL_PURPOSE, "federation");
        let declare = ExchangeDeclare {
            exchange: name.clone(),
            kind: short(kind)?,
            durable: true,
            auto_delete: true,
            internal: true,
            arguments,
            ..Default::default()
        };
        let result = self.client.call(declare.clone()).await;
        self.lacks_type |= result.as_ref().is_err_and(|closed| {
            closed.is(ReplyCode::CommandInvalid) || closed.is(ReplyCode::PreconditionFailed)
        });
        result.map(|_| declare)
    }

    /// Binds the queue to an internal exchange, and that exchange to the upstream's.
    async fn fill(&mut self, bound: &mut Bound) -> Result<(), Closed> {
        let bind = QueueBind {
            queue: short(&self.route.queue())?,
            exchange: bound.internal.clone(),
            ..Default::default()
        };
        self.client.call(bind).await?;
        let bindings = self.link.current_bindings(self.node).await;
        let methods = bound.update(self.route, &bindings);
        for (remaining, method) in (0..methods.len()).rev().zip(methods) {
            match method {
                Method::ExchangeBind(mut bind) if remaining.is_multiple_of(BINDS_PER_REPLY) => {
                    bind.no_wait = false;
                    self.client.call(bind).await?;
                }
                method => self.client.put(method),
            }
        }
        Ok(())
    }
}

async fn lock(client: &mut Client, route: &Route) -> Result<(), Closed> {
    let mut arguments = FieldTable::new();
    arguments.insert(INTERNAL_PURPOSE, "federation");
    // The upstream's default type may be one that cannot be exclusive.
    arguments.insert(setting::QUEUE_TYPE.argument, "classic");
    let declare = QueueDeclare {
        queue: route.name_with("lock")?,
        exclusive: true,
        arguments,
        ..Default::default()
    };
    for _ in 1..LOCK_ATTEMPTS {
        match client.call(declare.clone()).await {
            Err(closed) if closed.is(ReplyCode::ResourceLocked) => {
                client.open_again().await?;
                tokio::time::sleep(LOCK_RETRY_DELAY).await;
            }
            result => return result.map(drop),
        }
    }
    client.call(declare).await.map(drop)
}

/// Whether messages wait in the link's queue.
pub(super) async fn has_backlog(client: &mut Client, route: &Route) -> Result<bool, Closed> {
    let passive = QueueDeclare {
        queue: short(&route.queue())?,
        passive: true,
        ..Default::default()
    };
    let reply = client.call(passive).await?;
    Ok(matches!(reply, Method::QueueDeclareOk(ok) if ok.message_count > 0))
}

/// Releases the lock. It waits for no reply, which would come behind the first deliveries.
pub(super) fn unlock(client: &mut Client, route: &Route) -> Result<(), Closed> {
    client.put(QueueDelete {
        queue: route.name_with("lock")?,
        no_wait: true,
        ..Default::default()
    });
    Ok(())
}

async fn delete_exchange(client: &mut Client, name: &ShortStr) -> Result<(), Closed> {
    let delete = ExchangeDelete {
        exchange: name.clone(),
        ..Default::default()
    };
    client.call(delete).await.map(drop)
}

/// Deletes the objects of a link that has been removed. If `keeps_messages` is set, a queue with
/// messages is only unbound: the link may return, and these may be the only copies.
pub(crate) async fn clean_up(link: Arc<Link>, keeps_messages: bool) {
    let deleting = delete_objects(&link, keeps_messages);
    let reason = match tokio::time::timeout(CLEAN_UP_TIMEOUT, deleting).await {
        Ok(Ok(None)) => return,
        Ok(Ok(Some(reason))) => reason,
        Ok(Err(closed)) => format!("{closed}; the queue may still collect messages"),
        Err(_) => "timed out; the queue may still collect messages".to_owned(),
    };
    let key = &link.spec.key;
    tracing::warn!(
        vhost = key.vhost.as_str(),
        exchange = key.name.as_str(),
        upstream = key.upstream,
        reason,
        "the queue of a removed federation link stays on the upstream. Delete it there, unless a \
         link uses it or will"
    );
}

/// Returns why the queue stays, if it does.
async fn delete_objects(link: &Link, keeps_messages: bool) -> Result<Option<String>, Closed> {
    let connector = link.connector();
    let (uri, mut client) = connector.first_of(&link.spec.upstream.uris, 0).await?;
    let route = Route::new(&link.spec, link.host.cluster_name(), uri, None);
    let queue = short(&route.queue())?;
    lock(&mut client, &route).await?;
    // RabbitMQ's quorum queues support neither `if_unused` nor `if_empty`.
    let passive = QueueDeclare {
        queue: queue.clone(),
        passive: true,
        ..Default::default()
    };
    let counts = async |client: &mut Client| {
        Ok::<_, Closed>(match find(client, passive.clone()).await? {
            Some(Method::QueueDeclareOk(ok)) => (ok.consumer_count, ok.message_count),
            _ => (0, 0),
        })
    };
    let (consumers, _) = counts(&mut client).await?;
    let mut reason = None;
    if consumers > 0 {
        // The link of another upstream may reach the same broker at another address.
        reason = Some("the queue has a consumer".to_owned());
    } else {
        for suffix in ["A", "B"] {
            delete_exchange(&mut client, &route.name_with(suffix)?).await?;
        }
        // The queue has collected messages until now.
        let (_, messages) = counts(&mut client).await?;
        if keeps_messages && messages > 0 {
            reason = Some("the queue has messages; it collects no more".to_owned());
        } else {
            let delete = QueueDelete {
                queue,
                ..Default::default()
            };
            client.call(delete).await?;
        }
    }
    // The lock ends with the connection, however that ends.
    let _ = client.close().await;
    Ok(reason)
}
