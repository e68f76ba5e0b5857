//! Derives the list of initial members for `peer_discovery_backend = k8s` and `dns` with a size.
//!
//! Neither Kubernetes nor DNS is queried. The pods of a StatefulSet have predictable names, so this
//! node's name and the target size give the whole list. The node itself finds its cluster with the
//! other backends, and with `k8s` without a size.

use leveret_config::Config;
use leveret_node::data_dir::is_member_dir;
use leveret_node::{pod_names, port_between_nodes};

const SIZE_KEY: &str = "cluster_formation.target_cluster_size_hint";
/// The largest target size.
const SIZE_MAX: u64 = 64;

/// Fills in the node list if a discovery backend is set and the configuration has no list.
///
/// # Errors
/// Fails if the list cannot be derived, unless the node knows its cluster from `join_cluster`.
pub(crate) fn resolve(config: &mut Config, has_joined: bool) -> Result<(), String> {
    if !config.discovery.backend.is_stateful_set() || !config.cluster.nodes.is_empty() {
        return Ok(());
    }
    let name = config.node.name.clone().unwrap_or_default();
    let members = match members(&name, config) {
        Ok(_) if config.discovers_peers() => return Ok(()),
        Ok(members) => members,
        Err(_) if has_joined => return Ok(()),
        Err(reason) => {
            return Err(format!(
                "cluster_formation.peer_discovery_backend: {reason}. The nodes could form several \
                 clusters. Run them as a StatefulSet, or list them in \
                 cluster_formation.classic_config.nodes.1, .2, ..., the same on each node"
            ));
        }
    };
    // A single pod runs standalone until the set grows. As the only name in a list, it would form
    // a second cluster whenever it lost its volume.
    if members == [name.as_str()]
        && !is_member_dir(&config.node.data_dir).map_err(|e| e.to_string())?
    {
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
fn members(name: &str, config: &Config) -> Result<Vec<String>, String> {
    let size = config.discovery.target_size;
    let size = size
        .or(config.discovers_peers().then_some(1))
        .ok_or_else(|| format!("{SIZE_KEY} is not set"))?;
    if !(1..=SIZE_MAX).contains(&size) {
        return Err(format!("{SIZE_KEY} must be from 1 to {SIZE_MAX}"));
    }
    if name.is_empty() {
        return Err("leveret.node_name is not set".to_owned());
    }
    pod_names(config, name, size)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST_KEY: &str = "cluster_formation.k8s.ordinal_start";

    fn resolved(name: &str, settings: &str, has_joined: bool) -> Result<Vec<String>, String> {
        let dir = tempfile::tempdir().unwrap();
        let text = format!(
            "cluster_formation.peer_discovery_backend = k8s\nleveret.node_name = {name}\n{settings}"
        );
        let mut config = Config::from_text(&text, "test").unwrap();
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
    fn pod_without_a_size_has_no_list() {
        assert!(resolved("rabbit@mq-1", "", false).unwrap().is_empty());
    }

    #[test]
    fn start_is_refused_without_a_pod_name_or_with_dns_without_a_size() {
        let dns = "cluster_formation.peer_discovery_backend = dns";
        let error = resolved("rabbit@mq-0", dns, false).unwrap_err();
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
            assert!(resolved(name, "", false).is_err());
        }
        assert!(resolved("rabbit@mq", "", true).unwrap().is_empty());
    }
}
