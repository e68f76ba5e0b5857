//! Moves the messages of queues, one queue after the other.

use std::collections::BTreeMap;
use std::time::Duration;

use leveret_amqp_codec::method::{BasicAck, BasicGet, BasicPublish, ConfirmSelect};
use leveret_amqp_codec::{FieldTable, Method};
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{Client, Closed, Delivery, Event, short};
use leveret_transfer::{AckMode, Failure, Forward, Plan, Watch, transfer};
use tokio::time::{Instant, timeout};

use super::error::{IDLE_TIMEOUT, MoveError, SILENT_MAX, closed};
use super::headers::properties;
use super::http::Http;
use super::leftovers::Leftover;
use super::pair::{NAME, Pair, counts, refused_login};
use super::progress::Progress;
use super::queues::Queue;
use super::state::State;

/// The limit on messages in flight, and therefore on duplicates after an interrupted run.
pub const WINDOW: u16 = 500;
/// Timeout for a reply from the source.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on connection attempts per queue.
const ATTEMPTS_MAX: u32 = 6;
/// No further attempt starts once the repeated attempts have moved no message for this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The time that the source may take to remove the consumer of an earlier attempt.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// Queues in which the last pass still found messages, so the source may get more.
    pub busy: Vec<String>,
    /// The messages that the source has after the last pass.
    pub leftovers: Vec<Leftover>,
}

impl Outcome {
    /// Whether all messages have arrived.
    pub fn is_complete(&self) -> bool {
        self.failures.is_empty()
            && self.busy.is_empty()
            && self.leftovers.is_empty()
            && self.served.values().all(|ready| *ready == 0)
    }
}

/// Moves queues, one after the other.
pub struct Mover<'a> {
    source_api: &'a Http,
    /// The destination's API, unless its length limits may drop messages.
    limits_api: Option<&'a Http>,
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

impl<'a> Mover<'a> {
    /// Creates a mover between two brokers.
    pub fn new(
        source_api: &'a Http,
        limits_api: Option<&'a Http>,
        from: Uri,
        to: Uri,
        may_say_who: bool,
        progress: Progress,
        state: &'a mut State,
    ) -> Mover<'a> {
        Mover {
            source_api,
            limits_api,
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
        if queue.is_paused || self.outcome.failures.contains_key(&shown) {
            return Ok(0);
        }
        self.progress.at(&shown);
        let before = self.state.moved(&queue.vhost, &queue.name);
        let mut attempt = 0;
        let (mut progress, mut progress_at) = (before, Instant::now());
        loop {
            let error = match self.once(queue).await {
                Ok(()) => break,
                Err(error) => error,
            };
            // Dropping the connections requeues the in-flight messages at the source.
            self.pair = None;
            match error {
                MoveError::All(why) => return Err(why),
                MoveError::Queue(why) => {
                    self.progress.line(&format!("{shown}: {why}"));
                    self.outcome.failures.insert(shown.clone(), why);
                    break;
                }
                MoveError::Connection(why) => {
                    attempt += 1;
                    self.progress.line(&format!("{shown}: {why}"));
                    let moved = self.state.moved(&queue.vhost, &queue.name);
                    if attempt == 1 || moved > progress {
                        (progress, progress_at) = (moved, Instant::now());
                    }
                    if attempt >= ATTEMPTS_MAX || progress_at.elapsed() >= STALL_TIMEOUT {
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

    /// Closes the connections, which send no heartbeats between passes.
    pub async fn disconnect(&mut self) {
        if let Some(pair) = self.pair.take() {
            // Nothing is in flight, so errors on close do not matter.
            let _ = pair.source.close().await;
            let _ = pair.destination.close().await;
        }
    }

    async fn connected(&mut self, vhost: &str) -> Result<(), MoveError> {
        if self.pair.as_ref().is_some_and(|pair| pair.vhost == vhost) {
            return Ok(());
        }
        self.disconnect().await;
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
        if pair.is_one(self.source_api).await? {
            let why = "--from and --to lead to the same broker, or to nodes of one cluster";
            return Err(MoveError::All(why.to_owned()));
        }
        self.pair = Some(pair);
        Ok(())
    }

    async fn once(&mut self, queue: &Queue) -> Result<(), MoveError> {
        self.connected(&queue.vhost).await?;
        let Some(pair) = &mut self.pair else {
            return Err(MoveError::Connection(
                "the connections to the brokers are not open".to_owned(),
            ));
        };
        let (source, destination) = (&mut pair.source, &mut pair.destination);
        let (vhost, name) = (&queue.vhost, &queue.name);
        let mut silent = 0;
        let mut again = None;
        let was_served = self.outcome.served.remove(&queue.to_string()).is_some();
        loop {
            let (mut waiting, mut consumers) = counts(source, name, queue.messages == 0).await?;
            let deadline = Instant::now() + CANCEL_TIMEOUT;
            let may_be_own = !was_served && self.state.has_begun(vhost, name);
            while consumers > 0 && may_be_own && Instant::now() < deadline {
                tokio::time::sleep(CANCEL_TIMEOUT / 40).await;
                (waiting, consumers) = counts(source, name, queue.messages == 0).await?;
            }
            if consumers > 0 {
                self.outcome.served.insert(queue.to_string(), waiting);
                break;
            }
            if waiting == 0 {
                break;
            }
            if let Some(api) = self.limits_api {
                super::limits::check(self.source_api, api, queue, waiting).await?;
            }
            let may_be_here = match again {
                Some(again) => again,
                None => self.state.begin(vhost, name).map_err(MoveError::All)?,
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
            let moved = if queue.auto_delete {
                by_get(source, destination, waiting, &mut watching).await
            } else {
                by_consumer(source, destination, waiting, &mut watching).await
            };
            if let Some(error) = watching.error {
                return Err(MoveError::All(error));
            }
            if !moved? {
                // Other consumers may have taken the counted messages, or may get all deliveries.
                silent = if self.state.moved(vhost, name) > before {
                    0
                } else {
                    silent + 1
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
            Some(_) => self.state.end(vhost, name).map_err(MoveError::All),
            None => Ok(()),
        }
    }
}

/// Moves messages with a consumer. Returns false if the source timed out before `limit`.
async fn by_consumer(
    source: &mut Client,
    destination: &mut Client,
    limit: u64,
    watching: &mut Watching<'_>,
) -> Result<bool, MoveError> {
    let plan = Plan {
        queue: &watching.queue.name,
        arguments: &FieldTable::new(),
        ack_mode: AckMode::OnConfirm,
        prefetch: u16::try_from(limit).unwrap_or(WINDOW).min(WINDOW),
        limit: Some(limit),
        refusal_fails: true,
        patience: Some(IDLE_TIMEOUT),
    };
    match transfer(source, destination, &plan, watching).await {
        Ok(()) => Ok(true),
        Err(Failure::Silent) => Ok(false),
        Err(failure) => Err(failure.into()),
    }
}

/// Moves messages with basic.get, because cancelling a consumer would delete an auto-delete queue.
/// Returns true when done.
async fn by_get(
    source: &mut Client,
    destination: &mut Client,
    limit: u64,
    watching: &mut Watching<'_>,
) -> Result<bool, MoveError> {
    let to_us = |why: Closed| closed("source", why);
    let from_us = |why: Closed| closed("destination", why);
    let select = destination.call(ConfirmSelect { no_wait: false }).await;
    select.map_err(from_us)?;
    for _ in 0..limit {
        source.put(BasicGet {
            queue: short(&watching.queue.name).map_err(to_us)?,
            ..Default::default()
        });
        let late = || MoveError::Connection("timed out waiting for a reply".to_owned());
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
