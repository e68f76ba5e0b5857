//! The node's implementation of the HTTP API's `Broker` trait.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_config::Restrictions;
use leveret_ctl::salt;
use leveret_management::{
    Broker, ChannelReport, Channels, ConnectionReport, ExchangeReport, Exchanges, LoginReport,
    Logins, Look, NodeReport, Peek, Place, QueueReport, Reach, Samples, ShovelReport,
    TraceQuestion, VhostReport, Window,
};
use leveret_node::Node;
use leveret_node::admin::StopRisk;
use leveret_node::messages::Caller;
use leveret_protocol::ReplyCode;
use leveret_stats::internal::ConnectionStatus;
use leveret_stats::{
    ChannelTotals, Counted, DetailedChannel, MessageStats, NodeDetails, QueueDetails, SoleConsumer,
};
use leveret_storage::Location;
use leveret_topology::{Command, HashingAlgorithm, OwnerId, QueueInfo, Refusal, Topology};
use parking_lot::{Mutex, RwLockReadGuard};
use rustc_hash::FxHashMap;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;

use crate::admin::node_details;
use crate::status::{certificates, details, queries, report};

/// Gives the HTTP API access to a node.
pub struct NodeBroker {
    node: Arc<Node>,
    /// The runtime that serves AMQP connections.
    amqp: Handle,
    /// The previous sample of channel and exchange traffic, and the count of sample resets at that
    /// time.
    look: Mutex<(Look, u64)>,
}

impl NodeBroker {
    /// Wraps a node. `amqp` is the runtime that serves AMQP connections.
    pub fn new(node: Arc<Node>, amqp: Handle) -> NodeBroker {
        NodeBroker {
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

    /// Applies a command, and waits until it is durable.
    pub(super) fn commit(
        &self,
        command: &leveret_topology::internal::Command,
    ) -> Result<(), Refusal> {
        let (_, durable) = self.node.metadata().submit_and_wait(command)?;
        self.wait(durable)
    }
}

impl Broker for NodeBroker {
    fn node_name(&self) -> &str {
        self.node.name()
    }

    fn rabbitmq_version(&self) -> &'static str {
        self.node.base().rabbitmq_version()
    }

    fn defaults_to_quorum(&self) -> bool {
        self.node.base().behaviour().defaults_to_quorum
    }

    fn vhost_bytes(&self, vhost: &str) -> Option<u64> {
        self.node.vhost_bytes().used(vhost)
    }

    fn vhost_blocked_reason(&self, vhost: &str) -> Option<String> {
        self.node.vhost_bytes().blocked_reason(vhost)
    }

    fn cluster_name(&self) -> String {
        self.node.base().cluster_name()
    }

    fn is_heard(&self, node: u64) -> bool {
        self.node.admin().overview().is_reachable(node)
    }

    fn member_names(&self) -> Vec<String> {
        let topology = self.node.topology();
        let names: Vec<String> = topology.nodes().map(|node| node.name.to_string()).collect();
        match names.is_empty() {
            true => vec![self.node.name().to_owned()],
            false => names,
        }
    }

    fn wall_ms(&self) -> u64 {
        leveret_node::wall_ms()
    }

    fn now_ms(&self) -> u64 {
        self.node.now_ms()
    }

    fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        self.node.topology()
    }

    fn propose(&self, command: Command) -> Result<(), Refusal> {
        self.commit(&(&command).into())
    }

    fn import(&self, file: &[u8], vhost: Option<&str>, user: &str) -> Result<(), String> {
        let imported = self.node.definitions().import(file, vhost, Some(user))?;
        self.wait(imported.durable).map_err(|refusal| refusal.text)
    }

    fn only_shows(&self, verb: &str) -> bool {
        crate::admin::only_shows(verb)
    }

    fn is_of_vhost(&self, verb: &str) -> bool {
        crate::admin::is_of_vhost(verb)
    }

    fn command(&self, request: &[u8]) -> Option<serde_json::Value> {
        let request = serde_json::from_slice(request).ok()?;
        serde_json::to_value(crate::admin::answer_remote(&self.node, &request, "HTTP")).ok()
    }

    fn command_json(&self, request: &[u8]) -> Option<String> {
        let request = serde_json::from_slice(request).ok()?;
        String::from_utf8(crate::admin::encode_remote(&self.node, &request, "HTTP").ok()?).ok()
    }

    fn memory_breakdown(&self) -> Vec<(&'static str, u64)> {
        self.node.storage().memory_breakdown()
    }

    fn audit(&self) -> Option<&leveret_audit::Trail> {
        Some(self.node.audit())
    }

    fn audit_entries(&self, query: &leveret_audit::Query) -> Vec<leveret_audit::Entry> {
        self.node.admin().audit().list(query)
    }

    fn salt(&self) -> [u8; 4] {
        salt()
    }

    fn logins(&self) -> &Logins {
        self.node.logins()
    }

    fn logins_of(&self, node: &str, by_source: bool) -> Option<Vec<LoginReport>> {
        queries::logins_of(&self.node, node, by_source)
    }

    fn conditions(&self) -> Vec<leveret_stats::NodeCondition> {
        self.node.admin().overview().conditions()
    }

    fn groups(&self) -> Vec<leveret_stats::GroupCondition> {
        self.node.admin().overview().group_conditions()
    }

    fn forget_logins(&self, node: &str) -> bool {
        queries::forget_logins(&self.node, node)
    }

    fn consumer_timeout_ms(&self) -> u64 {
        let queues = &self.node.configuration().queues;
        queues.consumer_timeout_ms.unwrap_or_default()
    }

    fn restrictions(&self) -> &Restrictions {
        self.node.rules().restrictions()
    }

    fn auth(&self) -> Option<&Arc<leveret_auth::Auth>> {
        self.node.rules().auth()
    }

    fn protocol_reports(&self) -> Vec<(&'static str, NodeReport)> {
        report::by_protocol(&self.node)
    }

    fn enabled_plugins(&self) -> Vec<&'static str> {
        crate::admin::enabled_plugins(&self.node)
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

    fn loopback_users(&self) -> &[String] {
        &self.node.configuration().access.loopback_users
    }

    fn traces_of(
        &self,
        node: &str,
        question: TraceQuestion,
    ) -> Option<Result<serde_json::Value, String>> {
        queries::traces_of(&self.node, node, question)
    }

    fn trace_folder(&self) -> PathBuf {
        self.node.configuration().node.data_dir.join("traces")
    }

    fn forget_samples(&self, node: Option<&str>) {
        queries::forget_samples(&self.node, node);
    }

    fn samples_forgotten(&self) -> u64 {
        self.node.admin().sample_resets().load(Ordering::Relaxed)
    }

    fn node(&self) -> NodeReport {
        report::own(&self.node)
    }

    fn nodes(&self) -> Vec<NodeReport> {
        queries::nodes(&self.node)
    }

    fn queues(&self, reach: Reach) -> FxHashMap<u64, QueueReport> {
        queries::queues(&self.node, reach)
    }

    fn queue(&self, queue: &QueueInfo) -> Option<QueueReport> {
        let view = self.node.queue_reports().view_everywhere(queue)?;
        Some(report::queue(&view))
    }

    fn queue_details(&self, reach: Reach, only: Option<u64>) -> FxHashMap<u64, QueueDetails> {
        details::queues(&self.node, reach, only)
    }

    fn sole_consumers(&self, of: &FxHashMap<u64, QueueDetails>) -> FxHashMap<u64, SoleConsumer> {
        details::sole_consumers(&self.node, of)
    }

    fn node_details(&self, reach: Reach, is_full: bool) -> BTreeMap<String, NodeDetails> {
        match reach {
            Reach::Here => [(
                self.node.name().to_owned(),
                node_details::own(&self.node, is_full),
            )]
            .into(),
            Reach::Everywhere => node_details::nodes(&self.node, is_full),
        }
    }

    fn detailed_channels(&self, which: Channels, window: Option<Window>) -> Vec<DetailedChannel> {
        queries::channels(&self.node, Reach::Everywhere, which, window)
    }

    fn channel_totals(&self) -> ChannelTotals {
        details::channel_totals(&self.node)
    }

    fn vhost_messages(&self, window: Option<Window>) -> Vec<(String, Vec<Counted>)> {
        details::vhost_messages(&self.node, window)
    }

    fn deliveries_by_queue_type(&self) -> Vec<(&'static str, &'static str, MessageStats)> {
        self.node.counters().by_queue_type()
    }

    fn discards(&self) -> Vec<([&'static str; 3], u64)> {
        self.node.bodies().discards().list()
    }

    fn own_shovels(&self) -> Vec<ShovelReport> {
        crate::shovels::reports(&self.node)
    }

    fn retry_reports(&self, reach: Reach) -> FxHashMap<u64, leveret_stats::RetryReport> {
        match reach {
            Reach::Here => self.node.queue_reports().retry_reports(),
            Reach::Everywhere => self.node.queue_reports().retry_reports_everywhere(),
        }
    }

    fn stuck_reports(&self, reach: Reach) -> FxHashMap<u64, leveret_stats::StuckReport> {
        FxHashMap::from_iter(match reach {
            Reach::Here => self.node.queue_reports().stuck_reports(),
            Reach::Everywhere => self.node.queue_reports().stuck_reports_everywhere(),
        })
    }

    fn key_totals(&self) -> FxHashMap<u64, leveret_stats::KeyTotals> {
        FxHashMap::from_iter(self.node.queue_reports().key_totals())
    }

    fn place(&self, queue: &QueueInfo) -> Place {
        self.node.admin().overview().place(queue.group)
    }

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
        crate::status::activity::own(&self.node).sample();
        crate::doctor::sample_disk(&self.node);
    }

    fn connections(&self, reach: Reach, samples: Option<Samples>) -> Vec<ConnectionReport> {
        let all = queries::connections(&self.node, reach, samples).into_iter();
        all.map(ConnectionStatus::into_released).collect()
    }

    fn channels(
        &self,
        reach: Reach,
        which: Channels,
        window: Option<Window>,
    ) -> Vec<ChannelReport> {
        let all = queries::channels(&self.node, reach, which, window).into_iter();
        all.map(|channel| channel.report).collect()
    }

    fn exchanges(&self, which: Exchanges, window: Option<Window>) -> Vec<ExchangeReport> {
        queries::exchanges(&self.node, Reach::Everywhere, which, window)
    }

    fn own_exchanges(&self) -> Vec<(ExchangeReport, MessageStats)> {
        self.node.exchange_flows().details()
    }

    fn vhosts(&self, bytes: Option<Window>, messages: Option<Window>) -> Vec<VhostReport> {
        queries::vhosts(&self.node, Reach::Everywhere, bytes, messages)
    }

    fn peek(&self, queue: &QueueInfo, peek: &Peek) -> Option<Vec<serde_json::Value>> {
        queries::peek(&self.node, queue, peek)
    }

    fn run_message_tool(
        &self,
        request: &leveret_management::MessageRequest<'_>,
    ) -> Result<serde_json::Value, Refusal> {
        let caller = Caller::user(request.user, request.tags, request.identity.cloned());
        self.node
            .messages()
            .run(&caller, request.queue, request.operation, request.body)
    }

    fn oldest_ages(&self, reach: Reach, only: Option<u64>) -> FxHashMap<u64, u64> {
        match reach {
            Reach::Here => self.node.queue_reports().oldest_ages(only),
            Reach::Everywhere => self.node.queue_reports().oldest_ages_everywhere(only),
        }
    }

    fn close_connection(&self, id: OwnerId, reason: &str) {
        queries::close(&self.node, id, reason);
    }

    fn dial(&self, caller: Option<SocketAddr>, trusted: bool) -> DuplexStream {
        leveret_transport::dial(&self.node, &self.amqp, caller, trusted)
    }

    fn account(&self, queue: Option<&QueueInfo>) -> Option<leveret_stats::AccountReport> {
        match queue {
            Some(queue) => self.node.admin().accounts().cluster_queue(queue),
            None => self.node.admin().accounts().cluster_total(),
        }
    }

    fn own_account(&self) -> leveret_stats::AccountReport {
        self.node.admin().accounts().node_total()
    }

    fn own_queue_accounts(&self) -> FxHashMap<u64, leveret_stats::AccountReport> {
        self.node.admin().accounts().node_queues()
    }

    fn dedup_reports(&self, vhost: &str) -> Vec<leveret_stats::DedupReport> {
        self.node.queue_reports().dedup_reports(vhost)
    }

    fn dedup_totals(&self) -> leveret_stats::DedupTotals {
        self.node.queue_reports().dedup_totals()
    }

    fn dead_letter_cycles(&self) -> u64 {
        self.node.queue_reports().dead_letter_cycles()
    }

    fn cluster_id(&self) -> Option<String> {
        Some(self.node.admin().overview().cluster_id())
    }

    fn target_cluster_size(&self) -> Option<usize> {
        crate::status::target_cluster_size(&self.node)
    }

    fn check_parameter(&self, command: &Command, user: &str) -> Result<(), Refusal> {
        crate::shovels::check(&self.node, command, Some(user))
    }

    fn shovels(&self) -> Vec<ShovelReport> {
        queries::shovels(&self.node)
    }

    fn restart_shovel(&self, vhost: &str, name: &str) -> bool {
        queries::restart_shovel(&self.node, vhost, name)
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

    fn feature_flags(&self) -> &'static [(&'static str, &'static str)] {
        crate::admin::fixed_flags(&self.node)
    }

    fn journal_space(&self) -> leveret_stats::JournalSpace {
        self.node.monitor().journal_space()
    }

    fn versions(&self) -> leveret_stats::VersionReport {
        self.node.upgrade().version_report()
    }

    fn scheduling_delays(&self) -> leveret_stats::Histogram {
        crate::status::report::histogram(&self.node.base().scheduler().delays_us(), 1e-6)
    }

    fn long_slices(&self) -> Vec<(&'static str, u64)> {
        leveret_replication::slices::long_slices()
    }

    fn stop_obstacle(&self) -> Option<(String, Option<std::collections::BTreeSet<u32>>)> {
        match self.node.admin().overview().stop_risk() {
            StopRisk::LosesQuorum { reason, groups } => Some((reason, groups)),
            StopRisk::OnlyNode | StopRisk::Safe => None,
        }
    }

    fn reached_limit(&self) -> Option<&'static str> {
        crate::listeners::admission::reached_limit(&self.node)
    }

    fn lacks_descriptors(&self) -> bool {
        crate::listeners::admission::lacks_descriptors(&self.node)
    }

    fn damage(&self, reach: Reach) -> Vec<leveret_stats::DamageReport> {
        match reach {
            Reach::Here => vec![self.node.damage().damage_report()],
            Reach::Everywhere => self.node.scrubber().damage_reports(),
        }
    }

    fn finalize_upgrade(&self) -> Result<(), String> {
        Ok(self.node.upgrade().finalize_upgrade().map(drop)?)
    }

    fn certificate_ends(&self) -> Vec<(u16, String, Option<u64>)> {
        certificates::certificate_ends(&self.node)
    }
}
