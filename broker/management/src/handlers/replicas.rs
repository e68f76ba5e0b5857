//! Members of queues. Every node of a cluster has every queue, classic or quorum, so there is little to do: what was not done is refused, not
//! passed over. What there is to say is said by the command line's verbs.

use serde_json::{Value, json};

use crate::call::Call;
use crate::json;
use crate::reply::{Failure, Reply, Result};

/// Does a verb of the command line in the virtual host of the path.
///
/// # Errors
/// 503 with the reason for which nothing was done.
pub(super) fn verb(call: &Call, verb: &str, args: &[&str]) -> Result<()> {
    let request = json!({"v": 1, "verb": verb, "args": args, "options": {"vhost": call.vhost()}});
    let reply = call.broker().command(request.to_string().as_bytes());
    let reply = reply.unwrap_or_default();
    if reply.get("ok").is_some() {
        return Ok(());
    }
    let text = reply.pointer("/error/text").and_then(Value::as_str);
    let text = text.unwrap_or("nothing was done");
    let reason = text.trim_start_matches("Error:").trim();
    Err(Failure::new(503, "service_unavailable", reason))
}

fn expect_queue(call: &Call) -> Result<()> {
    let topology = call.topology();
    let queue = topology.queue(call.vhost(), call.param("queue"));
    queue.map(|_| ()).ok_or_else(Failure::missing)
}

/// The node that a body names.
fn node(call: &Call) -> Result<String> {
    let body = call.json()?;
    let [node] = json::fields(&body, ["node"])?;
    Ok(json::text(node, "node")?.to_owned())
}

pub fn add(call: &Call) -> Result {
    expect_queue(call)?;
    verb(call, "add_member", &[call.param("queue"), &node(call)?])?;
    Ok(Reply::Done)
}

fn is_member(call: &Call, node: &str) -> bool {
    call.broker().member_names().iter().any(|name| name == node)
}

/// A node that is no member has nothing to lose.
pub fn delete(call: &Call) -> Result {
    expect_queue(call)?;
    let node = node(call)?;
    if is_member(call, &node) {
        verb(call, "delete_member", &[call.param("queue"), &node])?;
    }
    Ok(Reply::Accepted)
}

pub fn grow(call: &Call) -> Result {
    let (nodes, name) = (call.broker().nodes(), call.param("node"));
    if !nodes.iter().any(|node| node.running && node.name == name) {
        return Err(Failure::missing());
    }
    let body = call.json()?;
    let [_, _, strategy] = json::fields(&body, ["vhost_pattern", "queue_pattern", "strategy"])?;
    match json::text(strategy, "strategy")? {
        strategy @ ("all" | "even") => verb(call, "grow", &[name, strategy])?,
        other => {
            let reason = format!("strategy '{other}' is not recognised: it is 'all' or 'even'");
            return Err(Failure::bad_request(reason));
        }
    }
    Ok(Reply::Done)
}

pub fn shrink(call: &Call) -> Result {
    verb(call, "shrink", &[call.param("node")])?;
    Ok(Reply::Accepted)
}

/// What each member says of itself, by RabbitMQ's words.
pub fn status(call: &Call) -> Result {
    let queue = {
        let topology = call.topology();
        topology.queue(call.vhost(), call.param("queue")).cloned()
    };
    let queue = queue.ok_or_else(Failure::missing)?;
    let (place, nodes) = (call.broker().place(&queue), call.broker().nodes());
    // The leader alone knows how far the others are, those that are down too.
    let groups = nodes.iter().flat_map(|node| &node.groups);
    let led = groups.filter(|group| group.group == queue.group && group.leads);
    let led = led.max_by_key(|group| group.term);
    let behind = |name: &String| {
        let led = led?;
        match led.leader.as_ref() == Some(name) {
            true => Some(led.own_lag),
            false => led.lags.iter().find(|(of, _)| of == name).map(|l| l.1),
        }
    };
    let member = |name: &String| {
        let node = nodes.iter().find(|node| node.name == *name && node.running);
        let Some(node) = node else {
            return json!({
                "Node Name": name, "Raft State": "noproc", "Membership": "",
                "Entries Behind": behind(name),
            });
        };
        let state = match &place.leader {
            Some(leader) if leader == name => "leader",
            Some(_) => "follower",
            None => "candidate",
        };
        let mut out = json!({
            "Node Name": name, "Raft State": state, "Membership": "voter",
            "Entries Behind": behind(name),
        });
        // A node alone has no groups.
        let group = node.groups.iter().find(|group| group.group == queue.group);
        if let (Some(fields), Some(group)) = (out.as_object_mut(), group) {
            let numbers = [
                ("Last Log Index", group.last_log_index),
                ("Last Applied", group.applied_index),
                ("Commit Index", group.commit_index),
                ("Snapshot Index", group.snapshot_index),
                ("Term", group.term),
            ];
            fields.extend(numbers.map(|(name, number)| (name.to_owned(), json!(number))));
        }
        out
    };
    call.one(place.members.iter().map(member).collect())
}
