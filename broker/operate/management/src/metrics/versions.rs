//! Metrics of the build and the cluster version.

use super::text::{Text, labels};
use crate::api::Api;

pub(super) fn write(text: &mut Text, api: &Api) {
    let versions = api.cluster.versions();
    let help = "The version whose features the cluster may use";
    text.gauge("leveret_cluster_version", help, versions.cluster_version);
    let help = "1 if all nodes run a newer build and finalize_upgrade has not been run";
    text.gauge(
        "leveret_finalize_due",
        help,
        u8::from(versions.finalize_due),
    );
    let name = "leveret_node_build_info";
    text.head(
        name,
        "gauge",
        "The build of each node, as this node knows it",
    );
    for node in &versions.nodes {
        if let Some(build) = &node.build {
            text.line(name, &labels(&[("node", &node.name), ("build", build)]), 1);
        }
    }
}
