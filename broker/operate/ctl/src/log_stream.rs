//! `log_tail_stream`: polls a node for new log lines.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use crate::banner::banner;
use crate::console::{Console, print, printable};
use crate::protocol::{Answer, Failure, Output, Request, exit};
use crate::reply::no_reply_error;
use crate::transport::{Target, send};

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout of one poll.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Prints new log lines until `--duration` has passed or standard output is closed.
///
/// # Errors
/// Fails if the node does not answer or has no log file.
pub fn run(target: &Target, request: &Request, console: &mut Console<'_>) -> Result<(), Failure> {
    let seconds = request.option("duration").and_then(|s| s.parse().ok());
    let until = seconds.map(|s| Instant::now() + Duration::from_secs(s));
    let mut poll = request.clone();
    loop {
        let reply = send(target, &poll, TIMEOUT).map_err(|none| no_reply_error(request, none))?;
        let (text, value) = match reply.result {
            Answer::Error(failure) => return Err(failure),
            Answer::Ok(Output::Report { text, value }) => (text, value),
            Answer::Ok(_) => {
                return Err(Failure::new(
                    exit::SOFTWARE,
                    "unexpected reply to a log request",
                ));
            }
        };
        let quiet = request.flag("quiet") || request.flag("silent");
        let is_first = !poll.flag("after");
        if let Some(banner) = banner(request, &reply.node).filter(|_| is_first && !quiet) {
            print(console, &format!("{banner}\n"))?;
        }
        let written = console.out.write_all(printable(&text).as_bytes());
        match written.and_then(|()| console.out.flush()) {
            // `log_tail_stream | head` ends when the reader exits.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
            Err(error) => {
                let text = format!("cannot write to standard output: {error}");
                return Err(Failure::new(exit::SOFTWARE, text));
            }
            Ok(()) => {}
        }
        let next = value["next"].to_string();
        poll.options.insert("after".to_owned(), next);
        let left = until.map(|until| until.saturating_duration_since(Instant::now()));
        if left.is_some_and(|left| left.is_zero()) {
            return Ok(());
        }
        if text.is_empty() {
            std::thread::sleep(left.map_or(POLL_INTERVAL, |left| left.min(POLL_INTERVAL)));
        }
    }
}
