//! The part of a backup that one node's disk supplies. It is read without any group lock.

use std::collections::VecDeque;
use std::time::Duration;

use leveret_body_store::SegmentPin;
use leveret_bytes::{GroupId, QueueId};
use leveret_ctl::protocol::Failure;
use leveret_node::Node;
use leveret_node::backup::{BackupError, Capture, ReplicaCapture};
use leveret_node::session::amended_properties;
use leveret_queue::capture::{CaptureReader, Position, QueueCapture};
use leveret_queue::{Message, MessageState, StoreError};
use leveret_topology::QueueInfo;
use rustc_hash::FxHashMap;

use super::leases::Leases;
use super::{notes, temporary};
use crate::format::{MessageRecord, Note, Place};
use crate::protocol::{CapturedQueue, Done, IS_NOTE, PartStep, malformed};

/// Approximate size of a chunk.
pub(super) const CHUNK_BYTES: usize = 1 << 20;
/// Limit on the queues that are read together, and thus on those that share a message record.
const MERGED_QUEUES_MAX: usize = 4096;
/// A capture that has been idle for this long gives way to a backup that has waited for it in vain.
/// Its own backup has probably failed while it could not reach this node.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

/// Whether a backup of `vhost`, or of all virtual hosts, has a queue.
pub(super) fn is_saved(queue: &QueueInfo, vhost: Option<&str>) -> bool {
    !queue.is_exclusive() && vhost.is_none_or(|wanted| wanted == &*queue.vhost)
}

/// Counters that move when clients publish, on this node or on the peers of its replicas.
#[derive(PartialEq)]
pub(super) struct Activity(u64, u64);

impl Activity {
    pub(super) fn of(node: &Node) -> Activity {
        let appended = node.store().journal().stats().append_bytes;
        Activity(node.counters().read().messages_received, appended)
    }

    /// Whether the counters have moved since the last call.
    pub(super) fn has_moved(&mut self, node: &Node) -> bool {
        std::mem::replace(self, Activity::of(node)) != *self
    }
}

/// How far a part has come.
pub(super) enum Part {
    /// The part of a standalone node, which is captured in one step.
    Standalone,
    Capturing(ReplicaCapture),
    Captured(Capture),
    Reading(Box<Messages>),
    Failed,
}

impl Part {
    pub(super) fn start(node: &Node, groups: &[GroupId]) -> Result<Part, Failure> {
        let parts: &Leases<Part> = node.extension();
        let is_capturing = |part: &Part| matches!(part, Part::Capturing(_));
        loop {
            match node.backup().start_capture(groups) {
                Err(BackupError::Busy) if parts.remove_idle(ABANDONED_AFTER, is_capturing) => {}
                started => return started.map(Part::Capturing).map_err(temporary),
            }
        }
    }

    pub(super) fn run(&mut self, node: &Node, step: PartStep) -> Result<Done, Failure> {
        let mut done = Done::default();
        *self = match (std::mem::replace(self, Part::Failed), step) {
            (part, PartStep::Renew | PartStep::Close) => part,
            (part, PartStep::Finish { vhost }) => {
                let wanted = |queue: &QueueInfo| is_saved(queue, vhost.as_deref());
                let capture = match part {
                    Part::Standalone => node.backup().capture(wanted),
                    Part::Capturing(started) => node.backup().finish_capture(started, wanted),
                    _ => return Err(malformed(())),
                };
                let capture = capture.map_err(temporary)?;
                let listed = |queue: &QueueCapture| CapturedQueue {
                    id: queue.id(),
                    messages: queue.messages(),
                    next_seq: queue.next_seq(),
                    overhead_from: queue.overhead_position(),
                };
                done.queues = capture.groups.iter().flatten().map(listed).collect();
                Part::Captured(capture)
            }
            (
                Part::Captured(capture),
                PartStep::Select {
                    queues,
                    created_ms,
                    wall_offset_ms,
                    with_state,
                    with_chunks,
                },
            ) => Part::Reading(Box::new(Messages::new(
                node,
                capture,
                queues,
                created_ms,
                wall_offset_ms,
                (with_state, with_chunks),
            ))),
            (Part::Reading(mut messages), PartStep::Read) => {
                done = messages.read(node)?;
                Part::Reading(messages)
            }
            _ => return Err(malformed(())),
        };
        Ok(done)
    }
}

/// A queue in the file.
struct Numbered {
    number: u32,
    is_stream: bool,
    is_delay_queue: bool,
    /// Its messages written so far.
    written: u64,
}

/// The messages that a part has yet to supply.
pub(super) struct Messages {
    created_ms: u64,
    wall_offset_ms: i64,
    with_state: bool,
    with_chunks: bool,
    /// The downtime that does not count towards a TTL yet.
    doubt_ms: u64,
    numbers: FxHashMap<QueueId, Numbered>,
    /// The notes, which precede the messages, with the numbers of their queues.
    notes: VecDeque<(u32, Note)>,
    /// Each pin ends with its reader, which frees disk space early.
    readers: VecDeque<(CaptureReader, SegmentPin)>,
    /// The message that was read after the last one of a chunk.
    following: Option<(Message, Vec<Position>)>,
    /// The message whose body is being written, and how many bytes of it are.
    body: Option<(Message, usize)>,
    activity: Activity,
}

impl Messages {
    fn new(
        node: &Node,
        capture: Capture,
        selected: Vec<(QueueId, u32, bool)>,
        created_ms: u64,
        wall_offset_ms: i64,
        (with_state, with_chunks): (bool, bool),
    ) -> Messages {
        let numbered = |(id, number, is_stream)| {
            let topology = node.topology();
            let info = topology.queue_by_id(id);
            let queue = Numbered {
                number,
                is_stream,
                is_delay_queue: info.is_some_and(|info| info.delayed_exchange().is_some()),
                written: 0,
            };
            (id, queue)
        };
        let numbers: FxHashMap<QueueId, Numbered> = selected.into_iter().map(numbered).collect();
        let (mut readers, mut notes) = (VecDeque::new(), VecDeque::new());
        for mut group in capture.groups {
            group.retain(|queue| numbers.contains_key(&queue.id()));
            for queue in group.iter().filter(|_| with_state) {
                let number = numbers[&queue.id()].number;
                notes.extend(
                    notes::capture(node, queue, created_ms)
                        .into_iter()
                        .map(|note| (number, note)),
                );
            }
            while !group.is_empty() {
                let queues = group.split_off(group.len().saturating_sub(MERGED_QUEUES_MAX));
                let segments = queues.iter().flat_map(QueueCapture::segments).collect();
                let pin = node.bodies().pins().pin(segments);
                readers.push_back((CaptureReader::new(queues), pin));
            }
        }
        drop(capture.pin);
        Messages {
            created_ms,
            wall_offset_ms,
            with_state,
            with_chunks,
            doubt_ms: node.queue_time().clock().doubt_ms,
            numbers,
            notes,
            readers,
            following: None,
            body: None,
            activity: Activity::of(node),
        }
    }

    fn read(&mut self, node: &Node) -> Result<Done, Failure> {
        let (mut data, mut positions) = (Vec::new(), Vec::new());
        while data.len() < CHUNK_BYTES {
            if let Some((message, written)) = self.body.take() {
                let body = message.body();
                let end = body.len().min(written + CHUNK_BYTES - data.len());
                data.extend_from_slice(&body[written..end]);
                if end < body.len() {
                    self.body = Some((message, end));
                }
                continue;
            }
            if let Some((queue, note)) = self.notes.pop_front() {
                let payload = [queue.to_le_bytes().to_vec(), note.encode()].concat();
                data.extend_from_slice(&(IS_NOTE | payload.len() as u32).to_le_bytes());
                data.extend_from_slice(&payload);
                continue;
            }
            let Some(message) = self.next_message(node, &mut positions)? else {
                if self.readers.pop_front().is_none() {
                    break;
                }
                continue;
            };
            match message.chunk_of_view().filter(|_| self.with_chunks) {
                Some((chunk, index)) => {
                    let end = self.read_chunk(node, (chunk, index), &mut positions)?;
                    self.begin_message(chunk.clone(), Some(end), &positions, &mut data);
                }
                None => self.begin_message(message, None, &positions, &mut data),
            }
        }
        Ok(Done {
            data,
            is_busy: self.activity.has_moved(node),
            ..Done::default()
        })
    }

    /// The next message of the first reader. Replaces the contents of `positions`.
    fn next_message(
        &mut self,
        node: &Node,
        positions: &mut Vec<Position>,
    ) -> Result<Option<Message>, Failure> {
        if let Some((message, its_positions)) = self.following.take() {
            *positions = its_positions;
            return Ok(Some(message));
        }
        let Some((reader, _)) = self.readers.front_mut() else {
            return Ok(None);
        };
        reader
            .next(&**node.bodies(), positions)
            .map_err(|StoreError(reason)| {
                // The next backup then finds the damaged messages repaired or set aside.
                node.scrubber().resolve_damage();
                Failure::unreadable_message(&reason)
            })
    }

    /// Adds the positions of the messages that follow record `index` in its chunk, and returns the
    /// index after the last.
    fn read_chunk(
        &mut self,
        node: &Node,
        (chunk, index): (&Message, u16),
        positions: &mut Vec<Position>,
    ) -> Result<u16, Failure> {
        let (mut end, mut next_positions) = (index + 1, Vec::new());
        while let Some(message) = self.next_message(node, &mut next_positions)? {
            // A resent frame, whose duplicates are cut off, can begin at the same index.
            let continues = message
                .chunk_of_view()
                .is_some_and(|(op, index)| index == end && op.properties() == chunk.properties())
                && positions
                    .last()
                    .zip(next_positions.first())
                    .is_some_and(|(last, next)| {
                        (last.queue, last.seq + 1) == (next.queue, next.seq)
                    });
            if !continues {
                self.following = Some((message, next_positions));
                break;
            }
            positions.append(&mut next_positions);
            end += 1;
        }
        Ok(end)
    }

    /// Appends the length of a message's payload, and the payload up to the body.
    fn begin_message(
        &mut self,
        message: Message,
        chunk_end: Option<u16>,
        positions: &[Position],
        out: &mut Vec<u8>,
    ) {
        let first = positions.first().and_then(|at| self.numbers.get(&at.queue));
        // A delayed message is due at the sum of its record's time and its remaining time.
        let time_ms = if first.is_some_and(|queue| queue.is_delay_queue) {
            self.created_ms
        } else {
            message.time_ms()
        };
        let place = |at: &Position| {
            let queue = self.numbers.get_mut(&at.queue)?;
            queue.written += 1;
            let counted_from_one = if queue.is_stream {
                at.seq
            } else {
                queue.written
            };
            let age_ms = self.created_ms.saturating_sub(time_ms);
            let aged_until_ms = self.created_ms - self.doubt_ms.min(age_ms);
            let reader = self.readers.front().filter(|_| self.with_state);
            let state = reader
                .map(|(reader, _)| MessageState::captured(reader, at, &message, self.created_ms));
            Some(Place {
                state: state.unwrap_or_default(),
                queue: queue.number,
                redelivered: at.redelivered,
                position: counted_from_one.saturating_sub(1),
                ttl_ms: at.deadline_ms.map(|ms| ms.saturating_sub(aged_until_ms)),
            })
        };
        let (exchange, routing_key, _, body) = message.content();
        let properties = amended_properties(&message);
        let record = MessageRecord {
            time_ms: time_ms.saturating_add_signed(self.wall_offset_ms),
            places: positions.iter().filter_map(place).collect(),
            exchange,
            routing_key,
            properties: &properties,
            body,
            chunk_end,
        };
        let at = out.len();
        out.extend_from_slice(&[0; 4]);
        record.encode_head(out);
        let length = (out.len() - at - 4 + body.len()) as u32;
        out[at..at + 4].copy_from_slice(&length.to_le_bytes());
        drop(properties);
        self.body = Some((message, 0));
    }
}
