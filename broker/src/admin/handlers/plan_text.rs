//! The text of a plan, for `--dry-run`.

use leveret_stats::plan::{Effect, Extent, Plan, PlannedMove, PolicyChange, QueueLoss, counted};
use leveret_topology::Name;
use serde_json::json;

fn quoted(name: &Name, vhost: Option<&Name>) -> String {
    let place = vhost.map(|vhost| format!(" in vhost '{}'", vhost.escape_debug()));
    format!("'{}'{}", name.escape_debug(), place.unwrap_or_default())
}

fn rest(total: usize, listed: usize) -> Option<String> {
    (total > listed).then(|| format!("  and {} more", total - listed))
}

/// The lines of a plan, without its losses. They are not escaped.
pub(super) fn lines(verb: &str, plan: &Plan) -> Vec<String> {
    let mut lines = Vec::from_iter(plan.summary.iter().map(|sentence| sentence.text.clone()));
    lines.extend(plan.kept.iter().cloned());
    lines.extend(plan.effects.iter().map(effect));
    lines.extend(rest(plan.effect_count, plan.effects.len()));
    if verb.ends_with("_policy") || plan.totals.queues + plan.totals.exchanges > 0 {
        lines.extend(policies(verb, plan));
    }
    lines
}

fn effect(
    Effect {
        change,
        kind,
        vhost,
        name,
        detail,
    }: &Effect,
) -> String {
    let change = json!(change);
    let place = vhost.as_ref().map(|vhost| format!(" in {vhost}"));
    let colon = if detail.is_empty() { "" } else { ": " };
    let (change, place) = (
        change.as_str().unwrap_or_default(),
        place.unwrap_or_default(),
    );
    format!("  {change} {kind} {name}{place}{colon}{detail}")
}

/// The line of a queue that loses messages.
pub(super) fn loss(loss: &QueueLoss) -> String {
    let unknown = || "an unknown number of messages".to_owned();
    let messages = loss
        .messages
        .map_or_else(unknown, |count| counted(count, "message"));
    let effect = match loss.extent {
        Extent::All => format!("loses all that it has: {messages}"),
        Extent::Waiting | Extent::Transient => format!("loses {messages}"),
        Extent::Unreplicated => {
            format!("has {messages}, and loses any that no surviving replica has received")
        }
    };
    let condition = match loss.unless_started.as_slice() {
        [] => String::new(),
        nodes => format!(", if you also give up {}", nodes.join(", ")),
    };
    let queue = quoted(&loss.queue.name, Some(&loss.queue.vhost));
    format!("queue {queue} {effect}{condition}")
}

fn policy_change(kind: &str, object: &PolicyChange) -> String {
    let policy = |name: &Option<Name>| {
        name.as_ref()
            .map_or("no policy".to_owned(), |name| quoted(name, None))
    };
    let (name, after) = (
        quoted(&object.name, object.vhost.as_ref()),
        policy(&object.policy_after),
    );
    if object.policy_before == object.policy_after {
        return format!("  {kind} {name} keeps {after}");
    }
    let before = policy(&object.policy_before);
    format!("  {kind} {name} changes from {before} to {after}")
}

fn planned_move(planned: &PlannedMove) -> String {
    let nodes = |names: &[Name]| Vec::from_iter(names.iter().map(Name::as_str)).join(", ");
    let (name, from) = (
        quoted(&planned.queue, planned.vhost.as_ref()),
        nodes(&planned.from),
    );
    let bytes = planned
        .bytes
        .map_or("an unknown number of".to_owned(), |bytes| bytes.to_string());
    let way = match planned.to.as_slice() {
        [] => format!("moves {bytes} bytes from {from} to other nodes"),
        to if planned.changes_nodes() => {
            format!("moves {bytes} bytes from {from} to {}", nodes(to))
        }
        _ => format!("stays on its nodes, and copies {bytes} bytes into another group"),
    };
    let reason = planned.waits_for.as_deref().unwrap_or_default();
    format!("  queue {name} {way}. {reason}")
        .trim_end()
        .to_owned()
}

fn policies(verb: &str, plan: &Plan) -> Vec<String> {
    let totals = &plan.totals;
    let queues = |count: usize| counted(count as u64, "queue");
    let exchanges = counted(totals.exchanges as u64, "exchange");
    let mut lines = vec![format!(
        "{verb} would affect {} and {exchanges}.",
        queues(totals.queues)
    )];
    for (kind, objects, total) in [
        ("queue", &plan.queues, totals.queues),
        ("exchange", &plan.exchanges, totals.exchanges),
    ] {
        lines.extend(objects.iter().map(|object| policy_change(kind, object)));
        lines.extend(rest(total, objects.len()));
    }
    lines.extend(plan.unknown_nodes.iter().map(|name| {
        format!(
            "ha-params names {}, which is not a node of this cluster. Other nodes stand in for it \
             until it joins.",
            quoted(name, None)
        )
    }));

    lines.push(format!("{} would move.", queues(totals.moves)));
    lines.extend(plan.moves.iter().map(planned_move));
    lines.extend(rest(totals.moves, plan.moves.len()));
    lines.extend(plan.nodes.iter().map(|node| {
        let (name, needed) = (&node.name, node.bytes_needed);
        if node.reachable {
            format!(
                "  {name} needs {needed} bytes, and has {} for moves",
                node.bytes_available
            )
        } else {
            format!("  {name} needs {needed} bytes, and does not answer")
        }
    }));

    lines.push(format!(
        "{} would be dropped.",
        counted(totals.dropped_messages, "message")
    ));
    lines.extend(plan.drops.iter().map(|dropped| {
        let effect = if dropped.dead_lettered {
            "dead-letters"
        } else {
            "drops"
        };
        let about = if dropped.estimated { "about " } else { "" };
        let name = quoted(&dropped.queue, dropped.vhost.as_ref());
        let (messages, bytes, reason) = (
            counted(dropped.messages, "message"),
            dropped.bytes,
            dropped.reason,
        );
        format!("  queue {name} {effect} {about}{messages} with {bytes} bytes for {reason}")
    }));
    lines
}
