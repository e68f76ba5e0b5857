//! Snapshot transfer for a queue group: sends the replica and its live messages to another node.
//!
//! Each chunk starts with a kind byte. Chunks of kind `1` come first and carry pieces of the
//! encoded replica. Chunks of kind `2` each carry an entry of relocated messages. The receiver
//! appends these to its journal as they arrive, and finally replaces the sender's journal locations
//! in the replica with its own. Messages that the receiver already has are not sent (see
//! `staging`). A message that several queues hold is sent once, and stays shared at the receiver.
//! Chunks of kind `3` come last and list the messages without a good copy.

mod lost;
mod messages;

use std::any::Any;
use std::io;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use leveret_bytes::{Location, QueueId};
use leveret_cluster::raft::snapshot::{
    CHUNK_BYTES_MAX, MEMORY_BYTES_MAX, SnapshotChunks, SnapshotSink, SnapshotSource,
};
use leveret_cluster::{RecoveredGroup, STAGED};
use leveret_queue::entry::{EntryReader, Op};
use leveret_queue::{EntryBuf, Replica, Seq};
use leveret_storage::RecordKind;

pub(crate) use self::lost::LostBySegment;
use self::messages::Outgoing;
use super::staging;
use crate::leader::ReplicatedGroup;

const REPLICA: u8 = 1;
const MESSAGES: u8 = 2;
const LOST: u8 = 3;

struct Source {
    group: Arc<ReplicatedGroup>,
    replica: Arc<Replica>,
}

/// Creates a snapshot of the group's current state.
pub fn source(group: &Arc<ReplicatedGroup>) -> Arc<dyn SnapshotSource> {
    Arc::new(Source {
        group: Arc::clone(group),
        replica: group.pin_replica(),
    })
}

impl SnapshotSource for Source {
    fn open(&self, have: &[u8]) -> io::Result<Box<dyn SnapshotChunks>> {
        let have = staging::decode(have)?;
        Ok(Box::new(Chunks {
            group: Arc::clone(&self.group),
            state: Bytes::from(self.replica.encode()),
            messages: Outgoing::new(self.group.id(), &self.replica, &have, &self.group.lost()),
            _pinned: Arc::clone(&self.replica),
        }))
    }
}

struct Chunks {
    group: Arc<ReplicatedGroup>,
    state: Bytes,
    messages: Outgoing,
    /// Keeps the segments of the messages from being removed.
    _pinned: Arc<Replica>,
}

impl SnapshotChunks for Chunks {
    fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let chunk = self.read_chunk();
        if let Err(error) = &chunk {
            // Raft retries forever without reporting the error, so report it here.
            self.group.mark_unreadable(&error.to_string());
        }
        chunk
    }
}

impl Chunks {
    fn read_chunk(&mut self) -> io::Result<Option<Bytes>> {
        if !self.state.is_empty() {
            let len = self.state.len().min(CHUNK_BYTES_MAX);
            let piece = self.state.split_to(len);
            let mut chunk = BytesMut::with_capacity(len + 1);
            chunk.put_u8(REPLICA);
            chunk.extend_from_slice(&piece);
            return Ok(Some(chunk.freeze()));
        }
        let entry = self.messages.next_entry(self.group.store().journal())?;
        if entry.is_empty() {
            let mut chunk = BytesMut::from(&[LOST][..]);
            let has_lost = self.messages.lost.encode_next(&mut chunk);
            return Ok(has_lost.then(|| chunk.freeze()));
        }
        let entry = entry.finish(None);
        let mut chunk = BytesMut::with_capacity(entry.len() + 1);
        chunk.put_u8(MESSAGES);
        chunk.extend_from_slice(&entry);
        Ok(Some(chunk.freeze()))
    }
}

struct Sink {
    group: Arc<ReplicatedGroup>,
    state: BytesMut,
    /// The number of messages received.
    came: usize,
}

/// Creates the receiver for a snapshot from another node.
pub fn sink(group: &Arc<ReplicatedGroup>) -> Box<dyn SnapshotSink> {
    Box::new(Sink {
        group: Arc::clone(group),
        state: BytesMut::new(),
        came: 0,
    })
}

struct Received {
    replica: Replica,
    /// Keeps the segments of the receiver's own messages until the snapshot is installed.
    _own: Arc<Replica>,
}

impl Sink {
    /// Decodes the received replica and points it at the local journal. Works on runs, because a
    /// list of all messages might not fit into memory.
    fn relocated_replica(&self, own: &Replica) -> io::Result<Replica> {
        let mut replica = Replica::decode(&self.state).map_err(io::Error::other)?;
        let messages = |replica: &Replica| replica.queues().map(|(_, q)| q.messages()).sum::<u64>();
        let staging = self.group.staging();
        let wanted = messages(&replica);
        replica.place(|queue, level, run| {
            let range = run.first..run.end();
            let mut found = staging.runs_in(queue, range.clone());
            let came: Vec<_> = found.iter().map(|run| run.first..run.end()).collect();
            // Messages that were not sent are in the receiver's own replica.
            let own = own.queue(queue).and_then(|state| state.levels.get(level));
            let Some(own) = own else { return found };
            for missing in staging::subtract(range, &came) {
                let mut from = missing.start;
                while let Some(kept) = own.first_in(from, missing.end) {
                    from = kept.end();
                    found.push(kept);
                }
            }
            found.sort_unstable_by_key(|run| run.first);
            found
        });
        let found = messages(&replica);
        if wanted != found {
            return Err(io::Error::other(format!(
                "a snapshot lists {wanted} messages but contains {found}"
            )));
        }
        if let Some(last) = staging.last() {
            let journal = self.group.store().journal();
            journal.wait_durable(last).map_err(io::Error::other)?;
        }
        Ok(replica)
    }
}

impl SnapshotSink for Sink {
    fn have(&self) -> Bytes {
        self.group.staging().inventory(&self.group.pin_replica())
    }

    fn chunk(&mut self, chunk: Bytes) -> io::Result<()> {
        match chunk.first() {
            Some(&REPLICA) => {
                if self.state.len() + chunk.len() > MEMORY_BYTES_MAX {
                    return Err(io::Error::other("the state of a replica exceeds 1 GiB"));
                }
                self.state
                    .extend_from_slice(chunk.get(1..).unwrap_or_default());
                Ok(())
            }
            Some(&MESSAGES) => {
                let payload = Bytes::copy_from_slice(chunk.get(1..).unwrap_or_default());
                let messages = messages_of(&payload)?;
                let journal = self.group.store().journal();
                // A snapshot can wait for free space, but the Raft logs cannot. Without a next
                // segment the node would exit and fail to restart.
                if !journal.has_room(payload.len() as u64) {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                let at = journal
                    .append(
                        RecordKind::Relocated,
                        0,
                        self.group.id(),
                        STAGED,
                        0,
                        payload,
                        false,
                    )
                    .map_err(io::Error::other)?;
                if self.came == 0 {
                    tracing::info!(
                        group = self.group.id().0,
                        "receiving the messages of a snapshot"
                    );
                }
                self.came += messages.len();
                self.group.staging().put(messages, at);
                Ok(())
            }
            Some(&LOST) => {
                let (bytes_max, messages) = lost::decode(chunk.get(1..).unwrap_or_default())
                    .map_err(|_| io::Error::other("a list of lost messages is truncated"))?;
                let journal = self.group.store().journal();
                if !journal.has_room(chunk.len() as u64) {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                let at = journal.append_placeholder(bytes_max);
                self.group
                    .staging()
                    .put(messages, at.map_err(io::Error::other)?);
                Ok(())
            }
            _ => Err(io::Error::other("unknown type of snapshot chunk")),
        }
    }

    fn finish(self: Box<Self>) -> io::Result<Box<dyn Any + Send>> {
        let own = self.group.pin_replica();
        match self.relocated_replica(&own) {
            // A retry would fail again, so `install` reports it, which stops the group.
            Err(error) if is_newer_format(&error) => Ok(Box::new(error)),
            Ok(replica) => {
                let (group, came) = (self.group.id(), self.came);
                let messages: u64 = replica.queues().map(|(_, q)| q.messages()).sum();
                tracing::info!(group = group.0, messages, came, "snapshot received");
                Ok(Box::new(Received { replica, _own: own }))
            }
            Err(error) => {
                self.group.staging().invalidate();
                Err(error)
            }
        }
    }
}

fn is_newer_format(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(leveret_queue::EntryError::Version(_)))
}

/// Lists the messages in a record that was received in a snapshot.
fn messages_of(payload: &Bytes) -> io::Result<Vec<(QueueId, Seq)>> {
    let entry = EntryBuf::shared(payload.clone());
    let reader = EntryReader::new(&entry).map_err(io::Error::other)?;
    let table: Vec<QueueId> = reader.queues().map(|(id, _)| id).collect();
    let mut messages = Vec::new();
    for op in reader.ops() {
        let op = op.map_err(io::Error::other)?;
        if op.op != Op::Relocated {
            return Err(io::Error::other(
                "a snapshot chunk contains operations other than messages",
            ));
        }
        let named = |(slot, seq): (u16, Seq)| Some((*table.get(usize::from(slot))?, seq));
        messages.extend(op.places().filter_map(named));
    }
    Ok(messages)
}

/// Returns the locations of the records staged before a restart: those in the checkpoint and those
/// after it.
pub fn staged_records(recovered: &RecoveredGroup) -> Vec<Location> {
    let checkpoint = recovered.checkpoint.as_ref();
    let known = checkpoint.and_then(|(_, state)| staging::decode_records(state).ok());
    let mut records = known.map_or_else(Vec::new, |(records, _)| records);
    records.extend_from_slice(&recovered.staged);
    records
}

/// Stages again the messages in `records` that are readable and not in the replica. Returns how
/// many there are.
///
/// Reads every record from disk, so it must not run on an async runtime thread.
pub fn restage(group: &ReplicatedGroup, records: &[Location]) -> usize {
    let own = group.pin_replica();
    let journal = group.store().journal();
    let mut kept = 0;
    for at in records {
        // The record may have been lost in a power cut, or overwritten since.
        let Ok(record) = journal.read(*at) else {
            continue;
        };
        let header = &record.header;
        let ours = (header.kind, header.group, header.index);
        if ours != (RecordKind::Relocated, group.id(), STAGED) {
            continue;
        }
        let mut messages = messages_of(&record.payload).unwrap_or_default();
        messages.retain(|(queue, seq)| own.queue(*queue).is_none_or(|q| !q.contains(*seq)));
        kept += messages.len();
        if !messages.is_empty() {
            group.staging().put(messages, *at);
        }
    }
    if kept > 0 {
        let group = group.id();
        tracing::info!(
            group = group.0,
            messages = kept,
            "kept the messages of an interrupted snapshot"
        );
    }
    kept
}

/// Replaces the group's state with the snapshot that a [`sink`] has received.
pub fn install(group: &ReplicatedGroup, received: Box<dyn Any + Send>) -> io::Result<()> {
    leveret_host::reached("a snapshot replaces a replica");
    let received = match received.downcast::<io::Error>() {
        Ok(undecodable) => return Err(*undecodable),
        Err(received) => received,
    };
    let Ok(received) = received.downcast::<Received>() else {
        return Err(io::Error::other(
            "the received snapshot is not that of a queue group",
        ));
    };
    let Received { replica, _own } = *received;
    group.replace(replica);
    group.staging().clear();
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use leveret_bytes::{GroupId, NodeId};
    use leveret_cluster::raft::types::LastingTerm;
    use leveret_queue::entry::BatchBuilder;
    use leveret_queue::{DeadLetter, EntryBuilder, NewMessage, SessionId, Store};
    use leveret_storage::disk::sim::SimDisk;
    use leveret_storage::{Journal, JournalConfig};

    use super::*;
    use crate::session::Leader;
    use crate::{FromLeader, GroupHost};
    use leveret_body_store::BodyStore;
    use leveret_body_store::damage::Unreadable;

    const GROUP: GroupId = GroupId(256);
    const QUEUE: QueueId = QueueId(5);
    /// Messages per entry.
    const MANY: u64 = 1000;

    struct NullHost;

    impl GroupHost for NullHost {
        fn is_link_clear(&self, _: NodeId) -> bool {
            true
        }
        fn propose(&self, _: GroupId, _: LastingTerm, _: Bytes) {}
        fn send_reply(&self, _: SessionId, _: GroupId, _: Leader, _: FromLeader) {}
        fn dead_letter(&self, _: GroupId, _: DeadLetter) {}
        fn transactions_changed(&self, _: GroupId) {}
        fn unused(&self, _: GroupId, _: QueueId) {}
        fn has_leader_lease(&self, _: GroupId) -> bool {
            true
        }
        fn timer(&self, _: GroupId, _: u64) {}
        fn deliver(&self, _: SessionId, _: GroupId, _: Leader, _: QueueId, _: bool, _: FromLeader) {
        }
        fn confirm_leadership(&self, _: GroupId, _: Leader) -> bool {
            false
        }
        fn may_hold_lease(&self, _: NodeId) -> bool {
            false
        }
        fn ahead_ms(&self, _: SessionId) -> Option<i64> {
            None
        }
        fn relieve(&self, _: GroupId) -> bool {
            false
        }
        fn holds_proposal(&self, _: GroupId, _: crate::leader::Flow) -> bool {
            false
        }
        fn has_queue(&self, _: QueueId) -> bool {
            false
        }
        fn round_trip(&self, _: NodeId) -> std::time::Duration {
            std::time::Duration::ZERO
        }
        fn node_name(&self, node: NodeId) -> String {
            format!("node {node}")
        }
        fn stepped_down(&self, _: GroupId) {}
        fn pause_publishers(&self, _: NodeId, _: GroupId, _: QueueId, _: u8) {}
        fn applied(&self, _: GroupId, _: u64, _: &Bytes, _: u64) {}
    }

    /// A replica whose journal starts with `other_bytes` bytes of another group.
    fn member(other_bytes: usize) -> Arc<ReplicatedGroup> {
        member_on(SimDisk::new(), other_bytes)
    }

    fn member_on(disk: SimDisk, other_bytes: usize) -> Arc<ReplicatedGroup> {
        let config = JournalConfig::new(Path::new("data"));
        let (journal, _) = Journal::open(
            config,
            Arc::new(disk),
            Box::new(|_| ()),
            Location::ZERO,
            &mut |_| Ok(()),
        )
        .expect("an empty journal");
        let other = Bytes::from(vec![9; other_bytes]);
        journal
            .append(RecordKind::Entry, 0, GroupId(1), 1, 1, other, false)
            .expect("room");
        let (pager, gauge) = (Arc::clone(&journal), Arc::default());
        let fatal = Box::new(|error: &str| panic!("{error}"));
        let store = Arc::new(BodyStore::new(journal, pager, gauge, u64::MAX >> 1, fatal));
        let (replica, host) = (Replica::new(), Arc::new(NullHost));
        let group = ReplicatedGroup::new(GROUP, NodeId(1), replica, store, host);
        Arc::new(group)
    }

    /// Applies entry `index` with `MANY` messages, whose bodies are their sequence numbers.
    fn apply(group: &ReplicatedGroup, index: u64) {
        apply_to(group, index, &[QUEUE]);
    }

    /// Like [`apply`], with each message in all of `queues`.
    fn apply_to(group: &ReplicatedGroup, index: u64, queues: &[QueueId]) {
        let mut batch = BatchBuilder::default();
        for queue in queues {
            batch.create(*queue, 0);
        }
        let mut entry = EntryBuilder::default();
        for number in (index - 1) * MANY + 1..=index * MANY {
            let new = NewMessage {
                exchange: b"",
                routing_key: b"",
                properties: &[0, 0],
                body: &[&number.to_le_bytes()],
                persistent: true,
                expiration_ms: None,
                priority: 0,
                time_ms: 1,
            };
            entry.enqueue(queues, &new, true);
        }
        let mut machine = leveret_queue::Machine::lead(
            GROUP,
            &group.pin_replica(),
            queues.iter().map(|id| (*id, Default::default())),
            Location::ZERO,
            1,
        );
        machine.admit(&mut entry, 1, &**group.store(), &mut Default::default());
        let session = SessionId {
            node: NodeId(1),
            boot: 1,
        };
        batch.entry(session, index, &entry.finish(None));
        let payload = batch.finish(None);
        let journal = group.store().journal();
        let at = journal.append(
            RecordKind::Entry,
            0,
            GROUP,
            index,
            1,
            payload.clone(),
            false,
        );
        let at = at.expect("room");
        group
            .apply((LastingTerm(1), index), &payload, at, Location::ZERO, 1)
            .expect("a well-formed entry");
    }

    fn runs(group: &ReplicatedGroup) -> usize {
        staging::runs(&group.pin_replica(), QUEUE).count()
    }

    /// Reads and verifies all messages, and returns their count.
    fn read_all(group: &ReplicatedGroup) -> u64 {
        let mut next: Seq = 1;
        for run in staging::runs(&group.pin_replica(), QUEUE) {
            let mut read = Vec::new();
            let (first, count, at) = (run.first, run.count, run.location);
            group
                .store()
                .read(QUEUE, first, count, at, count as usize, &mut read)
                .expect("readable");
            for stored in read {
                assert_eq!(stored.message.content().3, next.to_le_bytes());
                assert_eq!(stored.seq, next);
                next += 1;
            }
        }
        next - 1
    }

    fn send(from: &Arc<ReplicatedGroup>, to: &Arc<ReplicatedGroup>) {
        let mut sink = sink(to);
        let mut chunks = source(from).open(&sink.have()).expect("a snapshot");
        while let Some(chunk) = chunks.next_chunk().expect("readable") {
            sink.chunk(chunk).expect("good");
        }
        install(to, sink.finish().expect("all is there")).expect("a snapshot of queues");
    }

    #[test]
    fn snapshot_lists_messages_only_once_they_are_known_to_be_lost() {
        let disk = SimDisk::new();
        let (leader, late) = (member_on(disk.clone(), 8), member(8));
        let journal = leader.store().journal();
        for index in 1..=7 {
            let payload = journal.end().offset() as usize + 100;
            apply(&leader, index);
            journal.wait_durable(journal.end()).expect("synced");
            if (2..=6).contains(&index) {
                disk.flip_bit(Path::new("data/0000000001.journal"), payload * 8);
            }
        }
        let note_lost = |seqs| {
            let (queue, bytes_max) = (QUEUE, 40_000);
            leader.note_lost(
                1,
                &[Unreadable {
                    queue,
                    seqs,
                    bytes_max,
                }],
            );
        };
        let damaged = MANY + 1..6 * MANY + 1;
        note_lost(damaged.start..damaged.end - 1);
        let mut chunks = source(&leader).open(&[]).expect("a snapshot");
        assert!(std::iter::from_fn(|| chunks.next_chunk().transpose()).any(|chunk| chunk.is_err()));

        note_lost(damaged.clone());
        send(&leader, &late);
        assert_eq!(late.pin_replica().digest(), leader.pin_replica().digest());
        let read = |seq: Seq| late.copies(QUEUE, seq..seq + 1).expect("no I/O error");
        for seq in [1, MANY, MANY + 1, 6 * MANY, 6 * MANY + 1, 7 * MANY] {
            assert_eq!(read(seq).unreadable.is_empty(), !damaged.contains(&seq));
        }
        let reported = late.store().journal().damage().take_new();
        let record = late.store().journal().read(reported[0].start);
        assert_eq!(
            Journal::placeholder_bytes(&record.expect("intact")),
            Some(40_000)
        );
    }

    #[test]
    fn staged_or_unapplied_message_is_not_listed_as_missing() {
        let late = member(8);
        let at = late.store().journal().end();
        late.staging().put([(QUEUE, 5), (QUEUE, 6)], at);
        let answer = late
            .copies_and_missing(QUEUE, 1..10, 3)
            .expect("nothing to read");
        assert_eq!(answer.unreadable, [3..5, 7..10]);
    }

    /// A snapshot may have more messages than fit into memory, so the receiver tracks runs
    /// throughout.
    #[test]
    fn snapshot_memory_grows_with_runs_not_messages() {
        // The leader's journal locations are higher than the follower's.
        let leader = member(8 << 20);
        let late = member(8);
        (1..=40).for_each(|index| apply(&leader, index));
        // The follower has only the first ten entries.
        (1..=10).for_each(|index| apply(&late, index));
        // A run ends after 1 MiB.
        assert_eq!((runs(&leader), runs(&late)), (2, 1));
        send(&leader, &late);
        assert!(runs(&late) <= 8, "{}", runs(&late));
        let (theirs, ours) = (leader.pin_replica(), late.pin_replica());
        assert_eq!(theirs.digest(), ours.digest());
        assert_eq!(read_all(&late), 40 * MANY);
        // Later entries add one run.
        let before = runs(&late);
        (41..=60).for_each(|index| apply(&late, index));
        assert_eq!(runs(&late), before + 1);
    }

    #[test]
    fn shared_message_is_sent_once_and_stays_shared() {
        let queues: Vec<QueueId> = (QUEUE.0..QUEUE.0 + 10).map(QueueId).collect();
        let (leader, late, later) = (member(8), member(8), member(8));
        (1..=3).for_each(|index| apply_to(&leader, index, &queues));
        apply_to(&late, 1, &queues);
        for (from, to, missing) in [(&leader, &late, 2 * MANY), (&late, &later, 3 * MANY)] {
            let written = || to.store().journal().stats().append_bytes;
            let before = written();
            send(from, to);
            // One copy has 152 bytes with its references. A copy for each queue would have 640.
            let each = (written() - before) / missing;
            assert_eq!(each, 152);
            assert_eq!(leader.pin_replica().digest(), to.pin_replica().digest());
            assert_eq!(read_all(to), 3 * MANY);
        }
    }

    #[test]
    fn read_error_during_a_snapshot_marks_the_sender_unreadable() {
        let (leader, late, rotten) = (member(8), member(8), member(8 << 20));
        apply(&leader, 1);
        // The locations of this replica point at unrelated data.
        rotten.replace(Replica::clone(&leader.pin_replica()));
        let journal = rotten.store().journal();
        journal.wait_durable(journal.end()).expect("room");
        for (group, reads) in [(&leader, true), (&rotten, false)] {
            let mut chunks = source(group).open(&sink(&late).have()).expect("a snapshot");
            while let Ok(Some(_)) = chunks.next_chunk() {}
            assert_eq!(group.is_unreadable(), !reads);
        }
        rotten.step_down();
        assert!(!rotten.is_unreadable());
    }

    #[test]
    fn snapshot_leaves_the_last_free_space_to_the_logs() {
        let (leader, disk) = (member(8), SimDisk::new());
        apply(&leader, 1);
        // The disk fits one segment, which is nearly full.
        disk.set_capacity(65 << 20);
        let late = member_on(disk, 57 << 20);
        let journal = late.store().journal();
        while !journal.is_starved() {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        let mut sink = sink(&late);
        let mut chunks = source(&leader).open(&sink.have()).expect("a snapshot");
        let refused = loop {
            let chunk = chunks.next_chunk().expect("readable");
            if let Err(error) = sink.chunk(chunk.expect("messages")) {
                break error;
            }
        };
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
        assert!(late.staging().last().is_none());
        apply(&late, 1);
        journal.wait_durable(journal.end()).expect("room");
    }

    /// The sender fails, and the next leader catches the follower up from its log.
    #[test]
    fn interrupted_snapshot_does_not_disturb_catch_up_from_the_log() {
        let (leader, further, late) = (member(8), member(8), member(8));
        (1..=3).for_each(|index| apply(&leader, index));
        (1..=2).for_each(|index| apply(&further, index));
        apply(&late, 1);
        // Stage only the last messages, as if compaction had moved the middle ones after them.
        let have = sink(&further).have();
        let mut chunks = source(&leader).open(&have).expect("a snapshot");
        let mut broken = sink(&late);
        while let Some(chunk) = chunks.next_chunk().expect("readable") {
            broken.chunk(chunk).expect("good");
        }
        drop(broken);
        (2..=3).for_each(|index| apply(&late, index));
        assert_eq!(runs(&late), 1);
        assert_eq!(read_all(&late), 3 * MANY);
    }
}
