//! The history of the cluster, its nodes and its queues: a sample every five seconds, thinned as it
//! ages and kept for a day.
//!
//! Node-wide numbers are kept in full. A queue's are kept only where they changed, and all queues
//! share [`QUEUE_SAMPLES_MAX`] samples, so ten thousand idle queues cost next to nothing. The
//! traffic of channels and exchanges is kept by the nodes that have them.

mod queues;

use std::collections::BTreeMap;

use leveret_bytes::{GroupId, QueueId};
use leveret_stats::{
    Churn, Counted, DAY_SAMPLES_MAX, GroupReport, INTERVAL_MS, MessageStats, NodeReport, Numbers,
    Range, Ranges, Series, Window,
};
use leveret_topology::{PLACED_DURABLE, PLACED_TRANSIENT};
use rustc_hash::FxHashMap;
use serde_json::{Map, Value, json};

use self::queues::Histories;
use crate::api::Api;
use crate::queue_figures::{Cursors, GroupChanges};

/// Samples of all queues together: some 25 MB. That is a day for 600 queues that change all the
/// time; with more of them, each history is shorter.
const QUEUE_SAMPLES_MAX: usize = 200_000;

/// Messages of a queue: all, ready, unacknowledged.
pub const DEPTHS: &[&str] = &["messages", "messages_ready", "messages_unacknowledged"];

const STATS: usize = MessageStats::NAMES.len();
const WITH_DEPTHS: usize = STATS + 3;
const CHURN: usize = Churn::NAMES.len();

/// The counters of messages that were read from disk, and written to it.
const DISK: [&str; 2] = ["disk_reads", "disk_writes"];

fn disk_sums(nodes: &[NodeReport]) -> [u64; 2] {
    let add = |[reads, writes]: [u64; 2], node: &NodeReport| {
        [reads + node.disk_reads, writes + node.disk_writes]
    };
    nodes.iter().fold([0; 2], add)
}

/// Each connection and listener has a socket and a task, which stands in for an Erlang process.
/// Nagios' check_rabbitmq_server takes 0 for a missing value.
fn sockets(node: &NodeReport) -> u64 {
    node.connections + node.listeners.len() as u64
}

/// A figure of a node: its name in the API, and its value.
type NodeFigure = (&'static str, fn(&NodeReport) -> u64);

/// The number of gauges at the start of [`NODE_FIGURES`]. Counters follow them.
const NODE_GAUGES: usize = 5;

/// The figures of a node that have a history.
pub(crate) const NODE_FIGURES: [NodeFigure; 15] = [
    ("mem_used", |node| node.mem_used),
    ("disk_free", |node| node.disk_free),
    ("fd_used", |node| node.fd_used),
    ("sockets_used", sockets),
    ("proc_used", sockets),
    ("channel_closed", |node| node.churn.channel_closed),
    ("channel_created", |node| node.churn.channel_created),
    ("connection_closed", |node| node.churn.connection_closed),
    ("connection_created", |node| node.churn.connection_created),
    ("queue_created", |node| node.churn.queue_created),
    ("queue_declared", |node| node.churn.queue_declared),
    ("queue_deleted", |node| node.churn.queue_deleted),
    ("io_write_count", |node| node.journal_writes),
    ("io_write_bytes", |node| node.journal_written_bytes),
    ("io_sync_count", |node| node.syncs),
];

fn with_depths(stats: [u64; STATS], ready: u64, unacked: u64) -> [u64; WITH_DEPTHS] {
    let mut all = [0; WITH_DEPTHS];
    all[..STATS].copy_from_slice(&stats);
    all[STATS..].copy_from_slice(&[ready + unacked, ready, unacked]);
    all
}

/// The message counters, followed by [`DEPTHS`].
pub type Messages = Series<WITH_DEPTHS>;

/// Adds `name` and `name_details` for each message counter in `names`.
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
        out.insert(format!("{name}_details"), with_a_sample(details, value));
    }
}

/// The counters of publishers. The others of [`MessageStats`] are those of consumers.
const OF_PUBLISHERS: [&str; 4] = ["publish", "confirm", "drop_unroutable", "return_unroutable"];

/// The counters and rates of a channel or a virtual host, from those that are not zero. As in
/// RabbitMQ, the counters of publishers appear together, and so do those of consumers.
pub fn flow(numbers: &Numbers, window: Option<Window>) -> Value {
    let mut out = Map::new();
    let samples = numbers
        .first()
        .map_or(0, |(_, counted)| counted.samples.len());
    let zero = Counted {
        samples: vec![0; samples],
        ..Counted::default()
    };
    let publishes = |name: &str| OF_PUBLISHERS.contains(&name);
    for name in MessageStats::NAMES {
        if numbers
            .iter()
            .any(|entry| publishes(&entry.0) == publishes(name))
        {
            let counted = numbers.iter().find(|entry| entry.0 == *name);
            put_counted(
                &mut out,
                name,
                counted.map_or(&zero, |entry| &entry.1),
                window,
            );
        }
    }
    Value::Object(out)
}

/// Adds a counter and its rate.
pub fn put_counted(
    out: &mut Map<String, Value>,
    name: &str,
    counted: &Counted,
    window: Option<Window>,
) {
    out.insert(name.to_owned(), json!(counted.count));
    out.insert(format!("{name}_details"), counted.details(window));
}

/// Adds the queue depths and their rates.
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
            with_a_sample(details(series, STATS + at, range), value),
        );
    }
}

/// Gives an object that has not been sampled yet its current value as the only sample. Clients
/// index the list without checking it.
fn with_a_sample(mut details: Value, value: u64) -> Value {
    if details["samples"].as_array().is_some_and(Vec::is_empty) {
        let now = leveret_host::wall_time().duration_since(std::time::UNIX_EPOCH);
        let now = now.unwrap_or_default();
        details["samples"] = json!([{"sample": value, "timestamp": now.as_secs() * 1000}]);
        details["avg"] = json!(value as f64);
    }
    details
}

fn details<const N: usize>(series: Option<&Series<N>>, at: usize, range: Option<Range>) -> Value {
    match series {
        Some(series) => series.details(at, range),
        None => Series::<N>::default().details(at, range),
    }
}

/// A snapshot of the cluster's statistics.
#[derive(Debug)]
pub struct Seen {
    now_ms: u64,
    groups: BTreeMap<GroupId, GroupChanges>,
    nodes: Vec<NodeReport>,
}

/// A queue's length and counters at one sampling.
#[derive(Debug, Clone, Copy)]
pub struct QueueSample {
    /// Messages ready for delivery.
    pub ready: u64,
    /// Messages delivered and not acknowledged.
    pub unacked: u64,
    /// The message counters.
    pub stats: MessageStats,
}

impl QueueSample {
    fn of(values: [u64; WITH_DEPTHS]) -> QueueSample {
        let [stats @ .., _, ready, unacked] = values;
        QueueSample {
            ready,
            unacked,
            stats: MessageStats::of(stats),
        }
    }
}

/// A queue's length and rates.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
pub struct QueueLoad {
    /// Messages ready for delivery.
    pub ready: u64,
    /// Messages delivered and not acknowledged.
    pub unacked: u64,
    /// The publishes, deliveries and acks per second between the last two samplings.
    pub rates: [f64; 3],
}

/// The cluster at an earlier sampling.
#[derive(Debug, Default)]
pub struct Past {
    /// The time of the sampling; `None` if the history does not reach back that far.
    pub at_ms: Option<u64>,
    /// The queues whose history reaches back that far, by id.
    pub queues: FxHashMap<QueueId, QueueSample>,
    /// The replication lag of each node, by name.
    pub entries_behind: FxHashMap<String, u64>,
}

/// Counters summed over all nodes. They never decrease, even when a node stops or restarts.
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
    /// Adds a node's increase since its last sample. The first sample only sets the baseline.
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
    /// Message totals over all nodes.
    pub messages: Messages,
    message_sums: Sums<STATS>,
    churn: Series<CHURN>,
    churn_sums: Sums<CHURN>,
    queues: Histories,
    /// The time of the latest sampling; 0 before the first.
    sampled_ms: u64,
    /// The sums of [`DISK`] over all nodes.
    disk: Series<2>,
    /// The values of [`NODE_FIGURES`], by node.
    nodes: FxHashMap<String, Series<{ NODE_FIGURES.len() }>>,
    /// The `absence` and the lag in entries of each node, running or not.
    standings: FxHashMap<String, Series<2>>,
    /// The number of resets applied.
    forgotten: u64,
}

impl Samples {
    /// Clears the samples if the reset count has changed.
    pub fn forget(&mut self, times: u64) {
        if self.forgotten != times {
            *self = Samples {
                forgotten: times,
                ..Samples::default()
            };
        }
    }

    /// The cursors for the changes of the next snapshot.
    pub(crate) fn cursors(&self) -> Cursors {
        self.queues.cursors.clone()
    }

    /// Takes a statistics snapshot. This may be slow, so hold no lock meanwhile.
    pub(crate) fn look(api: &Api, groups: BTreeMap<GroupId, GroupChanges>) -> Seen {
        api.traffic.sample();
        Seen {
            now_ms: api.node.now_ms(),
            groups,
            nodes: api.cluster.detailed_nodes(false),
        }
    }

    /// Precedes [`Samples::take`]. Returns the queues that no leader reports any more.
    pub(crate) fn find_unreported(&mut self, seen: &Seen) -> Vec<QueueId> {
        self.queues.find_unreported(&seen.groups)
    }

    /// Records a snapshot. An unreported queue keeps its last values, unless it is `deleted`.
    pub fn take(&mut self, seen: Seen, deleted: &[QueueId]) {
        let Seen {
            now_ms,
            groups,
            nodes,
        } = seen;
        for node in &nodes {
            let series = self.standings.entry(node.name.clone()).or_default();
            let [_, last] = series.all_at(now_ms);
            let behind = entries_behind(&nodes, node).unwrap_or(last);
            series.push(now_ms, [absence(node), behind], DAY_SAMPLES_MAX);
        }
        for node in nodes.iter().filter(|node| node.running) {
            self.message_sums.add(&node.name, node.stats.values());
            self.churn_sums.add(&node.name, node.churn.values());
            let series = self.nodes.entry(node.name.clone()).or_default();
            let values = NODE_FIGURES.map(|(_, of)| of(node));
            series.push(now_ms, values, DAY_SAMPLES_MAX);
        }
        self.disk.push(now_ms, disk_sums(&nodes), DAY_SAMPLES_MAX);
        let since_ms = self.messages.known_since_ms().unwrap_or(0);
        let (ready, unacked) = self.queues.take(since_ms, now_ms, groups, deleted);
        let values = with_depths(self.message_sums.sums, ready, unacked);
        self.messages.push(now_ms, values, DAY_SAMPLES_MAX);
        self.churn
            .push(now_ms, self.churn_sums.sums, DAY_SAMPLES_MAX);
        self.sampled_ms = now_ms;
    }

    /// A queue's samples.
    pub fn queue(&mut self, id: QueueId) -> Option<&Messages> {
        self.queues.current(id)
    }

    /// The load of each queue that had messages or traffic at the last sampling.
    pub(crate) fn loads(&self) -> FxHashMap<QueueId, QueueLoad> {
        self.queues.loads()
    }

    /// A queue's last reported values, and the time of that report.
    pub(crate) fn last_reported(&self, id: QueueId) -> Option<(QueueSample, u64)> {
        self.queues.last_reported(id)
    }

    /// The state at the sampling `age_ms` before the latest one.
    pub fn past(&self, age_ms: u64) -> Past {
        let at_ms = self.sampled_ms.saturating_sub(age_ms);
        // Samplings are not exactly on the interval.
        let lookup_ms = at_ms + INTERVAL_MS / 2;
        let is_known = |since_ms: Option<u64>| since_ms.is_some_and(|ms| ms <= lookup_ms);
        let queues = self.queues.iter();
        let queues = queues.filter(|(_, series)| is_known(series.known_since_ms()));
        let nodes = self.standings.iter();
        let nodes = nodes.filter(|(_, series)| is_known(series.known_since_ms()));
        Past {
            at_ms: is_known(self.messages.known_since_ms()).then_some(at_ms),
            queues: queues
                .map(|(id, series)| (id, QueueSample::of(series.all_at(lookup_ms))))
                .collect(),
            entries_behind: nodes
                .map(|(name, series)| (name.clone(), series.all_at(lookup_ms)[1]))
                .collect(),
        }
    }

    /// The summed samples of these queues.
    pub fn queues(&mut self, ids: &[QueueId], ranges: Ranges) -> Messages {
        let series = self.queues.current_of(ids);
        let ranges = [ranges.messages, ranges.lengths];
        Series::sum(series, ranges.into_iter().flatten())
    }

    /// Adds the churn counters and their rates.
    pub(crate) fn put_churn(
        &self,
        out: &mut Map<String, Value>,
        churn: &Churn,
        range: Option<Range>,
    ) {
        let values = churn.values();
        for ((at, name), value) in Churn::NAMES.iter().enumerate().zip(values) {
            out.insert((*name).to_owned(), json!(value));
            out.insert(format!("{name}_details"), self.churn.details(at, range));
        }
    }

    /// Adds the messages that the queues of these nodes have read from disk and written to it.
    pub(crate) fn put_disk(
        &self,
        out: &mut Map<String, Value>,
        nodes: &[NodeReport],
        range: Option<Range>,
    ) {
        for ((at, name), value) in DISK.iter().enumerate().zip(disk_sums(nodes)) {
            out.insert((*name).to_owned(), json!(value));
            let details = self.disk.growing_details(at, range);
            out.insert(format!("{name}_details"), with_a_sample(details, value));
        }
    }

    /// Adds the rates of a node's resource use and counters.
    pub(crate) fn put_node(&self, out: &mut Map<String, Value>, name: &str, range: Option<Range>) {
        let empty = Series::default();
        let series = self.nodes.get(name).unwrap_or(&empty);
        for (at, (name, _)) in NODE_FIGURES.iter().enumerate() {
            let details = if at < NODE_GAUGES {
                series.details(at, range)
            } else {
                series.growing_details(at, range)
            };
            out.insert(format!("{name}_details"), details);
        }
    }

    /// Adds a node's `absence` and replication lag, with their history.
    pub(crate) fn put_standing(
        &self,
        out: &mut Map<String, Value>,
        node: &NodeReport,
        behind: Option<u64>,
        range: Option<Range>,
    ) {
        let series = self.standings.get(&node.name);
        let values = [("absence", Some(absence(node))), ("entries_behind", behind)];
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

/// The most entries by which `node` lags in any group, behind the leaders in `nodes`. Returns
/// `None` if no lag is known, or if the node is not running and has never answered some leader.
pub fn entries_behind(nodes: &[NodeReport], node: &NodeReport) -> Option<u64> {
    if node.running && node.groups.is_empty() {
        return Some(0);
    }
    let groups = nodes.iter().flat_map(|node| &node.groups);
    // A leader lists no lag of a node that is not in its placed group.
    let concerns = |group: &&GroupReport| {
        let is_placed =
            PLACED_DURABLE.contains(&group.group) || PLACED_TRANSIENT.contains(&group.group);
        let is_listed = group.lags.iter().any(|(name, _)| *name == node.name);
        group.leads && (!is_placed || is_listed || node.running)
    };
    let lags = groups.filter(concerns).map(|group| {
        let lag = group.lags.iter().find(|(name, _)| *name == node.name);
        let leads = group.leader.as_ref() == Some(&node.name);
        let known = lag.map(|(_, lag)| *lag).or(leads.then_some(0));
        // A new leader knows no lag of a member until that member has installed its snapshot.
        known.or_else(|| {
            let own = node.groups.iter().find(|own| own.group == group.group)?;
            let lag = group.commit_index.saturating_sub(own.last_log_index);
            node.running.then_some(lag)
        })
    });
    if !node.running && lags.clone().any(|lag| lag.is_none()) {
        return None;
    }
    lags.flatten().max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use leveret_stats::SAMPLES_MAX;

    use crate::queue_figures::SampledFigures;

    /// A sampling of one group, with the length of each queue that has not left it.
    fn changes(step: u64, is_complete: bool, lengths: &[(QueueId, Option<u64>)]) -> Seen {
        let figures = |ready| SampledFigures([0; STATS], ready, 0);
        let queues = lengths
            .iter()
            .map(|(id, ready)| (*id, ready.map(figures)))
            .collect();
        Seen {
            now_ms: step * INTERVAL_MS,
            groups: [(
                GroupId(1),
                GroupChanges {
                    cursor: (1, step),
                    is_complete,
                    queues,
                },
            )]
            .into(),
            nodes: Vec::new(),
        }
    }

    /// A sampling of queues `0..declared`. `ready` gives the length of those that are reported.
    fn seen(step: u64, declared: u64, ready: impl Fn(u64) -> Option<u64>) -> (Seen, u64) {
        let lengths = Vec::from_iter((0..declared).map(|id| (QueueId(id), ready(id))));
        (changes(step, true, &lengths), declared)
    }

    impl Samples {
        fn record(&mut self, (seen, declared): (Seen, u64)) {
            let mut deleted = self.find_unreported(&seen);
            deleted.retain(|id| *id >= QueueId(declared));
            self.take(seen, &deleted);
        }
    }

    #[test]
    fn changes_give_the_same_history_as_complete_reports() {
        let (mut complete, mut partial) = (Samples::default(), Samples::default());
        let range = Range::of(
            &crate::text::query("lengths_age=60&lengths_incr=5"),
            "lengths",
        )
        .unwrap();
        for step in 100..140 {
            // Each step deletes one queue, and the others change at intervals of up to 9 steps.
            let (declared, length) = (600 - step, |id: u64, step: u64| step / (1 + id % 9));
            complete.record(seen(step, declared, |id| Some(length(id, step))));
            let changed = (0..declared)
                .filter(|id| step == 100 || length(*id, step) != length(*id, step - 1));
            let mut lengths =
                Vec::from_iter(changed.map(|id| (QueueId(id), Some(length(id, step)))));
            lengths.push((QueueId(declared), None));
            partial.record((changes(step, step == 100, &lengths), declared));
            let [expected, found] = [&mut complete, &mut partial].map(|samples| {
                let of_queue = samples.queue(QueueId(step)).unwrap().details(STATS, range);
                (
                    of_queue,
                    samples.messages.details(STATS, range),
                    samples.last_reported(QueueId(8)).unwrap().1,
                )
            });
            assert_eq!(found, expected, "step {step}");
        }
    }

    #[test]
    fn queue_without_a_leader_keeps_its_last_length() {
        let mut samples = Samples::default();
        samples.record(seen(1, 2, |id| (id == 0).then_some(5)));
        samples.record(seen(2, 2, |_| None));
        let (last, reported_ms) = samples.last_reported(QueueId(0)).unwrap();
        assert_eq!((last.ready, reported_ms), (5, INTERVAL_MS));
        assert!(samples.last_reported(QueueId(1)).is_none());
        assert_eq!(QueueSample::of(samples.messages.all_at(u64::MAX)).ready, 5);
        // A deleted queue is forgotten.
        samples.record(seen(3, 0, |_| None));
        assert!(samples.last_reported(QueueId(0)).is_none());
    }

    #[test]
    fn past_is_known_only_as_far_as_the_samples_reach() {
        let mut samples = Samples::default();
        for step in 100..=104 {
            samples.record(seen(step, 1 + u64::from(step > 103), |_| Some(step)));
        }
        let past = samples.past(10_000);
        assert_eq!(past.at_ms, Some(102 * INTERVAL_MS));
        assert_eq!(
            (
                past.queues[&QueueId(0)].ready,
                past.queues[&QueueId(1)].ready
            ),
            (102, 0)
        );
        let past = samples.past(30_000);
        assert!(past.at_ms.is_none() && past.queues.is_empty());
    }

    #[test]
    fn busy_queues_share_the_sample_budget() {
        let mut samples = Samples::default();
        for step in 1..=25 {
            samples.record(seen(step, 10_000, |_| Some(step)));
        }
        let kept = (QUEUE_SAMPLES_MAX / 10_000) as u64;
        let since_ms = Some((25 - kept + 1) * INTERVAL_MS);
        let mut all = samples.queues.iter();
        assert!(all.all(|(_, series)| series.known_since_ms() == since_ms));
        assert_eq!(samples.messages.known_since_ms(), Some(INTERVAL_MS));
    }

    #[test]
    fn lag_of_a_node_that_never_answered_a_leader_is_unknown() {
        let node = |name: &str| NodeReport {
            name: name.to_owned(),
            ..NodeReport::default()
        };
        let group = |lag| {
            let mut group = GroupReport {
                leads: true,
                leader: Some("a".to_owned()),
                last_log_index: 900,
                lags: vec![("b".to_owned(), lag)],
                ..GroupReport::default()
            };
            group.drop_unknown_lags();
            group
        };
        let behind = |lags: [u64; 2]| {
            let mut nodes = [node("a"), node("b")];
            nodes[0].running = true;
            nodes[0].groups = lags.map(group).into();
            nodes.each_ref().map(|node| entries_behind(&nodes, node))
        };
        assert_eq!(behind([3, 40]), [Some(0), Some(40)]);
        assert_eq!(behind([3, 900]), [Some(0), None]);
    }

    #[test]
    fn samples_are_cleared_once_per_reset() {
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
                    leads: true,
                    lags: vec![("b".to_owned(), lag)],
                    ..GroupReport::default()
                })
                .into();
            let mut follower = named("b", step < 3);
            follower.groups = vec![GroupReport::default()];
            let nodes = vec![leader, follower];
            samples.take(
                Seen {
                    now_ms: step * 5_000,
                    groups: BTreeMap::new(),
                    nodes,
                },
                &[],
            );
        }
        let range = Range::of(
            &crate::text::query("node_stats_age=10&node_stats_incr=5"),
            "node_stats",
        );
        let mut out = Map::new();
        samples.put_standing(&mut out, &named("b", false), Some(40), range.unwrap());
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
            // The node restarted.
            ("b", 7, 17),
            ("a", 110, 17),
        ] {
            sums.add(node, [now]);
            assert_eq!(sums.sums, [sum], "{node} {now}");
        }
    }

    #[test]
    fn counters_never_have_a_negative_rate() {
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
