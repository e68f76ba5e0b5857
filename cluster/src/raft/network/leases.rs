//! Extends the leases of a node's idle groups. The offers travel in the node's beat.
//!
//! ```text
//! request   of each group: group u16 | target u64 | vote | log id, last
//! reply     of each group: accepted u8
//! ```

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use leveret_bytes::{MemberId, NodeId};
use openraft_rt_tokio::TokioInstant;

use super::{GroupNetwork, Network};
use crate::raft::codec::{Malformed, Reader, put_log_id, put_vote, take_log_id, take_vote};
use crate::raft::group::{LeaseOffer, RaftGroup};
use crate::raft::runtime::NodeRuntime;
use crate::raft::state_machine::ReplicatedState;
use crate::raft::types::node_of;

/// A group, with its state machine's type erased.
pub(super) trait Leased: Send + Sync {
    fn beat(&self) -> Option<(LeaseOffer, Vec<MemberId>)>;
    fn answered(&self, sent: (LeaseOffer, TokioInstant), member: MemberId, is_accepted: bool);
}

impl<M: ReplicatedState> Leased for RaftGroup<NodeRuntime, M> {
    fn beat(&self) -> Option<(LeaseOffer, Vec<MemberId>)> {
        RaftGroup::beat(self)
    }

    fn answered(&self, sent: (LeaseOffer, TokioInstant), member: MemberId, is_accepted: bool) {
        self.offer_answered(sent, member, is_accepted);
    }
}

/// The lease offers of one beat to one peer.
pub struct LeaseOffers {
    body: Vec<u8>,
    offers: Vec<(Weak<dyn Leased>, MemberId, LeaseOffer)>,
    /// The leases count from here, which is before the offers are sent.
    made: TokioInstant,
}

impl LeaseOffers {
    /// The request for the peer's [`RaftService::extend_leases`](super::RaftService::extend_leases).
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Passes the peer's reply to the groups. An empty one stands for a failed request.
    pub fn answered(self, reply: &[u8]) {
        for (at, (group, member, offer)) in self.offers.into_iter().enumerate() {
            if let Some(group) = group.upgrade() {
                group.answered((offer, self.made), member, reply.get(at) == Some(&1));
            }
        }
    }
}

impl GroupNetwork {
    /// Lets the group go quiet while it is idle. Call this on every member.
    pub fn share_leases<M: ReplicatedState>(&self, group: &Arc<RaftGroup<NodeRuntime, M>>) {
        let mut groups = self.shared.leased.lock();
        groups.insert(self.group, Arc::<RaftGroup<_, M>>::downgrade(group));
    }
}

impl Network {
    /// Returns the offers of the idle groups that this node leads, by peer. Call this once on every
    /// beat, also on a node that leads nothing.
    pub fn beat(&self) -> BTreeMap<NodeId, LeaseOffers> {
        let made = <TokioInstant as openraft::Instant>::now();
        let mut requests = BTreeMap::new();
        for (number, group) in self.0.leased.lock().iter() {
            let offer = group.upgrade().and_then(|group| group.beat());
            let Some((offer, members)) = offer else {
                continue;
            };
            for member in members {
                let request = requests.entry(node_of(member)).or_insert(LeaseOffers {
                    body: Vec::new(),
                    offers: Vec::new(),
                    made,
                });
                put_offer(&mut request.body, *number, member, offer);
                request.offers.push((group.clone(), member, offer));
            }
        }
        requests
    }
}

fn put_offer(out: &mut Vec<u8>, group: u16, target: MemberId, offer: LeaseOffer) {
    out.extend(group.to_le_bytes());
    out.extend(target.to_le_bytes());
    put_vote(out, &offer.vote);
    put_log_id(out, &offer.last);
}

/// Builds the reply to a request. `accepts` gets each offer with its group and target.
pub(super) fn answer(
    mut body: &[u8],
    accepts: impl Fn(u16, MemberId, LeaseOffer) -> bool,
) -> Result<Vec<u8>, Malformed> {
    let mut reply = Vec::new();
    while !body.is_empty() && reply.len() < crate::GROUPS_END.0 as usize {
        let mut input = Reader::new(body);
        let (group, target) = (input.u16("group")?, input.member("target")?);
        let (vote, last) = (take_vote(&mut input)?, take_log_id(&mut input)?);
        reply.push(u8::from(accepts(group, target, LeaseOffer { vote, last })));
        body = input.rest();
    }
    Reader::new(body).end("lease offers")?;
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Term, Vote, log_id};

    #[test]
    fn offers_are_answered_in_order_and_malformed_requests_are_refused() {
        let (vote, last) = (
            Vote::new_committed(Term(3), MemberId(7)),
            log_id(Term(3), 40),
        );
        let (offer, mut body) = (LeaseOffer { vote, last }, Vec::new());
        put_offer(&mut body, 256, MemberId(8), offer);
        put_offer(&mut body, 512, MemberId(9), offer);
        let accepts = |group, target, got| (group, target, got) == (512, MemberId(9), offer);
        assert_eq!(answer(&body, accepts).unwrap(), [0, 1]);
        assert!(answer(&body[..body.len() - 1], accepts).is_err());
        assert!(answer(&body.repeat(crate::GROUPS_END.0 as usize), accepts).is_err());
    }
}
