//! The requests of `leveret messages`: a queue, an operation, and its JSON in the switch `data`. The
//! switch `attending` says that the command waits for its job.

use leveret_amqp_codec::ReplyCode;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_node::messages::{Caller, Messages};

use super::{Result, arg};

pub fn run(node: &Node, request: &Request) -> Result {
    run_as(Caller::operator(), node, request)
}

/// Like [`run`], with the permissions of `caller`.
pub fn run_as(caller: Caller, node: &Node, request: &Request) -> Result {
    let operation = arg(request, 1)?;
    if request.verb == "messages_read" && !Messages::is_query(operation) {
        return Err(Failure::new(exit::USAGE, "the operation is not read-only"));
    }
    let data = request.option("data").unwrap_or_default();
    let (text, value) = (
        String::new(),
        call_as(caller, node, request, operation, data)?,
    );
    Ok(Output::Report { text, value }.into())
}

/// Runs an operation on the queue in the request's first argument.
pub(super) fn call(
    node: &Node,
    request: &Request,
    operation: &str,
    data: &str,
) -> Result<serde_json::Value> {
    call_as(Caller::operator(), node, request, operation, data)
}

fn call_as(
    caller: Caller,
    node: &Node,
    request: &Request,
    operation: &str,
    data: &str,
) -> Result<serde_json::Value> {
    let queue = (request.vhost(), arg(request, 0)?);
    let caller = caller.attending(request.flag("attending"));
    node.messages()
        .run(&caller, queue, operation, data.as_bytes())
        .map_err(|refusal| {
            let code = match refusal.reply_code {
                ReplyCode::InternalError => exit::TEMPORARY,
                _ if refusal.text == leveret_stats::plan::OUTDATED => exit::TEMPORARY,
                _ => exit::DATA_ERROR,
            };
            Failure::new(code, refusal.text)
        })
}
