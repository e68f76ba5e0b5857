//! The settings of the log.

use std::path::PathBuf;

use crate::auth::ClientTls;
use crate::macros::settings;
use crate::named::Named;

/// RabbitMQ's log categories, other than `default`.
pub const LOG_CATEGORIES: [&str; 8] = [
    "connection",
    "channel",
    "queue",
    "mirroring",
    "federation",
    "upgrade",
    "ra",
    "user",
];

/// The outputs that have a `formatter`.
pub(crate) const FORMATTED_OUTPUTS: [&str; 4] = ["console", "file", "exchange", "syslog"];

settings! {
    /// The outputs of the log, and the lines that each gets.
    struct LogConfig {
        /// The console, if it is logged to.
        pub console: bool = true,
        /// Least severe level that the console shows.
        pub console_level: LogLevel,
        /// The console is standard error instead of standard output.
        pub console_stderr: bool,
        /// Colours on a console that is a terminal.
        pub console_colors: bool = true,
        /// How lines look on the console.
        pub console_format: LogFormat,
        /// A file to log to; relative to `dir` when that is given.
        pub file: Option<PathBuf>,
        /// The directory of the log file.
        pub dir: Option<PathBuf>,
        /// Least severe level that the file gets.
        pub file_level: LogLevel,
        /// How lines look in the file.
        pub file_format: LogFormat,
        /// Least severe level that is logged at all.
        pub level: LogLevel,
        /// The levels of categories.
        pub category_levels: Named<LogLevel>,
        /// The files of categories.
        pub category_files: Named<PathBuf>,
        /// By category, and `file` for `log.file`.
        pub(crate) rotations: Named<Rotation>,
        /// The output to syslog.
        pub syslog: LogOutput,
        /// The server of that output.
        pub syslog_server: SyslogServer,
        /// The output to the log exchange.
        pub exchange: LogOutput,
        /// The output to journald.
        pub journald: Journald,
        /// The keys below each output's `formatter`.
        pub formats: Named<LineFormat>,
    }

    /// The output to systemd's journal.
    struct Journald {
        /// Lines go to the journal.
        pub is_on: bool,
        /// The least severe level of those lines.
        pub level: Option<LogLevel>,
        /// The fields of an entry, in the syntax of `log.journald.fields`.
        pub fields: Option<String>,
        /// The journal's socket.
        pub socket: PathBuf = "/run/systemd/journal/socket".into(),
    }

    /// The given details of one output's lines.
    struct LineFormat {
        /// The form of the time.
        pub time: Option<TimeFormat>,
        /// The form of the level.
        pub level: Option<LevelFormat>,
        /// The template of a text line, such as `$time $msg`.
        pub template: Option<String>,
        /// The names and the order of a JSON line's fields, such as `time:ts msg *:-`.
        pub field_map: Option<String>,
        /// The field `verbosity` for each level, such as `debug:2 *:0`.
        pub verbosity_map: Option<String>,
    }

    /// An optional output of the log.
    struct LogOutput {
        /// Lines go to the output.
        pub is_on: bool,
        /// The least severe level of those lines.
        pub level: Option<LogLevel>,
        /// Their format.
        pub format: LogFormat,
    }

    /// When a log file is rotated, and what is kept.
    #[derive(Copy)]
    struct Rotation {
        /// The size at which the file is rotated; 0 is unlimited.
        pub size_bytes: u64,
        /// The times at which it is rotated.
        pub schedule: Option<Schedule>,
        /// The number of rotated files to keep.
        pub count: u32 = 10,
        /// Rotated files are compressed with gzip.
        pub compresses: bool,
    }

    /// The address and the conventions of a syslog server.
    struct SyslogServer {
        /// A name or an IP address.
        pub host: String = "127.0.0.1".into(),
        /// The port.
        pub port: u16 = 514,
        /// The transport.
        pub transport: SyslogTransport = SyslogTransport::Udp,
        /// Messages have the header of RFC 5424 instead of RFC 3164.
        pub is_rfc_5424: bool,
        /// The program's name in each message.
        pub identity: String = "rabbitmq-server".into(),
        /// The facility's number.
        pub facility: u8 = 3,
        /// The files of TLS.
        pub tls: ClientTls,
    }
}

/// How much is logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum LogLevel {
    /// Everything.
    Debug,
    /// The default.
    #[default]
    Info,
    /// Noticeable.
    Notice,
    /// Something to look at.
    Warning,
    /// Something failed.
    Error,
    /// Worse; nothing is logged above `error` here.
    Critical,
    /// As `Critical`.
    Alert,
    /// As `Critical`.
    Emergency,
    /// Nothing at all.
    None,
}

/// How a line of the log looks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
    /// Time and level as RabbitMQ writes them.
    RabbitMq,
}

/// The form of a log line's time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeFormat {
    /// RFC 3339 in the local zone, with this character before the hour.
    Rfc3339(char),
    /// Seconds since the Unix epoch.
    Seconds,
    /// Microseconds since the Unix epoch.
    Microseconds,
    /// The local time with milliseconds and without a zone, as in RabbitMQ 3.8.
    Lager,
}

/// The form of a log line's level.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LevelFormat {
    /// The level is in capitals.
    pub is_uppercase: bool,
    /// The length of its abbreviation, 3 or 4; `None` is the whole word.
    pub letters: Option<u32>,
}

/// How messages reach a syslog server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyslogTransport {
    /// One datagram for each message.
    Udp,
    /// A stream with octet counting (RFC 6587).
    Tcp,
    /// The same over TLS (RFC 5425).
    Tls,
}

impl LogConfig {
    /// The rotation of a category's file, or of the main one for `file`. A file without rotation
    /// keys of its own is rotated like the main one.
    pub fn rotation(&self, name: &str) -> Rotation {
        let given = [name, "file", "default"]
            .into_iter()
            .find_map(|name| self.rotations.get(name));
        given.copied().unwrap_or_default()
    }
}

/// The days of a [`Schedule`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Days {
    /// Every day.
    All,
    /// A day of the week; 0 is Sunday.
    OfWeek(u32),
    /// A day of the month, or the last day of a shorter month.
    OfMonth(u32),
}

/// Recurring local times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    /// The days.
    pub days: Days,
    /// The hour, or `None` for every hour.
    pub hour: Option<u32>,
    /// The minute.
    pub minute: u32,
}

impl Schedule {
    /// Parses `$`, followed by at least one of `W` weekday or `M` day, `D` hour, and `H` minute.
    pub(crate) fn parse(text: &str) -> Option<Schedule> {
        let mut rest = text.strip_prefix('$').filter(|rest| !rest.is_empty())?;
        let mut take_last = |letter: char, max: u32| {
            let (before, digits) = rest.rsplit_once(letter)?;
            let number = match (letter, digits) {
                ('M', "L" | "l") => max,
                _ => digits.parse().ok().filter(|number| *number <= max)?,
            };
            rest = before;
            Some(number)
        };
        let (minute, hour) = (take_last('H', 59).unwrap_or(0), take_last('D', 23));
        let weekly = take_last('W', 6).map(Days::OfWeek);
        let days = weekly.or_else(|| take_last('M', 31).map(Days::OfMonth));
        (rest.is_empty() && days != Some(Days::OfMonth(0))).then(|| Schedule {
            days: days.unwrap_or(Days::All),
            hour: hour.or(days.map(|_| 0)),
            minute,
        })
    }
}
