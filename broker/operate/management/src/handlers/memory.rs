//! A node's memory, in RabbitMQ's categories.

use serde_json::{Map, Value, json};

use super::cluster::member;
use crate::call::Call;
use crate::reply::Result;

/// RabbitMQ's reply for a node that does not answer.
const UNKNOWN: &str = "not_available";

/// RabbitMQ's memory categories that are always 0 here. Programs expect all of them.
const PARTS_OF_MEMORY: &[&str] = &[
    "connection_readers",
    "connection_writers",
    "connection_channels",
    "quorum_queue_procs",
    "quorum_queue_dlx_procs",
    "stream_queue_procs",
    "stream_queue_replica_reader_procs",
    "stream_queue_coordinator_procs",
    "plugins",
    "metadata_store",
    "other_proc",
    "metrics",
    "mgmt_db",
    "mnesia",
    "quorum_ets",
    "metadata_store_ets",
    "other_ets",
    "code",
    "atom",
    "allocated_unused",
    "reserved_unallocated",
];

/// RabbitMQ's categories that have a value here, each with the uses of `memory_breakdown` in it.
/// RabbitMQ counts message bodies as `binary`.
const CATEGORIES: [(&str, &[&str]); 6] = [
    (
        "binary",
        &[
            "message_bodies",
            "read_ahead",
            "remote_deliveries",
            "transactions",
        ],
    ),
    ("queue_procs", &["queues", "deduplication", "message_keys"]),
    ("msg_index", &["queue_index"]),
    ("connection_other", &["connections"]),
    ("other_system", &["other"]),
    ("mapped_files", &["mapped_files"]),
];

/// The holders of message bodies, as RabbitMQ's `binary` names them.
const HOLDERS: [(&str, &[&str]); 2] = [
    ("queue_procs", &["message_bodies", "read_ahead"]),
    ("connection_other", &["remote_deliveries", "transactions"]),
];

/// A node's resident memory in bytes, by the uses of `memory_breakdown`.
struct Memory(Vec<(&'static str, u64)>);

impl Memory {
    /// Asks the node in the path. Returns `None` if it does not answer.
    fn of(call: &Call) -> Result<Option<Memory>> {
        let options = json!({"node": member(call)?, "timeout": "5"});
        let request = json!({"v": 1, "verb": "memory_breakdown", "options": options});
        let reply = call.api.commands.run(request.to_string().as_bytes());
        let reply = reply.unwrap_or_default();
        Ok(reply.pointer("/ok/report/value").map(|parts| {
            let uses = CATEGORIES.iter().flat_map(|(_, uses)| *uses);
            let bytes = |part: &str| parts[part]["bytes"].as_u64().unwrap_or(0);
            Memory(uses.map(|part| (*part, bytes(part))).collect())
        }))
    }

    fn sum(&self, uses: &[&str]) -> u64 {
        let own = self.0.iter().filter(|(name, _)| uses.contains(name));
        own.map(|(_, bytes)| bytes).sum()
    }

    fn total(&self) -> u64 {
        self.0.iter().map(|(_, bytes)| bytes).sum()
    }

    /// The categories that have a value here, with their bytes.
    fn categories(&self) -> [(&'static str, u64); CATEGORIES.len()] {
        CATEGORIES.map(|(name, uses)| (name, self.sum(uses)))
    }

    /// All of RabbitMQ's categories and `mapped_files`, converted by `scale`.
    fn parts(&self, scale: impl Fn(u64) -> u64) -> Map<String, Value> {
        let all = PARTS_OF_MEMORY.iter().map(|part| (*part, 0));
        all.chain(self.categories())
            .map(|(part, bytes)| (part.to_owned(), json!(scale(bytes))))
            .collect()
    }

    fn absolute(&self) -> Value {
        let (mut memory, total) = (self.parts(|bytes| bytes), self.total());
        memory.insert("strategy".to_owned(), json!("anonymous"));
        let allocated = total - self.sum(&["mapped_files"]);
        let total = json!({"rss": total, "allocated": allocated, "erlang": 0});
        memory.insert("total".to_owned(), total);
        Value::Object(memory)
    }

    fn binary(&self) -> Value {
        let holders = HOLDERS.map(|(name, uses)| (name.to_owned(), json!(self.sum(uses))));
        Value::Object(holders.into_iter().collect())
    }
}

/// The uses of `memory_breakdown`, added up to those of RabbitMQ's categories that have a value.
pub fn memory_categories(uses: Vec<(&'static str, u64)>) -> Vec<(&'static str, u64)> {
    Memory(uses).categories().into()
}

/// Adds `memory` and `binary` to a node, if the query asks for them.
pub(super) fn put_asked(call: &Call, node: &mut Value) -> Result<()> {
    if call.is_set("memory") || call.is_set("binary") {
        let used = Memory::of(call)?;
        if call.is_set("memory") {
            node["memory"] = used.as_ref().map_or(json!(UNKNOWN), Memory::absolute);
        }
        if call.is_set("binary") {
            node["binary"] = used.as_ref().map_or(json!(UNKNOWN), Memory::binary);
        }
    }
    Ok(())
}

pub fn memory(call: &Call) -> Result {
    let memory = Memory::of(call)?.map_or(json!(UNKNOWN), |used| used.absolute());
    call.one(json!({"memory": memory}))
}

/// A node's memory breakdown in percent.
pub(crate) fn relative_memory(call: &Call) -> Result {
    let Some(used) = Memory::of(call)? else {
        return call.one(json!({"memory": UNKNOWN}));
    };
    let total = used.total().max(1);
    let mut memory = used.parts(|bytes| (bytes * 100 + total / 2) / total);
    memory.insert("total".to_owned(), json!(100));
    call.one(json!({"memory": memory}))
}
