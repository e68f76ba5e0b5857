//! Sums and indexes over the stored state of all virtual hosts.

use std::collections::BTreeSet;

use leveret_bytes::QueueId;

use crate::model::Name;
use crate::state::{Topology, VHost};

/// A virtual host is subtracted before its stored state changes, and added again afterwards.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct StoredTotals {
    pub session_bytes: u64,
    pub retained_messages: u64,
    pub retained_bytes: u64,
    with_state: BTreeSet<Name>,
    with_due_wills: BTreeSet<Name>,
}

impl StoredTotals {
    pub fn add(&mut self, VHost { name, stored, .. }: &VHost) {
        self.session_bytes += stored.session_bytes;
        self.retained_messages += stored.retained.len() as u64;
        self.retained_bytes += stored.retained_bytes;
        if stored.bytes() > 0 {
            self.with_state.insert(name.clone());
        }
        if !stored.due.is_empty() {
            self.with_due_wills.insert(name.clone());
        }
    }

    pub fn subtract(&mut self, VHost { name, stored, .. }: &VHost) {
        self.session_bytes -= stored.session_bytes;
        self.retained_messages -= stored.retained.len() as u64;
        self.retained_bytes -= stored.retained_bytes;
        self.with_state.remove(name);
        self.with_due_wills.remove(name);
    }
}

impl Topology {
    /// The size of the sessions and due wills of all virtual hosts.
    pub fn session_bytes(&self) -> u64 {
        self.stored.session_bytes
    }

    /// The virtual hosts that have sessions, wills or retained messages, by name.
    pub fn vhosts_with_stored_state(&self) -> impl Iterator<Item = &VHost> {
        let names = self.stored.with_state.iter();
        names.filter_map(|name| self.vhost(name))
    }

    /// The queues of the stored sessions whose clients are away.
    pub fn queues_of_absent_sessions(&self) -> std::collections::BTreeSet<QueueId> {
        let mut queues = std::collections::BTreeSet::new();
        for vhost in self.vhosts_with_stored_state() {
            let sessions = vhost.stored().sessions().map(|(_, session)| session);
            let absent = sessions.filter(|session| session.left_ms.is_some());
            let names = absent.flat_map(|session| &session.queues);
            queues.extend(names.filter_map(|(name, _)| Some(vhost.queues.get(name)?.id)));
        }
        queues
    }

    /// The virtual hosts that have wills to publish, by name.
    pub fn vhosts_with_due_wills(&self) -> impl Iterator<Item = &VHost> {
        let names = self.stored.with_due_wills.iter();
        names.filter_map(|name| self.vhost(name))
    }
}
