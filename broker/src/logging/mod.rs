//! Log setup: console and file outputs in text, JSON or RabbitMQ's format.

#![allow(clippy::disallowed_methods, reason = "only in a real process")]

mod escape;
pub(crate) mod thread;

use std::fs::{File, OpenOptions};
use std::io::{IsTerminal, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use leveret_config::{LogConfig, LogFormat, LogLevel};
use parking_lot::Mutex;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt, reload};

use self::escape::{EscapedFields, EscapedJson};
use self::thread::LogThread;

type Boxed = Box<dyn Layer<Registry> + Send + Sync>;

/// A log file that supports rotation: it is reopened when its path names another file or none.
struct LogFile {
    path: PathBuf,
    file: File,
    /// The open file's device and inode.
    id: (u64, u64),
}

impl LogFile {
    fn open(path: &Path) -> std::io::Result<LogFile> {
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        let found = file.metadata()?;
        Ok(LogFile {
            path: path.to_owned(),
            id: (found.dev(), found.ino()),
            file,
        })
    }
}

impl Write for LogFile {
    fn write(&mut self, event: &[u8]) -> std::io::Result<usize> {
        let found = std::fs::metadata(&self.path).map(|found| (found.dev(), found.ino()));
        // If the new file cannot be opened, keep writing to the old one.
        if found.ok() != Some(self.id)
            && let Ok(new) = LogFile::open(&self.path)
        {
            *self = new;
        }
        self.file.write(event)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.file.flush()
    }
}

/// Handles for changing each output's level at run time.
static FILTERS: Mutex<Vec<reload::Handle<Targets, Registry>>> = Mutex::new(Vec::new());

/// Sets the level of all outputs until the node restarts.
pub fn set_level(level: LogLevel) {
    for handle in FILTERS.lock().iter() {
        // A reload fails only while the process exits.
        let _ = handle.reload(filter(level));
    }
}

/// A filter that [`set_level`] changes.
fn reloadable_filter(level: LogLevel) -> reload::Layer<Targets, Registry> {
    let (filter, handle) = reload::Layer::new(filter(level));
    FILTERS.lock().push(handle);
    filter
}

/// The modules of openraft whose errors name a cause, such as a failed write. Its other modules
/// report a request to a stopped group as an error, which every clean shutdown provokes.
const OPENRAFT_CAUSES: [&str; 2] = [
    "openraft::core::raft_core",
    "openraft::replication::stream_state",
];

/// The filter for a level. openraft logs every step, so it is limited to the errors of
/// [`OPENRAFT_CAUSES`], or to info at debug level.
fn filter(level: LogLevel) -> Targets {
    let level = level_filter(level);
    let own = Targets::new().with_default(level);
    match level {
        LevelFilter::DEBUG => own.with_target("openraft", LevelFilter::INFO),
        _ => own
            .with_target("openraft", LevelFilter::OFF)
            .with_targets(OPENRAFT_CAUSES.map(|module| (module, level.min(LevelFilter::ERROR)))),
    }
}

fn level_filter(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        // RabbitMQ's `notice` has no equivalent in `tracing`, and means that an operator should
        // look.
        LogLevel::Notice | LogLevel::Warning => LevelFilter::WARN,
        LogLevel::Error | LogLevel::Critical | LogLevel::Alert | LogLevel::Emergency => {
            LevelFilter::ERROR
        }
        LogLevel::None => LevelFilter::OFF,
    }
}

fn layer<W>(
    format: LogFormat,
    colors: bool,
    writer: W,
    level: reload::Layer<Targets, Registry>,
) -> Boxed
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    match format {
        LogFormat::Text => fmt::layer()
            .with_writer(writer)
            .fmt_fields(EscapedFields)
            .with_ansi(colors)
            .with_target(false)
            .with_filter(level)
            .boxed(),
        LogFormat::Json => fmt::layer()
            .with_writer(writer)
            .json()
            .map_event_format(EscapedJson)
            .with_filter(level)
            .boxed(),
        LogFormat::RabbitMq => fmt::layer()
            .with_writer(writer)
            .fmt_fields(EscapedFields)
            .with_ansi(false)
            .event_format(RabbitMqFormat)
            .with_filter(level)
            .boxed(),
    }
}

/// RabbitMQ's line format, which its log collectors parse: `2026-01-31 12:00:00.000000+00:00 [info]
/// message`.
struct RabbitMqFormat;

impl<S, N> FormatEvent<S, N> for RabbitMqFormat
where
    S: Subscriber + for<'s> LookupSpan<'s>,
    N: for<'w> FormatFields<'w> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        let time = time.trim_end_matches('Z').replacen('T', " ", 1);
        let level = match *event.metadata().level() {
            Level::ERROR => "error",
            Level::WARN => "warning",
            Level::INFO => "info",
            _ => "debug",
        };
        write!(writer, "{time}+00:00 [{level}] ")?;
        context.format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}

/// Starts logging as configured.
///
/// # Errors
/// Fails if the log file cannot be opened or a log thread cannot be started.
pub fn start(config: &LogConfig) -> Result<(), String> {
    let mut layers: Vec<Boxed> = Vec::new();
    if config.console {
        let level = reloadable_filter(config.console_level.max(config.level));
        let colors = config.console_colors && std::io::stdout().is_terminal();
        let stderr = config.console_stderr;
        let writer = move || -> Box<dyn std::io::Write> {
            if stderr {
                Box::new(std::io::stderr())
            } else {
                Box::new(std::io::stdout())
            }
        };
        let writer = LogThread::start(writer)?;
        layers.push(layer(config.console_format, colors, writer, level));
    }
    if let Some(file) = &config.file {
        let path = config
            .dir
            .as_ref()
            .map_or_else(|| file.clone(), |dir| dir.join(file));
        let open = LogFile::open(&path);
        let open = open.map_err(|e| format!("cannot open the log file {}: {e}", path.display()))?;
        let writer = std::sync::Mutex::new(open);
        let level = reloadable_filter(config.file_level.max(config.level));
        let writer = LogThread::start(writer)?;
        layers.push(layer(config.file_format, false, writer, level));
    }
    tracing_subscriber::registry()
        .with(layers)
        .try_init()
        .map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[derive(Clone, Default)]
    struct Captured(Arc<Mutex<Vec<u8>>>);

    impl Write for Captured {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    /// Returns what `work` logs in this format.
    fn logged(format: LogFormat, work: impl FnOnce()) -> String {
        let captured = Captured::default();
        let writer = captured.clone();
        let (level, _handle) = reload::Layer::new(filter(LogLevel::Info));
        let made = layer(format, true, move || writer.clone(), level);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(made), work);
        String::from_utf8(captured.0.lock().clone()).unwrap()
    }

    #[test]
    fn client_input_cannot_forge_log_lines() {
        let user = "x'\n2026-01-31T12:00:00Z  INFO open user=admin";
        for format in [LogFormat::Text, LogFormat::RabbitMq, LogFormat::Json] {
            let text = logged(format, || tracing::warn!("login refused: user '{user}'"));
            assert_eq!(text.matches('\n').count(), 1, "{text}");
            assert!(text.contains("x'\\n2026"), "{text}");
        }
        let text = logged(LogFormat::Json, || tracing::warn!("user '\u{7f}\u{85}'"));
        serde_json::from_str::<serde_json::Value>(&text).unwrap();
    }

    #[test]
    fn control_characters_are_escaped_in_messages_and_fields() {
        let name = "clerk\x1b[31m\r\t\x07\x7f\u{9b}\u{2028}\u{202e}é";
        let log = || tracing::warn!(user = %name, quoted = name, "refused {name}");
        for format in [LogFormat::Text, LogFormat::RabbitMq, LogFormat::Json] {
            let text = logged(format, log);
            // The colour codes of the time and the level come before the message.
            let (_, rest) = text.trim_end().split_once("refused").unwrap();
            let is_plain = |c: char| c == 'é' || c == ' ' || c.is_ascii_graphic();
            assert!(rest.chars().all(is_plain), "{rest:?}");
            assert_eq!(rest.matches('é').count(), 3, "{rest:?}");
        }
        let json: serde_json::Value = serde_json::from_str(&logged(LogFormat::Json, log)).unwrap();
        assert_eq!(json["fields"]["user"], name);
    }

    #[test]
    fn openraft_logs_causes_but_not_requests_to_a_stopped_group() {
        let logs = |level, module| filter(level).would_enable(module, &Level::ERROR);
        assert!(logs(LogLevel::Info, "openraft::core::raft_core"));
        assert!(!logs(LogLevel::Info, "openraft::raft::raft_inner"));
        assert!(logs(LogLevel::Debug, "openraft::raft::raft_inner"));
        assert!(!logs(LogLevel::None, "openraft::core::raft_core"));
    }

    #[test]
    fn rotated_file_is_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let (path, old) = (dir.path().join("log"), dir.path().join("log.1"));
        let read = |path: &Path| std::fs::read_to_string(path).unwrap();
        let mut log = LogFile::open(&path).unwrap();
        log.write_all(b"one\n").unwrap();
        log.write_all(b"two\n").unwrap();
        std::fs::rename(&path, &old).unwrap();
        log.write_all(b"three\n").unwrap();
        assert_eq!(read(&old), "one\ntwo\n");
        assert_eq!(read(&path), "three\n");
        // The rotation tool has already created the new file.
        std::fs::rename(&path, &old).unwrap();
        std::fs::write(&path, "a new day\n").unwrap();
        log.write_all(b"four\n").unwrap();
        assert_eq!(read(&path), "a new day\nfour\n");
    }

    #[test]
    fn rabbitmq_format_has_time_and_level_prefix() {
        let text = logged(LogFormat::RabbitMq, || {
            tracing::debug!("unheard");
            tracing::warn!(queue = "q", "it is full");
        });
        let (time, rest) = text.split_at("2026-01-31 12:00:00.000000".len());
        assert_eq!(rest, "+00:00 [warning] it is full queue=\"q\"\n");
        let shape: String = time
            .chars()
            .map(|c| if c.is_ascii_digit() { '0' } else { c })
            .collect();
        assert_eq!(shape, "0000-00-00 00:00:00.000000");
    }
}
