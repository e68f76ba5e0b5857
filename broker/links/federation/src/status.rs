//! Lists and restarts links, on whichever node they run.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use leveret_node::Node;
use leveret_stats::LinkReport;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::supervisor::Links;

/// A request to a peer, in JSON. The variant names are part of the wire format.
#[derive(Serialize, Deserialize)]
enum Request {
    /// Returns a list of [`LinkReport`].
    FederationLinks,
    /// Returns the number of dropped messages by link id.
    FederationDrops,
    /// Restarts the link with this id, if it is in this virtual host. Returns whether the node runs
    /// it.
    RestartFederationLink(String, Option<String>),
}

/// Answers a peer's request. Returns `None` if it is not about federation.
pub fn answer_request(node: &Node, request: &[u8]) -> Option<Vec<u8>> {
    let answer = match serde_json::from_slice(request).ok()? {
        Request::FederationLinks => serde_json::to_vec(&local_links(node)),
        Request::FederationDrops => serde_json::to_vec(&local_drops(node)),
        Request::RestartFederationLink(id, vhost) => {
            serde_json::to_vec(&restart_local(node, &id, vhost.as_deref()))
        }
    };
    answer.ok()
}

fn ask_peers<T: DeserializeOwned>(node: &Node, request: &Request) -> Vec<T> {
    let answers = node.admin().peers().query_all(request);
    answers.into_iter().map(|(_, answer)| answer).collect()
}

/// The links that run on this node.
pub fn local_links(node: &Node) -> Vec<LinkReport> {
    let links = node.extension::<Links>().0.lock();
    links
        .iter()
        .map(|link| link.report.lock().clone())
        .collect()
}

/// The links of all nodes that answer, sorted. Blocks.
pub fn all_links(node: &Node) -> Vec<LinkReport> {
    let mut links = local_links(node);
    let others: Vec<Vec<LinkReport>> = ask_peers(node, &Request::FederationLinks);
    links.extend(others.into_iter().flatten());
    links.sort_by(|a, b| (&a.vhost, &a.name, &a.upstream).cmp(&(&b.vhost, &b.name, &b.upstream)));
    links
}

fn local_drops(node: &Node) -> BTreeMap<String, u64> {
    let links = node.extension::<Links>().0.lock();
    links
        .iter()
        .map(|link| {
            (
                link.report.lock().id.clone(),
                link.dropped.load(Ordering::Relaxed),
            )
        })
        .collect()
}

/// The number of unroutable messages that each link has dropped, by its id. Blocks.
pub fn all_drops(node: &Node) -> BTreeMap<String, u64> {
    let mut drops = local_drops(node);
    let others: Vec<BTreeMap<String, u64>> = ask_peers(node, &Request::FederationDrops);
    drops.extend(others.into_iter().flatten());
    drops
}

fn restart_local(node: &Node, id: &str, vhost: Option<&str>) -> bool {
    let mut found = false;
    for link in node.extension::<Links>().0.lock().iter() {
        let is_in_vhost = vhost.is_none_or(|vhost| link.spec.key.vhost == vhost);
        if is_in_vhost && link.report.lock().id == id {
            link.restart.notify_one();
            found = true;
        }
    }
    found
}

/// Makes a link reconnect. `vhost` restricts the search. Returns false if no node that answers runs
/// the link. Blocks.
pub fn restart_link(node: &Node, id: &str, vhost: Option<&str>) -> bool {
    let request = Request::RestartFederationLink(id.to_owned(), vhost.map(str::to_owned));
    restart_local(node, id, vhost) || ask_peers(node, &request).contains(&true)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The JSON was printed by the enums of f5272a5a, for the same values.
    #[test]
    fn requests_have_the_bytes_of_release_0_4_0() {
        let samples = [
            Request::FederationLinks,
            Request::FederationDrops,
            Request::RestartFederationLink("a1".into(), Some("/".into())),
        ];
        for sample in samples {
            let released = match sample {
                Request::FederationLinks => r#""FederationLinks""#,
                Request::FederationDrops => r#""FederationDrops""#,
                Request::RestartFederationLink(..) => r#"{"RestartFederationLink":["a1","/"]}"#,
            };
            assert_eq!(serde_json::to_string(&sample).unwrap(), released);
            let decoded: Request = serde_json::from_str(released).unwrap();
            assert_eq!(serde_json::to_string(&decoded).unwrap(), released);
        }
    }
}
