//! The routes that search, move, export and import messages, and pause a queue. The node checks the
//! requests and the permissions, and writes the audit trail.

use leveret_amqp_codec::ReplyCode;
use leveret_topology::Expectation;
use serde_json::{Value, json};

use super::messages::number;
use crate::call::Call;
use crate::reply::{Failure, Reply, Result};
use crate::subjects::MessageRequest;

/// Whether a route only reads messages, although its method is POST.
pub fn is_search(route: &str) -> bool {
    route.ends_with("/messages/search") || route.ends_with("/messages/summary")
}

fn run(call: &Call, operation: &str, body: &[u8]) -> Result<Value> {
    let request = MessageRequest {
        user: &call.caller.name,
        tags: &call.caller.tags,
        identity: call.caller.identity.as_ref(),
        queue: (call.vhost(), call.param("queue")),
        operation,
        body,
    };
    call.api
        .messages
        .run_tool(&request)
        .map_err(|refusal| match refusal.reply_code {
            ReplyCode::AccessRefused => Failure::not_authorised(refusal.text),
            Expectation::UNMET
                if operation == "start" && refusal.text.starts_with("nothing was changed") =>
            {
                Failure::precondition_failed(refusal.text)
            }
            _ => refusal.into(),
        })
}

pub fn search(call: &Call) -> Result {
    run(call, "search", &call.body).map(Reply::Json)
}

pub fn summary(call: &Call) -> Result {
    run(call, "summary", &call.body).map(Reply::Json)
}

pub fn export(call: &Call) -> Result {
    run(call, "export", &call.body).map(Reply::Json)
}

pub fn import(call: &Call) -> Result {
    run(call, "import", &call.body).map(Reply::Json)
}

pub fn unacked(call: &Call) -> Result {
    let truncate = number(call, "truncate", 1000, 0)?.min(u32::MAX.into());
    let query = json!({"limit": number(call, "limit", 100, 1)?, "truncate": truncate});
    run(call, "unacked", query.to_string().as_bytes()).map(Reply::Json)
}

pub fn keys(call: &Call) -> Result {
    let query = json!({"limit": number(call, "limit", 20, 1)?});
    run(call, "keys", query.to_string().as_bytes()).map(Reply::Json)
}

pub fn start(call: &Call) -> Result {
    run(call, "start", &call.body).map(|job| Reply::Status(202, job))
}

pub fn jobs(call: &Call) -> Result {
    run(call, "jobs", &[]).map(Reply::Json)
}

pub fn job(call: &Call) -> Result {
    let operation = if call.method == "DELETE" {
        "cancel"
    } else {
        "job"
    };
    run(
        call,
        operation,
        json!(call.param("id")).to_string().as_bytes(),
    )
    .map(Reply::Json)
}

pub fn pause(call: &Call) -> Result {
    run(call, "pause", &[]).map(|_| Reply::Done)
}

pub fn resume(call: &Call) -> Result {
    run(call, "resume", &[]).map(|_| Reply::Done)
}
