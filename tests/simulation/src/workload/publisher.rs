//! A publisher of one route. It reconnects to any node, and may resend unconfirmed messages.

use std::collections::VecDeque;

use leveret_amqp_codec::method::{ConfirmSelect, TxCommit, TxRollback, TxSelect};
use leveret_amqp_codec::{Method, ReplyCode};
use leveret_client::amqp::Closed;

use super::amqp10::Amqp10;
use super::connection::{Connection, REPLY_TIMEOUT_MS, Result};
use super::features::Feature;
use super::stomp::{self, Stomp};
use super::topology::{Entry, Inlet, LONG_MS, Queue, UNBOUND_KEY};
use super::{Context, content};
use crate::checks::{Check, Faults, Message, MessageId, Outcome, Publish};
use crate::world::NodeIndex;

/// The most unconfirmed publishes before a publisher skips a burst.
const IN_FLIGHT_MAX: usize = 40;
/// The most messages of one publisher, which bounds the cost of a long run.
const MESSAGES_MAX: usize = 400;

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Confirms,
    NoConfirms,
    Transactions,
}

pub(super) struct Publisher {
    cx: Context,
    route: usize,
    mode: Mode,
    prefers_amqp10: bool,
    prefers_stomp: bool,
    pause_ms: u64,
    published: Vec<MessageId>,
    /// The publishes that await a reply: the message, and the index among its publishes.
    in_flight: VecDeque<(MessageId, usize)>,
    /// The delivery tag of the last confirm on this connection.
    confirmed_tag: u64,
}

impl Publisher {
    pub(super) fn new(cx: Context, route: usize) -> Publisher {
        let pause_ms = cx.longest_pause_ms();
        Publisher {
            cx,
            route,
            mode: Mode::Confirms,
            prefers_amqp10: false,
            prefers_stomp: false,
            pause_ms,
            published: Vec::new(),
            in_flight: VecDeque::new(),
            confirmed_tag: 0,
        }
    }

    /// Publishes until the faults end.
    pub(super) async fn run(mut self) {
        if self.cx.uses(Feature::Transactions, 3) {
            self.mode = Mode::Transactions;
        } else if self.cx.uses(Feature::NoConfirms, 8) {
            self.mode = Mode::NoConfirms;
        }
        self.prefers_amqp10 = self.mode != Mode::Transactions && self.cx.uses(Feature::Amqp10, 2);
        self.prefers_stomp = self.cx.uses(Feature::Stomp, 3);
        let may_refuse = self.cx.topology().heads(self.route).any(Queue::may_refuse);
        while self.is_active() {
            let result = match self.use_connection().await {
                Err(error) if self.prefers_stomp && error.is(stomp::REFUSED) => {
                    let is_calm = Faults::of(&self.cx.world).is_calm(0, self.cx.now());
                    Check::RefusalCause.enforce(may_refuse || !is_calm, || error);
                    Ok(())
                }
                result => result,
            };
            self.cx.recover(self.route, result).await;
        }
    }

    /// Publishes one message through `node`, and returns whether it was confirmed.
    pub(super) async fn publish_one(&mut self, node: NodeIndex) -> Result<bool> {
        let mut connection = self.connect(node).await?;
        let id = self.new_message();
        self.publish(&mut connection, id);
        self.finish(&mut connection).await?;
        Ok(self.cx.history().messages[id].is_confirmed())
    }

    fn is_active(&self) -> bool {
        !self.cx.world.has_faults_ended() && self.published.len() < MESSAGES_MAX
    }

    async fn connect(&mut self, node: NodeIndex) -> Result<Connection> {
        let vhost = self.cx.topology().routes[self.route].vhost();
        let is_stomp = self.prefers_stomp && !self.cx.may_have_lost_metadata(false);
        let dialect = is_stomp.then(|| Box::<Stomp>::default() as _);
        let is_amqp10 = self.prefers_amqp10 && !self.cx.may_have_lost_metadata(false);
        let dialect = dialect.or_else(|| is_amqp10.then(|| Box::<Amqp10>::default() as _));
        let mut connection = Connection::open_with(&self.cx, node, vhost, dialect).await?;
        match self.mode {
            Mode::Confirms => drop(connection.call(ConfirmSelect::default()).await?),
            Mode::Transactions => drop(connection.call(TxSelect {}).await?),
            Mode::NoConfirms => {}
        }
        self.confirmed_tag = 0;
        let unconfirmed = std::mem::take(&mut self.in_flight);
        if self.mode == Mode::Confirms
            && !unconfirmed.is_empty()
            && self.cx.uses(Feature::Resends, 1)
        {
            for (id, _) in unconfirmed {
                self.publish(&mut connection, id);
            }
        }
        Ok(connection)
    }

    async fn use_connection(&mut self) -> Result<()> {
        let cx = self.cx.clone();
        let mut connection = self.connect(cx.any_node()).await?;
        let until_ms = cx.now() + cx.skewed(1000, 30_000);
        while self.is_active() && cx.now() < until_ms {
            if self.in_flight.len() < IN_FLIGHT_MAX {
                self.burst(&mut connection);
            }
            if cx.uses(Feature::Disconnects, 40) {
                if self.mode == Mode::Transactions {
                    connection.send(TxCommit {});
                }
                return match connection.receive(cx.now() + 1).await {
                    // A full queue has refused the commit.
                    Err(error) if error.is(ReplyCode::PreconditionFailed) => Ok(()),
                    received => received.map(drop),
                };
            }
            if self.mode == Mode::Transactions {
                self.end_transaction(&mut connection).await?;
            }
            let next_ms = cx.now() + cx.between(1, self.pause_ms);
            while self.read_confirm(&mut connection, next_ms).await? {}
        }
        self.finish(&mut connection).await
    }

    async fn finish(&mut self, connection: &mut Connection) -> Result<()> {
        while !self.in_flight.is_empty() {
            self.read_confirm(connection, self.cx.now() + 500).await?;
        }
        connection.close().await
    }

    fn burst(&mut self, connection: &mut Connection) {
        let most = if self.cx.one_in(20) { 50 } else { 5 };
        for _ in 0..self.cx.skewed(1, most) {
            let id = self.new_message();
            self.publish(connection, id);
        }
        let deduplicates = |queue: &Queue| queue.drops_duplicates() || queue.has_unique_headers;
        if self.mode == Mode::Confirms
            && self.cx.topology().heads(self.route).any(deduplicates)
            && self.cx.uses(Feature::Resends, 3)
        {
            let age = self.cx.skewed(1, self.published.len() as u64) as usize;
            self.publish(connection, self.published[self.published.len() - age]);
        }
    }

    /// Draws the header that has the key of the route in place of the routing key.
    fn routing_header(&self) -> Option<&'static str> {
        // A federation link is a consumer, so it does not learn the keys of BCC.
        let is_federated = self.cx.topology().routes[self.route].entry == Entry::Federated;
        if self.prefers_amqp10 || self.prefers_stomp {
            None
        } else if !is_federated && self.cx.uses(Feature::Bcc, 2) {
            Some("BCC")
        } else {
            self.cx.uses(Feature::Cc, 2).then_some("CC")
        }
    }

    fn new_message(&mut self) -> MessageId {
        let (cx, topology) = (&self.cx, self.cx.topology());
        let route = &topology.routes[self.route];
        let mut message = Message {
            route: self.route,
            body_bytes: if cx.uses(Feature::LargeMessages, 25) {
                cx.skewed(10_000, 1_500_000)
            } else {
                cx.skewed(1, 2000) - 1
            } as usize,
            has_large_header: !self.prefers_amqp10
                && !self.prefers_stomp
                && cx.uses(Feature::LargeHeaders, 80),
            is_transient: cx.uses(Feature::TransientMessages, 4),
            priority: cx.between(0, 3) as u8,
            routed_by: (self.routing_header())
                .map(|header| (header, topology.route_address(self.route).key)),
            ..Message::default()
        };
        if cx.uses(Feature::MostlyHeaders, 3) {
            message.body_bytes = cx.between(0, 8) as usize;
            message.context_bytes = cx.skewed(50, 3000) as usize;
        }
        if route
            .queues()
            .any(|id| topology.queues[id].may(|it| it.by_key.is_some()))
        {
            // The lowest key is the most frequent one.
            message.keys = [6, 3].map(|end| (!cx.one_in(5)).then(|| cx.skewed(1, end) as u8));
        }
        let delays = |queue: &Queue| queue.inlet == Inlet::Delayed && !cx.one_in(8);
        if route.queues().any(|id| delays(&topology.queues[id])) {
            message.delay_ms = Some(if cx.uses(Feature::LongTimers, 8) {
                LONG_MS
            } else {
                cx.skewed(20, 3000)
            });
        }
        // A message that a queue discards tests none of the later queues.
        let keeps_expired = topology.heads(self.route).all(Queue::has_dead_letters);
        if cx.uses(Feature::Expiration, if keeps_expired { 3 } else { 12 }) {
            message.expiration_ms = Some(cx.skewed(1, 2000) - 1);
        } else if cx.uses(Feature::LongTimers, 8) {
            message.expiration_ms = Some(LONG_MS);
        }
        let id = cx.history().messages.len();
        cx.history().messages.push(message);
        self.published.push(id);
        id
    }

    fn publish(&mut self, connection: &mut Connection, id: MessageId) {
        self.cx.world.note(format_args!(
            "connection {} publishes message {id}",
            connection.id
        ));
        let message = &mut self.cx.history().messages[id];
        let mut address = self.cx.topology().route_address(self.route);
        if message.routed_by.is_some() {
            UNBOUND_KEY.clone_into(&mut address.key);
        }
        let is_mandatory = self.mode == Mode::Confirms && !connection.is_translated();
        message.is_mandatory =
            is_mandatory && (message.is_mandatory || message.publishes.is_empty());
        connection.publish(&address, &content::encode(id, message), is_mandatory);
        if self.mode != Mode::NoConfirms {
            self.in_flight.push_back((id, message.publishes.len()));
        }
        if self.mode == Mode::Transactions {
            message.transaction = self.in_flight.front().map(|&(first, _)| first);
        }
        message.publishes.push(Publish {
            connection: connection.id,
            at_ms: self.cx.now(),
            reply: None,
        });
    }

    /// Records the outcome of the oldest `count` publishes in flight.
    fn resolve(&mut self, count: usize, outcome: Outcome) {
        for (id, index) in self.in_flight.drain(..count) {
            self.cx
                .world
                .note(format_args!("message {id}: {outcome:?}"));
            self.cx.history().messages[id].publishes[index].reply = Some((self.cx.now(), outcome));
        }
    }

    async fn end_transaction(&mut self, connection: &mut Connection) -> Result<()> {
        let count = self.in_flight.len();
        if self.cx.one_in(6) {
            self.resolve(count, Outcome::RolledBack);
            connection.call(TxRollback {}).await?;
        } else if connection.is_translated() {
            // A refusal ends a STOMP connection.
            connection.call(TxCommit {}).await?;
            self.resolve(count, Outcome::Confirmed);
        } else if connection
            .try_call(TxCommit {}, ReplyCode::PreconditionFailed)
            .await?
        {
            self.resolve(count, Outcome::Confirmed);
        } else {
            self.resolve(count, Outcome::Refused);
            connection.call(TxSelect {}).await?;
        }
        Ok(())
    }

    /// Handles one confirm. Returns `false` if none arrives before `until_ms`.
    async fn read_confirm(&mut self, connection: &mut Connection, until_ms: u64) -> Result<bool> {
        let Some(incoming) = connection.receive(until_ms).await? else {
            let oldest = self
                .in_flight
                .front()
                .map(|&(id, index)| self.cx.history().messages[id].publishes[index].at_ms);
            return if oldest.is_some_and(|at_ms| self.cx.now() > at_ms + REPLY_TIMEOUT_MS) {
                Err(connection.failed(Closed::Lost("no confirm".to_owned())))
            } else {
                Ok(false)
            };
        };
        if connection.is_translated() && self.cx.may_have_lost_metadata(false) {
            // Without mandatory publishes, a confirm does not show that the queue still exists.
            return Err(Closed::Lost("the route may be gone".to_owned()));
        }
        let (tag, multiple, outcome) = match incoming.method {
            Method::BasicAck(ack) => (ack.delivery_tag, ack.multiple, Outcome::Confirmed),
            Method::BasicNack(nack) => (nack.delivery_tag, nack.multiple, Outcome::Refused),
            Method::BasicReturn(_) => {
                let text = format!("node {} returned a publish", connection.node);
                return Err(Closed::Refused(ReplyCode::NotFound.code(), text));
            }
            other => panic!("a publisher received {other:?}"),
        };
        let count = tag.saturating_sub(self.confirmed_tag) as usize;
        let is_in_order = (1..=self.in_flight.len()).contains(&count) && (count == 1 || multiple);
        Check::ConfirmOrder.enforce(is_in_order, || {
            let (id, before) = (connection.id, self.confirmed_tag);
            format!("connection {id}: tag {tag} follows {before}")
        });
        self.confirmed_tag = tag;
        self.resolve(count, outcome);
        Ok(true)
    }
}
