//! A queue's stored size equals that of its messages, whatever happens to them and to the queue.

use leveret_queue::Seq;
use leveret_queue::capture::CaptureReader;

use super::broker::{Broker, Kind, Q};
use super::{CLIENTS, KINDS, random_broker, random_step};
use crate::common::rng::{Rng, seeds};

/// Reads all messages, and adds up their sizes. Those below `from` count with their bodies.
fn recount(broker: &Broker, from: Seq) -> u64 {
    let mut reader = CaptureReader::new(vec![broker.machine.capture(Q).unwrap()]);
    let (mut sum, mut positions) = (0, Vec::new());
    while let Some(message) = reader.next(&broker.store, &mut positions).unwrap() {
        let (exchange, routing_key, properties, body) = message.content();
        sum += body.len();
        if positions[0].seq >= from {
            sum += exchange.len() + routing_key.len() + properties.len() + 64;
        }
    }
    sum as u64
}

fn hand_over(broker: &mut Broker, kind: Kind, rng: &mut Rng) {
    if kind != Kind::Restart {
        return broker.hand_over(kind);
    }
    (0..CLIENTS as u64).for_each(|client| broker.disconnect(client));
    if rng.once_in(2) {
        broker.hand_over(kind);
    } else {
        broker.sync();
        broker.recover(false);
    }
}

#[test]
fn count_starts_with_the_finalize_and_survives_every_handover() {
    seeds(60, |seed| {
        let rng = &mut Rng(seed);
        let kind = KINDS[rng.below(KINDS.len())];
        let mut broker = random_broker(kind, rng);
        let (finalize_at, mut from) = (rng.below(40), Seq::MAX);
        for step in 0..150 {
            if step == finalize_at {
                from = broker.machine.next_seq(Q).unwrap();
            }
            broker.omits_overhead = step < finalize_at;
            random_step(&mut broker, rng);
            if rng.once_in(40) {
                let store = &broker.store;
                let effects = &mut broker.effects;
                broker.machine.purge(Q, broker.now_ms, store, effects);
            }
            broker.run(0);
            if rng.once_in(10) {
                hand_over(&mut broker, kind, rng);
                broker.run(0);
            }
            let expected = recount(&broker, from);
            let counted = broker.machine.queue(Q).unwrap().stored_bytes();
            let replicated = broker.replica.as_ref().and_then(|all| all.stored_bytes(Q));
            if counted != expected || replicated.is_some_and(|bytes| bytes != expected) {
                return Err(format!(
                    "{kind:?}, step {step}: {counted} and {replicated:?} instead of {expected}"
                ));
            }
        }
        Ok(())
    });
}
