//! The facts about the users and links whose effect an upgrade changes.

use leveret_bytes::ClusterFeature;
use leveret_doctor::facts::Facts;
use leveret_node::{Node, link_tls};

pub(super) fn gather(node: &Node, facts: &mut Facts) {
    let version = node.base().cluster_version();
    let topology = node.topology();
    for link in link_tls::newly_verified(&topology, version) {
        let names = [link.vhost, link.component, link.name].map(|name| name.to_string());
        facts.unverified_links.push(names.into());
    }
    if !ClusterFeature::RouteAuthors.is_in(version) {
        let vhosts = topology.vhosts();
        let changes = vhosts.flat_map(|vhost| topology.route_changes(vhost));
        facts.access_changes = changes.collect();
    }
}
