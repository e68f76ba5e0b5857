//! After a crash, a standalone node flags every repeat and few other messages.

use leveret_queue::dispatch::Rules;
use leveret_queue::{BoundLog, Settle};

use super::broker::{Broker, Kind, Q};
use super::{random_broker, random_step, with_priorities};
use crate::common::rng::{Rng, seeds};
use crate::common::{by_routing_key, durable};

fn enable_bounds(broker: &mut Broker, step_min: u64) {
    let bounds = BoundLog::of(&mut broker.effects);
    (bounds.is_enabled, bounds.step_min) = (true, step_min);
}

/// `Broker` asserts the flag of each delivery.
#[test]
fn every_repeat_is_flagged_whichever_records_a_power_cut_takes() {
    seeds(40, |seed| {
        let rng = &mut Rng(seed);
        let mut broker = random_broker(Kind::Restart, rng);
        for _ in 0..10 {
            enable_bounds(&mut broker, 2);
            for _ in 0..rng.below(20) {
                broker.publish(rng.below(4) as u8, [0, 3, 5][rng.below(3)], None);
            }
            for _ in 0..rng.below(40) {
                random_step(&mut broker, rng);
                match rng.below(60) {
                    0 => broker.write_checkpoint(),
                    1 => broker.machine.withdraw_bounds(&mut broker.effects),
                    2..12 => broker.sync(),
                    _ => {}
                }
            }
            broker.journal.truncate(broker.synced + rng.below(3));
            broker.recover(false);
            if rng.once_in(4) {
                broker.hand_over(Kind::Restart);
            }
        }
        Ok(())
    });
}

#[test]
fn flags_depend_on_the_rate_and_not_on_the_backlog() {
    for settings in [durable(), with_priorities()] {
        let mut broker = Broker::new(Kind::Restart, settings, Rules::default());
        enable_bounds(&mut broker, 8);
        (0..1000).for_each(|at| broker.publish(0, at as u8 % 2, None));
        broker.publish(0, 5, None);
        broker.consume(0, 1);
        for delivered in 1..=200 {
            broker.run(100);
            assert_eq!(broker.delivered.len(), delivered, "a delivery waits");
            broker.settle(0, 0, Settle::Ack);
            broker.sync();
        }
        broker.recover(false);
        broker.consume(0, 0);
        for _ in 0..6 {
            broker.sync();
            broker.run(1);
        }
        assert_eq!(broker.machine.queue(Q).unwrap().depth().ready, 0);
        assert!(broker.flagged_unseen <= 17, "{}", broker.flagged_unseen);
    }
}

#[test]
fn overtaken_backlog_is_not_flagged_and_does_not_wait_for_the_disk() {
    for (is_fair, concurrency) in [(true, None), (true, Some(1)), (false, Some(1))] {
        let rules =
            by_routing_key(|keys| (keys.is_fair, keys.concurrency) = (is_fair, concurrency));
        let mut broker = Broker::new(Kind::Restart, durable(), rules);
        enable_bounds(&mut broker, 8);
        (0..900).for_each(|at| broker.publish((at / 300) as u8, 0, None));
        broker.consume(0, 3);
        for _ in 0..8 {
            broker.run(300);
            broker.sync();
        }
        for delivered in 3..150 {
            broker.run(100);
            assert_eq!(broker.delivered.len(), delivered, "a delivery waits");
            broker.settle(0, 0, Settle::Ack);
            broker.sync();
        }
        broker.recover(false);
        broker.consume(0, 3);
        for _ in 0..900 {
            broker.settle(0, 0, Settle::Ack);
            broker.sync();
            broker.run(1);
        }
        assert_eq!(broker.delivered.len(), 900);
        assert!(broker.flagged_unseen <= 32, "{}", broker.flagged_unseen);
    }
}

#[test]
fn burst_that_consumers_work_off_logs_no_bounds() {
    let mut broker = Broker::new(Kind::Restart, durable(), Rules::default());
    enable_bounds(&mut broker, 8);
    broker.consume(0, 1);
    (0..100).for_each(|_| broker.publish(0, 0, None));
    for _ in 0..100 {
        broker.settle(0, 0, Settle::Ack);
        broker.run(1);
    }
    assert_eq!(
        (
            broker.delivered.len(),
            BoundLog::of(&mut broker.effects).latest
        ),
        (100, 0)
    );
}
