//! `leveret top`: the queues with their depths and rates, below the state of the nodes.
//!
//! The node filters and sorts, and sends only the rows that are shown.

mod screen;
mod table;

use std::io::IsTerminal;
use std::time::Duration;

use serde_json::Value;

use crate::args::Invocation;
use crate::console::Console;
use crate::format::Format;
use crate::protocol::{Answer, Failure, Output, Request, exit};
use crate::reply::{no_reply_error, show};
use crate::transport::{Target, send};

/// The default of `--limit`.
const ROWS: usize = 100;
/// The largest `--limit`.
const ROWS_MAX: usize = 1000;

/// A column, by which the queues can be sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Column {
    /// The queue's name.
    Name,
    /// The messages in any state.
    Messages,
    /// The messages that wait for a consumer.
    Ready,
    /// The messages that consumers hold.
    Unacked,
    /// The messages that cannot move on.
    Stuck,
    /// The number of consumers.
    Consumers,
    /// The age of the oldest message.
    Oldest,
    /// Publishes per second.
    In,
    /// Deliveries per second.
    Out,
    /// Acks per second.
    Ack,
}

/// Each column's name in `--sort`, in the order of [`Column::ALL`].
pub(crate) const COLUMN_NAMES: &[&str] = &[
    "name",
    "messages",
    "ready",
    "unacked",
    "stuck",
    "consumers",
    "oldest",
    "in",
    "out",
    "ack",
];

impl Column {
    /// The columns from left to right.
    pub const ALL: [Column; COLUMN_NAMES.len()] = [
        Column::Name,
        Column::Messages,
        Column::Ready,
        Column::Unacked,
        Column::Stuck,
        Column::Consumers,
        Column::Oldest,
        Column::In,
        Column::Out,
        Column::Ack,
    ];

    fn name(self) -> &'static str {
        COLUMN_NAMES[self as usize]
    }

    /// The column's field in JSON. Except for the rates, it is a column of `list_queues`.
    pub fn field(self) -> &'static str {
        match self {
            Column::Name | Column::Messages | Column::Consumers => self.name(),
            Column::Ready => "messages_ready",
            Column::Unacked => "messages_unacknowledged",
            Column::Stuck => "messages_dlx",
            Column::Oldest => "oldest_message_age_ms",
            Column::In => "publish_rate",
            Column::Out => "deliver_rate",
            Column::Ack => "ack_rate",
        }
    }
}

/// The order and the number of the rows.
#[derive(Debug, Clone, Copy)]
pub struct Selection {
    /// The largest figure of this column comes first, or the first name.
    pub sort: Column,
    /// The order is the opposite one.
    pub is_reversed: bool,
    /// The most rows.
    pub limit: usize,
}

impl Selection {
    /// Reads the switches of a request.
    ///
    /// # Errors
    /// `--sort` names no column, or `--limit` is out of range.
    pub fn of(request: &Request) -> Result<Selection, Failure> {
        let refuse = |text: String| Failure::plain(exit::USAGE, text);
        let name = request.option("sort").unwrap_or("messages");
        let is_named = |column: &Column| column.name() == name || column.field() == name;
        let sort = Column::ALL.into_iter().find(is_named);
        let limit = request.option("limit").map_or(Ok(ROWS), str::parse).ok();
        Ok(Selection {
            sort: sort.ok_or_else(|| {
                refuse(format!("--sort takes one of {}", COLUMN_NAMES.join(", ")))
            })?,
            is_reversed: request.flag("reverse"),
            limit: (limit.filter(|limit| (1..=ROWS_MAX).contains(limit)))
                .ok_or_else(|| refuse(format!("--limit takes 1 to {ROWS_MAX}")))?,
        })
    }
}

/// Shows the queues until the user quits, or once if standard output is no terminal.
pub(crate) fn run(
    target: Target,
    request: Request,
    timeout: Duration,
    invocation: &Invocation,
    format: Format,
    console: &mut Console<'_>,
) -> Result<(), Failure> {
    let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
    let is_screen = std::io::stdout().is_terminal() && !is_dumb;
    if is_screen && !format.is_machine_readable() && !request.flag("once") {
        let fetch = move |request: &Request| fetch(&target, request, timeout);
        return screen::run(request, fetch);
    }
    let mut reply = send(&target, &request, timeout);
    if let Ok(Answer::Ok(output)) = reply.as_mut().map(|reply| &mut reply.result)
        && let Output::Report { text, value } = output
    {
        if format == Format::Csv {
            *output = table::rows(value);
        } else {
            let lines = [
                table::summary(value),
                table::queues(value, None, usize::MAX),
            ];
            *text = lines.concat().join("\n") + "\n";
        }
    }
    show(&request, reply, invocation, format, console)
}

fn fetch(target: &Target, request: &Request, timeout: Duration) -> Result<Value, Failure> {
    let reply = send(target, request, timeout).map_err(|why| no_reply_error(request, why))?;
    match reply.result {
        Answer::Ok(Output::Report { value, .. }) => Ok(value),
        Answer::Ok(_) => Err(Failure::new(exit::SOFTWARE, "the reply is no report")),
        Answer::Error(failure) => Err(failure),
    }
}
