//! Traces to files, as RabbitMQ's tracing plugin has them.

use serde_json::{Map, Value};

use crate::call::Call;
use crate::json;
use crate::reply::{Failure, Reply, Result};
use crate::trace_request::{Format, TraceRequest, TraceSpec};
use crate::traces::{Traces, piece};

/// The nodes that a request addresses: the one in the path, or else all, with this node first.
fn nodes(call: &Call) -> Result<Vec<String>> {
    let (own, mut members) = (call.api.node.name(), call.api.cluster.member_names());
    match call.optional("node") {
        None => members.sort_by_key(|name| name != own),
        Some(node) => members.retain(|name| name == node),
    }
    if members.is_empty() {
        Err(Failure::bad_request("Node is not a cluster member"))
    } else {
        Ok(members)
    }
}

/// Sends a request to a node; `None` if it does not respond.
fn ask(call: &Call, node: &str, request: TraceRequest) -> Option<Result<Value, String>> {
    if node == call.api.node.name() {
        Some(Traces::answer(&call.api, request))
    } else {
        call.api.cluster.traces_of(node, request)
    }
}

/// Collects the nodes' replies. An unresponsive node is an error only if the path names it.
fn answers(call: &Call, request: impl Fn() -> TraceRequest) -> Result<Vec<Value>> {
    let mut answers = Vec::new();
    for node in nodes(call)? {
        match ask(call, &node, request()) {
            Some(answer) => answers.push(answer.map_err(Failure::bad_request)?),
            None if call.optional("node").is_none() => {}
            None => return Err(unreachable(&node)),
        }
    }
    Ok(answers)
}

fn unreachable(node: &str) -> Failure {
    Failure::bad_request(format!("Node {node} could not be contacted"))
}

/// Concatenates the nodes' lists.
fn joined(answers: Vec<Value>) -> Vec<Value> {
    let lists = answers.into_iter().filter_map(|answer| match answer {
        Value::Array(items) => Some(items),
        _ => None,
    });
    lists.flatten().collect()
}

fn running(call: &Call) -> Result<Vec<Value>> {
    let vhost = || call.optional("vhost").map(str::to_owned);
    Ok(joined(answers(call, || TraceRequest::List(vhost()))?))
}

pub fn list(call: &Call) -> Result {
    call.one(Value::Array(running(call)?))
}

pub fn get(call: &Call) -> Result {
    let mut traces = running(call)?.into_iter();
    let trace = traces.find(|trace| trace["name"] == call.param("name"));
    call.one(trace.ok_or_else(Failure::missing)?)
}

/// The tracer's credentials, if the body has any. Otherwise the broker consumes as itself, so
/// tracing needs no permission to declare queues.
fn login(body: &Map<String, Value>) -> Result<Option<(String, String)>> {
    let field = |name: &str| match body.get(name) {
        None | Some(Value::Null) => Ok(""),
        Some(value) => json::text(value, name),
    };
    let user = field("tracer_connection_username")?;
    let password = field("tracer_connection_password")?;
    Ok((!user.is_empty()).then(|| (user.to_owned(), password.to_owned())))
}

/// Starts a trace on the node in the path, or else on this node.
pub(crate) fn put(call: &Call) -> Result {
    let node = nodes(call)?.swap_remove(0);
    if call.topology().vhost(call.vhost()).is_none() {
        return Err(Failure::missing());
    }
    let body = call.json()?;
    let [format, pattern] = json::fields(&body, ["format", "pattern"])?;
    let payload_bytes_max = match body.get("max_payload_bytes") {
        None => None,
        Some(most) => {
            let most = most
                .as_u64()
                .ok_or_else(|| Failure::bad_request("max_payload_bytes not integer"))?;
            Some(usize::try_from(most).unwrap_or(usize::MAX))
        }
    };
    let format = format.as_str().and_then(Format::from_name);
    let spec = TraceSpec {
        vhost: call.vhost().to_owned(),
        name: call.param("name").to_owned(),
        format: format.ok_or_else(|| Failure::bad_request("format not json or text"))?,
        pattern: json::text(pattern, "pattern")?.to_owned(),
        payload_bytes_max,
        login: login(&body)?,
    };
    let started = ask(call, &node, TraceRequest::Start(spec)).ok_or_else(|| unreachable(&node))?;
    started.map_err(Failure::bad_request)?;
    Ok(Reply::Put { made: true })
}

/// Runs a request on the first node that has the object. If several have one of that name, this is
/// the node that a GET reads.
fn by_first(call: &Call, request: impl Fn() -> TraceRequest) -> Result {
    for node in nodes(call)? {
        if let Some(Ok(done)) = ask(call, &node, request())
            && done == true
        {
            return Ok(Reply::Done);
        }
    }
    Err(Failure::missing())
}

pub fn delete(call: &Call) -> Result {
    let (vhost, name) = (call.vhost(), call.param("name"));
    let stop = || TraceRequest::Stop(vhost.to_owned(), name.to_owned());
    by_first(call, stop)
}

pub(crate) fn files(call: &Call) -> Result {
    call.one(Value::Array(joined(answers(call, || TraceRequest::Files)?)))
}

/// Downloads a trace file. If several nodes have one of that name, this node's is preferred.
pub fn file(call: &Call) -> Result {
    let name = call.param("name");
    for node in nodes(call)? {
        let mut text = Vec::new();
        loop {
            let request = TraceRequest::Read(name.to_owned(), text.len() as u64);
            let answer = ask(call, &node, request).and_then(Result::ok);
            match answer.as_ref().and_then(piece) {
                Some(piece) if piece.is_empty() => return Ok(Reply::Text(text)),
                Some(piece) => text.extend(piece),
                None => break,
            }
        }
    }
    Err(Failure::missing())
}

pub(crate) fn delete_file(call: &Call) -> Result {
    let name = call.param("name");
    by_first(call, || TraceRequest::Delete(name.to_owned()))
}
