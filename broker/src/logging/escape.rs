//! Escapes control characters in log lines. Names and reasons come from clients, and could
//! otherwise forge lines or send commands to the reader's terminal.

use std::fmt::{self, Write};

use leveret_ctl::format::needs_escape;
use tracing::{Event, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// `text` with escapes such as `\n` and `\u{1b}`.
pub(super) fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if needs_escape(c) {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
    }
    out
}

/// A writer that passes each character that needs it through `escape`.
struct Escaping<'w> {
    out: Writer<'w>,
    escape: fn(&mut Writer<'_>, char) -> fmt::Result,
}

impl Write for Escaping<'_> {
    fn write_str(&mut self, mut text: &str) -> fmt::Result {
        while let Some((at, c)) = text.char_indices().find(|(_, c)| needs_escape(*c)) {
            let (plain, rest) = text.split_at(at);
            self.out.write_str(plain)?;
            (self.escape)(&mut self.out, c)?;
            text = rest.split_at(c.len_utf8()).1;
        }
        self.out.write_str(text)
    }
}

/// Formats the message and the fields of a text line, with escapes such as `\n` and `\u{1b}`.
pub(super) struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, out: Writer<'w>, fields: R) -> fmt::Result {
        let mut escaping = Escaping {
            out,
            escape: |out, c| write!(out, "{}", c.escape_default()),
        };
        DefaultFields::new().format_fields(Writer::new(&mut escaping), fields)
    }
}

/// Wraps a JSON format, which escapes only the characters below U+0020, and escapes the others.
pub(super) struct EscapedJson<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for EscapedJson<F>
where
    S: Subscriber + for<'s> LookupSpan<'s>,
    N: for<'w> FormatFields<'w> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut escaping = Escaping {
            out,
            escape: |out, c| match c {
                // The only raw newline is the one that ends the line.
                '\n' => out.write_char(c),
                _ => write!(out, "\\u{:04x}", u32::from(c)),
            },
        };
        let out = Writer::new(&mut escaping);
        self.0.format_event(context, out, event)
    }
}
