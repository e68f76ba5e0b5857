//! The report: medians, spreads and ratios, as Markdown.

mod churn;
mod footprint;
mod head;
mod loads;
#[cfg(test)]
mod tests;

use std::fmt::Write;

use super::plot::Plot;
use super::record::Record;
use super::spread::Spread;

/// Stands where figures would.
const NOT_MEASURED: &str = "not measured";

/// What rates are given as shares of.
const LIMITS: [&str; 3] = ["socket", "relay", "disk"];

/// What the others are compared with, if it takes part; else the last broker is.
const REFERENCE: &str = "RabbitMQ";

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
    report.quiet_clients();
    report.footprint();
    report.churn();
    report.failures();
    report.generator_limits();
    report.plots(plots, folder);
    report.commands();
    report.out
}

impl Report<'_> {
    fn line(&mut self, text: &str) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.out, "{text}");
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
            let scenario = &record.scenario;
            let broker = &record.broker;
            let round = record.round + 1;
            self.line(&format!(
                "- FAILED: {scenario} on {broker}, round {round}: {error}"
            ));
        }
    }

    fn generator_limits(&mut self) {
        for record in self
            .records
            .iter()
            .filter(|r| !r.broker.starts_with("limit"))
        {
            if let Some(warning) = record.generator_warning() {
                let scenario = &record.scenario;
                let broker = &record.broker;
                let round = record.round + 1;
                self.line(&format!(
                    "- In {scenario} on {broker}, round {round}, {warning}."
                ));
            }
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
