//! A planned handover changes nothing that clients observe, and a failure only what was in flight.

mod broker;
mod crash;
mod groups;
mod stored_sizes;
mod streams;

use leveret_bytes::QueueId;
use leveret_queue::dispatch::{Rate, Rules};
use leveret_queue::{EntryBuilder, Obstacle, Overflow, Progress, Retry, Settings, Settle};

use self::broker::{Broker, Kind, Q};
use crate::common::rng::{Rng, seeds};
use crate::common::{by_routing_key, durable};

const KINDS: [Kind; 4] = [Kind::Restart, Kind::NewLeader, Kind::Move, Kind::Failure];
const CLIENTS: usize = 3;
const RETRY: Retry = Retry {
    delays_failed: true,
    delays_returned: true,
    min_ms: 2000,
    max_ms: 4000,
};
const HOUR_MS: u64 = 3_600_000;

fn random_broker(kind: Kind, rng: &mut Rng) -> Broker {
    let mut settings = Settings {
        max_priority: if rng.once_in(2) { 5 } else { 0 },
        dead_letter: rng.once_in(2),
        delivery_limit: rng.once_in(3).then_some(2),
        count_deliveries: rng.once_in(2),
        single_active_consumer: rng.once_in(5),
        message_ttl_ms: rng.once_in(4).then_some(9500),
        expires_ms: Some(HOUR_MS),
        max_length: rng.once_in(4).then(|| 2 + rng.below(12) as u64),
        max_length_bytes: rng.once_in(6).then(|| 8 + rng.below(50) as u64),
        overflow: [
            Overflow::DropHead,
            Overflow::RejectPublish,
            Overflow::RejectPublishDlx,
        ][rng.below(3)],
        ..durable()
    };
    if rng.once_in(3) {
        settings = settings.rabbitmq_4();
    }
    let rate = |rng: &mut Rng| {
        rng.once_in(3)
            .then(|| Rate::per_second([0.2, 2.0][rng.below(2)]))
    };
    let mut rules = if rng.once_in(2) {
        Rules::default()
    } else {
        by_routing_key(|keys| {
            keys.concurrency = [None, Some(1), Some(2)][rng.below(3)];
            keys.rate = rate(rng);
            // Keys that get their tokens in the same millisecond have no defined order.
            keys.is_fair = keys.rate.is_none() && rng.once_in(2);
        })
    };
    rules.rate = rate(rng);
    // For 10 s a new leader spares the messages that wait for their keys or a rate, so TTLs and
    // length limits would show the handover.
    let keys = rules.keys.as_ref();
    let may_wait = rules.rate.is_some()
        || keys.is_some_and(|keys| keys.concurrency.is_some() || keys.rate.is_some());
    if may_wait && matches!(kind, Kind::NewLeader | Kind::Move) {
        settings.message_ttl_ms = None;
        settings.max_length = None;
        settings.max_length_bytes = None;
    }
    let broker = Broker::new(kind, settings, rules);
    if rng.once_in(4) {
        broker.store.retry.get_or_init(|| RETRY);
    }
    broker
}

fn random_step(broker: &mut Broker, rng: &mut Rng) {
    let client = rng.below(CLIENTS) as u64;
    let step = rng.below(20);
    // A settle frees a serial key only with its commit, which races with the delivery of other keys.
    let keys = broker.store.rules.lock().unwrap().keys.clone();
    let pauses = (8..=16).contains(&step) && keys.is_some_and(|keys| keys.concurrency == Some(1));
    if pauses {
        broker.pause(true);
    }
    match step {
        0..8 => broker.publish(
            rng.below(4) as u8,
            [0, 3, 5][rng.below(3)],
            rng.once_in(4).then(|| rng.below(8) as u64),
        ),
        8..14 => broker.settle(
            client,
            rng.below(4),
            [Settle::Ack, Settle::Requeue, Settle::Drop][rng.below(3)],
        ),
        14 | 15 => broker.consume(client, 1 + rng.below(4) as u32),
        16 => broker.disconnect(client),
        17 => _ = broker.get(),
        _ => broker.run(1000 * rng.below(4) as u64),
    }
    broker.run(0);
    if pauses {
        broker.pause(false);
        broker.run(0);
    }
}

/// All that is observed in a random run. `hands_over` decides nothing but the handovers.
fn observations(kind: Kind, seed: u64, hands_over: bool) -> Vec<String> {
    let rng = &mut Rng(seed);
    let mut broker = random_broker(kind, rng);
    for _ in 0..150 {
        random_step(&mut broker, rng);
        if rng.once_in(25) {
            broker.observed.push("handover".to_owned());
            if kind == Kind::Restart {
                (0..CLIENTS as u64).for_each(|client| broker.disconnect(client));
                broker.machine.restart_expiry(Q, broker.now_ms);
            }
            if hands_over {
                broker.hand_over(kind);
            }
            broker.run(0);
            // A new leader gives consumers 2 s to catch up before it drops any excess.
            let settings = &broker.settings;
            if settings.overflow == Overflow::DropHead
                && settings.max_length.or(settings.max_length_bytes).is_some()
            {
                broker.run(2000);
            }
        }
        let view = broker.machine.queue(Q).unwrap().view();
        let figures = (
            view.depth,
            view.counters,
            view.idle_since_ms,
            view.active_consumer,
        );
        broker.observed.push(format!("{figures:?}"));
    }
    broker.observed
}

fn is_invisible(kind: Kind) {
    seeds(60, |seed| {
        let [without, with] = [false, true].map(|hands_over| observations(kind, seed, hands_over));
        match without.iter().zip(&with).position(|(a, b)| a != b) {
            Some(at) => Err(format!(
                "expected {:#?}, but got {}",
                &without[at.saturating_sub(8)..=at],
                with[at]
            )),
            None => Ok(()),
        }
    });
}

#[test]
fn restart_is_invisible_in_a_random_queue() {
    is_invisible(Kind::Restart);
}

#[test]
fn planned_change_of_leader_is_invisible_in_a_random_queue() {
    is_invisible(Kind::NewLeader);
}

#[test]
fn move_is_invisible_in_a_random_queue() {
    is_invisible(Kind::Move);
}

/// `Broker` asserts the flag of each delivery, and that each consumer keeps its messages.
#[test]
fn every_repeat_is_flagged_after_any_sequence_of_handovers() {
    seeds(60, |seed| {
        let rng = &mut Rng(seed);
        let mut broker = random_broker(Kind::Failure, rng);
        for _ in 0..20 {
            (0..rng.below(20)).for_each(|_| random_step(&mut broker, rng));
            // The failure loses what this publish causes.
            broker.publish(9, 5, None);
            broker.clients.retain(|_, _| rng.once_in(2));
            broker.hand_over(KINDS[1 + rng.below(3)]);
            broker.run(0);
        }
        Ok(())
    });
}

fn with_priorities() -> Settings {
    Settings {
        max_priority: 5,
        ..durable()
    }
}

#[test]
fn overtaken_backlog_is_not_flagged() {
    for (kind, has_keys) in KINDS
        .into_iter()
        .flat_map(|kind| [(kind, false), (kind, true)])
    {
        let mut broker = if has_keys {
            Broker::new(
                kind,
                durable(),
                by_routing_key(|keys| keys.concurrency = Some(1)),
            )
        } else {
            Broker::new(kind, with_priorities(), Rules::default())
        };
        for at in 0..1000 {
            broker.publish(at as u8 % 2, at as u8 % 2, None);
        }
        broker.consume(0, 2);
        for _ in 0..490 {
            broker.run(100);
            broker.settle(0, 1, Settle::Ack);
        }
        broker.run(0);
        assert!(
            broker.delivered.contains(&980),
            "the second kind has overtaken the first"
        );
        broker.clients.clear();
        broker.hand_over(kind);
        for _ in 0..520 {
            broker.get();
            broker.run(1);
        }
        assert_eq!(broker.delivered.len(), 1000);
        let allowed = if kind == Kind::Failure { 16 } else { 0 };
        assert!(
            broker.flagged_unseen <= allowed,
            "{kind:?}, {has_keys}: {}",
            broker.flagged_unseen
        );
    }
}

#[test]
fn backlog_of_mixed_priorities_or_keys_needs_few_commits() {
    for rules in [Rules::default(), by_routing_key(|keys| keys.is_fair = true)] {
        let mut broker = Broker::new(Kind::Failure, with_priorities(), rules);
        (0..2000).for_each(|at| broker.publish((at % 7) as u8, (at % 6) as u8, None));
        broker.commits = 0;
        broker.consume(0, 0);
        broker.run(0);
        assert_eq!(broker.delivered.len(), 2000);
        assert!(broker.commits <= 16, "{} commits", broker.commits);
    }
}

#[test]
fn urgent_message_in_every_entry_does_not_stop_the_backlog() {
    let mut broker = Broker::new(Kind::Failure, with_priorities(), Rules::default());
    (0..500).for_each(|_| broker.publish(0, 0, None));
    broker.consume(0, 0);
    for seq in 501..520 {
        broker.publish(0, 5, None);
        assert!(
            broker.delivered.contains(&seq),
            "{seq} waits for a second commit"
        );
    }
    assert_eq!(broker.delivered.len(), 519);
}

#[test]
fn failure_flags_only_the_expired_letters_that_may_have_been_sent() {
    let settings = Settings {
        message_ttl_ms: Some(5000),
        dead_letter: true,
        ..durable()
    };
    let mut broker = Broker::new(Kind::Failure, settings, Rules::default());
    for _ in 0..49 {
        broker.publish(0, 0, None);
        broker.run(100);
    }
    broker.run(100);
    broker.now_ms += 100;
    broker
        .machine
        .run(Q, broker.now_ms, &broker.store, &mut broker.effects);
    assert_eq!(
        Vec::from_iter(broker.effects.dead.iter().map(|letter| letter.seq)),
        [2]
    );
    broker.hand_over(Kind::Failure);
    broker.run(5000);
    assert_eq!(broker.observed.len(), 49);
    broker.observed.retain(|letter| letter.ends_with("true"));
    assert_eq!(
        broker.observed,
        ["letter 2: Expired, true", "letter 3: Expired, true"]
    );
}

#[test]
fn planned_handover_flags_a_stuck_letter_only_if_a_target_may_have_it() {
    let settings = Settings {
        dead_letter: true,
        sure_dead_letters: true,
        ..durable()
    };
    let planned = [Kind::Restart, Kind::NewLeader, Kind::Move];
    for (kind, logs_only_marks) in planned
        .into_iter()
        .flat_map(|kind| [(kind, false), (kind, true)])
    {
        let settings = Settings {
            logs_only_marks,
            ..settings
        };
        let mut broker = Broker::new(kind, settings, Rules::default());
        // A mark names the targets only by a filter, which can match one that has the letter.
        let expected = format!("letter 1: Rejected, {logs_only_marks}");
        let mut progress = Progress {
            done: vec![QueueId(2)],
            ..Progress::default()
        };
        progress.lacking.add("full");
        broker.consume(0, 1);
        broker.publish(0, 0, None);
        broker.run(0);
        broker.settle(0, 0, Settle::Drop);
        assert_eq!(std::mem::take(&mut broker.effects.dead).len(), 1);
        broker.machine.dead_stuck(
            (Q, 1),
            progress,
            vec![Obstacle::Refused(QueueId(3))],
            broker.now_ms,
            &broker.store,
            &mut broker.effects,
        );
        broker.disconnect(0);
        broker.hand_over(kind);
        broker.run(0);
        assert_eq!(broker.observed.last(), Some(&expected), "{kind:?}");
    }
}

fn hourly(kind: Kind) -> Broker {
    Broker::new(
        kind,
        durable(),
        by_routing_key(|keys| keys.rate = Some(Rate::per_second(1.0 / 3600.0))),
    )
}

/// Checks that only key 1 waits after `change`, and only for the rest of its hour.
fn keeps_tokens(kind: Kind, change: impl FnOnce(&mut Broker)) {
    let mut broker = hourly(kind);
    broker.publish(1, 0, None);
    assert_eq!(broker.get(), Some(1));
    broker.run(HOUR_MS / 2);
    change(&mut broker);
    broker.publish(1, 0, None);
    broker.publish(2, 0, None);
    let got = [0, HOUR_MS / 2 - 1, 2].map(|ms| {
        broker.run(ms);
        broker.get().is_some()
    });
    assert_eq!(got, [true, false, true], "{kind:?}");
}

#[test]
fn slow_key_rate_continues_after_every_handover() {
    for kind in KINDS {
        keeps_tokens(kind, |broker| broker.hand_over(kind));
    }
}

#[test]
fn slow_key_rate_continues_after_a_purge() {
    keeps_tokens(Kind::Restart, |broker| {
        broker.publish(1, 0, None);
        assert_eq!(
            broker
                .machine
                .purge(Q, broker.now_ms, &broker.store, &mut broker.effects),
            1
        );
    });
}

#[test]
fn slow_key_rate_continues_after_a_restore_and_a_failure() {
    keeps_tokens(Kind::Restart, |broker| {
        let source = std::mem::replace(broker, hourly(Kind::Failure));
        for piece in source.machine.backup_pieces(Q) {
            broker
                .machine
                .restore_piece(Q, &piece, &mut broker.effects)
                .unwrap();
        }
        broker.run(HOUR_MS / 2);
        broker.hand_over(Kind::Failure);
    });
}

#[test]
fn counters_continue_after_a_failure() {
    let mut broker = Broker::new(Kind::Failure, durable(), Rules::default());
    (0..10).for_each(|_| broker.publish(0, 0, None));
    broker.get();
    broker.run(100);
    broker.hand_over(Kind::Failure);
    let counters = broker.machine.queue(Q).unwrap().view().counters;
    assert_eq!((counters.published, counters.got_no_ack), (10, 1));
}

#[test]
fn malformed_piece_is_refused_before_it_enters_the_log() {
    let mut entry = EntryBuilder::default();
    for piece in [
        &[][..],
        &[1, 0],
        &[9, 0],
        &[5, 99, 0],
        &[5, 3, 9, 1],
        &[5, 2, 1, 0],
    ] {
        assert!(entry.install_piece(Q, piece).is_err(), "{piece:?}");
    }
    assert!(entry.is_empty());
}
