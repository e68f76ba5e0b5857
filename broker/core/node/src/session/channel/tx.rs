//! Transactions: publishes and settlements that take effect together (AMQP 0-9-1 section 1.9).
//!
//! The channel collects them, routes each publish on arrival as RabbitMQ does, and passes them to
//! the node in one piece at commit.

use std::sync::Arc;

use leveret_amqp_codec::ReplyCode;
use leveret_amqp10_codec::without_hidden_keys;
use leveret_bytes::{Location, QueueId};
use leveret_queue::memory::{Area, Charge};
use leveret_queue::transaction::Failure;
use leveret_queue::{EntryBuilder, Message, NewMessage, Settle, Tags};
use leveret_topology::QueueInfo;

use super::deadlines::Holder;
use super::settle::{Settlement, Unacked, count_ack, unknown_tag};
use super::{SessionChannel, tap};
use crate::clients::pending_reply::{Answer, Question};
use crate::queues::transaction::MessageAt;
use crate::session::diagnostics::calls::UncommittedCalls;
use crate::session::login::permissions::UsedKeys;
use crate::session::{ClientSession, Encoder, Fault, Held};
use crate::{Committed, DuplicateChecks, Route, Transaction};

/// The most bytes that an entry adds to a message's names, properties and body.
const STORED_OVERHEAD_BYTES: usize = 40;
/// The bytes that each queue of a message adds to a transaction's size.
const QUEUE_BYTES: usize = 16;
/// The memory that a message outside the transaction's entries takes beyond its content.
const COPY_OVERHEAD_BYTES: usize = 512;

/// A mandatory message. The commit returns it unless one of its queues still exists.
#[derive(Debug)]
struct Mandatory {
    queues: Box<[QueueId]>,
    content: Content,
}

/// The content of a mandatory message. It is copied only if it must be returned.
#[derive(Debug)]
enum Content {
    Stored(MessageAt),
    Copied(Message),
}

/// The messages of a transaction, as its limit counts them.
#[derive(Debug, Default)]
pub struct TransactionSize {
    messages: u64,
    bytes: usize,
}

impl TransactionSize {
    fn add(&mut self, bytes: usize, bytes_max: usize) -> Result<(), Fault> {
        self.messages += 1;
        self.bytes += bytes + STORED_OVERHEAD_BYTES;
        let TransactionSize { messages, bytes } = *self;
        if bytes <= bytes_max {
            return Ok(());
        }
        Err(Fault::precondition(format!(
            "transaction is larger than {bytes_max} bytes: its {messages} messages take {bytes} \
             bytes with their properties and routing; commit more often"
        )))
    }
}

/// The uncommitted work of a transaction.
#[derive(Debug, Default)]
pub struct Tx {
    transaction: Transaction,
    settled: Vec<(Settlement, u64, Unacked)>,
    returns: Vec<Mandatory>,
    /// The direct replies, each with its token.
    replies: Vec<(Box<str>, Message)>,
    size: TransactionSize,
    published: u64,
    /// Unroutable publishes that are not mandatory.
    dropped: u64,
    /// The memory of `returns`, `replies`, `keys` and `runs`.
    other_bytes: usize,
    charge: Option<Charge>,
    /// The same bytes as `charge`, counted for the virtual host.
    held: Held,
    keys: UsedKeys,
    /// The publishes, which the statistics count at the commit.
    runs: Vec<PublishRun>,
    calls: UncommittedCalls,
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
    /// The routing keys of its first unroutable publishes.
    unroutable_keys: Vec<Box<[u8]>>,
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
            _ => {
                // The run may be the only owner of its route.
                self.other_bytes +=
                    size_of::<PublishRun>() + exchange.len() + size_of_val(&**route);
                self.runs.push(PublishRun {
                    exchange: exchange.into(),
                    route: Arc::clone(route),
                    mandatory,
                    count: 1,
                    unroutable_keys: Vec::new(),
                });
            }
        }
    }

    /// Records the routing key of the last publish, which was unroutable.
    pub(super) fn note_unroutable_key(&mut self, key: &[u8]) {
        const KEYS_MAX: usize = 8;
        if let Some(PublishRun {
            unroutable_keys: keys,
            ..
        }) = self.runs.last_mut()
            && keys.len() < KEYS_MAX
            && keys.iter().all(|known| **known != *key)
        {
            self.other_bytes += size_of::<Box<[u8]>>() + key.len();
            keys.push(key.into());
        }
    }

    /// Records a routing key, whose permission the commit checks again.
    #[inline]
    pub fn note_key(&mut self, client: &ClientSession, exchange: &[u8], key: &[u8]) {
        self.other_bytes += self
            .keys
            .add(client.publisher.routes.version(), exchange, key);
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
        let body: usize = message.body.iter().map(|part| part.len()).sum();
        let names = message.exchange.len() + message.routing_key.len();
        let content = names + message.properties.len() + body;
        let routing = QUEUE_BYTES * queues.len() + checks.map_or(0, DuplicateChecks::bytes_max);
        self.published += 1;
        self.size.add(content + routing, bytes_max)?;
        if mandatory {
            self.add_mandatory(queues, message, content);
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
        let (exchange, routing_key, properties, body) = reply.content();
        let content = exchange.len() + routing_key.len() + properties.len() + body.len();
        self.size
            .add(content, client.parts.queues.transaction_bytes_max())?;
        self.other_bytes += content + token.len() + COPY_OVERHEAD_BYTES;
        self.replies.push((token.into(), reply));
        self.account(client)
    }

    /// Returns the latest mandatory message at the commit, even if its queues exist.
    pub(super) fn return_latest(&mut self) {
        if let Some(latest) = self.returns.last_mut() {
            latest.queues = Box::default();
        }
    }

    /// Records a mandatory message of `bytes`, before it enters the transaction.
    fn add_mandatory(&mut self, queues: &[Arc<QueueInfo>], message: &NewMessage<'_>, bytes: usize) {
        let content = if queues.is_empty() {
            self.other_bytes += bytes + COPY_OVERHEAD_BYTES;
            EntryBuilder::single(message).map(Content::Copied)
        } else {
            Some(Content::Stored(self.transaction.next_location(queues)))
        };
        let queues = Box::from_iter(queues.iter().map(|queue| queue.id));
        self.other_bytes += size_of::<Mandatory>() + size_of_val(&*queues);
        self.returns
            .extend(content.map(|content| Mandatory { queues, content }));
    }

    /// Keeps the mandatory messages whose queues are all missing, and copies them.
    fn choose_returns(&mut self, client: &ClientSession) {
        if self.returns.is_empty() {
            return;
        }
        let topology = client.base.topology();
        let exists = |id: &QueueId| topology.queue_by_id(*id).is_some();
        self.returns
            .retain(|message| !message.queues.iter().any(exists));
        drop(topology);
        for message in &mut self.returns {
            if let Content::Stored(at) = message.content
                && let Some(copy) = self.transaction.copy_message(at)
            {
                message.content = Content::Copied(copy);
            }
        }
    }

    /// Counts the transaction's messages among those of all open transactions.
    ///
    /// # Errors
    /// Together they exceed the node's limit, or this one has too many publishes.
    pub fn account(&mut self, client: &ClientSession) -> Result<(), Fault> {
        if let Some(max) = client.config.limits.transaction_messages_max
            && self.published > max
        {
            return Err(Fault::precondition(format!(
                "transaction has reached the maximum of {max} uncommitted publishes"
            )));
        }
        let bytes = self.transaction.bytes() as usize + self.other_bytes;
        let charge = self
            .charge
            .get_or_insert_with(|| Charge::new(Area::Transactions, 0));
        charge.set(bytes);
        client.check_open_transactions(bytes)?;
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

impl ClientSession {
    /// Adds a message of `bytes` to a transaction that the protocol collects itself.
    ///
    /// # Errors
    /// The transaction is too large.
    pub fn add_to_transaction(
        &self,
        size: &mut TransactionSize,
        bytes: usize,
    ) -> Result<(), Fault> {
        size.add(bytes, self.parts.queues.transaction_bytes_max())
    }

    /// Checks the node's open transactions, after one has charged `bytes` to [`Area::Transactions`].
    ///
    /// # Errors
    /// Together they exceed the node's limit.
    pub fn check_open_transactions(&self, bytes: usize) -> Result<(), Fault> {
        let (open, limit) = self.parts.queues.open_transactions(bytes);
        if open <= limit {
            return Ok(());
        }
        Err(Fault::precondition(format!(
            "the open transactions of this node are larger than {limit} bytes together, and this \
             one takes {bytes} of their {open} bytes; commit more often, or raise the memory \
             watermark"
        )))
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

    /// The place for the steps of calls that wait for a commit; `None` outside a transaction.
    pub(super) fn uncommitted_calls(&mut self) -> Option<&mut UncommittedCalls> {
        self.tx.as_mut().map(|tx| &mut tx.calls)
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
        if !client.request.asked.was_asked(Question::Commit) {
            client.check_again(&tx.keys)?;
            tx.choose_returns(client);
            if let Some(calls) = &mut client.calls {
                calls.commit(std::mem::take(&mut tx.calls));
            }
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
        client.stats.counts.messages_unroutable_returned += tx.returns.len() as u64;
        for message in &tx.returns {
            if let Content::Copied(message) = &message.content {
                let (exchange, routing_key, properties, body) = message.content();
                let visible = without_hidden_keys(properties);
                let properties = visible.as_deref().unwrap_or(properties);
                client.return_message(self.number, (exchange, routing_key, properties, body), out);
            }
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
        client.stats.counts.messages_unroutable_dropped += tx.dropped;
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
            client.stats.counts.messages_routed += run.count * run.route.len() as u64;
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
            for key in &run.unroutable_keys {
                self.flow.note_unroutable_key(key, client.now_ms);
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
