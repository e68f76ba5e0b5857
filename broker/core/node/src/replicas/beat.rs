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
use crate::replicas::peer_clocks::{ClockReading, PeerClocks};
use crate::replicas::rpc::{Answer, OnResponse, PeerRpc, Request, Sending, code};

/// A beat, with the lease offers of the sender's idle groups.
#[cfg_attr(test, derive(Debug))]
pub(crate) struct Beat<'a>(pub &'a [u8]);

impl<'a> Request<'a> for Beat<'a> {
    const CODE: u8 = code::BEAT;
    const SENDING: Sending = Sending::Urgent;
    type Answer = BeatAnswer;

    fn encode(&self) -> Option<(Vec<u8>, Bytes)> {
        Some(([&[1], self.0].concat(), Bytes::new()))
    }

    fn decode(body: &'a Bytes) -> Option<Self> {
        body.strip_prefix(&[1]).map(Beat)
    }
}

#[cfg_attr(test, derive(Debug, PartialEq))]
pub(crate) struct BeatAnswer {
    clocks: ClockReading,
    /// The replies to the offers.
    replies: Bytes,
    /// The response to the lease poll.
    lease: Bytes,
}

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
        self.rpc.send(node, &Beat(&offered), move |answer| {
            if let Some(answer) = &answer {
                this.rpc.peers().beat_answered(node, sent.age());
                this.clocks.record_response(node, asked_ms, answer.clocks);
            }
            if let Some(offers) = offers {
                offers.answered(answer.as_ref().map_or(&[], |answer| &answer.replies));
            }
            on_lease(answer.map(|answer| answer.lease));
        });
    }

    /// Builds the answer to a beat around `lease`, the response to the lease poll.
    pub(crate) fn answer(&self, Beat(offers): Beat<'_>, lease: Vec<u8>) -> BeatAnswer {
        let replies = self.groups.generations().service.extend_leases(offers);
        BeatAnswer {
            clocks: self.clocks.read(),
            replies: replies.into(),
            lease: lease.into(),
        }
    }
}

impl Answer for BeatAnswer {
    fn encode(self) -> Vec<u8> {
        // A reply has one byte, and group ids have 16 bits.
        let length = |part: &[u8]| (part.len() as u16).to_le_bytes();
        let clocks = self.clocks.encode();
        [
            &length(&clocks),
            &clocks[..],
            &length(&self.replies),
            &self.replies,
            &self.lease,
        ]
        .concat()
    }

    fn decode(mut rest: Bytes) -> Option<BeatAnswer> {
        let mut part = || {
            let end = 2 + usize::from(u16::from_le_bytes(*rest.first_chunk()?));
            (end <= rest.len()).then(|| rest.split_to(end).slice(2..))
        };
        Some(BeatAnswer {
            clocks: ClockReading::decode(part()?)?,
            replies: part()?,
            lease: rest,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_has_three_parts_and_a_truncated_one_has_none() {
        let bytes = Bytes::from([&[48, 0][..], &[0; 48], b"\x02\0oklease"].concat());
        let answer = BeatAnswer::decode(bytes.clone()).unwrap();
        assert_eq!([&answer.replies, &answer.lease], ["ok", "lease"]);
        assert_eq!(answer.encode(), bytes);
        assert!((0..54).all(|end| BeatAnswer::decode(bytes.slice(..end)).is_none()));
    }
}
