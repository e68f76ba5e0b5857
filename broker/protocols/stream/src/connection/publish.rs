//! Publishers, and their messages and batches.

use std::sync::Arc;

use leveret_amqp10_codec::internal::store_verbatim;
use leveret_node::internal::ListedPublisher;
use leveret_node::internal::streams::{StreamPublisher, StreamRecord};
use leveret_node::session::driver::RESERVED_BYTES_MIN;
use leveret_replication::blocking::run_blocking;
use leveret_stream_codec::internal::{Batch, BatchError, Code, Entry, Publish};
use leveret_topology::QueueInfo;

use super::{Connection, channel_of};
use crate::error::{Error, Result};

/// After one read has published this much, its next entry waits for the driver's backpressure. A
/// frame of 1 MiB can hold batches of many gigabytes.
const PUBLISHED_BYTES_PER_READ: usize = 2 << 20;
/// The cost of an entry, or of a message in a batch, beyond its size.
const ENTRY_COST_BYTES: usize = 64;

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
}

/// Unpacks a batch, and passes its messages to `publish` in their stored form.
fn with_records(
    batch: Batch<'_>,
    filter: Option<&[u8]>,
    limit: usize,
    publish: impl FnOnce(&[StreamRecord<'_>]) -> Result,
) -> Result {
    let (mut unpacked, mut properties, mut all_properties) = (Vec::new(), Vec::new(), Vec::new());
    let mut stored = Vec::new();
    for message in batch.unpack(limit, &mut unpacked)? {
        let body = store_verbatim(message, filter, &mut properties);
        let start = all_properties.len();
        all_properties.extend_from_slice(&properties);
        // Properties are stored in two forms, and one of them can be much longer than the input.
        if all_properties.len() / 3 > limit {
            return Err(BatchError::TooLarge.into());
        }
        stored.push((start..all_properties.len(), body));
    }
    let records = stored.iter().map(|(range, body)| StreamRecord {
        properties: &all_properties[range.clone()],
        body,
    });
    publish(&Vec::from_iter(records))
}

impl Connection {
    pub(super) fn declare_publisher(&mut self, id: u8, reference: &str, stream: &str) -> Result {
        if let Some(alarm) = self.client.alarm() {
            return Err(Error::precondition(format!(
                "cannot declare a publisher during an alarm: {alarm}"
            )));
        }
        let session = StreamPublisher::declare(&mut self.client, stream, reference)?;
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
        self.watch(session.stream());
        let publisher = Publisher {
            listed: self
                .client
                .list_stream_publisher(id, session.stream(), reference),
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

    /// An invalid entry is refused alone. If the valid ones after it were refused too, a named
    /// publisher's next frame would make their resends count as duplicates.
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
            if let Some(known) = self.publishers.get(&publisher) {
                known.listed.add_errored(refused.len() as u64);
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
        let (channel, client) = (channel_of(&mut self.channels)?, &mut self.client);
        let mut properties = Vec::new();
        while let Some((published, rest)) = frame.split_first() {
            if self.published_bytes >= PUBLISHED_BYTES_PER_READ {
                client.outbox().wake();
                return Err(Error::Waits);
            }
            let (id, filter) = (published.id, published.filter);
            self.published_bytes += ENTRY_COST_BYTES;
            match published.entry {
                Entry::Message(message) => {
                    self.published_bytes += message.len() + filter.map_or(0, <[u8]>::len);
                    let body = &store_verbatim(message, filter, &mut properties);
                    let record = StreamRecord {
                        properties: &properties,
                        body,
                    };
                    publisher.session.publish(channel, client, id, &[record])?;
                }
                Entry::Batch(batch) if batch.unpacked_bytes as usize > batch_limit => {
                    return Err(BatchError::TooLarge.into());
                }
                Entry::Batch(batch) => {
                    self.frame.has_batches = true;
                    let bytes = batch.unpacked_bytes as usize;
                    let _reservation = if bytes >= RESERVED_BYTES_MIN {
                        // A connection must not wait for memory while it holds some.
                        let may_wait = self.frame.reservation.is_none();
                        Some(
                            client
                                .admit_body(bytes as u64, may_wait)
                                .ok_or(Error::Waits)?,
                        )
                    } else {
                        None
                    };
                    // The declared size can be far below that of the data or the stored messages.
                    let record_cost = ENTRY_COST_BYTES + filter.map_or(0, <[u8]>::len);
                    let cost =
                        bytes.max(batch.data.len()) + usize::from(batch.records) * record_cost;
                    self.published_bytes += cost;
                    run_blocking(cost, || {
                        with_records(batch, filter, batch_limit, |records| {
                            Ok(publisher.session.publish(channel, client, id, records)?)
                        })
                    })?;
                }
            }
            self.writer
                .expect_confirm(frame.publisher, &publisher.listed, id);
            self.frame.published += 1;
            *frame = rest;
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
                self.end_stream(&publisher.stream().name.clone());
            }
        }
    }
}
