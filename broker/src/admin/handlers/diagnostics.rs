//! Node diagnostics: version, memory, settings, environment variables and log.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use serde_json::{Map, Value, json};

use super::Result;

/// `server_version`.
pub fn version(node: &Node) -> Result {
    let rabbitmq_version = node.base().rabbitmq_version();
    let text = format!("{rabbitmq_version}\n");
    let value = json!({"result": "ok", "value": rabbitmq_version});
    Ok(Output::Report { text, value }.into())
}

/// Returns a function that formats bytes in the request's `--unit`.
pub(super) fn byte_format(request: &Request) -> Result<impl Fn(u64) -> String> {
    let unit = request.option("unit").unwrap_or("gb").to_lowercase();
    let bytes_of_unit: f64 = match unit.as_str() {
        "bytes" => 1.0,
        "kb" => 1e3,
        "mb" => 1e6,
        "gb" => 1e9,
        "tb" => 1e12,
        _ => {
            let text = format!("unit '{unit}' is not supported");
            return Err(Failure::new(exit::DATA_ERROR, text));
        }
    };
    Ok(move |bytes: u64| {
        format!(
            "{} {unit}",
            (bytes as f64 / bytes_of_unit * 1e4).round() / 1e4
        )
    })
}

/// `memory_breakdown [--unit UNIT]`.
pub fn memory(node: &Node, request: &Request) -> Result {
    let in_unit = byte_format(request)?;
    let mut parts = node.storage().memory_breakdown();
    parts.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    let total = parts.iter().map(|(_, bytes)| *bytes).sum::<u64>().max(1);
    let share = |bytes: u64| (bytes as f64 * 1e4 / total as f64).round() / 1e2;
    let mut text = String::new();
    let mut value = Map::new();
    for (name, bytes) in parts {
        text.push_str(&format!("{name}: {} ({}%)\n", in_unit(bytes), share(bytes)));
        let part = json!({"bytes": bytes, "percentage": share(bytes)});
        value.insert(name.to_owned(), part);
    }
    let value = Value::Object(value);
    Ok(Output::Report { text, value }.into())
}

/// Whether a setting or variable of this name holds a secret.
pub(super) fn is_secret(name: &str) -> bool {
    let name = name.to_lowercase();
    ["pass", "secret", "cookie", "credential", "token"]
        .iter()
        .any(|word| name.contains(word) && !name.ends_with("_file"))
}

/// `environment`: the effective value of every setting, with secrets masked.
pub fn environment(node: &Node) -> Result {
    let mut all: Vec<(String, String)> = node.config().effective();
    for (name, value) in &mut all {
        if is_secret(name) || leveret_config::has_url_credentials(value) {
            "********".clone_into(value);
        }
    }
    let lines = all
        .iter()
        .map(|(name, value)| format!("{name} = {value}\n"));
    let text: String = lines.collect();
    let settings: Map<String, Value> = all
        .into_iter()
        .map(|(name, value)| (name, Value::from(value)))
        .collect();
    let value = json!({"leveret": settings});
    Ok(Output::Report { text, value }.into())
}

/// `os_env`: the `RABBITMQ_` and `LEVERET_` variables, with secrets masked.
pub fn variables(node: &Node) -> Result {
    let mut all: Vec<(String, String)> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| name.starts_with("RABBITMQ_") || name.starts_with("LEVERET_"))
        .collect();
    all.sort_unstable();
    for (name, value) in &mut all {
        if is_secret(name) {
            "********".clone_into(value);
        }
    }
    let lines = all.iter().map(|(name, value)| format!("{name}={value}\n"));
    let text: String = lines.collect();
    let value: Map<String, Value> = all
        .into_iter()
        .map(|(name, value)| (name, Value::from(value)))
        .collect();
    let value = json!({"result": "ok", "node": node.name(), "variables": value});
    Ok(Output::Report { text, value }.into())
}

/// The node's log file, if it has one.
fn log_file(node: &Node) -> Option<PathBuf> {
    let log = &node.config().log;
    let file = log.file.as_ref()?;
    Some(
        log.dir
            .as_ref()
            .map_or_else(|| file.clone(), |d| d.join(file)),
    )
}

fn expect_log_file(node: &Node) -> Result<PathBuf> {
    log_file(node).ok_or_else(|| {
        let text = "the node logs to no file: see what started it, or the journal of systemd";
        Failure::new(exit::SOFTWARE, text)
    })
}

/// Default line count of `log_tail`.
const TAIL_LINES: usize = 50;
/// Maximum bytes of the log that one request reads.
const TAIL_BYTES_MAX: u64 = 1 << 20;

/// `log_tail`: the last lines of the log.
pub fn log_tail(node: &Node, request: &Request) -> Result {
    let lines = request.option("number").map(str::parse);
    let Ok(lines) = lines.unwrap_or(Ok(TAIL_LINES)) else {
        let text = "the number of lines must be a whole number";
        return Err(Failure::new(exit::DATA_ERROR, text));
    };
    let path = expect_log_file(node)?;
    let text = tail(&path, lines).map_err(|error| {
        let text = format!("{}: {error}", path.display());
        Failure::new(exit::SOFTWARE, text)
    })?;
    let value = json!(text);
    Ok(Output::Report { text, value }.into())
}

/// `log_tail_stream`: the complete lines after byte offset `after`, and the next offset. Without
/// `after` it returns only the offset of the log's end.
pub fn log_after(node: &Node, request: &Request) -> Result {
    let path = expect_log_file(node)?;
    let after = request.option("after").and_then(|after| after.parse().ok());
    let (text, next) = lines_after(&path, after).map_err(|error| {
        let text = format!("{}: {error}", path.display());
        Failure::new(exit::SOFTWARE, text)
    })?;
    let value = json!({"next": next});
    Ok(Output::Report { text, value }.into())
}

#[allow(clippy::disallowed_methods, reason = "only in a real process")]
fn lines_after(path: &Path, after: Option<u64>) -> std::io::Result<(String, u64)> {
    let mut file = File::open(path)?;
    let end = file.metadata()?.len();
    // A file shorter than the offset was rotated or truncated.
    let from = match after {
        None => end,
        Some(after) if after > end => 0,
        Some(after) => after,
    };
    file.seek(SeekFrom::Start(from))?;
    let mut piece = Vec::new();
    file.take(TAIL_BYTES_MAX).read_to_end(&mut piece)?;
    // Leave an incomplete line for the next poll, unless it fills the whole buffer.
    if (piece.len() as u64) < TAIL_BYTES_MAX || piece.contains(&b'\n') {
        let whole = piece.iter().rposition(|byte| *byte == b'\n');
        piece.truncate(whole.map_or(0, |at| at + 1));
    }
    let next = from + piece.len() as u64;
    Ok((String::from_utf8_lossy(&piece).into_owned(), next))
}

#[allow(clippy::disallowed_methods, reason = "only in a real process")]
fn tail(path: &Path, lines: usize) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let from = file.metadata()?.len().saturating_sub(TAIL_BYTES_MAX);
    file.seek(SeekFrom::Start(from))?;
    let mut end = Vec::new();
    file.take(TAIL_BYTES_MAX).read_to_end(&mut end)?;
    let end = String::from_utf8_lossy(&end);
    let starts = end.split_inclusive('\n').rev().take(lines);
    let length: usize = starts.map(str::len).sum();
    Ok(end[end.len() - length..].to_owned())
}

/// The log's destinations: the file and the console.
pub fn log_destinations(node: &Node) -> Vec<String> {
    let log = &node.config().log;
    let file = log_file(node).map(|path| path.display().to_string());
    let mut paths: Vec<String> = file.into_iter().collect();
    if log.console {
        let console = if log.console_stderr {
            "<stderr>"
        } else {
            "<stdout>"
        };
        paths.push(console.to_owned());
    }
    paths
}

/// `log_location`.
pub fn log(node: &Node, request: &Request) -> Result {
    let mut paths = log_destinations(node);
    if request.flag("all") {
        let files = crate::logging::category_files(&node.config(), log_file(node).as_deref());
        paths.extend(files.keys().map(|path| path.display().to_string()));
    }
    let text: String = paths.iter().map(|path| format!("{path}\n")).collect();
    let value = json!({"result": "ok", "node_name": node.name(), "paths": paths});
    Ok(Output::Report { text, value }.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_returns_last_lines_within_the_byte_limit() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("log");
        std::fs::write(&path, "one\ntwo\nthree\n").expect("writes");
        let tail = |lines| tail(&path, lines).expect("reads");
        assert_eq!(tail(2), "two\nthree\n");
        assert_eq!((tail(0).as_str(), tail(9).len()), ("", 14));
        std::fs::write(&path, format!("{}\nlast", "x".repeat(2 << 20))).expect("writes");
        assert_eq!(super::tail(&path, 1).expect("reads"), "last");
        assert_eq!(super::tail(&path, 5).expect("reads").len(), 1 << 20);
    }

    #[test]
    fn log_stream_returns_only_complete_lines() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("log");
        let write = |text: &str| std::fs::write(&path, text).expect("writes");
        let after = |after| lines_after(&path, after).expect("reads");
        write("one\n");
        assert_eq!(after(None), (String::new(), 4));
        write("one\ntwo\nthr");
        assert_eq!(after(Some(4)), ("two\n".to_owned(), 8));
        assert_eq!(after(Some(8)), (String::new(), 8));
        // The log was truncated.
        write("new\n");
        assert_eq!(after(Some(8)), ("new\n".to_owned(), 4));
        let long = "x".repeat(3 << 20);
        write(&long);
        assert_eq!(after(Some(0)).1, 1 << 20);
    }

    #[test]
    fn secrets_are_recognized_by_name() {
        for (name, secret) in [
            ("default_pass", true),
            ("RABBITMQ_DEFAULT_PASS", true),
            ("RABBITMQ_ERLANG_COOKIE", true),
            ("ssl_options.password", true),
            ("cluster.cookie_file", false),
            ("default_user", false),
        ] {
            assert_eq!(is_secret(name), secret, "{name}");
        }
    }
}
