//! Asks peers about their client connections.

use std::time::Duration;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_cluster::peers::PeerState;
use leveret_topology::OwnerId;

use crate::InUse;
use crate::replicas::rpc::{PeerRequest, PeerRpc};

/// How long a login waits for a peer, unless the failure detector gives the peer up earlier.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before rechecking whether the exclusive queues of a closed connection are deleted.
const OWNER_RECHECK_DELAY: Duration = Duration::from_millis(100);

impl PeerRpc {
    /// Sums what the peers have open for a user and in a virtual host. The callback runs within two
    /// seconds; a peer that does not respond counts as zero.
    pub fn in_use_elsewhere(
        &self,
        user: &str,
        vhost: &str,
        on_done: impl FnOnce(InUse) + Send + 'static,
    ) {
        let (user, vhost) = (user.into(), vhost.into());
        let request = PeerRequest::InUse { user, vhost };
        let (sender, mut answers) = tokio::sync::mpsc::unbounded_channel();
        let is_up = |node: &NodeId| self.state(*node) == PeerState::Up;
        for node in self.others().into_iter().filter(is_up) {
            let sender = sender.clone();
            let on_response = move |answer: Option<Bytes>| {
                // The receiver may have timed out.
                let _ = sender.send(answer);
            };
            self.send(node, &request, Box::new(on_response));
        }
        drop(sender);
        leveret_host::spawn_on(self.runtime(), async move {
            let mut sum = InUse::default();
            let add_up = async {
                while let Some(answer) = answers.recv().await {
                    let answer = answer.and_then(|bytes| serde_json::from_slice(&bytes).ok());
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
        let on_response = move |answer: Option<Bytes>| found(answer.is_some_and(|a| a[..] == [1]));
        self.send(
            owner.node(),
            &PeerRequest::IsOpen(owner),
            Box::new(on_response),
        );
    }
}
