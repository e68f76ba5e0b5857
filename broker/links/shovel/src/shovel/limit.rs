//! Finds the number of messages after which a shovel ends.
//!
//! A queue's length lacks the messages that an interrupted attempt still holds, until the source
//! has noticed the end of its connection or node. A shovel that has run before therefore waits for
//! their release. It stores a position before its first delivery, so that every node knows of that.

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::method::QueueDeclare;
use leveret_amqp_codec::{Method, ReplyCode};
use leveret_client::amqp::uri::{Uri, VHOST};
use leveret_client::amqp::{Client, Closed, short};
use leveret_transfer::Failure;
use tokio::time::Instant;

use super::{Backlog, Shovel};
use crate::definition::{DeleteAfter, Source};
use crate::position::Position;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A source releases the messages of a lost connection within this time and three heartbeats.
/// Messages that are held for longer belong to other consumers.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

impl Shovel {
    /// The most messages that this attempt moves, or `None` if the shovel never ends.
    pub(super) async fn limit(&self, attempt: usize) -> Result<Option<u64>, Failure> {
        Ok(
            match (self.definition.delete_after, &self.definition.source) {
                (DeleteAfter::Never, _) => None,
                (DeleteAfter::Count(count), _) => {
                    Some(count.saturating_sub(self.status.lock().moved))
                }
                (DeleteAfter::QueueLength, Source::Exchange(..)) => Some(0),
                (DeleteAfter::QueueLength, Source::Queue(queue)) => {
                    let length = self.queue_length(&queue.name, attempt).await;
                    Some(length.map_err(Failure::Source)?)
                }
            },
        )
    }

    async fn queue_length(&self, queue: &str, attempt: usize) -> Result<u64, Closed> {
        let definition = &self.definition;
        let connector = self.connector();
        let (uri, mut source) = connector.first_of(&definition.src_uris, attempt).await?;
        let mut backlog = declared_backlog(&mut source, queue).await?;
        // This follows the count, so it also shows an attempt that another node has just begun.
        let position = self.host.position(&definition.vhost, &definition.name);
        if position.is_some() {
            let heartbeat = Duration::from_secs(uri.heartbeat_s.into());
            let deadline = Instant::now() + RELEASE_TIMEOUT + 3 * heartbeat;
            loop {
                backlog = self.backlog(&mut source, uri, queue).await?;
                if !backlog.may_have_held || Instant::now() >= deadline {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        } else if backlog.ready > 0 {
            // A full disk refuses this, and the shovel may be there to free it.
            let _ = self.store(&Position::default()).await;
        }
        // The connection holds nothing, however it ends.
        let _ = source.close_within(CLOSE_TIMEOUT).await;
        Ok(backlog.ready)
    }

    async fn backlog(
        &self,
        source: &mut Client,
        uri: &Uri,
        queue: &str,
    ) -> Result<Backlog, Closed> {
        if uri.host.is_some() {
            return declared_backlog(source, queue).await;
        }
        let host = Arc::clone(&self.host);
        let vhost = uri.vhost.as_deref().unwrap_or(VHOST).to_owned();
        let queue = queue.to_owned();
        let counted = leveret_host::spawn_blocking(move || host.backlog(&vhost, &queue)).await;
        let counted = counted.unwrap_or_else(|error| Err(error.to_string()));
        counted.map_err(Closed::Lost)
    }
}

/// AMQP does not count unacknowledged messages, so any consumer may have some.
async fn declared_backlog(source: &mut Client, queue: &str) -> Result<Backlog, Closed> {
    // The queue of a static shovel may get its name from the broker, and is then new.
    if queue.is_empty() {
        return Ok(Backlog::default());
    }
    let passive = QueueDeclare {
        queue: short(queue)?,
        passive: true,
        ..Default::default()
    };
    match source.call(passive).await {
        Ok(Method::QueueDeclareOk(ok)) => Ok(Backlog {
            ready: ok.message_count.into(),
            may_have_held: ok.consumer_count > 0,
        }),
        Ok(other) => Err(Closed::Lost(format!(
            "the broker answered queue.declare with {}",
            other.name()
        ))),
        Err(closed) if closed.is(ReplyCode::NotFound) => {
            source.open_again().await.map(|()| Backlog::default())
        }
        Err(closed) => Err(closed),
    }
}
