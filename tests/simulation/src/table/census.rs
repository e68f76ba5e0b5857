//! Finds every message of the table with `list_queues` and the message tools, and prints outcomes.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use futures_util::future::join_all;
use leveret_queue::DeadReason;
use serde::Deserialize;
use serde_json::{Value, json};

use super::client::ENTRY;
use super::model::{Census, Counts, Life, Message, Outcome, Place};
use super::rows::State;
use super::{Table, VHOSTS};
use crate::operator::message_tool;
use crate::trace;

const REASONS: [DeadReason; 4] = [
    DeadReason::Rejected,
    DeadReason::Expired,
    DeadReason::MaxLen,
    DeadReason::DeliveryLimit,
];

#[derive(Deserialize)]
struct Listed {
    name: String,
    messages: usize,
    messages_ready: usize,
    messages_unacknowledged: usize,
    messages_delayed: usize,
    messages_dlx: usize,
}

impl Table {
    /// The census of each cell that has a queue or a message, by the cell's name.
    pub(super) async fn take_census(&self) -> BTreeMap<String, Census> {
        let columns = "list_queues name messages messages_ready messages_unacknowledged \
                       messages_delayed messages_dlx --formatter json -p";
        let words = Vec::from_iter(columns.split(' ').chain([VHOSTS[0]]));
        let rows: Vec<Value> = serde_json::from_str(&self.ctl(&words).await).expect("JSON");
        let rows = rows.into_iter().filter(|row| {
            let is_down = row["name"] == "distant" && !self.world.is_running(3);
            row["name"] != "ballast" && !is_down
        });
        let queues = rows.map(|row| serde_json::from_value(row).expect("a queue's counts"));
        let queues: Vec<Listed> = queues.collect();
        let contents = join_all(queues.iter().map(|queue| self.content(queue))).await;
        let mut cells = BTreeMap::<String, Census>::new();
        for (queue, content) in queues.iter().zip(contents) {
            let (mut owner, mut life) =
                (queue.name.trim_start_matches("amq.delayed."), Life::Alive);
            if queue.name.starts_with("amq.ending.") {
                let Some((cell, _)) = content.first() else {
                    trace::fail("an ended queue stays without a message", &queue.name);
                };
                (owner, life) = (cell, Life::Ended);
            }
            let census = cells.entry(owner.to_owned()).or_default();
            census.life = life;
            census.counts = Counts {
                messages: queue.messages,
                ready: queue.messages_ready,
                unacked: queue.messages_unacknowledged,
                retrying: queue.messages_delayed,
                stuck: queue.messages_dlx,
            };
            for (cell, message) in content {
                cells.entry(cell).or_default().messages.push(message);
            }
        }
        for (name, census) in &mut cells {
            let mut states = State::ALL.iter();
            if states.any(|state| state.has_shovel() && name.ends_with(state.name())) {
                let Counts {
                    ready,
                    unacked,
                    retrying,
                    ..
                } = &mut census.counts;
                *ready += std::mem::take(unacked) + std::mem::take(retrying);
                for message in &mut census.messages {
                    if matches!(message.place, Place::Unacked | Place::Retrying) {
                        message.place = Place::Ready;
                    }
                }
            }
            census.messages.sort();
        }
        cells
    }

    /// Waits until the shovels to a URL hold their messages again after the handover.
    pub(super) async fn await_webhooks(&self) {
        let columns = ["name", "messages_ready", "-p"];
        for vhost in VHOSTS {
            let words = [&["list_queues"], &columns[..], &[vhost]].concat();
            let waits = |line: &str| line.contains(".webhook\t") && !line.ends_with("\t0");
            while self.ctl(&words).await.lines().any(waits) {
                self.world.sleep(200).await;
            }
        }
    }

    /// The messages of a queue, each with the name of its cell.
    async fn content(&self, queue: &Listed) -> Vec<(String, Message)> {
        let mut content = Vec::new();
        for (tool, has_any) in [
            ("search", queue.messages > queue.messages_unacknowledged),
            ("unacked", queue.messages_unacknowledged > 0),
        ] {
            if !has_any {
                continue;
            }
            let source = (VHOSTS[0], &*queue.name);
            let query = json!({"limit": 1000});
            let page = message_tool(&self.world, ENTRY, source, tool, query).await;
            let page = page.unwrap_or_else(|error| trace::fail("a search fails", error));
            let shown = page["messages"].as_array().expect("a list");
            content.extend(shown.iter().map(|shown| read_message(&queue.name, shown)));
        }
        content
    }
}

fn read_message(queue: &str, shown: &Value) -> (String, Message) {
    let payload = shown["payload"].as_str().unwrap_or_default();
    let (number, cell) = payload.trim_end().split_once(' ').expect("a cell's body");
    let place = match (queue, shown["state"].as_str().unwrap_or_default()) {
        ("target" | "full" | "distant", "ready") => Place::Target,
        ("parked", "ready") => Place::Parked,
        ("moved", "ready") => Place::Moved,
        (_, "ready") => Place::Ready,
        (_, "unacked") => Place::Unacked,
        (_, "retrying") => Place::Retrying,
        (_, "delayed") => Place::Delayed,
        (_, "stuck") => Place::Stuck,
        (_, other) => trace::fail("the table lacks a state that a search shows", other),
    };
    let death = &shown["death"];
    let is_shown =
        |reason: &DeadReason| death["queue"] == cell && death["reason"] == reason.as_str();
    let message = Message {
        number: number.parse().expect("a message's number"),
        place,
        death: REASONS.into_iter().find(is_shown),
    };
    (cell.to_owned(), message)
}

impl Display for Census {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.life)?;
        let Counts {
            messages,
            ready,
            unacked,
            retrying,
            stuck,
        } = self.counts;
        for (column, count) in [
            ("messages", messages),
            ("ready", ready),
            ("unacked", unacked),
            ("delayed", retrying),
            ("dlx", stuck),
        ] {
            if count > 0 {
                write!(f, " {column}={count}")?;
            }
        }
        for message in &self.messages {
            write!(f, " {}:{:?}", message.number, message.place)?;
            if let Some(reason) = message.death {
                write!(f, "({})", reason.as_str())?;
            }
        }
        Ok(())
    }
}

impl Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "reply {:?}; ", self.reply)?;
        if let Some(commit) = self.commit {
            write!(f, "commit {commit:?}; ")?;
        }
        write!(f, "then {}; released {}", self.after, self.released)
    }
}
