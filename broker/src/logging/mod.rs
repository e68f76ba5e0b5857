//! Log setup: the console, files, syslog, journald and the log exchange, in text, JSON or
//! RabbitMQ's format. The newest lines also stay in memory.

#![allow(clippy::disallowed_methods, reason = "only in a real process")]

mod escape;
pub(crate) mod exchange;
mod file;
mod filter;
mod journald;
mod line;
mod outputs;
pub(crate) mod recent;
pub(crate) mod syslog;
pub(crate) mod thread;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use leveret_config::{Config, LOG_CATEGORIES, LineFormat, LogFormat};
use leveret_management::Severity;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, fmt};

use self::escape::{EscapedFields, EscapedJson};
use self::exchange::ExchangeWriter;
use self::file::LogFile;
use self::filter::{DEFAULT, Selection};
use self::line::{Json, Template};
pub(crate) use self::outputs::set_level;
use self::outputs::{Dispatcher, Output};
use self::recent::RecentWriter;
use self::syslog::Syslog;
use self::thread::LogThread;

/// RabbitMQ's name of a level.
fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warning",
        Level::INFO => "info",
        _ => "debug",
    }
}

/// How the lines of one output look.
struct Style {
    kind: LogFormat,
    details: LineFormat,
    has_colors: bool,
    has_nested_fields: bool,
}

impl Style {
    fn of(config: &Config, output: &str, kind: LogFormat) -> Style {
        Style {
            kind,
            details: config.log.formats.get(output).cloned().unwrap_or_default(),
            has_colors: false,
            has_nested_fields: !config.compatibility().has_flat_json_log,
        }
    }

    /// Whether a key changes the form of a text line.
    fn has_template(&self) -> bool {
        let details = &self.details;
        details.template.is_some() || details.time.is_some() || details.level.is_some()
    }
}

fn layer<W>(style: Style, writer: W, lines: Selection) -> Output
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    match style.kind {
        LogFormat::Json => {
            let json = Json {
                format: style.details,
                has_nested_fields: style.has_nested_fields,
            };
            formatted_layer(EscapedJson(json), writer, lines)
        }
        _ if style.has_template() => {
            let (format, default) = (style.details, "$time [$level] $pid $msg");
            formatted_layer(Template { format, default }, writer, lines)
        }
        LogFormat::RabbitMq => formatted_layer(RabbitMqFormat, writer, lines),
        LogFormat::Text => Output::new(
            lines,
            fmt::layer()
                .with_writer(writer)
                .fmt_fields(EscapedFields)
                .with_ansi(style.has_colors)
                .with_target(false),
        ),
    }
}

fn formatted_layer<F, W>(format: F, writer: W, lines: Selection) -> Output
where
    F: FormatEvent<Registry, EscapedFields> + Send + Sync + 'static,
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    Output::new(
        lines,
        fmt::layer()
            .with_writer(writer)
            .fmt_fields(EscapedFields)
            .with_ansi(false)
            .event_format(format),
    )
}

/// Writes only the message and the fields of each line, as text.
fn message_layer<W>(writer: W, lines: Selection) -> Output
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    Output::new(
        lines,
        fmt::layer()
            .with_writer(writer)
            .fmt_fields(EscapedFields)
            .with_ansi(false)
            .with_target(false)
            .with_level(false)
            .without_time(),
    )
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
        let level = level_name(*event.metadata().level());
        write!(writer, "{time}+00:00 [{level}] ")?;
        context.format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}

/// The path of `log.file`. A relative name is in `log.dir`.
pub(crate) fn main_file(config: &Config) -> Option<PathBuf> {
    let name = config.log.file.as_ref()?;
    Some(config.log.dir.clone().unwrap_or_default().join(name))
}

/// The categories that have files other than `main`, by path. A relative name is in `log.dir`, or
/// else beside the main file.
pub(crate) fn category_files(
    config: &Config,
    main: Option<&Path>,
) -> BTreeMap<PathBuf, Vec<&'static str>> {
    let dir = config.log.dir.as_deref().or(main.and_then(Path::parent));
    let mut files = BTreeMap::<_, Vec<_>>::new();
    for category in LOG_CATEGORIES {
        let path = config
            .log
            .category_files
            .get(category)
            .map(|name| dir.unwrap_or(Path::new("")).join(name));
        if let Some(path) = path.filter(|path| Some(path.as_path()) != main) {
            files.entry(path).or_default().push(category);
        }
    }
    files
}

/// Starts logging as configured.
///
/// # Errors
/// As [`open`].
pub(crate) fn start(config: &Config) -> Result<(), String> {
    let log = open(config)?;
    let subscriber = tracing_subscriber::registry().with(Dispatcher);
    subscriber.try_init().map_err(|e| e.to_string())?;
    log.install();
    Ok(())
}

/// Whether two configurations ask for different logs.
pub(crate) fn is_changed(old: &Config, new: &Config) -> bool {
    let given = |config: &Config| {
        let keys = &config.explicit;
        [
            keys.log_level,
            keys.console,
            keys.console_level,
            keys.file_level,
        ]
    };
    old.log != new.log || given(old) != given(new)
}

/// The open outputs of a configuration, before they get the process's lines.
pub(crate) struct Log {
    outputs: Vec<Output>,
    /// The socket of journald, and why it cannot be reached.
    journal_failure: Option<(PathBuf, std::io::Error)>,
}

impl Log {
    /// Replaces the outputs of the process. The previous ones still write their waiting lines.
    pub(crate) fn install(self) {
        outputs::replace(self.outputs);
        if let Some((socket, error)) = self.journal_failure {
            tracing::warn!(
                socket = %socket.display(),
                %error,
                "cannot reach journald; the log goes to the console. Start journald or remove \
                 `log.journald`, then restart the node"
            );
        }
    }
}

/// Opens the outputs of `config`.
///
/// # Errors
/// Fails if a log file cannot be opened or a log thread cannot be started.
pub(crate) fn open(config: &Config) -> Result<Log, String> {
    let log = &config.log;
    let explicit = &config.explicit;
    let console_level = explicit.console_level.then_some(log.console_level);
    let file_level = explicit.file_level.then_some(log.file_level);
    let mut shared = Selection {
        default_level: explicit.log_level.then_some(log.level),
        category_levels: log.category_levels.clone(),
        ..Selection::default()
    };
    let file_layer = |path: &Path, name: &str, lines: Selection| {
        let directory = path.parent().unwrap_or(Path::new(""));
        let file = leveret_host::private::create_dir_all(directory)
            .and_then(|()| LogFile::open(path, log.rotation(name)))
            .map_err(|error| format!("cannot open the log file {}: {error}", path.display()))?;
        let writer = LogThread::start(std::sync::Mutex::new(file));
        let style = Style::of(config, "file", log.file_format);
        writer.map(|writer| layer(style, writer, lines))
    };
    let main = main_file(config);
    let mut layers = Vec::new();
    for (path, categories) in category_files(config, main.as_deref()) {
        let all = LOG_CATEGORIES.into_iter().chain([DEFAULT]);
        let lines = Selection {
            excluded: all.filter(|other| !categories.contains(other)).collect(),
            ..shared.clone()
        };
        layers.push(file_layer(&path, categories[0], lines)?);
        shared.excluded.extend(categories);
    }
    let at = |output_level| Selection {
        output_level,
        ..shared.clone()
    };
    if let Some(path) = &main {
        layers.push(file_layer(path, "file", at(file_level))?);
    }
    let (mut journal_failure, mut has_console) = (None, log.console);
    match log
        .journald
        .is_on
        .then(|| journald::Sender::connect(&log.journald))
    {
        Some(Ok(sender)) => {
            let writer = LogThread::start(std::sync::Mutex::new(sender))?;
            let lines = at(log.journald.level);
            layers.push(formatted_layer(
                journald::Entry::new(&log.journald),
                writer,
                lines,
            ));
            // Under systemd the console leads to the journal, which would get each line twice.
            has_console &= explicit.console || std::env::var_os("JOURNAL_STREAM").is_none();
        }
        Some(Err(error)) => journal_failure = Some(error),
        None => {}
    }
    if has_console || journal_failure.is_some() {
        let lines = at(console_level);
        let style = Style {
            has_colors: log.console_colors && std::io::stdout().is_terminal(),
            ..Style::of(config, "console", log.console_format)
        };
        let writer = if log.console_stderr {
            LogThread::start(std::io::stderr)?
        } else {
            LogThread::start(std::io::stdout)?
        };
        layers.push(layer(style, writer, lines));
    }
    if log.exchange.is_on {
        let lines = Selection {
            is_published: true,
            ..at(log.exchange.level)
        };
        let format = match log.exchange.format {
            LogFormat::Text => LogFormat::RabbitMq,
            other => other,
        };
        layers.push(layer(
            Style::of(config, "exchange", format),
            ExchangeWriter(Level::INFO),
            lines,
        ));
    }
    if log.syslog.is_on {
        let (writer, lines) = (Syslog::start(&log.syslog_server)?, at(log.syslog.level));
        let style = Style::of(config, "syslog", log.syslog.format);
        // The header has the time and the level.
        layers.push(match style.kind {
            LogFormat::Text if style.details.template.is_none() => message_layer(writer, lines),
            _ => layer(style, writer, lines),
        });
    }
    let recent_level = if main.is_some() {
        file_level
    } else {
        console_level
    };
    let recent_lines = Selection {
        excluded: Vec::new(),
        ..at(recent_level)
    };
    layers.push(message_layer(RecentWriter(Severity::Info), recent_lines));
    Ok(Log {
        outputs: layers,
        journal_failure: journal_failure.map(|error| (log.journald.socket.clone(), error)),
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::Arc;

    use leveret_config::LogLevel;
    use parking_lot::Mutex;
    use tracing_subscriber::Layer;
    use tracing_subscriber::filter::Targets;

    use super::*;

    fn filter(level: LogLevel) -> Targets {
        Selection::default().targets(Some(level))
    }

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
        logged_with("", format, work)
    }

    /// Like [`logged`], for a console with these keys.
    fn logged_with(keys: &str, format: LogFormat, work: impl FnOnce()) -> String {
        let config = Config::from_text(keys, "test").unwrap();
        let style = Style {
            has_colors: true,
            ..Style::of(&config, "console", format)
        };
        let captured = Captured::default();
        let writer = captured.clone();
        let output = layer(style, move || writer.clone(), Selection::default());
        let made = output.layer.with_filter(filter(LogLevel::Info));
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
            // A JSON line has the values in `msg` and in `fields`.
            let count = if format == LogFormat::Json { 6 } else { 3 };
            assert_eq!(rest.matches('é').count(), count, "{rest:?}");
        }
        let json: serde_json::Value = serde_json::from_str(&logged(LogFormat::Json, log)).unwrap();
        assert_eq!(json["fields"]["user"], name);
    }

    #[test]
    fn json_line_follows_the_mode_and_the_field_map() {
        let line = |keys: &str| {
            let log = || tracing::warn!(queue = "q", "it is full");
            logged_with(keys, LogFormat::Json, log)
        };
        let parsed = |keys| serde_json::from_str::<serde_json::Value>(&line(keys)).unwrap();
        let (default, flat) = (parsed(""), parsed("leveret.compatibility = rabbitmq-4"));
        assert_eq!(
            [&default["level"], &default["fields"]["message"]],
            ["WARN", "it is full"]
        );
        assert_eq!(
            [&flat["level"], &flat["queue"], &flat["domain"]],
            ["warning", "q", "rabbitmq"]
        );
        assert!(default["timestamp"].is_string() && flat["timestamp"].is_null());
        for json in [default, flat] {
            assert!(json["msg"] == "it is full queue=\"q\"" && json["time"].is_string());
        }
        let keys = "log.console.formatter.json.field_map = verbosity:v level queue:q *:-\n\
                    log.console.formatter.json.verbosity_map = debug:2 *:0\n\
                    log.console.formatter.level_format = uc3";
        assert_eq!(line(keys), "{\"v\":0,\"level\":\"WRN\",\"q\":\"q\"}\n");
        let seconds = parsed("log.console.formatter.time_format = epoch_secs");
        assert!(seconds["time"].is_u64());
    }

    #[test]
    fn template_fills_variables_and_escapes_them() {
        let keys = "log.console.formatter.plaintext.format = <$level> $user $nothing: $msg";
        let text = logged_with(keys, LogFormat::Text, || {
            tracing::warn!(user = "a\nb", "c\nd")
        });
        assert_eq!(
            text,
            "<warning> a\\nb <unknown nothing>: c\\nd user=\"a\\nb\"\n"
        );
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
        let mut log = LogFile::open(&path, Default::default()).unwrap();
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
