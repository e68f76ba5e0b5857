//! Publishers, and their messages and batches.

use std::sync::Arc;

use leveret_node::ListedPublisher;
use leveret_node::streams::StreamPublisher;
use leveret_stream_codec::{Code, NewChunk, Publish};
use leveret_topology::QueueInfo;

use super::{Connection, channel_of};
use crate::entries::Entries;
use crate::error::{Error, Result};

/// After one read has published this much, its next entry waits for the driver's backpressure. A
/// frame of 1 MiB can hold batches of many gigabytes.
const PUBLISHED_BYTES_PER_READ: usize = 2 << 20;

pub(super) struct Publisher {
    session: StreamPublisher,
    /// It is empty if the publisher has no name.
    reference: Box<str>,
    listed: Arc<ListedPublisher>,
}

impl Publisher {
    pub fn stream(&self) -> &Arc<QueueInfo> {
        self.session.stream()
    }

    pub fn is_named(&self) -> bool {
        !self.reference.is_empty()
    }
}

impl Connection {
    pub(super) fn declare_publisher(&mut self, id: u8, reference: &str, stream: &str) -> Result {
        if let Some(alarm) = self.client.flow.alarm() {
            return Err(Error::precondition(format!(
                "cannot declare a publisher during an alarm: {alarm}"
            )));
        }
        let mut session = StreamPublisher::declare(&mut self.client, stream, reference)?;
        if self.writer.has_refused {
            // The stream has no sequence for a publisher whose ids were all refused.
            session.note_refusal(0);
        }
        let has_name = |other: &Publisher| {
            *other.reference == *reference && other.stream().id == session.stream().id
        };
        if self.publishers.contains_key(&id)
            || !reference.is_empty() && self.publishers.values().any(has_name)
        {
            return Err(Error::precondition(
                "the connection already has a publisher with this id or name",
            ));
        }
        self.writer.forget_publisher(id);
        self.outages.ended_publishers.remove(&id);
        self.streams.watch(&self.client, session.stream());
        let publisher = Publisher {
            listed: self
                .streams
                .list_publisher(&self.client, id, session.stream(), reference),
            reference: reference.into(),
            session,
        };
        self.publishers.insert(id, publisher);
        Ok(())
    }

    pub(super) fn delete_publisher(&mut self, id: u8) -> Result {
        self.await_confirms_if(self.writer.awaits_confirms_of(id))?;
        self.publishers
            .remove(&id)
            .map(drop)
            .ok_or(Error::Routine(Code::PUBLISHER_DOES_NOT_EXIST))
    }

    /// An invalid entry is refused alone.
    pub(super) fn publish(&mut self, mut frame: Publish<'_>) -> Result {
        let publisher = frame.publisher;
        while let Err(error) = self.publish_entries(&mut frame) {
            if matches!(error, Error::Waits) {
                self.frame.unread_bytes = Some(frame.unread_bytes());
                return Err(error);
            }
            let code = self.report(&error);
            let invalid = frame
                .split_first()
                .filter(|_| code == Code::PRECONDITION_FAILED);
            let refused = match invalid {
                Some((entry, _)) => vec![entry.id],
                None => frame.entries().map(|entry| entry.id).collect(),
            };
            self.frame.published += refused.len();
            self.writer.send_outcomes(publisher, &refused, code);
            if let Some(known) = self.publishers.get_mut(&publisher) {
                known.listed.add_errored(refused.len() as u64);
                if let Some(id) = refused.iter().max() {
                    known.session.note_refusal(*id);
                }
            }
            let Some((_, rest)) = invalid else {
                self.writer.rejected.insert(publisher);
                self.end_rejected_publishers();
                break;
            };
            frame = rest;
        }
        if let Some(known) = self.publishers.get(&publisher) {
            known.listed.add_published(self.frame.published as u64);
        }
        Ok(())
    }

    /// Publishes entries until one fails, which then stays first in `frame`.
    fn publish_entries(&mut self, frame: &mut Publish<'_>) -> Result {
        let batch_limit = self
            .settings()
            .batch_bytes_max
            .min(self.client.body_bytes_max() as usize);
        let publisher = self
            .publishers
            .get_mut(&frame.publisher)
            .ok_or(Error::Routine(Code::PUBLISHER_DOES_NOT_EXIST))?;
        let mut entries = Entries {
            publisher: &mut publisher.session,
            channel: channel_of(&mut self.channels)?,
            client: &mut self.client,
            batch_limit,
            may_wait: self.frame.reservation.is_none(),
            cost: &mut self.published_bytes,
            has_batches: &mut self.frame.has_batches,
            chunk: NewChunk::default(),
            unpacked: Vec::new(),
        };
        while frame.unread_bytes() > 0 {
            if *entries.cost >= PUBLISHED_BYTES_PER_READ {
                entries.client.outbox().wake();
                return Err(Error::Waits);
            }
            entries.publish_next(frame)?;
            for published in entries.chunk.entries() {
                self.writer
                    .expect_confirm(frame.publisher, &publisher.listed, published.id);
            }
            self.frame.published += entries.chunk.entries().len();
        }
        Ok(())
    }

    /// Makes the client declare a named publisher again after a rejection. The stream refuses its
    /// higher ids until then, because they would make the rejected one count as a duplicate.
    pub(super) fn end_rejected_publishers(&mut self) {
        while let Some(id) = self.writer.rejected.pop_first() {
            if let Some(publisher) = self.publishers.get(&id)
                && !publisher.reference.is_empty()
            {
                let reason = "the stream has rejected a message of a named publisher";
                self.fail_stream(&publisher.stream().name.clone(), reason);
            }
        }
    }
}
