//! The log.

use super::KeySpec;
use super::net::{ONLY_CA_FILE, client_limits, crl_check};
use crate::LogFormat;
use crate::draft::Draft;
use crate::kind::Kind;
use crate::logging::{
    FORMATTED_OUTPUTS, LOG_CATEGORIES, LevelFormat, LineFormat, Rotation, SyslogServer,
    SyslogTransport, TimeFormat,
};
use crate::reader::Key;

/// The facilities of syslog, in the order of their numbers, and then three further names.
const FACILITIES: &[&str] = &[
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv",
    "ftp", "ntp", "logaudit", "logalert", "clock", "local0", "local1", "local2", "local3",
    "local4", "local5", "local6", "local7", "kernel", "audit", "alert",
];

/// The error for a key of the row `spec` that names a category or an output which the log lacks.
pub(crate) fn unknown_log_name(spec: &KeySpec, key: &Key) -> Option<String> {
    let (kind, names) = match spec.name.strip_prefix("log.$")?.split_once('.')? {
        ("output", _) => ("output", FORMATTED_OUTPUTS.as_slice()),
        _ => ("category", LOG_CATEGORIES.as_slice()),
    };
    let name = key.words().get(1)?.as_str();
    let is_main_file = spec.name.contains(".rotation.") && matches!(name, "file" | "default");
    (!is_main_file && !names.contains(&name)).then(|| {
        let names = names.join(", ");
        format!("unknown key `{key}`: the log has no {kind} `{name}`. Expected one of {names}")
    })
}

fn facility(name: &str) -> u8 {
    let name = match name {
        "kernel" => "kern",
        "audit" => "logaudit",
        "alert" => "logalert",
        name => name,
    };
    FACILITIES
        .iter()
        .take_while(|other| **other != name)
        .count() as u8
}

fn format(draft: &mut Draft) -> &mut LineFormat {
    draft.config.log.formats.entry(&draft.name)
}

fn rotation(draft: &mut Draft) -> &mut Rotation {
    draft.config.log.rotations.entry(&draft.name)
}

fn server(draft: &mut Draft) -> &mut SyslogServer {
    &mut draft.log.syslog_server
}

/// The key with the level of a category.
macro_rules! category {
    ($name:literal) => {
        KeySpec::used(
            concat!("log.", $name, ".level"),
            "",
            Kind::Level(|c, level| *c.log.category_levels.entry($name) = level),
            "The level of this [category](../operate/logging.md#categories).",
        )
    };
}

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::used(
        "log.console",
        "true",
        Kind::Flag(|c, on| (c.log.console, c.explicit.console) = (on, true)),
        "Logs to the console. When not given, a node under systemd that has `log.journald` does not.",
    ),
    KeySpec::used(
        "log.console.level",
        "",
        Kind::Level(|c, level| (c.log.console_level, c.explicit.console_level) = (level, true)),
        "Least severe level that the console shows; that of each category when not given.",
    ),
    KeySpec::used(
        "log.console.stdio",
        "stdout",
        Kind::Choice(&[
            ("stdout", |c| c.log.console_stderr = false),
            ("stderr", |c| c.log.console_stderr = true),
        ]),
        "Which stream the console is.",
    ),
    KeySpec::used(
        "log.console.use_colors",
        "on",
        Kind::Flag(|c, on| c.log.console_colors = on),
        "Colours, when the console is a terminal.",
    ),
    KeySpec::used(
        "log.console.formatter",
        "plaintext",
        Kind::Choice(&[
            ("plaintext", |c| c.log.console_format = LogFormat::Text),
            ("json", |c| c.log.console_format = LogFormat::Json),
            ("rabbitmq", |c| c.log.console_format = LogFormat::RabbitMq),
        ]),
        "How lines look on the console; `rabbitmq`, Leveret's own value, begins them as RabbitMQ does, for log collectors.",
    ),
    KeySpec::used(
        "log.dir",
        "",
        Kind::Path(|c, path| c.log.dir = Some(path)),
        "The directory that `log.file` is relative to.",
    ),
    KeySpec::used(
        "log.file",
        "false",
        Kind::Path(|c, path| c.log.file = (path.as_os_str() != "false").then_some(path)),
        "A file to log to, or `false`.",
    ),
    KeySpec::used(
        "log.file.level",
        "",
        Kind::Level(|c, level| (c.log.file_level, c.explicit.file_level) = (level, true)),
        "Least severe level that the file gets; that of each category when not given.",
    ),
    KeySpec::used(
        "log.file.formatter",
        "plaintext",
        Kind::Choice(&[
            ("plaintext", |c| c.log.file_format = LogFormat::Text),
            ("json", |c| c.log.file_format = LogFormat::Json),
            ("rabbitmq", |c| c.log.file_format = LogFormat::RabbitMq),
        ]),
        "How lines look in the file, as on the console.",
    ),
    KeySpec::used(
        "log.$output.formatter.time_format",
        "",
        Kind::Choice(&[
            ("rfc3339_space", |c| {
                format(c).time = Some(TimeFormat::Rfc3339(' '))
            }),
            ("rfc3339_T", |c| {
                format(c).time = Some(TimeFormat::Rfc3339('T'))
            }),
            ("epoch_secs", |c| format(c).time = Some(TimeFormat::Seconds)),
            ("epoch_usecs", |c| {
                format(c).time = Some(TimeFormat::Microseconds)
            }),
            ("lager_default", |c| {
                format(c).time = Some(TimeFormat::Lager)
            }),
        ]),
        "The time in a line of `console`, `file`, `exchange` or `syslog`.",
    ),
    KeySpec::used(
        "log.$output.formatter.level_format",
        "",
        Kind::OneOf(&["lc", "uc", "lc3", "uc3", "lc4", "uc4"], |c, name| {
            format(c).level = Some(LevelFormat {
                is_uppercase: name.starts_with('u'),
                letters: name.chars().find_map(|c| c.to_digit(10)),
            })
        }),
        "The level's case, and its number of letters.",
    ),
    KeySpec::used(
        "log.$output.formatter.plaintext.format",
        "",
        Kind::Header(|c, text| format(c).template = Some(text)),
        "The template of a text line, such as `$time [$level] $msg`.",
    ),
    KeySpec::used(
        "log.$output.formatter.json.field_map",
        "",
        Kind::Text(|c, text| format(c).field_map = Some(text)),
        "Orders, renames and drops the fields of a JSON line: `time:ts level msg *:-`.",
    ),
    KeySpec::used(
        "log.$output.formatter.json.verbosity_map",
        "",
        Kind::Text(|c, text| format(c).verbosity_map = Some(text)),
        "Adds the field `verbosity`, by level: `debug:2 info:1 *:0`.",
    ),
    KeySpec::used(
        "log.default.level",
        "",
        Kind::Level(|c, level| (c.log.level, c.explicit.log_level) = (level, true)),
        "Least severe level of a category without its own. When not given: that of the output, or else `info`.",
    ),
    category!("connection"),
    category!("channel"),
    category!("queue"),
    category!("mirroring"),
    category!("federation"),
    category!("upgrade"),
    category!("ra"),
    category!("user"),
    KeySpec::used(
        "log.$category.file",
        "",
        Kind::Path(|c, path| {
            if path.as_os_str() != "false" {
                *c.config.log.category_files.entry(&c.name) = path;
            }
        }),
        "A file that gets a category's lines instead of the other outputs.",
    ),
    KeySpec::used(
        "log.$category.rotation.size",
        "",
        Kind::Int(0, u64::MAX, "bytes", |c, n| rotation(c).size_bytes = n),
        "Rotates a category's file at this size. `log.file.rotation` is for the main file.",
    ),
    KeySpec::used(
        "log.$category.rotation.date",
        "",
        Kind::Schedule(|c, schedule| rotation(c).schedule = schedule),
        "Rotates the file at these local times.",
    ),
    KeySpec::used(
        "log.$category.rotation.count",
        "",
        Kind::Int(0, u32::MAX as u64, "files", |c, n| {
            rotation(c).count = n as u32
        }),
        "The number of rotated files to keep; 10 when not given.",
    ),
    KeySpec::used(
        "log.$category.rotation.compress",
        "",
        Kind::Flag(|c, on| rotation(c).compresses = on),
        "Compresses rotated files with gzip.",
    ),
    KeySpec::used(
        "log.exchange",
        "false",
        Kind::Flag(|c, on| c.log.exchange.is_on = on),
        "Publishes the log to `amq.rabbitmq.log` in the default virtual host.",
    ),
    KeySpec::used(
        "log.exchange.level",
        "",
        Kind::Level(|c, level| c.log.exchange.level = Some(level)),
        "Least severe level that the exchange gets.",
    ),
    KeySpec::used(
        "log.exchange.formatter",
        "plaintext",
        Kind::Choice(&[
            ("plaintext", |c| c.log.exchange.format = LogFormat::Text),
            ("json", |c| c.log.exchange.format = LogFormat::Json),
        ]),
        "The format of the lines for the exchange.",
    ),
    KeySpec::used(
        "log.journald",
        "false",
        Kind::Flag(|c, on| c.log.journald.is_on = on),
        "Sends the log to systemd's journal.",
    ),
    KeySpec::used(
        "log.journald.level",
        "",
        Kind::Level(|c, level| c.log.journald.level = Some(level)),
        "Least severe level that the journal gets.",
    ),
    KeySpec::used(
        "log.journald.fields",
        "",
        Kind::Header(|c, text| c.log.journald.fields = Some(text)),
        "The fields of an entry: `SYSLOG_IDENTIFIER=\"mq\" priority CODE_LINE=line`.",
    ),
    KeySpec::used(
        "log.journald.socket",
        "/run/systemd/journal/socket",
        Kind::Path(|c, path| c.log.journald.socket = path),
        "Leveret's own: the journal's socket.",
    ),
    KeySpec::used(
        "log.syslog",
        "false",
        Kind::Flag(|c, on| c.log.syslog.is_on = on),
        "Sends the log to a syslog server.",
    ),
    KeySpec::used(
        "log.syslog.level",
        "",
        Kind::Level(|c, level| c.log.syslog.level = Some(level)),
        "Least severe level that syslog gets.",
    ),
    KeySpec::used(
        "log.syslog.formatter",
        "plaintext",
        Kind::Choice(&[
            ("plaintext", |c| c.log.syslog.format = LogFormat::Text),
            ("json", |c| c.log.syslog.format = LogFormat::Json),
        ]),
        "The format of the lines for syslog.",
    ),
    KeySpec::used(
        "log.syslog.ip",
        "",
        Kind::Text(|c, host| server(c).host = host),
        "The server's address; 127.0.0.1 when not given.",
    ),
    KeySpec::used(
        "log.syslog.host",
        "",
        Kind::Text(|c, host| server(c).host = host),
        "The server's name, in place of its address.",
    ),
    KeySpec::used(
        "log.syslog.port",
        "514",
        Kind::Int(1, 65_535, "a port", |c, n| server(c).port = n as u16),
        "The server's port.",
    ),
    KeySpec::used(
        "log.syslog.transport",
        "udp",
        Kind::Choice(&[
            ("udp", |c| server(c).transport = SyslogTransport::Udp),
            ("tcp", |c| server(c).transport = SyslogTransport::Tcp),
            ("tls", |c| server(c).transport = SyslogTransport::Tls),
            ("ssl", |c| server(c).transport = SyslogTransport::Tls),
        ]),
        "TCP and TLS put its length before each message.",
    ),
    KeySpec::used(
        "log.syslog.protocol",
        "rfc3164",
        Kind::OneOf(&["rfc3164", "rfc5424"], |c, name| {
            server(c).is_rfc_5424 = name == "rfc5424"
        }),
        "The header of a message. TLS always uses RFC 5424.",
    ),
    KeySpec::used(
        "log.syslog.identity",
        "rabbitmq-server",
        Kind::Text(|c, name| server(c).identity = name),
        "The program's name in each message.",
    ),
    KeySpec::used(
        "log.syslog.facility",
        "daemon",
        Kind::OneOf(FACILITIES, |c, name| server(c).facility = facility(name)),
        "The facility of each message.",
    ),
    KeySpec::used(
        "log.syslog.ssl_options.cacertfile",
        "",
        Kind::Existing(|c, path| server(c).tls.cacertfile = Some(path)),
        "The server's authorities; the system's when not given.",
    ),
    KeySpec::used(
        "log.syslog.ssl_options.certfile",
        "",
        Kind::Existing(|c, path| server(c).tls.certfile = Some(path)),
        "The node's client certificate.",
    ),
    KeySpec::used(
        "log.syslog.ssl_options.keyfile",
        "",
        Kind::Existing(|c, path| server(c).tls.keyfile = Some(path)),
        "That certificate's private key.",
    ),
    KeySpec::used(
        "log.syslog.ssl_options.password",
        "",
        Kind::Text(|c, text| server(c).tls.files.password = Some(text)),
        "The password of an encrypted key.",
    ),
    KeySpec::used(
        "log.syslog.ssl_options.verify",
        "",
        Kind::OneOf(&["verify_peer", "verify_none"], |c, mode| {
            server(c).tls.verify = Some(mode == "verify_peer")
        }),
        "Whether the server's certificate is verified; it is when not given.",
    ),
    crl_check("log.syslog.ssl_options.crl_check", |c, mode| {
        server(c).tls.files.crl_check = Some(mode.into())
    }),
    KeySpec::absent("log.syslog.ssl_options.cacerts.$name", &[], ONLY_CA_FILE),
];

pub(super) const SYSLOG_LIMITS: &[KeySpec] =
    client_limits!("log.syslog.ssl_options.", |c| server(c).tls);
