//! Commands for the view of calls: `calls_on`, `calls_off` and `calls`.

use leveret_calls::{CallReport, Quantiles, Summary, SummaryRow};
use leveret_ctl::format::escaped;
use leveret_ctl::protocol::{Output, Request};
use leveret_node::Node;
use serde_json::json;

use super::operations::{find_vhost, worded};
use super::{Result, expect_vhost};

const HEADINGS: [&str; 12] = [
    "queue",
    "method",
    "calls",
    "replies",
    "failures",
    "unanswered",
    "unknown",
    "casts",
    "wait p50",
    "wait p99",
    "service p50",
    "service p99",
];
/// The number of columns that hold text, and are aligned to the left.
const TEXT_COLUMNS: usize = 2;
/// The most single calls below the table.
const RECENT_MAX: usize = 10;
/// The most rows and single calls with `--watch`, so that the worst stay on the screen.
const WATCHED_MAX: (usize, usize) = (20, 3);

/// Switches the view of a virtual host on or off.
pub(super) fn switch(node: &Node, request: &Request, is_on: bool) -> Result {
    let vhost = request.vhost();
    find_vhost(node, vhost)?
        .set_call_view(is_on)
        .map_err(worded)?;
    let state = if is_on { "on" } else { "off" };
    Ok(Output::Value(format!("The view of calls is {state} for vhost {vhost}")).into())
}

/// `calls [--vhost VHOST] [ID]`.
pub(super) fn show(node: &Node, request: &Request) -> Result {
    let (vhost, id) = (request.vhost(), request.arg(0));
    expect_vhost(&node.topology(), vhost)?;
    let summary = node.calls().summary(vhost, id);
    let mut lines = Vec::from_iter(
        summary
            .gaps
            .iter()
            .map(|gap| format!("The view is incomplete. {gap}")),
    );
    match id {
        _ if !summary.enabled => lines.push(format!("The view of calls is off for vhost {vhost}. Switch it on with `leveret ctl calls_on -p VHOST`.")),
        Some(_) if summary.recent.is_empty() => lines.push("No recent call has this message id or request id. Without an id, the command lists the calls of all queues.".to_owned()),
        Some(_) => lines.extend(summary.recent.iter().flat_map(describe)),
        None if request.flag("watch") => lines.extend(overview(&summary, WATCHED_MAX)),
        None => lines.extend(overview(&summary, (usize::MAX, RECENT_MAX))),
    }
    let text = lines.iter().map(|line| escaped(line) + "\n").collect();
    Ok(Output::Report {
        text,
        value: json!(summary),
    }
    .into())
}

fn overview(summary: &Summary, (rows_max, recent_max): (usize, usize)) -> Vec<String> {
    let mut table = vec![HEADINGS.map(str::to_owned).to_vec()];
    table.extend(summary.rows.iter().take(rows_max).map(cells));
    let mut lines = aligned(&table);
    if summary.rows.len() > rows_max {
        lines.push(format!(
            "Further rows, shown without --watch: {}",
            summary.rows.len() - rows_max
        ));
    }
    if summary.unreadable > 0 {
        lines.push(format!(
            "Messages that could not be read: {}",
            summary.unreadable
        ));
    }
    if !summary.recent.is_empty() {
        lines.extend([
            String::new(),
            "Recent unanswered, failed and slow calls:".to_owned(),
        ]);
        lines.extend(summary.recent.iter().take(recent_max).flat_map(describe));
    }
    lines
}

fn cells(row: &SummaryRow) -> Vec<String> {
    let counts = row.counts;
    let numbers = [
        counts.calls,
        counts.replies,
        counts.failures,
        counts.unanswered,
        counts.unknown,
        counts.casts,
    ];
    let times =
        |times: Option<Quantiles>| [times.map(|ms| ms.p50), times.map(|ms| ms.p99)].map(duration);
    let mut cells = vec![escaped(or_dash(&row.queue)), escaped(or_dash(&row.method))];
    cells.extend(numbers.map(|number| number.to_string()));
    cells.extend([row.wait_ms, row.service_ms].into_iter().flat_map(times));
    cells
}

fn aligned(table: &[Vec<String>]) -> Vec<String> {
    let width = |column: usize| {
        table
            .iter()
            .map(|row| row[column].chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths = Vec::from_iter((0..HEADINGS.len()).map(width));
    let pad = |(column, cell): (usize, &String)| {
        if column < TEXT_COLUMNS {
            format!("{cell:<0$}", widths[column])
        } else {
            format!("{cell:>0$}", widths[column])
        }
    };
    table
        .iter()
        .map(|row| Vec::from_iter(row.iter().enumerate().map(pad)).join("  "))
        .collect()
}

fn describe(call: &CallReport) -> [String; 4] {
    let age_s = leveret_node::wall_ms().saturating_sub(call.timestamp) / 1000;
    let request_id = call
        .request_id
        .as_ref()
        .map(|id| format!(", request id {id}"))
        .unwrap_or_default();
    let [wait, service, timeout] = [call.wait_ms, call.service_ms, call.timeout_ms].map(duration);
    let caller = format!("{} ({})", call.caller.name, call.caller.connection);
    [
        format!(
            "{} {}, {age_s} s ago, from {}",
            or_dash(&call.queue),
            or_dash(&call.method),
            caller.trim_start()
        ),
        format!("    {}", call.explanation),
        format!("    message id {}{request_id}", call.message_id),
        format!("    wait {wait}, service {service}, timeout {timeout}"),
    ]
}

fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

fn duration(ms: Option<f64>) -> String {
    match ms {
        None => "-".to_owned(),
        Some(ms) if ms < 1000.0 => format!("{ms:.1}ms"),
        Some(ms) => format!("{:.1}s", ms / 1000.0),
    }
}
