//! Lists the source's queues and moves their messages.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{Client, Closed, Delivery, Event, short};
use leveret_protocol::method::{
    BasicAck, BasicGet, BasicPublish, ConfirmSelect, QueueDeclare, QueueDelete,
};
use leveret_protocol::properties::{PropertiesEdit, PropertiesRef, Property};
use leveret_protocol::{FieldTable, FieldValue, Method, ReplyCode};
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::http::{Http, quote};
use super::progress::Progress;
use super::state::State;
use super::{count, text};
use crate::definition::{AckMode, Forward};
use crate::transfer::{Failure, Plan, Watch, transfer};

/// The limit on messages in flight, and therefore on duplicates after an interrupted run.
pub const WINDOW: u16 = 500;
/// The header that marks a possible duplicate.
pub const AGAIN_HEADER: &str = "x-leveret-migrated-again";
/// The new name of the `CC` header, which would otherwise route the message again.
pub const CC_HEADER: &str = "x-leveret-original-cc";
/// The header that keeps a message's `user_id` when the migrating user may not set it.
pub const USER_HEADER: &str = "x-leveret-original-user-id";
/// The exchange and routing key of a message. The destination applies and removes this header.
const ORIGIN_HEADER: &str = "x-leveret-origin";
/// Timeout for a source queue that has messages but delivers none.
const PATIENCE: Duration = Duration::from_secs(3);
/// The limit on consecutive rounds without progress.
const SILENT_MAX: u32 = 10;
/// Timeout for a reply from the source.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on connection attempts per queue.
const ATTEMPTS_MAX: u32 = 6;
/// The time that the source may take to remove the consumer of an earlier attempt.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);
/// The prefix of the queues that a live migration creates for its own use.
pub const OWN_PREFIX: &str = "leveret-migrate.";
/// The client-provided connection name.
pub const NAME: &str = "leveret migrate";

/// A queue of the source.
#[derive(Debug, Clone)]
pub struct Queue {
    /// Its virtual host.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// The message count from the source's statistics.
    pub messages: u64,
    /// The consumer count from the source's statistics.
    pub consumers: u64,
    /// The queue is auto-delete, so the migration must not consume from it.
    pub auto_delete: bool,
    /// The reason for skipping the queue, if any.
    pub why_not: Option<&'static str>,
}

impl Queue {
    /// Its virtual host and name.
    pub fn key(&self) -> (&str, &str) {
        (&self.vhost, &self.name)
    }
}

impl fmt::Display for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.vhost, self.name)
    }
}

/// The reason for skipping a queue; `None` if it is moved.
pub fn why_not(name: &str, kind: Option<&str>, exclusive: bool) -> Option<&'static str> {
    let is_reply = name
        .strip_prefix("reply_")
        .is_some_and(|id| id.len() == 32 && id.bytes().all(|b| b.is_ascii_hexdigit()));
    if exclusive {
        Some("it is exclusive to a connection of the source")
    } else if kind == Some("stream") {
        Some("it is a stream, which keeps its messages: whoever reads it declares a new one here")
    } else if name.starts_with(OWN_PREFIX) {
        Some("it belongs to a live migration")
    } else if is_reply {
        Some("it is a reply queue: its service makes a new one when it connects here")
    } else if name.starts_with("amq.") {
        Some("the source has named it for one client")
    } else {
        None
    }
}

/// The queues of the source.
///
/// # Errors
/// The source is unreachable or refuses the request.
pub async fn list(source: &Http, vhost: Option<&str>) -> Result<Vec<Queue>, String> {
    const COLUMNS: &str = "vhost,name,messages,consumers,exclusive,auto_delete,type,arguments";
    let place = vhost.map_or_else(String::new, |vhost| format!("/{}", quote(vhost)));
    let listed = source
        .get(&format!("/queues{place}?columns={COLUMNS}"))
        .await?;
    let items = listed.as_array().ok_or("the source lists no queues")?;
    let mut queues: Vec<Queue> = items.iter().map(queue).collect();
    queues.sort_unstable_by(|a, b| (&a.vhost, &a.name).cmp(&(&b.vhost, &b.name)));
    Ok(queues)
}

fn queue(item: &Value) -> Queue {
    let flag = |name: &str| item.get(name) == Some(&Value::Bool(true));
    let argument = item.get("arguments").and_then(|a| a.get("x-queue-type"));
    let kind = match text(item, "type") {
        "" => argument.and_then(Value::as_str),
        kind => Some(kind),
    };
    let name = text(item, "name").to_owned();
    Queue {
        vhost: text(item, "vhost").to_owned(),
        why_not: why_not(&name, kind, flag("exclusive")),
        name,
        messages: count(item, "messages"),
        consumers: count(item, "consumers"),
        auto_delete: flag("auto_delete"),
    }
}

/// The data for the final report.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Messages that may be duplicates.
    pub again: u64,
    /// Messages whose `CC` header was renamed.
    pub renamed: u64,
    /// Messages whose `user_id` was moved to a header.
    pub anonymous: u64,
    /// Queues that were left to their consumers at the source, with their ready messages.
    pub served: BTreeMap<String, u64>,
    /// Queues that were not moved completely, with the reasons.
    pub failures: BTreeMap<String, String>,
}

/// An error while moving a queue, by scope.
enum Trouble {
    /// Only this queue is affected.
    Queue(String),
    /// A connection was lost; a retry may succeed.
    Connection(String),
    /// The migration cannot continue.
    All(String),
}

fn closed(side: &str, closed: Closed) -> Trouble {
    match closed {
        // The node is stopping or an operator closed the connection, so the queue is not at fault.
        _ if closed.is(ReplyCode::ConnectionForced) => {
            Trouble::Connection(format!("{side}: {closed}"))
        }
        Closed::Refused(..) => Trouble::Queue(format!("{side}: {closed}")),
        Closed::Lost(why) => Trouble::Connection(format!("{side}: {why}")),
    }
}

impl From<Failure> for Trouble {
    fn from(failure: Failure) -> Trouble {
        match failure {
            Failure::Source(why) => closed("source", why),
            Failure::Destination(why) => closed("destination", why),
            Failure::Cancelled => Trouble::Connection(failure.to_string()),
            Failure::Refused => Trouble::Queue(
                "the destination refuses a message: the queue has reached its length limit"
                    .to_owned(),
            ),
            Failure::Silent => Trouble::Queue(format!(
                "the source has messages and gave none out for {} s: a single active consumer has them, most likely",
                PATIENCE.as_secs() * u64::from(SILENT_MAX)
            )),
            Failure::Unroutable(_) => Trouble::Queue(failure.to_string()),
        }
    }
}

struct Pair {
    vhost: String,
    source: Client,
    destination: Client,
}

impl Pair {
    /// Detects that both connections reach the same broker, by declaring a queue at the destination
    /// and looking it up at the source.
    async fn is_one(&mut self) -> Result<bool, Trouble> {
        let to_us = |why: Closed| closed("source", why);
        let from_us = |why: Closed| closed("destination", why);
        let mine = QueueDeclare {
            exclusive: true,
            ..Default::default()
        };
        let queue = match self.destination.call(mine).await {
            Ok(Method::QueueDeclareOk(ok)) => ok.queue,
            Ok(other) => {
                return Err(Trouble::Connection(format!(
                    "destination: {}",
                    other.name()
                )));
            }
            Err(why) if why.is(ReplyCode::AccessRefused) => {
                // Skip the check for a user who may only publish.
                self.destination.open_again().await.map_err(from_us)?;
                return Ok(false);
            }
            Err(why) => return Err(from_us(why)),
        };
        let there = QueueDeclare {
            queue: queue.clone(),
            passive: true,
            ..Default::default()
        };
        let is_one = match self.source.call(there).await {
            Ok(_) => true,
            Err(why) if why.is(ReplyCode::ResourceLocked) => true,
            Err(why) if why.is(ReplyCode::NotFound) => {
                self.source.open_again().await.map_err(to_us)?;
                false
            }
            Err(why) => return Err(to_us(why)),
        };
        let delete = QueueDelete {
            queue,
            ..Default::default()
        };
        self.destination.call(delete).await.map_err(from_us)?;
        Ok(is_one)
    }
}

/// Moves queues, one after the other.
pub struct Mover<'a> {
    from: Uri,
    to: Uri,
    may_say_who: bool,
    progress: Progress,
    state: &'a mut State,
    pair: Option<Pair>,
    outcome: Outcome,
}

struct Watching<'a> {
    queue: &'a Queue,
    /// Redelivered messages may already be at the destination.
    again: bool,
    may_say_who: bool,
    user: &'a str,
    progress: &'a mut Progress,
    state: &'a mut State,
    outcome: &'a mut Outcome,
    error: Option<String>,
}

impl Watch for Watching<'_> {
    fn forward(&mut self, delivery: &Delivery) -> Result<Forward, Closed> {
        if let Some(error) = &self.error {
            return Err(Closed::Lost(error.clone()));
        }
        let publish = BasicPublish {
            routing_key: short(&self.queue.name)?,
            mandatory: true,
            ..Default::default()
        };
        let only_user = (!self.may_say_who).then_some(self.user);
        let changed = properties(
            delivery,
            &self.queue.name,
            self.again,
            only_user,
            self.outcome,
        );
        Ok((publish, changed))
    }

    fn moved(&mut self, messages: u64) {
        self.progress.add(messages);
        let added = self
            .state
            .add(&self.queue.vhost, &self.queue.name, messages);
        self.error = self.error.take().or(added.err());
    }

    fn blocked(&mut self, blocked: bool) {
        if blocked {
            self.progress
                .line("The destination blocks publishers because of a memory or disk alarm.");
        }
    }
}

/// The properties of a message that moves to `queue`, if they have to change. With `again`, a
/// redelivery is marked. `only_user` is the one `user_id` that the destination accepts, if any.
pub fn properties(
    delivery: &Delivery,
    queue: &str,
    again: bool,
    only_user: Option<&str>,
    outcome: &mut Outcome,
) -> Option<Vec<u8>> {
    let raw = PropertiesRef::new(&delivery.content.properties);
    let again = again && delivery.redelivered;
    let renamed = raw
        .headers()
        .is_some_and(|headers| headers.get(b"CC").is_some());
    let user = raw
        .user_id()
        .filter(|user| only_user.is_some_and(|only| *user != only.as_bytes()));
    let has_route =
        !delivery.exchange.is_empty() || delivery.routing_key.as_bytes() != queue.as_bytes();
    let has_route = has_route
        || raw
            .headers()
            .is_some_and(|all| all.get(ORIGIN_HEADER.as_bytes()).is_some());
    if !has_route && !again && !renamed && user.is_none() {
        return None;
    }
    let mut headers = raw.decode_headers().ok()?;
    let mut edit = PropertiesEdit::new(&delivery.content.properties);
    if has_route {
        let route = [&delivery.exchange, &delivery.routing_key];
        while headers.remove(ORIGIN_HEADER).is_some() {}
        headers.insert(
            ORIGIN_HEADER,
            route
                .map(|it| FieldValue::LongStr(it.as_bytes().to_vec()))
                .to_vec(),
        );
    }
    if again {
        headers.insert(AGAIN_HEADER, true);
        outcome.again += 1;
    }
    if renamed && let Some(value) = headers.remove("CC") {
        headers.insert(CC_HEADER, value);
        outcome.renamed += 1;
    }
    if let Some(user) = user {
        headers.insert(USER_HEADER, FieldValue::LongStr(user.to_vec()));
        edit = edit.remove(Property::UserId);
        outcome.anonymous += 1;
    }
    Some(edit.headers(&headers).to_bytes())
}

impl<'a> Mover<'a> {
    /// Creates a mover between two brokers.
    pub fn new(
        from: Uri,
        to: Uri,
        may_say_who: bool,
        progress: Progress,
        state: &'a mut State,
    ) -> Mover<'a> {
        Mover {
            from,
            to,
            may_say_who,
            progress,
            state,
            pair: None,
            outcome: Outcome::default(),
        }
    }

    /// Returns the data for the final report.
    pub fn end(self) -> Outcome {
        self.outcome
    }

    /// Moves a queue's messages and returns their number. A failure of this queue alone is recorded
    /// in the outcome.
    ///
    /// # Errors
    /// The migration cannot continue.
    pub async fn queue(&mut self, queue: &Queue) -> Result<u64, String> {
        let shown = queue.to_string();
        if self.outcome.failures.contains_key(&shown) {
            return Ok(0);
        }
        self.progress.at(&shown);
        let before = self.state.moved(&queue.vhost, &queue.name);
        let mut attempt = 0;
        loop {
            let trouble = match self.once(queue).await {
                Ok(()) => break,
                Err(trouble) => trouble,
            };
            // Dropping the connections requeues the in-flight messages at the source.
            self.pair = None;
            match trouble {
                Trouble::All(why) => return Err(why),
                Trouble::Queue(why) => {
                    self.progress.line(&format!("{shown}: {why}"));
                    self.outcome.failures.insert(shown.clone(), why);
                    break;
                }
                Trouble::Connection(why) => {
                    attempt += 1;
                    self.progress.line(&format!("{shown}: {why}"));
                    if attempt >= ATTEMPTS_MAX {
                        return Err(why);
                    }
                    tokio::time::sleep(Duration::from_secs(attempt.into())).await;
                }
            }
        }
        let moved = self.state.moved(&queue.vhost, &queue.name) - before;
        if moved > 0 {
            self.progress
                .line(&format!("{shown}: {moved} messages moved"));
        }
        Ok(moved)
    }

    async fn connected(&mut self, vhost: &str) -> Result<(), Trouble> {
        if self.pair.as_ref().is_some_and(|pair| pair.vhost == vhost) {
            return Ok(());
        }
        if let Some(pair) = self.pair.take() {
            // Nothing is in flight, so errors on close do not matter.
            let _ = pair.source.close().await;
            let _ = pair.destination.close().await;
        }
        let source = Client::connect(&self.from, vhost, NAME).await;
        let source = source.map_err(|why| refused_login("source", why, ""))?;
        let destination = Client::connect(&self.to, vhost, NAME).await;
        let destination = destination.map_err(|why| {
            let hint =
                " (the definitions may have changed this user's password: it is the source's now)";
            refused_login("destination", why, hint)
        })?;
        if !destination.serves_movers() {
            self.progress.line("The destination is not Leveret 0.3.0 or later: messages lose their exchange and routing key.");
        }
        let mut pair = Pair {
            vhost: vhost.to_owned(),
            source,
            destination,
        };
        if pair.is_one().await? {
            let why = "--from and --to lead to the same broker, or to nodes of one cluster";
            return Err(Trouble::All(why.to_owned()));
        }
        self.pair = Some(pair);
        Ok(())
    }

    async fn once(&mut self, queue: &Queue) -> Result<(), Trouble> {
        self.connected(&queue.vhost).await?;
        let Some(pair) = &mut self.pair else {
            return Err(Trouble::Connection("no connection".to_owned()));
        };
        let (source, destination) = (&mut pair.source, &mut pair.destination);
        let (vhost, name) = (&queue.vhost, &queue.name);
        let mut silent = 0;
        let mut again = None;
        let was_served = self.outcome.served.remove(&queue.to_string()).is_some();
        loop {
            let (mut waiting, mut consumers) = counts(source, name).await?;
            let deadline = Instant::now() + CANCEL_TIMEOUT;
            let may_be_own = !was_served && self.state.has_begun(vhost, name);
            while consumers > 0 && may_be_own && Instant::now() < deadline {
                tokio::time::sleep(CANCEL_TIMEOUT / 40).await;
                (waiting, consumers) = counts(source, name).await?;
            }
            if consumers > 0 {
                self.outcome.served.insert(queue.to_string(), waiting);
                break;
            }
            if waiting == 0 {
                break;
            }
            let may_be_here = match again {
                Some(again) => again,
                None => self.state.begin(vhost, name).map_err(Trouble::All)?,
            };
            // Any failure from here on may cause duplicates.
            again = Some(true);
            let before = self.state.moved(vhost, name);
            let mut watching = Watching {
                queue,
                again: may_be_here,
                may_say_who: self.may_say_who,
                user: self.to.login().0,
                progress: &mut self.progress,
                state: self.state,
                outcome: &mut self.outcome,
                error: None,
            };
            let moved = match queue.auto_delete {
                true => by_get(source, destination, waiting, &mut watching).await,
                false => by_consumer(source, destination, waiting, &mut watching).await,
            };
            if let Some(error) = watching.error {
                return Err(Trouble::All(error));
            }
            if !moved? {
                // Other consumers may have taken the counted messages, or may get all deliveries.
                silent = match self.state.moved(vhost, name) > before {
                    true => 0,
                    false => silent + 1,
                };
                if silent >= SILENT_MAX {
                    return Err(Failure::Silent.into());
                }
            }
            // Closing the channel completes the acks and requeues the remaining messages.
            source.reopen().await.map_err(|why| closed("source", why))?;
            let reopened = destination.reopen().await;
            reopened.map_err(|why| closed("destination", why))?;
            if silent == 0 {
                break;
            }
        }
        match again {
            Some(_) => self.state.end(vhost, name).map_err(Trouble::All),
            None => Ok(()),
        }
    }
}

/// The ready messages and the consumers of a source queue; 0 if it no longer exists.
async fn counts(source: &mut Client, name: &str) -> Result<(u64, u32), Trouble> {
    let to_us = |why: Closed| closed("source", why);
    let declare = QueueDeclare {
        queue: short(name).map_err(to_us)?,
        passive: true,
        ..Default::default()
    };
    match source.call(declare).await {
        Ok(Method::QueueDeclareOk(ok)) => Ok((ok.message_count.into(), ok.consumer_count)),
        Ok(other) => Err(Trouble::Connection(format!("source: {}", other.name()))),
        Err(why) if is_gone(&why) => {
            // The queue was deleted meanwhile, probably by auto-delete.
            source.open_again().await.map_err(to_us)?;
            Ok((0, 0))
        }
        Err(why) => Err(to_us(why)),
    }
}

/// Whether the error means that the queue does not exist. RabbitMQ uses the same code when a
/// queue's node is down or unresponsive, but then its messages still exist.
pub fn is_gone(why: &Closed) -> bool {
    matches!(why, Closed::Refused(_, text) if text.starts_with("NOT_FOUND - no queue "))
}

/// Moves messages with a consumer. Returns false if the source timed out before `limit`.
async fn by_consumer(
    source: &mut Client,
    destination: &mut Client,
    limit: u64,
    watching: &mut Watching<'_>,
) -> Result<bool, Trouble> {
    let plan = Plan {
        queue: &watching.queue.name,
        arguments: &FieldTable::new(),
        ack_mode: AckMode::OnConfirm,
        prefetch: u16::try_from(limit).unwrap_or(WINDOW).min(WINDOW),
        limit: Some(limit),
        refusal_fails: true,
        patience: Some(PATIENCE),
    };
    match transfer(source, destination, &plan, watching).await {
        Ok(()) => Ok(true),
        Err(Failure::Silent) => Ok(false),
        Err(failure) => Err(failure.into()),
    }
}

fn refused_login(side: &str, why: Closed, hint: &str) -> Trouble {
    match why.is(ReplyCode::AccessRefused) {
        true => Trouble::All(format!("{side}: {why}{hint}")),
        false => closed(side, why),
    }
}

/// Moves messages with basic.get, because cancelling a consumer would delete an auto-delete queue.
/// Returns true when done.
async fn by_get(
    source: &mut Client,
    destination: &mut Client,
    limit: u64,
    watching: &mut Watching<'_>,
) -> Result<bool, Trouble> {
    let to_us = |why: Closed| closed("source", why);
    let from_us = |why: Closed| closed("destination", why);
    let select = destination.call(ConfirmSelect { no_wait: false }).await;
    select.map_err(from_us)?;
    for _ in 0..limit {
        source.put(BasicGet {
            queue: short(&watching.queue.name).map_err(to_us)?,
            ..Default::default()
        });
        let late = || Trouble::Connection("timed out waiting for a reply".to_owned());
        let got = async {
            loop {
                match source.step(true).await? {
                    Some(Event::Delivery(delivery)) => return Ok(Some(delivery)),
                    Some(Event::Method(Method::BasicGetEmpty(_))) => return Ok(None),
                    _ => {}
                }
            }
        };
        let got: Result<Option<Delivery>, Closed> =
            timeout(ANSWER_TIMEOUT, got).await.map_err(|_| late())?;
        let Some(delivery) = got.map_err(to_us)? else {
            return Ok(true);
        };
        let (publish, properties) = watching.forward(&delivery).map_err(to_us)?;
        let properties = properties
            .as_deref()
            .unwrap_or(&delivery.content.properties);
        destination.publish(publish, properties, &delivery.content.body);
        // An alarm may delay the confirm, so keep sending heartbeats to the source.
        loop {
            let event = tokio::select! {
                biased;
                event = destination.step(true) => event.map_err(from_us)?,
                beat = source.step(false) => beat.map_err(to_us)?,
            };
            match event {
                Some(Event::Method(Method::BasicAck(_))) => break,
                Some(Event::Method(Method::BasicNack(_))) => return Err(Failure::Refused.into()),
                Some(Event::Returned(code, text)) => {
                    return Err(Failure::Unroutable(format!("{code} {text}")).into());
                }
                _ => {}
            }
        }
        source.put(BasicAck {
            delivery_tag: delivery.tag,
            multiple: false,
        });
        watching.moved(1);
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use leveret_protocol::encode::put_method;
    use leveret_protocol::method::{ChannelClose, ChannelOpenOk};
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// The result of `counts` when the source replies 404 with this text.
    async fn waiting_when(text: &str) -> Result<(u64, u32), Trouble> {
        let (stream, mut peer) = tokio::io::duplex(1 << 16);
        let close = ChannelClose {
            reply_code: ReplyCode::NotFound.code(),
            reply_text: ReplyCode::NotFound.text(text),
            ..Default::default()
        };
        let mut answers = Vec::new();
        put_method(&mut answers, 1, &close.into());
        put_method(&mut answers, 1, &ChannelOpenOk::default().into());
        peer.write_all(&answers).await.unwrap();
        counts(&mut Client::over(Box::new(stream)), "q").await
    }

    #[tokio::test]
    async fn unavailable_queue_is_not_treated_as_deleted() {
        let gone = waiting_when("no queue 'q' in vhost '/'").await;
        assert!(matches!(gone, Ok((0, 0))));
        for text in [
            "home node 'rabbit@b' of durable queue 'q' in vhost '/' is down or inaccessible",
            "failed to perform operation on queue 'q' in vhost '/' due to timeout",
        ] {
            let down = waiting_when(text).await;
            assert!(matches!(down, Err(Trouble::Queue(why)) if why.contains(text)));
        }
    }

    #[test]
    fn skipped_queues_have_a_reason() {
        assert_eq!(why_not("q", Some("classic"), false), None);
        assert_eq!(why_not("reply_to_me", None, false), None);
        for (name, kind, exclusive) in [
            ("q", None, true),
            ("q", Some("stream"), false),
            (
                "reply_0123456789abcdef0123456789abcdef",
                Some("classic"),
                false,
            ),
            ("amq.gen-x", None, false),
        ] {
            assert!(why_not(name, kind, exclusive).is_some(), "{name}");
        }
    }

    #[test]
    fn forced_close_is_a_connection_error() {
        let refused =
            |code: ReplyCode| closed("source", Closed::Refused(code.code(), "why".into()));
        assert!(matches!(
            refused(ReplyCode::ConnectionForced),
            Trouble::Connection(_)
        ));
        assert!(matches!(
            refused(ReplyCode::AccessRefused),
            Trouble::Queue(_)
        ));
    }
}
