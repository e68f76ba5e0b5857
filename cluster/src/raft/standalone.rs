//! Forced standalone recovery: makes this node the only member of each of its groups.

use std::collections::BTreeSet;
use std::io;

use leveret_storage::RecordKind;

use super::codec::encode_body;
use super::types::{Body, Membership, log_id};
use crate::{LogStore, Recovered};

impl LogStore {
    /// Durably appends a membership of only this node to every Raft log, making it the sole voter
    /// of the groups started from `recovered`. Earlier uncommitted entries will commit with it.
    /// Returns the number of groups.
    ///
    /// The node must never reconnect to the former members: they may have different entries at
    /// these indexes, and another leader.
    ///
    /// # Errors
    /// The journal is poisoned or closed.
    pub fn stand_alone(&self, recovered: &mut Recovered) -> io::Result<usize> {
        let mut groups = 0;
        for (group, index) in recovered.raft_logs() {
            let (Some(member), Some(last)) = (index.member(), index.last()) else {
                continue;
            };
            let id = log_id(last.leader_id.term, last.index + 1);
            let sole_voter = Membership::new_with_defaults(vec![BTreeSet::from([member])], []);
            let body = encode_body(&Body::Membership(sole_voter));
            let bytes = body.len();
            let term = id.leader_id.term;
            let kind = RecordKind::Entry;
            let location = self
                .journal()
                .append(kind, 0, group, id.index, term.0, body, true)
                .map_err(io::Error::other)?;
            index.push(id, location, bytes);
            groups += 1;
        }
        let journal = self.journal();
        journal
            .wait_durable(journal.end())
            .map_err(io::Error::other)?;
        Ok(groups)
    }
}
