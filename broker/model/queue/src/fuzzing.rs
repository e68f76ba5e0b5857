//! The functions behind the fuzz targets and the corpus test. They panic when an invariant of the formats does not
//! hold for the input.

pub(crate) mod chunks;

use bytes::Bytes;
use leveret_bytes::{ByteReader, GroupId, Location, QueueId};

use crate::entry::{EntryReader, Op, batch};
use crate::handover::Notes;
use crate::{
    BatchBuilder, Block, EntryBuf, EntryBuilder, Machine, NewMessage, NoStore, Part, Replica, Seq,
    Settings, checkpoint,
};

/// Checks that an entry is read within bounds and round-trips, and that neither `apply` nor
/// `replay` panics on it.
pub fn entry(data: &[u8]) {
    let buf = EntryBuf::shared(Bytes::copy_from_slice(data));
    let Ok(reader) = EntryReader::new(&buf) else {
        return;
    };
    let Ok(ops) = reader.ops().collect::<Result<Vec<_>, _>>() else {
        replay(&buf);
        return;
    };
    assert_eq!(reader.stored_ops().count(), reader.ops_len() as usize);
    if ops.iter().any(|op| op.record().is_some()) {
        chunks::check_entry(&buf);
        return replay(&buf);
    }
    let queues: Vec<(QueueId, Seq)> = reader.queues().collect();
    let id = |slot: u16| {
        queues
            .get(usize::from(slot))
            .expect("slots are in the table")
            .0
    };
    let mut again = EntryBuilder::default();
    for op in &ops {
        let message = reader.message(op);
        let (exchange, routing_key, properties, body) = message.content();
        match op.op {
            Op::Enqueue => {
                let slots: Vec<QueueId> = op.slots().map(id).collect();
                let message = NewMessage {
                    exchange,
                    routing_key,
                    properties,
                    body: &[body],
                    persistent: message.is_persistent(),
                    expiration_ms: message.expiration_ms(),
                    priority: message.priority(),
                    time_ms: message.time_ms(),
                };
                again.enqueue(&slots, &message, true);
            }
            Op::Relocated => {
                let places: Vec<(QueueId, Seq)> = op
                    .places()
                    .filter_map(|(slot, seq)| Some((queues.get(usize::from(slot))?.0, seq)))
                    .collect();
                again.relocated(&places, &message);
            }
            Op::Settle(slot, reason) => {
                for (range, overhead) in op.ranges_with_overhead() {
                    again.settle_with_overhead(id(slot), reason, range, overhead);
                }
            }
            Op::Return(slot) => {
                let seqs: Vec<_> = op.seqs().map(|s| (s.seq, s.delivery_count)).collect();
                again.returned(id(slot), &seqs);
            }
            Op::Deliver(slot) => again.deliver(id(slot), op.end()),
            Op::Ttl(slot) => {
                let (first, ttl_ms) = op.ttl();
                again.ttl(id(slot), first, ttl_ms);
            }
        }
    }
    let written = again.finish(None);
    let read = EntryReader::new(&written).expect("written here");
    let messages = |reader: &EntryReader<'_>| {
        let ops = reader.ops().map(|op| op.expect("checked"));
        ops.filter(|op| matches!(op.op, Op::Enqueue | Op::Relocated))
            .map(|op| {
                let message = reader.message(&op);
                let (e, k, p, b) = message.content();
                let parts = [e, k, p, b].map(<[u8]>::to_vec);
                (
                    parts,
                    message.is_persistent(),
                    message.expiration_ms(),
                    message.priority(),
                )
            })
            .collect::<Vec<_>>()
    };
    assert_eq!(messages(&reader), messages(&read));
    let settled = |reader: &EntryReader<'_>| {
        let ops = reader.ops().map(|op| op.expect("checked"));
        let ranges = ops
            .filter(|op| matches!(op.op, Op::Settle(..)))
            .flat_map(|op| op.ranges());
        ranges.fold(0u64, |sum, range| sum.wrapping_add(u64::from(range.bytes)))
    };
    assert_eq!(settled(&reader), settled(&read));
    replay(&buf);
}

/// Checks that a machine handles any entry that parses.
fn replay(buf: &std::sync::Arc<EntryBuf>) {
    let Ok(reader) = EntryReader::new(buf) else {
        return;
    };
    let mut ids: Vec<QueueId> = reader.queues().map(|(id, _)| id).take(64).collect();
    ids.sort_unstable();
    ids.dedup();
    let settings = Settings {
        durable: true,
        max_length: Some(100),
        max_priority: 3,
        ..Settings::default()
    };
    let mut machine = Machine::new(GroupId(0));
    ids.iter().for_each(|id| machine.create(*id, settings, 0));
    let mut effects = crate::Effects::default();
    let applied = machine.apply(buf, Location(0), 0, &NoStore, &mut effects);
    assert_eq!(machine.check_lists(), Ok(()));
    let mut second = Machine::new(GroupId(0));
    ids.iter().for_each(|id| second.create(*id, settings, 0));
    // A running machine has written the notes itself, so only a replay decodes them.
    let is_known = |slot| reader.queue(slot).is_some_and(|id| ids.contains(&id));
    let ops = reader.ops().map_while(Result::ok);
    let decoded = ops
        .filter(|op| op.slots().any(is_known))
        .filter_map(|op| op.notes())
        .try_for_each(|records| Notes::decode(&mut ByteReader::new(records)).map(drop));
    assert_eq!(second.replay(buf, Location(0)), decoded.and(applied));
    second.finish_replay(false, 0, &NoStore, &mut crate::Effects::default());
    assert_eq!(second.check_lists(), Ok(()));
    let state = second.snapshot();
    assert_eq!(checkpoint::decode(&checkpoint::encode(&state)), Ok(state));
}

/// Checks that a decodable checkpoint round-trips and restores.
pub fn checkpoint(data: &[u8]) {
    if let Some(block) = Block::parse(data) {
        assert_eq!(block.runs().count(), block.run_count());
    }
    // Every slot of every index file holds one message, whose number is the slot's.
    let mut slots = 0..1024;
    let mut load = |at: checkpoint::BlockAddress| {
        let mut bytes = vec![1];
        crate::varint::put(&mut bytes, at.slot.into());
        slots.next().and(Block::parse(&bytes)).map(Into::into)
    };
    let Ok((state, mut sections)) = checkpoint::decode_whole(data, &mut load) else {
        return;
    };
    let again = checkpoint::encode(&state);
    assert_eq!(checkpoint::decode(&again).as_ref(), Ok(&state));
    let mut machine = Machine::new(GroupId(0));
    machine.restore_notes(&mut sections);
    machine.restore_keys(sections.keys);
    machine.restore_amendments(sections.amendments);
    for (id, state) in state {
        let settings = Settings {
            durable: true,
            ..Settings::default()
        };
        machine.create(id, settings, 0);
        machine.restore(id, state);
    }
    machine.finish_replay(true, 0, &NoStore, &mut crate::Effects::default());
    let _ = machine.snapshot();
}

/// Checks that a decodable batch round-trips, that two replicas agree after applying it at any
/// location, and that a leader's machine accepts what they accepted.
pub fn batch(data: &[u8]) {
    let payload = Bytes::copy_from_slice(data);
    let mut found = Vec::new();
    for id in 0..4 {
        let read = batch::read_messages(
            &payload,
            Location(8),
            QueueId(id),
            &(0..u64::MAX),
            9,
            &mut found,
        );
        found.clear();
        assert!(read.is_err() || batch::is_batch(&payload) || batch::parts(&payload).is_err());
    }
    let Ok(parts) = batch::parts(&payload) else {
        return;
    };
    let mut again = BatchBuilder::default();
    let mut ids = Vec::new();
    for part in &parts {
        match part {
            Part::Entry {
                session,
                number,
                entry,
            } => {
                again.entry(*session, *number, entry);
                if let Ok(reader) = EntryReader::new(entry) {
                    ids.extend(reader.queues().map(|(id, _)| id).take(64));
                }
            }
            Part::Forget(session) => again.forget(*session),
            Part::Create {
                queue,
                max_priority,
            } => again.create(*queue, *max_priority),
            Part::Remove(queue) => again.remove(*queue),
            Part::Used(queue) => again.used(*queue),
            Part::Leaving {
                queue,
                is_conditional,
            } => again.leaving(*queue, *is_conditional),
            Part::Begin { session, number } => again.begin(*session, *number),
            Part::Check { session, number } => again.check(*session, *number),
            Part::Records {
                session,
                number,
                records,
            } => again.records(*session, *number, records.to_vec()),
        }
    }
    assert_eq!(again.finish(None), payload);
    let mut one = Replica::new();
    ids.iter().for_each(|id| one.create(*id, 3));
    let mut two = one.clone();
    let before = one.clone();
    let applied = one.apply(&payload, Location(8), Location::ZERO);
    let other = two.apply(&payload, Location(1 << 32), Location(1 << 31));
    assert_eq!(
        applied.as_ref().map(|a| a.parts.len()),
        other.as_ref().map(|a| a.parts.len())
    );
    assert_eq!(one.digest(), two.digest());
    reloaded(&one);
    let settings = |id: &QueueId| (*id, Settings::default());
    let mut machine = Machine::lead(
        GroupId(0),
        &before,
        ids.iter().map(settings),
        Location(9),
        0,
    );
    let mut effects = crate::Effects::default();
    machine.go(0, &NoStore, &mut effects);
    if let Ok(applied) = applied {
        assert_eq!(
            machine.apply_batch(&applied, Location(8), 0, &NoStore, &mut effects),
            Ok(())
        );
    }
    assert_eq!(machine.check_lists(), Ok(()));
}

/// Decodes a replica's checkpoint, and checks that it has the same state.
pub fn reloaded(replica: &Replica) -> Replica {
    let again = Replica::decode(&replica.encode()).expect("a readable checkpoint");
    assert_eq!(again.digest(), replica.digest());
    for (id, state) in replica.queues() {
        assert_eq!(again.queue(id), Some(state));
    }
    again
}

/// Checks that a decodable replica checkpoint round-trips and can start a leader.
pub fn replica(data: &[u8]) {
    let Ok(replica) = Replica::decode(data) else {
        return;
    };
    reloaded(&replica);
    let queues = replica.queues().map(|(id, _)| (id, Settings::default()));
    let mut machine = Machine::lead(GroupId(0), &replica, queues, Location(9), 0);
    machine.go(0, &NoStore, &mut crate::Effects::default());
    assert_eq!(machine.check_lists(), Ok(()));
}
