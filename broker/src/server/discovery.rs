//! Derives the list of initial members for `peer_discovery_backend = k8s` and `dns`.
//!
//! Kubernetes and DNS report which nodes are up, not which belong to the cluster, so a node with
//! an empty disk could form a second cluster. Neither is queried. The pods of a StatefulSet have
//! predictable names instead: this node's name and the target size give the whole list.

use leveret_config::PeerDiscovery;
use leveret_config::internal::Configuration;
use leveret_node::data_dir::is_member_dir;
use leveret_node::internal::port_between_nodes;

const SIZE_KEY: &str = "cluster_formation.target_cluster_size_hint";
const FIRST_KEY: &str = "cluster_formation.k8s.ordinal_start";
/// The largest target size.
const SIZE_MAX: u64 = 64;

/// Fills in the node list if a discovery backend is set and the configuration has no list.
///
/// # Errors
/// Fails if the list cannot be derived, unless the node knows its cluster from `join_cluster`.
pub(crate) fn resolve(config: &mut Configuration, has_joined: bool) -> Result<(), String> {
    if config.cluster.discovery == PeerDiscovery::ClassicConfig || !config.cluster.nodes.is_empty()
    {
        return Ok(());
    }
    let name = config.node.name.clone().unwrap_or_default();
    let members = match members(&name, config) {
        Ok(members) => members,
        Err(_) if has_joined => return Ok(()),
        Err(reason) => {
            return Err(format!(
                "cluster_formation.peer_discovery_backend: {reason}. Without a fixed list of \
                 initial members the nodes could form several clusters. Run them as a StatefulSet \
                 and set {SIZE_KEY}, or list them in cluster_formation.classic_config.nodes.1, \
                 .2, ..., the same on each node"
            ));
        }
    };
    // A single pod runs standalone until the set grows. As the only name in a list, it would form
    // a second cluster whenever it lost its volume.
    if members == [name.as_str()] && !is_member_dir(&config.node.data_dir)? {
        return Ok(());
    }
    tracing::info!(
        nodes = members.join(", "),
        "initial members derived from the pod's name"
    );
    let port = port_between_nodes(config, &name);
    let with_port = |member| format!("{member}:{port}");
    config.cluster.nodes = members.iter().map(with_port).collect();
    Ok(())
}

/// The names of the first pods of the StatefulSet that the node `name` belongs to.
fn members(name: &str, config: &Configuration) -> Result<Vec<String>, String> {
    let size = config
        .target_cluster_size
        .ok_or_else(|| format!("{SIZE_KEY} is not set"))?;
    if !(1..=SIZE_MAX).contains(&size) {
        return Err(format!("{SIZE_KEY} must be from 1 to {SIZE_MAX}"));
    }
    let first = config.first_pod_ordinal;
    if u32::try_from(first).is_err() {
        return Err(format!("{FIRST_KEY} must be at most {}", u32::MAX));
    }
    if name.is_empty() {
        return Err("leveret.node_name is not set".to_owned());
    }
    let (before, after) = around_ordinal(name).ok_or_else(|| {
        format!("the node name {name:?} is not of the form NAME@STATEFULSET-ORDINAL[.DOMAIN]")
    })?;
    let ordinals = first..first + size;
    Ok(ordinals.map(|n| format!("{before}-{n}{after}")).collect())
}

/// Splits `rabbit@mq-2.mq-nodes` into `rabbit@mq` and `.mq-nodes`.
fn around_ordinal(name: &str) -> Option<(&str, &str)> {
    let host = name.find('@')? + 1;
    let domain = name[host..].find('.').map_or(name.len(), |at| host + at);
    let (set, ordinal) = name[host..domain].rsplit_once('-')?;
    let is_ordinal = ordinal
        .parse::<u32>()
        .is_ok_and(|n| n.to_string() == ordinal);
    // A pod's address as a host name, such as 10-1-2-3, is no StatefulSet's name.
    let is_set = set.contains(|c: char| c.is_ascii_alphabetic());
    (is_ordinal && is_set).then(|| (&name[..host + set.len()], &name[domain..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(name: &str, settings: &str, has_joined: bool) -> Result<Vec<String>, String> {
        let dir = tempfile::tempdir().unwrap();
        let text = format!(
            "cluster_formation.peer_discovery_backend = k8s\nleveret.node_name = {name}\n{settings}"
        );
        let mut config = Configuration::from_text(&text, "test").unwrap();
        config.node.data_dir = dir.path().to_owned();
        resolve(&mut config, has_joined).map(|()| config.cluster.nodes)
    }

    #[test]
    fn every_pod_derives_the_same_list() {
        let expected = [0, 1, 2].map(|n| format!("rabbit@my-mq-{n}.nodes-1.ns:25672"));
        // Pod 4 was added later, and joins through the list.
        for pod in [0, 2, 4] {
            let name = format!("rabbit@my-mq-{pod}.nodes-1.ns");
            let nodes = resolved(&name, &format!("{SIZE_KEY} = 3"), false);
            assert_eq!(nodes.unwrap(), expected);
        }
    }

    #[test]
    fn list_follows_the_first_ordinal_and_the_port() {
        let settings = format!("{SIZE_KEY} = 2\n{FIRST_KEY} = 9\ncluster.listen = 0.0.0.0:7000");
        let nodes = resolved("rabbit@mq-10", &settings, false).unwrap();
        assert_eq!(nodes, ["rabbit@mq-9:7000", "rabbit@mq-10:7000"]);
    }

    #[test]
    fn single_pod_runs_standalone() {
        let nodes = resolved("rabbit@mq-0.nodes", &format!("{SIZE_KEY} = 1"), false);
        assert!(nodes.unwrap().is_empty());
    }

    #[test]
    fn start_is_refused_without_a_size_or_a_pod_name() {
        let error = resolved("rabbit@mq-0", "", false).unwrap_err();
        assert!(error.contains("target_cluster_size_hint is not set"));
        for name in [
            "rabbit@mq",
            "rabbit-1@mq",
            "rabbit@mq-01",
            "rabbit@mq.nodes-1",
            "rabbit@10.1.2.3",
            "rabbit@10-1-2-3.ns.pod",
        ] {
            let error = resolved(name, &format!("{SIZE_KEY} = 3"), false).unwrap_err();
            assert!(error.contains(name), "{error}");
        }
        assert!(resolved("rabbit@mq", "", true).unwrap().is_empty());
    }
}
