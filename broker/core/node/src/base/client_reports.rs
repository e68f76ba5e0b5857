//! Builds the reports of this node's connections and channels, for listings and for events.

use std::sync::atomic::Ordering;

use leveret_stats::{ChannelReport, ConnectionReport, Flow, MessageStats, Window};

use crate::{Base, ConnectionInfo};

impl Base {
    /// The report of a connection, with the byte samples that fall into `window`.
    pub fn connection_report(
        &self,
        info: &ConnectionInfo,
        window: Option<Window>,
    ) -> ConnectionReport {
        let traffic = info.traffic.snapshot(self.now_ms(), window);
        let facts = info.traffic.facts.iter();
        let facts = facts.map(|(name, value)| ((*name).to_owned(), value.to_string()));
        ConnectionReport {
            id: info.id,
            node: self.name().to_owned(),
            name: info.name.clone(),
            user: info.user.to_string(),
            vhost: info.vhost.to_string(),
            peer: info.peer,
            local: info.local,
            tls: info.tls,
            client_name: info.client_name.as_deref().map(str::to_owned),
            client_properties: serde_json::from_str(&info.client_properties).unwrap_or_default(),
            auth_mechanism: info.auth_mechanism.to_owned(),
            flow: traffic.flow,
            received_bytes: traffic.received_bytes,
            reads: traffic.reads,
            sent_bytes: traffic.sent_bytes,
            writes: traffic.writes,
            channel_max: info.announced_channel_max(),
            frame_max: info.frame_max,
            heartbeat_s: info.heartbeat_s,
            channels: info.channels.load(Ordering::Relaxed),
            connected_at_ms: self.queue_time().steady_to_wall(info.opened_ms),
            protocol: info.protocol().listed(),
            pending_bytes: info.outbox.queued_bytes() as u64,
            facts: facts.collect(),
            is_in_process: info.traffic.is_in_process,
        }
    }

    /// The report of a channel that has done nothing yet.
    pub fn unused_channel_report(&self, info: &ConnectionInfo, number: u16) -> ChannelReport {
        ChannelReport {
            number,
            connection: info.name.clone(),
            connection_id: Some(info.id),
            node: self.name().to_owned(),
            user: info.user.to_string(),
            vhost: info.vhost.to_string(),
            peer: info.peer,
            flow: Flow::Running,
            confirm: false,
            transactional: false,
            prefetch_count: 0,
            global_prefetch_count: 0,
            unacknowledged: 0,
            unconfirmed: 0,
            uncommitted: (0, 0),
            consumers: Vec::new(),
            cancelled_consumers: 0,
            stats: MessageStats::default(),
            numbers: Vec::new(),
            publishes: Vec::new(),
            deliveries: Vec::new(),
            idle_since_ms: None,
            session: None,
        }
    }
}
