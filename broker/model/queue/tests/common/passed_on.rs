//! Messages that `reject-publish-dlx` passes on, and the polls of a queue that waits for its letters.

use std::sync::Arc;

use leveret_queue::HandOn;
use leveret_queue::entry::EntryReader;

use super::*;

fn passing_on(max_length: u64) -> Settings {
    Settings {
        max_length: Some(max_length),
        overflow: Overflow::RejectPublishDlx,
        ..dead_lettering()
    }
}

/// Submits a dead letter of another queue, and returns whether it is reported as refused.
fn offer(sender: &mut Sender, hand_on: Option<HandOn>) -> bool {
    let mut entry = EntryBuilder::default();
    entry.enqueue(&[Q], &message(&[&body_of(0, 8)]), true);
    entry.set_deaths(1);
    if let Some(hand_on) = hand_on {
        entry.set_hand_on(hand_on);
    }
    let (outcome, effects, entry) = sender.node.submit(entry);
    sender.take(effects);
    assert_eq!(EntryReader::new(&entry).unwrap().refused(), outcome.refused);
    !outcome.refused.is_empty()
}

/// A session learns of a refusal from a refused slot.
#[test]
fn passed_on_publish_has_a_refused_slot() {
    let mut sender = Sender::new([Q], passing_on(1));
    let mut entry = EntryBuilder::default();
    // The further slot fits into the padding of some of these sizes.
    for id in 0..9 {
        entry.enqueue(&[Q], &message(&[&body_of(id, 8 + id as usize)]), true);
    }
    let (_, effects, entry) = sender.node.submit(entry);
    let reader = EntryReader::new(&entry).unwrap();
    let refused = reader.ops().map(|op| op.unwrap().refused());
    assert!(refused.take(9).eq([0, 1, 1, 1, 1, 1, 1, 1, 1]));
    for effects in [effects, sender.node.crash(false, false)] {
        let bodies = effects
            .dead
            .iter()
            .map(|it| it.message.content().3.to_vec());
        assert!(bodies.eq((1..9).map(|id| body_of(id, 8 + id as usize))));
    }
}

#[test]
fn only_a_passed_on_message_keeps_the_rule_of_its_source() {
    let mut sender = Sender::new([Q], passing_on(1));
    for _ in 0..2 {
        assert!(!offer(&mut sender, Some(HandOn::AtLeastOnce)));
    }
    let drops_head = Settings {
        overflow: Overflow::DropHead,
        ..passing_on(0)
    };
    sender.update(Q, drops_head);
    let rules = sender
        .under_way
        .iter()
        .map(|it| (it.seq, it.message.hand_on()));
    assert!(rules.eq([(2, Some(HandOn::AtLeastOnce)), (1, None)]));
}

#[test]
fn transient_queue_leaves_a_kept_message_in_its_source() {
    let transient = Settings {
        durable: false,
        ..passing_on(0)
    };
    let mut sender = Sender::new([Q], transient);
    assert!(offer(&mut sender, Some(HandOn::AtLeastOnce)));
    assert!(offer(&mut sender, Some(HandOn::WhenRoom)));
    assert!(sender.under_way.is_empty());
    assert!(!offer(&mut sender, Some(HandOn::AtMostOnce)));
    assert_eq!(sender.under_way.len(), 1);
}

#[test]
fn any_number_of_letters_is_passed_on_while_the_target_is_unavailable() {
    let mut sender = Sender::new([], passing_on(0));
    let store = Arc::get_mut(&mut sender.node.store).unwrap();
    store.under_way = Arc::new(UnderWay::new(1, 1 << 20, 1 << 20));
    sender.node.create(Q, passing_on(0));
    for _ in 0..40 {
        assert!(!offer(&mut sender, Some(HandOn::AtLeastOnce)));
    }
    assert_eq!(sender.node.machine.queue(Q).unwrap().dead_letters(), 40);
}

#[test]
fn closed_queue_passes_on_only_unmarked_dead_letters() {
    for (deaths, is_letter) in [(0, false), (1, true)] {
        let expiring = Settings {
            expires_ms: Some(1000),
            ..passing_on(0)
        };
        let mut sender = Sender::new([Q], expiring);
        sender.tick(1000);
        assert!(sender.has_ended);
        assert!(offer(&mut sender, Some(HandOn::WhenRoom)));
        let (mut entry, body) = (EntryBuilder::default(), body_of(0, 8));
        entry.enqueue(&[Q], &message(&[&body]), true);
        entry.set_deaths(deaths);
        let (_, effects, _) = sender.node.submit(entry);
        sender.take(effects);
        assert_eq!(sender.under_way.len(), usize::from(is_letter));
        let may_delete = |it: &mut Sender| it.node.call(|m, now, s, e| m.close(Q, now, s, e)).0;
        if is_letter {
            assert!(!may_delete(&mut sender));
            sender.arrive();
        }
        assert!(may_delete(&mut sender));
    }
}

#[test]
fn ending_queue_polls_rarely_and_ends_with_its_last_letter() {
    let expiring = Settings {
        expires_ms: Some(1000),
        ..passing_on(0)
    };
    let mut sender = Sender::new([Q], expiring);
    sender.publish(Q, 0..1, 8);
    let mut polls = 0;
    while let Some(at_ms) = sender.node.machine.next_timer_ms() {
        sender.tick(at_ms.saturating_sub(sender.node.now));
        polls += 1;
        if polls == 100 {
            let wait_ms = sender.node.machine.next_timer_ms().unwrap() - sender.node.now;
            assert_eq!(wait_ms, 30_000);
            break;
        }
    }
    assert_eq!((polls, sender.has_ended), (100, false));
    sender.arrive();
    assert!(sender.has_ended);
}
