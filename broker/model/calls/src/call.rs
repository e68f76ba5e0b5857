//! One call: the steps that were seen of it, and their explanation.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::SECOND;
use crate::durations::in_ms;
use crate::observation::Client;
use crate::rates::is_routine;
use crate::reader::Status;
use crate::table::RowName;

/// A call that takes this long is listed as slow.
const SLOW_US: u64 = SECOND;
/// How long the view waits for the reply to a call that has no timeout.
const FOLLOWED_US: u64 = 3600 * SECOND;
/// How often it checks meanwhile whether the caller is still connected.
const CALLER_POLL_US: u64 = 60 * SECOND;
/// How long the view then waits for the delivery of that reply.
const RECEIPT_US: u64 = 60 * SECOND;

/// A request, and its progress.
#[derive(Clone)]
pub(crate) struct Call {
    /// The hash of the reply address and the id.
    pub key: u64,
    /// The hash of the reply address.
    pub address: u64,
    /// The hash of the service's queue, if that is known.
    pub queue: Option<u64>,
    pub name: RowName,
    pub id: String,
    pub request_id: Option<String>,
    pub caller: Arc<Client>,
    pub timeout_us: Option<u64>,
    pub heartbeat_timeout_us: Option<u64>,
    pub has_unique_id: bool,
    pub may_reply_elsewhere: bool,
    pub is_routed: bool,
    pub may_roll_back: bool,
    pub progress: Progress,
}

/// The steps of a call. Those that pass different nodes become known in any order.
#[derive(Clone, Default)]
pub(crate) struct Progress {
    pub sent_us: u64,
    /// The time and the consumer of the latest delivery.
    pub delivery: Option<(u64, Arc<Client>)>,
    pub heartbeat_us: u64,
    /// The time that [`Call::prolong`] has added.
    pub prolonged_us: u64,
    pub reply: Option<Reply>,
    /// The reply was delivered.
    pub is_received: bool,
    /// Sightings of another call may have been taken for this one's.
    pub is_ambiguous: bool,
    /// Set when the view stops waiting for a missing step.
    pub verdict: Option<Verdict>,
}

#[derive(Clone)]
pub(crate) struct Reply {
    pub at_us: u64,
    pub status: Status,
    pub is_routed: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Verdict {
    Unanswered,
    /// The reply came in time, and was not delivered in time.
    Uncollected,
    Unknown,
}

/// What became of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The request waits in its queue.
    Queued,
    /// A consumer has the request, and the caller still waits.
    InService,
    /// The service has replied.
    Answered,
    /// The service has replied with an error.
    Failed,
    /// The request reached no queue.
    NotRouted,
    /// No consumer got the request before its timeout.
    ExpiredUnread,
    /// A consumer got the request, and has not replied.
    DeliveredWithoutReply,
    /// The reply came after the timeout, or nothing consumed it.
    CallerGone,
    /// The view may have missed a step.
    Unknown,
}

/// A call, as the operator sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CallReport {
    /// When the request arrived, in milliseconds since the Unix epoch.
    pub timestamp: u64,
    /// The service's queue, or the routing key of a request that reached none.
    pub queue: String,
    /// The method, or nothing.
    pub method: String,
    /// oslo.messaging's `_msg_id`, or the `correlation_id`.
    pub message_id: String,
    /// OpenStack's request id.
    pub request_id: Option<String>,
    /// What became of the call.
    pub outcome: Outcome,
    /// The outcome as a sentence.
    pub explanation: String,
    /// The class of the exception in the reply.
    pub error: Option<String>,
    /// How long the caller waits.
    pub timeout_ms: Option<f64>,
    /// The time from the request to its delivery.
    pub wait_ms: Option<f64>,
    /// The time from the delivery to the reply.
    pub service_ms: Option<f64>,
    /// The connection that published the request.
    pub caller: Client,
    /// The connection that got the request.
    pub consumer: Option<Client>,
}

/// The circumstances of a report.
pub(crate) struct Context {
    pub now_us: u64,
    /// Wall time minus steady time.
    pub stepped_ms: i64,
    /// The keys of the connections that have closed lately.
    pub closed: BTreeSet<u64>,
}

impl Call {
    /// When the caller gives up.
    pub(crate) fn deadline_us(&self) -> Option<u64> {
        let Progress {
            sent_us,
            heartbeat_us,
            ..
        } = self.progress;
        let overall = self
            .timeout_us
            .map(|timeout| sent_us.saturating_add(timeout));
        let next_heartbeat = self
            .heartbeat_timeout_us
            .map(|timeout| sent_us.max(heartbeat_us).saturating_add(timeout));
        overall.into_iter().chain(next_heartbeat).min()
    }

    /// When the call gets its verdict, unless it is complete by then.
    pub(crate) fn due_us(&self) -> u64 {
        self.deadline_us().unwrap_or(match &self.progress.reply {
            Some(reply) => reply.at_us + RECEIPT_US,
            None if self.may_reply_elsewhere => self.progress.sent_us + FOLLOWED_US,
            None => self.progress.sent_us + CALLER_POLL_US + self.progress.prolonged_us,
        })
    }

    /// Postpones the verdict on a call without a timeout, if its caller may still wait for the reply.
    pub(crate) fn prolong(&mut self, closed: &VecDeque<u64>) -> bool {
        let may_wait = self.deadline_us().is_none()
            && self.progress.reply.is_none()
            && self.due_us() < self.progress.sent_us + FOLLOWED_US
            && !closed.contains(&self.caller.key());
        if may_wait {
            self.progress.prolonged_us += CALLER_POLL_US;
        }
        may_wait
    }

    fn is_in_time(&self, at_us: u64) -> bool {
        self.deadline_us()
            .is_none_or(|deadline_us| at_us <= deadline_us)
    }

    pub(crate) fn is_answered_in_time(&self) -> bool {
        self.progress
            .reply
            .as_ref()
            .is_some_and(|reply| self.is_in_time(reply.at_us))
    }

    /// The consumer that got the request while the caller waited.
    pub(crate) fn timely_consumer(&self) -> Option<&Client> {
        let (at_us, consumer) = self.progress.delivery.as_ref()?;
        self.is_in_time(*at_us).then_some(consumer)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.progress.is_received && self.progress.delivery.is_some() && self.is_answered_in_time()
    }

    pub(crate) fn wait_us(&self) -> Option<u64> {
        let (delivered_us, _) = self.progress.delivery.as_ref()?;
        Some(delivered_us.saturating_sub(self.progress.sent_us))
    }

    pub(crate) fn service_us(&self) -> Option<u64> {
        let (delivered_us, _) = self.progress.delivery.as_ref()?;
        Some(
            self.progress
                .reply
                .as_ref()?
                .at_us
                .saturating_sub(*delivered_us),
        )
    }

    /// Whether the call has failed or is unanswered.
    pub(crate) fn is_problem(&self) -> bool {
        self.progress.verdict == Some(Verdict::Unanswered)
            || self
                .progress
                .reply
                .as_ref()
                .is_some_and(|reply| reply.status != Status::Done)
    }

    pub(crate) fn is_slow(&self, now_us: u64) -> bool {
        let end_us = self
            .progress
            .reply
            .as_ref()
            .map_or(now_us, |reply| reply.at_us);
        end_us >= self.progress.sent_us + SLOW_US
    }

    pub(crate) fn outcome(&self, context: &Context) -> Outcome {
        let Progress {
            reply,
            verdict,
            delivery,
            is_received,
            ..
        } = &self.progress;
        let Some(reply) = reply else {
            return match verdict {
                _ if !self.is_routed => Outcome::NotRouted,
                None if delivery.is_some() => Outcome::InService,
                None => Outcome::Queued,
                Some(Verdict::Unknown) => Outcome::Unknown,
                Some(_) if self.timely_consumer().is_some() => Outcome::DeliveredWithoutReply,
                Some(_) => Outcome::ExpiredUnread,
            };
        };
        // The delivery of a reply may be reported later than the end of its connection.
        let has_left = || {
            context.now_us >= reply.at_us + SLOW_US && context.closed.contains(&self.caller.key())
        };
        match verdict {
            Some(Verdict::Unanswered) if !is_received || self.deadline_us().is_some() => {
                Outcome::CallerGone
            }
            Some(Verdict::Uncollected) if !is_received => Outcome::CallerGone,
            _ if !is_received && !reply.is_routed => Outcome::CallerGone,
            None if !is_received && has_left() => Outcome::CallerGone,
            _ if reply.status == Status::Done => Outcome::Answered,
            _ => Outcome::Failed,
        }
    }

    /// Whether the reply carries an error that is not routine.
    pub(crate) fn has_fault(&self) -> bool {
        let reply = self.progress.reply.as_ref();
        reply.is_some_and(|reply| reply.status != Status::Done)
            && !self.error().is_some_and(is_routine)
    }

    pub(crate) fn error(&self) -> Option<&str> {
        match &self.progress.reply.as_ref()?.status {
            Status::Failed(class) => class.as_deref(),
            _ => None,
        }
    }

    fn explain(&self, outcome: Outcome, context: &Context) -> String {
        let consumer = self.progress.delivery.as_ref().map(|(_, client)| client);
        let service = match consumer {
            Some(client) if client.name.is_empty() => client.connection.clone(),
            Some(client) => format!("{} ({})", client.name, client.connection),
            None => "the service".to_owned(),
        };
        let closed = if consumer.is_some_and(|client| context.closed.contains(&client.key())) {
            " That connection has closed."
        } else {
            ""
        };
        match outcome {
            Outcome::Queued => "Not delivered yet.".to_owned(),
            Outcome::InService => format!("Delivered to {service}, with no reply yet.{closed}"),
            Outcome::Answered => format!("Answered by {service}."),
            Outcome::Failed => format!(
                "Failed with {} in {service}.",
                self.error().unwrap_or("an error")
            ),
            Outcome::NotRouted => "Not routed: no queue is bound to this key.".to_owned(),
            Outcome::ExpiredUnread if self.deadline_us().is_none() => {
                "Unread: no consumer took the call while its caller waited.".to_owned()
            }
            Outcome::ExpiredUnread => {
                "Expired unread: no consumer took the call before its timeout.".to_owned()
            }
            Outcome::DeliveredWithoutReply => {
                format!("Delivered without a reply to {service}.{closed}")
            }
            Outcome::CallerGone if self.is_answered_in_time() => {
                "Answered when the caller had gone: no consumer took the reply.".to_owned()
            }
            Outcome::CallerGone => {
                format!("Answered when the caller had gone: {service} replied after the timeout.")
            }
            Outcome::Unknown => {
                "Unknown: the view could not follow this call to its end.".to_owned()
            }
        }
    }

    pub(crate) fn report(&self, context: &Context) -> CallReport {
        let (outcome, sent_us) = (self.outcome(context), self.progress.sent_us);
        CallReport {
            timestamp: (sent_us / 1000).saturating_add_signed(context.stepped_ms),
            queue: self.name.queue.clone(),
            method: self.name.method.clone(),
            message_id: self.id.clone(),
            request_id: self.request_id.clone(),
            outcome,
            explanation: self.explain(outcome, context),
            error: self.error().map(str::to_owned),
            timeout_ms: self
                .deadline_us()
                .map(|deadline_us| in_ms(deadline_us - sent_us)),
            wait_ms: self.wait_us().map(in_ms),
            service_ms: self.service_us().map(in_ms),
            caller: Client::clone(&self.caller),
            consumer: self
                .progress
                .delivery
                .as_ref()
                .map(|(_, client)| Client::clone(client)),
        }
    }
}
