//! `leveret messages`. It reaches a node as `leveret ctl` does, and sends the JSON of the HTTP API.

mod args;
mod array;
mod files;
mod jobs;
mod show;

use std::io::{ErrorKind, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::ArgMatches;
use serde_json::Value;

pub use self::args::command;
use crate::console::printable;
use crate::interrupts::{CANCELLED, catch_interrupts, is_interrupted};
use crate::progress::Progress;
use crate::protocol::{Failure, Output, Request, VERSION, exit};
use crate::remote::Remote;

type Result<T = ()> = std::result::Result<T, Failure>;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs the subcommand of [`command`].
pub fn run(matches: &ArgMatches) -> ExitCode {
    let Some((name, matches)) = matches.subcommand() else {
        return ExitCode::from(exit::USAGE);
    };
    let progress = Progress::new(matches.get_flag("quiet"));
    let result = Remote::of_matches(matches).and_then(|remote| {
        Tool {
            matches,
            remote,
            progress,
            is_attending: false,
        }
        .run(name)
    });
    match result {
        Err(failure) if failure.code != exit::OK => {
            Progress::new(false).error(&failure.text);
            let is_dry_run = matches!(matches.try_get_one("dry-run"), Ok(Some(&true)));
            if is_dry_run && ![exit::USAGE, CANCELLED].contains(&failure.code) {
                return ExitCode::from(exit::OBSTACLE);
            }
            ExitCode::from(failure.code)
        }
        _ => ExitCode::SUCCESS,
    }
}

/// One command on one queue, or on all.
struct Tool<'a> {
    matches: &'a ArgMatches,
    remote: Remote,
    progress: Progress,
    /// The command waits for its job, so the node cancels the job if the command dies.
    is_attending: bool,
}

impl Tool<'_> {
    fn run(&mut self, name: &str) -> Result {
        match name {
            "search" => self.search(),
            "summary" => self.summary(),
            "unacked" => self.unacked(),
            "export" => self.export(),
            "import" => self.import(),
            "jobs" => self.list_jobs(),
            "cancel" => self.cancel(),
            "pause" | "resume" => {
                self.call(name, &Value::Null)?;
                self.print(&format!(
                    "Deliveries from queue '{}' are {name}d.\n",
                    self.text("queue").unwrap_or_default()
                ))
            }
            action => self.run_job(action),
        }
    }

    fn text(&self, name: &str) -> Option<&str> {
        self.matches.get_one::<String>(name).map(String::as_str)
    }

    fn count(&self, name: &str) -> Option<u64> {
        self.matches.get_one(name).copied()
    }

    fn filter(&self) -> Result<Value> {
        args::filter(self.matches).map_err(|text| Failure::new(exit::USAGE, text))
    }

    /// Adds `--allow-drops` to a request, if it is given.
    fn pass_allow_drops(&self, request: &mut Value) {
        if self.matches.get_flag("allow-drops") {
            request["allow_drops"] = true.into();
        }
    }

    fn call(&self, operation: &str, data: &Value) -> Result<Value> {
        let verb = match operation {
            "search" | "summary" | "unacked" | "jobs" | "job" => "messages_read",
            _ => "messages_write",
        };
        let text = |name| self.text(name).unwrap_or_default().to_owned();
        let vhost = self.text("vhost").or(self.remote.vhost.as_deref());
        let vhost = vhost.unwrap_or("/");
        let mut request = Request {
            v: VERSION,
            verb: verb.to_owned(),
            args: vec![text("queue"), operation.to_owned()],
            options: [
                ("vhost".to_owned(), vhost.to_owned()),
                ("data".to_owned(), data.to_string()),
            ]
            .into(),
        };
        if self.is_attending {
            request
                .options
                .insert("attending".to_owned(), String::new());
        }
        match self.remote.call(request, REQUEST_TIMEOUT) {
            Ok((_, Output::Report { value, .. })) => Ok(value),
            Err(failure) if failure.code != exit::USAGE => {
                Err(crate::explain::with_advice(failure, vhost))
            }
            _ => Err(Failure::new(
                exit::UNAVAILABLE,
                "the node runs a release without the message tools",
            )),
        }
    }

    /// Repeats a query with each cursor, while `take` returns `true`. `take` may change the query.
    /// Returns the number of scanned messages, and whether the queue has more.
    fn pages(
        &mut self,
        operation: &str,
        mut query: Value,
        mut take: impl FnMut(&Self, &Value, &mut Value) -> Result<bool>,
    ) -> Result<(u64, bool)> {
        let mut scanned = 0;
        query["filter"] = self.filter()?;
        loop {
            let mut page = self.call(operation, &query)?;
            scanned += number(&page["scanned"]);
            query["cursor"] = page["cursor"].take();
            let has_more = !query["cursor"].is_null();
            if !take(self, &page, &mut query)? || !has_more {
                return Ok((scanned, has_more));
            }
            self.progress
                .update("Reading", scanned, number(&page["total"]).max(scanned));
        }
    }

    /// Prints with control characters escaped. A closed pipe ends the command without an error.
    fn print(&self, text: &str) -> Result {
        self.progress.clear();
        let mut out = std::io::stdout().lock();
        let written = out
            .write_all(printable(text).as_bytes())
            .and_then(|()| out.flush());
        written.map_err(|error| match error.kind() {
            ErrorKind::BrokenPipe => Failure::plain(exit::OK, ""),
            _ => Failure::new(
                exit::CANNOT_CREATE,
                format!("cannot write to standard output: {error}"),
            ),
        })
    }
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
