//! Tests of batches that several connections share.

use super::*;
use crate::protocol::RefusedPublishes;

/// Counts its notifications.
#[derive(Default)]
struct Connection(AtomicU64);

impl Notify for Connection {
    fn notify(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

struct Publish {
    connection: Arc<Connection>,
    refused: Refused,
    number: u64,
}

/// Submits `count` messages for a new connection.
fn publish(session: &GroupSession, count: usize, is_awaited: bool) -> Publish {
    let mut entry = EntryBuilder::default();
    for _ in 0..count {
        entry.enqueue(&[QUEUE], &with_body(&[b"body"]), true);
    }
    let connection = Arc::new(Connection::default());
    let refused = Refused::default();
    let notify: Arc<dyn Notify> = connection.clone();
    let number =
        session.submit_for_client(Some(entry), &[], Some(notify), Some(&refused), is_awaited);
    Publish {
        connection,
        refused,
        number,
    }
}

/// Takes the sent messages. A batch is described by its number, messages and settles.
fn take_sent(sent: &Sent) -> Vec<Option<(u64, u32, usize)>> {
    let ops = |entry: &bytes::Bytes| {
        let entry = EntryBuf::shared(entry.clone());
        EntryReader::new(&entry).expect("an entry").ops_len()
    };
    let describe = |message| match message {
        ToLeader::Batch {
            number,
            settles,
            content,
            ..
        } => Some((number, content.publishes().map_or(0, ops), settles.len())),
        _ => None,
    };
    sent.messages.lock().drain(..).map(describe).collect()
}

fn commit(session: &GroupSession, last: u64, refused: Vec<RefusedPublishes>) {
    let committed = FromLeader::Committed {
        first: 1,
        last,
        refused,
    };
    session.receive(LEADER, committed);
}

/// A session with a consumer that holds two messages. Another connection's batch 1 is in flight, so
/// the next publish opens batch 2.
fn busy_session() -> (GroupSession, Arc<Sent>, ConsumerSlot, Publish) {
    let (session, sent) = with_leader();
    let slot = consumes(&session, &sent, None);
    delivers(&session, slot, (1, 1), 1);
    delivers(&session, slot, (2, 2), 1);
    let first = publish(&session, 1, true);
    assert_eq!(take_sent(&sent).last(), Some(&Some((1, 1, 0))));
    (session, sent, slot, first)
}

#[test]
fn lone_calls_wait_for_no_turn() {
    let (session, sent) = with_leader();
    take_sent(&sent);
    let mut earlier = Vec::new();
    for number in 1..=5 {
        earlier.push(publish(&session, 1, true));
        assert_eq!(take_sent(&sent), [Some((number, 1, 0))]);
        commit(&session, number, Vec::new());
    }
}

#[test]
fn publishes_and_acks_of_one_turn_share_a_batch_and_its_commit() {
    let (session, sent, slot, _first) = busy_session();
    let publishes = [1, 3, 2].map(|count| publish(&session, count, true));
    let acked = session.submit_for_client(None, &[ack(slot, 1)], None, None, false);
    assert_eq!(
        (acked, session.submitted(), take_sent(&sent)),
        (2, 2, vec![])
    );
    session.end_turn();
    assert_eq!(take_sent(&sent), [Some((2, 6, 1))]);
    commit(&session, 2, Vec::new());
    for publish in publishes {
        assert_eq!(publish.number, session.committed());
        assert_eq!(publish.connection.0.load(Ordering::Relaxed), 1);
    }
}

#[test]
fn each_publisher_gets_only_its_own_refusals() {
    for is_outcome_unknown in [false, true] {
        let (session, _, _, _first) = busy_session();
        let publishes = [1, 3, 2, 1].map(|count| publish(&session, count, true));
        session.end_turn();
        let refused = RefusedPublishes {
            batch: 2,
            ops: vec![0, 1, 3, 6],
            is_outcome_unknown,
        };
        commit(&session, 2, vec![refused]);
        let expected: [&[u32]; 4] = [&[0], &[0, 2], &[], &[0]];
        for (publish, ops) in publishes.iter().zip(expected) {
            let mut ops = ops.to_vec();
            ops.extend((is_outcome_unknown && !ops.is_empty()).then_some(OUTCOME_UNKNOWN));
            assert_eq!(*publish.refused.lock(), ops);
        }
    }
}

#[test]
fn nothing_overtakes_the_open_batch() {
    let (session, sent, slot, _first) = busy_session();
    let _second = publish(&session, 1, true);
    let requeue = SettleRange {
        how: Settle::Requeue,
        ..ack(slot, 1)
    };
    session.submit_for_client(None, &[requeue], None, None, false);
    assert_eq!(take_sent(&sent), [Some((2, 1, 0)), Some((3, 0, 1))]);
    let _third = publish(&session, 1, true);
    session.release(slot);
    assert_eq!(take_sent(&sent), [Some((4, 1, 0)), None]);
}

#[test]
fn open_batch_is_sent_once_to_the_next_leader() {
    let (session, sent, _, _first) = busy_session();
    let _second = publish(&session, 2, true);
    reconnect(&session);
    session.end_turn();
    assert_eq!(take_sent(&sent), [None, Some((1, 1, 0)), Some((2, 2, 0))]);
}

#[test]
fn disconnect_drops_only_the_publishes_whose_confirms_were_awaited() {
    let (session, sent, _, first) = busy_session();
    let others = [true, true, false, false].map(|is_awaited| publish(&session, 1, is_awaited));
    drop((first, others));
    session.clients_disconnected();
    take_sent(&sent);
    reconnect(&session);
    let batches = [Some((1, 0, 0)), Some((2, 0, 0)), Some((3, 2, 0))];
    assert_eq!(take_sent(&sent)[1..], batches);
}

#[test]
fn full_batch_leaves_before_the_turn_ends() {
    let (session, sent, _, _first) = busy_session();
    let publishes = Vec::from_iter((0..100).map(|_| publish(&session, 100, true)));
    session.end_turn();
    let messages = take_sent(&sent).into_iter().flatten().map(|batch| batch.1);
    let messages = Vec::from_iter(messages);
    assert_eq!(messages.iter().sum::<u32>(), 100 * publishes.len() as u32);
    // The 17th submission of 4,000 bytes fills a batch.
    assert!(messages.iter().all(|count| *count <= 1700), "{messages:?}");
}
