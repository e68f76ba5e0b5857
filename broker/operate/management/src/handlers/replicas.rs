//! Members of queues. The routes run the command line's verbs.

use leveret_topology::json_input::excerpt;
use serde_json::{Value, json};

use crate::call::Call;
use crate::json;
use crate::operations::replicas::{check_membership, grows_only_even};
use crate::reply::{Failure, Reply, Result};

/// The exit code of a verb whose change is recorded and continues in the background.
const UNFINISHED: u64 = 75;
/// Seconds for which a request waits for replicas to move.
const MOVE_TIMEOUT_S: &str = "10";

/// Runs a verb of the command line in the virtual host of the path.
///
/// # Errors
/// 503 with the reason for which nothing was done.
pub(super) fn verb(call: &Call, verb: &str, args: &[&str]) -> Result<()> {
    run(call, verb, args, json!({"vhost": call.vhost()})).map(drop)
}

/// Runs a verb that moves replicas. Replies 204 if they have moved, and 202 if they are moving.
fn move_replicas(call: &Call, verb: &str, args: &[&str], mut options: Value) -> Result {
    options["vhost"] = json!(call.vhost());
    options["timeout"] = json!(MOVE_TIMEOUT_S);
    run(call, verb, args, options)
}

fn run(call: &Call, verb: &str, args: &[&str], options: Value) -> Result {
    let may_continue = options.get("timeout").is_some();
    let request = json!({"v": 1, "verb": verb, "args": args, "options": options});
    let reply = call.api.commands.run(request.to_string().as_bytes());
    let reply = reply.unwrap_or_default();
    if reply.get("ok").is_some() {
        return Ok(Reply::Done);
    }
    if may_continue && reply.pointer("/error/code").and_then(Value::as_u64) == Some(UNFINISHED) {
        return Ok(Reply::Accepted);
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
    Ok(excerpt(json::text(node, "node")?).into_owned())
}

pub fn add(call: &Call) -> Result {
    expect_queue(call)?;
    check_membership(json::optional_text(&call.json()?, "membership")?)?;
    let node = node(call)?;
    move_replicas(call, "add_member", &[call.param("queue"), &node], json!({}))
}

fn is_member(call: &Call, node: &str) -> bool {
    let members = call.api.cluster.member_names();
    members.iter().any(|name| name == node)
}

/// Removes a replica. Does nothing if the node is not a member.
pub fn delete(call: &Call) -> Result {
    expect_queue(call)?;
    let node = node(call)?;
    if is_member(call, &node) {
        move_replicas(
            call,
            "delete_member",
            &[call.param("queue"), &node],
            json!({}),
        )?;
    }
    Ok(Reply::Accepted)
}

pub fn grow(call: &Call) -> Result {
    let (nodes, name) = (call.api.cluster.nodes(), call.param("node"));
    if !nodes.iter().any(|node| node.running && node.name == name) {
        return Err(Failure::missing());
    }
    check_membership(json::optional_text(&call.json()?, "membership")?)?;
    let body = call.json()?;
    let names = ["vhost_pattern", "queue_pattern", "strategy"];
    let [vhosts, queues, strategy] = json::fields(&body, names)?;
    let strategy = json::text(strategy, "strategy")?;
    grows_only_even(strategy)?;
    let options = json!({
        "vhost-pattern": pattern(vhosts, "vhost_pattern")?,
        "queue-pattern": pattern(queues, "queue_pattern")?,
    });
    move_replicas(call, "grow", &[name, strategy], options)
}

fn pattern<'a>(value: &'a Value, name: &str) -> Result<&'a str> {
    let source = json::text(value, name)?;
    let checked = leveret_topology::check_pattern(source);
    checked.map_err(|error| Failure::bad_request(format!("{name}: {error}")))?;
    Ok(source)
}

pub fn shrink(call: &Call) -> Result {
    move_replicas(call, "shrink", &[call.param("node")], json!({}))?;
    Ok(Reply::Accepted)
}

/// Each member's Raft status, with RabbitMQ's field names.
pub fn status(call: &Call) -> Result {
    let queue = {
        let topology = call.topology();
        topology.queue(call.vhost(), call.param("queue")).cloned()
    };
    let queue = queue.ok_or_else(Failure::missing)?;
    let (place, nodes) = (call.api.queues.place(&queue), call.api.cluster.nodes());
    // Only the leader knows the lag of every follower, including those that are down.
    let groups = nodes.iter().flat_map(|node| &node.groups);
    let led = groups.filter(|group| group.group == queue.group && group.leads);
    let led = led.max_by_key(|group| group.term);
    let behind = |name: &String| {
        let led = led?;
        if led.leader.as_ref() == Some(name) {
            Some(led.own_lag)
        } else {
            led.lags.iter().find(|(of, _)| of == name).map(|l| l.1)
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
        // A standalone node has no Raft groups.
        let group = node.groups.iter().find(|group| group.group == queue.group);
        if let (Some(fields), Some(group)) = (out.as_object_mut(), group) {
            let numbers = [
                ("Last Log Index", group.last_log_index),
                (
                    "Last Written",
                    group.last_log_index.saturating_sub(group.own_lag),
                ),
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
