//! Sends an operator's query to all peers, and decodes their answers.

use std::sync::atomic::Ordering;

use litemap::LiteMap;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{AdminRequest, PeerRequest, PeerRpc};

/// Minimum interval between warnings about undecodable answers. The management page polls every few
/// seconds.
const WARNING_INTERVAL_MS: u64 = 600_000;

impl PeerRpc {
    /// The decodable answers of the reachable peers, by node id. Blocks.
    pub(crate) fn query_all<T: DeserializeOwned>(&self, query: &impl Serialize) -> LiteMap<u64, T> {
        let mut answers = LiteMap::new();
        let Ok(json) = serde_json::to_vec(query) else {
            return answers;
        };
        for (peer, json) in self.ask_all(&PeerRequest::Admin(AdminRequest::Query(&json))) {
            match serde_json::from_slice(&json) {
                Ok(answer) => _ = answers.insert(peer, answer),
                Err(error) => self.warn(peer, &error),
            }
        }
        answers
    }

    fn warn(&self, peer: u64, error: &serde_json::Error) {
        let now_ms = self.base.now_ms();
        if now_ms.saturating_sub(self.warned_ms.load(Ordering::Relaxed)) >= WARNING_INTERVAL_MS {
            self.warned_ms.store(now_ms, Ordering::Relaxed);
            tracing::warn!(
                peer = %self.peer_name(peer),
                %error,
                "cannot decode a peer's statistics; the HTTP API and the CLI omit them. Check \
                 that all nodes run the same version"
            );
        }
    }
}
