//! Transactions: publishes and settlements that take effect together (AMQP 0-9-1 section 1.9).
//!
//! The channel collects them, routes each publish on arrival as RabbitMQ does, and passes them to
//! the node in one piece at commit.

use std::sync::Arc;

use leveret_amqp10_codec::without_hidden_keys;
use leveret_protocol::ReplyCode;
use leveret_queue::memory::{Area, Charge};
use leveret_queue::transaction::Failure;
use leveret_queue::{Message, NewMessage, Settle, Tags};
use leveret_storage::Location;
use leveret_topology::QueueInfo;

use super::deadlines::Holder;
use super::settle::{Settlement, Unacked, count_ack, unknown_tag};
use super::{SessionChannel, tap};
use crate::clients::pending_reply::{Answer, Question};
use crate::queues::Queues;
use crate::session::access::UsedKeys;
use crate::session::{ClientSession, Encoder, Fault, Held};
use crate::{Committed, DuplicateChecks, Route, Transaction};

/// Bytes charged per message for names and headers, on top of its body and properties.
const MESSAGE_OVERHEAD: usize = 640;
/// Bytes charged per [`PublishRun`].
const RUN_BYTES: usize = 128;

/// A mandatory message. The commit returns it unless one of its queues still exists.
#[derive(Debug)]
struct Mandatory {
    queues: Vec<leveret_topology::QueueId>,
    exchange: Vec<u8>,
    routing_key: Vec<u8>,
    properties: Vec<u8>,
    body: Vec<u8>,
}

/// The uncommitted work of a transaction.
#[derive(Debug, Default)]
pub struct Tx {
    transaction: Transaction,
    settled: Vec<(Settlement, u64, Unacked)>,
    returns: Vec<Mandatory>,
    /// The direct replies, each with its token.
    replies: Vec<(Box<str>, Message)>,
    bytes: usize,
    published: u64,
    /// Unroutable publishes that are not mandatory.
    dropped: u64,
    /// The memory of `returns` and `replies`.
    unrouted_bytes: usize,
    charge: Option<Charge>,
    /// The same bytes as `charge`, counted for the virtual host.
    held: Held,
    keys: UsedKeys,
    /// The publishes, which the statistics count at the commit.
    runs: Vec<PublishRun>,
    /// The transaction settles a delivery that the consumer timeout has taken back.
    pub(super) has_lost_delivery: bool,
}

/// Consecutive publishes that took one route.
#[derive(Debug)]
struct PublishRun {
    exchange: Box<[u8]>,
    route: Route,
    mandatory: bool,
    count: u64,
}

impl Tx {
    /// Records a publish for the statistics.
    pub(super) fn note_route(&mut self, exchange: &[u8], route: &Route, mandatory: bool) {
        match self.runs.last_mut() {
            Some(last)
                if Arc::ptr_eq(&last.route, route)
                    && last.mandatory == mandatory
                    && *last.exchange == *exchange =>
            {
                last.count += 1;
            }
            _ => self.runs.push(PublishRun {
                exchange: exchange.into(),
                route: Arc::clone(route),
                mandatory,
                count: 1,
            }),
        }
    }

    /// Records a routing key, whose permission the commit checks again.
    #[inline]
    pub fn note_key(&mut self, client: &ClientSession, exchange: &[u8], key: &[u8]) {
        self.bytes += self.keys.add(client.routes.version(), exchange, key);
    }

    /// Adds a publish.
    ///
    /// # Errors
    /// The transaction exceeds `bytes_max`, or names too many queues.
    pub fn publish(
        &mut self,
        queues: &[Arc<QueueInfo>],
        checks: Option<&DuplicateChecks>,
        message: &NewMessage<'_>,
        mandatory: bool,
        bytes_max: usize,
    ) -> Result<(), Fault> {
        let body: usize = message.body.iter().map(|b| b.len()).sum();
        self.published += 1;
        self.bytes += body + message.properties.len() + 16 * queues.len() + MESSAGE_OVERHEAD;
        self.bytes += checks.map_or(0, DuplicateChecks::bytes_max);
        if self.bytes > bytes_max {
            return Err(too_large(bytes_max));
        }
        if mandatory {
            self.add_mandatory(queues, message);
        }
        if queues.is_empty() {
            self.dropped += u64::from(!mandatory);
            return Ok(());
        }
        if !self.transaction.publish_checked(queues, checks, message) {
            return Err(Fault::precondition("transaction of too many queues"));
        }
        Ok(())
    }

    /// Adds a direct reply, which is sent after the commit.
    /// # Errors
    /// The transaction, or all open ones, would be too large.
    pub(super) fn add_reply(
        &mut self,
        client: &ClientSession,
        token: &str,
        reply: Message,
    ) -> Result<(), Fault> {
        let (_, _, properties, body) = reply.content();
        let bytes = body.len() + properties.len() + MESSAGE_OVERHEAD;
        self.bytes += bytes;
        self.unrouted_bytes += bytes;
        self.replies.push((token.into(), reply));
        match client.parts.queues.transaction_bytes_max() {
            max if self.bytes > max => Err(too_large(max)),
            _ => self.account(client),
        }
    }

    /// Returns the latest mandatory message at the commit, even if its queues exist.
    pub(super) fn return_latest(&mut self) {
        if let Some(latest) = self.returns.last_mut() {
            latest.queues.clear();
        }
    }

    fn add_mandatory(&mut self, queues: &[Arc<QueueInfo>], message: &NewMessage<'_>) {
        // A routed message is charged in its entry, which also bounds this copy.
        if queues.is_empty() {
            let body: usize = message.body.iter().map(|part| part.len()).sum();
            self.unrouted_bytes += body + message.properties.len() + MESSAGE_OVERHEAD;
        }
        self.returns.push(Mandatory {
            queues: queues.iter().map(|queue| queue.id).collect(),
            exchange: message.exchange.to_vec(),
            routing_key: message.routing_key.to_vec(),
            properties: without_hidden_keys(message.properties)
                .unwrap_or_else(|| message.properties.to_vec()),
            body: message.body.concat(),
        });
    }

    /// Counts the transaction's messages among those of all open transactions.
    ///
    /// # Errors
    /// Together they exceed the node's limit, or this one has too many publishes.
    pub fn account(&mut self, client: &ClientSession) -> Result<(), Fault> {
        if let Some(max) = client.base.config.limits.transaction_messages_max
            && self.published > max
        {
            return Err(Fault::precondition(format!(
                "transaction has reached the maximum of {max} uncommitted publishes"
            )));
        }
        let runs = self.runs.len() * RUN_BYTES;
        let bytes = self.transaction.bytes() as usize + self.unrouted_bytes + runs;
        let charge = self
            .charge
            .get_or_insert_with(|| Charge::new(Area::Transactions, 0));
        charge.set(bytes);
        check_open(&client.parts.queues, bytes)?;
        client.hold_transaction(&mut self.held, bytes)
    }

    /// Returns the numbers of uncommitted publishes and settlements.
    pub fn uncommitted(&self) -> (u64, u64) {
        (self.published, self.settled.len() as u64)
    }

    /// The holder of each delivery that the transaction settles.
    pub(super) fn holders(&self) -> impl Iterator<Item = Holder> {
        self.settled.iter().map(|(_, _, unacked)| unacked.holder())
    }

    /// Adds a settlement. Its delivery tags become invalid at once.
    pub fn settle(
        &mut self,
        tags: &mut Tags<Unacked>,
        tag: u64,
        multiple: bool,
        how: Settle,
    ) -> Result<(), Fault> {
        if !multiple {
            let Some(unacked) = tags.take(tag) else {
                return Err(unknown_tag(tag));
            };
            self.settled.push((how.into(), tag, unacked));
            return Ok(());
        }
        let settled = &mut self.settled;
        let known = tags.take_up_to(tag, |tag, unacked| settled.push((how.into(), tag, unacked)));
        if known { Ok(()) } else { Err(unknown_tag(tag)) }
    }

    /// Adds the settlement of a delivery whose tag the caller has taken.
    pub(super) fn add_settled(&mut self, settlement: Settlement, tag: u64, unacked: Unacked) {
        self.settled.push((settlement, tag, unacked));
    }

    /// The deliveries that stay unacknowledged until the commit.
    pub(super) fn unacked(&self) -> impl Iterator<Item = &Unacked> {
        self.settled.iter().map(|(_, _, unacked)| unacked)
    }

    /// Restores the deliveries that the transaction would have settled, under their original tags.
    pub fn restore_settled(&self, tags: &mut Tags<Unacked>) {
        let settled = self.settled.iter();
        tags.restore(settled.map(|(_, tag, unacked)| (*tag, *unacked)));
    }
}

fn fault_of(failure: Failure) -> Fault {
    match failure {
        // Clients match on RabbitMQ's text, although no part is committed here.
        Failure::Refused => Fault::precondition("partial tx completion"),
        Failure::LostDelivery => Fault::precondition(
            "transaction rolled back: it settles a delivery that was requeued after a consumer \
             timeout or a failover",
        ),
        Failure::Fenced | Failure::Busy | Failure::Moved => Fault::precondition(
            "transaction rolled back: this node was unreachable during the commit",
        ),
        Failure::Unknown => Fault::new(
            ReplyCode::InternalError,
            "the outcome of the commit is unknown, because a group of its queues has lost its log",
        ),
    }
}

fn too_large(bytes_max: usize) -> Fault {
    Fault::precondition(format!("transaction is larger than {bytes_max} bytes"))
}

fn check_open(queues: &Queues, bytes: usize) -> Result<(), Fault> {
    queues.check_open_transactions(bytes).map_err(|limit| {
        Fault::precondition(format!(
            "the open transactions of this node are larger than {limit} bytes together; commit \
             more often, or raise the memory watermark"
        ))
    })
}

impl ClientSession {
    /// Checks a transaction that the protocol collects itself, and charges to [`Area::Transactions`].
    pub fn check_transaction_size(&self, bytes: usize) -> Result<(), Fault> {
        match self.parts.queues.transaction_bytes_max() {
            max if bytes > max => Err(too_large(max)),
            _ => check_open(&self.parts.queues, bytes),
        }
    }
}

impl SessionChannel {
    /// Enters or leaves transaction mode, even on a channel with confirms. Uncommitted work is
    /// rolled back.
    pub fn set_transactional(&mut self, on: bool) {
        if let Some(tx) = std::mem::replace(&mut self.tx, on.then(Box::default)) {
            tx.restore_settled(&mut self.tags);
        }
    }

    /// Makes all later publishes and settlements part of a transaction.
    pub fn tx_select(&mut self, client: &ClientSession) -> Result<(), Fault> {
        if self.confirm.is_some() {
            return Err(Fault::precondition("cannot switch from confirm to tx mode"));
        }
        if self.tx.is_none() {
            let tx = self.tx.insert(Box::default());
            if self.flow.has_published() {
                tx.transaction.earlier_batches = client.parts.queues.uncommitted_batches();
            }
        }
        Ok(())
    }

    fn take_tx(&mut self) -> Result<Box<Tx>, Fault> {
        match self.tx.take() {
            Some(mut tx) => {
                let next = self.tx.insert(Box::default());
                next.transaction.earlier_batches =
                    std::mem::take(&mut tx.transaction.earlier_batches);
                Ok(tx)
            }
            None => Err(Fault::precondition("channel is not transactional")),
        }
    }

    /// Commits the transaction, and starts the next.
    pub fn tx_commit(
        &mut self,
        client: &mut ClientSession,
        out: &mut dyn Encoder,
    ) -> Result<Option<Location>, Fault> {
        let Some(tx) = &mut self.tx else {
            return Err(Fault::precondition("channel is not transactional"));
        };
        if !client.asked.was_asked(Question::Commit) {
            client.check_again(&tx.keys)?;
            let exists =
                |id: &leveret_topology::QueueId| client.base.topology().queue_by_id(*id).is_some();
            tx.returns
                .retain(|message| !message.queues.iter().any(exists));
        }
        let now_ms = client.now_ms;
        let committed = client.ask(Question::Commit, |parts, reply| {
            if tx.has_lost_delivery {
                let failure = Some(Failure::LostDelivery);
                return Some(Answer::Committed(Committed { at: None, failure }));
            }
            let mut transaction = std::mem::take(&mut tx.transaction);
            let earlier = &mut transaction.earlier_batches;
            earlier.retain(|(group, number)| parts.queues.committed(*group) < *number);
            tx.transaction.earlier_batches.clone_from(earlier);
            for (settlement, _, unacked) in &tx.settled {
                let range = unacked.range(*settlement);
                transaction.settle(unacked.group, unacked.queue, settlement.how, range);
            }
            parts.queues.commit_for(transaction, now_ms, reply)
        })?;
        let Answer::Committed(committed) = committed else {
            return Err(Fault::unexpected_answer(&committed));
        };
        let mut tx = self.take_tx()?;
        client.counts.messages_unroutable_returned += tx.returns.len() as u64;
        for message in &tx.returns {
            let Mandatory {
                exchange,
                routing_key,
                properties,
                body,
                ..
            } = message;
            client.return_message(self.number, (exchange, routing_key, properties, body), out);
        }
        if let Some(failure) = committed.failure {
            // The end of the channel requeues the deliveries.
            tx.restore_settled(&mut self.tags);
            return Err(fault_of(failure));
        }
        for (token, reply) in std::mem::take(&mut tx.replies) {
            let home = client.parts.peers.reply_home(&token);
            Self::forward_reply(client, home, &token, reply, None, false);
        }
        self.count_committed(client, &tx.runs);
        client.counts.messages_unroutable_dropped += tx.dropped;
        for (Settlement { how, .. }, _, unacked) in &tx.settled {
            if *how == Settle::Ack {
                count_ack(client, &mut self.flow, self.number, unacked.queue);
            }
        }
        if client.tap.is_some() {
            for (Settlement { how, .. }, _, unacked) in &tx.settled {
                tap::settled(client, self.number, tap::settlement_name(*how), unacked);
            }
        }
        Ok(committed.at)
    }

    fn count_committed(&mut self, client: &mut ClientSession, runs: &[PublishRun]) {
        self.flow.skip_confirms(true);
        let mut first = false;
        for run in runs {
            client.counts.messages_routed += run.count * run.route.len() as u64;
            let (flows, vhost) = (
                client.base.exchange_flows(),
                client.principal.vhost.as_str(),
            );
            for _ in 0..run.count {
                first |= self
                    .flow
                    .count_publish(flows, vhost, &run.exchange, &run.route);
                if run.route.is_empty() {
                    self.flow.unroutable(run.mandatory);
                }
            }
        }
        self.schedule_stats(client, first);
    }

    /// Discards the publishes of the transaction, and restores its settled deliveries.
    pub fn tx_rollback(&mut self) -> Result<(), Fault> {
        let tx = self.take_tx()?;
        tx.restore_settled(&mut self.tags);
        Ok(())
    }
}
