//! Dead letters that meet an obstacle, and the pause before a planned change of leader.

use leveret_bytes::{GroupId, Location};
use leveret_queue::account::Reason;
use leveret_queue::listing::Pick;
use leveret_queue::{Progress, TargetFilter};

use super::*;

const FULL: Obstacle = Obstacle::Refused(QueueId(7));

fn overflowing(count: u64) -> Sender {
    let settings = Settings {
        max_length: Some(0),
        says_at_least_once: true,
        ..dead_lettering()
    };
    let mut sender = Sender::new([Q], settings);
    sender.publish(Q, 0..count, 8);
    sender
}

fn stick(sender: &mut Sender, obstacles: Vec<Obstacle>, progress: Progress) {
    let seq = sender.under_way.pop_front().expect("a letter").seq;
    let (_, effects) = sender
        .node
        .call(|m, now, s, e| m.dead_stuck((Q, seq), progress, obstacles, now, s, e));
    sender.take(effects);
}

/// Answers the letters in flight as the node does, and returns their number.
fn route(sender: &mut Sender, obstacle: impl Fn(u64) -> Option<Obstacle>) -> usize {
    let count = sender.under_way.len();
    for _ in 0..count {
        match obstacle(id_of(&sender.under_way[0].message)) {
            Some(obstacle) => stick(sender, vec![obstacle], Progress::default()),
            None => sender.arrive(),
        }
    }
    count
}

#[test]
fn one_letter_probes_a_full_target_and_others_pass() {
    let mut sender = overflowing(200);
    route(&mut sender, |_| Some(FULL));
    sender.publish(Q, 200..201, 8);
    sender.arrive();
    let mut probes = 0;
    for _ in 0..3000 {
        sender.tick(10);
        probes += route(&mut sender, |_| Some(FULL));
    }
    assert_eq!(probes, 16);
    sender.tick(RETRY_MS);
    sender.settle_down();
    assert_eq!(sender.arrived, [ids(Q, 200..201), ids(Q, 0..200)].concat());
}

fn change_routes(sender: &mut Sender) {
    let ((), effects) = sender
        .node
        .call(|m, now, s, e| m.routes_changed(Q, now, s, e));
    sender.take(effects);
}

/// Lets `ms` pass, and returns the number of letters that were routed in that time.
fn route_for(sender: &mut Sender, ms: u64, obstacle: impl Fn(u64) -> Option<Obstacle>) -> usize {
    let step = |_| {
        sender.tick(10);
        route(sender, &obstacle)
    };
    (0..ms / 10).map(step).sum()
}

fn stuck(sender: &Sender) -> u64 {
    let queue = sender.node.machine.queue(Q).expect("there");
    queue.stuck_dead_letters()
}

#[test]
fn unroutable_letters_are_retried_once_for_each_change_of_routes() {
    let mut sender = overflowing(1100);
    let unroutable = |_| Some(Obstacle::Unroutable);
    assert_eq!(route_for(&mut sender, 10_000, unroutable), 1100);
    change_routes(&mut sender);
    let last_passes = |id| (id != 1099).then_some(Obstacle::Unroutable);
    assert_eq!(route_for(&mut sender, 10_000, last_passes), 1100);
    assert_eq!(sender.arrived, [(Q, 1099)]);
    change_routes(&mut sender);
    route_for(&mut sender, 100, |_| None);
    assert_eq!(sender.arrived[1..], ids(Q, 0..1099));
}

#[test]
fn frequent_changes_of_routes_cause_few_retries() {
    let mut sender = overflowing(1);
    let mut attempts = 0;
    for _ in 0..1000 {
        change_routes(&mut sender);
        attempts += route_for(&mut sender, 10, |_| Some(Obstacle::Unroutable));
    }
    assert!((10..20).contains(&attempts), "{attempts}");
}

fn limited(max_length: u64, overflow: Overflow) -> Sender {
    let settings = Settings {
        max_length: Some(max_length),
        overflow,
        sure_dead_letters: true,
        ..dead_lettering()
    };
    Sender::new([Q], settings)
}

#[test]
fn length_limit_drops_the_oldest_stuck_letters_and_no_ready_message() {
    let mut sender = limited(3, Overflow::DropHead);
    sender.publish(Q, 0..10, 8);
    route(&mut sender, |_| Some(Obstacle::Unroutable));
    sender.tick(0);
    assert_eq!((sender.ready(Q), stuck(&sender)), (3, 3));
    change_routes(&mut sender);
    route_for(&mut sender, 100, |_| None);
    assert_eq!(sender.arrived, ids(Q, 4..7));
}

#[test]
fn length_limit_counts_and_drops_only_overflowed_letters() {
    let mut sender = limited(3, Overflow::DropHead);
    sender.publish(Q, 0..2, 8);
    let link = FakeLink::new(usize::MAX >> 8);
    let slot = sender.attach(&link);
    sender.reject_all(slot, 2);
    let (_, effects) = sender
        .node
        .call(|m, now, s, e| m.release(Q, slot, now, s, e));
    sender.take(effects);
    sender.publish(Q, 2..10, 8);
    route(&mut sender, |_| Some(FULL));
    route_for(&mut sender, 100, |_| None);
    assert_eq!(sender.arrived, [ids(Q, 0..2), ids(Q, 4..7)].concat());
}

#[test]
fn length_limit_drops_no_letter_that_waits_for_an_unavailable_target() {
    let mut sender = limited(3, Overflow::DropHead);
    sender.publish(Q, 0..10, 8);
    route(&mut sender, |_| Some(Obstacle::Unavailable(GroupId(1))));
    sender.tick(0);
    assert_eq!(stuck(&sender), 7);
}

#[test]
fn length_limit_drops_no_letter_of_a_queue_that_says_at_least_once() {
    let mut sender = limited(3, Overflow::DropHead);
    let settings = Settings {
        says_at_least_once: true,
        ..sender.node.queues[&Q]
    };
    sender.update(Q, settings);
    sender.publish(Q, 0..10, 8);
    route_for(&mut sender, 100, |_| Some(Obstacle::Unroutable));
    assert_eq!((sender.ready(Q), stuck(&sender)), (3, 7));
}

#[test]
fn stuck_letters_do_not_fill_a_queue_that_does_not_say_at_least_once() {
    for overflow in [Overflow::RejectPublish, Overflow::RejectPublishDlx] {
        let mut sender = limited(3, overflow);
        let link = FakeLink::new(usize::MAX >> 8);
        let slot = sender.attach(&link);
        sender.publish(Q, 0..10, 8);
        sender.reject_all(slot, 10);
        route_for(&mut sender, 100, |_| Some(Obstacle::Unroutable));
        let length = sender.node.machine.queue(Q).expect("there").length();
        assert_eq!((length, stuck(&sender)), ((0, 0), 10));
    }
}

/// A queue with 4,000 stuck letters, of which every fourth is refused, and 10 ready messages.
fn expired(logs_only_marks: bool) -> Sender {
    let settings = Settings {
        message_ttl_ms: Some(5),
        sure_dead_letters: true,
        logs_only_marks,
        ..dead_lettering()
    };
    let mut sender = Sender::new([Q], settings);
    sender.publish(Q, 0..4000, 8);
    let obstacle = |id| {
        Some(if id % 4 == 0 {
            FULL
        } else {
            Obstacle::Unroutable
        })
    };
    route_for(&mut sender, 30, obstacle);
    sender.publish(Q, 4000..4010, 16);
    sender
}

#[test]
fn purge_after_a_restart_keeps_the_stuck_letters() {
    for (logs_only_marks, use_checkpoint) in
        [(false, false), (false, true), (true, false), (true, true)]
    {
        let mut sender = expired(logs_only_marks);
        if use_checkpoint {
            sender.node.take_checkpoint();
        }
        let effects = sender.node.crash(use_checkpoint, false);
        sender.take(effects);
        let depth = sender.node.machine.queue(Q).expect("there").depth();
        assert_eq!((depth.ready, depth.ready_bytes), (10, 160));
        let (purged, effects) = sender.node.call(|m, now, s, e| m.purge(Q, now, s, e));
        sender.take(effects);
        assert_eq!(purged, 10);
        sender.under_way.clear();
        let effects = sender.node.crash(use_checkpoint, false);
        sender.take(effects);
        sender.settle_down();
        sender.arrived.sort_unstable();
        assert_eq!(sender.arrived, ids(Q, 0..4000));
        assert_eq!(
            sender.node.machine.queue(Q).expect("there").stored_bytes(),
            0
        );
    }
}

#[test]
fn restart_knows_why_letters_are_stuck_and_probes_with_one_for_each_cause() {
    let mut sender = expired(false);
    let effects = sender.node.crash(false, false);
    sender.take(effects);
    let queue = sender.node.machine.queue(Q).expect("there");
    let causes = Vec::from_iter(
        queue
            .stuck_letters()
            .map(|stuck| (stuck.cause, stuck.messages)),
    );
    assert_eq!(causes, [(Obstacle::Unroutable, 3000), (FULL, 1000)]);
    assert_eq!(sender.under_way.len(), 2);
    let (reads, _) = queue.disk_messages();
    assert!(reads < 10, "{reads}");
}

#[test]
fn finalize_logs_why_the_earlier_letters_are_stuck() {
    let mut sender = expired(true);
    let settings = Settings {
        logs_only_marks: false,
        ..sender.node.queues[&Q]
    };
    sender.update(Q, settings);
    sender.node.queues.insert(Q, settings);
    sender.node.crash(false, false);
    assert_eq!(stuck(&sender), 4000);
    let depth = sender.node.machine.queue(Q).expect("there").depth();
    assert_eq!((depth.ready, depth.ready_bytes), (10, 160));
}

#[test]
fn letter_that_a_job_has_reserved_is_not_retried() {
    let mut sender = overflowing(3);
    route(&mut sender, |_| Some(Obstacle::Unroutable));
    let picks = [Pick {
        seq: 2,
        size: 8,
        location: Location::NONE,
        redelivered: false,
    }];
    let (reserved, effects) = sender
        .node
        .call(|m, now, s, e| m.reserve((Q, 7), &picks, now + 1000, now, s, e));
    sender.take(effects);
    assert_eq!(reserved, Some(vec![2]));
    change_routes(&mut sender);
    assert_eq!(route_for(&mut sender, 100, |_| None), 0);
    let (is_done, effects) = sender
        .node
        .call(|m, now, s, e| m.remove_picks((Q, 7), &picks, Reason::Moved, now, s, e));
    sender.take(effects);
    route_for(&mut sender, 100, |_| None);
    assert_eq!((is_done, sender.arrived), (true, vec![(Q, 0), (Q, 2)]));
}

#[test]
fn retry_that_fails_again_or_waits_for_the_broker_writes_nothing() {
    for obstacle in [FULL, Obstacle::Node, Obstacle::Unavailable(GroupId(1))] {
        let mut sender = overflowing(100);
        route(&mut sender, |_| Some(FULL));
        let entries = sender.node.log.len();
        assert!(route_for(&mut sender, 1000, |_| Some(obstacle)) > 0);
        assert_eq!(sender.node.log.len(), entries, "{obstacle:?}");
    }
}

#[test]
fn waiting_letters_keep_the_order_in_which_they_were_rejected() {
    let mut sender = Sender::new([Q], at_least_once());
    sender.publish(Q, 0..6, 8);
    let link = FakeLink::new(usize::MAX >> 8);
    let slot = sender.attach(&link);
    let order = [2, 0, 5, 3, 1, 4];
    for id in order {
        let range = [UnackedRange {
            slot,
            first: id + 1,
            count: 1,
        }];
        let ((), effects) = sender
            .node
            .call(|m, now, s, e| m.reject(Q, &range, false, now, s, e));
        sender.take(effects);
    }
    route_for(&mut sender, 100, |_| {
        Some(Obstacle::Unavailable(GroupId(1)))
    });
    sender.settle_down();
    assert_eq!(sender.arrived, order.map(|id| (Q, id)));
}

/// Each letter is for one or both of two groups, which fail and return at arbitrary moments.
#[test]
fn each_target_gets_its_letters_once_and_in_order() {
    let groups_of = |id: u64| [0, 1].into_iter().filter(move |group| id % 3 != *group);
    for period in 3..20_u64 {
        let (mut sender, mut got) = (overflowing(0), [Vec::new(), Vec::new()]);
        for step in 0..3000 {
            sender.publish(Q, (2 * step).min(120)..(2 * step + 2).min(120), 8);
            sender.tick(7);
            let Some(letter) = sender.under_way.front() else {
                continue;
            };
            let id = id_of(&letter.message);
            let ahead = sender.node.machine.obstacles_ahead(Q, letter.seq);
            let mut obstacles = Vec::new();
            for group in groups_of(id) {
                let (obstacle, got) = (
                    Obstacle::Unavailable(GroupId(group as u32)),
                    &mut got[group as usize],
                );
                let is_down = step < 300 && (step / (period + 5 * group)).is_multiple_of(2);
                match (got.contains(&id), is_down || ahead.contains(&obstacle)) {
                    (true, _) => {}
                    (false, true) => obstacles.push(obstacle),
                    (false, false) => got.push(id),
                }
            }
            if obstacles.is_empty() {
                sender.arrive()
            } else {
                stick(&mut sender, obstacles, Progress::default())
            }
        }
        assert_eq!(sender.arrived.len(), 120, "period {period}");
        assert!(
            got.iter().all(|ids| ids.len() == 80 && ids.is_sorted()),
            "{got:?}"
        );
    }
}

#[test]
fn restart_remembers_which_targets_lack_a_letter() {
    let mut lacking = TargetFilter::default();
    lacking.add("full");
    assert!(lacking.matches("full") && !lacking.matches("free"));
    // Stored marks depend on the hash.
    assert_eq!(format!("{lacking:?}"), "TargetFilter(77888)");
    let exact = Progress {
        done: vec![QueueId(3), QueueId(4)],
        lacking,
        ..Progress::default()
    };
    let marked = Progress {
        lacking,
        has_unnamed: true,
        ..Progress::default()
    };
    for use_checkpoint in [false, true] {
        for (logs_only_marks, expected) in [(false, &exact), (true, &marked)] {
            let settings = Settings {
                max_length: Some(0),
                says_at_least_once: true,
                logs_only_marks,
                ..dead_lettering()
            };
            let mut sender = Sender::new([Q], settings);
            sender.publish(Q, 0..1, 8);
            stick(&mut sender, vec![FULL], exact.clone());
            sender.node.take_checkpoint();
            let letters = sender.node.crash(use_checkpoint, false).dead;
            assert_eq!(
                Vec::from_iter(letters.iter().map(|letter| &letter.progress)),
                [expected]
            );
        }
    }
}

#[test]
fn letters_leave_when_a_pause_ends() {
    let mut sender = Sender::new(
        [Q],
        Settings {
            message_ttl_ms: Some(5),
            ..dead_lettering()
        },
    );
    sender.publish(Q, 0..3, 8);
    let (node, mut effects) = (&mut sender.node, Effects::default());
    let pause = effects.pause_dead_letters();
    node.machine
        .tick(node.now + 10, 9, &*node.store, &mut effects);
    assert!(effects.dead.is_empty());
    drop(pause);
    node.machine
        .tick(node.now + 30, 9, &*node.store, &mut effects);
    assert_eq!(effects.dead.len(), 3);
}

/// The first letter is in flight to a group that has stalled, so no answer wakes the queue.
#[test]
fn letters_leave_after_a_pause_although_an_older_one_never_arrives() {
    let settings = Settings {
        message_ttl_ms: Some(5),
        ..dead_lettering()
    };
    let mut sender = Sender::new([Q], settings);
    sender.publish(Q, 0..1, 8);
    sender.tick(10);
    assert_eq!(sender.under_way.len(), 1);
    sender.publish(Q, 1..3, 8);
    let (node, mut effects) = (&mut sender.node, Effects::default());
    let pause = effects.pause_dead_letters();
    node.machine
        .tick(node.now + 10, 9, &*node.store, &mut effects);
    assert!(effects.dead.is_empty());
    drop(pause);
    sender.tick(RETRY_MS);
    assert_eq!(sender.under_way.len(), 3);
}

#[test]
#[should_panic(expected = "too many queues for one entry")]
fn builder_refuses_an_entry_that_cannot_be_read_back() {
    let mut entry = EntryBuilder::default();
    for queues in Vec::from_iter((0..65_535).map(QueueId)).chunks(40_000) {
        entry.enqueue(queues, &message(&[]), true);
    }
}
