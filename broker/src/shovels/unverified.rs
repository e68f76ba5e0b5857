//! Warns of the links that an earlier release stored and that do not verify their server.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leveret_node::{Node, link_tls};

/// Interval between checks. After the start, only an import adds such a link.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Logs one warning for each link in each run of the node.
pub(super) async fn warn(node: Arc<Node>) {
    let (mut warned, mut seen) = (BTreeSet::new(), None);
    loop {
        let index = node.base().metadata_index();
        if seen.replace(index) != Some(index) {
            let links = link_tls::unverified(node.base());
            for link in links.difference(&warned) {
                tracing::warn!(
                    vhost = link.vhost,
                    component = link.component,
                    name = link.name,
                    "a link from an earlier release does not verify its server's certificate; an \
                     impostor would get its password. Set it again with verify=verify_peer, or \
                     with verify=verify_none to accept that"
                );
            }
            warned = links;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
