//! Finds and stores the position from which a shovel reads a stream.

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::FieldTable;
use leveret_amqp_codec::method::{BasicConsume, BasicQos};
use leveret_client::amqp::uri::{Uri, VHOST};
use leveret_client::amqp::{Client, Closed, Event, STREAM_OFFSET, short};
use leveret_transfer::{CONSUMER_TAG, Failure};

use super::Shovel;
use crate::position::{Mark, Passed, Position, distance_from_end};

/// The time after which a remote stream counts as having no message at an offset.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

impl Shovel {
    /// The position to start from, and the consumer's arguments for it.
    pub(super) async fn start_position(
        &self,
        stored: Option<serde_json::Value>,
        uri: &Uri,
        queue: &str,
    ) -> Result<(Position, FieldTable), Failure> {
        let (configured, vhost) = (
            &self.definition.consumer_arguments,
            uri.vhost.as_deref().unwrap_or(VHOST),
        );
        let stream_id = self
            .host
            .stream_id(vhost, queue)
            .filter(|_| uri.host.is_none());
        let first = self.definition.src_uris.first().unwrap_or(uri);
        let host = first.host.as_deref().unwrap_or_default();
        let fresh = Position {
            source: serde_json::json!([
                host,
                first.port,
                vhost,
                queue,
                leveret_topology::arguments_to_json(configured)
            ])
            .to_string(),
            stream_id,
            since_s: self.host.now_ms() / 1000,
            next: None,
            last: None,
            passed: Passed::default(),
            last_passed: None,
            is_queue: self.buffer_name().is_some() || uri.host.is_none() && stream_id.is_none(),
        };
        let stored = stored.and_then(|it| serde_json::from_value::<Position>(it).ok());
        let Some(mut position) = stored.filter(|it| it.source == fresh.source && !fresh.is_queue)
        else {
            return self.first_position(fresh).await;
        };
        if position.stream_id.is_none() && stream_id.is_some() {
            // The position was restored from a backup.
            position.stream_id = stream_id;
            self.store(&position).await?;
        } else if position.stream_id != stream_id {
            position = Position {
                next: Some(0),
                ..fresh
            };
        }
        let arguments = position.resume(configured);
        Ok((position, arguments))
    }

    /// Stores where a new shovel starts. The end of a local stream becomes an offset, because a time
    /// names another message after a step of the clock, or on a node with another clock.
    async fn first_position(&self, mut fresh: Position) -> Result<(Position, FieldTable), Failure> {
        let mut arguments = self.definition.consumer_arguments.clone();
        if fresh.is_queue {
            return Ok((fresh, arguments));
        }
        if let Some((id, distance)) = fresh.stream_id.zip(distance_from_end(&arguments)) {
            let host = Arc::clone(&self.host);
            let end = leveret_host::spawn_blocking(move || host.stream_end(id)).await;
            let end = end.unwrap_or_else(|error| Err(error.to_string()));
            if let Some(end) = end.map_err(|reason| Failure::Source(Closed::Lost(reason)))? {
                fresh.next = Some((end - distance).max(0));
                arguments = fresh.resume(&arguments);
            }
        }
        self.store(&fresh).await?;
        Ok((fresh, arguments))
    }

    /// Forgets the passed offsets of a remote stream, unless it still has the last passed message.
    /// A stream that was declared again has other messages at those offsets.
    pub(super) async fn check_passed(
        &self,
        mut reader: Client,
        queue: &str,
        position: &mut Position,
    ) -> Result<(), Failure> {
        let Some(expected) = position.last_passed.or(position.last) else {
            position.passed = Passed::default();
            return Ok(());
        };
        let mut arguments = self.definition.consumer_arguments.clone();
        arguments.insert(STREAM_OFFSET, expected.offset());
        let read = async {
            let qos = BasicQos {
                prefetch_count: 1,
                ..Default::default()
            };
            reader.call(qos).await?;
            reader.put(BasicConsume {
                queue: short(queue)?,
                consumer_tag: short(CONSUMER_TAG)?,
                arguments,
                ..Default::default()
            });
            loop {
                if let Some(Event::Delivery(delivery)) = reader.step(true).await? {
                    return Ok(Mark::of(&delivery));
                }
            }
        };
        let found = match tokio::time::timeout(READ_TIMEOUT, read).await {
            Ok(Ok(mark)) => mark,
            Ok(Err(Closed::Refused(..))) | Err(_) => None,
            Ok(Err(lost)) => return Err(Failure::Source(lost)),
        };
        if found != Some(expected) {
            (position.passed, position.last_passed) = (Passed::default(), None);
        }
        let _ = reader.close_within(READ_TIMEOUT).await;
        Ok(())
    }

    pub(super) async fn store(&self, position: &Position) -> Result<(), Failure> {
        let host = Arc::clone(&self.host);
        let value = serde_json::json!(position);
        let (vhost, name) = (self.definition.vhost.clone(), self.definition.name.clone());
        match leveret_host::spawn_blocking(move || host.store_position(&vhost, &name, value)).await
        {
            Ok(true) => Ok(()),
            _ => Err(Failure::Source(Closed::Lost(
                "cannot store the stream offset".to_owned(),
            ))),
        }
    }
}
