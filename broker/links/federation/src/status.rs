//! Lists and restarts links, on whichever node they run.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use leveret_node::Node;
use leveret_node::query_table::Handler;
use leveret_stats::LinkReport;

use crate::supervisor::Links;

leveret_node::queries! {
    /// The links that run on the node.
    struct FederationLinks;
    fn answer(&self, node: &Node) -> Option<Vec<LinkReport>> {
        Some(local_links(node))
    }

    /// The number of dropped messages by link id.
    struct FederationDrops;
    fn answer(&self, node: &Node) -> Option<BTreeMap<String, u64>> {
        let links = node.extension::<Links>().0.lock();
        let drops = links.iter().map(|link| {
            (link.report.lock().id.clone(), link.dropped.load(Ordering::Relaxed))
        });
        Some(drops.collect())
    }

    /// Restarts the link with this id, if it is in this virtual host. Says whether the node runs it.
    struct RestartFederationLink(String, Option<String>);
    fn answer(&self, node: &Node) -> Option<bool> {
        Some(restart_local(node, &self.0, self.1.as_deref()))
    }
}

/// This crate's rows of the table of queries.
pub const HANDLERS: &[Handler] = leveret_node::handlers! {
    EndQuery, |node| node => [FederationLinks, FederationDrops, RestartFederationLink];
};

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
    let mut links = node.ask_all(&FederationLinks).concat();
    links.sort_by(|a, b| (&a.vhost, &a.name, &a.upstream).cmp(&(&b.vhost, &b.name, &b.upstream)));
    links
}

/// The number of unroutable messages that each link has dropped, by its id. Blocks.
pub fn all_drops(node: &Node) -> BTreeMap<String, u64> {
    node.ask_all(&FederationDrops).concat()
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
    node.ask_any(&RestartFederationLink(
        id.to_owned(),
        vhost.map(str::to_owned),
    ))
}

#[cfg(test)]
mod tests {
    use leveret_node::query::assert_released as pin;

    use super::*;

    #[test]
    fn queries_have_the_bytes_of_release_0_7_0() {
        pin::<FederationLinks>(4, r#""FederationLinks""#);
        pin::<FederationDrops>(4, r#""FederationDrops""#);
        pin::<RestartFederationLink>(4, r#"{"RestartFederationLink":["a1","/"]}"#);
    }
}
