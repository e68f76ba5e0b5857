//! The report of a soak run: the verdict as Markdown, and plots over time.

use std::fs;
use std::path::Path;

use super::verdict::{Judgement, Outcome};
use super::watch::Sample;
use crate::compare::{Chart, Line, Scale};
use crate::error::{Context, Result};

/// A longer line keeps the highest value of each stretch.
const POINTS_MAX: usize = 360;
const MIB: f64 = (1 << 20) as f64;

pub(super) fn text(heading: &str, outcome: &Outcome, judgements: &[Judgement]) -> String {
    let seconds = outcome.under_load.last().map_or(0.0, |sample| sample.at_s);
    let mut text = format!(
        "# Soak run of {seconds:.0} s\n\n{heading}\n\n| rule | found | verdict |\n|---|---|---|\n"
    );
    for Judgement {
        rule,
        found,
        passed,
    } in judgements
    {
        let verdict = passed.map_or(
            "not judged",
            |passed| if passed { "passed" } else { "**failed**" },
        );
        text += &format!("| {rule} | {found} | {verdict} |\n");
    }
    let episodes: Vec<_> = outcome
        .episodes
        .iter()
        .map(|(name, count)| format!("{name}: {count}"))
        .collect();
    text += &format!("\nCompleted episodes: {}.\n", episodes.join("; "));
    let alarms = outcome
        .samples()
        .filter(|sample| sample.has_alarm == Some(true))
        .count();
    let mut waits: Vec<u64> = outcome
        .under_load
        .iter()
        .map(|sample| sample.wait_us / 1000)
        .collect();
    waits.sort_unstable();
    let percentile = |percent: usize| waits.get(waits.len() * percent / 100).copied().unwrap_or(0);
    text += &format!(
        "\nOf {} samples under load, {alarms} had an alarm. The longest wait in a sample has a median of {} ms and a 99th percentile of {} ms.\n",
        waits.len(),
        percentile(50),
        percentile(99)
    );
    if !outcome.faults.is_empty() {
        // An indented block keeps the broker's texts from being read as Markdown.
        text += "\n";
        text.extend(
            outcome
                .faults
                .iter()
                .map(|fault| format!("    {}\n", fault.escape_debug())),
        );
    }
    text
}

fn line(name: String, outcome: &Outcome, value: impl Fn(&Sample) -> Option<f64>) -> Line {
    let all: Vec<(f64, f64)> = outcome
        .samples()
        .filter_map(|sample| Some((sample.at_s, value(sample)?)))
        .collect();
    let stretches = all.chunks(all.len().div_ceil(POINTS_MAX).max(1));
    let points = stretches
        .filter_map(|points| points.iter().copied().max_by(|a, b| a.1.total_cmp(&b.1)))
        .collect();
    Line { name, points }
}

fn node_lines(outcome: &Outcome, sizes: fn(&Sample) -> &[u64]) -> Vec<Line> {
    let of_node = |node: usize| {
        line(format!("node {}", node + 1), outcome, |sample| {
            Some(*sizes(sample).get(node)? as f64 / MIB)
        })
    };
    (0..sizes(&outcome.start).len()).map(of_node).collect()
}

/// Writes the report to `path`, and the plots to a folder beside it.
pub(super) fn write(path: &Path, mut text: String, outcome: &Outcome) -> Result<()> {
    let name = format!(
        "{}-plots",
        path.file_stem().unwrap_or_default().to_string_lossy()
    );
    let folder = path.with_file_name(&name);
    fs::create_dir_all(&folder).context(format!("creating {}", folder.display()))?;
    let mut disk = node_lines(outcome, |sample| &sample.disk);
    disk.push(line("live bytes, at most".into(), outcome, |sample| {
        Some(sample.live_bytes as f64 / MIB)
    }));
    let wait = line("longest wait".into(), outcome, |sample| {
        Some(sample.wait_us as f64 / 1000.0)
    });
    for (file, title, unit, lines) in [
        (
            "memory",
            "Memory",
            "MiB",
            node_lines(outcome, |sample| &sample.memory),
        ),
        ("disk", "Disk", "MiB", disk),
        ("latency", "The well-behaved client", "ms", vec![wait]),
    ] {
        let (x, y) = (Scale::Linear, Scale::Linear);
        let chart = Chart {
            title: title.into(),
            x_label: "seconds".into(),
            y_label: unit.into(),
            x,
            y,
            x_ticks: Vec::new(),
            lines,
        };
        if let Some(svg) = chart.svg() {
            fs::write(folder.join(format!("{file}.svg")), svg).context("writing a plot")?;
            text += &format!("\n![{title}]({name}/{file}.svg)\n");
        }
    }
    fs::write(path, text).context(format!("writing {}", path.display()))
}
