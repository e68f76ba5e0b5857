//! The steps that concern all cells: the start, the handover, the alarms and the shared targets.

use std::time::Duration;

use futures_util::future::join_all;
use leveret_amqp_codec::method::{ExchangeDeclare, QueueBind, QueueDeclare};
use leveret_client::amqp::{Client, Closed};
use leveret_queue::Obstacle;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::client::{ENTRY, confirm, persistent, publish, short};
use super::model::Reply;
use super::rows::{Handover, Operation, State};
use super::{LETTERS, Table, VHOSTS};
use crate::host::MEMORY_BYTES;
use crate::operator::{ctl, run_tool};
use crate::trace;
use crate::world::NodeIndex;

/// The node that leads the cells' queues before the handover.
const LEADER: NodeIndex = 2;
/// The node with the only replica of the queue `distant`.
const DISTANT: NodeIndex = 3;
/// The free space just above the nodes' `disk_free_limit`, and below it.
const SHORT_DISK_BYTES: [u64; 2] = [50_200_000, 30_000_000];
/// The time in which every node notices that an alarm's cause has come or gone.
const ALARM_MS: u64 = 1000;

/// Binds `queue` for the dead letters of all cells in `state`.
async fn bind(client: &mut Client, queue: &str, state: State) -> Result<(), Closed> {
    let bind = QueueBind {
        queue: short(queue),
        exchange: short(LETTERS),
        routing_key: short(format_args!("*.{}", state.name())),
        ..Default::default()
    };
    client.call(bind).await.map(drop)
}

async fn declare(client: &mut Client, queue: &str, replicas: Option<i32>) -> Result<(), Closed> {
    let mut declare = QueueDeclare {
        queue: short(queue),
        durable: true,
        ..Default::default()
    };
    if let Some(count) = replicas {
        (declare.arguments).insert("x-quorum-initial-group-size", count);
    }
    client.call(declare).await.map(drop)
}

impl Table {
    fn require<T>(&self, step: &str, result: Result<T, impl ToString>) -> T {
        result.unwrap_or_else(|error| {
            let detail = format!("{}: {}", self.run, error.to_string());
            trace::fail(&format!("the table cannot {step}"), detail)
        })
    }

    /// Runs a command that must succeed.
    pub(super) async fn ctl(&self, words: &[&str]) -> String {
        let output = ctl(&self.world, ENTRY, words).await;
        self.require(&format!("run {}", words[0]), output)
    }

    pub(super) async fn set_policy(
        &self,
        vhost: &str,
        name: &str,
        pattern: &str,
        priority: u8,
        keys: &Value,
    ) {
        let keys = keys.to_string();
        let priority = priority.to_string();
        let options = ["-p", vhost, "--apply-to", "queues", "--priority", &priority];
        let words = [&["set_policy", name, pattern, &keys], &options[..]].concat();
        self.ctl(&words).await;
    }

    fn running(&self) -> Vec<NodeIndex> {
        let mut nodes = self.world.members();
        nodes.retain(|node| self.world.is_running(*node));
        nodes
    }

    async fn start(&self, nodes: &[NodeIndex]) {
        let world = &self.world;
        nodes.iter().for_each(|node| world.start(*node));
        let listen = || nodes.iter().all(|node| world.is_listening(*node));
        let have_started = world.wait_until(60_000, listen).await;
        self.require("start", have_started.ok_or("a node does not listen"));
    }

    async fn transfer(&self, node: NodeIndex) {
        let name = self.world.name(node);
        let words = ["transfer_leadership", "-p", VHOSTS[0], "parked", &name];
        match ctl(&self.world, ENTRY, &words).await {
            Err(error) if node == LEADER && error.contains("already the leader") => {}
            result => drop(self.require("transfer a leadership", result)),
        }
    }

    /// Starts the nodes, and declares what the cells share.
    pub(super) async fn set_up(&self) {
        let nodes = self.world.members();
        for &node in nodes.iter().filter(|_| self.run.is_cluster) {
            self.world.set_node_list(node, &nodes);
        }
        self.start(&nodes).await;
        for vhost in VHOSTS {
            self.ctl(&["add_vhost", vhost]).await;
            (self.ctl(&["set_permissions", "-p", vhost, "guest", ".*", ".*", ".*"])).await;
            let letters = json!({"dead-letter-exchange": LETTERS});
            self.set_policy(vhost, "cells", "\\.", 0, &letters).await;
            let full = json!({"max-length": 0, "overflow": "reject-publish"});
            self.set_policy(vhost, "full", "^full$", 0, &full).await;
            self.require("declare", self.declare_targets(vhost).await);
        }
        if self.run.is_cluster {
            self.transfer(LEADER).await;
        }
        if self.run.lacks_node {
            self.world.stop(DISTANT).await;
        }
    }

    async fn declare_targets(&self, vhost: &str) -> Result<(), Closed> {
        let mut client = self.connect(vhost).await?;
        let letters = ExchangeDeclare {
            exchange: short(LETTERS),
            kind: short("topic"),
            durable: true,
            ..Default::default()
        };
        client.call(letters).await?;
        declare(&mut client, "parked", None).await?;
        // A replica count puts a queue into another group than the cells.
        for queue in ["target", "full", "moved", "ballast"] {
            declare(&mut client, queue, Some(3)).await?;
        }
        // A shovel lets later messages pass only if its destination has a binding for some.
        let other = QueueBind {
            queue: short("moved"),
            exchange: short("amq.direct"),
            routing_key: short("other"),
            ..Default::default()
        };
        client.call(other).await?;
        if self.run.lacks_node {
            let keys = json!({"ha-mode": "nodes", "ha-params": [self.world.name(DISTANT)]});
            self.set_policy(vhost, "distant", "^distant$", 0, &keys)
                .await;
            declare(&mut client, "distant", None).await?;
        }
        for &state in State::ALL {
            match state.stuck().map(|(_, obstacle)| obstacle) {
                None => bind(&mut client, "target", state).await?,
                Some(Obstacle::Refused(_)) => bind(&mut client, "full", state).await?,
                Some(Obstacle::Unavailable(_)) if self.run.lacks_node => {
                    bind(&mut client, "distant", state).await?;
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Lets every target take its dead letters.
    pub(super) async fn remove_obstacles(&self) {
        let bind_all = async {
            let mut client = self.connect(VHOSTS[0]).await?;
            for &state in State::ALL {
                if matches!(state.stuck(), Some((_, Obstacle::Unroutable))) {
                    bind(&mut client, "target", state).await?;
                }
            }
            Ok::<_, Closed>(())
        };
        self.require("bind", bind_all.await);
        self.ctl(&["clear_policy", "-p", VHOSTS[0], "full"]).await;
        self.start(&self.world.members()).await;
    }

    pub(super) async fn hand_over(&self) {
        let world = &self.world;
        let nodes = self.running();
        world.note(format_args!("handover: {}", self.run.handover.name()));
        match self.run.handover {
            Handover::None => {}
            Handover::Restart => {
                join_all(nodes.iter().map(|node| world.stop(*node))).await;
                self.start(&nodes).await;
            }
            Handover::Crash => {
                let node = if self.run.is_cluster { LEADER } else { ENTRY };
                world.kill(node);
                world.sleep(500).await;
                self.start(&nodes).await;
            }
            Handover::Transfer => {
                let is_up = world.is_running(DISTANT);
                self.transfer(if is_up { DISTANT } else { ENTRY }).await;
            }
            Handover::Restore => {
                let file = self.require("back up", self.back_up().await);
                for vhost in VHOSTS {
                    self.ctl(&["delete_vhost", vhost]).await;
                }
                let words = ["restore", "--yes"];
                let restored = run_tool(world, ENTRY, &words, &file, async || {}).await;
                self.require("restore", restored);
            }
            Handover::Finalize => {
                self.ctl(&["finalize_upgrade"]).await;
                // A shovel follows the rules of the new version once it has reconnected.
                for cell in self.cells.iter().filter(|cell| cell.state == State::Shovel) {
                    (self.ctl(&["restart_shovel", "-p", cell.vhost(), &cell.queue()])).await;
                }
            }
        }
    }

    async fn back_up(&self) -> Result<Vec<u8>, String> {
        let words = ["backup", "--full-speed"];
        run_tool(&self.world, ENTRY, &words, &[], async || {}).await
    }

    /// Runs an operation that concerns a whole node or virtual host.
    pub(super) async fn operate_on_nodes(&self, operation: Operation) -> Reply {
        let world = &self.world;
        let on_all = |change: &dyn Fn(NodeIndex)| {
            self.running().into_iter().for_each(change);
        };
        let limit = async |limits| {
            (self.ctl(&["set_vhost_limits", "-p", VHOSTS[0], limits])).await;
        };
        match operation {
            Operation::DeleteVhost => {
                self.ctl(&["delete_vhost", VHOSTS[1]]).await;
                Reply::Done
            }
            Operation::Backup => self.back_up().await.map_or(Reply::Refused, |_| Reply::Done),
            Operation::MemoryAlarm => {
                let set = |bytes| on_all(&|node| world.hardware(node).extra_memory_bytes = bytes);
                set(MEMORY_BYTES / 2);
                self.publish_in_alarm(async { set(0) }).await
            }
            Operation::DiskAlarm => {
                let set = |bytes| on_all(&|node| world.set_free_space(node, bytes));
                set(Some(SHORT_DISK_BYTES[0]));
                world.sleep(2 * ALARM_MS).await;
                set(Some(SHORT_DISK_BYTES[1]));
                self.publish_in_alarm(async { set(None) }).await
            }
            Operation::MaxBytes => {
                let mut client = self.require("connect", self.connect(VHOSTS[0]).await);
                publish(&mut client, "ballast", &persistent(), "over the limit");
                self.require("publish", client.close().await);
                limit(r#"{"max-bytes": 1}"#).await;
                self.publish_in_alarm(limit("{}")).await
            }
            other => unreachable!("{other:?} concerns one queue"),
        }
    }

    /// Returns whether a publish waits until the alarm has ended.
    async fn publish_in_alarm(&self, end_alarm: impl Future<Output = ()>) -> Reply {
        self.world.sleep(ALARM_MS).await;
        let mut client = self.require("connect", self.connect_with_confirms(VHOSTS[0]).await);
        publish(&mut client, "ballast", &persistent(), "blocked");
        let early = timeout(Duration::from_millis(ALARM_MS), confirm(&mut client, 1)).await;
        end_alarm.await;
        if early.is_ok() {
            return Reply::Done;
        }
        self.require("publish after an alarm", confirm(&mut client, 1).await);
        self.world.sleep(ALARM_MS).await;
        Reply::Refused
    }

    pub(super) async fn check_accounts(&self) {
        for node in self.world.members() {
            let checked = ctl(&self.world, node, &["check_message_accounts"]).await;
            self.require("balance the message accounts", checked);
        }
        if self.run.is_cluster {
            self.ctl(&["check_mirrors"]).await;
        }
    }
}
