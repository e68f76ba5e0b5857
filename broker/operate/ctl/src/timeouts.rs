//! The value of `--timeout`, and the commands that poll a node until it expires.

use std::time::{Duration, Instant};

use crate::args::Invocation;
use crate::commands::describe;
use crate::protocol::{Answer, Failure, Reply, Request, exit};
use crate::transport::{NoReply, Target, send};
use crate::verbs::Verb;

/// Poll interval while waiting for a node to start.
pub(crate) const STARTUP_POLL: Duration = Duration::from_millis(100);

/// Minimum timeout of one poll, so that a poll at the deadline can still be answered.
const POLL_TIMEOUT_MIN: Duration = Duration::from_secs(10);

/// The value of `--timeout`, or the command's default.
pub(crate) fn timeout(invocation: &Invocation, verb: &Verb) -> Duration {
    let seconds = invocation.option("timeout").and_then(|t| t.parse().ok());
    match seconds {
        // RabbitMQ's `infinity` does not parse as a number, and 0 would expire at once.
        Some(0) | None => describe(verb.name).timeout,
        Some(seconds) => Duration::from_secs(seconds),
    }
}

/// Repeats the request until it succeeds or `limit` has passed.
pub(crate) fn await_startup(
    target: &Target,
    request: &Request,
    limit: Duration,
) -> Result<(), Failure> {
    let until = Instant::now() + limit;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        match send(target, request, left.max(Duration::from_millis(1))) {
            Ok(Reply {
                result: Answer::Ok(_),
                ..
            }) => return Ok(()),
            _ if left.is_zero() => {
                let text = format!(
                    "Error: the node did not start within {} s",
                    limit.as_secs_f32()
                );
                return Err(Failure::plain(exit::TEMPORARY, text));
            }
            _ => std::thread::sleep(STARTUP_POLL.min(left)),
        }
    }
}

/// Repeats the request until `limit` while the node is unreachable or reports a temporary failure.
pub(crate) fn poll_until_ready(
    target: &Target,
    request: &Request,
    limit: Duration,
) -> Result<Reply, NoReply> {
    let until = Instant::now() + limit;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        // The last poll also waits for its reply, which says what is still missing.
        let reply = send(target, request, left.max(POLL_TIMEOUT_MIN));
        let retry = match &reply {
            Ok(reply) => matches!(&reply.result, Answer::Error(f) if f.code == exit::TEMPORARY),
            Err(_) => true,
        };
        if !retry || left.is_zero() {
            return reply;
        }
        std::thread::sleep(STARTUP_POLL.min(left));
    }
}

/// Repeats the request until `limit` while the node reports a temporary failure. It gives up on a
/// node that does not answer, so that a stop hook does not keep a hung node alive.
pub(crate) fn poll_while_refused(
    target: &Target,
    mut request: Request,
    limit: Duration,
) -> Result<Reply, NoReply> {
    /// Longer than a poll that waits a minute for a commit.
    const POLL_TIMEOUT_MAX: Duration = Duration::from_secs(90);
    let started = Instant::now();
    loop {
        let left = limit.saturating_sub(started.elapsed());
        let timeout = left.clamp(POLL_TIMEOUT_MIN, POLL_TIMEOUT_MAX);
        let reply = send(target, &request, timeout)?;
        let is_refused = matches!(&reply.result, Answer::Error(f) if f.code == exit::TEMPORARY);
        if !is_refused || started.elapsed() >= limit {
            return Ok(reply);
        }
        // The audit trail omits the further polls.
        request.options.insert("after".to_owned(), "1".to_owned());
        std::thread::sleep(STARTUP_POLL);
    }
}
