//! `leveret publish`: publishes mandatory messages and waits for their confirms.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{BufRead, IsTerminal, Read};
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command, value_parser};
use leveret_amqp_codec::Method;
use leveret_amqp_codec::method::{BasicPublish, ConfirmSelect};
use leveret_client::amqp::{BACKLOG_BYTES, Event, MESSAGE_BYTES_MAX};
use tokio::sync::mpsc;

use super::{Error, Result, connect, counted, flag, name, properties, report};

/// The maximum number of unconfirmed messages.
const UNCONFIRMED_MAX: usize = 1000;
/// How often a waiting publisher checks whether the broker has blocked it.
const BLOCKED_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn command() -> Command {
    let option = |name: &'static str| Arg::new(name).long(name);
    Command::new("publish")
        .about("Publishes messages and waits until the broker confirms them")
        .args([
            Arg::new("key")
                .value_name("QUEUE")
                .required(true)
                .help("The queue; with --exchange, the routing key"),
            Arg::new("body")
                .value_name("BODY")
                .value_parser(value_parser!(OsString))
                .help("The message body [default: all of standard input]"),
            option("exchange")
                .short('e')
                .value_name("NAME")
                .help("Publishes to this exchange instead of the default one"),
            flag(
                "lines",
                "Publishes each line of standard input as a message",
            )
            .conflicts_with_all(["body", "count"]),
            option("count")
                .short('n')
                .value_name("N")
                .value_parser(value_parser!(u64).range(1..))
                .help("Publishes the message N times"),
        ])
        .args(properties::options())
        .after_help(
            "Examples:
  leveret publish hello 'Hello, world'
  seq 1000 | leveret publish hello --lines
  leveret publish rpc ping --reply-to replies --correlation-id 17 -H tenant=acme
  leveret publish --exchange events order.created --content-type application/json < order.json",
        )
}

pub(super) async fn run(matches: &ArgMatches) -> Result {
    let publish = BasicPublish {
        exchange: name(matches, "exchange")?,
        routing_key: name(matches, "key")?,
        mandatory: true,
        ..Default::default()
    };
    let properties = properties::of(matches);
    let properties = properties.to_bytes();
    let mut client = connect(matches).await?;
    client.call(ConfirmSelect { no_wait: false }).await?;
    let mut bodies = bodies(matches);
    let mut confirms = Confirms::default();
    let (mut has_more, mut was_blocked) = (true, false);
    // The first reason to stop publishing. The confirms in flight are still awaited, so that the
    // reported count is exact.
    let mut failure = None;
    while has_more || !confirms.unconfirmed.is_empty() {
        let has_credit =
            confirms.unconfirmed.len() < UNCONFIRMED_MAX && client.backlog() < BACKLOG_BYTES;
        tokio::select! {
            body = bodies.recv(), if has_more && has_credit => match body {
                Some(Ok(body)) => {
                    client.publish(publish.clone(), &properties, &body);
                    confirms.sent += 1;
                    confirms.unconfirmed.insert(confirms.sent);
                }
                Some(Err(error)) => failure = Some(format!("cannot read standard input: {error}")),
                None => has_more = false,
            },
            event = client.step(true) => match event {
                Ok(Some(Event::Method(Method::BasicAck(ack)))) => {
                    confirms.acked += confirms.settle(ack.delivery_tag, ack.multiple);
                }
                Ok(Some(Event::Method(Method::BasicNack(nack)))) => {
                    confirms.settle(nack.delivery_tag, nack.multiple);
                    failure.get_or_insert_with(|| rejected(matches));
                }
                Ok(Some(Event::Returned(..))) => {
                    confirms.returned += 1;
                    failure.get_or_insert_with(|| unroutable(&publish));
                }
                Ok(_) => {}
                Err(closed) => return Err(confirms.error(&closed.to_string())),
            },
            () = tokio::time::sleep(BLOCKED_POLL_INTERVAL) => {
                if client.is_blocked() && !was_blocked {
                    eprintln!("The broker blocks publishers; waiting. See `leveret ctl alarms`.");
                }
                was_blocked = client.is_blocked();
            }
        }
        has_more &= failure.is_none();
    }
    // Every message is settled, so a failed close changes nothing.
    let _ = client.close().await;
    if let Some(why) = failure {
        return Err(confirms.error(&why));
    }
    report(&format!("Published {}.", counted(confirms.sent, "message")));
    Ok(())
}

/// The possible causes of a nack, which carries no reason.
fn rejected(matches: &ArgMatches) -> String {
    let headers = properties::of(matches).headers.unwrap_or_default();
    let duplicate = match headers.get("x-deduplication-header") {
        Some(_) => "a queue already holds one with the same x-deduplication-header, or because ",
        None => "",
    };
    format!("the broker rejected a message, because {duplicate}a queue or the disk is full")
}

fn unroutable(publish: &BasicPublish) -> String {
    let (exchange, key) = (&publish.exchange, &publish.routing_key);
    if exchange.is_empty() {
        format!("queue '{key}' does not exist; create it with `leveret declare`")
    } else {
        format!("no queue is bound to exchange '{exchange}' for routing key '{key}'")
    }
}

/// The state of the published messages, which are numbered from 1.
#[derive(Default)]
struct Confirms {
    sent: u64,
    unconfirmed: BTreeSet<u64>,
    /// Includes the returned messages, which the broker acknowledges too.
    acked: u64,
    returned: u64,
}

impl Confirms {
    /// Removes the messages that an ack or a nack covers, and returns their number.
    fn settle(&mut self, tag: u64, multiple: bool) -> u64 {
        if !multiple {
            return self.unconfirmed.remove(&tag).into();
        }
        let later = self.unconfirmed.split_off(&tag.saturating_add(1));
        std::mem::replace(&mut self.unconfirmed, later).len() as u64
    }

    fn error(&self, why: &str) -> Error {
        let confirmed = self.acked.saturating_sub(self.returned);
        let sent = counted(self.sent, "sent message");
        Error(format!("{why} ({confirmed} of {sent} confirmed)"))
    }
}

/// Yields the bodies to publish. A thread reads them, so that the connection keeps sending
/// heartbeats while standard input is idle.
fn bodies(matches: &ArgMatches) -> mpsc::Receiver<std::io::Result<Vec<u8>>> {
    let given = matches.get_one::<OsString>("body").cloned();
    let count = matches.get_one::<u64>("count").copied().unwrap_or(1);
    let by_line = matches.get_flag("lines");
    if given.is_none() && std::io::stdin().is_terminal() {
        eprintln!("Reading standard input; end it with Ctrl-D.");
    }
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut input = std::io::stdin().lock();
        let bodies: Box<dyn Iterator<Item = std::io::Result<Vec<u8>>>> = if by_line {
            Box::new(std::iter::from_fn(move || {
                read(&mut input, true).transpose()
            }))
        } else {
            let body = match given {
                Some(body) => Ok(body.into_vec()),
                None => read(&mut input, false).map(Option::unwrap_or_default),
            };
            match body {
                Ok(body) => Box::new((0..count).map(move |_| Ok(body.clone()))),
                Err(error) => Box::new(std::iter::once(Err(error))),
            }
        };
        for body in bodies {
            let failed = body.is_err();
            if sender.blocking_send(body).is_err() || failed {
                break;
            }
        }
    });
    receiver
}

/// Reads one line without its newline, or all input. Returns `None` at the end of the input.
fn read(input: &mut impl BufRead, one_line: bool) -> std::io::Result<Option<Vec<u8>>> {
    let mut input = input.take(MESSAGE_BYTES_MAX + 1);
    let mut body = Vec::new();
    let bytes = if one_line {
        input.read_until(b'\n', &mut body)?
    } else {
        input.read_to_end(&mut body)?
    };
    body.pop_if(|last| one_line && *last == b'\n');
    if body.len() as u64 > MESSAGE_BYTES_MAX {
        let limit_mib = MESSAGE_BYTES_MAX >> 20;
        let text = format!("a message is larger than {limit_mib} MiB");
        return Err(std::io::Error::other(text));
    }
    Ok((bytes > 0).then_some(body))
}
