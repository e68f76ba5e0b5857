//! The table of objects that are created and deleted.

use serde_json::Value;

use super::{Report, distinct};
use crate::compare::record::Record;
use crate::compare::spread::{Spread, cell, ratio, short};

impl Report<'_> {
    pub(super) fn churn(&mut self) {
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
