//! Validates a message, routes it, and adds it to the session's batch.

use std::sync::Arc;

use leveret_amqp_codec::properties::{PropertiesEdit, Property};
use leveret_amqp_codec::{FieldTable, FieldValue, PropertiesRef, ReplyCode};
use leveret_amqp10_codec::without_hidden_keys;
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_queue::NewMessage;
use leveret_topology::{Budget, QueueInfo};

use super::{SessionChannel, intercept, reply_to};
use crate::clients::reply_routes;
use crate::queues::routing_keys::hide_bcc;
use crate::session::consume::originals;
use crate::session::publish::routing::Validity;
use crate::session::topology::history;
use crate::session::{ClientSession, Content, Encoder, Fault};
use crate::{Attributes, Delayed, DuplicateChecks, Route, Taken};

/// A complete message, borrowed from the receive buffer.
#[derive(Clone, Copy, Debug)]
pub struct Publish<'a> {
    /// The exchange's name.
    pub exchange: &'a [u8],
    /// The routing key.
    pub routing_key: &'a [u8],
    /// Return the message if it is routed to no queue.
    pub mandatory: bool,
    /// The `immediate` flag, which is refused as in RabbitMQ.
    pub immediate: bool,
    /// The property flags and property list, validly encoded as in AMQP 0-9-1.
    pub properties: &'a [u8],
    /// The body.
    pub body: &'a [u8],
}

/// How one message is published.
#[derive(Clone, Copy)]
pub(in crate::session) struct Mode {
    /// The message gets a number and a confirm. Only a channel in confirm mode sets this.
    pub is_confirmed: bool,
    /// The message is returned if it reaches no queue.
    pub is_mandatory: bool,
    /// The window of [`SessionChannel::publish_once`].
    window_ms: Option<u64>,
}

/// The destinations of a message.
pub(super) struct Routed {
    pub route: Route,
    checks: Option<Arc<DuplicateChecks>>,
    /// The route may have delay queues.
    may_delay: bool,
}

impl Routed {
    #[inline]
    fn cached(route: Route, checks: Option<Arc<DuplicateChecks>>) -> Routed {
        Routed {
            route,
            checks,
            may_delay: false,
        }
    }
}

/// Properties whose values the broker has to inspect.
const SPECIAL: [Property; 4] = [
    Property::Headers,
    Property::ReplyTo,
    Property::Expiration,
    Property::UserId,
];

/// Properties that mark a message as a request or a reply.
const RPC: [Property; 2] = [Property::CorrelationId, Property::ReplyTo];

/// The result of inspecting a message's special properties.
#[derive(Debug, Default)]
struct Special {
    expiration_ms: Option<u64>,
    /// The rewritten properties, if the broker changed any.
    edited: Option<Vec<u8>>,
    /// Routing keys from the CC and BCC headers.
    extra_keys: Vec<Vec<u8>>,
}

/// Largest `expiration` in milliseconds: ten years, as in RabbitMQ.
const EXPIRATION_MS_MAX: u64 = 315_360_000_000;

/// The longest exchange name or routing key that a queue stores.
const KEY_BYTES_MAX: usize = 255;

/// The start of a routing key that a queue stores. It ends between two characters.
#[inline]
pub(crate) fn stored_key(key: &[u8]) -> &[u8] {
    let mut end = key.len().min(KEY_BYTES_MAX);
    while end > 0 && key.get(end).is_some_and(|byte| byte & 0xc0 == 0x80) {
        end -= 1;
    }
    &key[..end]
}

impl SessionChannel {
    /// Accepts routing keys of any length. Permissions and bindings see all of a key, and consumers
    /// get its first 255 bytes.
    pub fn allow_long_keys(&mut self) {
        self.takes_long_keys = true;
    }

    /// Like [`SessionChannel::publish`], but each queue drops the message if it has had its
    /// `message-id` within `window_ms`. The message must have headers.
    pub fn publish_once(
        &mut self,
        client: &mut ClientSession,
        publish: &Publish<'_>,
        window_ms: u64,
        out: &mut dyn Encoder,
    ) -> Result<(), Fault> {
        let mut mode = self.mode(publish.mandatory);
        mode.window_ms = Some(window_ms);
        self.publish_as(client, publish, mode, out)
    }

    /// Adds a message that the client may read, such as a retained one, to the queue of the consumer
    /// `tag`. It is confirmed like a publish, but not routed.
    pub fn enqueue_for_consumer(
        &mut self,
        client: &mut ClientSession,
        tag: &[u8],
        message: &NewMessage<'_>,
        out: &mut dyn Encoder,
    ) -> Result<(), Fault> {
        let consumer = self
            .consumers
            .by_tag(tag)
            .and_then(|at| self.consumers.get(at));
        let route: Route = consumer
            .iter()
            .map(|it| Arc::clone(&it.subscription.queue))
            .collect();
        let message = NewMessage {
            routing_key: stored_key(message.routing_key),
            ..*message
        };
        let mode = self.mode(false);
        let size = message.body.first().map_or(0, |body| body.len());
        self.count_publish(client, message.exchange, size, &route, mode);
        self.enqueue_routed(client, &route, None, &message, mode, out)
    }

    /// Publishes a complete message. `out` gets it back if it is mandatory and unroutable.
    ///
    /// # Errors
    /// A channel or connection exception.
    #[inline]
    pub fn publish(
        &mut self,
        client: &mut ClientSession,
        publish: &Publish<'_>,
        out: &mut dyn Encoder,
    ) -> Result<(), Fault> {
        self.publish_as(client, publish, self.mode(publish.mandatory), out)
    }

    #[inline]
    pub(in crate::session) fn mode(&self, is_mandatory: bool) -> Mode {
        Mode {
            is_confirmed: self.confirm.is_some(),
            is_mandatory,
            window_ms: None,
        }
    }

    #[inline]
    fn publish_as(
        &mut self,
        client: &mut ClientSession,
        publish: &Publish<'_>,
        mode: Mode,
        out: &mut dyn Encoder,
    ) -> Result<(), Fault> {
        client.check_body_size(publish.body.len() as u64)?;
        if (publish.exchange.len() | publish.routing_key.len()) > KEY_BYTES_MAX
            && (!self.takes_long_keys || publish.exchange.len() > KEY_BYTES_MAX)
        {
            return Err(Fault::precondition(
                "exchange name or routing key is longer than 255 bytes",
            ));
        }
        if publish.immediate {
            return Err(Fault::new(ReplyCode::NotImplemented, "immediate=true"));
        }
        let names = publish.exchange.len() + publish.routing_key.len();
        client
            .flow
            .spend_allowance(1, names + publish.properties.len() + publish.body.len());
        let (edited, intercepted);
        let mut publish = publish;
        if intercept::is_on(&client.base)
            && let Some(properties) = intercept::apply(&client.base, publish.properties)
        {
            edited = properties;
            intercepted = Publish {
                properties: &edited,
                ..*publish
            };
            publish = &intercepted;
        }
        let properties = PropertiesRef::new(publish.properties);
        let flags = properties.flags();
        let mut message = NewMessage {
            exchange: publish.exchange,
            routing_key: stored_key(publish.routing_key),
            properties: publish.properties,
            body: &[publish.body],
            persistent: false,
            expiration_ms: None,
            priority: 0,
            time_ms: client.now_ms,
        };
        if flags != 0 {
            message.persistent = properties.is_persistent();
            message.priority = properties.priority().unwrap_or(0);
            client.publisher.has_rpc |= RPC.iter().any(|p| properties.has(*p));
            if SPECIAL.iter().any(|p| properties.has(*p)) {
                return self.publish_special(client, publish, message, mode, out);
            }
        }
        if let Some(token) = reply_routes::token(publish.exchange, publish.routing_key) {
            return self.publish_reply(client, token, publish, &message, mode, out);
        }
        let Routed { route, checks, .. } = client.route(publish, &[], &properties)?;
        if client.tap.is_some() {
            self.tap_publish(client, &route, &message, &[]);
        }
        if let Some(calls) = &mut client.calls {
            calls.published(&message, &route, self.uncommitted_calls());
        }
        self.count_publish(client, publish.exchange, publish.body.len(), &route, mode);
        let enqueue = || self.enqueue_routed(client, &route, checks, &message, mode, out);
        run_blocking(publish.body.len(), enqueue)?;
        client.publisher.routes.give_back(route);
        Ok(())
    }

    /// Like [`SessionChannel::publish`], but the message gets no number and no confirm, even in
    /// confirm mode.
    #[inline]
    pub fn publish_unconfirmed(
        &mut self,
        client: &mut ClientSession,
        publish: &Publish<'_>,
        out: &mut dyn Encoder,
    ) -> Result<(), Fault> {
        let mut mode = self.mode(publish.mandatory);
        mode.is_confirmed = false;
        self.publish_as(client, publish, mode, out)
    }

    /// Checks a message without publishing it. A protocol calls this before it declares anything for
    /// the message.
    pub fn check_publish(
        &mut self,
        client: &mut ClientSession,
        publish: &Publish<'_>,
    ) -> Result<(), Fault> {
        client.check_body_size(publish.body.len() as u64)?;
        let properties = PropertiesRef::new(publish.properties);
        client.route(publish, &[], &properties)?;
        let special = self.special(client, &properties)?;
        let keys = special.extra_keys.iter();
        client.check_routing_keys(keys.map(|key| (publish.exchange, &key[..])))
    }

    /// Publishes a message that has one of the `SPECIAL` properties.
    fn publish_special<'a>(
        &mut self,
        client: &mut ClientSession,
        publish: &Publish<'a>,
        message: NewMessage<'a>,
        mut mode: Mode,
        out: &mut dyn Encoder,
    ) -> Result<(), Fault> {
        let properties = PropertiesRef::new(publish.properties);
        let special = match self.special(client, &properties) {
            Ok(special) => special,
            Err(fault) => {
                // An error about the exchange takes precedence over one about the message.
                client.route(publish, &[], &properties)?;
                return Err(fault);
            }
        };
        let mut message = NewMessage { ..message };
        message.expiration_ms = special.expiration_ms;
        if let Some(edited) = &special.edited {
            message.properties = edited;
        }
        let token = reply_routes::token(publish.exchange, publish.routing_key);
        if let Some(token) = token.filter(|_| special.extra_keys.is_empty()) {
            return self.publish_reply(client, token, publish, &message, mode, out);
        }
        let keys: Vec<&[u8]> = special.extra_keys.iter().map(Vec::as_slice).collect();
        let origin = super::mover::origin(client, publish.exchange, message.properties)?;
        if let Some([exchange, key, rest]) = &origin {
            message.exchange = exchange;
            message.routing_key = key;
            message.properties = rest;
        }
        let Routed {
            route,
            mut checks,
            may_delay,
        } = client.route(publish, &keys, &PropertiesRef::new(message.properties))?;
        let replies = reply_to::send_copies(
            client,
            publish,
            &keys,
            &message,
            mode,
            self.tx.as_deref_mut(),
        )?;
        let taken = replies.iter().filter(|reply| **reply == Taken::Yes).count();
        client.stats.counts.messages_routed += taken as u64;
        mode.is_mandatory &= taken == 0;
        if let Some(tx) = &mut self.tx {
            for key in &keys {
                tx.note_key(client, publish.exchange, key);
            }
        }
        if let Some(window_ms) = mode.window_ms {
            checks = DuplicateChecks::with_window(checks.as_deref(), &route, window_ms);
        }
        if client.tap.is_some() {
            self.tap_publish(client, &route, &message, &keys);
        }
        if let Some(calls) = &mut client.calls {
            match token {
                Some(_) => calls.replied_directly(&message, taken > 0, self.uncommitted_calls()),
                None => calls.published(&message, &route, self.uncommitted_calls()),
            }
        }
        self.count_publish(client, publish.exchange, publish.body.len(), &route, mode);
        let is_returned = mode.is_mandatory && route.is_empty();
        if replies.contains(&Taken::No) && !is_returned {
            // An ack would claim that each reply will be delivered. The publish gets the next tag.
            let last = self.confirm.filter(|_| mode.is_confirmed);
            client
                .publisher
                .batch
                .nacks
                .extend(last.map(|tag| (self.number, tag + 1)));
        }
        if route.is_empty() && taken > 0 {
            client.stats.counts.received(mode.is_confirmed, 0);
            self.next_mark(client, mode);
            return Ok(());
        }
        let split = || Delayed::split(&route, message.properties, mode.is_mandatory);
        if may_delay && let Some(delayed) = split() {
            let enqueue = || self.enqueue_delayed(client, &delayed, checks, &message, mode, out);
            return run_blocking(publish.body.len(), enqueue);
        }
        let enqueue = || self.enqueue_routed(client, &route, checks, &message, mode, out);
        run_blocking(publish.body.len(), enqueue)?;
        // A route with extra keys does not come from the cache.
        if keys.is_empty() {
            client.publisher.routes.give_back(route);
        }
        Ok(())
    }

    /// Validates and interprets the special properties, in the same order as RabbitMQ.
    fn special(
        &self,
        client: &ClientSession,
        properties: &PropertiesRef<'_>,
    ) -> Result<Special, Fault> {
        let mut special = Special::default();
        if properties.reply_to() == Some(reply_to::PSEUDO_QUEUE) {
            let name = self.reply_address()?;
            let edit = PropertiesEdit::new(properties.as_bytes());
            special.edited = Some(edit.set(Property::ReplyTo, name).to_bytes());
        }
        if let Some(expiration) = properties.expiration() {
            special.expiration_ms = Some(Self::expiration(expiration)?);
        }
        if let Some(user_id) = properties.user_id() {
            Self::check_user_id(client, user_id)?;
        }
        if properties.as_bytes().len() > originals::UNMARKED_BYTES_MAX {
            let so_far = special.edited.as_deref().unwrap_or(properties.as_bytes());
            special.edited = originals::marked(client, so_far).or(special.edited);
        }
        let Some(headers) = properties.headers() else {
            return Ok(special);
        };
        if headers.get(b"CC").is_none() && headers.get(b"BCC").is_none() {
            return Ok(special);
        }
        let table = headers
            .decode()
            .map_err(|e| Fault::hard(ReplyCode::SyntaxError, e.to_string()))?;
        collect_routing_keys(&table, "CC", &mut special.extra_keys)?;
        collect_routing_keys(&table, "BCC", &mut special.extra_keys)?;
        let so_far = special.edited.as_deref().unwrap_or(properties.as_bytes());
        if let Some(hidden) = hide_bcc(so_far) {
            special.edited = Some(hidden);
        }
        Ok(special)
    }

    fn check_user_id(client: &ClientSession, user_id: &[u8]) -> Result<(), Fault> {
        let session = &client.principal;
        if user_id == session.user.as_bytes() || session.impersonator {
            return Ok(());
        }
        Err(Fault::foreign_user_id(user_id, &session.user))
    }

    /// Parses the `expiration` property: milliseconds in decimal digits.
    pub(crate) fn expiration(text: &[u8]) -> Result<u64, Fault> {
        let invalid = |why: String| {
            Fault::precondition(format!(
                "invalid expiration '{}': {why}",
                String::from_utf8_lossy(text)
            ))
        };
        let (negative, digits) = match text {
            [b'-', rest @ ..] => (true, rest),
            [b'+', rest @ ..] => (false, rest),
            all => (false, all),
        };
        let count = digits.iter().take_while(|b| b.is_ascii_digit()).count();
        if count == 0 {
            return Err(invalid("no_integer".into()));
        }
        if let Some(rest) = digits.get(count..).filter(|r| !r.is_empty()) {
            let rest = String::from_utf8_lossy(rest).into_owned();
            return Err(invalid(format!("{{leftover_string,{rest:?}}}")));
        }
        let number = std::str::from_utf8(digits)
            .ok()
            .and_then(|d| d.parse::<u64>().ok());
        match number {
            Some(n) if negative && n > 0 => Err(invalid(format!("{{value_negative,-{n}}}"))),
            Some(n) if n <= EXPIRATION_MS_MAX => Ok(n),
            _ => {
                let digits = String::from_utf8_lossy(digits);
                Err(invalid(format!("{{value_too_large,{digits}}}")))
            }
        }
    }

    /// Counts a publish in the node's and the channel's statistics; in a transaction, at the commit.
    #[inline]
    fn count_publish(
        &mut self,
        client: &mut ClientSession,
        exchange: &[u8],
        body_bytes: usize,
        route: &Route,
        mode: Mode,
    ) {
        if let Some(tx) = &mut self.tx {
            client.stats.counts.sized(body_bytes);
            return tx.note_route(exchange, route, mode.is_mandatory);
        }
        self.count_publish_now(client, exchange, body_bytes, route, mode);
    }

    /// Like [`SessionChannel::count_publish`], for a message that no transaction holds back.
    #[inline]
    pub(in crate::session) fn count_publish_now(
        &mut self,
        client: &mut ClientSession,
        exchange: &[u8],
        body_bytes: usize,
        route: &Route,
        mode: Mode,
    ) {
        client.stats.counts.sized(body_bytes);
        self.flow.skip_confirms(!mode.is_confirmed);
        let vhost = client.principal.vhost.as_str();
        let first = self
            .flow
            .count_publish(client.base.exchange_flows(), vhost, exchange, route);
        self.schedule_stats(client, first);
    }

    /// Numbers a publish that gets a confirm, and returns its channel and tag.
    #[inline]
    pub(in crate::session) fn next_mark(
        &mut self,
        client: &mut ClientSession,
        mode: Mode,
    ) -> Option<(u16, u64)> {
        let tag = self.confirm.as_mut().filter(|_| mode.is_confirmed)?;
        *tag += 1;
        client.publisher.batch.confirm(self.number, *tag);
        Some((self.number, *tag))
    }

    /// Adds a routed message to the batch or the open transaction. Returns an unroutable one to the
    /// client if it is mandatory.
    #[inline]
    fn enqueue_routed(
        &mut self,
        client: &mut ClientSession,
        queues: &[Arc<QueueInfo>],
        checks: Option<Arc<DuplicateChecks>>,
        message: &NewMessage<'_>,
        mode: Mode,
        out: &mut dyn Encoder,
    ) -> Result<(), Fault> {
        let mandatory = mode.is_mandatory;
        if let Some(tx) = &mut self.tx {
            client.stats.counts.received(false, 0);
            let bytes_max = client.parts.queues.transaction_bytes_max();
            tx.note_key(client, message.exchange, message.routing_key);
            tx.publish(queues, checks.as_deref(), message, mandatory, bytes_max)?;
            if queues.is_empty() {
                tx.note_unroutable_key(message.routing_key);
            }
            if mandatory && history::is_only_target(client, queues) {
                tx.return_latest();
            }
            return tx.account(client);
        }
        client
            .stats
            .counts
            .received(mode.is_confirmed, queues.len());
        let mark = self.next_mark(client, mode);
        if queues.is_empty() {
            client.stats.counts.unroutable(mandatory);
            (self.flow).note_unroutable_key(message.routing_key, client.now_ms);
            let first = self.flow.unroutable(mandatory);
            self.schedule_stats(client, first);
            if mandatory {
                self.return_unrouted(client, message, mark, out);
            }
            return Ok(());
        }
        if mandatory && history::is_only_target(client, queues) {
            self.return_unrouted(client, message, mark, out);
        }
        client.enqueue_or_defer(queues, checks, message, mark);
        Ok(())
    }

    /// Like [`SessionChannel::enqueue_routed`], for a route that has delay queues.
    fn enqueue_delayed(
        &mut self,
        client: &mut ClientSession,
        delayed: &Delayed<'_>,
        checks: Option<Arc<DuplicateChecks>>,
        message: &NewMessage<'_>,
        mut mode: Mode,
        out: &mut dyn Encoder,
    ) -> Result<(), Fault> {
        mode.is_mandatory = false;
        // The message may be enqueued twice.
        client.publisher.owned_body = crate::session::publish::owned_body::OwnedBody::None;
        let waiting = delayed.message(message, client.base.now_ms());
        self.enqueue_routed(client, &delayed.queues, checks.clone(), &waiting, mode, out)?;
        if delayed.others.is_empty() {
            return Ok(());
        }
        if let Some(tx) = &mut self.tx {
            let bytes_max = client.parts.queues.transaction_bytes_max();
            tx.publish(
                &delayed.others,
                checks.as_deref(),
                message,
                false,
                bytes_max,
            )?;
            return tx.account(client);
        }
        let tag = self.confirm.filter(|_| mode.is_confirmed);
        let mark = tag.map(|tag| (self.number, tag));
        client.enqueue_or_defer(&delayed.others, checks, message, mark);
        Ok(())
    }

    /// Returns a mandatory message. `mark` is the channel and tag of a publish in confirm mode.
    pub(super) fn return_unrouted(
        &self,
        client: &mut ClientSession,
        message: &NewMessage<'_>,
        mark: Option<(u16, u64)>,
        out: &mut dyn Encoder,
    ) {
        let body: std::borrow::Cow<'_, [u8]> = match message.body {
            [one] => (*one).into(),
            parts => parts.concat().into(),
        };
        let (exchange, routing_key) = (message.exchange, message.routing_key);
        let visible = without_hidden_keys(message.properties);
        let properties = visible.as_deref().unwrap_or(message.properties);
        let content = (exchange, routing_key, properties, &*body);
        let reason = client.return_reason(content);
        if let Some(mark) = mark.filter(|_| client.publisher.orders_returns) {
            let is_oldest = client
                .publisher
                .batch
                .confirms
                .iter()
                .any(|tags| (tags.channel, tags.first) == mark)
                && client
                    .publisher
                    .confirms
                    .unconfirmed(self.number, self.generation)
                    == 0;
            if !is_oldest {
                client.publisher.batch.bytes +=
                    client.publisher.returns.hold(mark, reason, content);
                return;
            }
            client.publisher.returns.note_sent(mark);
        }
        out.unroutable(self.number, reason, content);
    }
}

impl ClientSession {
    /// Checks the permission to publish and returns the destination queues, with their checks for
    /// duplicates.
    #[inline(always)]
    pub(super) fn route(
        &mut self,
        publish: &Publish<'_>,
        extra_keys: &[&[u8]],
        properties: &PropertiesRef<'_>,
    ) -> Result<Routed, Fault> {
        self.await_metadata()?;
        let version = self.publisher.routes.follow(&self.base.topology);
        if extra_keys.is_empty()
            && let Some(route) =
                self.publisher
                    .routes
                    .get(version, publish.exchange, publish.routing_key)
        {
            return Ok(Routed::cached(route, None));
        }
        self.route_after_miss(version, publish, extra_keys, properties)
    }

    /// [`ClientSession::route`] without a plain cached route, under the topology's `version`.
    fn route_after_miss(
        &mut self,
        version: u64,
        publish: &Publish<'_>,
        extra_keys: &[&[u8]],
        properties: &PropertiesRef<'_>,
    ) -> Result<Routed, Fault> {
        if extra_keys.is_empty()
            && let Some((route, checks)) = self
                .publisher
                .routes
                .get_checked(publish.exchange, publish.routing_key)
        {
            return Ok(Routed::cached(route, Some(checks)));
        }
        let attributes = Attributes::new(properties);
        let moves = self.parts.queues.moves_version();
        let mut budget = Budget::default();
        let routed = self.authorized(|client| {
            let route = || {
                crate::session::publish::routing::route(
                    client,
                    publish.exchange,
                    publish.routing_key,
                    extra_keys,
                    &attributes,
                    &mut budget,
                )
            };
            // One frame can publish many messages, as the COMMIT of STOMP does.
            let is_overdue = client.flow.is_read_overdue();
            run_blocking(if is_overdue { LONG_BYTES } else { 0 }, route)
        });
        self.flow.count_steps(budget.used());
        let (route, checks, validity) = routed?;
        let cacheable = validity != Validity::OneMessage;
        self.submit_if_moved(moves);
        if !cacheable && self.take_history_passes(&route)? {
            return self.route(publish, extra_keys, properties);
        }
        if cacheable && extra_keys.is_empty() && publish.routing_key.len() <= KEY_BYTES_MAX {
            let (exchange, key, route) = (publish.exchange, publish.routing_key, route.clone());
            match checks.clone() {
                None => self.publisher.routes.put(version, exchange, key, route),
                Some(checks) => self
                    .publisher
                    .routes
                    .put_checked(exchange, key, (route, checks)),
            }
            self.publisher.routes.follows_any_change |= validity == Validity::UntilAnyChange;
        }
        // No route through a delayed exchange can be cached.
        Ok(Routed {
            route,
            checks,
            may_delay: !cacheable,
        })
    }

    /// Returns an unroutable message at once.
    pub(crate) fn return_message(&self, channel: u16, content: Content<'_>, out: &mut dyn Encoder) {
        out.unroutable(channel, self.return_reason(content), content);
    }

    fn return_reason(&self, (exchange, routing_key, properties, _): Content<'_>) -> &'static str {
        let is_unbound = self.principal.is_mover
            && !exchange.is_empty()
            && super::mover::is_unbound(self, exchange, routing_key, properties);
        if is_unbound {
            leveret_topology::NO_BINDINGS
        } else {
            ReplyCode::NoRoute.name()
        }
    }
}

/// Collects the routing keys of a CC or BCC header (RabbitMQ extension, sender-selected
/// distribution).
fn collect_routing_keys(
    headers: &FieldTable,
    name: &str,
    keys: &mut Vec<Vec<u8>>,
) -> Result<(), Fault> {
    let Some(value) = headers.get(name) else {
        return Ok(());
    };
    let wrong = |value: &FieldValue| {
        Fault::precondition(format!(
            "invalid message: {{unacceptable_type_in_header,\"{name}\",{}}}",
            value.type_name()
        ))
    };
    let Some(items) = value.as_array() else {
        return Err(wrong(value));
    };
    for item in items {
        // RabbitMQ skips entries that are not strings.
        keys.extend(item.as_longstr().map(<[u8]>::to_vec));
    }
    Ok(())
}
