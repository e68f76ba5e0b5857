//! Progress output: a bar on a terminal, plain lines otherwise.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use tokio::time::Instant;

/// How often the bar is drawn.
const DRAW: Duration = Duration::from_millis(200);
/// How often a line is written where there is no terminal.
const LINE: Duration = Duration::from_secs(10);
/// The bar's width in characters.
const WIDTH: u64 = 30;

/// Reports a migration's progress on standard output.
#[derive(Debug)]
pub struct Progress {
    terminal: bool,
    total: u64,
    moved: u64,
    queue: String,
    started: Instant,
    last_printed: Instant,
}

impl Progress {
    /// Starts with an estimated total of messages.
    pub fn new(total: u64) -> Progress {
        let now = Instant::now();
        Progress {
            terminal: std::io::stdout().is_terminal(),
            total,
            moved: 0,
            queue: String::new(),
            started: now,
            last_printed: now,
        }
    }

    /// Sets the current queue.
    pub fn at(&mut self, queue: &str) {
        // A queue name may contain terminal control characters.
        self.queue = queue.chars().filter(|c| !c.is_control()).take(40).collect();
    }

    /// Counts newly moved messages.
    pub fn add(&mut self, messages: u64) {
        self.moved += messages;
        // Statistics of the source lag behind.
        self.total = self.total.max(self.moved);
        let now = Instant::now();
        if now.duration_since(self.last_printed) < if self.terminal { DRAW } else { LINE } {
            return;
        }
        self.last_printed = now;
        let seconds = now.duration_since(self.started).as_secs_f64().max(0.001);
        let rate = (self.moved as f64 / seconds) as u64;
        let percent = self.moved * 100 / self.total.max(1);
        let (moved, total, queue) = (self.moved, self.total, &self.queue);
        if self.terminal {
            let full = self.moved * WIDTH / self.total.max(1);
            let bar: String = (0..WIDTH)
                .map(|at| if at < full { '#' } else { '.' })
                .collect();
            print!("\r[{bar}] {percent:>3} %  {moved} of {total}  {rate}/s  {queue}\x1b[K");
        } else {
            println!("{percent} %: {moved} of {total} messages, {rate} a second, at {queue}");
        }
        // The migration continues even if the flush fails.
        let _ = std::io::stdout().flush();
    }

    /// Prints a line, replacing the bar on a terminal.
    pub fn line(&self, text: &str) {
        let text: String = text.chars().filter(|c| !c.is_control()).collect();
        if self.terminal {
            println!("\r{text}\x1b[K")
        } else {
            println!("{text}")
        }
    }
}
