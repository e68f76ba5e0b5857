//! Dead letters that meet an obstacle, and the pause before a planned change of leader.

use leveret_queue::TargetFilter;

use super::*;

const FULL: Obstacle = Obstacle::Refused(7);

fn overflowing(count: u64) -> Sender {
    let settings = Settings {
        max_length: Some(0),
        ..dead_lettering()
    };
    let mut sender = Sender::new([Q], settings);
    sender.publish(Q, 0..count, 8);
    sender
}

fn stick(sender: &mut Sender, obstacles: Vec<Obstacle>, lacking: TargetFilter) {
    let seq = sender.under_way.pop_front().expect("a letter").seq;
    let (_, effects) = sender
        .node
        .call(|m, now, s, e| m.dead_stuck((Q, seq), (Vec::new(), lacking), obstacles, now, s, e));
    sender.take(effects);
}

/// Answers the letters in flight as the node does, and returns their number.
fn route(sender: &mut Sender, obstacle: impl Fn(u64) -> Option<Obstacle>) -> usize {
    let count = sender.under_way.len();
    for _ in 0..count {
        match obstacle(id_of(&sender.under_way[0].message)) {
            Some(obstacle) => stick(sender, vec![obstacle], TargetFilter::default()),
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
    assert_eq!((sender.ready(Q), stuck(&sender)), (3, 3));
    change_routes(&mut sender);
    route_for(&mut sender, 100, |_| None);
    assert_eq!(sender.arrived, ids(Q, 4..7));
}

#[test]
fn length_limit_drops_overflowed_letters_before_rejected_ones() {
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
    assert_eq!(sender.arrived, [(Q, 0), (Q, 1), (Q, 6)]);
}

#[test]
fn length_limit_drops_no_letter_that_waits_for_an_unavailable_target() {
    let mut sender = limited(3, Overflow::DropHead);
    sender.publish(Q, 0..10, 8);
    route(&mut sender, |_| Some(Obstacle::Unavailable(1)));
    assert_eq!(stuck(&sender), 7);
}

#[test]
fn only_expired_letters_give_way_and_the_oldest_first() {
    let settings = Settings {
        message_ttl_ms: Some(5),
        sure_dead_letters: true,
        ..dead_lettering()
    };
    let mut sender = Sender::new([Q], settings);
    sender.publish(Q, 0..2, 8);
    let link = FakeLink::new(usize::MAX >> 8);
    let slot = sender.attach(&link);
    sender.reject_all(slot, 2);
    let (_, effects) = sender
        .node
        .call(|m, now, s, e| m.release(Q, slot, now, s, e));
    sender.take(effects);
    sender.publish(Q, 2..10, 8);
    route_for(&mut sender, 100, |_| Some(Obstacle::Unroutable));
    let queue = sender.node.machine.queue(Q).expect("there");
    let keep_bytes = queue.expendable_bytes() / 4;
    let (dropped, effects) = sender
        .node
        .call(|m, now, s, e| m.give_way(Q, keep_bytes, now, s, e));
    sender.take(effects);
    assert_eq!(dropped, 6);
    change_routes(&mut sender);
    route_for(&mut sender, 100, |_| None);
    assert_eq!(sender.arrived, [ids(Q, 0..2), ids(Q, 8..10)].concat());
}

#[test]
fn letters_do_not_give_way_while_they_move_on() {
    let settings = Settings {
        message_ttl_ms: Some(5),
        sure_dead_letters: true,
        ..dead_lettering()
    };
    let give_way = |sender: &mut Sender| {
        let (dropped, effects) = sender.node.call(|m, now, s, e| m.give_way(Q, 0, now, s, e));
        sender.take(effects);
        dropped
    };
    for obstacle in [Obstacle::Unroutable, FULL] {
        let mut sender = Sender::new([Q], settings);
        sender.publish(Q, 0..3000, 8);
        route_for(&mut sender, 100, |_| Some(obstacle));
        change_routes(&mut sender);
        while sender.arrived.len() < 2000 {
            sender.tick(RETRY_MS);
            route(&mut sender, |id| (id >= 2500).then_some(obstacle));
            if sender.arrived.len() < 2500 {
                assert_eq!(give_way(&mut sender), 0, "{obstacle:?}");
            }
        }
        // The rest meets the obstacle again.
        route_for(&mut sender, 100, |id| (id >= 2500).then_some(obstacle));
        assert_eq!(sender.arrived, ids(Q, 0..2500));
        assert_eq!(give_way(&mut sender), 500, "{obstacle:?}");
    }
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
            let (ahead, _) = sender
                .node
                .machine
                .dead_letter_state(Q, letter.seq)
                .expect("in flight");
            let mut obstacles = Vec::new();
            for group in groups_of(id) {
                let (obstacle, got) = (
                    Obstacle::Unavailable(group as u32),
                    &mut got[group as usize],
                );
                let is_down = step < 300 && (step / (period + 5 * group)).is_multiple_of(2);
                match (got.contains(&id), is_down || ahead.contains(&obstacle)) {
                    (true, _) => {}
                    (false, true) => obstacles.push(obstacle),
                    (false, false) => got.push(id),
                }
            }
            match obstacles.is_empty() {
                true => sender.arrive(),
                false => stick(&mut sender, obstacles, TargetFilter::default()),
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
    for use_checkpoint in [false, true] {
        let mut sender = overflowing(1);
        stick(&mut sender, vec![FULL], lacking);
        sender.node.take_checkpoint();
        sender.node.crash(use_checkpoint, false);
        assert_eq!(
            sender.node.machine.dead_letter_state(Q, 1),
            Some((Vec::new(), lacking))
        );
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
    for queues in Vec::from_iter(0..65_535).chunks(40_000) {
        entry.enqueue(queues, &message(&[]), true);
    }
}
