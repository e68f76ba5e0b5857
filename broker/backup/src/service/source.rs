//! Produces the bytes of a backup from a capture, one chunk per request and without any group lock.

use std::collections::VecDeque;

use leveret_ctl::protocol::Failure;
use leveret_node::Node;
use leveret_node::backup::is_held;
use leveret_queue::capture::{CaptureReader, Position, QueueCapture};
use leveret_queue::{Message, QueueId, StoreError};
use leveret_replication::SegmentPin;
use leveret_topology::{Command, QueueInfo, QueueType, VHost};
use rustc_hash::FxHashMap;

use super::{refused, temporary};
use crate::definitions::{Definitions, retain_vhost};
use crate::format::{Kind, MessageRecord, Place, QueueRecord, Start, Writer};
use crate::protocol::{Done, UNREADABLE};

/// Approximate size of a chunk.
const CHUNK_BYTES: usize = 1 << 20;
/// Limit on the queues that are read together, and thus on those that share a message record.
const MERGED_QUEUES_MAX: usize = 4096;

/// A queue in the file.
struct Numbered {
    number: u32,
    is_stream: bool,
    /// Its messages written so far.
    written: u64,
}

/// A backup in progress.
pub(super) struct Source {
    writer: Writer,
    created_ms: u64,
    definitions: VecDeque<Command>,
    queues: VecDeque<QueueRecord>,
    numbers: FxHashMap<QueueId, Numbered>,
    /// The messages left to read. Each pin ends with its reader, which frees disk space early.
    readers: VecDeque<(CaptureReader, SegmentPin)>,
    /// The message whose body is being written, and how many bytes of it are.
    body: Option<(Message, usize)>,
    is_complete: bool,
    /// The node's [`activity`] at the last read.
    activity: (u64, u64),
}

/// Counters that move when clients publish, on this node or on its peers.
fn activity(node: &Node) -> (u64, u64) {
    let appended = node.store().journal().stats().append_bytes;
    (node.counters().read().messages_received, appended)
}

impl Source {
    /// Captures the whole node or cluster, or one virtual host.
    pub(super) fn open(node: &Node, vhost: Option<String>) -> Result<Source, Failure> {
        let is_wanted = |name: &str| vhost.as_deref().is_none_or(|wanted| wanted == name);
        let capture = node.capture(|queue| !queue.is_exclusive() && is_wanted(&queue.vhost));
        let capture = capture.map_err(temporary)?;
        let start = Start {
            id: node.new_name(""),
            created_ms: node.now_ms(),
            cluster: node.cluster_name(),
            product_version: env!("CARGO_PKG_VERSION").to_owned(),
            vhost: vhost.clone(),
        };
        let topology = node.topology();
        if let Some(name) = &vhost {
            topology.expect_vhost(name).map_err(|r| refused(r.text))?;
        }
        let is_restoring = |vhost: &&VHost| is_wanted(vhost.name()) && is_held(vhost);
        if let Some(held) = topology.vhosts().find(is_restoring) {
            return Err(refused(format!(
                "vhost {:?} is being restored. Finish that restore first",
                held.name().as_str()
            )));
        }
        let definitions = Definitions::of(&topology);
        drop(topology);

        let mut source = Source {
            writer: Writer::new(&start),
            created_ms: start.created_ms,
            definitions: VecDeque::new(),
            queues: VecDeque::new(),
            numbers: FxHashMap::default(),
            readers: VecDeque::new(),
            body: None,
            is_complete: false,
            activity: activity(node),
        };
        let defined = definitions.queues().iter();
        let defined: FxHashMap<QueueId, &QueueInfo> = defined.map(|q| (q.id.0, &**q)).collect();
        for mut group in capture.groups {
            // A queue that is not defined was deleted during the capture.
            group.retain(|queue| {
                let info = defined.get(&queue.id());
                info.map(|info| source.add_queue(info, queue)).is_some()
            });
            while !group.is_empty() {
                let queues = group.split_off(group.len().saturating_sub(MERGED_QUEUES_MAX));
                let segments = queues.iter().flat_map(QueueCapture::segments).collect();
                let pin = node.bodies().pins().pin(segments);
                source.readers.push_back((CaptureReader::new(queues), pin));
            }
        }
        let mut commands = definitions.into_commands().map_err(refused)?;
        if let Some(name) = &vhost {
            retain_vhost(&mut commands, name);
        }
        source.definitions = commands.into();
        Ok(source)
    }

    fn add_queue(&mut self, info: &QueueInfo, capture: &QueueCapture) {
        let is_stream = info.kind == QueueType::Stream;
        let numbered = Numbered {
            number: self.queues.len() as u32,
            is_stream,
            written: 0,
        };
        self.numbers.insert(capture.id(), numbered);
        self.queues.push_back(QueueRecord {
            vhost: info.vhost.to_string(),
            name: info.name.to_string(),
            messages: capture.messages(),
            next_offset: is_stream.then(|| capture.next_seq().saturating_sub(1)),
        });
    }

    /// Returns the next chunk, which is empty at the end of the file.
    pub(super) fn read(&mut self, node: &Node) -> Result<Done, Failure> {
        let (mut positions, mut head) = (Vec::new(), Vec::new());
        while self.writer.out.len() < CHUNK_BYTES && !self.is_complete {
            let written = self.write_next(node, &mut positions, &mut head);
            written.map_err(|StoreError(reason)| {
                // The next backup then finds the damaged messages repaired or set aside.
                node.resolve_damage();
                refused(format!("{UNREADABLE}: {reason}"))
            })?;
        }
        let activity = activity(node);
        Ok(Done {
            data: std::mem::take(&mut self.writer.out),
            is_busy: std::mem::replace(&mut self.activity, activity) != activity,
            ..Done::default()
        })
    }

    /// Writes the next record or the next part of one. `positions` and `head` are scratch space.
    fn write_next(
        &mut self,
        node: &Node,
        positions: &mut Vec<Position>,
        head: &mut Vec<u8>,
    ) -> Result<(), StoreError> {
        if let Some((message, written)) = self.body.take() {
            let body = message.body();
            let end = body.len().min(written + CHUNK_BYTES);
            self.writer.put(&body[written..end]);
            match end == body.len() {
                true => self.writer.end(),
                false => self.body = Some((message, end)),
            }
        } else if let Some(command) = self.definitions.pop_front() {
            self.writer.record(Kind::Definition, &command.encode());
        } else if let Some(queue) = self.queues.pop_front() {
            self.writer.json(Kind::Queue, &queue);
        } else if let Some((reader, _)) = self.readers.front_mut() {
            match reader.next(&**node.bodies(), positions)? {
                Some(message) => self.begin_message(message, positions, head),
                None => drop(self.readers.pop_front()),
            }
        } else {
            self.writer.record(Kind::End, &[]);
            self.is_complete = true;
        }
        Ok(())
    }

    fn begin_message(&mut self, message: Message, positions: &[Position], head: &mut Vec<u8>) {
        let place = |at: &Position| {
            let queue = self.numbers.get_mut(&at.queue)?;
            queue.written += 1;
            let counted_from_one = if queue.is_stream {
                at.seq
            } else {
                queue.written
            };
            Some(Place {
                queue: queue.number,
                redelivered: at.redelivered,
                position: counted_from_one.saturating_sub(1),
                ttl_ms: at.deadline_ms.map(|ms| ms.saturating_sub(self.created_ms)),
            })
        };
        let (exchange, routing_key, properties, body) = message.content();
        let record = MessageRecord {
            time_ms: message.time_ms(),
            places: positions.iter().filter_map(place).collect(),
            exchange,
            routing_key,
            properties,
            body,
        };
        head.clear();
        record.encode_head(head);
        self.writer.begin(Kind::Message, head.len() + body.len());
        self.writer.put(head);
        self.body = Some((message, 0));
    }
}
