//! The node's implementation of the HTTP API's `Broker` trait.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use leveret_config::Restrictions;
use leveret_ctl::salt;
use leveret_management::{
    Broker, ChannelReport, Channels, ConnectionReport, ExchangeReport, Exchanges, LoginReport,
    Logins, Look, NodeReport, Peek, Place, QueueReport, Reach, Samples, ShovelReport,
    TraceQuestion, VhostReport, Window,
};
use leveret_node::Node;
use leveret_node::accounts;
use leveret_protocol::ReplyCode;
use leveret_storage::Location;
use leveret_topology::{Command, HashingAlgorithm, OwnerId, QueueInfo, Refusal, Topology};
use parking_lot::{Mutex, RwLockReadGuard};
use rustc_hash::FxHashMap;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;

use crate::admin::FEATURE_FLAGS;
use crate::status::queries::{self, Ask};
use crate::status::{certificates, report};

/// How long a change may take to become durable.
const DURABLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Wakes a blocked thread when the awaited journal record is durable.
struct DurableWakeup(SyncSender<()>);

impl leveret_cluster::Notify for DurableWakeup {
    fn notify(&self) {
        // A full channel already holds a wakeup.
        let _ = self.0.try_send(());
    }
}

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
        let Some(at) = at else { return Ok(()) };
        let (sender, receiver) = sync_channel(1);
        self.node.wait_durable(at, Arc::new(DurableWakeup(sender)));
        if self.node.durable() <= at {
            // The durable position is checked below, whether or not this times out.
            let _ = leveret_host::sync::recv_timeout(&receiver, DURABLE_TIMEOUT);
        }
        match self.node.durable() > at {
            true => Ok(()),
            false => {
                let text = "the change was made but is not on disk";
                Err(Refusal::new(ReplyCode::InternalError, text))
            }
        }
    }
}

impl Broker for NodeBroker {
    fn node_name(&self) -> &str {
        self.node.name()
    }

    fn cluster_name(&self) -> String {
        self.node.cluster_name()
    }

    fn is_heard(&self, node: u64) -> bool {
        let mirror = self.node.cluster();
        mirror.is_none_or(|mirror| mirror.up_nodes().contains(&node))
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
        let (_, durable) = self.node.propose_and_wait(&command)?;
        self.wait(durable)
    }

    fn import(&self, file: &[u8], vhost: Option<&str>, user: &str) -> Result<(), String> {
        let imported = self.node.import(file, vhost, Some(user))?;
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
        self.node.memory_breakdown()
    }

    fn audit(&self) -> Option<&leveret_audit::Trail> {
        Some(self.node.audit())
    }

    fn audit_entries(&self, query: &leveret_audit::Query) -> Vec<leveret_audit::Entry> {
        leveret_node::audit::list(&self.node, query)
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
        self.node.conditions()
    }

    fn groups(&self) -> Vec<leveret_stats::GroupCondition> {
        self.node.group_conditions()
    }

    fn forget_logins(&self, node: &str) -> bool {
        queries::forget_logins(&self.node, node)
    }

    fn consumer_timeout_ms(&self) -> u64 {
        let queues = &self.node.config().queues;
        queues.consumer_timeout_ms.unwrap_or_default()
    }

    fn restrictions(&self) -> &Restrictions {
        self.node.restrictions()
    }

    fn auth(&self) -> Option<&Arc<leveret_auth::Auth>> {
        self.node.auth()
    }

    fn enabled_plugins(&self) -> Vec<&'static str> {
        crate::admin::enabled_plugins(&self.node)
    }

    fn check_password(&self, password: &str) -> Result<(), String> {
        self.node.check_password(password)
    }

    fn password_hashing(&self) -> HashingAlgorithm {
        self.node.password_hashing()
    }

    fn loopback_users(&self) -> &[String] {
        &self.node.config().access.loopback_users
    }

    fn traces_of(
        &self,
        node: &str,
        question: TraceQuestion,
    ) -> Option<Result<serde_json::Value, String>> {
        queries::traces_of(&self.node, node, question)
    }

    fn trace_folder(&self) -> PathBuf {
        self.node.config().node.data_dir.join("traces")
    }

    fn forget_samples(&self, node: Option<&str>) {
        queries::forget_samples(&self.node, node);
    }

    fn samples_forgotten(&self) -> u64 {
        self.node.sample_resets().load(Ordering::Relaxed)
    }

    fn node(&self) -> NodeReport {
        report::own(&self.node)
    }

    fn nodes(&self) -> Vec<NodeReport> {
        queries::nodes(&self.node)
    }

    fn queues(&self, reach: Reach) -> FxHashMap<u64, QueueReport> {
        let views = match reach {
            Reach::Here => self.node.views(),
            Reach::Everywhere => self.node.views_everywhere(),
        };
        report::queues(&views)
    }

    fn queue(&self, queue: &QueueInfo) -> Option<QueueReport> {
        let view = self.node.view_everywhere(queue)?;
        Some(report::queue(&view))
    }

    fn retry_reports(&self, reach: Reach) -> FxHashMap<u64, leveret_stats::RetryReport> {
        match reach {
            Reach::Here => self.node.retry_reports(),
            Reach::Everywhere => self.node.retry_reports_everywhere(),
        }
    }

    fn stuck_reports(&self, reach: Reach) -> FxHashMap<u64, leveret_stats::StuckReport> {
        FxHashMap::from_iter(match reach {
            Reach::Here => self.node.queue_reports().stuck_reports(),
            Reach::Everywhere => self.node.queue_reports().stuck_reports_everywhere(),
        })
    }

    fn place(&self, queue: &QueueInfo) -> Place {
        report::place(&self.node, queue)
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
        crate::doctor::sample_disk(&self.node);
    }

    fn connections(&self, reach: Reach, samples: Option<Samples>) -> Vec<ConnectionReport> {
        let own = report::connections(&self.node, samples.as_ref());
        match reach {
            Reach::Here => own,
            Reach::Everywhere => queries::gather(&self.node, &Ask::Connections(samples), own),
        }
    }

    fn channels(
        &self,
        reach: Reach,
        which: Channels,
        window: Option<Window>,
    ) -> Vec<ChannelReport> {
        let own = report::channels(&self.node, &which, window);
        match reach {
            Reach::Here => own,
            Reach::Everywhere => queries::gather(&self.node, &Ask::Channels(which, window), own),
        }
    }

    fn exchanges(&self, which: Exchanges, window: Option<Window>) -> Vec<ExchangeReport> {
        let own = self.node.exchange_flows().reports(&which, window);
        queries::gather(&self.node, &Ask::Exchanges(which, window), own)
    }

    fn vhosts(&self, bytes: Option<Window>, messages: Option<Window>) -> Vec<VhostReport> {
        let own = self.node.connections().vhosts(bytes, messages);
        queries::gather(&self.node, &Ask::Vhosts { bytes, messages }, own)
    }

    fn peek(&self, queue: &QueueInfo, peek: &Peek) -> Option<Vec<serde_json::Value>> {
        queries::peek(&self.node, queue, peek)
    }

    fn close_connection(&self, id: OwnerId, reason: &str) {
        queries::close(&self.node, id, reason);
    }

    fn dial(&self, caller: Option<SocketAddr>, trusted: bool) -> DuplexStream {
        crate::transport::dial(&self.node, &self.amqp, caller, trusted)
    }

    fn account(&self, queue: Option<&QueueInfo>) -> Option<leveret_stats::AccountReport> {
        match queue {
            Some(queue) => accounts::cluster_queue(&self.node, queue),
            None => accounts::cluster_total(&self.node),
        }
    }

    fn own_account(&self) -> leveret_stats::AccountReport {
        accounts::node_total(&self.node)
    }

    fn own_queue_accounts(&self) -> FxHashMap<u64, leveret_stats::AccountReport> {
        accounts::node_queues(&self.node)
    }

    fn dedup_reports(&self, vhost: &str) -> Vec<leveret_stats::DedupReport> {
        self.node.dedup_reports(vhost)
    }

    fn dedup_totals(&self) -> leveret_stats::DedupTotals {
        self.node.dedup_totals()
    }

    fn dead_letter_cycles(&self) -> u64 {
        self.node.dead_letter_cycles()
    }

    fn cluster_id(&self) -> Option<String> {
        Some(self.node.cluster_id())
    }

    fn target_cluster_size(&self) -> Option<usize> {
        let mut given = self.node.config().given.iter();
        let hint = given.rfind(|(key, _)| key == "cluster_formation.target_cluster_size_hint")?;
        hint.1.parse().ok()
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

    fn federation_drops(&self) -> std::collections::BTreeMap<String, u64> {
        leveret_federation::all_drops(&self.node)
    }

    fn restart_federation_link(&self, vhost: &str, id: &str) -> bool {
        leveret_federation::restart_link(&self.node, id, Some(vhost))
    }

    fn feature_flags(&self) -> &'static [(&'static str, &'static str)] {
        FEATURE_FLAGS
    }

    fn journal_space(&self) -> leveret_stats::JournalSpace {
        self.node.journal_space()
    }

    fn versions(&self) -> leveret_stats::VersionReport {
        self.node.version_report()
    }

    fn long_slices(&self) -> Vec<(&'static str, u64)> {
        leveret_replication::slices::long_slices()
    }

    fn damage(&self, reach: Reach) -> Vec<leveret_stats::DamageReport> {
        match reach {
            Reach::Here => vec![self.node.damage_report()],
            Reach::Everywhere => self.node.damage_reports(),
        }
    }

    fn finalize_upgrade(&self) -> Result<(), String> {
        self.node.finalize_upgrade().map(drop)
    }

    fn certificate_ends(&self) -> Vec<(u16, String, Option<u64>)> {
        certificates::certificate_ends(&self.node)
    }
}
