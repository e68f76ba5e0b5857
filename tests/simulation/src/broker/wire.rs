//! What goes over the session connections between two nodes. Little-endian words, then a message of the broker's as it encodes it.

use bytes::Bytes;
use leveret_cluster::GroupId;
use leveret_replication::message::{FromLeader, ToLeader};
use leveret_replication::session::Leader;

use crate::deliveries::LeaderEpoch;

/// A frame.
#[derive(Debug)]
pub enum Frame {
    /// From a session, for a leader in this reign.
    Up(GroupId, LeaderEpoch, ToLeader),
    /// From a leader in this reign, for a session of this process.
    Down(GroupId, LeaderEpoch, u64, FromLeader),
    /// The sender leads.
    Leads(GroupId, LeaderEpoch),
    /// The sender wants to know what the receiver leads.
    WhoLeads,
    /// The sender knows no leader of the group.
    WhoLeadsIt(GroupId),
    /// The sender renews its delivery lease at this time.
    Poll(u64),
    /// The answer to the poll of this time.
    Polled(u64),
}

/// Term and era.
pub fn reign(leader: Leader) -> LeaderEpoch {
    (leader.term, leader.era)
}

impl Frame {
    /// Its bytes.
    pub fn encode(&self) -> Bytes {
        let (kind, group, (term, era), to) = match self {
            Frame::Up(group, reign, _) => (0u64, *group, *reign, 0),
            Frame::Down(group, reign, to, _) => (1, *group, *reign, *to),
            Frame::Leads(group, reign) => (2, *group, *reign, 0),
            Frame::WhoLeads => (3, 0, (0, 0), 0),
            Frame::WhoLeadsIt(group) => (4, *group, (0, 0), 0),
            Frame::Poll(ms) => (5, 0, (0, 0), *ms),
            Frame::Polled(ms) => (6, 0, (0, 0), *ms),
        };
        let words = [kind, u64::from(group), term, era, to];
        let mut out: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        match self {
            Frame::Up(_, _, up) => {
                let entry = up.encode(&mut out);
                out.extend_from_slice(&entry.unwrap_or_default());
            }
            Frame::Down(_, _, _, down) => down.encode(&mut out),
            _ => {}
        }
        out.into()
    }

    /// The frame of these bytes.
    pub fn decode(bytes: &Bytes) -> Option<Frame> {
        let word = |at: usize| {
            let word = bytes.get(at * 8..at * 8 + 8)?;
            Some(u64::from_le_bytes(word.try_into().ok()?))
        };
        let group = word(1)? as GroupId;
        let reign = (word(2)?, word(3)?);
        let rest = bytes.slice(40..);
        Some(match word(0)? {
            0 => Frame::Up(group, reign, ToLeader::decode(&rest).ok()?),
            1 => Frame::Down(group, reign, word(4)?, FromLeader::decode(&rest).ok()?),
            2 => Frame::Leads(group, reign),
            3 => Frame::WhoLeads,
            5 => Frame::Poll(word(4)?),
            6 => Frame::Polled(word(4)?),
            _ => Frame::WhoLeadsIt(group),
        })
    }
}
