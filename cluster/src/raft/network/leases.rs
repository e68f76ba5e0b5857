//! Extends the leases of a node's idle groups, with one request to each peer on every beat.
//!
//! ```text
//! request   of each group: group u16 | target u64 | vote | log id, last
//! reply     of each group: accepted u8
//! ```

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use openraft_rt_tokio::TokioInstant;

use super::{GroupNetwork, Shared};
use crate::peers::Link;
use crate::raft::codec::{Malformed, Reader, put_log_id, put_vote, take_log_id, take_vote};
use crate::raft::deadline::HEARTBEAT_TIMEOUT;
use crate::raft::group::{LeaseOffer, RaftGroup};
use crate::raft::rpc::kind;
use crate::raft::runtime::NodeRuntime;
use crate::raft::state_machine::Machine;
use crate::raft::types::{MemberId, node_of};
use crate::ticks::next_beat;
use crate::version::V6;
use crate::wire::hello::Purpose;
use crate::wire::sender::Lane;

/// A group, with its state machine's type erased.
pub(super) trait Leased: Send + Sync {
    fn beat(&self) -> Option<(LeaseOffer, Vec<MemberId>)>;
    fn answered(&self, sent: (LeaseOffer, TokioInstant), member: MemberId, is_accepted: bool);
}

impl<M: Machine> Leased for RaftGroup<NodeRuntime, M> {
    fn beat(&self) -> Option<(LeaseOffer, Vec<MemberId>)> {
        RaftGroup::beat(self)
    }

    fn answered(&self, sent: (LeaseOffer, TokioInstant), member: MemberId, is_accepted: bool) {
        self.offer_answered(sent, member, is_accepted);
    }
}

/// The offers to one peer.
#[derive(Default)]
struct Request {
    body: Vec<u8>,
    offers: Vec<(Weak<dyn Leased>, MemberId, LeaseOffer)>,
}

impl GroupNetwork {
    /// Lets the group go quiet while it is idle, from data version 6 on. Call this on every member.
    pub fn share_leases<M: Machine>(&self, group: &Arc<RaftGroup<NodeRuntime, M>>) {
        let mut groups = self.shared.leased.lock();
        if groups.is_empty() {
            leveret_host::spawn(run(Arc::downgrade(&self.shared)));
        }
        groups.insert(self.group, Arc::<RaftGroup<_, M>>::downgrade(group));
    }
}

async fn run(shared: Weak<Shared>) {
    loop {
        tokio::time::sleep_until(next_beat()).await;
        let Some(shared) = shared.upgrade() else {
            return;
        };
        let mut requests: BTreeMap<u64, Request> = BTreeMap::new();
        for (number, group) in shared.leased.lock().iter() {
            let Some((offer, members)) = group.upgrade().and_then(|group| group.beat()) else {
                continue;
            };
            for member in members {
                let request = requests.entry(node_of(member)).or_default();
                put_offer(&mut request.body, *number, member, offer);
                request.offers.push((group.clone(), member, offer));
            }
        }
        if shared.peers.data_version() >= V6 {
            for (node, request) in requests {
                leveret_host::spawn(send(shared.peers.link(node, Purpose::Raft), request));
            }
        }
    }
}

async fn send(link: Option<Link>, Request { body, offers }: Request) {
    let sent = <TokioInstant as openraft::Instant>::now();
    let reply = async {
        let link = link?;
        let reply = link.request(Lane::Urgent, kind::LEASES, 0, body, HEARTBEAT_TIMEOUT);
        Some(reply.await.ok()?.body)
    };
    let reply = reply.await.unwrap_or_default();
    for (at, (group, member, offer)) in offers.into_iter().enumerate() {
        if let Some(group) = group.upgrade() {
            group.answered((offer, sent), member, reply.get(at) == Some(&1));
        }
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
    while !body.is_empty() && reply.len() < crate::GROUPS_END as usize {
        let mut input = Reader::new(body);
        let (group, target) = (input.u16("group")?, input.u64("target")?);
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
    use crate::raft::types::{Vote, log_id};

    #[test]
    fn offers_are_answered_in_order_and_malformed_requests_are_refused() {
        let (vote, last) = (Vote::new_committed(3, 7), log_id(3, 40));
        let (offer, mut body) = (LeaseOffer { vote, last }, Vec::new());
        put_offer(&mut body, 256, 8, offer);
        put_offer(&mut body, 512, 9, offer);
        let accepts = |group, target, got| (group, target, got) == (512, 9, offer);
        assert_eq!(answer(&body, accepts).unwrap(), [0, 1]);
        assert!(answer(&body[..body.len() - 1], accepts).is_err());
        assert!(answer(&body.repeat(crate::GROUPS_END as usize), accepts).is_err());
    }
}
