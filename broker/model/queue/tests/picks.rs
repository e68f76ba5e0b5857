//! Listing, reserving and removing chosen messages, against a model.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering::Relaxed;

use leveret_bytes::QueueId;
use leveret_queue::account::Reason;
use leveret_queue::listing::Pick;
use leveret_queue::{NewMessage, Seq, Settings};

use crate::common::{Node, body_of, durable, id_of, message};

const QUEUE: QueueId = QueueId(1);
const LEASE_MS: u64 = 1000;

/// The ids and picks of all waiting messages, from many short listings.
fn list(node: &Node) -> Vec<(u64, Pick)> {
    let (mut found, mut from, mut hints) = (Vec::new(), 0, Default::default());
    while from < Seq::MAX {
        let listing = node.machine.list(QUEUE, from..Seq::MAX, 20, 0..0).unwrap();
        let read = listing.read(&*node.store, &mut hints, &mut |pick, _, message| {
            found.push((id_of(message), pick));
            ControlFlow::Continue(())
        });
        from = read.unwrap();
    }
    found
}

fn reserve(node: &mut Node, job: u64, picks: &[Pick]) -> Option<Vec<Seq>> {
    node.call(|machine, now, store, effects| {
        machine.reserve((QUEUE, job), picks, now + LEASE_MS, now, store, effects)
    })
    .0
}

#[test]
fn reservation_excludes_consumers_and_other_jobs_until_it_expires() {
    let mut node = Node::default();
    node.create(QUEUE, durable());
    node.publish_ids(QUEUE, 0..3, true);
    let picks = [list(&node)[1].1];
    assert_eq!(reserve(&mut node, 1, &picks), Some(vec![2]));
    assert_eq!(reserve(&mut node, 2, &picks), None);
    assert_eq!(node.drain(QUEUE), [0, 2]);
    node.now += LEASE_MS;
    node.call(|machine, now, store, effects| machine.tick(now, 9, store, effects));
    assert_eq!(list(&node), [(1, picks[0])]);
    assert_eq!(node.drain(QUEUE), [1]);
}

#[test]
fn other_messages_keep_their_order_through_paging_relocation_and_crashes() {
    for seed in 0..24_u64 {
        let mut state = seed;
        let mut below = |bound: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 33) % bound
        };
        let (mut node, max_priority) = (Node::default(), (seed % 2) as u8);
        node.create(
            QUEUE,
            Settings {
                max_priority,
                ..durable()
            },
        );
        // The priority of each waiting message, and whether it is persistent.
        let mut model = BTreeMap::new();
        for round in 0..8 {
            node.store.tight.store(below(4) > 0, Relaxed);
            node.store.fail_page.store(below(3) == 0, Relaxed);
            for id in round * 200..(round + 1) * 200 {
                let (priority, persistent) =
                    (below(2) as u8 * max_priority, below(3) < seed / 2 % 4);
                node.publish(
                    &[QUEUE],
                    &NewMessage {
                        priority,
                        persistent,
                        ..message(&[&body_of(id, 16)])
                    },
                );
                model.insert(id, (priority, persistent));
            }
            let mut chosen = list(&node);
            assert!(
                chosen.iter().map(|it| &it.0).eq(model.keys()),
                "seed {seed}"
            );
            chosen.retain(|_| below(4) == 0);
            let picks = |chosen: &[(u64, Pick)]| Vec::from_iter(chosen.iter().map(|it| it.1));
            assert_eq!(
                reserve(&mut node, 1, &picks(&chosen)).unwrap().len(),
                chosen.len()
            );
            node.machine.check().unwrap();
            match below(6) {
                0 => node.take_checkpoint(),
                1 if node.store.current_segment() > 1 => {
                    node.relocate(node.store.current_segment() - 1, 16)
                }
                2 => {
                    node.crash(true, false);
                    model.retain(|_, (_, persistent)| *persistent);
                }
                _ => {}
            }
            chosen.retain(|(id, _)| below(2) == 0 && model.remove(id).is_some());
            let (is_done, _) = node.call(|machine, now, store, effects| {
                machine.remove_picks(
                    (QUEUE, 1),
                    &picks(&chosen),
                    Reason::Moved,
                    now,
                    store,
                    effects,
                )
            });
            assert!(is_done);
            node.machine.check().unwrap();
        }
        let mut expected = Vec::from_iter(model.keys().copied());
        expected.sort_by_key(|id| std::cmp::Reverse(model[id].0));
        assert_eq!(node.drain(QUEUE), expected, "seed {seed}");
        assert_eq!(node.store.paged(), 0, "seed {seed}");
    }
}
