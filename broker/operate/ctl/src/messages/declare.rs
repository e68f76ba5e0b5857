//! `leveret declare`: declares a queue, an exchange, or both and a binding between them.

use std::io::Write;

use clap::{Arg, ArgMatches, Command};
use leveret_amqp_codec::method::{ExchangeDeclare, QueueBind, QueueDeclare};
use leveret_amqp_codec::{FieldTable, Method};
use leveret_topology::setting;

use super::{Error, Result, connect, counted, fields, flag, name, report, table, text};
use crate::console::printable;
use crate::suggest::arguments::Declared;

pub(super) fn command() -> Command {
    let option = |name: &'static str| Arg::new(name).long(name);
    Command::new("declare")
        .about("Declares a queue, an exchange or a binding")
        .args([
            Arg::new("queue")
                .value_name("QUEUE")
                .required_unless_present("exchange-type")
                .help("The queue to declare"),
            option("type")
                .value_name("TYPE")
                .value_parser(["classic", "quorum", "stream"])
                .requires("queue")
                .help("The queue's type"),
            fields("arg", "A queue argument; may be repeated").requires("queue"),
            flag("transient", "Declares without the durable flag"),
            option("exchange")
                .short('e')
                .value_name("NAME")
                .help("Binds the queue to this exchange"),
            option("exchange-type")
                .value_name("TYPE")
                .requires("exchange")
                .help("Declares the exchange first, as direct, fanout, topic or headers"),
            option("routing-key")
                .short('k')
                .value_name("KEY")
                .requires("exchange")
                .requires("queue")
                .help("The binding's key [default: the queue's name]"),
        ])
        .after_help(
            "Examples:
  leveret declare hello
  leveret declare jobs --type quorum --arg x-message-ttl=60000
  leveret declare audit --exchange events --exchange-type topic --routing-key 'order.#'",
        )
}

/// A broker accepts an argument that it does not know, and ignores it.
fn warn_of_unknown(arguments: &FieldTable) {
    for (name, _) in arguments.iter() {
        let name = name.to_string_lossy();
        if Declared::Queue.has_argument(&name) {
            continue;
        }
        let meant = Declared::Queue.nearest_argument(&name);
        if meant.is_some() || name.starts_with("x-") {
            let tip = meant.map(|meant| format!(" Did you mean '{meant}'?"));
            let text = format!("the queue argument '{name}' is unknown and has no effect.");
            let text = text + &tip.unwrap_or_default();
            let _ = writeln!(std::io::stderr(), "leveret: warning: {}", printable(&text));
        }
    }
}

pub(super) async fn run(matches: &ArgMatches) -> Result {
    let durable = !matches.get_flag("transient");
    let (queue, exchange) = (name(matches, "queue")?, name(matches, "exchange")?);
    let (kind, key) = (
        name(matches, "exchange-type")?,
        name(matches, "routing-key")?,
    );
    let mut client = connect(matches).await?;
    if matches.contains_id("exchange-type") {
        let declare = ExchangeDeclare {
            exchange: exchange.clone(),
            kind,
            durable,
            ..Default::default()
        };
        client.call(declare).await?;
        report(&format!("Declared exchange '{exchange}'."));
    }
    if matches.contains_id("queue") {
        let mut arguments = table(matches, "arg");
        if let Some(kind) = text(matches, "type") {
            arguments.insert(setting::QUEUE_TYPE.argument, kind);
        }
        warn_of_unknown(&arguments);
        let declare = QueueDeclare {
            queue,
            durable,
            arguments,
            ..Default::default()
        };
        let Method::QueueDeclareOk(declared) = client.call(declare).await? else {
            return Err(Error("unexpected reply to queue.declare".to_owned()));
        };
        let queue = declared.queue;
        let messages = counted(declared.message_count.into(), "message");
        let consumers = counted(declared.consumer_count.into(), "consumer");
        report(&format!(
            "Declared queue '{queue}': {messages}, {consumers}."
        ));
        if matches.contains_id("exchange") {
            let routing_key = if matches.contains_id("routing-key") {
                key
            } else {
                queue.clone()
            };
            let line = format!("Bound it to exchange '{exchange}' with key '{routing_key}'.");
            let bind = QueueBind {
                queue,
                exchange,
                routing_key,
                ..Default::default()
            };
            client.call(bind).await?;
            report(&line);
        }
    }
    Ok(client.close().await?)
}
