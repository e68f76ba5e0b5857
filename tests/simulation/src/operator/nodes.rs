//! The procedures of `docs/operate/grow.md` and `nodes.md`: growth, adding and removing nodes, and
//! maintenance.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Operation, Procedure, restart_if_safe};
use crate::world::{DisturbanceKind, Event, NodeIndex, Role};

pub(super) const OUTCOMES: [&str; 13] = [
    "growth by command",
    "growth by list",
    "join by command",
    "join by list",
    "forget a running node",
    "forget a dead node",
    "reset",
    "drain",
    "stop_app",
    "rolling restart",
    "stop after await_online_quorum_plus_one",
    "stop after check_mirrors",
    "stop after drain",
];

/// The time after a fault until all nodes reach each other again.
const RECONNECT_MS: u64 = 3000;

impl Procedure {
    /// Fails unless `node` has started and reaches a majority. It may be drained.
    async fn require_majority(&self, node: NodeIndex) -> Result<String, String> {
        let answer = self.ctl(node, &["is_running"]).await?;
        if answer.contains("is not running") {
            return Err(answer);
        }
        Ok(answer)
    }

    /// The state of each node of the cluster, by name, as `node` knows them.
    async fn membership(&self, node: NodeIndex) -> Result<BTreeMap<String, String>, String> {
        self.require_majority(node).await?;
        let status = self
            .ctl(node, &["cluster_status", "--formatter", "json"])
            .await?;
        let mut status: Value = serde_json::from_str(&status).expect("JSON");
        Ok(serde_json::from_value(status["membership"].take()).expect("names and states"))
    }

    /// Succeeds if `node` serves as a full member, together with other nodes.
    async fn check_joined(&self, node: NodeIndex) -> Result<(), String> {
        let nodes = self.membership(node).await?;
        match nodes.get(&self.world.name(node)) {
            Some(state) if state == "member" && nodes.len() > 1 => Ok(()),
            _ => Err(format!("n{node} knows {nodes:?}")),
        }
    }

    pub(super) async fn add_node(&self) {
        let world = &self.world;
        let mut spares = world.with_roles(&[Role::Spare]);
        if self.operator.operations.contains(&Operation::Backup) {
            spares.pop();
        }
        let Some(&node) = spares.first() else { return };
        let (grows, by_list) = (world.is_standalone(), self.one_in(2));
        // A second member makes the first one's data and vote indispensable.
        let _members = match world.members().len() {
            1 => Some(world.lock_members().await),
            _ => None,
        };
        spares.truncate(if grows && by_list { 2 } else { 1 });
        let list = [world.members(), spares.clone()].concat();
        let _planned = self.planned(if grows { 1 } else { node });
        world.begin_join();
        for &spare in &spares {
            if by_list {
                world.set_node_list(spare, &list);
            }
            world.set_role(spare, Role::Joining);
            world.start(spare);
        }
        if grows && by_list {
            world.set_node_list(1, &list);
            world.terminate(1).await;
        }
        for &spare in &spares {
            self.insist("add a node", async || {
                let joined = self.check_joined(spare).await;
                if joined.is_err() && !by_list {
                    let _ = self
                        .ctl(spare, &["join_cluster", &world.name(self.member())])
                        .await;
                }
                joined
            })
            .await;
            world.set_standalone(false);
            world.set_role(spare, Role::Member);
        }
        let name = if grows { "growth" } else { "join" };
        self.completed(&format!(
            "{name} by {}",
            if by_list { "list" } else { "command" }
        ));
    }

    pub(super) async fn remove_node(&self) {
        let world = &self.world;
        let _members = world.lock_members().await;
        let (node, count) = (self.member(), world.members().len());
        if count < 2 {
            return;
        }
        let (name, since_ms) = (world.name(node), world.now_ms());
        let resets = self.one_in(3);
        let is_dead = !resets && count > 2 && self.one_in(2);
        let _planned = self.planned(node);
        world.set_role(node, Role::Leaving);
        if is_dead {
            world.kill(node);
        }
        let has_left = resets && self.reset(node).await.is_ok();
        // The command gives up the only replicas of a node that it cannot reach.
        let record_loss = |asked_ms, event| {
            let had_fault = world.disturbances().into_iter().any(|it| {
                it.kind != DisturbanceKind::Planned
                    && it.from_ms <= asked_ms
                    && it.until_ms.saturating_add(RECONNECT_MS) >= since_ms
            });
            if !has_left && (is_dead || had_fault) {
                world.record(event);
            }
        };
        let mut asked_ms = since_ms;
        self.insist("remove a node", async || {
            let via = self.member();
            if self.membership(via).await?.contains_key(&name) {
                asked_ms = world.now_ms();
                // Clients can see the emptied queues before the command returns.
                record_loss(asked_ms, Event::RemovalStarted(node));
                self.ctl(via, &["forget_cluster_node", &name, "--force"])
                    .await?;
            }
            // One member's metadata can be behind, and not have the node yet.
            for member in world.with_roles(&[Role::Member]) {
                if self.membership(member).await?.contains_key(&name) {
                    return Err(format!("n{member} still knows {name}"));
                }
            }
            Ok(())
        })
        .await;
        record_loss(asked_ms, Event::DataLost(node));
        world.set_role(node, Role::Retired);
        world.kill(node);
        crate::checks::raft::note_removal(node);
        self.completed(match (has_left, is_dead) {
            (true, _) => "reset",
            (_, true) => "forget a dead node",
            _ => "forget a running node",
        });
    }

    /// Makes `node` leave by itself. It then has no data, so the operator stops it.
    async fn reset(&self, node: NodeIndex) -> Result<(), String> {
        self.ctl(node, &["stop_app"]).await?;
        self.ctl(node, &["reset"]).await?;
        self.world.set_role(node, Role::Retired);
        self.world.stop(node).await;
        Ok(())
    }

    /// Takes a node out of service, and brings it back with a command or a restart.
    pub(super) async fn drain(&self, node: NodeIndex) {
        let (out, back) = if self.one_in(3) {
            ("stop_app", "start_app")
        } else {
            ("drain", "revive")
        };
        let _planned = self.planned(node);
        let words = [out, "--timeout", "10"];
        if out == "drain"
            && self.one_in(3)
            && restart_if_safe(&self.world, (node, &words), node).await
        {
            return self.await_running(node).await;
        }
        if self.ctl(node, &words).await.is_ok() {
            self.completed(out);
            self.pause(2000).await;
            if self.one_in(2) {
                return self.restart(node).await;
            }
        }
        self.insist("revive a node", async || self.ctl(node, &[back]).await)
            .await;
    }

    async fn restart(&self, node: NodeIndex) {
        self.world.terminate(node).await;
        self.await_running(node).await;
    }

    async fn await_running(&self, node: NodeIndex) {
        self.insist("restart a node", async || self.require_majority(node).await)
            .await;
    }

    pub(super) async fn restart_all(&self) {
        for node in self.world.members() {
            let check = ["await_online_quorum_plus_one"];
            if restart_if_safe(&self.world, (node, &check), node).await {
                self.await_running(node).await;
            } else {
                // The operator accepts a pause.
                self.restart(node).await;
            }
        }
        self.completed("rolling restart");
    }

    /// Checks that every member knows exactly the members that the operator wants.
    pub(super) async fn verify_members(&self) {
        let members = self.world.members();
        let wanted = members
            .iter()
            .map(|node| (self.world.name(*node), "member".to_owned()));
        let wanted = BTreeMap::from_iter(wanted);
        for node in members {
            self.insist("see the intended members", async || {
                match self.membership(node).await? {
                    known if known == wanted => Ok(()),
                    known => Err(format!("n{node} knows {known:?}")),
                }
            })
            .await;
        }
    }
}
