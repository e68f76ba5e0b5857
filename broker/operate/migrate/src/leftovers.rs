//! Finds the messages that are still at the source.
//!
//! AMQP counts only ready messages. The HTTP API also counts those that are unacked, or wait for a
//! retry, a dead-letter target or the delay of an exchange.

use std::time::Duration;

use tokio::time::timeout;

use super::http::{Http, in_vhost};
use super::queues::{self, Queue};
use super::{count, text};

/// RabbitMQ updates the counts of a quorum queue every 5 s.
const QUORUM_LAG: Duration = Duration::from_secs(6);
/// The time for the last acks and dead letters to arrive, where the counts are current.
const SETTLE_TIME: Duration = Duration::from_millis(250);
/// Timeout for the listings of one survey.
const LIST_TIMEOUT: Duration = Duration::from_secs(120);

/// Messages that stay in one queue or exchange of the source for one reason.
#[derive(Debug)]
pub struct Leftover {
    /// The queue or exchange, the count, the reason and the remedy.
    pub text: String,
    /// Whether a migration moves the messages once the source's clients have stopped.
    pub is_movable: bool,
}

/// The part of the source that a complete migration leaves empty.
pub struct Survey<'a> {
    pub source: &'a Http,
    pub vhost: Option<&'a str>,
    /// Whether a queue's messages have to move.
    pub covers: &'a dyn Fn(&Queue) -> bool,
    /// Whether the messages of a queue that is not covered make the migration incomplete.
    pub owes: &'a dyn Fn(&Queue) -> bool,
}

impl Survey<'_> {
    /// The time after which the source's counts of `queues` reflect a change.
    pub async fn lag(&self, queues: &[Queue]) -> Duration {
        if !queues.iter().any(|queue| queue.is_quorum) {
            return SETTLE_TIME;
        }
        match timeout(LIST_TIMEOUT, self.source.get("/overview")).await {
            Ok(Ok(overview)) if overview["product_name"] == "Leveret" => SETTLE_TIME,
            _ => QUORUM_LAG,
        }
    }

    /// Lists the leftovers. A queue that reports no counts is one.
    pub async fn run(&self) -> Result<Vec<Leftover>, String> {
        let found = timeout(LIST_TIMEOUT, self.find()).await;
        found
            .unwrap_or_else(|_| Err("timed out".to_owned()))
            .map_err(|why| format!("cannot count the messages at the source: {why}"))
    }

    async fn find(&self) -> Result<Vec<Leftover>, String> {
        // Exchanges come first, because a delayed message that becomes due enters a queue.
        let place = in_vhost(self.vhost);
        let path = format!("/exchanges{place}?columns=vhost,name,messages_delayed,delay_queue");
        let exchanges = self.source.get(&path).await?;
        let mut found = Vec::new();
        for exchange in exchanges.as_array().ok_or("it lists no exchanges")? {
            let delayed = count(exchange, "messages_delayed");
            // Leveret keeps these messages in a queue, which is listed below.
            if delayed > 0 && exchange["delay_queue"].is_null() {
                let (vhost, name) = (text(exchange, "vhost"), text(exchange, "name"));
                found.push(Leftover {
                    text: format!("exchange {vhost}/{name}: {delayed} messages {DELAYED}"),
                    is_movable: false,
                });
            }
        }
        for queue in queues::list_current(self.source, self.vhost).await? {
            if queue.is_delay_queue() || (self.covers)(&queue) {
                found.extend(leftovers_of(&queue));
            } else if queue.messages > 0 && (self.owes)(&queue) {
                let (messages, why) = (queue.messages, queue.why_not.unwrap_or(ENDED));
                found.push(Leftover {
                    text: format!(
                        "{queue}: {messages} messages are left out, because {why}. {SKIPPED}"
                    ),
                    // A stream keeps its messages when its clients stop.
                    is_movable: !queue.is_stream,
                });
            }
        }
        Ok(found)
    }
}

/// Why a bridge skips a queue that a migration with a pause would move.
pub const ENDED: &str = "its consumers have ended";
const SKIPPED: &str = "Take them there, or go on without them with --leave-skipped";
const DELAYED: &str = "are delayed; wait until they are due";
const PAUSED: &str = "are in a paused queue; resume it";
const UNACKED: &str = "are unacked; stop the client that holds them";
const WITHHELD: &str =
    "wait for a retry or a dead-letter target; wait for the retry, or make the target accept them";

fn leftovers_of(queue: &Queue) -> Vec<Leftover> {
    let Some((ready, unacked)) = queue.ready_and_unacked else {
        return vec![Leftover {
            text: format!("{queue}: the source reports no message count; start the queue's nodes"),
            is_movable: false,
        }];
    };
    let withheld = queue.messages.saturating_sub(ready).saturating_sub(unacked);
    let ready = if queue.is_delay_queue() {
        (ready, DELAYED, false)
    } else if queue.is_paused {
        (ready, PAUSED, false)
    } else if queue.is_of_bridge() {
        (ready, "belong to a bridge; use --live --finish", false)
    } else {
        (ready, "are ready at the source", true)
    };
    [ready, (unacked, UNACKED, true), (withheld, WITHHELD, false)]
        .into_iter()
        .filter(|(messages, ..)| *messages > 0)
        .map(|(messages, reason, is_movable)| Leftover {
            text: format!("{queue}: {messages} messages {reason}"),
            is_movable,
        })
        .collect()
}
