//! Writes the curves as Markdown, as JSON, and as one chart for each load.

use std::fs;
use std::path::Path;

use super::curve::{Curve, KEEPS_UP_SHARE, PERCENTILES, Step};
use crate::compare::plot::{Chart, Line, Scale, file_name};
use crate::compare::record::Record;
use crate::compare::spread::short;
use crate::error::{Context, Result};

/// Writes `out`, and beside it `STEM.json` and `STEM-LOAD.svg`. Prints the saturations.
pub(super) fn write(out: &Path, curves: &[Curve], machine: &Record, rounds: usize) -> Result<()> {
    let save = |path: &Path, text: String| {
        fs::write(path, text).context(format!("writing {}", path.display()))
    };
    let stem = out.file_stem().unwrap_or_default().to_string_lossy();
    let mut text = head(machine, rounds);
    for of_load in curves.chunk_by(|a, b| a.load == b.load) {
        let Curve { load, command, .. } = &of_load[0];
        text += &format!("\n## {load}\n\n`leveret-bench {command}`\n\n");
        for curve in of_load {
            println!("{load}: {}", summary(curve));
            text += &format!("- {}\n", summary(curve));
        }
        if let Some(svg) = chart(load, of_load).grouped_svg(PERCENTILES.len()) {
            let file = format!("{}.svg", file_name(&format!("{stem}-{load}")));
            save(&out.with_file_name(&file), svg)?;
            text += &format!("\n![{load}: latency by offered rate]({file})\n");
        }
        text += &table(of_load);
    }
    let json = serde_json::json!({ "machine": machine.report, "rounds": rounds, "curves": curves });
    save(&out.with_extension("json"), format!("{json:#}\n"))?;
    save(out, text)?;
    eprintln!("report in {}", out.display());
    Ok(())
}

fn head(machine: &Record, rounds: usize) -> String {
    let number = |key| machine.number(key).unwrap_or_default();
    format!(
        "# Latency by offered rate\n\n\
         The generator ran on {} cores of {}. Rounds: {rounds}, each of {} s with a warm-up of {} s. \
         Each figure is the median of the rounds.\n\n\
         A latency counts from when a message or call was due, until the later of its confirm and \
         its delivery or reply. The saturation is the highest offered rate of which the broker \
         completed {:.0} %. Beyond it, the latency grows with the length of a round. With fewer \
         than 1,000 samples, p99.9 is the largest one.\n",
        number("cores"),
        machine.report["processor"].as_str().unwrap_or_default(),
        number("time_s"),
        number("warmup_s"),
        100.0 * KEEPS_UP_SHARE
    )
}

fn summary(curve: &Curve) -> String {
    let is_bounded = curve.steps.last().is_some_and(|step| !step.keeps_up);
    let result = match (&curve.failure, curve.saturation_per_s) {
        (Some(failure), _) => format!("FAILED: {failure}"),
        (None, None) => "kept up with no offered rate".to_owned(),
        (None, Some(rate)) if curve.is_generator_bound() => format!(
            "saturates at {}/s or more; the generator was the limit",
            short(rate as f64)
        ),
        (None, Some(rate)) if is_bounded => format!("saturates at {}/s", short(rate as f64)),
        (None, Some(rate)) => format!("saturates at {}/s or more", short(rate as f64)),
    };
    format!("{} ({}) {result}", curve.broker, curve.version)
}

fn table(curves: &[Curve]) -> String {
    let mut text =
        "\n| broker | offered/s | completed/s | p50 ms | p99 ms | p99.9 ms | samples | limit |\n\
                    |---|--:|--:|--:|--:|--:|--:|---|\n"
            .to_owned();
    for curve in curves {
        for step in &curve.steps {
            let limit = if step.median.generator_is_limit {
                "generator"
            } else if step.keeps_up {
                ""
            } else {
                "broker"
            };
            text += &format!(
                "| {} | {} | {} | {} | {:.0} | {limit} |\n",
                curve.broker.replace('|', "\\|"),
                short(step.offered_per_s as f64),
                short(step.median.achieved_per_s),
                step.median.latency_ms.map(short).join(" | "),
                step.median.samples
            );
        }
    }
    text
}

fn chart(load: &str, curves: &[Curve]) -> Chart {
    let mut lines = Vec::new();
    for curve in curves {
        for (index, percentile) in PERCENTILES.iter().enumerate() {
            let point = |step: &Step| (step.offered_per_s as f64, step.median.latency_ms[index]);
            lines.push(Line {
                name: format!("{} {percentile}", curve.broker),
                points: curve.steps.iter().map(point).collect(),
            });
        }
    }
    Chart {
        title: format!("{load}: latency by offered rate"),
        x_label: "offered a second".into(),
        y_label: "ms".into(),
        x: Scale::Log,
        y: Scale::Log,
        x_ticks: Vec::new(),
        lines,
    }
}
