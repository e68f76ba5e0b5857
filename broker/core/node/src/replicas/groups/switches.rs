//! Makes this node's sessions and replicas follow the moves in the metadata.

use leveret_bytes::{GroupId, QueueId};
use leveret_replication::{GroupMoves, MovedQueue, SwitchedSession};
use leveret_topology::{QueueInfo, Topology};

use crate::replicas::groups::Groups;

/// The work that is left when the topology is unlocked.
#[must_use]
pub(crate) struct Switches<'a> {
    groups: &'a Groups,
    sessions: Vec<SwitchedSession>,
    views: Vec<(GroupId, GroupMoves)>,
}

impl Groups {
    /// Switches the sessions. The caller holds the topology's write lock, so no client sees a queue's
    /// new group earlier. `changed` has the earlier records of all queues that may have moved.
    pub(crate) fn follow_moves<'a>(
        &self,
        topology: &Topology,
        changed: impl Iterator<Item = &'a QueueInfo>,
    ) -> Switches<'_> {
        let moves = topology.moves();
        let moved = Vec::from_iter(changed.filter_map(|before| {
            let target = topology.queue_by_id(before.id)?.group;
            (target != before.group).then_some(MovedQueue {
                queue: before.id,
                source: before.group,
                target,
            })
        }));
        let (mut sessions, mut views, mut applied) = (Vec::new(), Vec::new(), self.switches.lock());
        for (&group, history) in &moves.groups {
            let Some(session) = self.session(group).cloned() else {
                continue;
            };
            let switches = history.switches;
            if applied.insert(group, switches).unwrap_or(0) != switches {
                let own = history
                    .cut
                    .get(&self.id())
                    .filter(|(boot, _)| *boot == self.session.boot);
                sessions.push(SwitchedSession {
                    session,
                    switches,
                    cut: own.map_or(0, |(_, batch)| *batch),
                });
            }
            let open = moves.of_group(group);
            let incoming = open
                .iter()
                .filter(|open| open.target == group)
                .flat_map(|open| &open.queues);
            views.push((
                group,
                GroupMoves {
                    switches,
                    open: open.map(|open| open.id),
                    incoming: incoming.copied().collect(),
                    arrived: history.arrived.iter().copied().collect(),
                    first_range: history.first_range,
                },
            ));
        }
        if !sessions.is_empty() {
            self.forwarding.switch(&sessions, &moved);
        }
        Switches {
            groups: self,
            sessions,
            views,
        }
    }

    /// Drops what a deleted queue has left in its earlier groups.
    pub(crate) fn forget_moved(&self, queue: QueueId) {
        if self.forwarding.has_moved(queue) {
            self.forwarding.forget(queue);
            self.all_groups()
                .for_each(|hosted| hosted.group.close_account(queue));
        }
    }
}

impl Switches<'_> {
    /// Ends the eras that were fenced, and resumes the sessions. The caller holds the metadata lock.
    pub(crate) fn finish(self) {
        for (group, view) in self.views {
            if let Some(hosted) = self.groups.hosted(group) {
                view.apply_to(&hosted.group);
            }
        }
        self.sessions.iter().for_each(SwitchedSession::resume);
        self.groups.moves_changed.notify_waiters();
    }
}
