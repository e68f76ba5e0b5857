//! The tables of throughput, latency and fairness.

use super::{LIMITS, NOT_MEASURED, Report, distinct};
use crate::compare::record::Record;
use crate::compare::spread::{Spread, cell, kib_to_mib, ratio, short};
use crate::flags::Flags;

/// What a message waits for before it is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sent {
    Scheduled,
    Answered,
    Bounded,
    Unbounded,
}

impl Sent {
    /// In a load with these flags.
    pub(super) fn of(command: &str) -> Sent {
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

impl Report<'_> {
    pub(super) fn throughput(&mut self) {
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
                    if broker.starts_with("limit") {
                        ""
                    } else {
                        sent.words().0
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
    pub(super) fn fairness(&mut self) {
        let scenarios = self.scenarios(|r| {
            let is_unbounded = Sent::of(&r.command) == Sent::Unbounded;
            r.number("outcome.bulk_per_s").is_some()
                || is_unbounded && r.number("outcome.consumed_percent").is_some()
        });
        let columns = [
            ("p95 µs", "outcome.end_to_end.p95_us"),
            ("consumed while publishing, %", "outcome.consumed_percent"),
            ("bulk msg/s", "outcome.bulk_per_s"),
        ];
        self.table("Fairness", &scenarios, columns);
    }

    /// The figures of `run --quiet-client`.
    pub(super) fn quiet_clients(&mut self) {
        let columns = [
            ("confirm p99 µs", "outcome.quiet_client.confirm.p99_us"),
            ("delivery p99 µs", "outcome.quiet_client.end_to_end.p99_us"),
            ("bulk share", "outcome.quiet_client.bulk_share"),
        ];
        let scenarios = self.scenarios(|r| r.number(columns[0].1).is_some());
        self.table("Quiet client", &scenarios, columns);
    }

    /// A row for each scenario and broker. A column is a title and a path in the reports.
    fn table(&mut self, title: &str, scenarios: &[String], columns: [(&str, &str); 3]) {
        if scenarios.is_empty() {
            return;
        }
        let titles = columns.map(|(title, _)| title).join(" | ");
        self.line(&format!("## {title}\n\n| scenario | broker | {titles} |"));
        self.line("|---|---|---|---|---|");
        for scenario in scenarios {
            let brokers = self.brokers(scenario);
            for broker in brokers.iter().filter(|b| !b.starts_with("limit")) {
                let cells = columns.map(|(_, path)| cell(self.spread(scenario, broker, &[path])));
                let cells = cells.join(" | ");
                self.line(&format!("| {scenario} | {broker} | {cells} |"));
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
    pub(super) fn shares(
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
}
