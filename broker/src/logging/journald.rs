//! Sends the log to systemd's journal, in its native protocol: one datagram of `NAME=value` lines
//! for each entry.
//!
//! `tracing-journald` does not fit, because it writes on the caller's thread.

use std::fmt;
use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;

use leveret_config::{Journald, LineFormat};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use super::line::Record;
use super::syslog::severity;

/// RabbitMQ's default fields, without that for an Erlang process.
const FIELDS: &str = "SYSLOG_IDENTIFIER=\"rabbitmq-server\" syslog_timestamp syslog_pid priority \
    CODE_FILE=file CODE_LINE=line CODE_MFA=mfa";
/// A longer value is cut, so that an entry fits into a datagram.
const VALUE_CHARS_MAX: usize = 8192;

/// Formats an entry. An empty line ends it.
pub(super) struct Entry {
    fields: String,
}

impl Entry {
    pub(super) fn new(settings: &Journald) -> Entry {
        let fields = settings.fields.as_deref().unwrap_or(FIELDS);
        Entry {
            fields: format!("MESSAGE=msg {fields}"),
        }
    }
}

impl<S, N> FormatEvent<S, N> for Entry
where
    S: Subscriber + for<'s> LookupSpan<'s>,
    N: for<'w> FormatFields<'w> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let (record, format) = (Record::of(event), LineFormat::default());
        for field in self.fields.split_whitespace() {
            let (name, source) = field.split_once('=').unwrap_or((field, field));
            let value = match source {
                "priority" => Some(severity(*event.metadata().level()).to_string()),
                "syslog_pid" | "os_pid" => record.text("pid", &format),
                "syslog_timestamp" => record.text("time", &format),
                _ if source.starts_with('"') => Some(source.trim_matches('"').to_owned()),
                _ => record.text(source, &format),
            };
            if let Some(value) = value {
                writeln!(out, "{}={value:.VALUE_CHARS_MAX$}", name.to_uppercase())?;
            }
        }
        writeln!(out)
    }
}

/// Sends entries on the output's thread.
pub(super) struct Sender {
    socket: UnixDatagram,
    path: PathBuf,
    has_failed: bool,
}

impl Sender {
    /// # Errors
    /// No journal listens on the socket.
    pub(super) fn connect(settings: &Journald) -> io::Result<Sender> {
        UnixDatagram::unbound()?.connect(&settings.socket)?;
        // A socket without a peer also reaches a journal that has restarted.
        Ok(Sender {
            socket: UnixDatagram::unbound()?,
            path: settings.socket.clone(),
            has_failed: false,
        })
    }
}

impl Write for Sender {
    fn write(&mut self, entries: &[u8]) -> io::Result<usize> {
        for entry in String::from_utf8_lossy(entries).split_terminator("\n\n") {
            let sent = self
                .socket
                .send_to(format!("{entry}\n").as_bytes(), &self.path);
            let had_failed = std::mem::replace(&mut self.has_failed, sent.is_err());
            if let Err(error) = sent
                && !had_failed
            {
                tracing::warn!(
                    %error,
                    "cannot send the log to journald; its lines are lost until it works again. \
                     Check systemd-journald"
                );
            }
        }
        Ok(entries.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
