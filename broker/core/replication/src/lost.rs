//! Log entries of a queue group that no member can read: the *filler* that replaces one, and the
//! messages that are lost with it.
//!
//! A replica skips a session's batches from the first missing one on. An empty entry would
//! therefore lose every later message of the sessions that had a batch in the lost entry.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use leveret_body_store::damage::visit_payload;
use leveret_body_store::index;
use leveret_bytes::{GroupId, QueueId};
use leveret_queue::entry::EntryReader;
use leveret_queue::entry::batch::{self, BatchBuilder, Part};
use leveret_queue::{Replica, Seq, SessionId};
use leveret_storage::disk::Disk;

use crate::leader::replica_bytes;

/// A filler starts by forgetting this session, which no node has.
const FILLER: SessionId = SessionId::FILLER;

fn is_filler(parts: &[Part]) -> bool {
    matches!(parts.first(), Some(Part::Forget(FILLER)))
}

/// The entry that replaces a lost one, given the entries after it. It lets each session continue
/// with its next batch. Equal entries give an equal filler.
pub fn filler(later: &mut dyn Iterator<Item = Bytes>) -> Bytes {
    let (mut firsts, mut with_duplicates) = (BTreeMap::new(), 0);
    let later = later.map(|entry| batch::parts(&entry).unwrap_or_default());
    for part in later.take_while(|parts| !is_filler(parts)).flatten() {
        if let Part::Entry {
            session,
            number: number @ 1..,
            entry,
        } = part
        {
            firsts.entry(session).or_insert(number);
            let has_duplicates =
                EntryReader::new(&entry).is_ok_and(|reader| reader.has_duplicates());
            with_duplicates += u64::from(has_duplicates);
        }
    }
    let mut batch = BatchBuilder::default();
    batch.forget(FILLER);
    if with_duplicates > 0 {
        batch.begin(FILLER, with_duplicates);
    }
    for (session, first) in firsts {
        batch.forget(session);
        if first > 1 {
            batch.begin(session, first - 1);
        }
    }
    batch.finish(None)
}

/// Finds the numbers that the queues of a group skip across lost entries.
#[derive(Debug, Default)]
pub struct Gaps {
    /// The number of lost entries so far.
    lost: u64,
    /// Each queue's next number, and the value of `lost` at its last publish.
    next: BTreeMap<QueueId, (Seq, u64)>,
    gaps: BTreeMap<QueueId, Vec<Range<Seq>>>,
}

impl Gaps {
    /// Starts at `state`, the state machine's part of the group's checkpoint in `dir`. If that is
    /// unreadable, every later message of its queues counts as lost. Blocks.
    pub fn after_checkpoint(disk: &dyn Disk, dir: &Path, group: GroupId, state: &[u8]) -> Gaps {
        let replica = replica_bytes(state).ok().and_then(|bytes| {
            index::decode(disk, dir, group, |load| Replica::decode_with(bytes, load)).ok()
        });
        let queues = replica.iter().flat_map(Replica::queues);
        Gaps {
            next: queues.map(|(id, q)| (id, (q.next_seq, 0))).collect(),
            ..Gaps::default()
        }
    }

    /// Takes the next entry of the log. `None` and a filler stand for a lost one.
    pub fn take(&mut self, entry: Option<&Bytes>) {
        let parts = entry.map(|entry| batch::parts(entry).unwrap_or_default());
        let Some((entry, parts)) = entry.zip(parts).filter(|(_, parts)| !is_filler(parts)) else {
            self.lost += 1;
            return;
        };
        for part in &parts {
            match part {
                Part::Create { queue, .. } => {
                    self.next.entry(*queue).or_insert((1, self.lost));
                }
                Part::Remove(queue) => drop(self.next.remove(queue)),
                _ => {}
            }
        }
        visit_payload(entry, &mut |queue, seq, is_publish| {
            if is_publish {
                self.publish(queue, seq);
            }
        });
    }

    fn publish(&mut self, queue: QueueId, seq: Seq) {
        let end = seq.saturating_add(1);
        let gap = match self.next.get_mut(&queue) {
            Some(known) => match std::mem::replace(known, (end, self.lost)) {
                (next, lost) if lost < self.lost && next < seq => next..seq,
                _ => return,
            },
            // The queue was created in a lost entry, so the replicas skip its messages.
            None if self.lost > 0 => 1..end,
            None => return,
        };
        let gaps = self.gaps.entry(queue).or_default();
        gaps.pop_if(|last| last.start == gap.start);
        gaps.push(gap);
    }

    /// The number of lost entries, and the numbers that each queue may have lost with them. A range
    /// ends at [`Seq::MAX`] if no later publish bounds it.
    pub fn finish(mut self) -> (u64, BTreeMap<QueueId, Vec<Range<Seq>>>) {
        for (queue, (next, lost)) in self.next {
            if lost < self.lost {
                self.gaps.entry(queue).or_default().push(next..Seq::MAX);
            }
        }
        (self.lost, self.gaps)
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::{Location, NodeId};
    use leveret_queue::dedup::{Key, KeyCheck, Scope};
    use leveret_queue::entry::batch::parts;
    use leveret_queue::{Effects, EntryBuilder, Machine, NewMessage, NoStore, Settings};

    use super::*;

    const SESSION: SessionId = SessionId {
        node: NodeId(1),
        boot: 5,
    };

    fn empty_batch(number: u64) -> Bytes {
        let mut batch = BatchBuilder::default();
        batch.entry(SESSION, number, &EntryBuilder::default().finish(None));
        batch.finish(None)
    }

    #[test]
    fn session_continues_after_a_filler() {
        let second = filler(&mut [empty_batch(5)].into_iter());
        let first = filler(&mut [empty_batch(3), second.clone(), empty_batch(5)].into_iter());
        assert!(is_filler(&parts(&first).unwrap()));
        let mut replica = Replica::new();
        for entry in [
            empty_batch(1),
            first,
            empty_batch(3),
            second,
            empty_batch(5),
        ] {
            let applied = replica.apply(&entry, Location(8), Location(0)).unwrap();
            assert!(!applied.has_gap());
        }
        assert_eq!(Vec::from_iter(replica.sessions()), [(SESSION, 5)]);
    }

    #[test]
    fn session_continues_past_a_duplicate_whose_original_is_lost() {
        let mut replica = Replica::new();
        replica.create(QueueId(1), 0);
        let queues = [(QueueId(1), Settings::default())];
        let mut leader = Machine::lead(GroupId(256), &replica, queues, Location(0), 0);
        let [_lost, duplicate, other, unlisted] =
            [(1, 7), (2, 7), (3, 8), (4, 7)].map(|(number, key)| {
                let message = NewMessage {
                    exchange: b"",
                    routing_key: b"",
                    properties: &[0, 0],
                    body: &[],
                    persistent: true,
                    expiration_ms: None,
                    priority: 0,
                    time_ms: 0,
                };
                let check = KeyCheck {
                    scope: Scope::MESSAGE_ID,
                    key: Key([key, 0]),
                    capacity: 10,
                    ttl_ms: None,
                };
                let (mut entry, mut batch) = (EntryBuilder::default(), BatchBuilder::default());
                entry.enqueue(&[QueueId(1)], &message, true);
                entry.check_key(QueueId(1), &check, true);
                leader.admit(&mut entry, 0, &NoStore, &mut Effects::default());
                batch.entry(SESSION, number, &entry.finish(None));
                batch.finish(None)
            });
        let filler = filler(&mut [duplicate.clone(), other.clone()].into_iter());
        let has_gap = |entry| {
            replica
                .apply(&entry, Location(8), Location(0))
                .unwrap()
                .has_gap()
        };
        let gaps = [filler, duplicate, other, unlisted].map(has_gap);
        assert_eq!(gaps, [false, false, false, true]);
        assert_eq!(replica.queue(QueueId(1)).unwrap().messages(), 1);
    }

    #[test]
    fn gaps_are_the_numbers_that_a_lost_entry_may_have_held() {
        let mut gaps = Gaps {
            next: BTreeMap::from(
                [(1, 4), (2, 7), (3, 1)].map(|(queue, seq)| (QueueId(queue), (seq, 0))),
            ),
            ..Gaps::default()
        };
        gaps.publish(QueueId(1), 4);
        gaps.take(None);
        for (queue, seq) in [(1, 8), (1, 9), (3, 1), (4, 3), (4, 4)] {
            gaps.publish(QueueId(queue), seq);
        }
        let (lost, gaps) = gaps.finish();
        let gaps = gaps
            .into_iter()
            .map(|(queue, seqs)| (queue, seqs[0].clone(), seqs.len()));
        let expected = [(1, 5..8, 1), (2, 7..Seq::MAX, 1), (4, 1..5, 1)]
            .map(|(queue, seqs, at)| (QueueId(queue), seqs, at));
        assert_eq!((lost, Vec::from_iter(gaps)), (1, expected.to_vec()));
    }
}
