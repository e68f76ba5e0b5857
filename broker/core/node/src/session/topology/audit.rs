//! Records the methods that discard a queue's messages in the audit trail.

use leveret_amqp_codec::ReplyCode;
use leveret_audit::{Action, Origin, Pending, Verdict, Via};

use crate::session::{ClientSession, Fault};

/// A method that discards messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Discard {
    Purge,
    /// Applications delete empty queues all the time, so that is not recorded.
    Delete,
}

impl ClientSession {
    /// Records the result of one run of a handler: the number of discarded messages, or its fault.
    pub(super) fn audit(&mut self, method: Discard, queue: &str, result: Result<u64, &Fault>) {
        let waiting = self.request.discarding.take();
        let Some(mut pending) = waiting.or_else(|| begin(self, method, queue)) else {
            return;
        };
        match result {
            Err(fault) if fault.waits => self.request.discarding = Some(pending),
            Err(fault) if fault.code == ReplyCode::AccessRefused => {
                pending.finish(Verdict::Refused, &fault.text);
            }
            Ok(0) | Err(Fault { hard: false, .. }) if method == Discard::Delete => pending.cancel(),
            Err(fault) => pending.finish(Verdict::Failed, &fault.text),
            Ok(messages) => {
                pending.note(&format!("messages={messages}"));
                pending.finish(Verdict::Ok, "");
            }
        }
    }
}

/// Returns `None` for the connection of an HTTP request, which has its own entry.
fn begin(client: &ClientSession, method: Discard, queue: &str) -> Option<Box<Pending>> {
    let info = client.base.connections().get(client.id);
    let info = info.filter(|info| !info.for_http)?;
    let method = match method {
        Discard::Purge => "queue.purge",
        Discard::Delete => "queue.delete",
    };
    let via = match info.protocol().family() {
        "stomp" => Via::Stomp,
        "stream" => Via::Stream,
        _ => Via::Amqp,
    };
    let origin = Origin::new(via, &info.user, info.peer);
    let action = Action::on_queue(method, &info.vhost, queue);
    Some(Box::new(Pending::new(client.base.audit(), origin, action)))
}
