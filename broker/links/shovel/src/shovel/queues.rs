//! Declares, binds and removes the queues that a shovel needs.

use leveret_amqp_codec::method::{QueueBind, QueueDeclare, QueueDelete, QueueUnbind};
use leveret_amqp_codec::{FieldTable, Method, ReplyCode};
use leveret_client::amqp::uri::VHOST;
use leveret_client::amqp::{Client, Closed, short};
use leveret_topology::setting;
use leveret_transfer::AckMode;

use super::Shovel;
use crate::connect::Connector;
use crate::definition::{Definition, DeleteAfter, Queue, Source};

impl Shovel {
    /// The durable queue that collects the messages of a `src-exchange`.
    pub fn buffer_name(&self) -> Option<String> {
        let Definition {
            vhost,
            name,
            source: Source::Exchange(exchange, key),
            src_uris,
            ..
        } = &self.definition
        else {
            return None;
        };
        let is_remote = src_uris.iter().any(|uri| uri.host.is_some());
        let cluster = is_remote.then(|| self.host.cluster_name());
        let identity = serde_json::json!([cluster, vhost, name, exchange, key]).to_string();
        let hash = leveret_transfer::hash_of(&[identity.as_bytes()]);
        Some(format!("shovel: {name:.50} {hash:016x}"))
    }

    /// Unbinds the queue of a removed `src-exchange` shovel, and deletes it unless it has
    /// messages that the shovel was to move.
    ///
    /// # Errors
    /// The source is unreachable, or the queue stays.
    pub async fn remove_buffer(&self) -> Result<(), Closed> {
        let (Some(name), Source::Exchange(exchange, key)) =
            (self.buffer_name(), &self.definition.source)
        else {
            return Ok(());
        };
        let connector = Connector {
            host: &*self.host,
            vhost: VHOST,
            name: &name,
        };
        let (_, mut source) = connector.first_of(&self.definition.src_uris, 0).await?;
        source
            .call(QueueUnbind {
                queue: short(&name)?,
                exchange: short(exchange)?,
                routing_key: short(key)?,
                ..Default::default()
            })
            .await?;
        source
            .call(QueueDelete {
                queue: short(&name)?,
                if_empty: self.definition.delete_after == DeleteAfter::Never,
                ..Default::default()
            })
            .await?;
        source.close().await
    }
}

/// Declares a missing queue as durable, unless it is predeclared.
pub(super) async fn declare(client: &mut Client, queue: &Queue) -> Result<(), Closed> {
    let passive = QueueDeclare {
        queue: short(&queue.name)?,
        passive: true,
        ..Default::default()
    };
    match client.call(passive).await {
        Err(closed) if closed.is(ReplyCode::NotFound) && !queue.predeclared => {
            client.open_again().await?;
            let declare = QueueDeclare {
                queue: short(&queue.name)?,
                durable: true,
                arguments: queue.arguments.clone(),
                ..Default::default()
            };
            client.call(declare).await.map(drop)
        }
        answer => answer.map(drop),
    }
}

/// Binds the durable queue `buffer` and returns its name. An exclusive queue loses its messages at
/// each reconnect, so it stands in for a refused `buffer` only if the `ack-mode` allows loss.
pub(super) async fn bind(
    shovel: &crate::definition::Definition,
    client: &mut Client,
    buffer: Option<String>,
    exchange: &str,
    key: &str,
) -> Result<String, Closed> {
    if let Some(name) = buffer {
        let mut arguments = FieldTable::new();
        arguments.insert(setting::QUEUE_TYPE.argument, "classic");
        let queue = Queue {
            name,
            arguments,
            predeclared: false,
        };
        match declare(client, &queue).await {
            Ok(()) => {
                return client
                    .call(binding(&queue.name, exchange, key)?)
                    .await
                    .map(|_| queue.name);
            }
            Err(closed) if closed.is(ReplyCode::AccessRefused) => {
                if shovel.ack_mode == AckMode::OnConfirm {
                    return Err(Closed::Lost(format!(
                        "cannot declare the queue that collects the exchange's messages: {closed}. \
                         Give the user all permissions on names that start with 'shovel: '"
                    )));
                }
                tracing::warn!(
                    vhost = shovel.vhost,
                    name = shovel.name,
                    exchange,
                    %closed,
                    "shovel reads through an exclusive queue, so reconnects lose messages; its \
                     user may not declare a lasting queue at the source. Give that user all \
                     permissions on names that start with 'shovel: '"
                );
                client.open_again().await?;
            }
            Err(closed) => return Err(closed),
        }
    }
    let declare = QueueDeclare {
        exclusive: true,
        ..Default::default()
    };
    let queue = match client.call(declare).await? {
        Method::QueueDeclareOk(ok) => ok.queue,
        other => {
            return Err(Closed::Lost(format!(
                "the broker answered queue.declare with {}",
                other.name()
            )));
        }
    };
    let name = queue.to_string_lossy().into_owned();
    client
        .call(binding(&name, exchange, key)?)
        .await
        .map(|_| name)
}

pub(super) fn binding(queue: &str, exchange: &str, key: &str) -> Result<QueueBind, Closed> {
    Ok(QueueBind {
        queue: short(queue)?,
        exchange: short(exchange)?,
        routing_key: short(key)?,
        arguments: FieldTable::new(),
        ..Default::default()
    })
}
