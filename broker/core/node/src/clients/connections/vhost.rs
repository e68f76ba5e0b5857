//! Traffic counters for each virtual host on this node: connection bytes and messages.
//!
//! Connections and channels keep their own counters. When one closes, its totals move to its
//! virtual host, so the sums never decrease while the virtual host exists.

use std::sync::Arc;

use leveret_stats::{Counted, Look, MessageStats, Series, VhostReport, Window};
use leveret_topology::{Name, Topology};
use rustc_hash::FxHashMap;

use crate::ConnectionInfo;

/// The index of the first message counter in [`Numbers`].
const STATS_AT: usize = 2;
const NUMBERS: usize = STATS_AT + MessageStats::NAMES.len();

/// Bytes received, bytes sent, and the values of [`MessageStats`].
type Numbers = [u64; NUMBERS];

/// A channel's counters.
pub fn of_channel(stats: &MessageStats) -> Numbers {
    let mut numbers = Numbers::default();
    numbers[STATS_AT..].copy_from_slice(&stats.values());
    numbers
}

/// The counters of a connection and its open channels.
pub fn of_connection(connection: &ConnectionInfo) -> Numbers {
    let mut sum = Numbers::default();
    sum[..STATS_AT].copy_from_slice(&connection.traffic.bytes());
    for flow in connection.flows.lock().values() {
        add(&mut sum, of_channel(&flow.stats()));
    }
    sum
}

fn add(sum: &mut Numbers, more: Numbers) {
    for (sum, more) in sum.iter_mut().zip(more) {
        *sum += more;
    }
}

#[derive(Debug, Default)]
struct VhostFlow {
    /// The totals of closed connections and channels.
    closed: Numbers,
    /// Samples of the sums over closed and open ones.
    series: Series<NUMBERS>,
}

/// The counters of every virtual host that has had a connection.
#[derive(Debug, Default)]
pub struct VhostFlows(FxHashMap<Name, VhostFlow>);

impl VhostFlows {
    /// Adds the totals of a closing connection or channel.
    pub fn add_closed(&mut self, vhost: &Name, numbers: Numbers) {
        add(
            &mut self.0.entry(vhost.clone()).or_default().closed,
            numbers,
        );
    }

    /// Each virtual host's current sums, including the `open` connections.
    fn current(&mut self, open: &[Arc<ConnectionInfo>]) -> Vec<(&Name, &mut VhostFlow, Numbers)> {
        let mut sums: FxHashMap<Name, Numbers> = FxHashMap::default();
        for connection in open {
            let sum = sums.entry(connection.vhost.clone()).or_default();
            add(sum, of_connection(connection));
        }
        for vhost in sums.keys() {
            self.0.entry(vhost.clone()).or_default();
        }
        let all = self.0.iter_mut().map(|(vhost, flow)| {
            let mut sum = flow.closed;
            add(&mut sum, sums.get(vhost).copied().unwrap_or_default());
            (vhost, flow, sum)
        });
        all.collect()
    }

    /// Samples all counters, and drops those of deleted virtual hosts.
    pub fn sample(&mut self, look: &mut Look, open: &[Arc<ConnectionInfo>], topology: &Topology) {
        self.0.retain(|vhost, _| topology.vhost(vhost).is_some());
        for (_, flow, numbers) in self.current(open) {
            flow.series.look(look, numbers);
        }
    }

    /// Reports all counters, with separate sample windows for bytes and messages.
    pub fn reports(
        &mut self,
        open: &[Arc<ConnectionInfo>],
        bytes: Option<Window>,
        messages: Option<Window>,
    ) -> Vec<VhostReport> {
        let all = self.current(open).into_iter();
        all.map(|(vhost, flow, numbers)| {
            let counted = |at: usize, window| flow.series.counted(at, numbers[at], window);
            let named = |name: &str| {
                let at = MessageStats::NAMES.iter().position(|it| *it == name);
                at.map(|at| counted(STATS_AT + at, messages))
                    .unwrap_or_default()
            };
            VhostReport {
                name: vhost.to_string(),
                received_bytes: counted(0, bytes),
                sent_bytes: counted(1, bytes),
                confirmed: named("confirm"),
                dropped: named("drop_unroutable"),
                returned: named("return_unroutable"),
            }
        })
        .collect()
    }

    /// The message counters of each virtual host, in the order of [`MessageStats::NAMES`].
    pub fn messages(
        &mut self,
        open: &[Arc<ConnectionInfo>],
        window: Option<Window>,
    ) -> Vec<(String, Vec<Counted>)> {
        let all = self.current(open).into_iter();
        all.map(|(vhost, flow, numbers)| {
            let counted = |at: usize| flow.series.counted(at, numbers[at], window);
            (
                vhost.to_string(),
                (STATS_AT..NUMBERS).map(counted).collect(),
            )
        })
        .collect()
    }
}
