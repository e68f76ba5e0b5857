//! Faults that destroy synced data, and what the manual tells an operator to do about them.

use super::{Fault, Kind, targets};
use crate::checks::{ledger, raft};
use crate::network;
use crate::operator::{check_mirrors, ctl, restart_if_safe};
use crate::world::{Event, NodeIndex, Role};

/// Time without faults within which a repair must be complete, apart from rate-limited snapshots.
const REPAIR_TIMEOUT_MS: u64 = 90_000;
const RETRY_MS: u64 = 500;
/// Time in which each node learns how far its peers' disks have come. They report once a second.
const MARK_MS: u64 = 2500;
/// Time in which a connection attempt to a host without power is retransmitted.
const RETRANSMIT_MS: u64 = 1100;

impl Fault {
    /// Injects the fault, unless another loss of data awaits its repair.
    pub(super) async fn destroy_data(&mut self) {
        let is_member = self.world.role(self.node) == Role::Member;
        if !is_member || self.shared.is_destroying_data.replace(true) {
            return;
        }
        let (world, node) = (self.world.clone(), self.node);
        let admissions = world.admissions(node);
        if self.kind == Kind::OlderCopy {
            self.take_copy().await;
        }
        let _members = world.lock_members().await;
        let needed = match self.kind {
            Kind::Damage => 1,
            Kind::OlderCopy => 2,
            _ => 3,
        };
        let members = world.with_roles(&[Role::Member]);
        if members.contains(&node)
            && members.len() >= needed
            && members == targets(&world)
            && world.admissions(node) == admissions
        {
            self.inject().await;
            // The manual lets the operator stop the next node once the check passes.
            let [via, next] = [(); 2].map(|()| *self.random.pick(&members).expect("a member"));
            if members.len() > 2 && next != node {
                restart_if_safe(&world, (via, &["check_mirrors"]), next).await;
            }
        }
        self.shared.is_destroying_data.set(false);
    }

    /// Holds back new faults, and waits for the end of the others.
    async fn calm_down(&self) {
        let world = &self.world;
        self.shared.is_paused.set(true);
        let is_calm = || {
            self.shared.active.get() == 1 && world.members().iter().all(|n| world.is_listening(*n))
        };
        world.wait_until(REPAIR_TIMEOUT_MS, is_calm).await;
    }

    /// Takes a snapshot of the running node's disk, and lets it age.
    async fn take_copy(&mut self) {
        self.world
            .note(format_args!("fault: copied the disk of n{}", self.node));
        // A node that is leaving may have lost its votes already.
        let members = self.world.with_roles(&[Role::Member]).len();
        self.copy = Some((self.world.disk(self.node).copy(), members));
        // Only a peer that has seen the node since can recognise the copy.
        self.calm_down().await;
        self.world.sleep(MARK_MS).await;
        self.shared.is_paused.set(false);
        let ms = self.random.between(0, self.world.plan().fault_ms / 2);
        self.wait(ms).await;
        // A copy differs most from its node after a change of the members.
        let is_settled = || self.world.with_roles(&[Role::Joining]).is_empty();
        self.world.wait_until(REPAIR_TIMEOUT_MS, is_settled).await;
    }

    pub(super) async fn restore_older_copy(&mut self) {
        let (copy, members) = self.copy.take().expect("the copy is taken first");
        // A lone copy serves by itself unless a member reaches it at once.
        if members == 1 {
            self.calm_down().await;
            self.world.reached("fault: older-copy from before growth");
            raft::set_lone_copy(Some(self.node));
        }
        let outage = self.world.cut_power(self.node);
        self.world.hardware(self.node).disk = copy;
        self.world.record(Event::DataLost(self.node));
        self.last().await;
        if members == 1 {
            // The host is up before the node, so no member's roster waits for a lost SYN.
            network::with(|network| network.power_on(self.node));
            self.world.sleep(RETRANSMIT_MS).await;
        }
        drop(outage);
        self.await_equal_replicas().await;
        raft::set_lone_copy(None);
        self.shared.is_paused.set(false);
    }

    pub(super) async fn lose_disk(&mut self) {
        let (world, node) = (self.world.clone(), self.node);
        let outage = world.cut_power(node);
        world.set_role(node, Role::Retired);
        world.wipe(node);
        world.record(Event::DataLost(node));
        let peers = world.members();
        world.set_node_list(node, &[&peers[..], &[node]].concat());
        // The cluster must refuse an empty node that starts before it is forgotten.
        let outage = self.random.one_in(2).then_some(outage);
        self.last().await;
        let (name, mut random) = (world.name(node), self.random.fork());
        world.kill(node);
        self.insist("a node without its disk cannot be forgotten", async || {
            let peer: NodeIndex = *random.pick(&peers).expect("two other members");
            match ctl(&world, peer, &["forget_cluster_node", &name, "--force"]).await {
                // An earlier attempt has succeeded.
                Err(error) if error.contains("is no member of this cluster") => Ok(error),
                result => result,
            }
        })
        .await;
        world.set_role(node, Role::Joining);
        drop(outage);
        world.start(node);
        self.await_equal_replicas().await;
        world.set_role(node, Role::Member);
    }

    /// Waits until the node serves, and has the same data as its peers.
    pub(super) async fn await_equal_replicas(&self) {
        let (world, node) = (&self.world, self.node);
        self.insist("a node that lost data does not catch up", async || {
            match (world.is_listening(node), world.is_standalone()) {
                (false, _) => Err("it does not listen".to_owned()),
                (true, true) => Ok(String::new()),
                (true, false) => check_mirrors(world, node, "32").await,
            }
        })
        .await;
        // Messages that were confirmed during the repair may be affected too.
        world.record(Event::DataLost(node));
    }

    /// Repeats `attempt` until it succeeds. Other faults may make it fail while they last.
    pub(super) async fn insist(
        &self,
        check: &str,
        mut attempt: impl AsyncFnMut() -> Result<String, String>,
    ) {
        let mut calm_since_ms = self.world.now_ms();
        loop {
            // One attempt can take minutes, so its start counts.
            let start_ms = self.world.now_ms();
            let Err(error) = attempt().await else { return };
            if self.shared.active.get() > 1 {
                calm_since_ms = self.world.now_ms();
            }
            let stored_bytes = ledger::with(ledger::Ledger::stored_bytes);
            let allowance_ms = self.world.plan().snapshot_allowance_ms(stored_bytes);
            if start_ms > calm_since_ms + REPAIR_TIMEOUT_MS + allowance_ms {
                self.world
                    .fail(check, format_args!("n{}: {error}", self.node));
            }
            self.world.sleep(RETRY_MS).await;
        }
    }
}
