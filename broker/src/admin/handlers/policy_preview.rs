//! `--dry-run` of the commands that set or clear a policy.

use std::collections::BTreeSet;

use leveret_ctl::protocol::{Output, Request};
use leveret_node::{Node, PolicyPreview};
use leveret_topology::{Command, Name};
use serde_json::json;

use super::{Result, refused};

/// Prints what `change` would do.
pub(super) fn show(node: &Node, request: &Request, change: &Command) -> Result {
    let preview = PolicyPreview::of(node.admin(), change).map_err(refused)?;
    let mut value = json!(preview);
    value["result"] = json!("ok");
    value["dry_run"] = json!(true);
    let obstacles = preview
        .moves
        .iter()
        .filter_map(|planned| planned.obstacle());
    value["obstacles"] = json!(BTreeSet::from_iter(obstacles));
    let mut lines = describe(&request.verb, &preview);
    lines.push("Nothing was changed (--dry-run).\n".to_owned());
    let text = lines.join("\n");
    Ok(Output::Report { text, value }.into())
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn describe(verb: &str, preview: &PolicyPreview) -> Vec<String> {
    let totals = &preview.totals;
    let queues = |count: usize| counted(count as u64, "queue");
    let quoted = |name: &Name| format!("'{}'", name.escape_debug());
    let policy = |name: &Option<Name>| name.as_ref().map_or("no policy".to_owned(), quoted);
    let nodes = |names: &[Name]| Vec::from_iter(names.iter().map(Name::as_str)).join(", ");
    let rest = |total: usize, listed: usize| {
        (total > listed).then(|| format!("  and {} more", total - listed))
    };

    let exchanges = counted(totals.exchanges as u64, "exchange");
    let mut lines = vec![format!(
        "{verb} would affect {} and {exchanges}.",
        queues(totals.queues)
    )];
    for (kind, objects, total) in [
        ("queue", &preview.queues, totals.queues),
        ("exchange", &preview.exchanges, totals.exchanges),
    ] {
        lines.extend(objects.iter().map(|object| {
            let (name, after) = (quoted(&object.name), policy(&object.policy_after));
            if object.policy_before == object.policy_after {
                return format!("  {kind} {name} keeps {after}");
            }
            let before = policy(&object.policy_before);
            format!("  {kind} {name} changes from {before} to {after}")
        }));
        lines.extend(rest(total, objects.len()));
    }
    lines.extend(preview.unknown_nodes.iter().map(|name| {
        format!(
            "ha-params names {}, which is not a node of this cluster. Other nodes stand in for it \
             until it joins.",
            quoted(name)
        )
    }));

    lines.push(format!("{} would move.", queues(totals.moves)));
    lines.extend(preview.moves.iter().map(|planned| {
        let (name, from) = (quoted(&planned.queue), nodes(&planned.from));
        let to = if planned.to.is_empty() {
            "other nodes".to_owned()
        } else {
            nodes(&planned.to)
        };
        let reason = planned.waits_for.as_deref().unwrap_or_default();
        let line = format!(
            "  queue {name} moves {} bytes from {from} to {to}. {reason}",
            planned.bytes
        );
        line.trim_end().to_owned()
    }));
    lines.extend(rest(totals.moves, preview.moves.len()));
    lines.extend(preview.nodes.iter().map(|node| {
        let name = &node.name;
        let needed = node.bytes_needed;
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
    lines.extend(preview.drops.iter().map(|dropped| {
        let effect = if dropped.dead_lettered {
            "dead-letters"
        } else {
            "drops"
        };
        let about = if dropped.estimated { "about " } else { "" };
        let (name, messages) = (quoted(&dropped.queue), counted(dropped.messages, "message"));
        let bytes = dropped.bytes;
        let reason = dropped.reason;
        format!("  queue {name} {effect} {about}{messages} with {bytes} bytes for {reason}")
    }));
    if totals.uncounted_queues > 0 {
        let uncounted = queues(totals.uncounted_queues);
        lines.push(format!(
            "These figures omit the messages of {uncounted} that could not be counted."
        ));
    }
    lines
}
