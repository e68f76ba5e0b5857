//! The requests of `leveret messages`: a queue, an operation, and its JSON in the switch `data`.

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_node::messages::{Caller, Messages};
use leveret_protocol::ReplyCode;

use super::{Result, arg};

pub fn run(node: &Node, request: &Request) -> Result {
    let (queue, operation) = ((request.vhost(), arg(request, 0)?), arg(request, 1)?);
    if request.verb == "messages_read" && !Messages::is_query(operation) {
        return Err(Failure::new(exit::USAGE, "the operation is not read-only"));
    }
    let data = request.option("data").unwrap_or_default().as_bytes();
    let value = node
        .messages()
        .run(&Caller::operator(), queue, operation, data)
        .map_err(|refusal| {
            let code = match refusal.reply_code {
                ReplyCode::InternalError => exit::TEMPORARY,
                _ => exit::DATA_ERROR,
            };
            Failure::new(code, refusal.text)
        })?;
    Ok(Output::Report {
        text: String::new(),
        value,
    }
    .into())
}
