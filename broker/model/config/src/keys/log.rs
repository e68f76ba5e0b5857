//! The log.

use super::KeySpec;
use crate::config::LogFormat;
use crate::kind::Kind;

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::used(
        "log.console",
        "true",
        Kind::Flag(|c, on| c.log.console = on),
        "Log to the console. RabbitMQ's default is a file.",
    ),
    KeySpec::used(
        "log.console.level",
        "info",
        Kind::Level(|c, level| c.log.console_level = level),
        "Least severe level that the console shows.",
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
        "info",
        Kind::Level(|c, level| c.log.file_level = level),
        "Least severe level that the file gets.",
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
        "log.default.level",
        "info",
        Kind::Level(|c, level| c.log.level = level),
        "Least severe level that is logged at all.",
    ),
    category("log.connection.level"),
    category("log.channel.level"),
    category("log.queue.level"),
    category("log.mirroring.level"),
    category("log.federation.level"),
    category("log.upgrade.level"),
    category("log.ra.level"),
    category("log.user.level"),
];

const fn category(name: &'static str) -> KeySpec {
    KeySpec::accepted(
        name,
        Kind::Level(|_, _| ()),
        "All categories have the level `log.default.level`.",
    )
}
