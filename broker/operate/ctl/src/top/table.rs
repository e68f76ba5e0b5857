//! Words the node's report as lines. Every name has its control characters escaped.

use serde_json::Value;

use super::{Column, Selection};
use crate::format::escaped;
use crate::messages::counted;
use crate::protocol::Output;

/// A name is not shortened to fewer characters than this.
const NAME_CHARS_MIN: usize = 16;

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> String {
    escaped(value.as_str().unwrap_or_default())
}

/// The lines above the table: the nodes, the totals, and an empty one.
pub(super) fn summary(report: &Value) -> Vec<String> {
    let node = |node: &Value| {
        let alarms = items(&node["alarms"]).iter();
        let alarms = String::from_iter(alarms.map(|alarm| format!(", {} alarm", text(alarm))));
        format!(
            "Node {}: {}{alarms}",
            text(&node["name"]),
            text(&node["state"])
        )
    };
    let mut lines = Vec::from_iter(items(&report["nodes"]).iter().map(node));
    let total = |field: &str| report["totals"][field].as_u64().unwrap_or(0);
    let [messages, stuck, published, delivered] =
        [Column::Messages, Column::Stuck, Column::In, Column::Out]
            .map(|column| total(column.field()));
    let shown = items(&report["queues"]).len() as u64;
    let part = (shown < total("queues")).then(|| format!(" ({shown} shown)"));
    lines.push(format!(
        "{}{}, {}, {stuck} stuck, {published} in/s, {delivered} out/s",
        counted(total("queues"), "queue"),
        part.unwrap_or_default(),
        counted(messages, "message"),
    ));
    lines.push(String::new());
    lines
}

fn heading(column: Column, selection: Option<&Selection>) -> String {
    let mark = match selection.filter(|selection| selection.sort == column) {
        Some(selection) if selection.is_reversed == (column == Column::Name) => "▼",
        Some(_) => "▲",
        None => "",
    };
    let name = column.name().to_uppercase();
    match column {
        Column::In | Column::Out | Column::Ack => format!("{name}/s{mark}"),
        _ => format!("{name}{mark}"),
    }
}

fn cell(queue: &Value, column: Column) -> String {
    let value = &queue[column.field()];
    match (column, value.as_f64()) {
        (Column::Name, _) if queue["state"] == "running" => text(value),
        (Column::Name, _) => format!("{} ({})", text(value), text(&queue["state"])),
        (_, None) => "-".to_owned(),
        (Column::Oldest, Some(ms)) => age(ms as u64 / 1000),
        (_, Some(number)) if number < 10.0 => number.to_string(),
        (_, Some(number)) => format!("{number:.0}"),
    }
}

fn age(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds}s"),
        120..7200 => format!("{}m", seconds / 60),
        7200..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Leaves out the middle of a long name, because names often differ only at their end.
fn shortened(name: &str, chars_max: usize) -> String {
    let chars = Vec::from_iter(name.chars());
    if chars.len() <= chars_max {
        return name.to_owned();
    }
    let (start, end) = (chars_max / 2, chars.len() - (chars_max - 1) / 2);
    chars[..start]
        .iter()
        .chain(&['…'])
        .chain(&chars[end..])
        .collect()
}

/// The headings and the rows, with names that fit into `width`. The heading of the selection's
/// column is marked. The virtual host is shown if any is not the default one.
pub(super) fn queues(report: &Value, selection: Option<&Selection>, width: usize) -> Vec<String> {
    let queues = items(&report["queues"]);
    let column = |heading: String, cell: &dyn Fn(&Value) -> String| {
        let cells = Vec::from_iter([heading].into_iter().chain(queues.iter().map(cell)));
        let chars = cells.iter().map(|cell| cell.chars().count()).max();
        (cells, chars.unwrap_or(0))
    };
    let mut columns = Vec::new();
    if queues.iter().any(|queue| queue["vhost"] != "/") {
        columns.push(column("VHOST".to_owned(), &|queue| text(&queue["vhost"])));
    }
    let names = columns.len() + 1;
    columns
        .extend(Column::ALL.map(|own| column(heading(own, selection), &|queue| cell(queue, own))));
    let gap = if width < 100 { " " } else { "  " };
    let needed: usize = columns.iter().map(|(_, chars)| chars + gap.len()).sum();
    let mut excess = needed.saturating_sub(width);
    for (_, chars) in &mut columns[..names] {
        let cut = excess.min(chars.saturating_sub(NAME_CHARS_MIN));
        (*chars, excess) = (*chars - cut, excess - cut);
    }
    let line = |row: usize| {
        let cells = columns.iter().enumerate().map(|(at, (cells, chars))| {
            if at < names {
                format!("{:<chars$}", shortened(&cells[row], *chars))
            } else {
                format!("{:>chars$}", cells[row])
            }
        });
        Vec::from_iter(cells).join(gap)
    };
    (0..=queues.len()).map(line).collect()
}

/// The queues as plain rows, for CSV.
pub(super) fn rows(report: &Value) -> Output {
    let fields = ["vhost"].into_iter().chain(Column::ALL.map(Column::field));
    let columns = Vec::from_iter(fields.chain(["state"]).map(str::to_owned));
    let row = |queue: &Value| columns.iter().map(|field| queue[field].clone()).collect();
    let rows = items(&report["queues"]).iter().map(row).collect();
    Output::Rows { columns, rows }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn long_name_loses_its_middle_and_a_queue_without_a_leader_has_no_figures() {
        let name = format!("start{}end", "é".repeat(100));
        let report = json!({"queues": [{"vhost": "/", "name": name, "state": "down"}]});
        let lines = queues(&report, None, 90);
        assert!(
            lines.iter().all(|line| line.chars().count() <= 90),
            "{lines:?}"
        );
        assert!(lines[1].starts_with("starté") && lines[1].contains("éend (down)"));
        assert_eq!(lines[1].matches(" -").count(), Column::ALL.len() - 1);
    }
}
