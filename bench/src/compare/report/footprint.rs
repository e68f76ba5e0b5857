//! The table of memory, backlogs and start-up times.

use super::{LIMITS, NOT_MEASURED, Report};
use crate::compare::spread::ratio;

/// What is shown of each scenario: title, where it stands in a report, and whether more is better.
type Metric = (&'static str, &'static str, bool);

/// Of idle, backlog, startup and churn lines.
const OTHER: [Metric; 19] = [
    ("memory before, KiB", "before.rss_kib", false),
    ("memory after, KiB", "after.rss_kib", false),
    ("each, KiB", "rss_kib_each", false),
    ("each, anonymous KiB", "anon_kib_each", false),
    ("CPU, % of a core", "cpu_percent", false),
    ("queues", "queues", true),
    ("set up, s", "setup_s", false),
    ("set up, each second", "setup_per_s", true),
    ("fill, msg/s", "fill.rate_per_s", true),
    (
        "fill, broker CPU s/million",
        "fill.broker_cpu_per_million",
        false,
    ),
    ("memory when full, KiB", "full.rss_kib", false),
    ("memory per message, B", "rss_bytes_per_message", false),
    (
        "anonymous memory per message, B",
        "anon_bytes_per_message",
        false,
    ),
    ("drain, msg/s", "drain.rate_per_s", true),
    (
        "drain, broker CPU s/million",
        "drain.broker_cpu_per_million",
        false,
    ),
    ("accepts connections after, s", "accepts_s", false),
    ("queue is there after, s", "ready_s", false),
    ("memory after the start, KiB", "memory.rss_kib", false),
    ("the most there can be, msg/s", "rate_per_s", true),
];

impl Report<'_> {
    pub(super) fn footprint(&mut self) {
        let others = self.scenarios(|r| {
            let known = ["run", "rpc", "churn"]
                .iter()
                .any(|c| r.command.starts_with(c));
            !known && !r.broker.starts_with("limit")
        });
        if others.is_empty() {
            return;
        }
        self.line("## Memory, backlog, start-up\n");
        self.line("What is idle moves and writes nothing: limits stand beside rates.\n");
        self.line(
            "| scenario | figure | broker | a confirm | value | × | of the limits | integrity |",
        );
        self.line("|---|---|---|---|---|---|---|---|");
        for scenario in others {
            let base = self.baseline().unwrap_or_default();
            for broker in self.brokers(&scenario) {
                if self.is_left_out(&scenario, &broker) {
                    self.line(&format!(
                        "| {scenario} | | {broker} | | {NOT_MEASURED} | | | |"
                    ));
                }
            }
            for (title, path, more_is_better) in OTHER {
                let base = self.spread(&scenario, &base, &[path]);
                let brokers = self.brokers(&scenario);
                let of = |broker: &String| self.spread(&scenario, broker, &[path]);
                if brokers.iter().filter_map(of).all(|s| s.high == 0.0) {
                    continue;
                }
                for broker in brokers {
                    let Some(value) = self.spread(&scenario, &broker, &[path]) else {
                        continue;
                    };
                    let ratio = if more_is_better {
                        ratio(Some(value), base)
                    } else {
                        ratio(base, Some(value))
                    };
                    let text = value.text();
                    let is_rate = path.ends_with("rate_per_s") || path == "setup_per_s";
                    // What is drained was written before.
                    let limits = if path.starts_with("drain") {
                        &["socket"][..]
                    } else {
                        &LIMITS
                    };
                    let confirm = if path.starts_with("fill") {
                        self.confirm(&scenario, &broker)
                    } else {
                        String::new()
                    };
                    let rate = is_rate.then_some(value);
                    let shares = self.shares(&scenario, &broker, rate, limits);
                    self.line(&format!(
                        "| {scenario} | {title} | {broker} | {confirm} | {text} | {ratio} | {shares} | {} |",
                        self.integrity(&scenario, &broker)
                    ));
                }
            }
        }
        self.line("");
    }
}
