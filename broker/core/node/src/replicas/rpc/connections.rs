//! Asks peers about their client connections.

use std::time::Duration;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_cluster::peers::PeerState;
use leveret_topology::OwnerId;

use crate::InUse;
use crate::replicas::rpc::{Answer, PeerRpc, Request, Sending, code, requests};

/// How long a login waits for a peer, unless the failure detector gives the peer up earlier.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before rechecking whether the exclusive queues of a closed connection are deleted.
const OWNER_RECHECK_DELAY: Duration = Duration::from_millis(100);

requests! {
    /// What the node has open for a user, and in a virtual host.
    struct CountInUse { user: String, vhost: String } -> InUse = IN_USE, Urgent;
}

impl Answer for InUse {
    fn encode(self) -> Vec<u8> {
        serde_json::to_vec(&self).unwrap_or_default()
    }

    fn decode(bytes: Bytes) -> Option<InUse> {
        serde_json::from_slice(&bytes).ok()
    }
}

/// Whether a connection is open.
#[cfg_attr(test, derive(Debug))]
pub(crate) struct IsOpen(pub OwnerId);

impl Request<'_> for IsOpen {
    const CODE: u8 = code::IS_OPEN;
    const SENDING: Sending = Sending::Always;
    type Answer = bool;

    fn encode(&self) -> Option<(Vec<u8>, Bytes)> {
        Some((self.0.0.to_le_bytes().to_vec(), Bytes::new()))
    }

    fn decode(body: &Bytes) -> Option<IsOpen> {
        Some(IsOpen(OwnerId(u128::from_le_bytes(*body.first_chunk()?))))
    }
}

impl PeerRpc {
    /// Sums what the peers have open for a user and in a virtual host. The callback runs within two
    /// seconds; a peer that does not respond counts as zero.
    pub fn in_use_elsewhere(
        &self,
        user: &str,
        vhost: &str,
        on_done: impl FnOnce(InUse) + Send + 'static,
    ) {
        let request = CountInUse {
            user: user.into(),
            vhost: vhost.into(),
        };
        let (sender, mut answers) = tokio::sync::mpsc::unbounded_channel();
        let is_up = |node: &NodeId| self.state(*node) == PeerState::Up;
        for node in self.others().into_iter().filter(is_up) {
            let sender = sender.clone();
            let on_response = move |answer: Option<InUse>| {
                // The receiver may have timed out.
                let _ = sender.send(answer);
            };
            self.send(node, &request, on_response);
        }
        drop(sender);
        leveret_host::spawn_on(self.runtime(), async move {
            let mut sum = InUse::default();
            let add_up = async {
                while let Some(answer) = answers.recv().await {
                    sum = sum + answer.unwrap_or_default();
                }
            };
            // On timeout, use the responses received so far.
            let _ = tokio::time::timeout(LOGIN_TIMEOUT, add_up).await;
            on_done(sum);
        });
    }

    /// Checks whether a connection is open on any node. The callback gets `true` at once. If the
    /// connection is closed or its node does not respond, it gets `false` after a short delay, in
    /// which the connection's exclusive queues should be deleted.
    pub fn find_owner(&self, owner: OwnerId, on_done: impl FnOnce(bool) + Send + 'static) {
        let runtime = self.runtime().clone();
        let found = move |open: bool| {
            if open {
                return on_done(true);
            }
            leveret_host::spawn_on(&runtime, async move {
                tokio::time::sleep(OWNER_RECHECK_DELAY).await;
                on_done(false);
            });
        };
        if owner.node() == self.id() {
            return found(self.base.connections().is_open(owner));
        }
        self.send(owner.node(), &IsOpen(owner), move |is_open| {
            found(is_open == Some(true))
        });
    }
}
