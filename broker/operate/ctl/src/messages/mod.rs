//! `leveret declare`, `publish` and `consume`: small AMQP clients for trying a queue.
//!
//! They work with any AMQP 0-9-1 broker. A publish succeeds only if the broker routed and confirmed
//! every message, and a consumer acknowledges a message only after it has written it out.

mod consume;
mod declare;
mod pipe;
mod properties;
mod publish;

use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use leveret_amqp_codec::{FieldTable, FieldValue, ShortStr};
use leveret_client::amqp::uri::{Uri, VHOST};
use leveret_client::amqp::{Client, Closed, short};

use crate::console::printable;
use crate::options::flag;
use crate::transport::broker_url::{BrokerUrl, CONNECTION_NAME, URL_VARIABLE};

const DEFAULT_URL: &str = "amqp://guest:guest@127.0.0.1:5672/";

/// The message with which a command fails.
struct Error(String);

impl From<Closed> for Error {
    fn from(closed: Closed) -> Error {
        let text = closed.to_string();
        let is_missing = text.contains("NOT_FOUND - no ");
        let advice = is_missing.then_some(". Create it with `leveret declare`");
        Error(text + advice.unwrap_or_default())
    }
}

type Result<T = ()> = std::result::Result<T, Error>;

/// The definitions of the three commands.
pub fn commands() -> [Command; 3] {
    let option = |name: &'static str| Arg::new(name).long(name).help_heading("Connection");
    let connection = [
        option("url").alias("uri").value_name("URL").help(format!(
            "The broker's AMQP URL [default: {URL_VARIABLE}, or {DEFAULT_URL}]"
        )),
        option("port")
            .value_name("PORT")
            .value_parser(value_parser!(u16).range(1..))
            .help("Replaces the URL's port"),
        option("vhost")
            .short('p')
            .value_name("NAME")
            .help("Replaces the URL's virtual host"),
    ];
    [declare::command(), publish::command(), consume::command()]
        .map(|command| command.args(connection.clone()))
}

/// Runs the command of [`commands`] that is called `name`.
///
/// # Errors
/// Returns a message for standard error if the input is invalid, the broker refuses a request or
/// the connection is lost.
pub fn run(name: &str, matches: &ArgMatches) -> std::result::Result<ExitCode, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start the runtime: {e}"))?;
    let result = match name {
        "declare" => runtime.block_on(declare::run(matches)),
        "publish" => runtime.block_on(publish::run(matches)),
        "consume" => runtime.block_on(consume::run(matches)),
        _ => Err(Error(format!("unknown command '{name}'"))),
    };
    match result {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(Error(text)) => Err(printable(&text).into_owned()),
    }
}

async fn connect(matches: &ArgMatches) -> Result<Client> {
    let url = match (text(matches, "url"), BrokerUrl::of_environment()) {
        (None, Some(url)) => {
            let found = tokio::task::spawn_blocking(move || url.amqp()).await;
            found
                .map_err(|error| error.to_string())
                .flatten()
                .map_err(Error)?
        }
        (given, _) => given.unwrap_or(DEFAULT_URL).to_owned(),
    };
    if url.starts_with("http://") || url.starts_with("https://") {
        return Err(Error(format!(
            "the URL is invalid: this command uses AMQP, not HTTP. Example: {DEFAULT_URL}"
        )));
    }
    let mut uri = Uri::parse(&url)
        .map_err(|why| Error(format!("the URL is invalid: {why}. Example: {DEFAULT_URL}")))?;
    if let Some(port) = matches.get_one("port") {
        uri.port = *port;
    }
    // As in most clients, a URL that ends in a slash means the default virtual host.
    let in_url = uri.vhost.take().filter(|vhost| !vhost.is_empty());
    let vhost = text(matches, "vhost").or(in_url.as_deref());
    let host = uri.host.as_deref().unwrap_or("127.0.0.1");
    uri.shown = format!("cannot connect to {host} on port {}", uri.port);
    let client = Client::connect(&uri, vhost.unwrap_or(VHOST), CONNECTION_NAME).await;
    client.map_err(|closed| match closed {
        Closed::Lost(why) if uri.tls.is_some() => Error(why),
        Closed::Lost(why) => Error(format!(
            "{why}. Start a node, or name one with --url or --port"
        )),
        refused => refused.into(),
    })
}

fn text<'a>(matches: &'a ArgMatches, name: &str) -> Option<&'a str> {
    matches.get_one::<String>(name).map(String::as_str)
}

/// The value of an argument as an AMQP name, or the empty name if it is absent.
fn name(matches: &ArgMatches, argument: &str) -> Result<ShortStr> {
    Ok(short(text(matches, argument).unwrap_or_default())?)
}

/// A repeatable `--NAME KEY=VALUE` option, which [`table`] reads.
fn fields(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name)
        .long(name)
        .value_name("KEY=VALUE")
        .action(ArgAction::Append)
        .value_parser(field)
        .help(help)
}

/// Parses `KEY=VALUE`. Integers, `true` and `false` get their AMQP types; the rest is text.
fn field(pair: &str) -> std::result::Result<(ShortStr, FieldValue), String> {
    let (key, value) = pair.split_once('=').ok_or("expected KEY=VALUE")?;
    let value = match (value.parse::<i64>(), value.parse::<bool>()) {
        (Ok(number), _) if number.to_string() == value => number.into(),
        (_, Ok(flag)) => flag.into(),
        _ => value.into(),
    };
    Ok((short(key).map_err(|e| e.to_string())?, value))
}

fn table(matches: &ArgMatches, name: &str) -> FieldTable {
    let fields = matches.get_many::<(ShortStr, FieldValue)>(name);
    let mut table = FieldTable::new();
    for (key, value) in fields.unwrap_or_default() {
        table.insert(key, value.clone());
    }
    table
}

/// Prints a line about an action that has succeeded. A closed standard output does not undo it.
fn report(line: &str) {
    use std::io::Write;
    let _ = writeln!(std::io::stdout(), "{}", printable(line));
}

/// `1 message`, `2 messages`.
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_values_get_their_types() {
        let value = |pair| field(pair).unwrap().1;
        assert_eq!(value("x-max-length=-10"), FieldValue::Long(-10));
        assert_eq!(value("single=true"), FieldValue::Bool(true));
        assert_eq!(value("code=007"), "007".into());
        assert_eq!(value("query=a=b"), "a=b".into());
        assert!(field("no-value").is_err());
        assert!(field(&format!("{}=1", "k".repeat(256))).is_err());
    }
}
