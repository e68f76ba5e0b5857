//! Restores the queues of one group into one group.
//!
//! A message is stored once for each group, and a backup has it once for each group too. If a
//! restore spread a group's queues, it would multiply the messages that they share.

use std::collections::BTreeMap;

use leveret_bytes::GroupId;
use leveret_node::Node;
use leveret_topology::{Command, DeclareQueue, Given, Name};
use parking_lot::Mutex;

/// The most groups of a backup that a restore remembers.
const GROUPS_MAX: usize = 4096;

/// Writes the group of each queue that has messages into its declare. Empty queues may spread.
pub(super) fn mark(commands: &mut [Command], filled: &BTreeMap<(Name, Name), GroupId>) {
    for command in commands {
        if let Command::DeclareQueue(declare) = command
            && let Some(group) = filled.get(&(declare.vhost.clone(), declare.name.clone()))
        {
            declare.placement.local = *group;
        }
    }
}

/// The queues that can share a group again. A standalone node's group has queues of all kinds.
#[derive(PartialEq)]
pub(super) struct Origin {
    group: GroupId,
    durable: bool,
    given: Option<Given>,
}

impl Origin {
    /// The origin of a declare in a backup, if [`mark`] has written it.
    pub(super) fn of(declare: &DeclareQueue) -> Option<Origin> {
        (declare.placement.local > GroupId(0)).then(|| Origin {
            group: declare.placement.local,
            durable: declare.durable,
            given: declare.choices.given.clone(),
        })
    }
}

/// The group that the first queue of each origin has got in the running restore.
#[derive(Default)]
pub(super) struct Neighbours(Mutex<Vec<(Origin, GroupId)>>);

impl Neighbours {
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Makes a declare name the group of its neighbours, if one of them is restored.
    pub(super) fn join(&self, origin: &Origin, declare: &mut DeclareQueue) {
        if let Some((_, group)) = self.0.lock().iter().find(|(known, _)| known == origin) {
            declare.placement.mirrored = *group;
            if !leveret_cluster::is_placed(*group) {
                declare.placement.local = *group;
            }
        }
    }

    /// Remembers the group of a restored queue, unless its origin has one.
    pub(super) fn note(&self, node: &Node, origin: Origin, declare: &DeclareQueue) {
        let group = node
            .topology()
            .queue(&declare.vhost, &declare.name)
            .map(|queue| queue.group);
        let mut all = self.0.lock();
        if all.len() < GROUPS_MAX && all.iter().all(|(known, _)| *known != origin) {
            all.extend(group.map(|group| (origin, group)));
        }
    }
}
