//! The table of commands, and their help.
//!
//! `usage.txt` has paragraphs that each start with a name: that of a command, or of flags that
//! several commands share.

use crate::error::{Error, Result};
use crate::flags::Flags;
use crate::stop::Second;
use crate::{amqp10, compare, fleet, floor, mqtt, relay, scenario, soak, stream};

const USAGE: &str = include_str!("usage.txt");

pub(crate) struct Command {
    name: &'static str,
    about: &'static str,
    /// Returns false if an integrity verdict has found a fault.
    pub(crate) run: fn(Flags) -> Result<bool>,
    /// What a second signal does, if the command handles signals.
    pub(crate) second_signal: Option<Second>,
    /// The paragraphs of `usage.txt` that follow the command's own.
    shared: &'static str,
}

const EXITS: Option<Second> = Some(Second::Exits);
/// For a command that must not leave the brokers behind that it has started.
const HURRIES: Option<Second> = Some(Second::Hurries);
const AMQP_LOAD: &str = "--uri --queue-arg --broker-pid --json --quiet";

#[rustfmt::skip]
const COMMANDS: &[Command] = &[
    Command { name: "run", about: "producers, consumers, queues: rates, latencies, integrity, broker CPU and memory",
        run: scenario::run, second_signal: EXITS, shared: "quiet-client --uri --queue-arg --broker-pid --json --plots --quiet" },
    Command { name: "rpc", about: "calls and replies, shaped like oslo.messaging",
        run: scenario::rpc, second_signal: EXITS, shared: "--uri --queue-arg --broker-pid --json --plots --quiet" },
    Command { name: "idle", about: "memory and CPU of connections, queues and consumers at rest",
        run: scenario::idle, second_signal: EXITS, shared: AMQP_LOAD },
    Command { name: "backlog", about: "fills a queue, measures what that costs, and drains it",
        run: scenario::backlog, second_signal: EXITS, shared: "run --uri --queue-arg --broker-pid --json --quiet" },
    Command { name: "amqp10", about: "durable messages through AMQP 1.0",
        run: amqp10::amqp10, second_signal: EXITS, shared: "--broker-pid --json" },
    Command { name: "mqtt", about: "messages at QoS 1 through MQTT",
        run: mqtt::rate, second_signal: EXITS, shared: "--broker-pid --json" },
    Command { name: "mqtt-sessions", about: "the memory of persistent MQTT sessions",
        run: mqtt::sessions, second_signal: EXITS, shared: "--broker-pid --json" },
    Command { name: "stream", about: "RabbitMQ's stream protocol: publishing, a replay, and several readers at once",
        run: stream::stream, second_signal: EXITS, shared: "--broker-pid --json" },
    Command { name: "churn", about: "creates and deletes connections, channels, queues and bindings",
        run: scenario::churn, second_signal: EXITS, shared: AMQP_LOAD },
    Command { name: "transactions", about: "workers that consume, publish and ack in one transaction",
        run: scenario::transactions, second_signal: EXITS, shared: AMQP_LOAD },
    Command { name: "fleet", about: "an OpenStack cloud's agents: their start, calls, casts, a cold start and the loss of a node",
        run: fleet::fleet, second_signal: EXITS, shared: "--uri" },
    Command { name: "soak", about: "a seeded mix of heavy loads beside a well-behaved client; judges loss, memory, disk and stalls",
        run: soak::soak, second_signal: EXITS, shared: "--uri" },
    Command { name: "compare", about: "brokers side by side: runs a list of scenarios against each, and writes a report",
        run: compare::compare, second_signal: HURRIES, shared: "brokers" },
    Command { name: "latency", about: "finds each broker's saturation, and draws p50, p99 and p99.9 against the offered rate",
        run: compare::latency, second_signal: HURRIES, shared: "brokers" },
    Command { name: "limit", about: "what the kernel's loopback or the disk gives, without a broker",
        run: compare::limit, second_signal: None, shared: "--json" },
    Command { name: "floor", about: "the least that a replicated broker must do for a call, as a target for rpc",
        run: floor::floor, second_signal: None, shared: "" },
    Command { name: "relay", about: "a stand-in for a broker that keeps nothing, to measure the generator itself",
        run: relay::relay, second_signal: None, shared: "" },
];

/// The lines of the paragraph `name`, without its first one.
fn paragraph(name: &str) -> &'static str {
    let mut all = USAGE.split("\n\n").filter_map(|text| text.split_once('\n'));
    let found = all.find(|(title, _)| title.split(' ').next() == Some(name));
    found.map_or("", |(_, lines)| lines.trim_end())
}

impl Command {
    pub(crate) fn find(name: &str) -> Result<&'static Command> {
        let found = COMMANDS.iter().find(|command| command.name == name);
        found.ok_or_else(|| {
            Error::Usage(format!("unknown command {name:?}; see leveret-bench help"))
        })
    }

    pub(crate) fn help(&self) -> String {
        let Command { name, about, .. } = self;
        let names = [*name].into_iter().chain(self.shared.split_whitespace());
        let flags = Vec::from_iter(names.map(paragraph)).join("\n");
        let notes = paragraph("notes");
        format!("leveret-bench {name}: {about}\n\nFlags, with their defaults:\n{flags}\n\n{notes}")
    }
}

/// The help without a command.
pub(crate) fn overview() -> String {
    let line = |command: &Command| format!("  {:<15}{}\n", command.name, command.about);
    let commands = String::from_iter(COMMANDS.iter().map(line));
    format!(
        "leveret-bench: load generator for AMQP 0-9-1 brokers\n\n\
         Usage: leveret-bench COMMAND [FLAGS]\n\n{commands}\n\
         `leveret-bench COMMAND --help` lists a command's flags.\n\n{}",
        paragraph("statuses")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_paragraph_is_shown_and_none_is_missing() {
        let mut shown = vec!["notes", "statuses"];
        for command in COMMANDS {
            shown.push(command.name);
            shown.extend(command.shared.split_whitespace());
        }
        for name in &shown {
            assert_ne!(paragraph(name), "", "{name}");
        }
        for text in USAGE.split("\n\n") {
            assert!(
                shown.contains(&text.split_whitespace().next().unwrap()),
                "{text}"
            );
        }
    }
}
