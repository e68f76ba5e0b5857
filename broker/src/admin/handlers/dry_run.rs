//! `--dry-run`: lists the queues that a command would take messages from.

use std::collections::BTreeMap;

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::admin::{AdminError, StopRisk};
use leveret_node::{DryRun, Extent, Node, QueueLoss, check_delete};
use leveret_stats::Channels;
use serde_json::{Value, json};

use super::{Result, arg, cluster, expect_vhost, failure, queues};
use crate::status::query;

/// `dry_run COMMAND ARGUMENT...`, which the client sends for `COMMAND --dry-run`.
pub fn run(node: &Node, request: &Request) -> Result {
    let mut command = request.clone();
    arg(request, 0)?.clone_into(&mut command.verb);
    command.args.remove(0);
    crate::admin::readiness::check(node, &command)?;
    if command.verb == "rebalance" {
        return super::moves::list_plan(node, &command);
    }
    if let Some(change) = super::policies::change_of(node, &command)? {
        return super::policy_preview::show(node, &command, &change);
    }
    let mut losses = predict(node, &command)?;
    let obstacles = Vec::from_iter(obstacle(node, &command, &losses));
    if let Some(name) = disconnected_node(node, &command)? {
        // The sort is stable, so the loss of a whole queue replaces a smaller loss.
        losses.splice(..0, auto_deleted(node, name));
        losses.sort_by_key(|loss| (loss.queue.vhost.clone(), loss.queue.name.clone()));
        losses.dedup_by_key(|loss| loss.queue.id);
    }
    // A member applies the end of its logs only once it has reached its peers.
    let is_complete = node.base().readiness().not_ready_reason().is_none();
    let mut text = if !losses.is_empty() {
        format!("{} would affect these queues:\n", command.verb)
    } else if is_complete {
        format!("{} would lose no messages.\n", command.verb)
    } else {
        String::new()
    };
    text.extend(losses.iter().map(line));
    if !is_complete {
        text.push_str(
            "This node has not finished starting, so further queues and messages may be lost \
             that it cannot list.\n",
        );
    }
    text.extend(obstacles.iter().map(|obstacle| format!("{obstacle}\n")));
    text.push_str("Nothing was changed (--dry-run).\n");
    let queues = Vec::from_iter(losses.iter().map(object));
    let value = json!({
        "result": "ok", "dry_run": true, "complete": is_complete, "queues": queues,
        "obstacles": obstacles,
    });
    Ok(Output::Report { text, value }.into())
}

/// Why a command with these losses would be refused, or would stop queues.
fn obstacle(node: &Node, command: &Request, losses: &[QueueLoss]) -> Option<String> {
    match command.verb.as_str() {
        "stop" | "shutdown" => match node.admin().overview().stop_risk() {
            StopRisk::LosesQuorum { reason, .. } => {
                Some(format!("The node is not safe to stop: {reason}"))
            }
            StopRisk::OnlyNode | StopRisk::Safe => None,
        },
        "drain" => {
            let reason = DryRun(node.admin()).drain_obstacle()?;
            Some(format!("The node would refuse to drain: {reason}"))
        }
        "forget_cluster_node" => {
            let is_refused = !command.flag("force") && losses.iter().any(QueueLoss::needs_force);
            is_refused.then(|| "Without --force, the command refuses to lose them.".to_owned())
        }
        _ => None,
    }
}

/// The name of the node whose clients a command disconnects.
fn disconnected_node<'a>(node: &'a Node, command: &'a Request) -> Result<Option<&'a str>> {
    Ok(match command.verb.as_str() {
        "forget_cluster_node" => Some(cluster::to_forget(command)?),
        "stop" | "shutdown" | "drain" | "stop_app" | "reset" | "force_reset" => Some(node.name()),
        _ => None,
    })
}

/// The auto-delete queues that have messages, and all their consumers on the named node.
fn auto_deleted(node: &Node, name: &str) -> Vec<QueueLoss> {
    let mut is_abandoned = BTreeMap::new();
    for channel in node.ask_all(&query::Channels(Channels::All, None)).concat() {
        for consumer in &channel.consumers {
            *is_abandoned.entry(consumer.queue_id).or_insert(true) &= channel.node == name;
        }
    }
    let mut losses = DryRun(node.admin()).of_queues(|queue| {
        (queue.auto_delete && is_abandoned.get(&queue.id) == Some(&true)).then_some(Extent::All)
    });
    losses.retain(|loss| loss.messages != Some(0) && !node.topology().is_pinned(&loss.queue));
    losses
}

fn predict(node: &Node, command: &Request) -> Result<Vec<QueueLoss>> {
    let dry_run = DryRun(node.admin());
    match command.verb.as_str() {
        "forget_cluster_node" => dry_run
            .forget(cluster::to_forget(command)?)
            .map_err(failure),
        "stop" | "shutdown" => Ok(dry_run.stop()),
        "drain" | "stop_app" => Ok(dry_run.disconnect()),
        "reset" => dry_run.reset(true).map_err(failure),
        "force_reset" => dry_run.reset(false).map_err(failure),
        "force_standalone_boot" => dry_run.force_standalone().map_err(failure),
        "delete_vhost" => {
            let name = arg(command, 0)?;
            if expect_vhost(&node.topology(), name)?.protected_from_deletion() {
                let text = format!("virtual host '{name}' is protected from deletion");
                return Err(Failure::new(exit::DATA_ERROR, text));
            }
            Ok(dry_run.of_queues(|queue| (&*queue.vhost == name).then_some(Extent::All)))
        }
        "delete_queue" => {
            let deleted = queues::to_delete(node, command)?;
            if let Some(view) = node.queue_reports().view_everywhere(&deleted) {
                let (if_empty, if_unused) = (command.flag("if-empty"), command.flag("if-unused"));
                let stuck = node.queue_reports().stuck_reports_everywhere();
                let stuck = stuck.get(&view.id).map_or(0, |report| report.messages);
                let messages = view.depth.ready + view.depth.unacked + stuck;
                check_delete(if_empty, if_unused, messages, view.depth.consumers)
                    .map_err(|refusal| failure(AdminError::QueueKept(refusal)))?;
            }
            Ok(dry_run.of_queues(|queue| (queue.id == deleted.id).then_some(Extent::All)))
        }
        "delete_super_stream" => {
            let deleted = super::streams::to_delete(node, command)?;
            Ok(dry_run.of_queues(|queue| deleted.contains(&queue.id).then_some(Extent::All)))
        }
        "purge_queue" => {
            let purged = queues::to_purge(node, command)?;
            Ok(dry_run.of_queues(|queue| (queue.id == purged.id).then_some(Extent::Waiting)))
        }
        other => Err(Failure::new(exit::USAGE, format!("{other} has no dry run"))),
    }
}

fn line(loss: &QueueLoss) -> String {
    let messages = match loss.messages {
        Some(1) => "1 message".to_owned(),
        Some(count) => format!("{count} messages"),
        None => "an unknown number of messages".to_owned(),
    };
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
    let (name, vhost) = (
        loss.queue.name.escape_debug(),
        loss.queue.vhost.escape_debug(),
    );
    format!("queue '{name}' in vhost '{vhost}' {effect}{condition}\n")
}

fn object(loss: &QueueLoss) -> Value {
    let loses = match loss.extent {
        Extent::All => "all",
        Extent::Waiting => "waiting",
        Extent::Transient => "transient",
        Extent::Unreplicated => "unreplicated",
    };
    json!({
        "name": loss.queue.name, "virtual_host": loss.queue.vhost, "messages": loss.messages,
        "loses": loses, "unless_started": loss.unless_started,
    })
}
