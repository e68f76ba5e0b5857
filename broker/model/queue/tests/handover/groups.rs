//! A stream's consumer group has one active member through every change of leader.

use std::sync::{Arc, Mutex};

use leveret_queue::GroupRole::{self, Active, Deactivating, Waiting};
use leveret_queue::{
    ConsumerSlot, ConsumerSpec, Delivery, Link, Machine, MemberLink, Membership, StreamAnswer,
    StreamQuery, Waiter,
};

use super::KINDS;
use super::broker::{Broker, Kind, Q};
use super::streams::{ask, stream};
use crate::common::rng::{Rng, seeds};

const GROUP: [u64; 2] = [1, 2];

#[derive(Debug)]
pub struct Member(Mutex<Membership>);

impl Member {
    pub fn attach(self: &Arc<Self>, machine: &mut Machine, now_ms: u64) -> ConsumerSlot {
        let spec = ConsumerSpec {
            passive: true,
            ..ConsumerSpec::new(self.clone(), 0)
        };
        let slot = machine.consume(Q, spec, now_ms).unwrap();
        machine.join_group(Q, slot, self.clone());
        slot
    }
}

impl Link for Member {
    fn room(&self) -> usize {
        0
    }

    fn deliver(&self, _: &mut Vec<Delivery>) {
        panic!("a member gets no messages")
    }

    fn wait_room(&self, _: Waiter) -> bool {
        true
    }

    fn cancelled(&self, _: u64) {}
}

impl MemberLink for Member {
    fn membership(&self) -> Membership {
        *self.0.lock().unwrap()
    }

    fn set_membership(&self, membership: Membership) {
        *self.0.lock().unwrap() = membership;
    }
}

fn attach(broker: &mut Broker, member: Arc<Member>) {
    let slot = member.attach(&mut broker.machine, broker.now_ms);
    broker.members.push((member, slot));
    broker.run(0);
}

fn join(broker: &mut Broker, partition: Option<u32>) {
    let link = Member(Mutex::new(Membership {
        group: GROUP,
        partition,
        arrival: 0,
        role: Waiting,
    }));
    attach(broker, Arc::new(link));
}

fn leave(broker: &mut Broker, at: usize) -> Arc<Member> {
    let (member, slot) = broker.members.remove(at);
    broker
        .machine
        .release(Q, slot, broker.now_ms, &broker.store, &mut broker.effects);
    member
}

fn answer_deactivations(broker: &mut Broker) {
    for (link, slot) in &broker.members {
        let member = link.membership();
        if member.role == Deactivating {
            link.set_membership(Membership {
                role: Waiting,
                ..member
            });
            broker.machine.end_deactivation(
                Q,
                *slot,
                broker.now_ms,
                &broker.store,
                &mut broker.effects,
            );
        }
    }
}

fn roles(broker: &Broker) -> Vec<GroupRole> {
    broker
        .members
        .iter()
        .map(|(link, _)| link.membership().role)
        .collect()
}

#[test]
fn random_group_keeps_its_roles_and_its_order() {
    seeds(60, |seed| {
        let (rng, broker) = (&mut Rng(seed), &mut stream(Kind::Failure));
        let partition = rng.once_in(2).then(|| rng.below(5) as u32);
        for _ in 0..60 {
            let before = roles(broker);
            match rng.below(4) {
                0 if !before.is_empty() => _ = leave(broker, rng.below(before.len())),
                0 | 1 => join(broker, partition),
                2 => {
                    answer_deactivations(broker);
                    assert!(!roles(broker).contains(&Deactivating));
                }
                _ => {
                    broker.hand_over(KINDS[1 + rng.below(3)]);
                    assert_eq!(roles(broker), before);
                }
            }
            let after = roles(broker);
            assert_eq!(
                after.iter().filter(|role| **role != Waiting).count(),
                after.len().min(1)
            );
            if let Some(at) = after.iter().position(|role| *role == Active) {
                assert_eq!(at, partition.unwrap_or(0) as usize % after.len());
            }
        }
        Ok(())
    });
}

#[test]
fn replaced_member_is_deactivated_when_it_returns() {
    let broker = &mut stream(Kind::Failure);
    (0..2).for_each(|_| join(broker, None));
    let unreachable = leave(broker, 0);
    attach(broker, unreachable);
    assert_eq!(roles(broker), [Active, Deactivating]);
}

#[test]
fn operator_ends_the_wait_for_a_deactivation() {
    let broker = &mut stream(Kind::Failure);
    assert_eq!(
        ask(broker, StreamQuery::Activate(GROUP)),
        StreamAnswer::Found(false)
    );
    (0..2).for_each(|_| join(broker, Some(1)));
    assert_eq!(roles(broker), [Deactivating, Waiting]);
    assert_eq!(
        ask(broker, StreamQuery::Activate(GROUP)),
        StreamAnswer::Found(true)
    );
    assert_eq!(roles(broker), [Waiting, Active]);
}
