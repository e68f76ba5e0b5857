//! A node that was paused or cut off does not send the deliveries that it has lost meanwhile.

use super::faults::TRANSIT_MS;
use super::ledger::Action;
use super::{Check, Checker, Delivery};
use crate::workload::topology::Stage;

/// The smallest window of a simulated socket. A node writes less than this without waiting.
const WINDOW_BYTES: usize = 32 << 10;

impl Checker<'_> {
    /// Judges two consecutive deliveries of the only copy of a message. Since the first one, a leader
    /// must have sent the message again, or have restored it to a consumer.
    pub(super) fn judge_staleness(&self, first: &Delivery, second: &Delivery) -> Result<(), Check> {
        let holder = self.history.connections[first.connection].node;
        // The ledger does not follow the queues of MQTT sessions.
        let mut copies = (self.ledger).copies_of(second.message, Stage::Queue(second.queue));
        if copies.next().is_none()
            || self.faults.delays_clients(holder, first.at_ms)
            || self.may_have_waited_for_client(first)
            || self.may_have_waited_for_client(second)
        {
            return Ok(());
        }
        let since_first = (self.ledger.transitions.iter().rev())
            .take_while(|transition| transition.at_ms + TRANSIT_MS >= first.at_ms);
        let grants = Vec::from_iter(since_first.filter(|transition| {
            let copy = &self.ledger.copies[transition.copy];
            matches!(transition.action, Action::Delivered | Action::Reclaimed)
                && transition.at_ms <= second.at_ms
                && (copy.message, copy.stage) == (Some(second.message), Stage::Queue(second.queue))
        }));
        // A leader can also send the message again while the first delivery is in transit.
        Check::NotStale
            .judge(grants.len() > 1 || grants.iter().any(|grant| grant.at_ms > first.at_ms))
    }

    /// Whether the node may have given the delivery up long before the client read it: it has acked
    /// the delivery automatically, or has encoded it behind a full socket or AMQP 1.0 window.
    fn may_have_waited_for_client(&self, delivery: &Delivery) -> bool {
        let connection = &self.history.connections[delivery.connection];
        let all = connection.deliveries.iter();
        let burst = all
            .map(|&index| &self.history.deliveries[index])
            .filter(|other| other.at_ms <= delivery.at_ms);
        // The socket was filled by this burst, or by the one before the node's pause.
        let earlier = burst.clone().map(|other| other.at_ms);
        let last_ms = earlier.filter(|ms| ms + TRANSIT_MS < delivery.at_ms).max();
        let bytes: usize = burst
            .filter(|other| other.at_ms + TRANSIT_MS >= last_ms.unwrap_or(0))
            .map(|other| self.history.messages[other.message].bytes())
            .sum();
        connection.has_automatic_acks
            || bytes >= WINDOW_BYTES
            || (connection.subscription.as_ref()).is_some_and(|own| !own.is_steady)
    }
}
