//! Policies that move many backlogs at once.
//!
//! Before the other clients start, the backlogs move on small disks while one node is full or down.
//! Nothing else writes then, so only a move can cause an alarm. During the faults they keep moving,
//! on large disks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;

use leveret_amqp_codec::method::{QueueBind, QueueDeclare};
use leveret_amqp_codec::{BasicProperties, FieldTable};
use leveret_client::amqp::Content;
use leveret_storage::disk::Disk;
use serde::Deserialize;

use super::Context;
use super::connection::{Connection, Result};
use super::context::RECOVERY_MS;
use super::methods::short;
use super::topology::Address;
use crate::checks::Check;
use crate::logs::disk_alarms;
use crate::operator::{check_mirrors, ctl};
use crate::world::{DATA_DIR, NodeIndex, Stored};

const VHOST: &str = "backlogs";
const FANOUT: &str = "amq.fanout";
const MESSAGE_BYTES: u64 = 50_000;
/// The nodes' `disk_free_limit`.
const LIMIT_BYTES: u64 = 50_000_000;
const LARGE_DISK_BYTES: u64 = 1 << 40;
const SEGMENT_BYTES: u64 = 1 << 20;
/// How long a round continues while no waiting queue has room.
const STALLED_MS: u64 = 8000;
const POLL_MS: u64 = 500;
const PLAN_DELAY_MS: u64 = 50;
/// The time in which every node learns that a disk has room again.
const ALARM_END_MS: u64 = 3000;
/// The time after which a node's exit no longer excuses anything.
const SETTLE_MS: u64 = 5000;

/// The content of each queue, by name.
#[derive(Default)]
pub(super) struct Backlogs(RefCell<BTreeMap<String, Backlog>>);

struct Backlog {
    messages: u64,
    /// The bytes of this queue, and of all queues with which it shares messages.
    bytes_to_move: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    None,
    Full(NodeIndex),
    Down(NodeIndex),
}

#[derive(Deserialize)]
struct Row {
    name: String,
    members: Vec<String>,
    replica_move: Option<String>,
}

#[derive(Deserialize)]
struct Status {
    groups: Vec<Group>,
}

#[derive(Deserialize)]
struct Group {
    kind: String,
    changing: bool,
    members: Vec<Member>,
}

#[derive(Deserialize)]
struct Member {
    voter: bool,
}

impl Row {
    fn is_moving(&self) -> bool {
        self.replica_move
            .as_ref()
            .is_some_and(|text| !text.is_empty())
    }
}

fn message(is_all_headers: bool) -> Content {
    let (mut headers, mut body) = (FieldTable::new(), vec![7; MESSAGE_BYTES as usize]);
    if is_all_headers {
        headers.insert("reading", "r".repeat(body.len()));
        body.clear();
    }
    let properties = BasicProperties {
        headers: Some(headers),
        delivery_mode: Some(2),
        ..Default::default()
    };
    Content {
        properties: properties.to_bytes(),
        body,
    }
}

async fn insist(cx: &Context, node: NodeIndex, words: &[&str]) -> String {
    let deadline = cx.deadline();
    loop {
        match ctl(&cx.world, node, words).await {
            Ok(output) => return output,
            Err(error) => deadline.pause(error).await,
        }
    }
}

/// The policy for `count` replicas, where `None` means every node.
fn definition(count: Option<usize>) -> String {
    match count {
        Some(count) => format!(r#"{{"ha-mode":"exactly","ha-params":{count}}}"#),
        None => r#"{"ha-mode":"all"}"#.to_owned(),
    }
}

async fn set_policy(cx: &Context, node: NodeIndex, count: Option<usize>) {
    let keys = definition(count);
    insist(cx, node, &["set_policy", "-p", VHOST, "ha", ".*", &keys]).await;
}

async fn list(cx: &Context, node: NodeIndex) -> Vec<Row> {
    let command = ["list_queues", "-p", VHOST, "--formatter", "json"];
    let words = [&command[..], &["name", "members", "replica_move"]].concat();
    serde_json::from_str(&insist(cx, node, &words).await).expect("a list of queues")
}

async fn await_moves(cx: &Context) {
    let (mut deadline, mut fewest) = (cx.deadline(), usize::MAX);
    loop {
        let mut rows = list(cx, cx.any_node()).await;
        rows.retain(Row::is_moving);
        let Some(first) = rows.first() else { return };
        if rows.len() < fewest {
            (deadline, fewest) = (cx.deadline(), rows.len());
        }
        let obstacle = format!("{} still moves: {:?}", first.name, first.replica_move);
        deadline.pause(obstacle).await;
    }
}

/// Whether any queue group has a member that does not vote yet, or is changing its members.
async fn is_adding_replica(cx: &Context, node: NodeIndex) -> bool {
    // A group's leader needs a moment to act on a plan.
    cx.world.sleep(PLAN_DELAY_MS).await;
    let status = insist(cx, node, &["cluster_status", "--formatter", "json"]).await;
    let status: Status = serde_json::from_str(&status).expect("a status");
    let is_adding = |group: &Group| group.changing || group.members.iter().any(|one| !one.voter);
    // Above five nodes, the metadata group always has learners.
    let mut groups = status.groups.iter();
    groups.any(|group| group.kind != "metadata" && is_adding(group))
}

fn enlarge_disks(cx: &Context) {
    for node in cx.world.members() {
        cx.world.disk(node).set_capacity(LARGE_DISK_BYTES);
    }
}

fn free_bytes(cx: &Context, node: NodeIndex) -> u64 {
    let space = cx.world.disk(node).space(Path::new(DATA_DIR));
    space.expect("a simulated disk").available_bytes
}

fn leave_free(cx: &Context, node: NodeIndex, bytes: u64) {
    cx.world
        .note(format_args!("n{node} has {bytes} bytes free"));
    let disk = cx.world.disk(node);
    disk.set_capacity(LARGE_DISK_BYTES);
    disk.set_capacity(LARGE_DISK_BYTES - free_bytes(cx, node) + bytes);
}

impl Backlogs {
    /// Declares and fills the queues. Returns the bytes of their messages.
    async fn fill(&self, cx: &Context) -> Result<u64> {
        let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
        let content = message(cx.one_in(2));
        let queues = cx.between(6, 12);
        let sharing = if cx.one_in(3) {
            cx.between(2, queues)
        } else {
            0
        };
        let shared = if sharing > 0 { cx.between(4, 16) } else { 0 };
        let (mut publishes, mut own) = (Vec::new(), Vec::new());
        for number in 0..queues {
            let name = format!("backlog-{number}");
            let declare = QueueDeclare {
                queue: short(&name),
                durable: true,
                ..Default::default()
            };
            connection.call(declare).await?;
            if number < sharing {
                let bind = QueueBind {
                    queue: short(&name),
                    exchange: short(FANOUT),
                    ..Default::default()
                };
                connection.call(bind).await?;
            }
            let count = cx.between(0, if number < sharing { 2 } else { 14 });
            publishes.extend((0..count).map(|_| Address::queue(name.clone())));
            own.push((name, count));
        }
        publishes.extend((0..shared).map(|_| Address {
            exchange: FANOUT.to_owned(),
            key: String::new(),
        }));
        if cx.one_in(2) {
            cx.world.random().shuffle(&mut publishes);
        }
        for address in &publishes {
            let outcome = connection.confirm(address, &content).await?;
            assert_eq!(outcome, Some(true), "a backlog's message was not stored");
        }
        let together = shared
            + own
                .iter()
                .take(sharing as usize)
                .map(|own| own.1)
                .sum::<u64>();
        for (number, (name, count)) in (0..).zip(own) {
            let (messages, moved) = if number < sharing {
                (count + shared, together)
            } else {
                (count, count)
            };
            let backlog = Backlog {
                messages,
                bytes_to_move: moved * MESSAGE_BYTES,
            };
            self.0.borrow_mut().insert(name, backlog);
        }
        connection.close().await?;
        Ok(publishes.len() as u64 * MESSAGE_BYTES)
    }

    /// Moves the backlogs on small disks, before any fault and any other client.
    pub(super) async fn prepare(&self, cx: &Context) {
        let first = cx.any_node();
        insist(cx, first, &["add_vhost", VHOST]).await;
        let permit = ["set_permissions", "-p", VHOST, "guest", ".*", ".*", ".*"];
        insist(cx, first, &permit).await;
        let mut counts = [None, Some(1), Some(3)];
        cx.world.random().shuffle(&mut counts);
        set_policy(cx, first, counts[0]).await;
        let bytes = match self.fill(cx).await {
            Ok(bytes) => bytes,
            Err(error) => return cx.world.fail("a backlog cannot be published", error),
        };
        // The journals preallocate for the backlog, and that would raise an alarm on a small disk.
        cx.world.sleep(SETTLE_MS).await;
        for count in &counts[1..] {
            self.move_on_small_disks(cx, *count, bytes).await;
        }
        // No fault of the run may lose a backlog.
        set_policy(cx, first, None).await;
        await_moves(cx).await;
        cx.world.sleep(SETTLE_MS).await;
    }

    async fn move_on_small_disks(&self, cx: &Context, count: Option<usize>, bytes: u64) {
        let world = &cx.world;
        let victim = cx.any_node();
        let trouble = match cx.between(0, 3) {
            0 => Trouble::None,
            1 => Trouble::Down(victim),
            _ => Trouble::Full(victim),
        };
        world.note(format_args!("backlogs move to {count:?} with {trouble:?}"));
        let mut healthy = world.members();
        healthy.retain(|node| trouble == Trouble::None || *node != victim);
        let alarms = |node: &NodeIndex| disk_alarms(*node);
        let alarms_before = Vec::from_iter(healthy.iter().map(alarms));
        let is_ample = cx.one_in(3);
        let deadline = cx.deadline();
        loop {
            for &node in &healthy {
                let room = if is_ample {
                    2 * bytes + 4 * SEGMENT_BYTES
                } else {
                    cx.between(bytes / 4, bytes)
                };
                // The journal's own next segment raises no alarm.
                leave_free(cx, node, LIMIT_BYTES + SEGMENT_BYTES * 5 / 4 + room);
            }
            // A replica that was planned for a large disk would not raise an alarm alone.
            if !is_adding_replica(cx, healthy[0]).await {
                break;
            }
            enlarge_disks(cx);
            deadline.pause("a replica still moves".to_owned()).await;
        }
        let outage = (trouble == Trouble::Down(victim)).then(|| world.crash(victim));
        if trouble == Trouble::Full(victim) {
            let before = disk_alarms(victim);
            leave_free(cx, victim, LIMIT_BYTES / 2);
            let has_alarm = || disk_alarms(victim) > before;
            world.wait_until(RECOVERY_MS, has_alarm).await;
        }
        world.sleep(cx.between(1, 2000)).await;
        set_policy(cx, healthy[0], count).await;

        // When each queue last lacked room, or any move last ended.
        let (mut since_ms, mut fewest) = (BTreeMap::new(), usize::MAX);
        let mut hopeful_ms = cx.now();
        while fewest > 0 && cx.now() < hopeful_ms + STALLED_MS {
            world.sleep(POLL_MS).await;
            for (node, before) in healthy.iter().zip(&alarms_before) {
                Check::MovesRaiseNoAlarm.enforce(alarms(node) == *before, || format!("n{node}"));
            }
            let mut rows = list(cx, healthy[0]).await;
            rows.retain(Row::is_moving);
            if rows.len() < std::mem::replace(&mut fewest, rows.len()) {
                since_ms.clear();
                hopeful_ms = cx.now();
            }
            for row in rows {
                if !self.has_room(cx, &row, count, trouble, &healthy) {
                    since_ms.remove(&row.name);
                    continue;
                }
                hopeful_ms = cx.now();
                let waited_ms = cx.now() - *since_ms.entry(row.name.clone()).or_insert(cx.now());
                let detail = || format!("{} with {trouble:?}: {:?}", row.name, row.replica_move);
                Check::MoveWithRoomEnds.enforce(waited_ms < RECOVERY_MS, detail);
            }
        }

        enlarge_disks(cx);
        drop(outage);
        // The next round would take the full node's old alarm for a new one.
        world.sleep(ALARM_END_MS).await;
        await_moves(cx).await;
        let deadline = cx.deadline();
        while let Err(error) = check_mirrors(world, healthy[0], "9").await {
            deadline.pause(error).await;
        }
    }

    /// Whether a queue has a majority, and enough nodes clearly have room for its new replicas.
    fn has_room(
        &self,
        cx: &Context,
        row: &Row,
        count: Option<usize>,
        trouble: Trouble,
        healthy: &[NodeIndex],
    ) -> bool {
        let nodes = cx.world.members().len();
        let mut wanted = count.unwrap_or(nodes).min(nodes);
        if let Trouble::Down(down) = trouble {
            // An only replica that was moving has left a group of two.
            if row.members.len() <= 2 && row.members.contains(&cx.world.name(down)) {
                return false;
            }
            wanted = wanted.min(healthy.len());
        }
        // A copy-on-write disk takes the space of each write twice.
        let needed = 2 * self.0.borrow()[&row.name].bytes_to_move + 3 * SEGMENT_BYTES;
        let fits = |node: &&NodeIndex| free_bytes(cx, **node) >= LIMIT_BYTES + needed;
        healthy.iter().filter(fits).count() >= wanted
    }

    /// Changes the policy until the faults end.
    pub(super) async fn run(cx: Context) {
        for count in [Some(3), None, Some(5), None].into_iter().cycle() {
            let pause_ms = cx.between(500, cx.world.plan().fault_ms);
            if cx
                .world
                .wait_until(pause_ms, || cx.world.has_faults_ended())
                .await
            {
                return;
            }
            let keys = definition(count);
            let words = ["set_policy", "-p", VHOST, "ha", ".*", &keys];
            let _ = ctl(&cx.world, cx.any_node(), &words).await;
        }
    }

    /// Checks that the moves end, and that each queue has all its messages.
    pub(super) async fn verify(&self, cx: &Context) {
        let stored = Stored {
            durable: true,
            replicas: Some(3),
        };
        if self.0.borrow().is_empty() || cx.world.may_have_lost(stored, 0) {
            return;
        }
        await_moves(cx).await;
        let line = |(name, backlog): (&String, &Backlog)| format!("{name}\t{}", backlog.messages);
        let expected = Vec::from_iter(self.0.borrow().iter().map(line));
        let deadline = cx.deadline();
        loop {
            let words = ["list_queues", "-p", VHOST, "name", "messages"];
            let listed = insist(cx, cx.any_node(), &words).await;
            let is_listed = |line: &&String| listed.lines().any(|row| row == *line);
            match expected.iter().find(|line| !is_listed(line)) {
                Some(line) => deadline.pause(format!("{listed:?} lacks {line:?}")).await,
                None => return,
            }
        }
    }
}
