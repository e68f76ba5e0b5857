//! The calls of a connection that `ClientSession` has replaced.

use std::sync::Arc;

use leveret_auth::Host;
use leveret_queue::{ConsumerSlot, ConsumerSpec, Limiter, Message};
use leveret_stats::Logins;
use leveret_topology::{Name, OwnerId, QueueInfo, Refusal, Topology};
use parking_lot::RwLockReadGuard;

use crate::clients::outbox::Outbox;
use crate::clients::pending_reply::{Answer, PendingReply};
use crate::clients::traffic::channel::Flow;
use crate::session::Fault;
use crate::session::principal::Principal;
use crate::{
    Attributes, DuplicateChecks, InFlightBudget, Node, OwnerStatus, Publisher, ReplyRoutes, Route,
    Subscription, Taken, queues::subscription, session::routing,
};

type Reply = Arc<PendingReply>;

forward! { Node => .sessions; pub fn new_owner() -> OwnerId; }
forward! { Node => .sessions.reply_routes; pub fn take_reply(token: &str, message: Message) -> Taken; }
forward! { Node => .sessions.peers;
    pub fn has_quorum() -> bool;
    pub fn in_use_elsewhere_for(user: &str, vhost: &str, reply: &Reply) -> Option<Answer>;
    pub fn exclusive_owner_status(vhost: &str, queue: &str) -> OwnerStatus;
    pub fn find_owner_for(owner: OwnerId, reply: &Reply) -> Option<Answer>;
    pub fn new_reply_token() -> String;
    pub fn reply_home(token: &str) -> Option<u64>;
    pub fn find_reply_for(home: u64, token: &str, reply: &Reply) -> Option<Answer>;
    pub fn deliver_reply_for(home: u64, token: &str, message: &Message, reply: &Reply) -> Option<Answer>;
    pub fn send_reply(home: u64, token: &str, message: &Message);
}

#[doc(hidden)]
impl Node {
    pub fn reserve_body(
        &self,
        bytes: u64,
        waiter: Option<&Arc<Outbox>>,
    ) -> Option<crate::Reservation> {
        self.incoming.reserve_body(&self.base, bytes, waiter)
    }

    pub fn reply_routes(&self) -> &ReplyRoutes {
        &self.sessions.reply_routes
    }

    pub fn in_flight_budget(&self) -> &InFlightBudget {
        &self.sessions.in_flight_budget
    }

    pub fn queue_to_consume(
        &self,
        principal: &Principal,
        connection: OwnerId,
        name: &Name,
    ) -> Result<Arc<QueueInfo>, Refusal> {
        routing::queue_to_consume(&self.base, principal, connection, name)
    }

    pub fn route(
        &self,
        principal: &Principal,
        exchange: &[u8],
        key: &[u8],
        extra_keys: &[&[u8]],
        attributes: &Attributes<'_>,
    ) -> Result<(Route, bool), Refusal> {
        let routed = self.route_checked(principal, exchange, key, extra_keys, attributes);
        routed.map(|(route, _, stable)| (route, stable))
    }

    pub fn route_checked(
        &self,
        principal: &Principal,
        exchange: &[u8],
        key: &[u8],
        extra_keys: &[&[u8]],
        attributes: &Attributes<'_>,
    ) -> Result<(Route, Option<Arc<DuplicateChecks>>, bool), Refusal> {
        let budget = &mut Default::default();
        routing::route(
            &self.base, principal, exchange, key, extra_keys, attributes, budget,
        )
    }

    pub fn route_own(
        &self,
        vhost: &str,
        exchange: &str,
        keys: &[&[u8]],
        attributes: &Attributes<'_>,
    ) -> Vec<Arc<QueueInfo>> {
        crate::queues::route_own_checked(&self.base, vhost, exchange, keys, attributes).0
    }
}

impl Host for Node {
    fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        Node::topology(self)
    }

    fn logins(&self) -> &Logins {
        Node::logins(self)
    }

    fn now_ms(&self) -> u64 {
        Node::now_ms(self)
    }
}

#[doc(hidden)]
impl Publisher {
    pub fn new(node: Arc<Node>, outbox: Arc<Outbox>) -> Publisher {
        Publisher::of(&node.base, &node.queues, outbox)
    }
}

#[doc(hidden)]
impl Flow {
    pub fn published(&mut self, node: &Node, vhost: &str, exchange: &[u8], route: &Route) -> bool {
        self.count_publish(node.base.exchange_flows(), vhost, exchange, route)
    }
}

#[doc(hidden)]
impl Fault {
    #[deprecated(note = "renamed to `unexpected_answer`")]
    pub fn mixed_up(answer: &Answer) -> Fault {
        Self::unexpected_answer(answer)
    }
}

#[doc(hidden)]
impl Subscription {
    pub fn attach(
        node: &Node,
        queue: &QueueInfo,
        spec: ConsumerSpec,
        cancel_on_failover: bool,
        now_ms: u64,
        reply: &Reply,
    ) -> Option<Answer> {
        subscription::attach(&node.queues, queue, spec, cancel_on_failover, now_ms, reply)
    }

    pub fn start(&self, node: &Node, now_ms: u64) {
        subscription::start(&node.queues, self, now_ms);
    }

    pub fn pause(&self, node: &Node, now_ms: u64) {
        subscription::pause(&node.queues, self, now_ms);
    }

    pub fn release(&self, node: &Node, now_ms: u64) {
        let (group, queue) = (self.queue.group, self.queue.id.0);
        node.queues.release(group, queue, self.slot, now_ms);
    }

    pub fn cancel(&self, node: &Node, now_ms: u64, reply: &Reply) -> Option<Answer> {
        subscription::cancel(&node.queues, self, now_ms, reply)
    }

    pub fn set_limiter(&self, node: &Node, limiter: &Arc<Limiter>) {
        subscription::set_limiter(&node.queues, self, limiter);
    }

    pub fn get_needs_holder(node: &Node, no_ack: bool) -> bool {
        subscription::get_needs_holder(&node.queues, no_ack)
    }

    pub fn get(
        node: &Node,
        queue: &QueueInfo,
        holder: Option<ConsumerSlot>,
        now_ms: u64,
        reply: &Reply,
    ) -> Option<Answer> {
        subscription::get(&node.queues, queue, holder, now_ms, reply)
    }
}
