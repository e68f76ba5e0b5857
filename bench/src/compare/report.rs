//! The report: medians, spreads and ratios, as Markdown.

use std::collections::HashSet;
use std::fmt::Write;

use serde_json::Value;

use super::plot::Plot;
use super::record::Record;
use super::spread::{Spread, cell, kib_to_mib, ratio, short};
use crate::flags::Flags;

/// What is shown of each scenario: title, where it stands in a report, and whether more is better.
type Metric = (&'static str, &'static str, bool);

/// Of idle, backlog, startup and churn lines.
const OTHER: [Metric; 18] = [
    ("memory before, KiB", "before.rss_kib", false),
    ("memory after, KiB", "after.rss_kib", false),
    ("each, KiB", "rss_kib_each", false),
    ("each, anonymous KiB", "anon_kib_each", false),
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

/// What a message waits for before it is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sent {
    Scheduled,
    Answered,
    Bounded,
    Unbounded,
}

impl Sent {
    /// In a load with these flags.
    fn of(command: &str) -> Sent {
        let mut flags = Flags::new(Flags::from_line(command));
        let mut has = |name: &str| flags.count(name, 0).is_ok_and(|n| n > 0);
        if has("rate") {
            Sent::Scheduled
        } else if command.starts_with("rpc") || has("confirm-window") {
            Sent::Answered
        } else if has("under-way") {
            Sent::Bounded
        } else {
            Sent::Unbounded
        }
    }

    /// In the table, and what that means.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Sent::Scheduled => (
                "on schedule",
                "at a fixed rate. Latency counts from when a message was due, so that a stall is in all that it delays",
            ),
            Sent::Answered => (
                "after answers",
                "a closed loop: as soon as confirms or replies make room. A stall delays what is under way then; what would have been sent \
                 meanwhile is in no latency",
            ),
            Sent::Bounded => (
                "after deliveries",
                "as soon as others have been delivered: so many are under way all the time, and latency is how long the broker takes for these",
            ),
            Sent::Unbounded => (
                "at once",
                "as fast as the socket takes it. What the broker does not deliver as fast piles up, and latency is the length of that queue",
            ),
        }
    }
}

/// Stands where figures would.
const NOT_MEASURED: &str = "not measured";

/// What rates are given as shares of.
const LIMITS: [&str; 3] = ["socket", "relay", "disk"];

/// What the others are compared with, if it takes part; else the last broker is.
const REFERENCE: &str = "RabbitMQ";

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

struct Report<'a> {
    records: &'a [Record],
    out: String,
}

/// The report on `records`, with links to `plots`, which are in a folder beside it.
pub fn markdown(records: &[Record], plots: &[Plot], folder: &str) -> String {
    let mut report = Report {
        records,
        out: String::new(),
    };
    report.head();
    report.throughput();
    report.fairness();
    report.others();
    report.churn();
    report.failures();
    report.plots(plots, folder);
    report.commands();
    report.out
}

impl Report<'_> {
    fn line(&mut self, text: &str) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.out, "{text}");
    }

    fn head(&mut self) {
        self.line("# Brokers side by side\n");
        self.line(
            "Broker and load generator share the machine. Figures are medians over the rounds, with \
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

    /// What is run in a scenario.
    fn command(&self, scenario: &str) -> &str {
        let mut of = self.records.iter().filter(|r| r.scenario == scenario);
        of.next().map_or("", |record| record.command.as_str())
    }

    /// What a confirm of `broker` means in a scenario.
    fn confirm(&self, scenario: &str, broker: &str) -> String {
        let command = self.command(scenario);
        let has = |word: &str| command.split_whitespace().any(|w| w == word);
        let none = has("--confirm-window") && command.contains("--confirm-window 0");
        if broker.starts_with("limit") || none || !(has("--confirm-window") || has("rpc")) {
            return String::new();
        }
        let which = usize::from(!(has("--durable") && has("--persistent")));
        let about = |r: &&Record| r.scenario.is_empty() && r.broker == broker;
        let about = self.records.iter().find(about);
        let words = about.and_then(|r| r.value("confirm")?.get(which)?.as_str());
        words.unwrap_or_default().to_owned()
    }

    /// Names of scenarios whose reports satisfy `of`, in order of appearance.
    fn scenarios(&self, of: impl Fn(&Record) -> bool) -> Vec<String> {
        let records = self.records.iter();
        let wanted = records.filter(|r| !r.scenario.is_empty() && of(r));
        distinct(wanted.map(|r| r.scenario.clone()))
    }

    /// Brokers first as they were given, limits after.
    fn brokers(&self, scenario: &str) -> Vec<String> {
        let facts = self.records.iter();
        let facts = facts.filter(|r| r.scenario.is_empty() && !r.broker.is_empty());
        let measured = self.records.iter().filter(|r| r.scenario == scenario);
        distinct(facts.chain(measured).map(|r| r.broker.clone()))
    }

    fn baseline(&self) -> Option<String> {
        let mut brokers: Vec<&str> = Vec::new();
        let fact = |r: &&Record| r.scenario.is_empty() && !r.broker.is_empty();
        brokers.extend(self.records.iter().filter(fact).map(|r| r.broker.as_str()));
        let reference = brokers
            .iter()
            .find(|b| **b == REFERENCE)
            .or(brokers.last())?;
        Some((*reference).to_owned())
    }

    /// Whether a load's faults were looked for, and what was found.
    fn integrity(&self, scenario: &str, broker: &str) -> String {
        let mine = |r: &&Record| r.scenario == scenario && r.broker == broker;
        let measured = self.records.iter().filter(mine);
        let verdicts: Vec<_> = measured.filter_map(Record::faults).collect();
        let found = verdicts.iter().flatten();
        let found: Vec<String> = found.map(|(what, n)| format!("{n} {what}")).collect();
        match (verdicts.is_empty(), found.is_empty()) {
            (true, _) => String::new(),
            (_, true) => "clean".to_owned(),
            _ => format!("FAULTY: {}", found.join(", ")),
        }
    }

    fn spread(&self, scenario: &str, broker: &str, paths: &[&str]) -> Option<Spread> {
        let mine = |r: &&Record| r.scenario == scenario && r.broker == broker;
        let number = |r: &Record| paths.iter().find_map(|path| r.number(path));
        Spread::of(
            self.records
                .iter()
                .filter(mine)
                .filter_map(number)
                .collect(),
        )
    }

    /// How many rounds gave a figure.
    fn rounds(&self, scenario: &str, broker: &str) -> usize {
        let mine = |r: &&Record| r.scenario == scenario && r.broker == broker;
        let measured = self.records.iter().filter(mine);
        let has_figures = |r: &&Record| r.error.is_none() && r.left_out.is_none();
        measured.filter(has_figures).count()
    }

    /// Whether nobody tried to measure it.
    fn is_left_out(&self, scenario: &str, broker: &str) -> bool {
        let mut mine = self
            .records
            .iter()
            .filter(|r| r.scenario == scenario && r.broker == broker);
        mine.any(|r| r.left_out.is_some())
    }

    fn throughput(&mut self) {
        let loads =
            self.scenarios(|r| r.command.starts_with("run") || r.command.starts_with("rpc"));
        if loads.is_empty() {
            return;
        }
        self.line("## Throughput and latency\n");
        self.line(
            "| scenario | broker | rounds | sent | a confirm | msg/s or calls/s | × | broker CPU s/million | ÷ | p50 µs | p99 µs \
             | of the limits | peak MiB | its own at the end, MiB | generator CPU s/million | taken by the host, s | integrity |",
        );
        self.line("|---|---|--:|---|---|---|---|---|---|---|---|---|---|---|---|---|---|");
        let mut ways: Vec<Sent> = Vec::new();
        for scenario in loads {
            let sent = Sent::of(self.command(&scenario));
            ways.push(sent);
            let rate = ["outcome.rate_per_s", "rate_per_s"];
            let cpu = ["outcome.broker_cpu_per_million", "cpu_per_million"];
            let base = self.baseline().unwrap_or_default();
            let base_rate = self.spread(&scenario, &base, &rate);
            let base_cpu = self.spread(&scenario, &base, &cpu);
            for broker in self.brokers(&scenario) {
                let get = |paths: &[&str]| self.spread(&scenario, &broker, paths);
                let (my_rate, my_cpu) = (get(&rate), get(&cpu));
                let latency = |p: &str| cell(self.latency(&scenario, &broker, p));
                let shares = [
                    self.shares(&scenario, &broker, my_rate, &LIMITS),
                    self.share_of_round_trips(&scenario, &broker),
                ];
                let shares: Vec<String> = shares.into_iter().filter(|s| !s.is_empty()).collect();
                let row = format!(
                    "| {scenario} | {broker} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} |",
                    self.rounds(&scenario, &broker),
                    match broker.starts_with("limit") {
                        true => "",
                        false => sent.words().0,
                    },
                    self.confirm(&scenario, &broker),
                    match my_rate {
                        None if self.is_left_out(&scenario, &broker) => NOT_MEASURED.to_owned(),
                        rate => cell(rate),
                    },
                    ratio(my_rate, base_rate),
                    cell(my_cpu),
                    ratio(base_cpu, my_cpu),
                    latency("p50_us"),
                    latency("p99_us"),
                    shares.join(", "),
                    cell(get(&["outcome.broker_memory.peak_kib"]).map(kib_to_mib)),
                    cell(get(&["outcome.broker_memory.anon_kib"]).map(kib_to_mib)),
                    cell(get(&["outcome.generator_cpu_per_million"])),
                    cell(get(&["outcome.stolen_s"])),
                    self.integrity(&scenario, &broker)
                );
                self.line(&row);
            }
        }
        self.line("\nWhen a message is sent:\n");
        // Confirms and replies have the same words.
        for (word, meaning) in distinct(ways.into_iter().map(Sent::words)) {
            self.line(&format!("- {word}: {meaning}."));
        }
        self.line("");
        self.line("Latency is publish to confirm where there are confirms, else publish to delivery; of a call for RPC; of one write with its fdatasync for the disk; there and back for the round trip. What the host took from the processors is in the latencies. \
             The peak of memory has mapped files in it, as Leveret's journal, which the system takes back as it needs them; what is a broker's own does not.\n");
    }

    /// The figures of calls beside a bulk load, and of consumers beside unbounded publishers.
    fn fairness(&mut self) {
        let scenarios = self.scenarios(|r| {
            let is_unbounded = Sent::of(&r.command) == Sent::Unbounded;
            r.number("outcome.bulk_per_s").is_some()
                || is_unbounded && r.number("outcome.consumed_percent").is_some()
        });
        if scenarios.is_empty() {
            return;
        }
        self.line("## Fairness\n");
        self.line("| scenario | broker | p95 µs | consumed while publishing, % | bulk msg/s |");
        self.line("|---|---|---|---|---|");
        for scenario in scenarios {
            for broker in self
                .brokers(&scenario)
                .iter()
                .filter(|b| !b.starts_with("limit"))
            {
                let paths = [
                    "outcome.end_to_end.p95_us",
                    "outcome.consumed_percent",
                    "outcome.bulk_per_s",
                ];
                let cells = paths.map(|path| cell(self.spread(&scenario, broker, &[path])));
                self.line(&format!(
                    "| {scenario} | {broker} | {} |",
                    cells.join(" | ")
                ));
            }
        }
        self.line("");
    }

    /// What the last party waits for: the call, or the confirm, or the delivery.
    fn latency(&self, scenario: &str, broker: &str, p: &str) -> Option<Spread> {
        let call = format!("outcome.end_to_end.{p}");
        let confirm = format!("outcome.confirm.{p}");
        let (sync, trip) = (format!("sync.{p}"), format!("round_trip.{p}"));
        let first = if self.command(scenario).starts_with("rpc") {
            [&call, &confirm]
        } else {
            [&confirm, &call]
        };
        self.spread(scenario, broker, &[first[0], first[1], &sync, &trip])
    }

    /// How much of the median latency is the way there and back, where clients wait for each message.
    fn share_of_round_trips(&self, scenario: &str, broker: &str) -> String {
        let latency = |of: &str| self.latency(scenario, of, "p50_us");
        let waits = latency(broker).filter(|_| !broker.starts_with("limit"));
        let trip = latency("limit: round trip").and_then(|_| self.least_trip_us(scenario));
        let (Some(waits), Some(trip_us)) = (waits, trip) else {
            return String::new();
        };
        // A call goes to the server and its reply comes back, each over the broker.
        let trips = if self.command(scenario).starts_with("rpc") {
            2.0
        } else {
            1.0
        };
        let percent = 100.0 * trips * trip_us / waits.median;
        format!("round trip {} %", short(percent))
    }

    /// The best round trip of all rounds with messages as large as in `scenario`, or larger: a smaller one takes no longer.
    fn least_trip_us(&self, scenario: &str) -> Option<f64> {
        let trips = || {
            let trips = self.records.iter();
            trips.filter(|r| r.broker == "limit: round trip")
        };
        let size = |r: &Record| r.number("message_bytes").unwrap_or_default();
        let mine = trips().find(|r| r.scenario == scenario).map(size)?;
        let others = trips().filter(|r| size(r) >= mine);
        let medians = others.filter_map(|r| r.number("round_trip.p50_us"));
        medians.min_by(f64::total_cmp)
    }

    /// The rate as a share of each limit that was measured beside it.
    fn shares(
        &self,
        scenario: &str,
        broker: &str,
        rate: Option<Spread>,
        limits: &[&str],
    ) -> String {
        let Some(rate) = rate.filter(|_| !broker.starts_with("limit")) else {
            return String::new();
        };
        let is_scheduled = Sent::of(self.command(scenario)) == Sent::Scheduled;
        let share = |limit: &str| {
            // The stand-in keeps to the same schedule.
            if limit == "relay" && is_scheduled {
                return None;
            }
            let paths = ["outcome.rate_per_s", "rate_per_s"];
            let most = self.spread(scenario, &format!("limit: {limit}"), &paths)?;
            // A request and its reply go through the socket.
            let is_call = limit == "socket" && self.command(scenario).starts_with("rpc");
            let messages = if is_call { 2.0 } else { 1.0 };
            // The best round: in the others something else was at work.
            let percent = 100.0 * messages * rate.median / most.high;
            Some(format!("{limit} {} %", short(percent)))
        };
        limits
            .iter()
            .filter_map(|limit| share(limit))
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn others(&mut self) {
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
                    let ratio = match more_is_better {
                        true => ratio(Some(value), base),
                        false => ratio(base, Some(value)),
                    };
                    let text = value.text();
                    let is_rate = path.ends_with("rate_per_s") || path == "setup_per_s";
                    // What is drained was written before.
                    let limits = match path.starts_with("drain") {
                        true => &["socket"][..],
                        false => &LIMITS,
                    };
                    let confirm = match path.starts_with("fill") {
                        true => self.confirm(&scenario, &broker),
                        false => String::new(),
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

    fn churn(&mut self) {
        let records = self.records;
        let is_churn = |r: &&Record| r.command.starts_with("churn");
        let trips = records.iter().filter(is_churn);
        let trips = trips.filter_map(|r| r.number("round_trip.p50_us"));
        let trip_us = trips.min_by(f64::total_cmp);
        let mut rows: Vec<(&str, &str, &Value)> = Vec::new();
        for record in records.iter().filter(is_churn) {
            let all = record.value("rows").and_then(Value::as_array);
            for row in all.into_iter().flatten() {
                let kind = row.get("kind").and_then(Value::as_str).unwrap_or_default();
                rows.push((kind, &record.broker, row));
            }
        }
        if rows.is_empty() {
            return;
        }
        self.line("## Churn\n");
        if let Some(trip_us) = trip_us {
            self.line(&format!(
                "Each waits for its answers. One alone, over loopback to another thread and back, takes {} µs: the share is theirs of the median latency. Nothing is \
                 written to disk but with `--durable`.\n",
                short(trip_us)
            ));
        }
        self.line(
            "| what is made and unmade | broker | per second | × | p50 µs | p99 µs | of the limits | broker CPU s/million | ÷ | integrity |",
        );
        self.line("|---|---|---|---|---|---|---|---|---|---|");
        let base = self.baseline().unwrap_or_default();
        for kind in distinct(rows.iter().map(|(kind, ..)| *kind)) {
            let of = |broker: &str, path: &[&str]| {
                let mine = rows.iter().filter(|(k, b, _)| (*k, *b) == (kind, broker));
                let number = |row: &Value| {
                    path.iter()
                        .try_fold(row, |value, key| value.get(key))?
                        .as_f64()
                };
                Spread::of(mine.filter_map(|(_, _, row)| number(row)).collect())
            };
            let of_kind = rows.iter().filter(|(k, ..)| *k == kind);
            for broker in distinct(of_kind.map(|(_, broker, _)| *broker)) {
                let (rate, cpu) = (
                    of(broker, &["per_s"]),
                    of(broker, &["broker_cpu_per_million"]),
                );
                let p50_us = of(broker, &["latency", "p50_us"]);
                let share = trip_us.zip(p50_us).map_or(String::new(), |(trip, p50)| {
                    let percent = 100.0 * answers(kind) * trip / p50.median;
                    format!("round trip {} %", short(percent))
                });
                let verdict = match of(broker, &["faults"]).map(|faults| faults.high) {
                    None => String::new(),
                    Some(0.0) => "clean".to_owned(),
                    Some(faults) => format!("FAULTY: {faults}"),
                };
                self.line(&format!(
                    "| {kind} | {broker} | {} | {} | {} | {} | {share} | {} | {} | {verdict} |",
                    cell(rate),
                    ratio(rate, of(&base, &["per_s"])),
                    cell(p50_us),
                    cell(of(broker, &["latency", "p99_us"])),
                    cell(cpu),
                    ratio(of(&base, &["broker_cpu_per_million"]), cpu),
                ));
            }
        }
        self.line("");
    }

    fn failures(&mut self) {
        let records = self.records;
        let mut reasons: Vec<(&str, Vec<String>)> = Vec::new();
        for record in records {
            let Some(why) = &record.left_out else {
                continue;
            };
            let what = format!("{} on {}", record.scenario, record.broker);
            match reasons.iter_mut().find(|(known, _)| known == why) {
                Some((_, all)) => all.push(what),
                None => reasons.push((why, vec![what])),
            }
        }
        for (why, all) in reasons {
            let all = all.join(", ");
            self.line(&format!("- Not measured, as {why}: {all}."));
        }
        for record in records.iter().filter(|r| r.error.is_some()) {
            let error = record.error.clone().unwrap_or_default();
            let (scenario, broker) = (&record.scenario, &record.broker);
            let round = record.round + 1;
            self.line(&format!(
                "- FAILED: {scenario} on {broker}, round {round}: {error}"
            ));
        }
    }

    fn plots(&mut self, plots: &[Plot], folder: &str) {
        if plots.is_empty() {
            return;
        }
        self.line("\n## Plots\n");
        for Plot { file, title, .. } in plots {
            self.line(&format!("![{title}]({folder}/{file})"));
        }
    }

    fn commands(&mut self) {
        self.line("\n## Commands\n");
        self.line("```");
        for scenario in self.scenarios(|r| !r.command.is_empty()) {
            let command = self.records.iter().find(|r| r.scenario == scenario);
            let command = command.map(|r| r.command.clone()).unwrap_or_default();
            self.line(&format!("{scenario:<28} leveret-bench {command}"));
        }
        self.line("```");
    }
}

/// Each once, in the order in which they appear.
fn distinct<T: PartialEq>(all: impl Iterator<Item = T>) -> Vec<T> {
    all.fold(Vec::new(), |mut seen, one| {
        if !seen.contains(&one) {
            seen.push(one);
        }
        seen
    })
}

/// For how many answers a client waits, one after the other, in one operation of a churn.
fn answers(kind: &str) -> f64 {
    match kind {
        // SYN, and then connection.start, tune, open-ok and close-ok, and channel.open-ok.
        "connections" => 6.0,
        "redeclares" => 1.0,
        _ => 2.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn record(broker: &str, round: usize, rate: f64, cpu: f64, lost: u64) -> Record {
        let integrity = json!({"lost": lost, "duplicated": 0, "reordered": 0, "misrouted": 0,
            "corrupted": 0});
        Record {
            broker: broker.into(),
            scenario: "s".into(),
            command: "run --size 16 --durable --persistent --confirm-window 1".into(),
            round,
            report: json!({"outcome": {"rate_per_s": rate, "broker_cpu_per_million": cpu,
                "integrity": integrity}}),
            error: None,
            left_out: None,
        }
    }

    #[test]
    fn medians_spreads_ratios_and_faults() {
        let mut records = vec![
            Record::about("A", "1", "", ["synced", ""]),
            Record::about("B", "2", "", ["", ""]),
        ];
        for (round, rate) in [3000.0, 1000.0, 2000.0].into_iter().enumerate() {
            records.push(record("A", round, rate, 2.0, 0));
            records.push(record("B", round, 500.0, 8.0, u64::from(round == 1)));
        }
        let text = markdown(&records, &[], "");
        assert!(
            text.contains("| s | A | 3 | after answers | synced | 2,000 (1,000–3,000) | 4.00× | 2.00 | 4.00× |"),
            "{text}"
        );
        assert!(
            text.contains("| s | B | 3 | after answers |  | 500 | 1.00× | 8.00 | 1.00× |"),
            "{text}"
        );
        assert_eq!(text.matches("FAULTY").count(), 1, "{text}");
        assert_eq!(text.matches("| clean |").count(), 1, "{text}");
    }

    #[test]
    fn a_backlog_has_its_confirms_and_its_verdicts() {
        let of = |broker: &str, unconfirmed: u64| Record {
            command: "backlog --durable --persistent --confirm-window 10 --drain-all".into(),
            report: json!({
                "fill": {"rate_per_s": 10.0, "integrity": {"unconfirmed": unconfirmed}},
                "drain": {"rate_per_s": 20.0, "integrity": {"expected": 5}},
            }),
            ..record(broker, 0, 0.0, 0.0, 0)
        };
        let about = Record::about("A", "1", "", ["synced", ""]);
        let text = markdown(&[about, of("A", 0), of("B", 4)], &[], "");
        let rows = [
            "| s | fill, msg/s | A | synced | 10.0 | 1.00× |  | clean |",
            "| s | drain, msg/s | A |  | 20.0 | 1.00× |  | clean |",
            "| s | fill, msg/s | B |  | 10.0 | 1.00× |  | FAULTY: 4 unconfirmed |",
        ];
        assert!(rows.iter().all(|row| text.contains(row)), "{text}");
    }

    #[test]
    fn what_a_message_waits_for_is_told() {
        assert_eq!(Sent::of("rpc --rate 10"), Sent::Scheduled);
        assert_eq!(Sent::of("rpc"), Sent::Answered);
        assert_eq!(Sent::of("run --confirm-window 1"), Sent::Answered);
        let bounded = Sent::of("run --confirm-window 0 --under-way 10k");
        assert_eq!(bounded, Sent::Bounded);
        assert_eq!(Sent::of("run --size 16"), Sent::Unbounded);
    }

    #[test]
    fn what_a_signal_ended_is_marked() {
        let whole = [Record::about("A", "1", "", ["", ""])];
        assert!(!markdown(&whole, &[], "").contains("Incomplete"));
        let ended = [&whole[..], &[Record::incomplete("a signal came")]].concat();
        let text = markdown(&ended, &[], "");
        assert!(text.contains("**Incomplete: a signal came.**"), "{text}");
        assert!(!text.contains("- Machine"), "{text}");
    }

    #[test]
    fn churn_has_its_limit_and_its_verdict() {
        let row = |faults: u64| {
            json!({"rows": [{"kind": "queues", "per_s": 5000.0, "faults": faults,
                "latency": {"p50_us": 200.0, "p99_us": 400.0}}]})
        };
        let churn = |broker: &str, report: Value| Record {
            command: "churn --time 3".into(),
            report,
            ..record(broker, 0, 0.0, 0.0, 0)
        };
        let trip = json!({"round_trip": {"p50_us": 20.0}});
        let records = [
            churn("A", row(0)),
            churn("B", row(1)),
            churn("limit: round trip", trip),
        ];
        let text = markdown(&records, &[], "");
        let wanted = "| queues | A | 5,000 |  | 200 | 400 | round trip 20.0 % |  |  | clean |";
        assert!(text.contains(wanted), "{text}");
        assert!(text.contains("| FAULTY: 1 |"), "{text}");
    }

    #[test]
    fn a_round_trip_has_its_latencies_and_is_explained() {
        let mut trip = record("limit: round trip", 0, 0.0, 0.0, 0);
        trip.report =
            json!({"rate_per_s": 50_000.0, "round_trip": {"p50_us": 19.0, "p99_us": 31.0}});
        let mut broker = record("A", 0, 5000.0, 2.0, 0);
        broker.report["outcome"]["confirm"] = json!({"p50_us": 190.0, "p99_us": 400.0});
        let text = markdown(&[broker.clone(), trip.clone()], &[], "");
        assert!(text.contains("| 190 | 400 | round trip 10.0 % |"), "{text}");
        // A call takes two.
        broker.report["outcome"]["end_to_end"] = json!({"p50_us": 380.0, "p99_us": 500.0});
        broker.command = "rpc".into();
        let calls = markdown(&[broker, trip], &[], "");
        assert!(
            calls.contains("| 380 | 500 | round trip 10.0 % |"),
            "{calls}"
        );
        let row = text
            .lines()
            .find(|l| l.starts_with("| s | limit: round trip |"));
        assert!(
            row.is_some_and(|row| row.contains("| 19.0 | 31.0 |")),
            "{text}"
        );
        assert!(text.contains("- limit: round trip: "), "{text}");
    }
}
