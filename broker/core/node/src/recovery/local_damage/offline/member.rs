//! `leveret check` for a member of a cluster, whose peers repair whatever they have a copy of.
//!
//! Only the running nodes can tell that no member has a log entry. `--repair` therefore changes no
//! data. It writes the file `damage/give-up`, which permits the next start to replace such entries.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leveret_bytes::DataFeature;
use leveret_cluster::identity::Identity;
use leveret_cluster::repair::Salvage;
use leveret_cluster::{LogStoreConfig, METADATA_GROUP, address_book, is_placed, version};
use leveret_replication::lost::Gaps;
use leveret_replication::proposals::{Applied, split_entry};
use leveret_replication::verify::verify_checkpoint;
use leveret_stats::Loss;
use leveret_storage::disk::{Disk, small};
use leveret_topology::{Command, Topology};

use super::{Error, Verdict, is_confirmed, list};
use crate::recovery::local_damage::ledger::{Ledger, general_loss, queue_loss};

fn permit_path(data_dir: &Path) -> PathBuf {
    data_dir.join("damage/give-up")
}

/// Whether an operator has permitted this start to give up log entries.
pub(crate) fn may_give_up(disk: &dyn Disk, data_dir: &Path) -> bool {
    disk.open(&permit_path(data_dir)).is_ok()
}

/// Withdraws that permission. Call once the store has opened.
pub(crate) fn withdraw_permit(disk: &dyn Disk, data_dir: &Path) -> io::Result<()> {
    if may_give_up(disk, data_dir) {
        disk.remove(&permit_path(data_dir))?;
        disk.sync_dir(&data_dir.join("damage"))?;
    }
    Ok(())
}

/// The metadata as far as it can be read. It only supplies the names of queues, whose ids are the
/// indexes that `MetadataMachine` gives to their commands.
fn readable_topology(salvage: &Salvage) -> Topology {
    let state = salvage.state(METADATA_GROUP);
    let restored = state.split_first_chunk().and_then(|(index, rest)| {
        let (sessions, rest) = Applied::decode(rest)?;
        Some((
            u64::from_le_bytes(*index),
            sessions,
            Topology::restore(rest).ok()?,
        ))
    });
    let (mut index, mut sessions, mut topology) = restored.unwrap_or_default();
    salvage.visit_entries(METADATA_GROUP, &mut |log_index, entry| {
        let Some(Ok((session, commands))) = entry.as_deref().map(split_entry) else {
            return;
        };
        for encoded in commands.iter().filter(|c| sessions.take(session, c.number)) {
            index = log_index.max(index + 1);
            if let Ok(command) = Command::decode(encoded.json) {
                let _ = command.apply(&mut topology, index);
            }
        }
    });
    topology
}

/// What is lost with the entries of queue groups that are missing or were replaced.
fn losses(disk: &dyn Disk, data_dir: &Path, salvage: &Salvage) -> Vec<Loss> {
    let (dir, topology) = (data_dir.join("checkpoints"), readable_topology(salvage));
    let mut losses = Vec::new();
    for group in salvage
        .groups()
        .into_iter()
        .filter(|g| *g != METADATA_GROUP)
    {
        let mut gaps = Gaps::after_checkpoint(disk, &dir, group, &salvage.state(group));
        salvage.visit_entries(group, &mut |_, entry| gaps.take(entry.as_ref()));
        let (lost @ 1.., gaps) = gaps.finish() else {
            continue;
        };
        let cause = format!("the log of group {group} is damaged in {lost} of its entries");
        for (id, seqs) in gaps {
            if let Some(queue) = topology.queue_by_id(id) {
                let mut loss = queue_loss(&queue.vhost, &queue.name, &seqs, &cause);
                // Acknowledged messages have numbers too.
                loss.messages = 0;
                losses.push(loss);
            }
        }
        let text = format!("any acknowledgements, so messages may be delivered again: {cause}");
        losses.push(general_loss(text));
    }
    for group in salvage.placed_groups_without_checkpoint() {
        let text = format!("all messages of group {group}: its checkpoint is damaged");
        losses.push(general_loss(text));
    }
    // The last entries of a log leave no gap, and only a peer could tell that they existed.
    // Damage between two terms leaves none either, and stops a placed group's only replica.
    let needs_holder = salvage
        .requests()
        .iter()
        .any(|(group, _)| is_placed(*group));
    if losses.is_empty() && (needs_holder || is_only_member(disk, data_dir)) {
        let text = "any messages, acknowledgements or definitions in the damaged records";
        losses.push(general_loss(text.to_owned()));
    }
    losses
}

fn is_only_member(disk: &dyn Disk, data_dir: &Path) -> bool {
    let dir = data_dir.join("cluster");
    match (Identity::read(disk, &dir), address_book::read(disk, &dir)) {
        (Ok(Some(own)), Ok(Some(known))) => known.iter().all(|peer| peer.node == own.node),
        _ => false,
    }
}

/// Records the losses of a completed `salvage`, before it is written. Blocks.
pub(crate) fn record_losses(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
    salvage: &Salvage,
) -> io::Result<()> {
    let losses = losses(&**disk, data_dir, salvage);
    let now_ms = crate::base::clock::Clock::default().now_ms();
    if losses.is_empty() {
        Ok(())
    } else {
        Ledger::open(Arc::clone(disk), data_dir).add(&losses, now_ms)
    }
}

/// Says what the damage of a member affects, and asks whether its next start may give that up. The
/// caller must not hold the lock of the checkpoints.
pub(super) fn check(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
    out: &mut dyn Write,
    confirm: &mut dyn FnMut() -> bool,
) -> Result<Verdict, Error> {
    let identity = Identity::read(&**disk, &data_dir.join("cluster"))?;
    let identity = identity.ok_or("the file cluster/identity is missing")?;
    if !DataFeature::PeerRepair.is_in(version::read(&**disk, data_dir)?) {
        writeln!(
            out,
            "This node is a member of a cluster, and its data are too old for the other nodes to \
             repair. If it does not start, replace it."
        )?;
        return Ok(Verdict::Damaged);
    }
    let (advice, heading) = if is_only_member(&**disk, data_dir) {
        (
            "This node is the only member of a cluster, so no other node can repair it.",
            "If it does not start, a repair gives up:",
        )
    } else {
        (
            "This node is a member of a cluster. Start it: it repairs its data from the other nodes.",
            "If it waits although all nodes run, a repair gives up as much of this as no other node has:",
        )
    };
    writeln!(out, "{advice}")?;
    // Nothing is written, so only the directory matters.
    let config = LogStoreConfig {
        dir: data_dir.to_owned(),
        segment_size_bytes: 0,
        sync_interval_ms: 0,
    };
    let salvage = Salvage::open(&config, Arc::clone(disk), &identity, &verify_checkpoint)?;
    let losses = losses(&**disk, data_dir, &salvage);
    if losses.is_empty() {
        return Ok(Verdict::Damaged);
    }

    list(out, heading, &losses)?;
    if !is_confirmed(out, data_dir, confirm)? {
        return Ok(Verdict::Damaged);
    }
    disk.create_dir_all(&data_dir.join("damage"))?;
    small::replace(&**disk, &permit_path(data_dir), &[])?;
    writeln!(
        out,
        "The next start repairs this node. Stop all other nodes, and do the same on each that \
         waited. Then start all nodes, and run `leveret ctl check_damage`."
    )?;
    Ok(Verdict::Repaired)
}
