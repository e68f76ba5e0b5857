//! Publishes to one stream. The messages join the session's batch, and are confirmed like any other.

use std::sync::Arc;

use leveret_host::blocking::run_blocking;
use leveret_queue::{Predecessor, SavedChunk};
use leveret_stream_codec::{NewChunk, Published};
use leveret_topology::{Permission, QueueInfo};

use super::tracking::admit_publisher;
use super::{check_reference, find_stream, not_found};
use crate::Route;
use crate::session::publish::Mark;
use crate::session::{ClientSession, Fault, SessionChannel};

/// The gaps that are recorded after a declare or a refusal. Each ends a chunk, and a publisher may
/// use sparse ids.
const GAPS_MAX: u8 = 64;

/// A declared publisher.
///
/// Once a publish of a named one is rejected, its higher ids are rejected too, until it resends a
/// lower id or is declared again. The stream then records the ids that it passes over, so that their
/// resends are stored.
#[derive(Debug)]
pub struct StreamPublisher {
    /// The stream alone.
    route: Route,
    /// It is empty if the publisher is not named.
    reference: Box<[u8]>,
    last_id: Option<u64>,
    /// The highest id that the stream had at the declare, or that was published or refused since.
    highest_id: Option<u64>,
    /// The ids after the stream's sequence may have been refused, until one above `highest_id` is
    /// published.
    may_skip: bool,
    /// The further gaps in the ids that may be refused ones, whose resends come later.
    gaps_left: u8,
    /// The topology's version and the time at which the stream and the permission were checked.
    checked: (u64, u64),
}

impl StreamPublisher {
    /// Declares a publisher. This is a request, and needs the write permission on the stream.
    pub fn declare(
        client: &mut ClientSession,
        stream: &str,
        reference: &str,
    ) -> Result<StreamPublisher, Fault> {
        let checked = (client.base.topology.version(), client.now_ms);
        let reference = check_reference(reference)?;
        let stream = find_stream(client, stream, Permission::Write)?;
        let mut reached = None;
        if !reference.is_empty() {
            reached = admit_publisher(client, &stream, reference)?;
        }
        Ok(StreamPublisher {
            reference: reference.as_bytes().into(),
            route: [stream].into(),
            last_id: None,
            highest_id: reached,
            may_skip: reached.is_some(),
            gaps_left: reached.map_or(0, |_| GAPS_MAX),
            checked,
        })
    }

    /// The stream.
    #[inline]
    pub fn stream(&self) -> &Arc<QueueInfo> {
        &self.route[0]
    }

    /// Checks that the publisher may still publish. Call it before each publish.
    #[inline]
    pub fn prepare(&mut self, client: &mut ClientSession) -> Result<(), Fault> {
        client.await_metadata()?;
        let (version, checked_ms) = self.checked;
        // An external backend's decisions change without the topology.
        if version != client.base.topology.version()
            || client.login.is_external() && checked_ms != client.now_ms
        {
            self.check_again(client)?;
        }
        Ok(())
    }

    /// Whether `next` can be published together with the entries of `chunk`.
    #[inline]
    pub fn takes(&self, chunk: &NewChunk<'_>, next: &Published<'_>) -> bool {
        chunk.entries().last().is_none_or(|last| {
            // The duplicates of a chunk must be its first entries. An id that is not new may be a
            // skipped one between duplicates, so it has a chunk of its own.
            let follows = last.id < next.id && (self.gaps_left == 0 || last.id + 1 == next.id);
            let is_in_order =
                self.reference.is_empty() || follows && self.highest_id < Some(last.id);
            is_in_order && chunk.takes(next)
        })
    }

    /// Records that the client is told of the refusal of `id`, and may resend it after higher ones.
    pub fn note_refusal(&mut self, id: u64) {
        self.highest_id = self.highest_id.max(Some(id));
        self.may_skip = true;
        self.gaps_left = GAPS_MAX;
    }

    /// Advances the publisher to the last id of `entries`, and returns what precedes the first.
    fn advance(&mut self, entries: &[Published<'_>]) -> Predecessor {
        let (first, last) = (entries[0].id, entries.last().map(|last| last.id));
        let before = std::mem::replace(&mut self.last_id, last);
        let has_gap = self.gaps_left > 0
            && self
                .highest_id
                .is_some_and(|id| first.saturating_sub(id) > 1);
        self.gaps_left -= u8::from(has_gap);
        let may_skip = self.may_skip || has_gap;
        if self.highest_id < last {
            (self.highest_id, self.may_skip) = (last, false);
        }
        if may_skip {
            Predecessor::MayBeRefused
        } else {
            Predecessor::Id(before.filter(|id| *id < first))
        }
    }

    /// Publishes a chunk with at least one entry. Each entry uses one confirm tag of the channel.
    ///
    /// # Errors
    /// Nothing is published, and no tag is used.
    pub fn publish_chunk(
        &mut self,
        channel: &mut SessionChannel,
        client: &mut ClientSession,
        chunk: &NewChunk<'_>,
    ) -> Result<(), Fault> {
        let (entries, bytes) = (chunk.entries(), chunk.stored_bytes());
        if entries.len() != usize::from(chunk.records()) {
            check_batch(client, chunk.records().into(), bytes)?;
            // A few compressed bytes can be much work for each replica.
            client.flow.count_fan_out(chunk.records().into());
        }
        client.flow.spend_allowance(1, bytes);
        let predecessor = self.advance(entries);
        let (stream, now_ms) = (self.stream(), client.now_ms);
        let op = run_blocking(bytes, || {
            let entry = client.entry_of(stream);
            if !self.reference.is_empty() {
                entry.begin_named_chunk(stream.id, &self.reference, chunk, predecessor);
            }
            entry.enqueue_chunk(stream.id, stream.name.as_bytes(), chunk, now_ms)
        });
        if client.tap.is_some() {
            self.tap_chunk(channel, client, chunk);
        }
        for published in entries {
            let mut mode = channel.mode(false);
            if let Some((channel, tag)) = channel.next_mark(client, mode) {
                let marks = &mut client.publisher.batch.part(stream.group).marks;
                marks.push(Mark { op, channel, tag });
            }
            let (records, bytes) = (published.entry.records(), published.entry.message_bytes());
            for _ in 0..records {
                channel.count_publish_now(client, &[], bytes, &self.route, mode);
                client
                    .stats
                    .counts
                    .received(std::mem::take(&mut mode.is_confirmed), 1);
            }
        }
        Ok(())
    }

    #[cold]
    fn tap_chunk(
        &self,
        channel: &mut SessionChannel,
        client: &mut ClientSession,
        chunk: &NewChunk<'_>,
    ) {
        let mut encoded = Vec::new();
        let descriptor_bytes = chunk.encode(&mut encoded);
        let (descriptor, data) = encoded.split_at(descriptor_bytes);
        let saved = SavedChunk {
            routing_key: self.stream().name.as_bytes(),
            descriptor,
            data,
            window: 0..chunk.records(),
            time_ms: client.now_ms,
        };
        for view in saved.views() {
            view.with_new(|message| channel.tap_publish(client, &self.route, message, &[]));
        }
    }

    #[cold]
    fn check_again(&mut self, client: &mut ClientSession) -> Result<(), Fault> {
        let checked = (client.base.topology.version(), client.now_ms);
        let stream = find_stream(client, &self.stream().name, Permission::Write)?;
        if stream.id != self.stream().id {
            return Err(not_found(&stream));
        }
        (self.route, self.checked) = ([stream].into(), checked);
        Ok(())
    }
}

/// Checks that the messages of one publishing id fit into one entry.
fn check_batch(client: &ClientSession, messages: usize, bytes: usize) -> Result<(), Fault> {
    let bytes_max = client.parts.queues.transaction_bytes_max();
    if (1..=usize::from(u16::MAX)).contains(&messages) && bytes <= bytes_max {
        Ok(())
    } else {
        Err(Fault::precondition(format!(
            "a batch must have 1 to 65535 messages, and at most {bytes_max} bytes"
        )))
    }
}
