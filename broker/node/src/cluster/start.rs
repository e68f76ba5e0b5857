//! Starts a cluster member: connects its peers, starts its groups, and waits until it may serve.

use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use leveret_cluster::founding::driver::{Founded, Founding};
use leveret_cluster::founding::{Founders, Waiting};
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_cluster::peers::{Handlers, Me, Peer, Peers, PeersConfig};
use leveret_cluster::power::Power;
use leveret_cluster::raft::group::{GroupConfig, Role};
use leveret_cluster::raft::network::{Network, NetworkConfig, RaftService};
use leveret_cluster::raft::node::start_group;
use leveret_cluster::raft::types::{epoch_of, generation_of};
use leveret_cluster::silence::Silence;
use leveret_cluster::wire::hello::Cookie;
use leveret_cluster::wire::tls::{Tls, TlsFiles};
use leveret_cluster::{
    GROUPS_END, METADATA_GROUP, MIRRORED_TRANSIENT, OpenError, Recovered, address_book,
};
use leveret_config::{Config, ListenAddr, ListenHost, TcpOptions};
use leveret_protocol::ReplyCode;
use leveret_storage::JournalError;
use leveret_storage::disk::{Disk, RealDisk};
use leveret_topology::{Command, NodeUp};

use crate::cluster::{ClusterNode, SessionService};
use crate::membership::{ClusterHost, Places, force_standalone, generations};
use crate::metadata::replicated::MetadataMachine;
use crate::{Node, Presence, StartError, StartReport};

/// The default inter-node port, the same as RabbitMQ's.
pub(crate) const PORT_DEFAULT: u16 = 25672;
/// Poll interval during startup.
const LOOK: Duration = Duration::from_millis(20);
/// How long the first initial member has to create the default user and virtual host. It waits for
/// leaders before it does so.
const FIRST_CONTENT: Duration = Duration::from_secs(10);

/// The cluster's members at startup.
#[derive(Debug, Clone)]
pub struct Members {
    /// The ids of all nodes, including this one.
    pub nodes: Vec<u64>,
    /// The cluster is new, and this node must initialise the groups.
    pub new: bool,
}

/// The handlers of peer connections. They are created first, because `Peers` needs them.
#[derive(Default)]
pub struct Services {
    /// Handles `raft` and `stream` connections.
    pub raft: Arc<RaftService>,
    /// Handles `session` connections.
    pub session: Arc<SessionService>,
}

/// The inter-node addresses of the initial members in the configuration.
///
/// # Errors
/// Returns an error if an entry is not a valid node address.
pub fn founders(config: &Config) -> Result<Vec<NodeAddress>, String> {
    let parse = |text: &String| NodeAddress::parse(text, PORT_DEFAULT).map_err(|e| e.to_string());
    config.cluster.nodes.iter().map(parse).collect()
}

/// The inter-node port of the named node according to the configuration.
pub fn port_between_nodes(config: &Config, name: &str) -> u16 {
    if let Some(listen) = &config.cluster.listen {
        return listen.port;
    }
    let listed = founders(config).unwrap_or_default();
    let own = listed.iter().find(|address| address.name.as_str() == name);
    own.map_or(PORT_DEFAULT, |address| address.port)
}

/// Overrides the system's boot id, for tests. A node that starts with a different boot id assumes
/// that the machine lost power.
const BOOT_ID_VARIABLE: &str = "LEVERET_BOOT_ID";

/// The machine's boot id, which changes with every reboot. Empty if the system provides none.
fn boot_id() -> Vec<u8> {
    if let Some(told) = std::env::var_os(BOOT_ID_VARIABLE) {
        return told.into_encoded_bytes();
    }
    let told = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    told.trim_ascii().to_vec()
}

/// Loads the inter-node TLS configuration, if any, and spawns the task that reloads its
/// certificates. Call on a runtime.
pub(crate) fn tls_between_nodes(config: &Config) -> Result<Option<Arc<Tls>>, String> {
    let tls = &config.cluster.tls;
    match (&tls.ca_file, &tls.cert_file, &tls.key_file) {
        (None, None, None) => Ok(None),
        (Some(ca), Some(cert), Some(key)) => {
            let files = TlsFiles {
                ca: ca.clone(),
                cert: cert.clone(),
                key: key.clone(),
            };
            let read = Arc::new(Tls::load(files).map_err(|e| e.to_string())?);
            let interval = Duration::from_millis(config.tls.reload_interval_ms);
            tokio::spawn(keep_certificates(Arc::downgrade(&read), interval));
            Ok(Some(read))
        }
        _ => {
            Err("cluster.ssl_options: cacertfile, certfile and keyfile belong together".to_owned())
        }
    }
}

/// Listens for peers on the configured address, or else on `port` of all interfaces.
pub(crate) async fn listen_for_nodes(
    config: &Config,
    peers: &Peers,
    port: u16,
) -> Result<(), String> {
    let address = config.cluster.listen.clone().unwrap_or(ListenAddr {
        host: ListenHost::All,
        port,
    });
    // The configured buffer sizes apply to client connections only.
    let options = TcpOptions {
        send_buffer_bytes: None,
        receive_buffer_bytes: None,
        ..config.net.tcp.clone()
    };
    let listeners = leveret_net::bind(&address, &options).await;
    for listener in listeners.map_err(|e| format!("cluster.listen: {e}"))? {
        peers.listen(listener);
    }
    Ok(())
}

/// Reloads the certificates when their files change, checked every `interval`, and on SIGHUP. Only
/// new connections use them, so an expired certificate would show only at the next reconnect.
async fn keep_certificates(tls: Weak<Tls>, interval: Duration) {
    use tokio::signal::unix::{SignalKind, signal};
    let Ok(mut hangup) = signal(SignalKind::hangup()) else {
        return;
    };
    let mut failed = None;
    loop {
        let always = tokio::select! {
            () = tokio::time::sleep(interval) => false,
            _ = hangup.recv() => true,
        };
        let Some(reading) = tls.upgrade() else {
            return;
        };
        let read = move || (always || reading.has_changed()).then(|| reading.reload());
        match tokio::task::spawn_blocking(read).await {
            Ok(None) => {}
            Ok(Some(Ok(()))) => {
                tracing::info!("read the certificates between nodes again");
                failed = None;
            }
            Ok(Some(Err(error))) => {
                let error = error.to_string();
                // Every check retries, so log a repeated error only on SIGHUP.
                if always || failed.as_ref() != Some(&error) {
                    tracing::error!(%error, "the certificates between nodes stay as they were");
                }
                failed = Some(error);
            }
            Err(_) => return,
        }
    }
}

fn ran_alone(data_dir: &Path) -> String {
    format!(
        "{} has the data of a node that ran alone: they do not become a cluster's; start with an empty folder",
        data_dir.display()
    )
}

/// Explains why a member's store did not open. A standalone node's data cannot be replayed in
/// cluster mode, and must not be reported as damaged.
fn not_opened(data_dir: &Path, error: &StartError) -> String {
    let is_strange = matches!(
        error,
        StartError::Open(
            OpenError::Restore { .. } | OpenError::Journal(JournalError::Replay { .. })
        )
    );
    // A cluster member writes its identity before anything else.
    match Identity::read(&RealDisk, &data_dir.join("cluster")) {
        Ok(None) if is_strange => ran_alone(data_dir),
        _ => error.to_string(),
    }
}

/// The inputs for bootstrapping or joining a cluster.
pub struct Member {
    node: Arc<Node>,
    fresh: bool,
    recovered: Recovered,
    configured: Vec<NodeAddress>,
    told: Vec<NodeAddress>,
    cookie: Cookie,
}

impl Member {
    /// Opens the store of a node that is configured as a cluster member. `told` lists the nodes to
    /// contact if the configuration names none.
    ///
    /// # Errors
    /// The cluster settings are invalid, or the store cannot be opened.
    pub fn open(
        config: Config,
        memory_bytes: u64,
        told: Vec<NodeAddress>,
        presence: Presence,
        validator: crate::admin::ParameterValidator,
    ) -> Result<(Member, StartReport), String> {
        let configured = founders(&config)?;
        let cookie = match &config.cluster.cookie_file {
            Some(path) => Cookie::load(path).map_err(|e| e.to_string())?,
            None => return Err("cluster.cookie_file: a cluster needs a secret".to_owned()),
        };
        let data_dir = config.node.data_dir.clone();
        let (mut node, report, recovered) =
            Node::start_member(config, memory_bytes).map_err(|e| not_opened(&data_dir, &e))?;
        node.set_parameter_validator(validator);
        let node = Arc::new(node);
        node.away().set(presence);
        node.set_waiting(Some("it looks for its cluster".to_owned()));
        let member = Member {
            node,
            fresh: report.fresh,
            recovered,
            configured,
            told,
            cookie,
        };
        Ok((member, report))
    }

    /// The node that is starting.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Finds its place, starts its groups, and waits until it may serve.
    ///
    /// # Errors
    /// The text says why the node cannot take part in its cluster.
    pub async fn take_part(self) -> Result<(), String> {
        let Member {
            node,
            fresh,
            mut recovered,
            configured,
            told,
            cookie,
        } = self;
        let founders = match configured.is_empty() {
            true => told,
            false => configured.clone(),
        };
        let name = NodeName::parse(node.name()).map_err(|e| e.to_string())?;
        // A node that is not in the list joins the listed nodes.
        let own = founders.iter().find(|address| address.name == name);
        let own = own.cloned().unwrap_or_else(|| NodeAddress {
            host: name.host().trim_matches(['[', ']']).to_owned(),
            port: node
                .config()
                .cluster
                .listen
                .as_ref()
                .map_or(PORT_DEFAULT, |address| address.port),
            name: name.clone(),
        });
        let dir = node.config().node.data_dir.join("cluster");
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        disk.create_dir_all(&dir)
            .map_err(|e| format!("{}: {e}", dir.display()))?;
        let journal = node.store().journal().uuid();
        let mut identity =
            Identity::open(&*disk, &dir, &name, journal).map_err(|e| e.to_string())?;
        let (store, logs) = (node.store(), &mut recovered);
        let alone = force_standalone::begin(&*disk, &dir, &mut identity, store, logs)?;
        if identity.phase == Phase::Candidate && !fresh {
            return Err(ran_alone(&node.config().node.data_dir));
        }
        if identity.phase == Phase::Candidate && recovered.has_raft(METADATA_GROUP) {
            // The node would be admitted but could not take part, which would block later
            // membership changes.
            return Err(format!(
                "{}: the file `identity` is missing, which says whose data these are: put it back, or start with an empty folder",
                dir.display()
            ));
        }
        let services = Services::default();
        let host = Arc::new(ClusterHost {
            initialised: recovered.has_raft(METADATA_GROUP),
            disk: Arc::clone(&disk),
            dir: dir.clone(),
            mirror: OnceLock::new(),
            node: Arc::downgrade(&node),
        });
        let names = Founders::new(founders.iter().map(|address| address.name.clone()))
            .with_queue_groups(node.config().cluster.queue_groups);
        let boot = leveret_cluster::boot::next(&*disk, &dir, node.now_ms())
            .map_err(|e| format!("{}: {e}", dir.display()))?;
        let founding = Arc::new(Founding::new(
            identity.clone(),
            names.clone(),
            Arc::clone(&disk),
            dir.clone(),
            host.clone(),
        ));
        let me = |identity: &Identity| Me {
            cluster: identity.cluster,
            node: identity.node,
            incarnation: identity.incarnation,
            boot,
            name: identity.name.clone(),
        };
        let handlers = Handlers {
            raft: services.raft.clone(),
            session: services.session.clone(),
            stream: services.raft.clone(),
            founding: founding.clone(),
            ..Handlers::default()
        };
        let mut peers = PeersConfig::new(me(&identity), cookie);
        let listen = node.config().cluster.listen.as_ref();
        peers.port = Some(listen.map_or(own.port, |address| address.port));
        peers.tls = tls_between_nodes(node.config())?;
        peers.timing = leveret_cluster::peers::Timing::of(silence(node.config()));
        let peers = Peers::new(peers, handlers);
        listen_for_nodes(node.config(), &peers, own.port).await?;
        let founded = founding
            .found(&peers, &own, &founders, |why| {
                match why.ends_by_itself() {
                    true => tracing::info!("waiting for the cluster: {why}"),
                    false => tracing::warn!("waiting for the cluster: {why}"),
                }
                match why {
                    Waiting::Unreachable(_) => node.set_founders_missing(why.to_string()),
                    _ => node.set_waiting(Some(why.to_string())),
                }
            })
            .await
            .map_err(|e| e.to_string())?;
        let (Founded::TakePart(identity) | Founded::Initialise(identity, _)) = founded;
        peers.set_me(me(&identity));
        // Initial members are numbered from 1 in the order of their names.
        let numbered = (1..).zip(names.names()).filter_map(|(node, name)| {
            let address = founders.iter().find(|a| a.name == *name)?.clone();
            Some(Peer {
                node,
                incarnation: None,
                address,
            })
        });
        let known =
            address_book::read(&*disk, &dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        let known = known.unwrap_or_else(|| numbered.collect());
        let members = Members {
            nodes: known.iter().map(|peer| peer.node).collect(),
            // Only node 1 of a new cluster initialises the groups. All others have a log or
            // replicate it.
            new: identity.node == 1 && identity.phase == Phase::Planned,
        };
        // From here on, only a clean shutdown shows that nothing was lost. So this comes after the
        // earlier steps that can fail.
        let found =
            (MIRRORED_TRANSIENT..GROUPS_END).filter_map(|group| recovered.raft_member(group));
        let found = found.map(epoch_of).max();
        let power = Power::open(Arc::clone(&disk), &dir, &boot_id(), found)
            .map_err(|e| format!("{}: {e}", dir.display()))?;
        if power.lost() {
            tracing::warn!(
                epoch = power.epoch(),
                "the machine started again since this node ran: what it did not wait for the disk with is learned from the others"
            );
        }
        if identity.queue_groups != node.config().cluster.queue_groups {
            tracing::warn!(
                "cluster.queue_groups is {}, as the cluster was founded with, whatever is configured",
                identity.queue_groups
            );
        }
        let kinds = identity.queue_groups.into();
        let mirror = ClusterNode::new(identity.node, boot, kinds, node.bodies());
        node.set_mirror(Arc::clone(&mirror));
        node.set_waiting(Some("it waits for a majority of the cluster".to_owned()));
        // Cannot fail: this is the only place that sets them.
        let _ = services.session.0.set(Arc::clone(&mirror));
        let _ = host.mirror.set(Arc::clone(&mirror));
        let places = Places {
            disk: Arc::clone(&disk),
            dir: dir.clone(),
            configured,
            known: known.clone(),
        };
        mirror.membership.begin(places, identity.clone());
        mirror.generations.begin(power);
        start(&node, peers.clone(), &services, recovered, &members).await?;
        mirror.membership.connect(&peers, &known);
        mirror.follow();
        tracing::info!(
            node = identity.node,
            "member of the cluster; waiting for the others"
        );
        join_in(&node, &identity, &own, &known).await?;
        if alone {
            force_standalone::forget_others(&mirror, &*disk, &dir).await?;
        }
        mirror.set_ready();
        see_leaders(&mirror).await;
        // The default user and virtual host must exist before this node serves clients and
        // operators.
        let first = members.new
            || (identity.phase == Phase::Planned
                && misses_first_content(&node, FIRST_CONTENT).await);
        let settling = Arc::clone(&node);
        tokio::task::spawn_blocking(move || settling.settle_in_cluster(first))
            .await
            .map_err(|e| e.to_string())?
            .map_err(|e| e.to_string())?;
        founding.mark_member().await.map_err(|e| e.to_string())
    }
}

/// Starts the metadata group and the queue groups, and initialises them in a new cluster.
///
/// # Errors
/// Returns an error if a group cannot be started.
pub async fn start(
    node: &Arc<Node>,
    peers: Peers,
    services: &Services,
    mut recovered: Recovered,
    members: &Members,
) -> Result<(), String> {
    let mirror = Arc::clone(node.mirror().ok_or("this node is alone")?);
    mirror.begin(node, peers.clone());
    let me = mirror.own_member(METADATA_GROUP, 0);
    let rate = NetworkConfig {
        snapshot_bytes_per_second: node.config().cluster.catch_up_bytes_per_second,
        ..NetworkConfig::default()
    };
    let network = Network::new(peers, rate);
    let metadata = start_group(
        config_of(node, METADATA_GROUP, me),
        Arc::clone(node.store()),
        recovered.take_raft(METADATA_GROUP),
        Box::new(MetadataMachine::new(node)),
        network.group(METADATA_GROUP, me),
    )
    .await
    .map_err(|e| e.to_string())?;
    services.raft.add(metadata.clone());
    mirror.set_metadata(Arc::clone(&metadata));
    let first = ClusterNode::members(&members.nodes);
    mirror
        .generations
        .connect(network.clone(), Arc::clone(&services.raft));
    for mirrored in mirror.groups() {
        let id = mirrored.group.id();
        let found = recovered.take_raft(id);
        // The local metadata may be older than the group's log.
        let begun = found.index.member().map_or(0, generation_of);
        let known = generations::generation(&node.topology(), id);
        let me = mirror.own_member(id, begun.max(known));
        mirror
            .run_group(node, mirrored, me, found, &network, &services.raft)
            .await?;
    }
    if members.new {
        // A group that already has a log refuses, which only means that this is not its first
        // start.
        let _ = metadata.initialize(first.clone()).await;
        for mirrored in mirror.groups() {
            if let Some(raft) = mirrored.raft.get() {
                let _ = raft.initialize(first.clone()).await;
            }
        }
    }
    Ok(())
}

/// The configured failure-detection timeout.
pub(crate) fn silence(config: &Config) -> Silence {
    Silence::from_millis(config.cluster.silence_ms)
}

pub(crate) fn config_of(node: &Node, group: leveret_cluster::GroupId, me: u64) -> GroupConfig {
    GroupConfig {
        log_keep_bytes: node.config().cluster.log_keep_bytes,
        timing: leveret_cluster::raft::group::Timing::of(silence(node.config())),
        ..GroupConfig::new(group, me)
    }
}

/// Proposes `NodeUp` and waits until it is applied here, which means that the local metadata has
/// caught up. `known` lists the members that this node knows.
///
/// # Errors
/// Returns an error if the cluster refuses the node or has removed it.
pub async fn join_in(
    node: &Arc<Node>,
    identity: &Identity,
    own: &NodeAddress,
    known: &[Peer],
) -> Result<(), String> {
    let Some(mirror) = node.mirror().cloned() else {
        return Ok(());
    };
    // Any initial member may be the first to come up, so each one sends the full list.
    let founders = known.iter().filter(|_| identity.phase == Phase::Planned);
    let founders = founders.map(|peer| (peer.node, peer.address.name.as_str().into()));
    let up = Command::NodeUp(NodeUp {
        node: mirror.id(),
        name: node.name().into(),
        incarnation: mirror.session_id().incarnation,
        disk: identity.incarnation,
        address: own.to_string().as_str().into(),
        epoch: mirror.generations.epoch(),
        founders: founders.collect(),
    });
    let refused = Arc::new(parking_lot::Mutex::new(None));
    // Once this command is applied here, so is everything that was committed before it.
    let say = || {
        let (proposals, told) = (mirror.proposals(), Arc::clone(&refused));
        proposals.propose(&up, Box::new(move |result| *told.lock() = result.err()));
    };
    say();
    let mut said_ms = 0;
    loop {
        let there = {
            let topology = node.topology();
            let known = topology.node(mirror.id());
            known.is_some_and(|n| n.up && n.incarnation == mirror.session_id().incarnation)
        };
        if there {
            break;
        }
        let refusal = refused.lock().take();
        match refusal {
            // A snapshot replaced the metadata, and the command's outcome is unknown. Propose it
            // again.
            Some(refusal) if refusal.reply_code == ReplyCode::InternalError => say(),
            Some(refusal) => {
                let reason = refusal.text;
                return Err(format!("the cluster refuses this node: {reason}"));
            }
            None => {}
        }
        if mirror.was_forgotten() {
            return Err(crate::membership::FORGOTTEN.to_owned());
        }
        said_ms += LOOK.as_millis() as u64;
        if said_ms.is_multiple_of(5000) {
            tracing::info!("waiting for a majority of the cluster");
        }
        tokio::time::sleep(LOOK).await;
    }
    Ok(())
}

/// Waits up to 5 s for all groups to have a leader, so that the first clients need not wait for an
/// election.
async fn see_leaders(mirror: &ClusterNode) {
    let patience = tokio::time::Instant::now() + Duration::from_secs(5);
    while tokio::time::Instant::now() < patience {
        let led = |m: &crate::cluster::Mirrored| {
            let role = m.raft.get().map(|r| r.role());
            matches!(role, Some(Role::Leading { .. } | Role::Following { .. }))
                && m.session.leader().is_some()
        };
        if mirror.groups().iter().all(led) {
            break;
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Waits for the first initial member to create the default user and virtual host. Returns `true`
/// on timeout: that member has failed, and this node must create them.
async fn misses_first_content(node: &Node, patience: Duration) -> bool {
    let until = tokio::time::Instant::now() + patience;
    while node.lacks_first_content() {
        if tokio::time::Instant::now() >= until {
            return true;
        }
        tokio::time::sleep(LOOK).await;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise nobody can log in if the first member is killed, and no virtual host is created if
    /// a user is added through another node before the first member checks.
    #[tokio::test]
    async fn initial_member_detects_missing_default_definitions() {
        let dir = tempfile::tempdir().expect("a folder");
        let config = |name: &str| {
            let mut config = Config::default();
            config.node.data_dir = dir.path().join(name);
            config
        };
        let (full, _) = Node::start(config("full"), 1 << 30).expect("a node alone");
        assert!(!misses_first_content(&full, Duration::ZERO).await);
        let (empty, ..) = Node::start_member(config("empty"), 1 << 30).expect("one of a cluster");
        assert!(misses_first_content(&empty, Duration::ZERO).await);
    }

    #[test]
    fn standalone_data_is_reported_as_such_not_as_damaged() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut config = Config::default();
        config.node.data_dir = dir.path().to_owned();
        let begin = || Node::start_member(config.clone(), 1 << 30);
        for has_checkpoint in [false, true] {
            let (alone, _) = Node::start(config.clone(), 1 << 30).expect("a node alone");
            if has_checkpoint {
                alone.checkpoint().expect("written");
            }
            drop(alone);
            let error = begin().expect_err("no data of a cluster's");
            assert_eq!(not_opened(dir.path(), &error), ran_alone(dir.path()));
        }
    }
}
