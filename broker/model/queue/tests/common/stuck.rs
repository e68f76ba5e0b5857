//! Dead letters that meet an obstacle, and the pause before a planned change of leader.

use leveret_queue::{Obstacle, TargetFilter};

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
    let ((), effects) = sender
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

#[test]
fn unroutable_letters_take_turns() {
    let mut sender = overflowing(1100);
    route(&mut sender, |_| Some(Obstacle::Unroutable));
    for _ in 0..2 {
        sender.tick(RETRY_MS);
        route(&mut sender, |id| {
            (id != 1099).then_some(Obstacle::Unroutable)
        });
    }
    assert_eq!(sender.arrived, [(Q, 1099)]);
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
