//! The commands that have a plan: `--dry-run` shows it, and `--plan` carries it.

use std::cell::Cell;
use std::collections::BTreeSet;

use leveret_ctl::format::escaped;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::admin::StopRisk;
use leveret_node::{DryRun, Node, Requester};
use leveret_stats::plan::{Extent, Harm, OUTDATED, Plan, QueueLoss, counted};
use serde_json::json;

use super::operations::CliBackend;
use super::{
    Result, arg, cluster, definitions, failure, parameters, permissions, plan_text, policies,
    queues, shovels, streams, users, vhosts,
};
use crate::admin::plans::abandoned_queues;

type Handler = fn(CliBackend<'_>, &Request) -> Result;

/// The handler of a command that can be rehearsed.
fn handler(verb: &str) -> Option<Handler> {
    Some(match verb {
        "delete_user" => users::delete,
        "clear_user_limits" => users::clear_limits,
        "delete_vhost" => vhosts::delete,
        "clear_vhost_limits" => vhosts::clear_limits,
        "clear_permissions" => permissions::clear,
        "clear_topic_permissions" => permissions::clear_topic,
        "set_policy" => |backend, request| policies::set(backend, request, false),
        "set_operator_policy" => |backend, request| policies::set(backend, request, true),
        "clear_policy" => |backend, request| policies::clear(backend, request, false),
        "clear_operator_policy" => |backend, request| policies::clear(backend, request, true),
        "set_parameter" => parameters::set,
        "clear_parameter" => parameters::clear,
        "delete_shovel" => shovels::delete,
        "delete_queue" => queues::delete,
        "purge_queue" => queues::purge,
        "delete_super_stream" => streams::delete_super_stream,
        "import_definitions" => definitions::import,
        _ => return None,
    })
}

fn no_plan(verb: &str) -> Failure {
    Failure::new(exit::USAGE, format!("{verb} has no dry run"))
}

fn rehearse(node: &Node, request: &Request, handler: Handler) -> Result<Plan> {
    crate::admin::plans::plan(node, Requester::default(), |rehearsal| {
        let rehearsal = Some(&**rehearsal);
        handler(
            CliBackend {
                rehearsal,
                ..node.into()
            },
            request,
        )
        .map(drop)
    })
}

/// Runs a command, within its confirmed plan if it has one, and says what it has dropped.
pub fn run(node: &Node, request: &Request) -> Result {
    let handler = handler(&request.verb).ok_or_else(|| no_plan(&request.verb))?;
    let confirmed = request.option("plan").map(str::parse::<Harm>).transpose();
    let confirmed = confirmed.map_err(|malformed| Failure::new(exit::USAGE, malformed))?;
    let allows_growth = request.flag("allow-growth");
    if let Some(confirmed) = &confirmed
        && !confirmed.covers(&rehearse(node, request, handler)?.harm, allows_growth)
    {
        let text = format!("{OUTDATED} with --dry-run. For a busy queue, add --allow-growth");
        return Err(Failure::new(exit::TEMPORARY, text));
    }
    let dropped = Cell::new(0);
    let backend = CliBackend {
        bound: confirmed.as_ref().filter(|_| !allows_growth),
        dropped: Some(&dropped),
        ..node.into()
    };
    let mut handled = handler(backend, request)?;
    if let dropped @ 1.. = dropped.get() {
        let line = format!("Dropped {}.", counted(dropped, "message"));
        handled.output = match handled.output {
            Output::Message(text) => Output::Message(format!("{text}\n{line}")),
            _ => Output::Report {
                text: line + "\n",
                value: json!({"node": node.name(), "result": "ok", "dropped": dropped}),
            },
        };
    }
    Ok(handled)
}

/// `dry_run COMMAND ARGUMENT...`, which the client sends for `COMMAND --dry-run`.
pub fn dry_run(node: &Node, request: &Request) -> Result {
    let mut command = request.clone();
    arg(request, 0)?.clone_into(&mut command.verb);
    command.args.remove(0);
    crate::admin::readiness::check(node, &command)?;
    let verb = command.verb.as_str();
    if verb == "rebalance" {
        return super::moves::list_plan(node, &command);
    }
    let handler = handler(verb);
    let (mut plan, mut obstacles) = match handler {
        Some(handler) => (rehearse(node, &command, handler)?, BTreeSet::new()),
        None => plan_for_node(node, &command)?,
    };
    let blocked = plan.moves.iter().filter(|planned| planned.is_blocked);
    obstacles.extend(blocked.filter_map(|planned| planned.waits_for.clone()));
    // Unlike the other lists, this one has every queue.
    let losses = std::mem::take(&mut plan.losses);
    plan.shorten();
    // A member applies the end of its logs only once it has reached its peers.
    let is_complete = node.base().readiness().not_ready_reason().is_none();
    let mut lines = plan_text::lines(verb, &plan);
    if !losses.is_empty() {
        lines.push(format!("{verb} would affect these queues:"));
    } else if is_complete && plan.totals.dropped_messages == 0 && plan.totals.uncounted_queues == 0
    {
        lines.push(format!("{verb} would lose no messages."));
    }
    lines.extend(losses.iter().map(plan_text::loss));
    if !is_complete {
        let text = "This node has not finished starting, so further queues and messages may be lost \
                    that it cannot list.";
        lines.push(text.to_owned());
    }
    lines.extend(obstacles.iter().filter(|_| handler.is_none()).cloned());
    lines.push("Nothing was changed (--dry-run).".to_owned());
    lines.extend(handler.map(|_| {
        format!(
            "To do this and no more, replace --dry-run by --plan {}",
            plan.harm
        )
    }));

    let mut value = json!(plan);
    value["losses"] = json!(losses);
    if !verb.ends_with("_policy") && verb != "import_definitions" {
        value["queues"] = value["losses"].clone();
    }
    if handler.is_none() {
        value["plan"] = json!(null);
    }
    (value["result"], value["dry_run"]) = (json!("ok"), json!(true));
    (value["complete"], value["obstacles"]) = (json!(is_complete), json!(obstacles));
    let text = String::from_iter(lines.iter().map(|line| escaped(line) + "\n"));
    Ok(Output::Report { text, value }.into())
}

/// The plan of a command that stops, resets or removes a node, and its obstacles.
fn plan_for_node(node: &Node, command: &Request) -> Result<(Plan, BTreeSet<String>)> {
    let mut losses = predict(node, command)?;
    let obstacles = BTreeSet::from_iter(obstacle(node, command, &losses));
    if let Some(name) = disconnected_node(node, command)? {
        // The sort is stable, so the loss of a whole queue replaces a smaller loss.
        losses.splice(..0, auto_deleted(node, name));
        losses.sort_by_key(|loss| (loss.queue.vhost.clone(), loss.queue.name.clone()));
        losses.dedup_by_key(|loss| loss.queue.id);
    }
    let mut plan = Plan {
        losses,
        ..Plan::default()
    };
    plan.summarize(false);
    Ok((plan, obstacles))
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
    let abandoned = abandoned_queues(node, |channel| channel.node == name);
    let abandoned = BTreeSet::from_iter(abandoned.iter().map(|queue| queue.id));
    let mut losses = DryRun(node.admin())
        .of_queues(|queue| abandoned.contains(&queue.id).then_some(Extent::All));
    losses.retain(|loss| loss.messages != Some(0));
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
        other => Err(no_plan(other)),
    }
}
