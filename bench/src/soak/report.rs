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

/// Compares the waits over the limit with the stalls of the machine. It is empty without a probe.
fn stalls(samples: &[Sample], limit_us: u64) -> String {
    let longest = samples.iter().map(|sample| sample.stall_us).max();
    let Some(longest_us) = longest.filter(|us| *us > 0) else {
        return String::new();
    };
    let (mut over, mut explained) = (0, 0);
    for (at, sample) in samples.iter().enumerate() {
        if sample.wait_us > limit_us {
            // A stall and the wait that it causes may end in neighbouring samples.
            let mut near = samples.iter().take(at + 2).skip(at.saturating_sub(1));
            over += 1;
            explained += u32::from(near.any(|near| 2 * near.stall_us >= sample.wait_us));
        }
    }
    format!(
        "\nA thread of the generator that only sleeps and syncs a block stalled for up to {} ms. {over} samples had a wait over the limit; \
         in {explained} of them that thread stalled for at least half as long.\n",
        longest_us / 1000
    )
}

pub(super) fn text(
    heading: &str,
    outcome: &Outcome,
    judgements: &[Judgement],
    wait_limit_us: u64,
) -> String {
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
    text += &stalls(&outcome.under_load, wait_limit_us);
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
    let stall = line("longest stall of the machine".into(), outcome, |sample| {
        (sample.stall_us > 0).then(|| sample.stall_us as f64 / 1000.0)
    });
    let mut waits = vec![wait, stall];
    waits.retain(|line| !line.points.is_empty());
    for (file, title, unit, lines) in [
        (
            "memory",
            "Memory",
            "MiB",
            node_lines(outcome, |sample| &sample.memory),
        ),
        ("disk", "Disk", "MiB", disk),
        ("latency", "The well-behaved client", "ms", waits),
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

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(milliseconds: &[(u64, u64)]) -> Vec<Sample> {
        let sample = |&(wait, stall): &(u64, u64)| Sample {
            wait_us: wait * 1000,
            stall_us: stall * 1000,
            ..Sample::default()
        };
        milliseconds.iter().map(sample).collect()
    }

    #[test]
    fn only_a_nearby_stall_explains_a_wait() {
        let text = stalls(&samples(&[(5, 200), (400, 1), (5, 1), (300, 140)]), 250_000);
        assert!(text.contains("up to 200 ms. 2 samples"), "{text}");
        assert!(text.contains("in 1 of them"), "{text}");
        assert_eq!(stalls(&samples(&[(400, 0)]), 250_000), "");
    }
}
