//! Runs the steps of a restore on the target node.
//!
//! All progress is on the target, so a restore resumes through any node. A marker names
//! the restore, an operator policy holds its virtual hosts, and the length of a held queue says how
//! many of its messages are there, unless the queue is [merged](super::merge).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_ctl::protocol::Failure;
use leveret_node::Node;
use leveret_node::backup::{awaits_restore, is_held};
use leveret_queue::{EntryBuilder, NewMessage};
use leveret_topology::{
    Command, DeclareQueue, DeleteUser, GUEST, Name, QueueInfo, QueueType, RestoreHold,
    SessionChange, Topology, VHost, setting,
};
use serde::{Deserialize, Serialize};

use super::batch::{self, Append};
use super::leases::Leases;
use super::merge::{self, Merge, is_occupied};
use super::neighbours::{Neighbours, Origin};
use super::{notes, refused, temporary};
use crate::definitions::{Phase, describe, may_skip, phase, user_of, vhost_of};
use crate::format::PAYLOAD_BYTES_MAX;
use crate::protocol::{Begin, Done, QueueName, RestoreId, RestoreStep, malformed};

/// How long staged parts of a batch wait for the next one.
const STAGE_LEASE: Duration = Duration::from_secs(60);
/// Limit on a batch: the largest record, and the smaller messages before it.
const BATCH_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + (8 << 20);
/// How long a batch waits for an alarm to end.
const ALARM_TIMEOUT: Duration = Duration::from_secs(30);

/// Names the unfinished restore.
#[derive(Serialize, Deserialize)]
struct Marker {
    restore: RestoreId,
    /// All messages are restored, and virtual hosts may have been released.
    is_filled: bool,
    /// The virtual hosts that are being held, and that `merge` does not cover yet.
    #[serde(default)]
    holding: Vec<String>,
    #[serde(default)]
    merge: Merge,
    /// The nodes serve no client until the marker is cleared. [`awaits_restore`] reads this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_awaited: bool,
}

fn marker(topology: &Topology) -> Option<Marker> {
    Marker::deserialize(topology.restore_marker()?).ok()
}

pub(super) fn run(
    node: &Node,
    id: &RestoreId,
    step: RestoreStep,
    data: Vec<u8>,
) -> Result<Done, Failure> {
    node.metadata()
        .await_current_metadata()
        .map_err(temporary)?;
    let ours = marker(&node.topology()).filter(|marker| marker.restore == *id);
    let done = match (step, ours) {
        (RestoreStep::Begin(request), ours) => {
            let done = begin(node, id, ours, &request)?;
            node.extension::<Neighbours>().clear();
            done
        }
        (RestoreStep::Finish(commands), Some(marker)) => Done {
            remarks: finish(node, marker, &commands)?,
            ..Done::default()
        },
        (step, Some(marker)) if !marker.is_filled && marker.holding.is_empty() => {
            fill(node, &marker.merge, step, data)?
        }
        _ => {
            return Err(refused(
                "another command has finished or replaced this restore",
            ));
        }
    };
    await_durable(node)?;
    Ok(done)
}

/// Runs a step between the first and the last.
fn fill(node: &Node, merge: &Merge, step: RestoreStep, data: Vec<u8>) -> Result<Done, Failure> {
    let mut done = Done::default();
    match step {
        RestoreStep::Begin(_) | RestoreStep::Finish(_) => return Err(malformed(())),
        RestoreStep::Define(commands) => define(node, commands)?,
        RestoreStep::Count(names) => {
            let queues = held_queues(node, &names)?;
            done.counts = node.backup().count_ready(&queues).map_err(temporary)?;
            let is_merged = |at: &usize| merge.append_to(&queues[*at]).is_some();
            done.merged = (0..queues.len()).filter(is_merged).collect();
        }
        RestoreStep::Stage { token } => done.token = Some(stage(node, token, &data)?),
        RestoreStep::Write {
            token,
            queues,
            overhead_from,
        } => {
            let queues = held_queues(node, &queues)?;
            let appends = Vec::from_iter(queues.iter().map(|queue| merge.append_to(queue)));
            write(node, token, &queues, &overhead_from, data, &appends, None)?
        }
        RestoreStep::Note(name) => {
            for queue in held_queues(node, &[name])? {
                match merge.append_to(&queue) {
                    Some(append) => {
                        done.remarks = notes::merge(node, &queue, &data, append.had_messages)?
                    }
                    None => notes::restore(node, &queue, &data)?,
                }
            }
        }
        RestoreStep::Pause(name) => {
            for queue in held_queues(node, &[name])? {
                pause(node, &queue)?;
            }
        }
        RestoreStep::SetOffset(name, offset) => {
            for stream in held_queues(node, &[name])? {
                // The purge would drop the own messages of a merged queue.
                if merge.append_to(&stream).is_none() {
                    set_offset(node, &stream, offset)?;
                }
            }
        }
    }
    Ok(done)
}

/// A standalone node applies a metadata command before it is durable.
pub(super) fn await_durable(node: &Node) -> Result<(), Failure> {
    let journal = node.store().journal();
    let synced = journal.wait_durable(journal.end());
    synced.map(drop).map_err(|error| refused(error.to_string()))
}

pub(super) fn pause(node: &Node, queue: &QueueInfo) -> Result<(), Failure> {
    node.backup()
        .pause(queue)
        .map_err(|refusal| failure("the pause of a queue", &refusal))
}

pub(super) fn check_message_size(node: &Node, body_bytes_max: u64) -> Result<(), Failure> {
    let limit = node.queues().message_bytes_max();
    if body_bytes_max > limit {
        return Err(refused(format!(
            "the backup has a message of {body_bytes_max} bytes, and the target takes at most \
             {limit}. Raise max_message_size; a cluster takes at most 60 MiB"
        )));
    }
    Ok(())
}

pub(super) fn apply(node: &Node, command: &Command) -> Result<(), Failure> {
    match node.metadata().submit_and_wait(command) {
        Ok(_) => Ok(()),
        Err(refusal) if may_skip(command, &refusal) => Ok(()),
        Err(refusal) => Err(failure(&describe(command), &refusal)),
    }
}

pub(super) fn failure(object: &str, refusal: &leveret_topology::Refusal) -> Failure {
    let text = format!("cannot restore {object}: {}", refusal.text);
    match refusal.reply_code {
        ReplyCode::InternalError => temporary(text),
        _ => refused(text),
    }
}

fn set_marker(node: &Node, marker: &Marker) -> Result<(), Failure> {
    apply(node, &Command::SetRestoreMarker(serde_json::json!(marker)))
}

/// Starts the restore, or resumes the one that has the marker `ours`.
fn begin(
    node: &Node,
    id: &RestoreId,
    ours: Option<Marker>,
    request: &Begin,
) -> Result<Done, Failure> {
    check_message_size(node, request.body_bytes_max)?;
    if request.is_partial && awaits_restore(node.base()) {
        return Err(refused(
            "this node awaits a restore, and would then admit clients without the other virtual \
             hosts and their users. Restore the whole backup",
        ));
    }
    let mut done = Done::default();
    let topology = node.topology();
    if ours.is_none()
        && let Some(held) = topology.vhosts().find(|vhost| is_held(vhost))
    {
        return Err(refused(format!(
            "another restore is unfinished in vhost {:?}. Resume it, or delete the vhost",
            held.name().as_str()
        )));
    }
    let existing = Vec::from_iter(
        request
            .vhosts
            .iter()
            .filter_map(|name| topology.vhost(name)),
    );
    let is_filled = ours.as_ref().is_some_and(|marker| marker.is_filled);
    if is_filled && existing.iter().any(|vhost| is_occupied(vhost)) {
        done.is_filled = true;
        return Ok(done);
    }
    let name_of = |vhost: &&VHost| vhost.name().to_string();
    let open = Vec::from_iter(existing.into_iter().filter(|vhost| !is_held(vhost)));
    let occupied = Vec::from_iter(open.iter().filter(|vhost| is_occupied(vhost)).map(name_of));
    let open = Vec::from_iter(open.iter().map(name_of));
    drop(topology);
    merge::check(node, request, &occupied)?;
    if !occupied.is_empty() && !request.is_compared {
        done.existing = Some(merge::existing(node, &occupied)?);
        return Ok(done);
    }
    let mut marker = ours.filter(|_| !is_filled).unwrap_or_else(|| Marker {
        restore: id.clone(),
        is_filled: false,
        holding: Vec::new(),
        merge: Merge::default(),
        is_awaited: awaits_restore(node.base()),
    });
    marker.holding.extend(open.iter().cloned());
    marker.holding.sort_unstable();
    marker.holding.dedup();
    set_marker(node, &marker)?;
    // Clients can declare and publish until the hold, so only then are the merged queues known.
    for vhost in open {
        apply(node, &RestoreHold::Held.impose(&vhost.into()))?;
    }
    for vhost in std::mem::take(&mut marker.holding) {
        marker.merge.add(node, &vhost)?;
    }
    set_marker(node, &marker)?;
    Ok(done)
}

fn define(node: &Node, commands: Vec<Command>) -> Result<(), Failure> {
    let (sessions, commands): (Vec<_>, Vec<_>) =
        commands.into_iter().partition(Command::is_session_change);
    let neighbours: &Neighbours = node.extension();
    for mut command in commands {
        let mut origin = None;
        match &mut command {
            Command::PutVhost(put) => {
                let vhost = put.name.clone();
                apply(node, &command)?;
                command = RestoreHold::Held.impose(&vhost);
            }
            Command::DeclareQueue(declare) => {
                origin = Origin::of(declare);
                adapt(node, declare);
                origin
                    .iter()
                    .for_each(|origin| neighbours.join(origin, declare));
            }
            other => expect_phase(other, Phase::Early)?,
        }
        apply(node, &command)?;
        if let (Some(origin), Command::DeclareQueue(declare)) = (origin, &command) {
            neighbours.note(node, origin, declare);
        }
    }
    let now_ms = node.queue_time().now_ms();
    let restored = sessions
        .into_iter()
        .map(|command| without_replaced_retained(node, command))
        .map(|command| crate::sessions::restored(command, now_ms))
        .collect::<Result<Vec<_>, _>>()
        .and_then(|all| node.metadata().submit_sessions(&all));
    restored.map_err(|refusal| failure("the MQTT sessions", &refusal))
}

/// Leaves out the retained messages of the topics that have one, which is newer than the backup's.
fn without_replaced_retained(node: &Node, mut command: Command) -> Command {
    if let Command::ChangeSession(session) = &mut command
        && let SessionChange::Save { retained, .. } = &mut session.change
        && let Some(vhost) = node.topology().vhost(&session.vhost)
    {
        retained.retain(|message| !vhost.stored().is_retained(&message.key));
    }
    command
}

fn expect_phase(command: &Command, expected: Phase) -> Result<(), Failure> {
    if phase(command) == Some(expected) {
        Ok(())
    } else {
        Err(refused(
            "the request has a command that is not a definition",
        ))
    }
}

/// Chooses a queue's group, and keeps the target's defaults from changing its type or behaviour.
pub(super) fn adapt(node: &Node, declare: &mut DeclareQueue) {
    let group = node
        .queues()
        .choose_group(&declare.vhost, &declare.name, declare.durable, false);
    (declare.placement.local, declare.placement.mirrored) = (group, group);
    if node.base().declares_rabbitmq_4() {
        declare.choices.rabbitmq_4.get_or_insert(false);
    }
    let topology = node.topology();
    let vhost = topology.vhost(&declare.vhost);
    let default = vhost
        .and_then(VHost::default_queue_type)
        .unwrap_or_default();
    let has_default = default != QueueType::Classic || node.config().queues.defaults_to_quorum;
    if has_default && !declare.arguments.contains(setting::QUEUE_TYPE.argument) {
        make_classic(declare);
    }
}

/// Adds the queue type behind the arguments that encode the declare's choices, where all releases
/// log it.
fn make_classic(declare: &mut DeclareQueue) {
    *declare = declare.written().into_owned();
    declare
        .arguments
        .insert(setting::QUEUE_TYPE.argument, "classic");
}

fn held_queues(node: &Node, names: &[QueueName]) -> Result<Vec<Arc<QueueInfo>>, Failure> {
    let topology = node.topology();
    let held = |(vhost, name): &QueueName| {
        let queue = topology.queue(vhost, name);
        let queue = queue.filter(|queue| RestoreHold::of_queue(queue) == Some(RestoreHold::Held));
        // An exclusive queue is about to end with its connection.
        let queue = queue.filter(|queue| !queue.is_exclusive());
        queue.cloned().ok_or_else(|| {
            temporary(format!(
                "queue {name:?} of vhost {vhost:?} is gone, or the operator policy {} \
                 does not apply to it",
                RestoreHold::Held.policy_name()
            ))
        })
    };
    names.iter().map(held).collect()
}

/// Appends `data` to the staged parts of a batch, and returns their token.
pub(super) fn stage(node: &Node, token: Option<String>, data: &[u8]) -> Result<String, Failure> {
    let staged: &Leases<Vec<u8>> = node.extension();
    let token = match token {
        Some(token) => token,
        None => staged.insert(node.new_name("restore-"), Vec::new(), STAGE_LEASE)?,
    };
    staged.with(&token, |batch| {
        if batch.len() + data.len() > BATCH_BYTES_MAX {
            return Err(refused("the batch of messages is too large"));
        }
        batch.extend_from_slice(data);
        Ok(())
    })??;
    Ok(token)
}

pub(super) fn write(
    node: &Node,
    token: Option<String>,
    queues: &[Arc<QueueInfo>],
    overhead_from: &[Option<u64>],
    mut data: Vec<u8>,
    appends: &[Option<Append>],
    source: Option<&str>,
) -> Result<(), Failure> {
    if token.is_some() {
        let token = stage(node, token, &data)?;
        let staged: &Leases<Vec<u8>> = node.extension();
        data = staged.with(&token, std::mem::take)?;
        staged.remove(&token);
    }
    let deadline = leveret_host::now() + ALARM_TIMEOUT;
    while node.alarms().any()
        || queues
            .iter()
            .any(|queue| node.backup().is_group_blocked(queue.group))
    {
        if leveret_host::now() >= deadline || node.stop().is_exiting() {
            return Err(temporary(
                "the target blocks publishers: it has a memory or disk alarm, or no majority",
            ));
        }
        leveret_host::thread::sleep(Duration::from_millis(50));
    }
    let entries = batch::entries(&data, queues, overhead_from, node, appends, source);
    drop(data);
    let entries = entries.ok_or_else(|| refused("the batch of messages is malformed"))?;
    if node.backup().fill(entries).map_err(temporary)? {
        Ok(())
    } else {
        Err(temporary(
            "a queue refused messages: the disk is full, or the queue has changed since its \
         messages were counted. If a stream makes no progress, delete it before you resume",
        ))
    }
}

/// Moves an empty stream to `next_offset`. The log records offsets only with messages, so this
/// enqueues a placeholder at the offset before it and purges the stream.
fn set_offset(node: &Node, stream: &Arc<QueueInfo>, next_offset: u64) -> Result<(), Failure> {
    let placeholder = NewMessage {
        exchange: &[],
        routing_key: &[],
        properties: &[0, 0],
        body: &[],
        persistent: true,
        expiration_ms: None,
        priority: 0,
        time_ms: node.queue_time().now_ms(),
    };
    let mut entry = EntryBuilder::default();
    if entry.restore(&[(stream.id, next_offset)], &placeholder, false) {
        // The stream refuses the placeholder if an earlier attempt has enqueued it.
        node.backup()
            .fill(vec![(stream.group, entry)])
            .map_err(temporary)?;
    }
    let purged = node.queues().purge_and_wait(stream);
    purged.ok_or_else(|| temporary("a stream has no leader"))?;
    Ok(())
}

/// Returns a line for each user who has got the default password.
fn finish(node: &Node, mut marker: Marker, commands: &[Command]) -> Result<Vec<String>, Failure> {
    let mut remarks = Vec::new();
    // Restoring one virtual host changes no existing user.
    let mut kept: BTreeSet<Name> = BTreeSet::new();
    if marker.restore.vhost.is_some() {
        kept.extend(node.topology().users().map(|user| user.name.clone()));
    }
    for command in commands {
        expect_phase(command, Phase::Late)?;
        let imports = crate::definitions::restored_imports(command, &node.topology());
        if let Some(record) = imports {
            apply(node, &record)?;
            continue;
        }
        let user = user_of(command).filter(|_| vhost_of(command).is_none());
        if !user.is_some_and(|user| kept.contains(user)) {
            if let Some(user) = command.gives_default_password()
                && !node.topology().has_default_password(user)
            {
                remarks.push(leveret_node::announce_default_password(user));
            }
            apply(node, command)?;
        }
    }
    if marker.restore.vhost.is_none() {
        remove_default_user(node, commands)?;
    }
    if !marker.is_filled {
        let topology = node.topology();
        let held = topology.vhosts().filter(|vhost| is_held(vhost));
        let record = merge::record_restored(&topology, held);
        drop(topology);
        apply(node, &record)?;
    }
    marker.is_filled = true;
    set_marker(node, &marker)?;
    let held: Vec<Name> = {
        let topology = node.topology();
        let held = topology.vhosts().filter(|vhost| is_held(vhost));
        held.map(|vhost| vhost.name().clone()).collect()
    };
    for vhost in held {
        let queues = node.topology().vhost(&vhost).map(VHost::queues);
        notes::skip_lost_offsets(node, &queues.unwrap_or_default())?;
        release(node, &vhost)?;
    }
    apply(node, &Command::ClearRestoreMarker)?;
    Ok(remarks)
}

/// Releases a virtual host's queues. A released queue passes on its expired and overdue messages at
/// once, and a target that is still held would drop them. All queues are therefore paused first.
fn release(node: &Node, vhost: &Name) -> Result<(), Failure> {
    apply(node, &RestoreHold::Paused.impose(vhost))?;
    for hold in [RestoreHold::Held, RestoreHold::Paused] {
        // An interrupted release may have lifted the first hold.
        if node
            .topology()
            .vhost(vhost)
            .is_some_and(|vhost| hold.is_on(vhost))
        {
            apply(node, &hold.lift(vhost))?;
        }
    }
    Ok(())
}

/// Deletes the target's `guest` if the backup lacks it and its password is still `guest`. The
/// restored broker would otherwise be more open than the source.
fn remove_default_user(node: &Node, commands: &[Command]) -> Result<(), Failure> {
    let is_in_backup = commands
        .iter()
        .filter_map(user_of)
        .any(|user| user == GUEST);
    if is_in_backup || !node.topology().has_default_password(GUEST) {
        return Ok(());
    }
    let name = GUEST.into();
    apply(node, &Command::DeleteUser(DeleteUser { name }))
}

#[cfg(test)]
mod tests {
    use leveret_topology::Given;

    use super::*;

    #[test]
    fn queue_type_is_logged_behind_the_choices_as_in_release_0_4_0() {
        let mut declare = DeclareQueue::new("/", "q");
        (declare.choices.given, declare.choices.rabbitmq_4) = (Some(Given::default()), Some(false));
        make_classic(&mut declare);
        let logged = String::from_utf8(Command::DeclareQueue(declare).encode()).unwrap();
        let names = ["x-internal-given", "x-internal-rabbitmq-4", "x-queue-type"];
        assert!(
            names.map(|name| logged.find(name).unwrap()).is_sorted(),
            "{logged}"
        );
    }
}
