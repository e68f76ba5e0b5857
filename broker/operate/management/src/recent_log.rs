//! A node's recent log. The query and the lines are serialized between nodes, so their field names
//! are part of the cluster protocol.

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::call::Call;
use crate::handlers::cluster::member;
use crate::reply::{Failure, Result};
use crate::text::timestamp;

/// The default and the maximum number of lines in a reply.
pub(crate) const LINES_MAX: usize = 500;

/// The level of a log line, from the least severe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Details for developers.
    Debug,
    /// A routine event.
    Info,
    /// An operator should look.
    Warning,
    /// Something has failed.
    Error,
}

/// Selects log lines.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogQuery {
    /// The [`Words`](crate::Words) that the message contains.
    pub search: String,
    /// The least severe level.
    pub level: Severity,
    /// Only this many of the newest matches.
    pub limit: usize,
}

/// A line of the log.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogLine {
    /// Counts the lines since the process started, from 1.
    pub number: u64,
    /// Milliseconds since 1970, on the clock of the node's host.
    pub time_ms: u64,
    /// The level.
    pub level: Severity,
    /// The message and its fields. Control characters are escaped.
    pub message: String,
}

fn query(call: &Call) -> Result<LogQuery> {
    let level = serde_json::from_value(json!(call.query("level").unwrap_or("debug")))
        .map_err(|_| Failure::bad_request("level must be debug, info, warning or error"))?;
    let limit = call
        .query("limit")
        .map_or(Some(LINES_MAX), |text| text.parse().ok())
        .filter(|limit| (1..=LINES_MAX).contains(limit))
        .ok_or_else(|| Failure::bad_request(format!("limit must be from 1 to {LINES_MAX}")))?;
    Ok(LogQuery {
        search: call.query("search").unwrap_or_default().to_owned(),
        level,
        limit,
    })
}

/// `GET /nodes/{node}/log`.
pub(crate) fn list(call: &Call) -> Result {
    let node = member(call)?;
    let query = query(call)?;
    let cluster = &call.api.cluster;
    let unavailable = |reason: String| Failure::new(503, "service_unavailable", reason);
    let lines = cluster
        .recent_log(node, &query)
        .ok_or_else(|| unavailable(format!("{node} does not answer; read its log on its host")))?;
    let lines = lines.into_iter().map(|line| {
        json!({
            "number": line.number, "time": timestamp(line.time_ms), "level": line.level,
            "message": line.message,
        })
    });
    call.one(lines.collect())
}
