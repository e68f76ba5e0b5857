//! Keeps the newest log lines of the process in memory, for the HTTP API.
//!
//! The log may go only to the console or to syslog, from where the node cannot read it back.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use leveret_management::{LogLine, LogQuery, Severity, Words};
use parking_lot::Mutex;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Maximum lines in each of the two buffers.
const LINES_MAX: usize = 1000;
/// A line is cut off after this many bytes.
const LINE_BYTES_MAX: usize = 2048;

static RECENT: Mutex<RecentLines> = Mutex::new(RecentLines::new());

/// Warnings and errors have their own buffer, so that routine lines do not displace them.
struct RecentLines {
    problems: VecDeque<Arc<LogLine>>,
    routine: VecDeque<Arc<LogLine>>,
    last_number: u64,
}

impl RecentLines {
    const fn new() -> Self {
        Self {
            problems: VecDeque::new(),
            routine: VecDeque::new(),
            last_number: 0,
        }
    }

    fn push(&mut self, time_ms: u64, level: Severity, message: String) {
        let buffer = if level >= Severity::Warning {
            &mut self.problems
        } else {
            &mut self.routine
        };
        if buffer.len() == LINES_MAX {
            buffer.pop_front();
        }
        self.last_number += 1;
        buffer.push_back(Arc::new(LogLine {
            number: self.last_number,
            time_ms,
            level,
            message,
        }));
    }

    fn all(&self) -> Vec<Arc<LogLine>> {
        self.problems.iter().chain(&self.routine).cloned().collect()
    }
}

/// The newest lines of this process that match, oldest first.
pub(crate) fn lines(query: &LogQuery) -> Vec<LogLine> {
    let all = RECENT.lock().all();
    select(all, query)
}

fn select(mut lines: Vec<Arc<LogLine>>, query: &LogQuery) -> Vec<LogLine> {
    let search = Words::new(&query.search);
    lines.retain(|line| line.level >= query.level && search.are_in(&line.message));
    lines.sort_unstable_by_key(|line| line.number);
    let older = lines.len().saturating_sub(query.limit);
    let newest = lines.into_iter().skip(older);
    newest.map(Arc::unwrap_or_clone).collect()
}

/// A formatted line without its line break, within [`LINE_BYTES_MAX`].
fn shortened(line: &[u8]) -> String {
    let line = line.trim_ascii();
    let Some((start, [_, ..])) = line.split_at_checked(LINE_BYTES_MAX) else {
        return String::from_utf8_lossy(line).into_owned();
    };
    let whole = start.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    format!("{whole}…")
}

/// The writer for lines of one level.
pub(super) struct RecentWriter(pub Severity);

impl MakeWriter<'_> for RecentWriter {
    type Writer = RecentWriter;

    fn make_writer(&self) -> RecentWriter {
        RecentWriter(self.0)
    }

    fn make_writer_for(&self, line: &Metadata<'_>) -> RecentWriter {
        RecentWriter(match *line.level() {
            Level::ERROR => Severity::Error,
            Level::WARN => Severity::Warning,
            Level::INFO => Severity::Info,
            _ => Severity::Debug,
        })
    }
}

impl Write for RecentWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let message = shortened(line);
        let time_ms = leveret_node::wall_ms();
        RECENT.lock().push(time_ms, self.0, message);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routine_lines_are_bounded_and_displace_no_warning() {
        let mut recent = RecentLines::new();
        recent.push(0, Severity::Warning, "Disk alarm".to_owned());
        for number in 0..3 * LINES_MAX {
            recent.push(0, Severity::Info, format!("connection {number}"));
        }
        assert_eq!(recent.all().len(), 1 + LINES_MAX);
        let found = |search: &str, level, limit| {
            let query = LogQuery {
                search: search.to_owned(),
                level,
                limit,
            };
            let lines = select(recent.all(), &query).into_iter();
            lines.map(|line| line.message).collect::<Vec<_>>()
        };
        assert_eq!(found("", Severity::Warning, 9), ["Disk alarm"]);
        assert_eq!(found("dISK", Severity::Debug, 9), ["Disk alarm"]);
        assert_eq!(
            found("", Severity::Debug, 2),
            ["connection 2998", "connection 2999"]
        );
    }

    #[test]
    fn long_line_is_cut_between_characters() {
        assert_eq!(shortened(b" short\n"), "short");
        let long = format!("x{}", "é".repeat(LINE_BYTES_MAX));
        let expected = format!("x{}…", "é".repeat(LINE_BYTES_MAX / 2 - 1));
        assert_eq!(shortened(long.as_bytes()), expected);
    }
}
