//! Helpers for the handlers that do their work with AMQP methods.

use leveret_amqp_codec::{ReplyCode, ShortStr};
use serde_json::{Map, Value};

use crate::amqp::Closed;
use crate::call::Call;
use crate::reply::{Failure, Result};

/// Maps a failed declare, delete, bind or purge to the response that RabbitMQ's API gives.
pub(super) fn refused(closed: &Closed) -> Failure {
    let why = closed.explanation();
    if *closed == Closed::Lost {
        return Failure::new(503, "service_unavailable", why);
    }
    if closed.is(ReplyCode::NotFound) {
        return Failure::not_found(why);
    }
    if closed.is(ReplyCode::AccessRefused) || closed.is(ReplyCode::NotAllowed) {
        return Failure::not_authorised("Access refused.");
    }
    Failure::bad_request(why)
}

/// Maps a failed publish or get to a response that has the reply code and the full reply text.
pub(super) fn refused_in_full(closed: Closed) -> Failure {
    match closed {
        Closed::Lost => Failure::new(503, "service_unavailable", closed.explanation()),
        Closed::ByServer(code, text) if code == ReplyCode::AccessRefused.code() => {
            Failure::not_authorised(text)
        }
        Closed::ByServer(code, text) => Failure::bad_request(format!("{code} {text}")),
    }
}

/// Checks that the `node` in a declaration's body, if there is one, is a cluster member. Any node
/// may then carry out the declaration.
pub(super) fn expect_node(call: &Call, body: &Map<String, Value>) -> Result<()> {
    let Some(wanted) = crate::json::optional_text(body, "node")? else {
        return Ok(());
    };
    // As in RabbitMQ, a name without a host refers to this host.
    let host = call
        .api
        .node
        .name()
        .split_once('@')
        .map_or("", |(_, host)| host);
    let name = if wanted.contains('@') {
        wanted.to_owned()
    } else {
        format!("{wanted}@{host}")
    };
    if call.api.cluster.member_names().contains(&name) {
        Ok(())
    } else {
        let reason = format!("Node {name} could not be contacted");
        Err(Failure::bad_request(reason))
    }
}

/// Converts a name to an AMQP short string, or fails with 400.
pub(super) fn short(name: &str) -> Result<ShortStr> {
    ShortStr::try_from(name).map_err(|_| Failure::bad_request("a name is longer than 255 bytes"))
}
