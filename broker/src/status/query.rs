//! The queries about a node's clients, queues, shovels and log. `admin/peers.rs` has their rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use leveret_bytes::{GroupId, QueueId};
use leveret_management::{ApiSlot, Cursors, GroupChanges, LogLine, LogQuery, TraceRequest};
use leveret_node::Node;
use leveret_node::query::ListOf;
use leveret_node::trace::TracePoll;
use leveret_stats::version_10::{SentChannel, SentConnection, SentQueue};
use leveret_stats::{
    self as stats, ChannelReport, ConnectionReport, Counted, ExchangeReport, LoginReport,
    NodeReport, QueueReport, Samples, ShovelReport, SoleConsumer, StreamConsumerReport,
    StreamPublisherReport, VhostReport, Window,
};
use leveret_topology::OwnerId;
use leveret_trace::timeline::NodeEvents;
use serde_json::Value;

use super::{activity, queries, queues, report, streams};

leveret_node::queries! {
    /// The node's report.
    pub(crate) struct NodeStatus;
    fn answer(&self, node: &Node) -> Option<NodeReport> {
        Some(report::own(node))
    }

    /// The open connections, with time series for those that the samples name.
    pub(crate) struct Connections(pub Option<Samples>);
    fn answer(&self, node: &Node) -> Option<Vec<ConnectionReport>> as ListOf<SentConnection> {
        Some(report::connections(node, self.0.clone()).collect())
    }

    /// The matching channels with their consumers, and time series for the window.
    pub(crate) struct Channels(pub stats::Channels, pub Option<Window>);
    fn answer(&self, node: &Node) -> Option<Vec<ChannelReport>> as ListOf<SentChannel> {
        Some(report::channels(node, &self.0, self.1))
    }

    /// The traffic of the matching exchanges that the node has used.
    pub(crate) struct Exchanges(pub stats::Exchanges, pub Option<Window>);
    fn answer(&self, node: &Node) -> Option<Vec<ExchangeReport>> {
        Some(node.exchange_flows().reports(&self.0, self.1))
    }

    /// The traffic of each virtual host that has had a connection to the node, with time series.
    pub(crate) struct Vhosts { pub bytes: Option<Window>, pub messages: Option<Window> }
    fn answer(&self, node: &Node) -> Option<Vec<VhostReport>> {
        Some(node.connections().vhosts(self.bytes, self.messages))
    }

    /// The names and the message counters of those virtual hosts.
    pub(crate) struct VhostMessages(pub Option<Window>);
    fn answer(&self, node: &Node) -> Option<Vec<(String, Vec<Counted>)>> {
        Some(node.connections().vhost_messages(self.0))
    }

    /// Closes this connection with this reason. Says whether the node has the connection.
    pub(crate) struct CloseConnection(pub OwnerId, pub String);
    fn answer(&self, node: &Node) -> Option<bool> {
        Some(queries::close_local(node, self.0, &self.1))
    }

    /// The changes of each group that the node leads.
    pub(crate) struct QueueChanges(pub Cursors);
    fn answer(&self, node: &Node) -> Option<BTreeMap<GroupId, GroupChanges>> {
        Some(queues::own_changes(node, &self.0))
    }

    /// The counts, measurements and ages of those of these queues that the node leads.
    pub(crate) struct QueueRows(pub Vec<QueueId>);
    fn answer(&self, node: &Node) -> Option<Vec<QueueReport>> as ListOf<SentQueue> {
        Some(queues::own_page(node, &self.0))
    }

    /// The measurements of the queues that the node leads, or of one of them.
    pub(crate) struct QueueMeasurements(pub Option<QueueId>);
    fn answer(&self, node: &Node) -> Option<Vec<(QueueId, Box<QueueReport>)>> {
        Some(Vec::from_iter(node.queue_reports().measurements(self.0)))
    }

    /// The node's part of the activity of each of these queues.
    pub(crate) struct QueueActivity(pub Vec<QueueId>);
    fn answer(&self, node: &Node) -> Option<Vec<stats::QueueActivity>> {
        Some(activity::own(node).of_queues(&self.0))
    }

    /// The node's exclusive or single active consumers of these queues.
    pub(crate) struct SoleConsumers(pub BTreeSet<QueueId>);
    fn answer(&self, node: &Node) -> Option<Vec<(QueueId, SoleConsumer)>> {
        Some(queues::own_sole_consumers(node, &self.0))
    }

    /// Ready messages of a group's queue, in the API's format. Only the leader answers. Its answer is
    /// `None` if the read fails.
    pub(crate) struct Peek(pub GroupId, pub QueueId, pub leveret_management::Peek);
    fn answer(&self, node: &Node) -> Option<Option<Vec<Value>>> {
        queries::peek_local(node, self.0, self.1, &self.2)
    }

    /// The publishers of the stream protocol.
    pub(crate) struct StreamPublishers;
    fn answer(&self, node: &Node) -> Option<Vec<StreamPublisherReport>> {
        Some(streams::own(node).publishers())
    }

    /// The consumers of the stream protocol, without their lags.
    pub(crate) struct StreamConsumers;
    fn answer(&self, node: &Node) -> Option<Vec<StreamConsumerReport>> {
        Some(streams::own(node).consumers())
    }

    /// The shovels that run on the node.
    pub(crate) struct Shovels;
    fn answer(&self, node: &Node) -> Option<Vec<ShovelReport>> {
        Some(crate::shovels::reports(node))
    }

    /// The shovels that have recently ended on the node.
    pub(crate) struct FinishedShovels;
    fn answer(&self, node: &Node) -> Option<Vec<ShovelReport>> {
        Some(crate::shovels::finished::reports(node))
    }

    /// Restarts the shovel with this virtual host and name. Says whether the node runs it.
    pub(crate) struct RestartShovel(pub String, pub String);
    fn answer(&self, node: &Node) -> Option<bool> {
        Some(crate::shovels::of(node).restart(&self.0, &self.1))
    }

    /// The matching lines of the node's recent log.
    pub(crate) struct RecentLog(pub LogQuery);
    fn answer(&self, _: &Node) -> Option<Vec<LogLine>> {
        Some(crate::logging::recent::lines(&self.0))
    }

    /// The login counts. `by_source` breaks them down by address and user.
    pub(crate) struct Logins { pub by_source: bool }
    fn answer(&self, node: &Node) -> Option<Vec<LoginReport>> {
        Some(node.logins().report(self.by_source))
    }

    /// Resets the login counts.
    pub(crate) struct ForgetLogins;
    fn answer(&self, node: &Node) -> Option<()> {
        node.logins().reset();
        Some(())
    }

    /// Resets the samples from which rates are computed.
    pub(crate) struct ForgetSamples;
    fn answer(&self, node: &Node) -> Option<()> {
        node.admin().sample_resets().fetch_add(1, Ordering::Relaxed);
        Some(())
    }

    /// Renews a message watch, and fetches the node's new events.
    pub(crate) struct Trace(pub TracePoll);
    fn answer(&self, node: &Node) -> Option<NodeEvents> {
        Some(self.0.execute(node))
    }

    /// A request to the node's trace files. The answer is its result or an error text.
    pub(crate) struct Traces(pub TraceRequest);
    fn answer(&self, node: &Node) -> Option<Result<Value, String>> {
        let api = node.extension::<ApiSlot>().get()?;
        Some(leveret_management::Traces::answer(&api, self.0.clone()))
    }
}
