//! The id that tells this cluster from all others, RabbitMQ's `internal_cluster_id`.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};

use crate::Node;

impl Node {
    /// The cluster's id in RabbitMQ's format. It derives from the cluster's uuid, or from the
    /// journal's on a standalone node, so all members agree without storing it.
    pub fn cluster_id(&self) -> String {
        let of_cluster = self.cluster().and_then(|c| c.directory.cluster_uuid());
        let uuid = of_cluster.unwrap_or_else(|| self.store().journal().uuid());
        let digest = Sha256::digest(uuid);
        let id = URL_SAFE_NO_PAD.encode(digest.get(..uuid.len()).unwrap_or_default());
        format!("rabbitmq-cluster-id-{id}")
    }
}
