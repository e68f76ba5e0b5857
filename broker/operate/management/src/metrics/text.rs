//! The text format: types, labels, values.

use std::fmt::{Display, Write};
use std::sync::Arc;

use leveret_stats::Histogram;

use crate::stream::Pieces;

/// Series of the same name follow each other, after their type.
pub(super) struct Text {
    pub out: String,
    /// The prefix of metric names.
    pub prefix: &'static str,
    /// The text before `out`. Tables are rendered only when it is sent.
    earlier: Vec<Pieces>,
}

/// The labels of an object, and its value in each family of a table.
pub(super) type Row<T> = (String, Vec<T>);

/// Formats labels as `name="value",...`, escaping the values.
pub(super) fn labels(pairs: &[(&str, &str)]) -> String {
    let mut out = String::new();
    for (name, value) in pairs {
        if !out.is_empty() {
            out.push(',');
        }
        out.push_str(name);
        out.push_str("=\"");
        for c in value.chars() {
            match c {
                '\\' => out.push_str("\\\\"),
                '"' => out.push_str("\\\""),
                '\n' => out.push_str("\\n"),
                c => out.push(c),
            }
        }
        out.push('"');
    }
    out
}

/// Formats a bucket bound as Prometheus 3 normalizes it, which is the form that dashboards match.
fn bound_label(bound: f64) -> String {
    if (1e-4..1e6).contains(&bound) {
        return format!("{bound:?}");
    }
    let text = format!("{bound:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    match exponent.strip_prefix('-') {
        Some(small) => format!("{digits}e-{small:0>2}"),
        None => format!("{digits}e+{exponent:0>2}"),
    }
}

impl Text {
    pub fn new(prefix: &'static str) -> Text {
        Text {
            out: String::new(),
            prefix,
            earlier: Vec::new(),
        }
    }

    /// Adds families, given as (name, kind, help), that each have a series for every row.
    pub fn table<'a, T: Display + Send + Sync + 'static>(
        &mut self,
        families: impl Iterator<Item = (&'a str, &'a str, &'a str)>,
        rows: impl Iterator<Item = Row<T>>,
    ) {
        let rows: Arc<Vec<Row<T>>> = Arc::new(rows.collect());
        for (column, (name, kind, help)) in families.enumerate() {
            self.head(name, kind, help);
            let (name, rows) = (format!("{}{name}", self.prefix(name)), Arc::clone(&rows));
            let lines = (0..rows.len()).filter_map(move |at| {
                let (labels, values) = rows.get(at)?;
                Some(format!("{name}{{{labels}}} {}\n", values.get(column)?))
            });
            let before = std::iter::once(std::mem::take(&mut self.out));
            self.earlier.push(Pieces::new(before.chain(lines)));
        }
    }

    pub fn into_pieces(self) -> Pieces {
        Pieces::new(self.earlier.into_iter().flatten().chain([self.out]))
    }

    /// The prefix for a metric. Leveret's own metrics get no RabbitMQ prefix.
    fn prefix(&self, name: &str) -> &'static str {
        if name.starts_with("leveret_") {
            ""
        } else {
            self.prefix
        }
    }

    pub fn head(&mut self, name: &str, kind: &str, help: &str) {
        let prefix = self.prefix(name);
        // Writing to a string cannot fail.
        let _ = writeln!(self.out, "# TYPE {prefix}{name} {kind}");
        let _ = writeln!(self.out, "# HELP {prefix}{name} {help}");
    }

    pub fn line(&mut self, name: &str, labels: &str, value: impl Display) {
        let prefix = self.prefix(name);
        let _ = if labels.is_empty() {
            writeln!(self.out, "{prefix}{name} {value}")
        } else {
            writeln!(self.out, "{prefix}{name}{{{labels}}} {value}")
        };
    }

    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "gauge", help);
        self.line(name, "", value);
    }

    pub fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "counter", help);
        self.line(name, "", value);
    }

    pub fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.histograms(name, help, std::iter::once((String::new(), histogram)));
    }

    /// Adds a family of histograms, each with its labels.
    pub fn histograms<'a>(
        &mut self,
        name: &str,
        help: &str,
        all: impl Iterator<Item = (String, &'a Histogram)>,
    ) {
        self.head(name, "histogram", help);
        for (own, histogram) in all {
            self.histogram_lines(name, &own, histogram);
        }
    }

    /// Like [`Text::histograms`], but each histogram is rendered only when it is sent.
    pub fn histogram_table(
        &mut self,
        name: &'static str,
        help: &str,
        rows: Vec<(String, Histogram)>,
    ) {
        self.head(name, "histogram", help);
        let prefix = self.prefix;
        let lines = rows.into_iter().map(move |(own, histogram)| {
            let mut text = Text::new(prefix);
            text.histogram_lines(name, &own, &histogram);
            text.out
        });
        let before = std::iter::once(std::mem::take(&mut self.out));
        self.earlier.push(Pieces::new(before.chain(lines)));
    }

    fn histogram_lines(&mut self, name: &str, own: &str, histogram: &Histogram) {
        let comma = if own.is_empty() { "" } else { "," };
        let (bucket, mut count) = (format!("{name}_bucket"), 0);
        for (bound, values) in &histogram.buckets {
            count += values;
            if bound.is_finite() {
                let le = bound_label(*bound);
                self.line(&bucket, &format!("{own}{comma}le=\"{le}\""), count);
            }
        }
        self.line(&bucket, &format!("{own}{comma}le=\"+Inf\""), count);
        self.line(&format!("{name}_sum"), own, histogram.sum);
        self.line(&format!("{name}_count"), own, count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_names_stay_within_their_labels() {
        let name = "a\"} 1\nrabbitmq_x{b=\"\\";
        assert_eq!(
            labels(&[("queue", name)]),
            "queue=\"a\\\"} 1\\nrabbitmq_x{b=\\\"\\\\\""
        );
    }

    #[test]
    fn bounds_are_written_as_prometheus_does() {
        let expected = [
            (1e-5, "1e-05"),
            (0.0001, "0.0001"),
            (100.0, "100.0"),
            (1e5, "100000.0"),
            (1e6, "1e+06"),
            (2.5e7, "2.5e+07"),
        ];
        for (bound, text) in expected {
            assert_eq!(bound_label(bound), text);
        }
    }

    #[test]
    fn histograms_accumulate() {
        let mut text = Text::new("p_");
        let histogram = Histogram {
            buckets: vec![(0.5, 2), (1.0, 0), (f64::INFINITY, 3)],
            sum: 7.5,
        };
        text.histogram("h", "help", &histogram);
        let expected = "# TYPE p_h histogram\n# HELP p_h help\np_h_bucket{le=\"0.5\"} 2\n\
             p_h_bucket{le=\"1.0\"} 2\np_h_bucket{le=\"+Inf\"} 5\np_h_sum 7.5\np_h_count 5\n";
        assert_eq!(text.out, expected);
    }
}
