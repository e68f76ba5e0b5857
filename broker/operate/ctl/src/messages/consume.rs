//! `leveret consume`: prints the messages of a queue and acknowledges them, or only peeks at them.

use std::io::{ErrorKind, IsTerminal, Write};
use std::time::Duration;

use clap::{Arg, ArgMatches, Command, value_parser};
use leveret_amqp_codec::Method;
use leveret_amqp_codec::method::{BasicAck, BasicCancel, BasicConsume, BasicGet, BasicQos};
use leveret_client::amqp::{Client, Delivery, Event, short};

use super::pipe::Pipe;
use super::{Error, Result, connect, counted, fields, flag, name, table};
use crate::console::printable;

/// The prefetch count without `--count`.
const PREFETCH: u16 = 100;
/// With `--count` or `--timeout`, a pipe counts as a file if its reader leaves the first message
/// unread for this long. Such a reader may be waiting for the command's exit.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(5);
const CONSUMER_TAG: &str = "leveret-consume";

pub(super) fn command() -> Command {
    let option = |name: &'static str| Arg::new(name).long(name);
    Command::new("consume")
        .about("Prints the messages of a queue, one a line, and removes what it prints")
        .args([
            Arg::new("queue")
                .value_name("QUEUE")
                .required(true)
                .help("The queue"),
            option("count")
                .short('n')
                .value_name("N")
                .value_parser(value_parser!(u64).range(1..))
                .help("Exits after N messages [default: runs until interrupted]"),
            option("timeout")
                .short('t')
                .value_name("SECONDS")
                .value_parser(value_parser!(u32).range(1..))
                .help("Exits when no message arrives for this long; an error if --count is not reached"),
            flag("json", "Prints the properties and headers too, as the JSON that `leveret messages import` reads"),
            flag("no-newline", "Prints no newline after a message").conflicts_with("json"),
            fields("arg", "A consumer argument; may be repeated"),
            flag("peek", "Only looks: prints the waiting messages, changes nothing, and exits").conflicts_with("arg"),
        ])
        .after_help(
            "Examples:
  leveret consume hello
  leveret consume dlq --peek --count 5
  leveret consume dlq --peek --json > dlq.jsonl
  leveret consume hello --count 1 --no-newline > message.bin
  leveret consume history --arg x-stream-offset=first --timeout 1",
        )
}

pub(super) async fn run(matches: &ArgMatches) -> Result {
    let count = matches.get_one::<u64>("count").copied();
    let timeout = matches.get_one::<u32>("timeout");
    let timeout = timeout.map_or(Duration::MAX, |s| Duration::from_secs((*s).into()));
    let consume = BasicConsume {
        queue: name(matches, "queue")?,
        consumer_tag: short(CONSUMER_TAG)?,
        arguments: table(matches, "arg"),
        ..Default::default()
    };
    let mut client = connect(matches).await?;
    if matches.get_flag("peek") {
        let outcome = peek(
            &mut client,
            &consume.queue.to_string_lossy(),
            count,
            matches,
        )
        .await;
        let closed = client.close().await;
        return outcome.and(closed.map_err(Error::from));
    }
    let ends_by_itself = count.is_some() || timeout != Duration::MAX;
    let mut pipe = Pipe::of_stdout().map_err(output_error)?;
    // With `--count`, a prefetch of 1 and the cancel before the last ack leave later messages
    // untouched. Prefetching them would mark them redelivered and count against a delivery limit.
    // A pipe's reader may exit after any message.
    let qos = BasicQos {
        prefetch_count: if count.is_some() || pipe.is_some() {
            1
        } else {
            PREFETCH
        },
        ..Default::default()
    };
    client.call(qos).await?;
    client.call(consume).await?;
    let mut received = 0;
    let outcome = loop {
        let Ok(delivery) = tokio::time::timeout(timeout, next_delivery(&mut client)).await else {
            break count.map_or(Ok(()), |count| {
                let wanted = counted(count, "message");
                Err(Error(format!("timed out after {received} of {wanted}")))
            });
        };
        let delivery = delivery?;
        let mut written = write(&delivery, matches);
        let mut is_unread = false;
        if let (Ok(()), Some(pipe)) = (&written, &pipe) {
            // The connection sends heartbeats meanwhile. With a prefetch of 1, no delivery arrives.
            written = tokio::select! {
                biased;
                drained = pipe.drained() => drained,
                Err(error) = next_delivery(&mut client) => return Err(error),
                () = tokio::time::sleep(FIRST_READ_TIMEOUT), if ends_by_itself && received == 0 => {
                    is_unread = true;
                    Ok(())
                }
            };
        }
        if is_unread {
            pipe = None;
        }
        match written {
            Ok(()) => received += 1,
            // The reader has exited, as `head` does. The broker requeues the message.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => break Ok(()),
            Err(error) => break Err(output_error(error)),
        }
        let is_last = count == Some(received);
        if is_last {
            let cancel = BasicCancel {
                consumer_tag: short(CONSUMER_TAG)?,
                no_wait: false,
            };
            client.call(cancel).await?;
        }
        client.put(BasicAck {
            delivery_tag: delivery.tag,
            multiple: false,
        });
        client.flush().await;
        if is_last {
            break Ok(());
        }
    };
    let closed = client.close().await;
    outcome?;
    Ok(closed?)
}

fn output_error(error: std::io::Error) -> Error {
    Error(format!("cannot write to standard output: {error}"))
}

/// Prints waiting messages through Leveret's pseudo-queue. Another broker refuses its name.
async fn peek(
    client: &mut Client,
    queue: &str,
    count: Option<u64>,
    matches: &ArgMatches,
) -> Result {
    let queue = short(&format!("amq.peek.{queue}"))?;
    for _ in 0..count.unwrap_or(u64::MAX) {
        client.put(BasicGet {
            queue: queue.clone(),
            no_ack: true,
            ..Default::default()
        });
        let delivery = loop {
            match client.step(true).await? {
                Some(Event::Delivery(delivery)) => break delivery,
                Some(Event::Method(Method::BasicGetEmpty(_))) => return Ok(()),
                _ => {}
            }
        };
        match write(&delivery, matches) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => break,
            written => written.map_err(output_error)?,
        }
    }
    Ok(())
}

async fn next_delivery(client: &mut Client) -> Result<Delivery> {
    loop {
        match client.step(true).await? {
            Some(Event::Delivery(delivery)) => return Ok(delivery),
            Some(Event::Method(Method::BasicCancel(_))) => {
                let text = "the broker cancelled the consumer; the queue may have been deleted";
                return Err(Error(text.to_owned()));
            }
            _ => {}
        }
    }
}

/// Writes a message to standard output. A body goes unchanged to a file or a pipe, and with control
/// characters escaped to a terminal.
fn write(delivery: &Delivery, matches: &ArgMatches) -> std::io::Result<()> {
    let (mut out, body) = (std::io::stdout().lock(), &delivery.content.body);
    if matches.get_flag("json") {
        let message = leveret_lines::Message::<&[u8]> {
            exchange: delivery.exchange.as_bytes(),
            routing_key: delivery.routing_key.as_bytes(),
            properties: &delivery.content.properties,
            body,
        };
        let fields = serde_json::json!({"redelivered": delivery.redelivered});
        out.write_all(printable(&leveret_lines::encode(&message, fields)).as_bytes())?
    } else if out.is_terminal() {
        out.write_all(printable(&String::from_utf8_lossy(body)).as_bytes())?
    } else {
        out.write_all(body)?
    }
    if !matches.get_flag("no-newline") {
        out.write_all(b"\n")?;
    }
    out.flush()
}
