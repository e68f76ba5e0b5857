//! How fast numbers of the cluster, its nodes and its queues grow: samples of every five seconds, kept for ten minutes.
//!
//! Node-wide numbers are kept in full. Those of queues are kept only where they changed, and all together at most
//! [`QUEUE_SAMPLES_MAX`] of them, so that ten thousand idle queues cost next to nothing. What goes through channels and exchanges is
//! kept by the nodes that have them, and told when it is asked for.

use leveret_stats::{
    Churn, Counted, MessageStats, NodeReport, Numbers, QueueReport, Range, Ranges, SAMPLES_MAX,
    Series, Window,
};
use rustc_hash::FxHashMap;
use serde_json::{Map, Value, json};

use crate::broker::{Broker, Reach};

/// Samples of all queues together: some 25 MB.
const QUEUE_SAMPLES_MAX: usize = 200_000;

/// Messages of a queue: all, ready, unacknowledged.
pub const DEPTHS: &[&str] = &["messages", "messages_ready", "messages_unacknowledged"];

const STATS: usize = MessageStats::NAMES.len();
const WITH_DEPTHS: usize = STATS + 3;
const CHURN: usize = Churn::NAMES.len();

fn with_depths(stats: [u64; STATS], ready: u64, unacked: u64) -> [u64; WITH_DEPTHS] {
    let mut all = [0; WITH_DEPTHS];
    all[..STATS].copy_from_slice(&stats);
    all[STATS..].copy_from_slice(&[ready + unacked, ready, unacked]);
    all
}

/// Messages by what happened to them, then [`DEPTHS`].
pub type Messages = Series<WITH_DEPTHS>;

/// Adds `name` and `name_details` of a message's numbers; those of `names` only.
pub fn put_stats(
    out: &mut Map<String, Value>,
    stats: &MessageStats,
    series: Option<&Messages>,
    range: Option<Range>,
    names: &[&str],
) {
    let values = stats.values();
    for (at, name) in MessageStats::NAMES.iter().enumerate() {
        if !names.contains(name) {
            continue;
        }
        let value = values.get(at).copied().unwrap_or(0);
        out.insert((*name).to_owned(), json!(value));
        let details = match series {
            Some(series) => series.growing_details(at, range),
            None => Messages::default().growing_details(at, range),
        };
        out.insert(format!("{name}_details"), details);
    }
}

/// What went through a channel, or through a channel from one queue: the numbers that are not 0, as in RabbitMQ, and how fast they grow.
pub fn flow(numbers: &Numbers, window: Option<Window>) -> Value {
    let mut out = Map::new();
    for (name, counted) in numbers {
        put_counted(&mut out, name, counted, window);
    }
    Value::Object(out)
}

/// A number under a name, and how fast it grows.
pub fn put_counted(
    out: &mut Map<String, Value>,
    name: &str,
    counted: &Counted,
    window: Option<Window>,
) {
    out.insert(name.to_owned(), json!(counted.count));
    out.insert(format!("{name}_details"), counted.details(window));
}

/// Adds the depths and how they change.
pub fn put_depths(
    out: &mut Map<String, Value>,
    (ready, unacked): (u64, u64),
    series: Option<&Messages>,
    range: Option<Range>,
) {
    let values = [ready + unacked, ready, unacked];
    for ((at, name), value) in DEPTHS.iter().enumerate().zip(values) {
        out.insert((*name).to_owned(), json!(value));
        out.insert(
            format!("{name}_details"),
            details(series, STATS + at, range),
        );
    }
}

fn details<const N: usize>(series: Option<&Series<N>>, at: usize, range: Option<Range>) -> Value {
    match series {
        Some(series) => series.details(at, range),
        None => Series::<N>::default().details(at, range),
    }
}

/// What was seen at a time.
#[derive(Debug)]
pub struct Seen {
    now_ms: u64,
    queues: FxHashMap<u64, QueueReport>,
    nodes: Vec<NodeReport>,
}

/// Sums of counters of all nodes. They never shrink: a node that is down, or was started again, takes nothing away.
#[derive(Debug)]
struct Sums<const N: usize> {
    seen: FxHashMap<String, [u64; N]>,
    sums: [u64; N],
}

impl<const N: usize> Default for Sums<N> {
    fn default() -> Self {
        Sums {
            seen: FxHashMap::default(),
            sums: [0; N],
        }
    }
}

impl<const N: usize> Sums<N> {
    /// What a node counts now. What it had counted when it was seen for the first time happened before.
    fn add(&mut self, node: &str, now: [u64; N]) {
        let Some(before) = self.seen.insert(node.to_owned(), now) else {
            return;
        };
        for ((sum, now), before) in self.sums.iter_mut().zip(now).zip(before) {
            *sum += now.checked_sub(before).unwrap_or(now);
        }
    }
}

/// The samples of a cluster.
#[derive(Debug, Default)]
pub struct Samples {
    /// Of all nodes together.
    pub messages: Messages,
    message_sums: Sums<STATS>,
    churn: Series<CHURN>,
    churn_sums: Sums<CHURN>,
    queues: FxHashMap<u64, Messages>,
    /// Bytes of memory, bytes of free disk, file descriptors, by node.
    nodes: FxHashMap<String, Series<3>>,
    /// Of each node, whether it runs or not: its absence, and by how many entries it is behind.
    standings: FxHashMap<String, Series<2>>,
    /// How often all of this was forgotten.
    forgotten: u64,
}

impl Samples {
    /// Begins anew if it was to be forgotten more often than it was.
    pub fn forget(&mut self, times: u64) {
        if self.forgotten != times {
            *self = Samples {
                forgotten: times,
                ..Samples::default()
            };
        }
    }

    /// Looks at everything: may take a moment, so nothing is held meanwhile.
    pub fn look(broker: &dyn Broker) -> Seen {
        broker.sample();
        Seen {
            now_ms: broker.now_ms(),
            queues: broker.queues(Reach::Everywhere),
            nodes: broker.nodes(),
        }
    }

    /// Adds what was seen.
    pub fn take(&mut self, seen: Seen) {
        let Seen {
            now_ms,
            queues,
            nodes,
        } = seen;
        for node in &nodes {
            let series = self.standings.entry(node.name.clone()).or_default();
            let behind = entries_behind(&nodes, &node.name);
            series.push(now_ms, [absence(node), behind], SAMPLES_MAX);
        }
        for node in nodes.iter().filter(|node| node.running) {
            self.message_sums.add(&node.name, node.stats.values());
            self.churn_sums.add(&node.name, node.churn.values());
            let series = self.nodes.entry(node.name.clone()).or_default();
            let values = [node.mem_used, node.disk_free, node.fd_used];
            series.push(now_ms, values, SAMPLES_MAX);
        }
        let (ready, unacked) = depths(queues.values());
        let values = with_depths(self.message_sums.sums, ready, unacked);
        self.messages.push(now_ms, values, SAMPLES_MAX);
        self.churn.push(now_ms, self.churn_sums.sums, SAMPLES_MAX);
        let samples_max = (QUEUE_SAMPLES_MAX / queues.len().max(1)).min(SAMPLES_MAX);
        self.queues.retain(|id, _| queues.contains_key(id));
        for (id, queue) in &queues {
            let values = with_depths(queue.stats.values(), queue.ready, queue.unacked);
            let series = self.queues.entry(*id).or_default();
            series.push(now_ms, values, samples_max);
        }
    }

    /// A queue's.
    pub fn queue(&self, id: u64) -> Option<&Messages> {
        self.queues.get(&id)
    }

    /// What these queues come to.
    pub fn queues(&self, ids: &[u64], ranges: Ranges) -> Messages {
        let series = ids.iter().filter_map(|id| self.queues.get(id));
        let ranges = [ranges.messages, ranges.lengths];
        Series::sum(series, ranges.into_iter().flatten())
    }

    /// Adds what came and went.
    pub fn put_churn(&self, out: &mut Map<String, Value>, churn: &Churn, range: Option<Range>) {
        let values = churn.values();
        for ((at, name), value) in Churn::NAMES.iter().enumerate().zip(values) {
            out.insert((*name).to_owned(), json!(value));
            out.insert(format!("{name}_details"), self.churn.details(at, range));
        }
    }

    /// Adds how a node's resources change.
    pub fn put_node(&self, out: &mut Map<String, Value>, name: &str, range: Option<Range>) {
        let series = self.nodes.get(name);
        for (at, name) in ["mem_used", "disk_free", "fd_used"].iter().enumerate() {
            out.insert(format!("{name}_details"), details(series, at, range));
        }
    }

    /// Adds whether a node is there and how far it is behind, and how both change.
    pub fn put_standing(
        &self,
        out: &mut Map<String, Value>,
        node: &NodeReport,
        behind: u64,
        range: Option<Range>,
    ) {
        let series = self.standings.get(&node.name);
        let values = [("absence", absence(node)), ("entries_behind", behind)];
        for (at, (name, value)) in values.into_iter().enumerate() {
            out.insert(name.to_owned(), json!(value));
            out.insert(format!("{name}_details"), details(series, at, range));
        }
    }
}

/// 0: a node runs; 1: it does not answer; 2: it is down.
fn absence(node: &NodeReport) -> u64 {
    match (node.running, node.silent) {
        (true, _) => 0,
        (false, true) => 1,
        (false, false) => 2,
    }
}

/// By how many entries of a log a node is behind, at most, as the leaders of all groups see it.
pub fn entries_behind(nodes: &[NodeReport], name: &str) -> u64 {
    let groups = nodes.iter().flat_map(|node| &node.groups);
    let lags = groups.flat_map(|group| &group.lags);
    let of_node = lags.filter(|(node, _)| node == name);
    of_node.map(|(_, lag)| *lag).max().unwrap_or(0)
}

/// Ready and unacknowledged messages of all of them.
pub fn depths<'a>(queues: impl Iterator<Item = &'a QueueReport>) -> (u64, u64) {
    queues.fold((0, 0), |(ready, unacked), queue| {
        (ready + queue.ready, unacked + queue.unacked)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use leveret_stats::GroupReport;

    #[test]
    fn samples_are_forgotten_once_for_each_time() {
        let mut samples = Samples::default();
        samples.nodes.insert("n".to_owned(), Series::default());
        samples.forget(0);
        assert!(!samples.nodes.is_empty());
        samples.forget(1);
        assert!(samples.nodes.is_empty());
        samples.nodes.insert("n".to_owned(), Series::default());
        samples.forget(1);
        assert!(!samples.nodes.is_empty());
    }

    #[test]
    fn a_node_that_is_down_has_samples_too() {
        let named = |name: &str, running: bool| NodeReport {
            name: name.to_owned(),
            running,
            ..NodeReport::default()
        };
        let mut samples = Samples::default();
        for (step, lag) in [(1, 0), (2, 7), (3, 40)] {
            let mut leader = named("a", true);
            leader.groups = [lag, 3]
                .map(|lag| GroupReport {
                    lags: vec![("b".to_owned(), lag)],
                    ..GroupReport::default()
                })
                .into();
            let nodes = vec![leader, named("b", step < 3)];
            samples.take(Seen {
                now_ms: step * 5_000,
                queues: FxHashMap::default(),
                nodes,
            });
        }
        let range = Range::of(
            &crate::text::query("node_stats_age=10&node_stats_incr=5"),
            "node_stats",
        );
        let mut out = Map::new();
        samples.put_standing(&mut out, &named("b", false), 40, range.unwrap());
        let seen = |name: &str| -> Vec<u64> {
            let samples = out[name]["samples"].as_array().unwrap();
            samples
                .iter()
                .filter_map(|s| s["sample"].as_u64())
                .collect()
        };
        assert_eq!(
            (&out["absence"], &out["entries_behind"]),
            (&json!(2), &json!(40))
        );
        assert_eq!(seen("absence_details"), [2, 0, 0]);
        assert_eq!(seen("entries_behind_details"), [40, 7, 3]);
    }

    #[test]
    fn sums_outlive_nodes() {
        let mut sums = Sums::<1>::default();
        for (node, now, sum) in [
            ("a", 100, 0),
            ("b", 50, 0),
            ("a", 110, 10),
            // It began anew.
            ("b", 7, 17),
            ("a", 110, 17),
        ] {
            sums.add(node, [now]);
            assert_eq!(sums.sums, [sum], "{node} {now}");
        }
    }

    #[test]
    fn what_only_grows_has_no_negative_rate() {
        let mut series = Messages::default();
        for (ms, count) in [(5_000, 900), (10_000, 3)] {
            series.push(ms, [count; WITH_DEPTHS], SAMPLES_MAX);
        }
        let mut out = Map::new();
        put_stats(
            &mut out,
            &MessageStats::default(),
            Some(&series),
            None,
            &["ack"],
        );
        assert_eq!(out["ack_details"]["rate"], 0.0);
        put_depths(&mut out, (1, 2), Some(&series), None);
        assert!(out["messages_details"]["rate"].as_f64().unwrap() < 0.0);
    }
}
