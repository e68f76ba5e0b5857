//! A run in which nodes without a list form their cluster: as pods, or through a registry.
//!
//! The nodes start, stop and lose their links in any order, and the founder loses its disk once.
//! The disks must never belong to two clusters. After the faults, the operator's steps from the
//! manual must lead to one cluster with its data, unless the disk took the majority with it.

mod registry;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;

use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::wire::hello::ClusterId;
use serde_json::Value;

use crate::checks::raft;
use crate::operator::ctl;
use crate::random::Random;
use crate::world::{DATA_DIR, Event, NodeIndex, OUTSIDE, Plan, World};
use crate::{network, trace};
use registry::Registry;

/// Each seed that is a multiple of this is such a run.
pub(crate) const SEED_INTERVAL: u64 = 10;
/// Time without faults within which the cluster must be complete.
const FORM_TIMEOUT_MS: u64 = 120_000;
/// Time without faults after which an empty broker must have found the cluster beside it.
const NOTICE_MS: u64 = 15_000;
const CHECK_MS: u64 = 50;
const VHOST: &str = "before-the-loss";

const LOST_CLAIM: &str = "formation: a node loses the race to found";
const FENCED: &str = "formation: an empty first pod serves until the members return";
const REPLACED: &str = "formation: the founder is replaced";
const FORMED_AGAIN: &str = "formation: the only member is lost";

/// The coverage names that a long run must reach.
pub(crate) fn expected() -> Vec<String> {
    [LOST_CLAIM, FENCED, REPLACED, FORMED_AGAIN]
        .map(str::to_owned)
        .into()
}

struct Formation {
    world: World,
    /// Absent if the nodes are pods.
    registry: Option<Rc<Registry>>,
    /// The pods with the cluster's data that have existed ever since the founder lost its disk.
    witnesses: RefCell<BTreeSet<NodeIndex>>,
}

pub(crate) fn start(mut random: Random) {
    let mut plan = Plan::with_defaults(random.choose([2, 3, 3, 3, 3, 4, 5]));
    plan.has_pod_names = random.one_in(2);
    plan.sync_ms = random.choose([0, 2, 20]);
    plan.set("cluster.queue_groups", 1);
    let registry = (!plan.has_pod_names).then(Rc::<Registry>::default);
    if registry.is_some() {
        plan.set("cluster_formation.peer_discovery_backend", "consul");
        plan.set("cluster_formation.consul.host", format!("n{OUTSIDE}"));
        plan.set("cluster_formation.consul.svc_ttl", registry::TTL_S);
    } else {
        plan.set("cluster_formation.peer_discovery_backend", "k8s");
        plan.set("cluster_formation.k8s.ordinal_start", 1);
    }
    trace::note(format_args!("formation: {plan:?}"));
    let world = World::new(plan, random);
    if let Some(registry) = &registry {
        registry.start(world.random());
        for node in world.nodes() {
            world.configure(node, "cluster_formation.consul.svc_id", node);
        }
    }
    let formation = Rc::new(Formation {
        world: world.clone(),
        registry,
        witnesses: RefCell::default(),
    });
    world.spawn(Rc::clone(&formation).check_forever());
    world.spawn(async move {
        formation.run().await;
        formation.check();
        trace::finish(None);
    });
}

impl Formation {
    async fn run(&self) {
        let (world, random) = (&self.world, &mut self.world.random());
        self.disturb(random).await;
        let is_complete = !random.one_in(3);
        if is_complete {
            self.heal();
            self.await_cluster(None).await;
            let has_vhost = async || ctl(world, 1, &["add_vhost", VHOST]).await.is_ok();
            self.insist("a new cluster does not serve", has_vhost).await;
            for node in world.nodes() {
                self.await_vhost(node).await;
            }
        }
        let claimed = self.registry.as_ref().and_then(|r| r.founder_node());
        let founder = claimed.unwrap_or(1);
        let is_forgotten = is_complete && world.nodes().len() > 2 && random.one_in(3);
        let lost = self.lose_disk(founder, is_forgotten, random).await;
        self.disturb(random).await;
        self.heal();
        world.sleep(NOTICE_MS).await;

        if lost.is_some() && self.clusters().values().any(|id| Some(*id) == lost) {
            if self.is_standalone_broker(founder) {
                world.fail("an empty broker serves beside the cluster", founder);
            }
            if is_complete && world.nodes().len() > 2 {
                self.await_cluster(Some(founder)).await;
                self.await_vhost(founder).await;
                world.reached(REPLACED);
            }
            return;
        }
        // A claim that was in flight may name the lost disk too.
        if let Some(registry) = &self.registry
            && self.clusters().is_empty()
        {
            world.note("the operator deletes the founder's key");
            registry.founder.take();
        }
        self.await_cluster(None).await;
        if lost.is_some() {
            world.reached(FORMED_AGAIN);
        }
    }

    /// Runs a few steps, each of which starts or stops nodes, or breaks or mends what they need.
    async fn disturb(&self, random: &mut Random) {
        let world = &self.world;
        if let Some(registry) = &self.registry {
            registry.is_flaky.set(random.one_in(2));
        }
        for _ in 0..random.between(1, 8) {
            let node = random.between(1, world.nodes().len() as u64) as NodeIndex;
            match random.below(12) {
                0..=3 => self.start_node(node),
                4..=6 => world.nodes().into_iter().for_each(|n| self.start_node(n)),
                7 => self.stop_node(node, !random.one_in(3)),
                8 => drop(world.cut_power(node)),
                9 => self.cut_links(node, 1),
                10 => self.cut_links(node, 0),
                _ => self.set_lookups_fail(random.one_in(2)),
            }
            world.sleep(random.choose([0, 50, 700, 4300, 7000])).await;
        }
    }

    /// Gives the founder an empty disk, often while it cannot reach the others. Returns the cluster
    /// that the old disk belonged to.
    async fn lose_disk(
        &self,
        founder: NodeIndex,
        is_forgotten: bool,
        random: &mut Random,
    ) -> Option<ClusterId> {
        let world = &self.world;
        world.kill(founder);
        let outage = world.cut_power(founder);
        let lost = self.clusters().remove(&founder);
        world.wipe(founder);
        world.record(Event::DataLost(founder));
        drop(outage);
        if self.clusters().is_empty() {
            raft::forget_all();
        }
        if is_forgotten {
            let forget = async || self.forget(founder).await;
            self.insist("a dead founder cannot be forgotten", forget)
                .await;
        }
        let exists = |node: &NodeIndex| network::with(|network| network.pods.contains(node));
        let witnesses = self.clusters().into_keys().filter(exists).collect();
        self.witnesses.replace(witnesses);
        let (is_cut_off, are_stopped) = (random.one_in(4), !random.one_in(3));
        self.cut_links(founder, is_cut_off.into());
        let are_deleted = random.one_in(2);
        for node in world.nodes().into_iter().filter(|_| are_stopped) {
            self.stop_node(node, are_deleted || random.one_in(2));
        }
        self.set_lookups_fail(random.one_in(4));
        world
            .sleep(random.choose([0, 2000 * registry::TTL_S]))
            .await;
        self.start_node(founder);
        world.sleep(random.choose([0, 1000, 8000, 8000])).await;
        if !self.clusters().is_empty() && self.is_standalone_broker(founder) {
            world.reached(FENCED);
        }
        lost
    }

    fn start_node(&self, node: NodeIndex) {
        network::with(|network| network.pods.insert(node));
        self.world.start(node);
    }

    /// Kills a node. Its pod may be deleted too, and then has no address.
    fn stop_node(&self, node: NodeIndex, is_deleted: bool) {
        self.world.kill(node);
        if is_deleted {
            self.world.note(format_args!("n{node} has no pod"));
            network::with(|network| network.pods.remove(&node));
            self.witnesses.borrow_mut().remove(&node);
        }
    }

    /// Sets the number of cuts on each link between `node` and another node.
    fn cut_links(&self, node: NodeIndex, cuts: u64) {
        self.world.note(format_args!("n{node} has {cuts} cuts"));
        for other in self.world.nodes().into_iter().filter(|n| *n != node) {
            network::with(|network| {
                network.link(node, other).cuts = cuts;
                network.link(other, node).cuts = cuts;
            });
        }
    }

    /// Stops or starts the registry, or the DNS server of the pods.
    fn set_lookups_fail(&self, is_down: bool) {
        self.world.note(format_args!("lookups fail: {is_down}"));
        match &self.registry {
            Some(registry) => registry.is_down.set(is_down),
            None => network::with(|network| network.is_pod_dns_down = is_down),
        }
    }

    fn heal(&self) {
        self.set_lookups_fail(false);
        if let Some(registry) = &self.registry {
            registry.is_flaky.set(false);
        }
        for node in self.world.nodes() {
            self.cut_links(node, 0);
            self.start_node(node);
        }
    }

    /// The cluster that each disk belongs to, if any.
    fn clusters(&self) -> BTreeMap<NodeIndex, ClusterId> {
        let dir = Path::new(DATA_DIR).join("cluster");
        let cluster = |node| {
            let identity = Identity::read(&self.world.disk(node), &dir).ok()??;
            (identity.phase != Phase::Candidate).then_some((node, identity.cluster))
        };
        self.world.nodes().into_iter().filter_map(cluster).collect()
    }

    fn is_standalone_broker(&self, node: NodeIndex) -> bool {
        self.world.is_listening(node) && !self.clusters().contains_key(&node)
    }

    async fn check_forever(self: Rc<Self>) {
        loop {
            self.check();
            self.world.sleep(CHECK_MS).await;
        }
    }

    fn check(&self) {
        let (world, clusters) = (&self.world, self.clusters());
        if BTreeSet::from_iter(clusters.values()).len() > 1 {
            world.fail("two clusters form", format_args!("{clusters:x?}"));
        }
        let may_be_standalone = self.registry.is_none() && self.witnesses.borrow().is_empty();
        for node in world.nodes() {
            let is_standalone = world.is_listening(node) && !clusters.contains_key(&node);
            if is_standalone && !(node == 1 && may_be_standalone) {
                world.fail("a node serves outside the cluster", format_args!("n{node}"));
            }
        }
    }

    /// Waits until all nodes serve, and vote in every group. Follows the advice of `replaced`.
    async fn await_cluster(&self, replaced: Option<NodeIndex>) {
        let world = &self.world;
        let is_complete = async || {
            if let Some(node) = replaced {
                match ctl(world, node, &["cluster_status"]).await {
                    Err(why) if why.contains("of its own here") => {
                        let is_forgotten = self.forget(node).await;
                        if is_forgotten {
                            let _ = ctl(world, node, &["reset"]).await;
                        }
                    }
                    Err(why) if why.contains("with another disk") => drop(self.forget(node).await),
                    Err(why) if why.contains("start_app") => {
                        let _ = ctl(world, node, &["start_app"]).await;
                    }
                    _ => {}
                }
            }
            let mut is_complete = true;
            for node in world.nodes() {
                is_complete = is_complete && self.sees_all_members(node).await;
            }
            is_complete
        };
        self.insist("the cluster does not form", is_complete).await;
    }

    async fn sees_all_members(&self, node: NodeIndex) -> bool {
        let status = ctl(
            &self.world,
            node,
            &["cluster_status", "--formatter", "json"],
        )
        .await;
        let status: Value = serde_json::from_str(&status.unwrap_or_default()).unwrap_or_default();
        let is_member = |other| status["membership"][self.world.name(other)] == "member";
        self.world.is_listening(node) && self.world.nodes().into_iter().all(is_member)
    }

    /// Makes the others forget the node's old disk. Returns whether that is done.
    async fn forget(&self, node: NodeIndex) -> bool {
        let (world, via) = (&self.world, if node == 1 { 2 } else { 1 });
        match ctl(world, via, &["forget_cluster_node", &world.name(node)]).await {
            Ok(_) => true,
            Err(why) => why.contains("is no member of this cluster"),
        }
    }

    async fn await_vhost(&self, node: NodeIndex) {
        let has_vhost = async || {
            let listed = ctl(&self.world, node, &["list_vhosts"]).await;
            listed.is_ok_and(|names| names.contains(VHOST))
        };
        self.insist("the cluster's data are gone", has_vhost).await;
    }

    async fn insist(&self, check: &str, attempt: impl AsyncFn() -> bool) {
        let deadline_ms = self.world.now_ms() + FORM_TIMEOUT_MS;
        while !attempt().await {
            if self.world.now_ms() > deadline_ms {
                self.world
                    .fail(check, format_args!("{:x?}", self.clusters()));
            }
            self.world.sleep(500).await;
        }
    }
}
