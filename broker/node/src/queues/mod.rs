//! Queue operations for connections: lookup, routing, consuming and statistics.

pub(crate) mod dead_letter;
pub(crate) mod local;
pub(crate) mod transaction;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_cluster::GroupId;
use leveret_queue::{
    ConsumerSlot, ConsumerSpec, Counters, Depth, GetResult, Limiter, QueueView, StoreError,
};
use leveret_replication::blocking::{LONG_BYTES, aside};
use leveret_replication::leader::MirrorGroup;
use leveret_topology::{
    Actor, Command, DeleteQueue, Name, NodeInfo, Outcome, OwnerId, Permission, Publication,
    QueueId, QueueInfo, Refusal, check_exclusive_access,
};

use super::{Attributes, Node};
use crate::auth::Principal;
use crate::cluster::ClusterNode;
use crate::cluster::rpc::RequestKind;
use crate::pending_reply::{Answer, PendingReply, Question};

/// The queues that a message is routed to.
pub type Route = Arc<[Arc<QueueInfo>]>;

impl Node {
    /// Looks up a queue to consume from. It must exist, be readable by the user, and not be
    /// exclusive to another connection.
    ///
    /// # Errors
    /// Refuses with 403, 404 or 405, as RabbitMQ does.
    pub fn queue_to_consume(
        &self,
        session: &Principal,
        connection: OwnerId,
        name: &Name,
    ) -> Result<Arc<QueueInfo>, Refusal> {
        let topology = self.topology();
        let actor = Actor::new(&session.user, connection);
        let resource = leveret_topology::Resource::queue(&session.vhost, name);
        topology.check_permission(&actor, resource, Permission::Read)?;
        let queue = topology.expect_queue(&session.vhost, name)?;
        check_exclusive_access(queue, Some(connection))?;
        Ok(queue.clone())
    }

    /// Routes a publish. Returns the target queues and whether the route may be cached.
    ///
    /// # Errors
    /// Refuses with 403 or 404, as RabbitMQ does.
    pub fn route(
        &self,
        session: &Principal,
        exchange: &[u8],
        routing_key: &[u8],
        extra_keys: &[&[u8]],
        attributes: &Attributes<'_>,
    ) -> Result<(Route, bool), Refusal> {
        let exchange = String::from_utf8_lossy(exchange);
        let variables: Vec<(&str, &str)> = session
            .client_id
            .iter()
            .map(|id| ("client_id", id.as_str()))
            .collect();
        let actor = Actor {
            user: &session.user,
            connection: None,
            variables: &variables,
        };
        let mut queues = Vec::new();
        let topology = self.topology();
        topology.check_publish(&actor, &session.vhost, &exchange, routing_key)?;
        let mut keys = Vec::with_capacity(1 + extra_keys.len());
        keys.push(routing_key);
        keys.extend_from_slice(extra_keys);
        let publication = Publication {
            routing_keys: &keys,
            attributes,
        };
        let stable = topology.route(&session.vhost, &exchange, &publication, &mut queues)?;
        Ok((queues.into(), stable))
    }

    /// Routes a message that the broker itself publishes. A missing exchange yields no queues.
    pub fn route_own(
        &self,
        vhost: &str,
        exchange: &str,
        keys: &[&[u8]],
        attributes: &Attributes<'_>,
    ) -> Vec<Arc<QueueInfo>> {
        let mut queues = Vec::new();
        let publication = Publication {
            routing_keys: keys,
            attributes,
        };
        let _ = self
            .topology()
            .route(vhost, exchange, &publication, &mut queues);
        queues
    }

    /// Attaches a consumer. Deliveries start with [`Node::run`].
    pub fn attach(
        &self,
        queue: &QueueInfo,
        spec: ConsumerSpec,
        now_ms: u64,
        cancel_on_failover: bool,
        ticket: &Arc<PendingReply>,
    ) -> Option<Answer> {
        if let (Some(session), Some(mirror)) = (self.session(queue.group), self.mirror()) {
            ticket.attaches(queue.group, mirror.orphans());
            session.attach(queue.id.0, spec, cancel_on_failover, ticket);
            return None;
        }
        let group = self.group(queue.group);
        let slot = group.and_then(|group| group.consume(queue.id.0, spec, now_ms));
        Some(Answer::Attached(slot))
    }

    /// Delivers a local queue's ready messages to its consumers.
    pub fn run(&self, queue: &QueueInfo, now_ms: u64) {
        if let Some(group) = self.group(queue.group) {
            let after = group.run(queue.id.0, now_ms);
            self.after(after, now_ms);
        }
    }

    /// Stops deliveries to a consumer whose channel is closing. [`Node::release`] follows.
    pub fn silence(&self, queue: &QueueInfo, slot: ConsumerSlot, now_ms: u64) {
        if let Some(session) = self.session(queue.group) {
            session.silence(slot);
        } else if let Some(group) = self.group(queue.group) {
            let after = group.silence(queue.id.0, slot, now_ms);
            self.after(after, now_ms);
        }
    }

    /// Cancels a consumer (`basic.cancel`). Answers once all its deliveries have reached this node.
    pub fn cancel_for(
        &self,
        queue: &QueueInfo,
        slot: ConsumerSlot,
        now_ms: u64,
        ticket: &Arc<PendingReply>,
    ) -> Option<Answer> {
        if let Some(session) = self.session(queue.group) {
            session.cancel(slot, ticket);
            return None;
        }
        if let Some(group) = self.group(queue.group) {
            let after = group.cancel(queue.id.0, slot, now_ms);
            self.after(after, now_ms);
        }
        Some(Answer::Ended)
    }

    /// Requeues the unacknowledged messages of a consumer whose channel has closed.
    pub fn release(&self, group: u32, queue: u64, slot: ConsumerSlot, now_ms: u64) {
        if let Some(session) = self.session(group) {
            return session.release(slot);
        }
        if let Some(group) = self.group(group) {
            let after = group.release(queue, slot, now_ms);
            self.after(after, now_ms);
        }
    }

    /// Subjects a consumer to its channel's shared prefetch window.
    pub fn share_window(&self, queue: &QueueInfo, slot: ConsumerSlot, limiter: &Arc<Limiter>) {
        if let Some(session) = self.session(queue.group) {
            session.share_window(slot, limiter);
        } else if let Some(group) = self.group(queue.group) {
            group.share_window(queue.id.0, slot, limiter);
        }
    }

    /// Fetches one message (`basic.get`).
    pub fn get(
        &self,
        queue: &QueueInfo,
        holder: Option<ConsumerSlot>,
        now_ms: u64,
        ticket: &Arc<PendingReply>,
    ) -> Option<Answer> {
        if let Some(session) = self.session(queue.group) {
            session.get(queue.id.0, holder, ticket);
            return None;
        }
        let Some(group) = self.group(queue.group) else {
            return Some(Answer::Got(None));
        };
        let get = |now_ms| {
            let (got, after) = group.get(queue.id.0, holder, now_ms);
            self.after(after, now_ms);
            got
        };
        let got = match get(now_ms) {
            ControlFlow::Break(got) => got,
            // Dropping millions of expired messages can take seconds.
            ControlFlow::Continue(()) => aside(LONG_BYTES, || {
                loop {
                    if let ControlFlow::Break(got) = get(self.now_ms()) {
                        break got;
                    }
                }
            }),
        };
        Some(Answer::Got(got))
    }

    /// Purges a local queue and returns the number of removed messages.
    pub fn purge(&self, queue: &QueueInfo, now_ms: u64) -> u64 {
        let Some(group) = self.group(queue.group) else {
            return 0;
        };
        let (purged, after) = group.purge(queue.id.0, now_ms);
        self.after(after, now_ms);
        purged
    }

    /// Purges a queue (`queue.purge`). The answer may come later, through `ticket`.
    pub fn purge_for(
        &self,
        queue: &QueueInfo,
        now_ms: u64,
        ticket: &Arc<PendingReply>,
    ) -> Option<Answer> {
        if let Some(session) = self.session(queue.group) {
            session.purge(queue.id.0, ticket);
            return None;
        }
        Some(Answer::Purged(self.purge(queue, now_ms)))
    }

    /// Asks for a queue's ready messages and consumers. The answer may come later, through
    /// `ticket`. `touch` marks a declare, which restarts the `x-expires` timer.
    pub fn counts_for(
        &self,
        queue: &QueueInfo,
        touch: bool,
        now_ms: u64,
        ticket: &Arc<PendingReply>,
    ) -> Option<Answer> {
        if let Some(session) = self.session(queue.group) {
            session.counts(queue.id.0, touch, ticket);
            return None;
        }
        if touch {
            self.touch(queue, now_ms);
        }
        let (ready, consumers) = self.counts(queue);
        Some(Answer::Counts(ready, consumers))
    }

    /// Deletes a replicated queue if it is empty or unused. The group's leader checks the condition
    /// and proposes the delete.
    ///
    /// The answer is `Purged` once the queue is deleted, or `Counts` if the condition does not
    /// hold.
    pub fn delete_for(
        &self,
        queue: &QueueInfo,
        if_empty: bool,
        if_unused: bool,
        ticket: &Arc<PendingReply>,
    ) -> Option<Answer> {
        let session = self.session(queue.group)?;
        session.delete(queue.id.0, if_empty, if_unused, ticket);
        None
    }

    /// The numbers of ready messages and consumers of a local queue.
    pub fn counts(&self, queue: &QueueInfo) -> (u64, u32) {
        self.group(queue.group)
            .map_or((0, 0), |group| group.counts(queue.id.0))
    }

    /// Stats snapshots of the queues that this node serves. In a cluster these are the queues that
    /// it leads.
    pub fn views(&self) -> Vec<QueueView> {
        let local = self.groups.iter().flat_map(|group| group.views());
        // A node in a minority may have been replaced as leader without knowing it.
        let mirror = self.mirror().filter(|mirror| !mirror.is_cut_off());
        let led = mirror.map(|mirror| mirror.groups()).into_iter();
        let led = led.flatten().flat_map(|mirrored| mirrored.group.views());
        local.chain(led).collect()
    }

    /// Stats snapshots of all queues of the cluster. Blocks, so runtime threads must not call it.
    pub fn views_everywhere(&self) -> Vec<QueueView> {
        let mut views = self.views();
        if let Some(mirror) = self.mirror() {
            for (_, bytes) in mirror.ask_others(RequestKind::Views, &[]) {
                views.extend(decode_views(&bytes));
            }
        }
        views
    }

    /// The stats snapshot of one queue, or `None` if its leader does not answer. Blocks, so runtime
    /// threads must not call it.
    pub fn view_everywhere(&self, queue: &QueueInfo) -> Option<QueueView> {
        let id = queue.id.0;
        if self.session(queue.group).is_none() {
            return self.group(queue.group)?.view(id);
        }
        let (mirror, leader) = (self.mirror()?, self.leader_id(queue.group)?);
        if leader == mirror.id() {
            return mirror.mirrored(queue.group)?.group.view(id);
        }
        let mut asked = id.to_le_bytes().to_vec();
        asked.extend_from_slice(&queue.group.to_le_bytes());
        let answer = mirror.ask_and_wait(leader, RequestKind::View, &asked, VIEW_PATIENCE)?;
        decode_views(&answer).pop()
    }

    /// Answers a peer's request (`queue u64, group u32`) for the stats of a queue that this node
    /// leads, in the format of [`Node::encode_views`].
    pub fn encode_view(&self, asked: &[u8]) -> Option<Vec<u8>> {
        let (id, group) = asked.split_first_chunk::<8>()?;
        let group = u32::from_le_bytes(group.try_into().ok()?);
        let mirrored = self.mirror()?.mirrored(group)?;
        let view = mirrored.group.view(u64::from_le_bytes(*id))?;
        let words = words_of(&view).into_iter();
        Some(words.flat_map(u64::to_le_bytes).collect())
    }

    /// Encodes [`Node::views`] for a peer: 20 little-endian `u64` words per queue.
    pub fn encode_views(&self) -> Vec<u8> {
        let views = self.views();
        let words = views.iter().flat_map(words_of);
        words.flat_map(u64::to_le_bytes).collect()
    }

    /// Reads ready messages without removing them, skipping the first `skip`. Returns `None` if
    /// this node does not serve the queue.
    pub fn peek(
        &self,
        group: u32,
        queue: u64,
        skip: u64,
        count: usize,
    ) -> Option<Result<Vec<GetResult>, StoreError>> {
        match self.group(group) {
            Some(local) => local.peek(queue, skip, count),
            None => self
                .mirror()?
                .mirrored(group)?
                .group
                .peek(queue, skip, count),
        }
    }

    /// The id of the node that leads a replicated group. `None` if there is no leader, or if this
    /// node is in a minority and cannot know.
    pub fn leader_id(&self, group: GroupId) -> Option<u64> {
        let leader = self.session(group)?.leader()?;
        let cut_off = self.mirror()?.is_cut_off();
        (!cut_off).then_some(leader.node)
    }

    /// The name of the node that leads a queue. `None` in the same cases as [`Node::leader_id`].
    pub fn leader_of(&self, queue: &QueueInfo) -> Option<String> {
        if self.session(queue.group).is_none() {
            return Some(self.name().to_owned());
        }
        let leader = self.leader_id(queue.group)?;
        let topology = self.topology();
        topology.node(leader).map(|node| node.name.to_string())
    }

    /// The names of the nodes that hold a replica of a queue, and of those among them that are up.
    pub fn members_of(&self, _queue: &QueueInfo) -> (Vec<String>, Vec<String>) {
        let topology = self.topology();
        if self.mirror().is_none() {
            return (vec![self.name().to_owned()], vec![self.name().to_owned()]);
        }
        let name = |node: &NodeInfo| node.name.to_string();
        let all = topology.nodes().map(name).collect();
        let up = topology.nodes().filter(|node| node.up).map(name).collect();
        (all, up)
    }

    /// Starts a request and blocks until its answer arrives. Returns `None` on timeout. Runtime
    /// threads must not call it.
    fn wait_for(
        &self,
        question: Question,
        start: impl FnOnce(&Arc<PendingReply>) -> Option<Answer>,
    ) -> Option<Answer> {
        const PATIENCE: Duration = Duration::from_secs(20);
        const LOOK: Duration = Duration::from_millis(5);
        let ticket = PendingReply::new(question, Arc::default());
        let until = Instant::now() + PATIENCE;
        if let Some(answer) = start(&ticket) {
            return Some(answer);
        }
        while !ticket.is_answered() && Instant::now() < until {
            std::thread::sleep(LOOK);
        }
        ticket.get()
    }

    /// The numbers of ready messages and consumers of any queue. Blocks.
    pub fn counts_and_wait(&self, queue: &QueueInfo) -> Option<(u64, u32)> {
        let now_ms = self.now_ms();
        match self.wait_for(Question::Counts, |ticket| {
            self.counts_for(queue, false, now_ms, ticket)
        })? {
            Answer::Counts(ready, consumers) => Some((ready, consumers)),
            _ => None,
        }
    }

    /// The blocking form of [`Node::delete_for`].
    pub fn delete_and_wait(
        &self,
        queue: &QueueInfo,
        if_empty: bool,
        if_unused: bool,
    ) -> Option<Answer> {
        self.wait_for(Question::Delete, |ticket| {
            self.delete_for(queue, if_empty, if_unused, ticket)
        })
    }

    /// Purges any queue and returns the number of removed messages. Blocks.
    pub fn purge_and_wait(&self, queue: &QueueInfo) -> Option<u64> {
        let now_ms = self.now_ms();
        match self.wait_for(Question::Purge, |ticket| {
            self.purge_for(queue, now_ms, ticket)
        })? {
            Answer::Purged(messages) => Some(messages),
            _ => None,
        }
    }

    /// Restarts the `x-expires` timer of a local queue after a declare. A caller that holds the
    /// topology lock keeps the queue from expiring first.
    pub fn touch(&self, queue: &QueueInfo, now_ms: u64) {
        if let Some(group) = self.group(queue.group) {
            group.touch(queue.id.0, now_ms);
        }
    }

    /// Deletes a local queue if `check` accepts its numbers of ready messages and consumers. The
    /// check and the delete are atomic.
    ///
    /// Returns the number of deleted messages and the location that must be durable before the
    /// client is answered.
    ///
    /// # Errors
    /// Returns the refusal of `check` or of the topology.
    pub fn delete_if(
        &self,
        queue: &QueueInfo,
        check: impl FnOnce(u64, u32) -> Result<(), Refusal>,
    ) -> Result<(u64, Option<leveret_storage::Location>), Refusal> {
        let Some((_, command)) = self.delete_of(queue.id.0) else {
            return Ok((0, None));
        };
        let mut messages = 0;
        let (_, at) = self.propose_if(&command, || {
            let (ready, consumers) = self.counts(queue);
            messages = ready;
            check(ready, consumers)
        })?;
        Ok((messages, at))
    }

    /// Deletes a local queue that lost its last consumer or expired, if it is still unused.
    pub fn delete_unused(&self, id: u64) {
        let Some((queue, command)) = self.delete_of(id) else {
            return;
        };
        let is_unused = || {
            let group = self.group(queue.group);
            match group.is_some_and(|group| group.is_still_unused(id)) {
                true => Ok(()),
                false => Err(Refusal::precondition("it is used again")),
            }
        };
        if let Err(error) = self.propose_if(&command, is_unused) {
            tracing::debug!(queue = %queue.name, %error, "unused queue was not deleted");
        }
    }

    /// Proposes the delete of a replicated queue that this node leads, because it is unused or a
    /// client deleted it conditionally. The group defers requests for the queue meanwhile.
    pub fn delete_unused_mirrored(self: &Arc<Self>, mirror: &ClusterNode, group: GroupId, id: u64) {
        let Some(mirrored) = mirror.mirrored(group) else {
            return;
        };
        let state = Arc::clone(&mirrored.group);
        let command = self.delete_of(id).map(|(_, command)| command);
        let Some(command) = command.filter(|_| state.is_to_go(id)) else {
            return self.left(state, id);
        };
        let node = Arc::downgrade(self);
        let told = move |result: Result<Outcome, Refusal>| {
            let Some(node) = node.upgrade() else { return };
            match result {
                Ok(_) if node.topology().queue_by_id(QueueId(id)).is_some() => {
                    return state.leave_again(id);
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(queue = id, %error, "a queue was not deleted");
                }
            }
            node.left(state, id);
        };
        // Never proposed again: if this node is cut off first, a new leader may have put the queue
        // back in use.
        mirror.proposals().propose_once(&command, Box::new(told));
    }

    /// Reports the end of a delete proposal to the group, and schedules a retry if the group asks
    /// for one.
    fn left(&self, group: Arc<MirrorGroup>, id: u64) {
        if !group.left(id, self.now_ms())
            && let Some(runtime) = self.mirror().and_then(|mirror| mirror.runtime())
        {
            runtime.spawn(async move {
                tokio::time::sleep(DELETE_AGAIN).await;
                group.leave_again(id);
            });
        }
    }

    fn delete_of(&self, id: u64) -> Option<(Arc<QueueInfo>, Command)> {
        let queue = self.topology().queue_by_id(QueueId(id)).cloned()?;
        let command = Command::DeleteQueue(DeleteQueue {
            vhost: queue.vhost.clone(),
            name: queue.name.clone(),
            id: Some(queue.id),
        });
        Some((queue, command))
    }
}

/// Delay before the delete of a queue that still has to go is proposed again.
const DELETE_AGAIN: Duration = Duration::from_millis(100);
/// The number of `u64` words in an encoded [`QueueView`].
const VIEW_WORDS: usize = 20;
/// Timeout for a leader's answer to a request for one queue's stats.
const VIEW_PATIENCE: Duration = Duration::from_secs(5);

fn words_of(view: &QueueView) -> [u64; VIEW_WORDS] {
    let (depth, counters) = (&view.depth, &view.counters);
    // No timestamp or consumer handle reaches `u64::MAX`.
    let or_none = |value: Option<u64>| value.unwrap_or(u64::MAX);
    [
        view.id,
        depth.ready,
        depth.unacked,
        depth.ready_bytes,
        depth.unacked_bytes,
        u64::from(depth.consumers),
        counters.published,
        counters.delivered,
        counters.delivered_no_ack,
        counters.got,
        counters.got_no_ack,
        counters.got_empty,
        counters.redelivered,
        counters.acked,
        counters.expired,
        counters.dropped,
        or_none(view.idle_since_ms),
        or_none(view.active_consumer),
        view.hot_messages,
        view.journaled_messages,
    ]
}

fn view_of(words: &[u64; VIEW_WORDS]) -> QueueView {
    let [
        id,
        ready,
        unacked,
        ready_bytes,
        unacked_bytes,
        consumers,
        published,
        delivered,
        delivered_no_ack,
        got,
        got_no_ack,
        got_empty,
        redelivered,
        acked,
        expired,
        dropped,
        idle,
        active,
        hot_messages,
        journaled_messages,
    ] = *words;
    QueueView {
        id,
        depth: Depth {
            ready,
            unacked,
            ready_bytes,
            unacked_bytes,
            consumers: u32::try_from(consumers).unwrap_or(u32::MAX),
        },
        counters: Counters {
            published,
            delivered,
            delivered_no_ack,
            got,
            got_no_ack,
            got_empty,
            redelivered,
            acked,
            expired,
            dropped,
        },
        idle_since_ms: (idle != u64::MAX).then_some(idle),
        active_consumer: (active != u64::MAX).then_some(active),
        hot_messages,
        journaled_messages,
    }
}

/// Decodes the output of `encode_views`. Trailing bytes that are not a whole view are ignored.
fn decode_views(bytes: &[u8]) -> Vec<QueueView> {
    let views = bytes.chunks_exact(8 * VIEW_WORDS);
    let view = |bytes: &[u8]| {
        let mut words = [0; VIEW_WORDS];
        for (word, bytes) in words.iter_mut().zip(bytes.as_chunks::<8>().0) {
            *word = u64::from_le_bytes(*bytes);
        }
        view_of(&words)
    };
    views.map(view).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_view_survives_encode_and_decode() {
        let words: [u64; VIEW_WORDS] = std::array::from_fn(|at| at as u64 + 1);
        let mut words = words.to_vec();
        for none in [false, true] {
            if none {
                (words[16], words[17]) = (u64::MAX, u64::MAX);
            }
            let array: [u64; VIEW_WORDS] = words[..].try_into().expect("as many");
            let view = view_of(&array);
            assert_eq!(words_of(&view), array);
            let mut bytes: Vec<u8> = array.iter().flat_map(|w| w.to_le_bytes()).collect();
            bytes.extend_from_slice(&[1, 2, 3]);
            assert_eq!(decode_views(&bytes), [view]);
        }
    }
}
