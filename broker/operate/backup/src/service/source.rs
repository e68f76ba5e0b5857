//! Produces the bytes of a backup, one chunk per request, from the definitions and the parts.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use leveret_bytes::QueueId;
use leveret_ctl::protocol::Failure;
use leveret_node::Node;
use leveret_node::backup::{awaits_restore, is_held};
use leveret_topology::{Command, QueueInfo, QueueType, VHost};
use rustc_hash::FxHashMap;

use super::holders::Holder;
use super::part::{Activity, CHUNK_BYTES, is_saved};
use super::{neighbours, refused, temporary};
use crate::definitions::{Definitions, retain_vhost};
use crate::format::{Kind, QueueRecord, Start, VERSION, VERSION_2, Writer};
use crate::protocol::{CapturedQueue, Done, IS_NOTE, PartStep, malformed};

/// A backup in progress.
pub(super) struct Source {
    writer: Writer,
    definitions: VecDeque<Command>,
    queues: VecDeque<QueueRecord>,
    /// The parts that have messages left.
    holders: VecDeque<Holder>,
    /// The bytes that the current message record lacks.
    unwritten: usize,
    is_complete: bool,
    activity: Activity,
}

impl Source {
    /// Captures the whole node or cluster, or one virtual host.
    pub(super) fn open(
        node: &Node,
        vhost: Option<String>,
        lease: Duration,
        format: Option<u32>,
    ) -> Result<Source, Failure> {
        if format < Some(VERSION_2) {
            return Err(refused(
                "this command is from a release before 0.5.0. Use the node's release for a backup",
            ));
        }
        // An empty backup could replace the one that is needed.
        if awaits_restore(node.base()) {
            return Err(refused(
                "this node awaits a restore. Finish that restore first",
            ));
        }
        let is_wanted = |name: &str| vhost.as_deref().is_none_or(|wanted| wanted == name);
        let positions = crate::positions::capture(&node.topology());
        let captured = Holder::capture_all(node, vhost.as_deref(), lease)?;
        node.metadata()
            .await_current_metadata()
            .map_err(temporary)?;
        let captured_ms = node.queue_time().now_ms();
        let last_queue = super::merge::last_queue(node.topology().queues());
        let start = Start {
            id: node.new_name(""),
            created_ms: node.queue_time().to_wall(captured_ms),
            cluster: node.base().cluster_name(),
            product_version: env!("CARGO_PKG_VERSION").to_owned(),
            vhost: vhost.clone(),
            source: Some(crate::format::SourceQueues {
                cluster_id: node.admin().overview().cluster_id(),
                last_queue,
            }),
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
        let sessions = crate::sessions::capture(&topology);
        let pauses = Vec::from_iter(topology.paused_links());
        drop(topology);

        let is_stream = |info: &QueueInfo| info.kind == QueueType::Stream && is_wanted(&info.vhost);
        let with_chunks =
            format >= Some(VERSION) && definitions.queues().iter().any(|info| is_stream(info));
        let version = if with_chunks { VERSION } else { VERSION_2 };
        let mut source = Source {
            writer: Writer::new(version, &start),
            definitions: VecDeque::new(),
            queues: VecDeque::new(),
            holders: VecDeque::new(),
            unwritten: 0,
            is_complete: false,
            activity: Activity::of(node),
        };
        let defined = definitions.queues().iter();
        let mut defined: FxHashMap<QueueId, &QueueInfo> = defined.map(|q| (q.id, &**q)).collect();
        let mut filled = BTreeMap::new();
        for (mut holder, queues) in captured {
            let with_messages = queues.iter().filter(|queue| queue.messages > 0);
            let with_messages = with_messages.filter_map(|queue| defined.get(&queue.id));
            filled.extend(
                with_messages.map(|info| ((info.vhost.clone(), info.name.clone()), info.group)),
            );
            // A queue that is not defined was deleted during the capture.
            let add =
                |queue: &CapturedQueue| Some(source.add_queue(defined.remove(&queue.id)?, queue));
            let select = PartStep::Select {
                queues: queues.iter().filter_map(add).collect(),
                created_ms: captured_ms,
                wall_offset_ms: start.created_ms.wrapping_sub(captured_ms).cast_signed(),
                with_state: true,
                with_chunks,
            };
            holder.run(node, select)?;
            source.holders.push_back(holder);
        }
        // A replica lacks the queues that never had a message.
        let unused = definitions
            .queues()
            .iter()
            .filter(|info| defined.contains_key(&info.id));
        for info in unused.filter(|info| info.is_paused() && is_saved(info, vhost.as_deref())) {
            source.add_queue(
                info,
                &CapturedQueue {
                    id: info.id,
                    messages: 0,
                    next_seq: 1,
                    overhead_from: None,
                },
            );
        }
        let mut commands = definitions.into_commands().map_err(refused)?;
        neighbours::mark(&mut commands, &filled);
        commands.extend(positions);
        commands.extend(pauses.into_iter().map(Command::PauseLink));
        commands.extend(
            sessions
                .into_iter()
                .flat_map(|it| it.into_commands(captured_ms)),
        );
        if let Some(name) = &vhost {
            retain_vhost(&mut commands, name);
        }
        source.definitions = commands.into();
        Ok(source)
    }

    /// Adds a queue record. Returns the queue as [`PartStep::Select`] lists it.
    fn add_queue(&mut self, info: &QueueInfo, queue: &CapturedQueue) -> (QueueId, u32, bool) {
        let (number, is_stream) = (self.queues.len() as u32, info.kind == QueueType::Stream);
        self.queues.push_back(QueueRecord {
            vhost: info.vhost.to_string(),
            name: info.name.to_string(),
            messages: queue.messages,
            next_offset: is_stream.then(|| queue.next_seq.saturating_sub(1)),
            paused: info.is_paused(),
            overhead_from: queue.overhead_from,
        });
        (queue.id, number, is_stream)
    }

    /// Extends the leases of the parts on other nodes.
    pub(super) fn renew(&mut self) -> Done {
        self.holders.iter_mut().for_each(Holder::renew);
        Done::default()
    }

    /// Returns the next chunk, which is empty at the end of the file.
    pub(super) fn read(&mut self, node: &Node) -> Result<Done, Failure> {
        let mut done = self.renew();
        while self.writer.out.len() < CHUNK_BYTES && !self.is_complete {
            if let Some(command) = self.definitions.pop_front() {
                self.writer.record(Kind::Definition, &command.encode());
            } else if let Some(queue) = self.queues.pop_front() {
                self.writer.json(Kind::Queue, &queue);
            } else if let Some(holder) = self.holders.front_mut() {
                let read = holder.run(node, PartStep::Read)?;
                done.is_busy |= read.is_busy;
                if read.data.is_empty() {
                    self.holders.pop_front();
                }
                self.write_messages(&read.data)?;
            } else {
                self.writer.record(Kind::End, &[]);
                self.is_complete = true;
                leveret_audit::note("finished");
            }
        }
        done.is_busy |= self.activity.has_moved(node);
        done.data = std::mem::take(&mut self.writer.out);
        Ok(done)
    }

    /// Frames the bytes of a [`PartStep::Read`] as records.
    fn write_messages(&mut self, mut data: &[u8]) -> Result<(), Failure> {
        while !data.is_empty() {
            if self.unwritten == 0 {
                let (length, rest) = data.split_first_chunk().ok_or_else(|| malformed(()))?;
                let length = u32::from_le_bytes(*length);
                let kind = if length & IS_NOTE == 0 {
                    Kind::Message
                } else {
                    Kind::Note
                };
                (self.unwritten, data) = ((length & !IS_NOTE) as usize, rest);
                self.writer.begin(kind, self.unwritten);
            }
            let (piece, rest) = data.split_at(self.unwritten.min(data.len()));
            self.writer.put(piece);
            (self.unwritten, data) = (self.unwritten - piece.len(), rest);
            if self.unwritten == 0 {
                self.writer.end();
            }
        }
        Ok(())
    }
}
