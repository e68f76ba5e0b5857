//! What the node tells of itself: version, memory, settings, environment, log.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::{Node, process_memory};
use leveret_topology::RABBITMQ_VERSION;
use serde_json::{Map, Value, json};

use super::Result;

/// `server_version`.
pub fn version() -> Result {
    let text = format!("{RABBITMQ_VERSION}\n");
    let value = json!({"result": "ok", "value": RABBITMQ_VERSION});
    Ok(Output::Report { text, value }.into())
}

/// `memory_breakdown`: each part with its bytes, the largest first. Together they are what is resident.
fn parts(node: &Node) -> Vec<(&'static str, u64)> {
    let memory = process_memory();
    let bodies = u64::try_from(node.bodies().gauge().bytes()).unwrap_or(0);
    let bodies = bodies.min(memory.anonymous_bytes);
    let mut parts = vec![
        ("message_bodies", bodies),
        ("other", memory.anonymous_bytes - bodies),
        (
            "mapped_files",
            memory.resident_bytes.saturating_sub(memory.anonymous_bytes),
        ),
    ];
    parts.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    parts
}

/// `memory_breakdown [--unit UNIT]`.
pub fn memory(node: &Node, request: &Request) -> Result {
    let unit = request.option("unit").unwrap_or("gb").to_lowercase();
    let bytes_of_unit = match unit.as_str() {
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
    let parts = parts(node);
    let total = parts.iter().map(|(_, bytes)| *bytes).sum::<u64>().max(1);
    let share = |bytes: u64| (bytes as f64 * 1e4 / total as f64).round() / 1e2;
    let mut text = String::new();
    let mut value = Map::new();
    for (name, bytes) in parts {
        let amount = (bytes as f64 / bytes_of_unit * 1e4).round() / 1e4;
        text.push_str(&format!("{name}: {amount} {unit} ({}%)\n", share(bytes)));
        let part = json!({"bytes": bytes, "percentage": share(bytes)});
        value.insert(name.to_owned(), part);
    }
    let value = Value::Object(value);
    Ok(Output::Report { text, value }.into())
}

/// Whether a setting or variable of this name holds what nobody else must know.
pub(super) fn is_secret(name: &str) -> bool {
    let name = name.to_lowercase();
    ["pass", "secret", "cookie", "credential", "token"]
        .iter()
        .any(|word| name.contains(word) && !name.ends_with("_file"))
}

/// `environment`: every setting that was given, and the defaults of the others.
pub fn environment(node: &Node) -> Result {
    let mut all: Vec<(String, String)> = node.config().effective();
    for (name, value) in &mut all {
        if is_secret(name) {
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

/// `os_env`: the variables that concern the node.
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

/// The file that the node logs to, if it does.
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

/// Lines that `log_tail` shows if it is not told how many.
const TAIL_LINES: usize = 50;
/// Most of a log that is looked at for them.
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

/// `log_tail_stream`: what came to the log behind the byte `after`, in whole lines, and where they end. Without `after` only where it ends.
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

fn lines_after(path: &Path, after: Option<u64>) -> std::io::Result<(String, u64)> {
    let mut file = File::open(path)?;
    let end = file.metadata()?.len();
    // One that is shorter than it was began anew.
    let from = match after {
        None => end,
        Some(after) if after > end => 0,
        Some(after) => after,
    };
    file.seek(SeekFrom::Start(from))?;
    let mut piece = Vec::new();
    file.take(TAIL_BYTES_MAX).read_to_end(&mut piece)?;
    // A line that is not complete yet comes with the next piece, unless it fills one.
    if (piece.len() as u64) < TAIL_BYTES_MAX || piece.contains(&b'\n') {
        let whole = piece.iter().rposition(|byte| *byte == b'\n');
        piece.truncate(whole.map_or(0, |at| at + 1));
    }
    let next = from + piece.len() as u64;
    Ok((String::from_utf8_lossy(&piece).into_owned(), next))
}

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

/// Where the log goes.
pub fn log_places(node: &Node) -> Vec<String> {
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
pub fn log(node: &Node) -> Result {
    let paths = log_places(node);
    let text: String = paths.iter().map(|path| format!("{path}\n")).collect();
    let value = json!({"result": "ok", "node_name": node.name(), "paths": paths});
    Ok(Output::Report { text, value }.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_log_has_whole_lines() {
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
    fn what_comes_to_a_log_is_read_in_whole_lines() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("log");
        let write = |text: &str| std::fs::write(&path, text).expect("writes");
        let after = |after| lines_after(&path, after).expect("reads");
        write("one\n");
        assert_eq!(after(None), (String::new(), 4));
        write("one\ntwo\nthr");
        assert_eq!(after(Some(4)), ("two\n".to_owned(), 8));
        assert_eq!(after(Some(8)), (String::new(), 8));
        // It was emptied.
        write("new\n");
        assert_eq!(after(Some(8)), ("new\n".to_owned(), 4));
        let long = "x".repeat(3 << 20);
        write(&long);
        assert_eq!(after(Some(0)).1, 1 << 20);
    }

    #[test]
    fn secrets_are_known_by_their_names() {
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
