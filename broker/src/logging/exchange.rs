//! Hands log lines to the node's log exchange. Lines from before the node's start are left out.

use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_node::{LogSink, Node};
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use super::level_name;

static SINK: OnceLock<LogSink> = OnceLock::new();
/// The lines that found the backlog full, and are not reported yet.
static LOST: AtomicU64 = AtomicU64::new(0);

/// Publishes the process's log through `node`, if its settings ask for that.
pub(crate) fn attach(node: &Node) {
    if node.config().log.exchange.is_on {
        SINK.get_or_init(|| node.base().log_sink());
    }
}

/// The writer for lines of one level.
pub(super) struct ExchangeWriter(pub Level);

impl MakeWriter<'_> for ExchangeWriter {
    type Writer = ExchangeWriter;

    fn make_writer(&self) -> ExchangeWriter {
        ExchangeWriter(self.0)
    }

    fn make_writer_for(&self, line: &Metadata<'_>) -> ExchangeWriter {
        ExchangeWriter(*line.level())
    }
}

impl Write for ExchangeWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(sink) = SINK.get() {
            let mut lost = LOST.swap(0, Ordering::Relaxed);
            let notice = |lost| {
                format!("{lost} log lines were lost because the log exchange could not keep up\n")
            };
            if lost > 0 && sink(level_name(Level::WARN), notice(lost).as_bytes()) {
                lost = 0;
            }
            lost += u64::from(!sink(level_name(self.0), line));
            LOST.fetch_add(lost, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
