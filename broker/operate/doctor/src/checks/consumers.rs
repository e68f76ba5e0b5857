//! Findings about queues that do not deliver, and about the consumers that hold them up.

use std::collections::{BTreeSet, HashMap};

use leveret_bytes::QueueId;

use super::clients::name;
use super::queues::{about, within};
use crate::causes::Suspect;
use crate::diagnosis::Severity::{Notice, Serious, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Connection, Facts, Publishing, Queue};
use crate::service::SessionFacts;
use crate::shell::{ctl, leveret};
use crate::text::{counted, host_of, quoted, some_of};

pub(super) fn check(facts: &Facts, findings: &mut Vec<Finding>) {
    let queues: HashMap<QueueId, &Queue> = facts.queues.iter().map(|q| (q.id, q)).collect();
    let sessions = facts.sessions();
    let (mut explained, mut not_reading) = (BTreeSet::new(), HashMap::new());
    for client in &facts.connections {
        let session = sessions.get(&*client.pid).copied();
        if let Some(finding) = stuck(facts, &queues, client) {
            explained.extend(
                client
                    .channels
                    .iter()
                    .flat_map(|it| it.queues.iter().copied()),
            );
            if !super::federation::is_of_blocked_shovel(facts, client) {
                findings.push(close(finding, client, session, "no acknowledgements"));
            }
        }
        let unsent = session.iter().flat_map(|it| &it.unsent);
        not_reading.extend(unsent.map(|queue| (*queue, (client, session))));
    }
    for queue in &facts.queues {
        if facts.paused_queues.contains(&queue.id) {
            findings.push(paused(queue));
        } else if !explained.contains(&queue.id)
            && !super::message_keys::explains_stall(facts, queue)
            && let Some(finding) = stalled(facts, queue)
        {
            findings.push(match not_reading.get(&queue.id) {
                Some(&(client, session)) => {
                    let evidence = format!(
                        "Client {} does not take its deliveries: it has stopped reading from its \
                         socket.",
                        name(client)
                    );
                    close(finding.because(evidence), client, session, "not reading")
                }
                None => finding,
            });
        }
    }
}

/// Advises to close a connection, but only as a last resort if that can discard messages.
fn close(
    mut finding: Finding,
    client: &Connection,
    session: Option<&SessionFacts>,
    reason: &str,
) -> Finding {
    finding.connection = Some(client.name.clone());
    finding.host = Some(host_of(&client.name).to_owned());
    // The acks of a blocked connection wait behind its publishes.
    if client.publishing == Publishing::Blocked {
        let blocks = [Kind::PublishersBlocked, Kind::LimitReached];
        finding.suspects.extend(blocks.map(Suspect::Serious));
    }
    let (connection, user, node) = (&client.name, quoted(&client.user), &client.node);
    let finding = finding.because(format!("Connection {connection} of user {user} on {node}."));
    let command = ctl("close_connection", None, &[&client.pid, reason]);
    if session.is_some_and(|it| it.closing_discards) {
        let list = ctl("list_consumers", Some(("vhost", &client.vhost)), &[]);
        let loss = "closes the connection, which deletes its exclusive and auto-delete queues with \
                    their messages, and its unread deliveries that need no acknowledgement";
        return finding
            .fix(
                "Find out in the client's log what it waits for. This command lists the consumers.",
                list,
            )
            .or_destroy(loss, command);
    }
    let advice = "If its tasks take that long, no action is needed. Otherwise restart the client, \
                  or close its connection with this command. The messages then return to their \
                  queues.";
    finding.fix(advice, command)
}

fn paused(queue: &Queue) -> Finding {
    let ready = queue.now.map_or(0, |now| now.ready);
    let severity = if ready > 0 && queue.consumers > 0 {
        Serious
    } else {
        Notice
    };
    let (waiting, consumers) = (
        counted(ready, "ready message"),
        counted(queue.consumers.into(), "consumer"),
    );
    about(queue, Kind::QueuePaused, severity, "is paused")
        .because(format!("It has {waiting} and {consumers}."))
        .fix(
            "An operator has paused it, so its consumers get no messages. This command resumes \
             its deliveries.",
            leveret(
                "messages resume",
                Some(("vhost", &queue.vhost)),
                &[&queue.name],
            ),
        )
        .weighing(ready)
}

fn stalled(facts: &Facts, queue: &Queue) -> Option<Finding> {
    let ([start, middle], now) = queue.past.zip(queue.now)?;
    let is_idle = [start, middle, now]
        .iter()
        .all(|it| it.ready > 0 && (it.delivered, it.consumed) == (now.delivered, now.consumed));
    (is_idle && queue.consumers > 0 && !queue.stream).then(|| {
        let (waiting, consumers) = (
            counted(now.ready, "ready message"),
            counted(queue.consumers.into(), "consumer"),
        );
        let advice = "Its consumers may be inactive, or their prefetch count or link credit may be \
                      used up, also by messages of other queues. This command lists them.";
        about(queue, Kind::QueueStalled, Serious, "has stopped delivering")
            .because(format!(
                "It has {waiting} and {consumers}, and delivered none in {} s.",
                facts.window_s
            ))
            .fix(advice, within(queue, "list_consumers", &[]))
            .weighing(now.ready)
    })
}

fn stuck(facts: &Facts, queues: &HashMap<QueueId, &Queue>, client: &Connection) -> Option<Finding> {
    let (mut held, mut ids) = (0, BTreeSet::new());
    for channel in client.channels.iter().filter(|channel| channel.acked == 0) {
        // What exceeds the deliveries within the window was delivered before it.
        if let old @ 1.. = channel.unacked.saturating_sub(channel.delivered) {
            held += old;
            ids.extend(channel.queues.iter().copied());
        }
    }
    let from: Vec<&Queue> = ids
        .iter()
        .filter_map(|id| queues.get(id).copied())
        .collect();
    let first = from.first()?;
    // Messages have waited for the whole window, and no other consumer took any.
    let stalled = from.iter().find_map(|queue| {
        let ([start, _], now) = queue.past.zip(queue.now)?;
        let is_stalled = start.ready > 0 && now.ready > 0 && now.delivered == start.delivered;
        let (name, waiting) = (quoted(&queue.name), counted(now.ready, "message"));
        is_stalled.then(|| format!("Queue {name} has stopped delivering, with {waiting} waiting."))
    });
    let severity = if stalled.is_some() { Serious } else { Warning };
    let subject = format!("Client {}", name(client));
    let predicate = "holds messages and acknowledges none";
    let mut finding = Finding::new(Kind::ConsumerStuck, severity, subject, predicate)
        .because(format!(
            "It has held {} from {} in vhost {} for more than {} s.",
            counted(held, "message"),
            some_of(from.iter().map(|queue| quoted(&queue.name))),
            quoted(&client.vhost),
            facts.window_s
        ))
        .because(stalled)
        .weighing(held);
    finding.vhost = Some(client.vhost.clone());
    finding.queue = Some(first.name.clone());
    finding.further_queues = from[1..].iter().map(|queue| queue.name.clone()).collect();
    Some(finding)
}
