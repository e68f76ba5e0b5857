//! The beat: the one periodic request of a node to each peer.
//!
//! It is the lease poll, with the clock poll and the lease offers of idle groups added. While a peer
//! answers it, that peer gets no separate heartbeats and routine pulses.
//!
//! ```text
//! response   length u16 | clock | length u16 | replies to the offers | response to the lease poll
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_cluster::raft::network::LeaseOffers;
use leveret_host::Age;
use parking_lot::Mutex;

use crate::Base;
use crate::replicas::groups::Groups;
use crate::replicas::peer_clocks::PeerClocks;
use crate::replicas::rpc::{OnResponse, PeerRequest, PeerRpc};

/// Sends and answers beats.
pub(crate) struct Beats {
    base: Arc<Base>,
    groups: Arc<Groups>,
    rpc: Arc<PeerRpc>,
    clocks: Arc<PeerClocks>,
    /// The offers for the next request to each peer.
    offers: Mutex<BTreeMap<NodeId, LeaseOffers>>,
}

impl Beats {
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        rpc: Arc<PeerRpc>,
        clocks: Arc<PeerClocks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            base,
            groups,
            rpc,
            clocks,
            offers: Mutex::default(),
        })
    }

    /// Collects the groups' offers. Call this once on every beat, before the lease polls.
    pub(crate) fn collect_offers(&self) {
        *self.offers.lock() = self.groups.generations().network.beat();
    }

    /// Sends a beat to `node`. `on_lease` gets the response to the lease poll.
    pub(crate) fn send(self: &Arc<Self>, node: NodeId, on_lease: OnResponse) {
        let offers = self.offers.lock().remove(&node);
        let offered = offers.as_ref().map_or(&[][..], LeaseOffers::body).to_vec();
        let (this, asked_ms, sent) = (Arc::clone(self), self.base.now_ms(), leveret_host::now());
        let on_response = move |response: Option<Bytes>| {
            let parts = response.and_then(decode_response);
            if let Some([clock, ..]) = &parts {
                this.rpc.peers().beat_answered(node, sent.age());
                this.clocks.record_response(node, asked_ms, clock);
            }
            if let Some(offers) = offers {
                offers.answered(parts.as_ref().map_or(&[], |[_, replies, _]| replies));
            }
            on_lease(parts.map(|[.., lease]| lease));
        };
        let request = PeerRequest::Beat { offers: &offered };
        self.rpc.send(node, &request, Box::new(on_response));
    }

    /// Builds the response to a beat around `lease`, the response to the lease poll.
    pub(crate) fn answer(&self, offers: &[u8], lease: &[u8]) -> Vec<u8> {
        let replies = self.groups.generations().service.extend_leases(offers);
        encode_response(&self.clocks.encode_clock(), &replies, lease)
    }
}

fn encode_response(clock: &[u8], replies: &[u8], lease: &[u8]) -> Vec<u8> {
    // A reply has one byte, and group ids have 16 bits.
    let length = |part: &[u8]| (part.len() as u16).to_le_bytes();
    [&length(clock), clock, &length(replies), replies, lease].concat()
}

fn decode_response(mut rest: Bytes) -> Option<[Bytes; 3]> {
    let mut part = || {
        let end = 2 + usize::from(u16::from_le_bytes(*rest.first_chunk()?));
        (end <= rest.len()).then(|| rest.split_to(end).slice(2..))
    };
    Some([part()?, part()?, rest])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_has_three_parts_and_a_truncated_one_has_none() {
        let response = Bytes::from(encode_response(b"clock", b"ok", b"lease"));
        assert_eq!(
            decode_response(response.clone()).unwrap(),
            ["clock", "ok", "lease"]
        );
        assert!((0..11).all(|end| decode_response(response.slice(..end)).is_none()));
    }
}
