//! What went through each virtual host on this node: bytes of its connections, and what became of publishes on their channels.
//!
//! Connections and channels count for themselves. When they end, their virtual host keeps their numbers, so that these never shrink while
//! there is one.

use std::sync::Arc;

use leveret_stats::{Look, MessageStats, Series, VhostReport, Window};
use leveret_topology::{Name, Topology};
use rustc_hash::FxHashMap;

use crate::ConnectionInfo;

/// In this order: bytes received and sent, publishes that were confirmed, dropped as unroutable, and returned.
type Numbers = [u64; 5];

/// Those of a channel.
pub fn of_channel(stats: &MessageStats) -> Numbers {
    let MessageStats {
        confirm,
        drop_unroutable,
        return_unroutable,
        ..
    } = *stats;
    [0, 0, confirm, drop_unroutable, return_unroutable]
}

/// Those of a connection and its open channels.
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
    /// Of what has ended.
    ended: Numbers,
    /// All of it over time.
    series: Series<5>,
}

/// Virtual hosts that had a connection.
#[derive(Debug, Default)]
pub struct VhostFlows(FxHashMap<Name, VhostFlow>);

impl VhostFlows {
    /// Keeps the numbers of what ends.
    pub fn keep(&mut self, vhost: &Name, numbers: Numbers) {
        add(&mut self.0.entry(vhost.clone()).or_default().ended, numbers);
    }

    /// With those of open connections.
    fn now(&mut self, open: &[Arc<ConnectionInfo>]) -> Vec<(&Name, &mut VhostFlow, Numbers)> {
        let mut sums: FxHashMap<Name, Numbers> = FxHashMap::default();
        for connection in open {
            let sum = sums.entry(connection.vhost.clone()).or_default();
            add(sum, of_connection(connection));
        }
        for vhost in sums.keys() {
            self.0.entry(vhost.clone()).or_default();
        }
        let all = self.0.iter_mut().map(|(vhost, flow)| {
            let mut sum = flow.ended;
            add(&mut sum, sums.get(vhost).copied().unwrap_or_default());
            (vhost, flow, sum)
        });
        all.collect()
    }

    /// Looks how much it became, and forgets virtual hosts that are not there any more.
    pub fn look(&mut self, look: &mut Look, open: &[Arc<ConnectionInfo>], topology: &Topology) {
        self.0.retain(|vhost, _| topology.vhost(vhost).is_some());
        for (_, flow, numbers) in self.now(open) {
            flow.series.look(look, numbers);
        }
    }

    /// What there is to tell, with the bytes at the times of one window and the messages at those of another.
    pub fn reports(
        &mut self,
        open: &[Arc<ConnectionInfo>],
        bytes: Option<Window>,
        messages: Option<Window>,
    ) -> Vec<VhostReport> {
        let all = self.now(open).into_iter();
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
