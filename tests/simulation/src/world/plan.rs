//! The size, duration and settings that a seed draws before its nodes start.

use leveret_cluster::version::{NEWEST, Version};

use crate::random::Random;

#[derive(Debug)]
pub(crate) struct Plan {
    /// The number of initial members.
    pub(crate) nodes: usize,
    /// Whether the only node starts without a cluster.
    pub(crate) standalone: bool,
    /// Further machines, which are off and have no node list.
    pub(crate) spares: usize,
    /// The nodes are spread over this many zones; 0 means that they name none.
    pub(crate) zones: usize,
    /// Whether the nodes are named as the pods of a StatefulSet.
    pub(crate) has_pod_names: bool,
    /// The cluster version at the start.
    pub(crate) version: Version,
    /// Whether a queue may have one replica, so that a node of a cluster holds the only copy.
    pub(crate) has_single_replicas: bool,
    /// How long faults are injected.
    pub(crate) fault_ms: u64,
    /// The longest sync of a healthy disk.
    pub(crate) sync_ms: u64,
    /// The configuration of all nodes. A later value of a key replaces an earlier one.
    pub(crate) settings: Vec<(String, String)>,
}

impl Plan {
    /// Nodes with the default settings, and no time for faults.
    pub(crate) fn with_defaults(nodes: usize) -> Plan {
        Plan {
            nodes,
            standalone: false,
            spares: 0,
            version: NEWEST,
            has_single_replicas: false,
            zones: 0,
            has_pod_names: false,
            fault_ms: 0,
            sync_ms: 0,
            settings: Vec::new(),
        }
    }

    /// Draws mostly small and short runs, because each group and each second costs time.
    pub(crate) fn draw(random: &mut Random) -> Plan {
        let nodes = random.choose([
            1, 1, 1, 1, 1, 1, 2, 3, 3, 3, 3, 3, 3, 3, 3, 3, 4, 4, 5, 5, 5, 6, 7,
        ]);
        let mut plan = Plan {
            standalone: nodes == 1 && !random.one_in(4),
            zones: random.choose([0, 0, 2, 3]),
            fault_ms: if random.one_in(12) {
                random.between(20_000, 45_000)
            } else {
                random.skewed(3000, 15_000)
            },
            sync_ms: random.choose([0, 1, 2, 8, 20]),
            ..Plan::with_defaults(nodes)
        };
        let mut draw = |key, values: &[&str]| {
            if let Some(value) = random.pick(values).filter(|value| !value.is_empty()) {
                plan.set(key, value);
            }
        };
        // Only the default, which has eight groups of each durability, shares a group.
        draw(
            "cluster.queue_groups",
            &["1", "1", "1", "1", "1", "2", "2", "2", "3", "3", ""],
        );
        draw("leveret.worker_threads", &["", "4", "16"]);
        draw(
            "journal.checkpoint_interval_ms",
            &["100", "500", "2000", ""],
        );
        draw("journal.sync_interval_ms", &["", "", "10"]);
        draw("journal.scrub_interval_ms", &["", "", "2000"]);
        // A simulated disk has each byte in memory twice. With the default of 128 MiB, the logs of
        // seven nodes would take 1.75 GiB, which is most of a run's memory limit.
        draw("cluster.log_keep_bytes", &["0", "0", "64kB", "16MiB"]);
        draw("cluster.catch_up_bytes_per_second", &["", "", "1MiB"]);
        draw("cluster.replace_after", &["", "", "2s"]);
        draw("cluster.alarm_scope", &["", "", "", "cluster"]);
        draw("cluster_partition_handling", &["", "", "", "ignore"]);
        draw("leveret.memory_budget", &["", "", "", "0"]);
        draw("leveret.clock_settle_ms", &["0", "3000"]);
        draw("leveret.compatibility", &["", "rabbitmq-4", "rabbitmq-4.3"]);
        plan.draw_bounds(random);
        plan
    }

    /// Makes the bounds on dead letters in flight so small, in some seeds, that a run reaches them.
    fn draw_bounds(&mut self, random: &mut Random) {
        let has_small_bounds = random.one_in(3);
        for (key, low, high) in [
            ("queue_messages", 1, 8),
            ("queue_bytes", 100, 10_000),
            ("node_bytes", 100, 30_000),
            ("targets", 1, 3),
        ] {
            if has_small_bounds && random.one_in(2) {
                let value = random.skewed(low, high);
                self.set(&format!("leveret.dead_letters.{key}"), value);
            }
        }
    }

    pub(crate) fn node_name(&self, node: usize) -> String {
        let host = if self.has_pod_names { "pod-" } else { "n" };
        format!("leveret@{host}{node}")
    }

    pub(crate) fn default_replicas(&self) -> Option<usize> {
        self.get("cluster.default_replicas")?.parse().ok()
    }

    /// The time in which a leader with a low catch-up rate sends each stored message to all other
    /// nodes. Their snapshots share that rate.
    pub(crate) fn snapshot_allowance_ms(&self, stored_bytes: u64) -> u64 {
        let bytes_per_second: u64 = match self.get("cluster.catch_up_bytes_per_second") {
            None => return 0,
            Some("1MiB") => 1 << 20,
            Some(other) => panic!("the plan has the unknown catch-up rate {other}"),
        };
        let receivers = (self.nodes + self.spares - 1) as u64;
        stored_bytes * receivers * 1000 / bytes_per_second
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        Some(&self.settings.iter().rfind(|it| it.0 == key)?.1)
    }

    pub(crate) fn set(&mut self, key: &str, value: impl ToString) {
        self.settings.push((key.to_owned(), value.to_string()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_low_catch_up_rate_allows_time_for_snapshots() {
        let mut plan = Plan::draw(&mut Random::new(1));
        (plan.nodes, plan.spares) = (3, 0);
        plan.settings.clear();
        assert_eq!(plan.snapshot_allowance_ms(28 << 20), 0);
        plan.set("cluster.catch_up_bytes_per_second", "1MiB");
        assert_eq!(plan.snapshot_allowance_ms(0), 0);
        assert_eq!(plan.snapshot_allowance_ms(28 << 20), 56_000);
    }
}
