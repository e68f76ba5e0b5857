//! The node's implementation of the HTTP API's interfaces, one for each subject.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_amqp_codec::ReplyCode;
use leveret_bytes::{GroupId, Location, NodeId, QueueId};
use leveret_calls::{Metrics, Summary};
use leveret_config::Config;
use leveret_ctl::salt;
use leveret_management::{
    Calls, Cluster, Commands, Connections, Cursors, GroupChanges, ImportReport, Links, LocalNode,
    LogLine, LogQuery, Messages, Metadata, Peek, Queues, Reach, Streams, TraceRequest, Traffic,
};
use leveret_node::admin::StopRisk;
use leveret_node::messages::Caller;
use leveret_node::{Node, Requester};
use leveret_stats::plan::{Plan, Rehearsal, Selection};
use leveret_stats::{
    ChannelReport, ChannelTotals, Channels, ConnectionReport, Counted, ExchangeReport, Exchanges,
    LoginReport, Logins, Look, MessageStats, NodeReport, NodeTotals, Place, QueueActivity,
    QueueParts, QueueSelection, ReportsByQueue, Samples, ShovelReport, StreamConsumerReport,
    StreamPublisherReport, StreamTrackingReport, VhostReport, WaitReport, Window,
};
use leveret_topology::{
    Actor, Command, DeclareQueue, Expectation, HashingAlgorithm, Name, OwnerId, QueueInfo, Refusal,
    Topology,
};
use parking_lot::{Mutex, RwLockReadGuard};
use rustc_hash::FxHashMap;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;

use crate::admin::node_details;
use crate::status::{activity, certificates, queries, query, queues, report, streams};

/// Gives the HTTP API access to a node.
pub struct NodeSubjects {
    node: Arc<Node>,
    /// The runtime that serves AMQP connections.
    amqp: Handle,
    /// The previous sample of channel and exchange traffic, and the count of sample resets at that
    /// time.
    look: Mutex<(Look, u64)>,
}

impl NodeSubjects {
    /// Wraps a node. `amqp` is the runtime that serves AMQP connections.
    pub fn new(node: Arc<Node>, amqp: Handle) -> NodeSubjects {
        NodeSubjects {
            node,
            amqp,
            look: Mutex::default(),
        }
    }

    /// Waits until a change is durable.
    fn wait(&self, at: Option<Location>) -> Result<(), Refusal> {
        let durable = self.node.admin().await_durable(at);
        durable.map_err(|error| Refusal::new(ReplyCode::InternalError, error.to_string()))
    }
}

impl Metadata for NodeSubjects {
    fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        self.node.topology()
    }

    fn commit(&self, command: &Command, expectation: Option<&Expectation>) -> Result<(), Refusal> {
        let metadata = self.node.metadata();
        let (_, durable) = metadata.submit_and_wait_if(command, expectation)?;
        self.wait(durable)
    }

    fn plan(
        &self,
        user: &str,
        vhosts: Option<&[String]>,
        request: &mut dyn FnMut(&Arc<dyn Rehearsal>) -> bool,
    ) -> Option<Plan> {
        let requester = Requester {
            user: Some(user),
            vhosts,
        };
        let request = |rehearsal: &Arc<dyn Rehearsal>| request(rehearsal).then_some(()).ok_or(());
        crate::admin::plans::plan(&self.node, requester, request).ok()
    }

    fn drops_of(&self, command: &Command) -> u64 {
        self.node.admin().drops_of([command])
    }

    fn import(
        &self,
        file: &[u8],
        vhost: Option<&str>,
        user: &str,
        rehearsal: Option<&dyn Rehearsal>,
    ) -> Result<ImportReport, String> {
        let definitions = self.node.definitions();
        let plan = definitions.plan(file, vhost, Some(user))?;
        let commands = plan.steps.iter().map(|step| &step.command);
        let dropped = rehearsal.map_or_else(|| self.node.admin().drops_of(commands), |_| 0);
        let (imported, warnings) = definitions.run(plan, rehearsal)?;
        self.wait(imported.durable)
            .map_err(|refusal| refusal.text)?;
        Ok(ImportReport {
            objects: imported.count,
            changed: imported.changed,
            replaced: imported.replaced,
            dropped,
            default_passwords: imported.default_passwords,
            warnings,
        })
    }

    fn check_parameter(&self, command: &Command, actor: &Actor<'_>) -> Result<(), Refusal> {
        crate::shovels::check(&self.node, command, Some(actor))
    }

    fn check_password(&self, password: &str) -> Result<(), String> {
        self.node
            .rules()
            .check_password(password)
            .map_err(|e| e.to_string())
    }

    fn password_hashing(&self) -> HashingAlgorithm {
        self.node.rules().password_hashing()
    }

    fn salt(&self) -> [u8; 4] {
        salt()
    }

    fn cluster_name(&self) -> String {
        self.node.base().cluster_name()
    }

    fn cluster_id(&self) -> String {
        self.node.admin().overview().cluster_id()
    }
}

impl Commands for NodeSubjects {
    fn only_shows(&self, verb: &str) -> bool {
        crate::admin::only_shows(verb)
    }

    fn is_of_vhost(&self, verb: &str) -> bool {
        crate::admin::is_of_vhost(verb)
    }

    fn run(&self, request: &[u8]) -> Option<serde_json::Value> {
        let request = leveret_ctl::protocol::Request::parse(request)?;
        serde_json::to_value(crate::admin::answer_remote(&self.node, &request, "HTTP")).ok()
    }

    fn run_message_tool(
        &self,
        request: &[u8],
        user: &str,
        tags: &[String],
        identity: Option<&Arc<leveret_auth::Identity>>,
    ) -> Option<serde_json::Value> {
        let request = leveret_ctl::protocol::Request::parse(request)?;
        let caller = Caller::user(user, tags, identity.cloned());
        serde_json::to_value(crate::admin::answer_message_tool(
            &self.node, &request, caller,
        ))
        .ok()
    }

    fn stream(&self, request: &[u8]) -> Option<Box<dyn Iterator<Item = String> + Send>> {
        crate::admin::stream_remote(&self.node, request)
    }
}

impl LocalNode for NodeSubjects {
    fn name(&self) -> &str {
        self.node.name()
    }

    fn config(&self) -> Arc<Config> {
        self.node.config()
    }

    fn feature_flags(&self) -> &'static [(&'static str, &'static str)] {
        crate::admin::fixed_flags(&self.node)
    }

    fn certificate_ends(&self) -> Vec<(u16, String, Option<u64>)> {
        certificates::certificate_ends(&self.node)
    }

    fn health(&self) -> Option<Arc<leveret_management::Health>> {
        crate::doctor::health::scrape(&self.node)
    }

    fn backup_age_ms(&self) -> Option<u64> {
        let time_ms = leveret_backup::last_backup_ms(&self.node)?;
        Some(leveret_node::wall_ms().saturating_sub(time_ms))
    }

    fn auth(&self) -> Option<Arc<leveret_auth::Auth>> {
        self.node.rules().auth()
    }

    fn logins(&self) -> &Logins {
        self.node.logins()
    }

    fn audit(&self) -> &leveret_audit::Trail {
        self.node.audit()
    }

    fn now_ms(&self) -> u64 {
        self.node.now_ms()
    }

    fn wall_ms(&self) -> u64 {
        leveret_node::wall_ms()
    }

    fn report(&self) -> NodeReport {
        report::own(&self.node)
    }

    fn full_report(&self) -> NodeReport {
        node_details::whole(&self.node, true)
    }

    fn is_in_minority(&self) -> bool {
        self.node.alarms().minority()
    }

    fn memory_breakdown(&self) -> Vec<(&'static str, u64)> {
        self.node.storage().memory_breakdown()
    }

    fn journal_space(&self) -> leveret_stats::JournalSpace {
        self.node.monitor().journal_space()
    }

    fn scheduling_delays(&self) -> leveret_stats::Histogram {
        report::histogram(&self.node.base().scheduler().delays_us(), 1e-6)
    }

    fn long_slices(&self) -> Vec<(&'static str, u64)> {
        leveret_replication::slices::long_slices()
    }

    fn reached_limit(&self) -> Option<&'static str> {
        crate::listeners::admission::reached_limit(&self.node)
    }

    fn lacks_descriptors(&self) -> bool {
        crate::listeners::admission::lacks_descriptors(&self.node)
    }

    fn stop_obstacle(&self) -> Option<(String, Option<std::collections::BTreeSet<GroupId>>)> {
        match self.node.admin().overview().stop_risk() {
            StopRisk::LosesQuorum { reason, groups } => Some((reason, groups)),
            StopRisk::OnlyNode | StopRisk::Safe => None,
        }
    }
}

impl Cluster for NodeSubjects {
    fn member_names(&self) -> Vec<String> {
        let topology = self.node.topology();
        let names: Vec<String> = topology.nodes().map(|node| node.name.to_string()).collect();
        if names.is_empty() {
            vec![self.node.name().to_owned()]
        } else {
            names
        }
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        self.node.admin().overview().is_reachable(node)
    }

    fn nodes(&self) -> Vec<NodeReport> {
        queries::nodes(&self.node)
    }

    fn detailed_nodes(&self, is_full: bool) -> Vec<NodeReport> {
        node_details::nodes(&self.node, is_full)
    }

    fn conditions(&self) -> Vec<leveret_stats::NodeCondition> {
        self.node.admin().overview().conditions()
    }

    fn groups(&self) -> Vec<leveret_stats::GroupCondition> {
        self.node.admin().overview().group_conditions()
    }

    fn damage(&self, reach: Reach) -> Vec<leveret_stats::DamageReport> {
        match reach {
            Reach::Here => vec![self.node.damage().damage_report()],
            Reach::Everywhere => self.node.scrubber().damage_reports(),
        }
    }

    fn versions(&self) -> leveret_stats::VersionReport {
        self.node.upgrade().version_report()
    }

    fn finalize_upgrade(&self) -> Result<(), String> {
        let finalized = self.node.upgrade().finalize_upgrade();
        finalized.map(drop).map_err(|e| e.to_string())
    }

    fn logins_of(&self, node: &str, by_source: bool) -> Option<Vec<LoginReport>> {
        self.node.ask(node, &query::Logins { by_source })
    }

    fn forget_logins(&self, node: &str) -> bool {
        self.node.ask(node, &query::ForgetLogins).is_some()
    }

    fn audit_entries(&self, query: &leveret_audit::Query) -> Vec<leveret_audit::Entry> {
        self.node.admin().audit().list(query)
    }

    fn traces_of(
        &self,
        node: &str,
        question: TraceRequest,
    ) -> Option<Result<serde_json::Value, String>> {
        self.node.ask(node, &query::Traces(question))
    }

    fn recent_log(&self, node: &str, query: &LogQuery) -> Option<Vec<LogLine>> {
        self.node.ask(node, &query::RecentLog(query.clone()))
    }

    fn needed_nodes(&self) -> BTreeMap<String, String> {
        self.node.admin().needed_nodes()
    }
}

impl Queues for NodeSubjects {
    fn reports(&self, which: QueueSelection<'_>, parts: QueueParts) -> ReportsByQueue {
        queues::reports(&self.node, which, parts)
    }

    fn place(&self, queue: &QueueInfo) -> Place {
        self.node.admin().overview().place(queue.group)
    }

    fn key_totals(&self) -> FxHashMap<QueueId, leveret_stats::KeyTotals> {
        FxHashMap::from_iter(self.node.queue_reports().key_totals())
    }

    fn changes(&self, cursors: Cursors) -> BTreeMap<GroupId, GroupChanges> {
        self.node.ask_all(&query::QueueChanges(cursors)).concat()
    }

    fn activity(&self, id: QueueId) -> QueueActivity {
        activity::of_queue(&self.node, id)
    }
}

impl Messages for NodeSubjects {
    fn peek(&self, queue: &QueueInfo, peek: &Peek) -> Option<Vec<serde_json::Value>> {
        queries::peek(&self.node, queue, peek)
    }

    fn purge(&self, queue: &QueueInfo, selection: &Selection) -> Result<u64, Refusal> {
        let purged = self.node.admin().purge(queue, Some(selection));
        purged.map_err(|error| Refusal::new(ReplyCode::InternalError, error.to_string()))
    }

    fn run_tool(
        &self,
        request: &leveret_management::MessageRequest<'_>,
    ) -> Result<serde_json::Value, Refusal> {
        let caller = Caller::user(request.user, request.tags, request.identity.cloned());
        self.node
            .messages()
            .run(&caller, request.queue, request.operation, request.body)
    }

    fn account(&self, queue: Option<&QueueInfo>) -> leveret_stats::AccountReport {
        match queue {
            Some(queue) => self.node.admin().accounts().cluster_queue(queue),
            None => self.node.admin().accounts().cluster_total(),
        }
    }

    fn own_account(&self) -> leveret_stats::AccountReport {
        self.node.admin().accounts().node_total()
    }

    fn own_queue_accounts(&self) -> FxHashMap<QueueId, leveret_stats::AccountReport> {
        self.node.admin().accounts().node_queues()
    }

    fn dedup_reports(&self, vhost: &str) -> Vec<leveret_stats::DedupReport> {
        self.node.queue_reports().dedup_reports(vhost)
    }

    fn dedup_totals(&self) -> leveret_stats::DedupTotals {
        self.node.queue_reports().dedup_totals()
    }

    fn discards(&self) -> Vec<([&'static str; 3], u64)> {
        self.node.bodies().discards().list()
    }

    fn dead_letter_cycles(&self) -> u64 {
        self.node.queue_reports().dead_letter_cycles()
    }

    fn vhost_bytes(&self, vhost: &str) -> Option<u64> {
        self.node.vhost_bytes().body_bytes(vhost)
    }

    fn vhost_stored_bytes(&self, vhost: &str) -> Option<u64> {
        self.node.vhost_bytes().used(vhost)
    }

    fn vhost_blocked_reason(&self, vhost: &str) -> Option<String> {
        self.node.vhost_bytes().blocked_reason(vhost)
    }
}

impl Connections for NodeSubjects {
    fn list(&self, reach: Reach, samples: Option<Samples>) -> Vec<ConnectionReport> {
        queries::rows(&self.node, reach, &query::Connections(samples))
    }

    fn channels(
        &self,
        reach: Reach,
        which: Channels,
        window: Option<Window>,
    ) -> Vec<ChannelReport> {
        queries::rows(&self.node, reach, &query::Channels(which, window))
    }

    fn channel_totals(&self) -> ChannelTotals {
        report::channel_totals(&self.node)
    }

    fn close(&self, id: OwnerId, reason: &str) {
        self.node
            .ask_any(&query::CloseConnection(id, reason.to_owned()));
    }

    fn dial(&self, caller: Option<SocketAddr>, trusted: bool) -> DuplexStream {
        leveret_transport::dial(&self.node, &self.amqp, caller, trusted)
    }
}

impl Traffic for NodeSubjects {
    fn sample(&self) {
        let (now_ms, times) = (self.node.now_ms(), self.samples_forgotten());
        let mut last = self.look.lock();
        let (look, forgotten) = &mut *last;
        look.begin(now_ms, std::mem::replace(forgotten, times) != times);
        for connection in self.node.connections().list() {
            connection.traffic.sample(look);
            for flow in connection.flows.lock().values() {
                flow.sample(look);
            }
        }
        let topology = self.node.topology();
        self.node.exchange_flows().sample(look, &topology);
        self.node.connections().sample_vhosts(look, &topology);
        drop(topology);
        activity::own(&self.node).sample();
        crate::doctor::sample(&self.node);
    }

    fn forget_samples(&self, node: Option<&str>) {
        // Failures are ignored: a node that is down has no samples.
        match node {
            Some(name) => _ = self.node.ask(name, &query::ForgetSamples),
            None => _ = self.node.ask_all(&query::ForgetSamples),
        }
    }

    fn samples_forgotten(&self) -> u64 {
        self.node.admin().sample_resets().load(Ordering::Relaxed)
    }

    fn exchanges(&self, which: Exchanges, window: Option<Window>) -> Vec<ExchangeReport> {
        self.node.ask_all(&query::Exchanges(which, window)).concat()
    }

    fn own_exchanges(&self) -> Vec<(ExchangeReport, MessageStats)> {
        self.node.exchange_flows().details()
    }

    fn vhosts(&self, bytes: Option<Window>, messages: Option<Window>) -> Vec<VhostReport> {
        self.node
            .ask_all(&query::Vhosts { bytes, messages })
            .concat()
    }

    fn vhost_messages(&self, window: Option<Window>) -> Vec<(String, Vec<Counted>)> {
        self.node.ask_all(&query::VhostMessages(window)).concat()
    }

    fn protocol_reports(&self) -> Vec<(&'static str, NodeReport)> {
        report::by_protocol(&self.node)
    }

    fn deliveries_by_queue_type(&self) -> Vec<(&'static str, &'static str, MessageStats)> {
        self.node.counters().by_queue_type()
    }

    fn totals(&self) -> NodeTotals {
        activity::own(&self.node).totals()
    }

    fn own_waits(&self) -> Vec<(QueueId, WaitReport)> {
        activity::own(&self.node).waits()
    }

    fn own_users(&self) -> Vec<(QueueId, Name, u64)> {
        activity::own(&self.node).users()
    }
}

impl Links for NodeSubjects {
    fn shovels(&self, reach: Reach) -> Vec<ShovelReport> {
        queries::rows(&self.node, reach, &query::Shovels)
    }

    fn finished_shovels(&self) -> Vec<ShovelReport> {
        self.node.ask_all(&query::FinishedShovels).concat()
    }

    fn restart_shovel(&self, vhost: &str, name: &str) -> bool {
        self.node
            .ask_any(&query::RestartShovel(vhost.to_owned(), name.to_owned()))
    }

    fn federation_links(&self, reach: Reach) -> Vec<leveret_stats::LinkReport> {
        match reach {
            Reach::Here => leveret_federation::local_links(&self.node),
            Reach::Everywhere => leveret_federation::all_links(&self.node),
        }
    }

    fn federation_drops(&self) -> BTreeMap<String, u64> {
        leveret_federation::all_drops(&self.node)
    }

    fn restart_federation_link(&self, vhost: &str, id: &str) -> bool {
        leveret_federation::restart_link(&self.node, id, Some(vhost))
    }
}

impl Calls for NodeSubjects {
    fn summary(&self, vhost: &str, id: Option<&str>) -> Summary {
        self.node.calls().summary(vhost, id)
    }

    fn metrics(&self) -> Vec<(Name, Metrics)> {
        self.node.calls().metrics()
    }
}

impl Streams for NodeSubjects {
    fn publishers(&self, reach: Reach) -> Vec<StreamPublisherReport> {
        streams::publishers(&self.node, reach)
    }

    fn consumers(&self, reach: Reach) -> Vec<StreamConsumerReport> {
        streams::with_lag(&self.node, streams::consumers(&self.node, reach))
    }

    fn tracking(&self, stream: &QueueInfo) -> Option<StreamTrackingReport> {
        streams::tracking(&self.node, stream)
    }

    fn lags(&self, stream: &QueueInfo, offsets: &[u64]) -> Option<Vec<Option<u64>>> {
        streams::lags(&self.node, stream, offsets)
    }

    fn errors(&self, code: u16) -> u64 {
        streams::own(&self.node).errors(code)
    }

    fn place_partition(&self, super_stream: &str, order: usize, declare: &mut DeclareQueue) {
        self.node
            .queues()
            .place_partition(super_stream, order, declare);
    }
}
