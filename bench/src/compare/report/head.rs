//! The opening of a report: the machine, the brokers, and the terms that the tables use.

use std::collections::HashSet;

use serde_json::Value;

use super::Report;
use crate::compare::record::Record;

/// What the words in the column on confirms mean, and the limits. Only those that a report has are explained in it.
const TERMS: [(&str, &str); 12] = [
    (
        "synced",
        "on disk, fdatasync has returned (a persistent message on a durable queue)",
    ),
    (
        "synced or acked",
        "the same, but a message that was delivered and acknowledged before that is confirmed then",
    ),
    (
        "written or acked",
        "in a file, without fdatasync, so a power cut can lose it; or delivered and acknowledged before that",
    ),
    (
        "synced by 2 of 3",
        "on the disks of a majority of the nodes, fdatasync has returned",
    ),
    (
        "synced by all mirrors or acked",
        "on the disk of every node that is there, or delivered and acknowledged before that",
    ),
    (
        "written by 2 of 3",
        "in the files of a majority, where it survives the processes",
    ),
    ("routed", "the queues have the message in memory"),
    (
        "routed by all mirrors",
        "the queues have the message in memory, on every node that is there",
    ),
    (
        "limit: socket",
        "the same bytes through one loopback connection: each message as a publish and as its deliveries, with nobody \
         who looks at them. A broker's connections move as many; while a backlog is filled or drained, one half of them. A call is two messages",
    ),
    (
        "limit: disk",
        "bodies written over a preallocated file, one fdatasync for as many as all confirm windows together hold. Of \
         three nodes on one disk each writes all of them",
    ),
    (
        "limit: round trip",
        "a message of the same size to another thread over loopback and back, one at a time. A client waits for one until a \
         confirm is there, besides what the broker does, and for two until a call over a broker has its reply; \
         the share is theirs of the median latency",
    ),
    (
        "limit: relay",
        "a stand-in for a broker that passes bytes on, keeps none and promises nothing. It has a thread for each connection: who serves \
         several in one wakes fewer, and can pass it",
    ),
];

impl Report<'_> {
    pub(super) fn head(&mut self) {
        self.line("# Brokers side by side\n");
        self.line(
            "The machine is the load generator's. Brokers that it started share it. Figures are medians over the rounds, with \
             the lowest and highest in brackets; ratios are of medians, against \
             RabbitMQ, or without it against the last broker; above 1 is better; shares of limits are of their best round. CPU is user and system time of all the broker's processes.\n",
        );
        let records = self.records;
        let is_incomplete = |r: &&Record| r.value("incomplete").is_some();
        for record in records.iter().filter(is_incomplete) {
            let why = record.value("incomplete").and_then(Value::as_str);
            self.line(&format!("**Incomplete: {}.**\n", why.unwrap_or_default()));
        }
        let facts = records.iter().filter(|r| r.scenario.is_empty());
        for record in facts.filter(|r| !is_incomplete(r)) {
            let text = |key| match record.report.get(key) {
                Some(Value::String(s)) => s.clone(),
                Some(other) => other
                    .as_f64()
                    .map_or(other.to_string(), |n| format!("{n:.0}")),
                None => String::new(),
            };
            if record.broker.is_empty() {
                if !text("time_s").is_empty() {
                    let number = |key| record.number(key).unwrap_or_default();
                    let (time, warmup) = (number("time_s"), number("warmup_s"));
                    self.line(&format!(
                        "- A load takes {time} s, of which the first {warmup} s are not counted"
                    ));
                }
                let about = text("about");
                if !about.is_empty() {
                    self.line(&format!("- Measured: {about}"));
                }
                self.line(&format!(
                    "- Machine: {} × {}, {} GiB, Linux {}, {}; leveret-bench {}",
                    text("cores"),
                    text("processor"),
                    text("memory_gib"),
                    text("kernel"),
                    text("file_system"),
                    text("generator")
                ));
            } else {
                let (version, settings) = (text("version"), text("settings"));
                self.line(&format!("- {}: {version}; {settings}", record.broker));
            }
        }
        self.line("");
        let brokers = records.iter().map(|r| r.broker.as_str());
        let confirms = records
            .iter()
            .filter_map(|r| r.value("confirm")?.as_array());
        let confirms = confirms.flatten().filter_map(Value::as_str);
        let seen: HashSet<&str> = brokers.chain(confirms).collect();
        self.line("What a confirm means stands in each row that has confirms:\n");
        for (term, meaning) in TERMS.iter().filter(|(term, _)| seen.contains(term)) {
            self.line(&format!("- {term}: {meaning}."));
        }
        self.line("");
    }
}
