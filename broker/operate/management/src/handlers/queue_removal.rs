//! Deletes and purges one queue, or several as one request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_amqp_codec::Method;
use leveret_amqp_codec::method::{QueueDelete, QueuePurge};
use leveret_stats::{QueueParts, QueueSelection};
use leveret_topology::{Command, DeleteQueue, QueueInfo, QueueType, in_use, not_empty};
use serde_json::Value;

use super::amqp::{refused, short};
use super::queues::find;
use crate::amqp::Channel;
use crate::call::Call;
use crate::reply::{Failure, Reply, Result};
use crate::{json, plans};

/// The most queues of one request. That is a page of the list of queues.
const BULK_MAX: usize = 100;

/// The conditions of a deletion.
#[derive(Clone, Copy, Default)]
struct Conditions {
    if_empty: bool,
    if_unused: bool,
}

pub fn delete(call: &Call) -> Result {
    let queue = find(call).ok_or_else(Failure::missing)?;
    let asked = Conditions {
        if_empty: call.guard("if-empty")?,
        if_unused: call.guard("if-unused")?,
    };
    // The queue's leader checks this together with the deletion, so no publish comes in between.
    let was_empty = call
        .bound()
        .is_some_and(|harm| harm.messages(queue.id) == Some(0));
    let conditions = Conditions {
        if_empty: asked.if_empty || was_empty,
        ..asked
    };
    let full = not_empty(queue.resource()).text;
    match delete_all(call, call.vhost(), &[queue], conditions) {
        Err(failure) if !asked.if_empty && failure.reason == full => Err(plans::outdated()),
        other => other.map(|()| Reply::Done),
    }
}

pub fn purge(call: &Call) -> Result {
    let queue = find(call).ok_or_else(Failure::missing)?;
    purge_all(call, call.vhost(), &[queue]).map(|()| Reply::Done)
}

pub fn bulk_delete(call: &Call) -> Result {
    in_bulk(call, |vhost, queues| {
        delete_all(call, vhost, queues, Conditions::default())
    })
}

pub fn bulk_purge(call: &Call) -> Result {
    in_bulk(call, |vhost, queues| purge_all(call, vhost, queues))
}

/// Runs `action` for the body's queues in each virtual host. A queue that is gone is skipped.
fn in_bulk(call: &Call, action: impl Fn(&str, &[Arc<QueueInfo>]) -> Result<()>) -> Result {
    let body = call.json()?;
    let [listed] = json::fields(&body, ["queues"])?;
    let listed = listed.as_array().filter(|all| all.len() <= BULK_MAX);
    let listed = listed
        .ok_or_else(|| Failure::bad_request(format!("queues is a list of up to {BULK_MAX}")))?;
    let mut names = BTreeMap::<&str, BTreeSet<&str>>::new();
    for queue in listed {
        let field = |name| json::text(queue.get(name).unwrap_or(&Value::Null), name);
        names
            .entry(field("vhost")?)
            .or_default()
            .insert(field("name")?);
    }
    // A refusal in a later virtual host must not follow changes in an earlier one.
    names.keys().try_for_each(|vhost| call.enter(vhost))?;
    for (vhost, names) in names {
        let topology = call.topology();
        let queues = Vec::from_iter(
            names
                .iter()
                .filter_map(|name| topology.queue(vhost, name).cloned()),
        );
        drop(topology);
        action(vhost, &queues)?;
    }
    Ok(Reply::Done)
}

/// Sends a method for each queue, and adds up the messages that they have removed.
fn send_all(call: &Call, vhost: &str, methods: Vec<Method>) -> Result<u64> {
    let send = async |channel: &mut Channel| {
        let mut messages = 0;
        for method in methods {
            messages += match channel
                .call(method)
                .await
                .map_err(|closed| refused(&closed))?
                .0
            {
                Method::QueueDeleteOk(deleted) => u64::from(deleted.message_count),
                Method::QueuePurgeOk(purged) => u64::from(purged.message_count),
                _ => 0,
            };
        }
        Ok(messages)
    };
    call.channel_in(vhost, send)
}

fn delete_all(
    call: &Call,
    vhost: &str,
    queues: &[Arc<QueueInfo>],
    conditions: Conditions,
) -> Result<()> {
    let Some(rehearsal) = &call.rehearsal else {
        let method = |queue: &Arc<QueueInfo>| {
            Ok(Method::from(QueueDelete {
                queue: short(&queue.name)?,
                if_unused: conditions.if_unused,
                if_empty: conditions.if_empty,
                ..Default::default()
            }))
        };
        let methods = queues.iter().map(method).collect::<Result<_>>()?;
        call.note_dropped(send_all(call, vhost, methods)?);
        return Ok(());
    };
    call.enter(vhost)?;
    for queue in queues {
        call.topology()
            .check_delete_queue(vhost, &queue.name, &call.caller.actor())?;
        check_conditions(call, queue, conditions)?;
        rehearsal.apply(&Command::DeleteQueue(DeleteQueue {
            vhost: queue.vhost.clone(),
            name: queue.name.clone(),
            id: Some(queue.id),
            keeps_letters: false,
        }))?;
    }
    Ok(())
}

/// Predicts the refusal of the queue's leader.
fn check_conditions(call: &Call, queue: &QueueInfo, conditions: Conditions) -> Result<()> {
    if conditions.if_empty && call.api.messages.account(Some(queue)).waiting > 0 {
        return Err(not_empty(queue.resource()).into());
    }
    let reports = || {
        call.api
            .queues
            .reports(QueueSelection::One(queue), QueueParts::ALL)
    };
    if conditions.if_unused && reports().values().any(|report| report.consumers > 0) {
        return Err(in_use(queue.resource()).into());
    }
    Ok(())
}

fn purge_all(call: &Call, vhost: &str, queues: &[Arc<QueueInfo>]) -> Result<()> {
    if let Some(rehearsal) = &call.rehearsal {
        call.enter(vhost)?;
        for queue in queues {
            call.topology()
                .check_purge_queue(vhost, &queue.name, &call.caller.actor())?;
            if queue.kind == QueueType::Stream {
                return Err(Failure::bad_request(format!(
                    "{} is a stream, which has no purge",
                    queue.resource()
                )));
            }
            rehearsal.purge(Arc::clone(queue));
        }
        return Ok(());
    }
    let messages = if call.bound().is_some() {
        // The rehearsal has just checked the user's permissions.
        let purge = |queue: &Arc<QueueInfo>| {
            let selection = call.selection(queue).ok_or_else(plans::outdated)?;
            Ok(call.api.messages.purge(queue, selection)?)
        };
        queues.iter().map(purge).sum::<Result<u64>>()?
    } else {
        let method = |queue: &Arc<QueueInfo>| {
            let queue = short(&queue.name)?;
            Ok(Method::from(QueuePurge {
                queue,
                ..Default::default()
            }))
        };
        send_all(
            call,
            vhost,
            queues.iter().map(method).collect::<Result<_>>()?,
        )?
    };
    leveret_audit::note(&format!("messages={messages}"));
    call.note_dropped(messages);
    Ok(())
}
