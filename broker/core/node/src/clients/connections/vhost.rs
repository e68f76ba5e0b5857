//! Traffic counters for each virtual host on this node: connection bytes and publish outcomes.
//!
//! Connections and channels keep their own counters. When one closes, its totals move to its
//! virtual host, so the sums never decrease while the virtual host exists.

use std::sync::Arc;

use leveret_stats::{Look, MessageStats, Series, VhostReport, Window};
use leveret_topology::{Name, Topology};
use rustc_hash::FxHashMap;

use crate::ConnectionInfo;

/// Bytes received, bytes sent, and publishes confirmed, dropped as unroutable and returned.
type Numbers = [u64; 5];

/// A channel's counters.
pub fn of_channel(stats: &MessageStats) -> Numbers {
    let MessageStats {
        confirm,
        drop_unroutable,
        return_unroutable,
        ..
    } = *stats;
    [0, 0, confirm, drop_unroutable, return_unroutable]
}

/// The counters of a connection and its open channels.
pub fn of_connection(connection: &ConnectionInfo) -> Numbers {
    let [received, sent] = connection.traffic.bytes();
    let mut sum = [received, sent, 0, 0, 0];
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
    series: Series<5>,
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
            let [received, sent, confirmed, dropped, returned] = numbers;
            let series = &flow.series;
            VhostReport {
                name: vhost.to_string(),
                received_bytes: series.counted(0, received, bytes),
                sent_bytes: series.counted(1, sent, bytes),
                confirmed: series.counted(2, confirmed, messages),
                dropped: series.counted(3, dropped, messages),
                returned: series.counted(4, returned, messages),
            }
        })
        .collect()
    }
}
