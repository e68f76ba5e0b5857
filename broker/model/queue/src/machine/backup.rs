//! The queue machine's part in backup and restore.

use std::collections::BTreeMap;

use leveret_bytes::QueueId;

use super::{Effects, Machine, Outcome};
use crate::Seq;
use crate::account::Reason;
use crate::capture::QueueCapture;
use crate::delay::RETRY_TIME;
use crate::entry::{EntryBuilder, EntryReader, Op};

/// Stream offsets are signed 64-bit integers.
const POSITION_MAX: Seq = i64::MAX as Seq;

impl Machine {
    /// Keeps a queue from giving new messages a number below `end`. After a restart, a standalone
    /// node would otherwise reuse the numbers of its lost transient messages.
    pub fn skip_numbers(&mut self, id: QueueId, end: Seq) {
        if let Some(queue) = self
            .queues
            .get_mut(&id)
            .filter(|queue| queue.stream.is_none())
        {
            queue.next_seq = queue.next_seq.max(end);
        }
    }

    /// Captures a queue's live messages. The work is proportional to its runs and to the messages
    /// that it tracks one by one; nothing is read from disk.
    pub fn capture(&self, id: QueueId) -> Option<QueueCapture> {
        let queue = self.queues.get(&id)?;
        let is_stream = queue.stream.is_some();
        let (ttls, delivered_end) = (queue.ttls_in_force(), queue.inherited.below);
        let mut capture = QueueCapture::new(id, queue.next_seq, is_stream, ttls, delivered_end);
        capture.marks.clone_from(&queue.inherited.marks);
        capture.amendments.clone_from(&queue.amendments);
        capture.returns = queue.returns_to_capture();
        capture.rates = self.backup_pieces(id);
        capture.overhead_from = queue.overhead.first_seq();
        if let Some(keys) = &queue.keys {
            keys.share(id, &mut capture.keys);
        }
        // A stream's consumers hold only the numbers of messages that are also ready.
        if !is_stream {
            for hot in queue.consumers.iter().flat_map(|(_, c)| c.held()) {
                capture.add_hot(hot, true);
            }
        }
        for hot in queue.dead.iter().flat_map(|dead| dead.hot()) {
            capture.add_hot(hot, true);
        }
        queue
            .letter_runs()
            .for_each(|runs| capture.add_runs(0, runs));
        capture.lines = queue.logged_lines(true);
        for hot in queue.parked_hot() {
            capture.add_hot(hot, hot.redelivered);
        }
        for (level, in_memory, tail) in queue.ready.parts() {
            in_memory.for_each(|hot| capture.add_hot(hot, hot.redelivered));
            capture.add_runs(level, tail);
        }
        Some(capture)
    }

    /// Admits an entry of [`EntryBuilder::restore`]. A queue refuses its messages unless it is held
    /// and they start at its next position, so an entry that arrives twice is enqueued once.
    ///
    /// Messages with receipts need no hold and no position, and enter a queue in spite of its length
    /// limit. In a stream they keep their offsets unless these are used.
    pub(super) fn admit_restored(&mut self, entry: &mut EntryBuilder, outcome: &mut Outcome) {
        let appends = entry.keys.iter().any(|key| key.scope.is_of_append());
        let mut accepts = Vec::with_capacity(entry.slots.len());
        for slot in &entry.slots {
            let position = slot.seq_first;
            let queue = self.queues.get_mut(&slot.queue);
            accepts.push(
                match queue.filter(|queue| appends || queue.settings.is_held()) {
                    Some(queue) if appends => {
                        if queue.stream.is_some() {
                            queue.next_seq = queue.next_seq.max(position.min(POSITION_MAX));
                        }
                        true
                    }
                    Some(queue) if queue.stream.is_some() => {
                        let fits = (queue.next_seq..=POSITION_MAX).contains(&position);
                        if fits {
                            queue.next_seq = position;
                        }
                        fits
                    }
                    Some(queue) => queue.account().waiting + queue.admitted.0 + 1 == position,
                    None => false,
                },
            );
            if accepts.last() == Some(&false) {
                self.count_refusals(slot.queue, Reason::Rejected, slot.enqueues.into());
            }
        }
        entry.refuse_where(|op, _, slot, _| {
            let is_refused = accepts.get(slot) != Some(&true);
            if is_refused {
                outcome.refused.push(op);
            }
            is_refused
        });
    }

    /// Gives the restored queues and messages of an entry their states, before the queues run.
    #[cold]
    pub(super) fn apply_states(&mut self, reader: &EntryReader<'_>, effects: &mut Effects) {
        let mut returns: BTreeMap<QueueId, Vec<(Seq, u32)>> = BTreeMap::new();
        for op in reader.ops().map_while(Result::ok) {
            if let Op::Deliver(slot) = op.op
                && let Some((id, piece)) = reader.queue(slot).zip(op.notes())
            {
                // `restore_rates` has checked the piece.
                let _ = self.restore_piece(id, piece, effects);
            }
            if let Op::Return(slot) = op.op
                && let Some(queue) = reader.queue(slot).and_then(|id| self.queues.get_mut(&id))
            {
                if let Some((seq @ 1.., amendment)) = op.amendment() {
                    queue.amendments.get_or_insert_default().set(seq, amendment);
                }
                let taken = op.seqs().filter(|item| item.seq & !RETRY_TIME != 0);
                returns
                    .entry(queue.id)
                    .or_default()
                    .extend(taken.map(|item| (item.seq, item.delivery_count)));
            }
        }
        for (id, returns) in returns {
            if let Some(queue) = self.queues.get_mut(&id) {
                queue.append_returns(&returns);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::{GroupId, Location};

    use super::*;
    use crate::capture::{CaptureReader, Position};
    use crate::dedup::receipt::Receipt;
    use crate::message_state::{MessageState, Standing};
    use crate::{BatchBuilder, Effects, NewMessage, NoStore, Overflow, Replica, Settings};

    const NOW_MS: u64 = 1_000_000;

    fn message<'a>(body: &'a [&'a [u8]], priority: u8, ttl_ms: Option<u64>) -> NewMessage<'a> {
        NewMessage {
            exchange: b"",
            routing_key: b"key",
            properties: &[0, 0],
            body,
            persistent: false,
            expiration_ms: ttl_ms,
            priority,
            time_ms: NOW_MS,
        }
    }

    /// Admits and applies an entry. Returns whether no queue refused a message.
    fn submit(machine: &mut Machine, mut entry: EntryBuilder, now_ms: u64) -> bool {
        let mut effects = Effects::default();
        let outcome = machine.admit(&mut entry, now_ms, &NoStore, &mut effects);
        let entry = entry.finish(None);
        assert_eq!(entry[1] & crate::entry::RESTORES, 0, "logs lack the flag");
        let applied = machine.apply(&entry, Location::NONE, now_ms, &NoStore, &mut effects);
        applied.unwrap();
        outcome.refused.is_empty()
    }

    /// Restores one message, by way of the encoding that a session sends to its leader.
    fn restore(machine: &mut Machine, position: u64, now_ms: u64) -> bool {
        let mut entry = EntryBuilder::default();
        assert!(entry.restore(
            &[(QueueId(1), position)],
            &message(&[b"m"], 0, Some(5)),
            false
        ));
        let sent = entry.finish(None).to_vec();
        submit(machine, EntryBuilder::reopen(sent).unwrap(), now_ms)
    }

    fn ready(machine: &Machine) -> u64 {
        machine.queue(QueueId(1)).unwrap().depth().ready
    }

    #[test]
    fn held_queue_takes_each_position_once_and_keeps_it_until_released() {
        let limited = Settings {
            max_length: Some(1),
            overflow: Overflow::RejectPublish,
            expires_ms: Some(1_000_000),
            ..Settings::default()
        };
        let mut machine = Machine::new(GroupId(1));
        machine.create(QueueId(1), limited.held(), NOW_MS);
        let taken = [1, 1, 3, 2, 2].map(|position| restore(&mut machine, position, NOW_MS));
        assert_eq!(taken, [true, false, false, true, false]);
        let mut publish = EntryBuilder::default();
        publish.enqueue(&[QueueId(1)], &message(&[b"client"], 0, None), false);
        assert!(!submit(&mut machine, publish, NOW_MS));

        let (later_ms, mut effects) = (NOW_MS * 10, Effects::default());
        machine.run(QueueId(1), later_ms, &NoStore, &mut effects);
        machine.tick(later_ms, 10, &NoStore, &mut effects);
        let got = machine.get(QueueId(1), None, later_ms, &NoStore, &mut effects);
        assert!(got.is_none() && effects.unused.is_empty());
        assert_eq!(ready(&machine), 2);

        machine.update(QueueId(1), limited, later_ms);
        assert!(!restore(&mut machine, 3, later_ms));
        machine.tick(later_ms, 10, &NoStore, &mut effects);
        assert_eq!(ready(&machine), 0, "the messages expire after the release");
        assert!(
            effects.unused.is_empty(),
            "x-expires counts from the release"
        );
    }

    #[test]
    fn queue_in_use_takes_each_appended_message_once_with_its_own_count() {
        let settings = Settings {
            count_deliveries: true,
            ..Settings::default()
        };
        let mut machine = Machine::new(GroupId(1));
        machine.create(QueueId(1), settings, NOW_MS);
        for (task, positions) in [(7, 1..=2), (7, 1..=2), (7, 2..=4), (7, 1..=1), (8, 1..=1)] {
            let mut entry = EntryBuilder::default();
            for position in positions {
                let state = MessageState {
                    standing: Standing::of(position as u32, 0, 0),
                    ..MessageState::default()
                };
                let receipt = Receipt::Append { task, position };
                let add_keys = |entry: &mut EntryBuilder| receipt.add_to(entry, QueueId(1), true);
                assert!(state.restore(
                    &mut entry,
                    &[(QueueId(1), position)],
                    &message(&[b"m"], 0, None),
                    true,
                    add_keys
                ));
            }
            let sent = EntryBuilder::reopen(entry.finish(None).to_vec()).unwrap();
            assert!(submit(&mut machine, sent, NOW_MS));
        }
        let get = || machine.get(QueueId(1), None, NOW_MS, &NoStore, &mut Effects::default());
        let counts = Vec::from_iter(std::iter::from_fn(get).map(|got| got.delivery_count));
        assert_eq!(counts, [1, 2, 3, 4, 1].map(Some));
    }

    #[test]
    fn queue_drops_a_jobs_repeated_batch_however_late_it_comes() {
        let mut machine = Machine::new(GroupId(1));
        machine.create(QueueId(1), Settings::default(), NOW_MS);
        let mut send = |cursor, seqs: std::ops::Range<Seq>| {
            let mut entry = EntryBuilder::default();
            for seq in seqs {
                entry.enqueue(&[QueueId(1)], &message(&[b"m"], 0, None), false);
                Receipt::Job {
                    task: 7,
                    seq,
                    cursor,
                }
                .add_to(&mut entry, QueueId(1), false);
            }
            assert!(submit(&mut machine, entry, NOW_MS));
            ready(&machine)
        };
        assert_eq!(send(0, 5..10), 5);
        assert_eq!(send(0, 0..10), 10, "the first attempt has left a gap");
        assert_eq!(send(10, 10..5000), 5000);
        assert_eq!(send(0, 0..10), 5000, "only the floor still covers these");
    }

    #[test]
    fn paused_queue_accepts_publishes_and_expires_nothing() {
        let mut machine = Machine::new(GroupId(1));
        machine.create(QueueId(1), Settings::default().held(), NOW_MS);
        assert!(restore(&mut machine, 1, NOW_MS));
        let later_ms = NOW_MS * 10;
        machine.update(QueueId(1), Settings::default().paused(), later_ms);
        let mut publish = EntryBuilder::default();
        publish.enqueue(&[QueueId(1)], &message(&[b"dead letter"], 0, None), false);
        assert!(submit(&mut machine, publish, later_ms));
        machine.run(QueueId(1), later_ms, &NoStore, &mut Effects::default());
        assert_eq!(ready(&machine), 2);

        machine.update(QueueId(1), Settings::default(), later_ms);
        machine.run(QueueId(1), later_ms, &NoStore, &mut Effects::default());
        assert_eq!(ready(&machine), 1, "the restored message expires");
    }

    #[test]
    fn held_stream_takes_rising_positions_as_sequence_numbers() {
        let stream = Settings {
            stream: true,
            ..Settings::default()
        };
        let mut machine = Machine::new(GroupId(1));
        machine.create(QueueId(1), stream.held(), NOW_MS);
        let taken = [70, 70, 71, 5, 900, u64::MAX].map(|at| restore(&mut machine, at, NOW_MS));
        assert_eq!(taken, [true, false, true, false, true, false]);
        let seqs: Vec<Seq> = read(&machine, &[QueueId(1)])
            .iter()
            .map(|(_, at)| at[0].seq)
            .collect();
        assert_eq!(seqs, [70, 71, 900]);
    }

    #[test]
    fn held_stream_continues_under_a_new_leader_of_a_recreated_group() {
        let stream = Settings {
            stream: true,
            ..Settings::default()
        };
        let mut machine = Machine::new(GroupId(1));
        machine.create(QueueId(1), stream.held(), NOW_MS);
        for position in [70, 71] {
            machine.number_from((1 << 40) + 1);
            assert!(restore(&mut machine, position, NOW_MS));
        }
    }

    #[test]
    fn entry_declines_a_position_that_leaves_a_gap() {
        let (mut entry, message) = (EntryBuilder::default(), message(&[b"m"], 0, None));
        let added =
            [7, 8, 10, 8].map(|position| entry.restore(&[(QueueId(1), position)], &message, false));
        assert_eq!((added, entry.ops()), ([true, true, false, false], 2));
    }

    fn read(machine: &Machine, queues: &[QueueId]) -> Vec<(Vec<u8>, Vec<Position>)> {
        let captures = queues.iter().map(|id| machine.capture(*id).unwrap());
        let mut reader = CaptureReader::new(captures.collect());
        let (mut all, mut positions) = (Vec::new(), Vec::new());
        while let Some(message) = reader.next(&NoStore, &mut positions).unwrap() {
            all.push((message.body().to_vec(), positions.clone()));
        }
        all
    }

    #[test]
    fn replica_capture_keeps_messages_that_are_settled_after_its_start() {
        let apply = |replica: &mut Replica, seq: Seq, settles: bool| {
            let mut entry = EntryBuilder::default();
            if settles {
                entry.settle(QueueId(1), crate::DeadReason::Expired as u8, seq, 1);
            } else {
                entry.enqueue(&[QueueId(1)], &message(&[b"m"], 0, None), true);
                entry.slots[0].seq_first = seq;
            }
            let mut batch = BatchBuilder::default();
            batch.own(entry);
            let applied = replica.apply(&batch.finish(None), Location(seq), Location::ZERO);
            applied.unwrap();
        };
        let mut replica = Replica::new();
        replica.create(QueueId(1), 0);
        for (seq, settles) in [(1, false), (2, false), (1, true)] {
            apply(&mut replica, seq, settles);
        }
        replica.start_capture();
        for (seq, settles) in [(2, true), (3, false), (3, true), (4, false)] {
            apply(&mut replica, seq, settles);
        }
        let capture = replica.finish_capture().unwrap();
        let live =
            |of: &Replica| [1, 2, 3, 4].map(|seq| of.queue(QueueId(1)).unwrap().contains(seq));
        assert_eq!(live(&capture), [false, true, true, true]);
        assert_eq!(live(&replica), [false, false, false, true]);
    }

    #[test]
    fn shared_message_is_read_once_with_each_queues_deadline() {
        let settings = |message_ttl_ms, max_priority| Settings {
            message_ttl_ms,
            max_priority,
            ..Settings::default()
        };
        let mut machine = Machine::new(GroupId(1));
        machine.create(QueueId(1), settings(Some(500), 0), NOW_MS);
        machine.create(QueueId(2), settings(None, 9), NOW_MS);
        let mut entry = EntryBuilder::default();
        entry.enqueue(&[1, 2].map(QueueId), &message(&[b"a"], 0, None), false);
        entry.enqueue(&[1, 2].map(QueueId), &message(&[b"b"], 9, Some(900)), false);
        assert!(submit(&mut machine, entry, NOW_MS));
        let left = |at: &Position| (at.queue, at.deadline_ms.map(|ms| ms - NOW_MS));
        let seen: Vec<(Vec<u8>, Vec<_>)> = read(&machine, &[1, 2].map(QueueId))
            .into_iter()
            .map(|(body, positions)| (body, positions.iter().map(left).collect()))
            .collect();
        let expected = [
            (
                b"a".to_vec(),
                vec![(QueueId(1), Some(500)), (QueueId(2), None)],
            ),
            (
                b"b".to_vec(),
                vec![(QueueId(1), Some(500)), (QueueId(2), Some(900))],
            ),
        ];
        assert_eq!(seen, expected);
    }
}
