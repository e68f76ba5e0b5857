//! The options of `leveret publish` that set the properties and headers of its messages.

use clap::{Arg, ArgMatches, value_parser};
use leveret_amqp_codec::{BasicProperties, FieldTable, ShortStr};

use super::{fields, table};
use crate::options::{flag, option};

/// The properties that are a text: the option and its help.
const TEXTS: [(&str, &str); 9] = [
    ("content-type", "The body's media type"),
    ("content-encoding", "The body's encoding"),
    ("message-id", "The message's id"),
    (
        "correlation-id",
        "The id of the request that this message belongs to",
    ),
    ("reply-to", "The queue for a reply"),
    ("type", "The application's name for this kind of message"),
    ("app-id", "The application"),
    ("user-id", "The publishing user, which the broker checks"),
    ("cluster-id", "Reserved by AMQP 0-9-1"),
];

pub(super) fn options() -> impl Iterator<Item = Arg> {
    let parse_text =
        |text: &str| ShortStr::try_from(text).map_err(|_| "it is longer than 255 bytes");
    let texts = TEXTS.map(|(name, help)| option(name, "TEXT", help).value_parser(parse_text));
    let others = [
        option("priority", "N", "The priority, 0 to 255").value_parser(value_parser!(u8)),
        option(
            "expiration",
            "MS",
            "The milliseconds after which the message expires",
        )
        .value_parser(value_parser!(u64)),
        option("timestamp", "SECONDS", "The seconds since 1970, or now").value_parser(parse_time),
        flag(
            "transient",
            "Publishes with delivery mode 1 instead of 2 (persistent)",
        ),
        fields(
            "header",
            "A header: an integer, true, false or a text; may be repeated",
        )
        .short('H'),
        option(
            "headers",
            "JSON",
            "Headers of any type: an object, or a list of [name, type, value] as in consume --json",
        )
        .value_parser(parse_headers),
    ];
    (texts.into_iter().chain(others)).map(|option| option.help_heading("Properties"))
}

fn parse_time(text: &str) -> Result<u64, &'static str> {
    if text == "now" {
        let since_1970 = leveret_host::wall_time().duration_since(std::time::UNIX_EPOCH);
        return Ok(since_1970.unwrap_or_default().as_secs());
    }
    text.parse().map_err(|_| "expected a whole number, or now")
}

fn parse_headers(json: &str) -> Result<FieldTable, String> {
    let value = serde_json::from_str(json).map_err(|error| format!("invalid JSON: {error}"))?;
    leveret_lines::decode_headers(&value)
}

/// The properties that the [`options`] give. A `--header` replaces one of `--headers`.
pub(super) fn of(matches: &ArgMatches) -> BasicProperties {
    let text = |name| matches.get_one::<ShortStr>(name).cloned();
    let mut headers: FieldTable = matches.get_one("headers").cloned().unwrap_or_default();
    for (name, value) in table(matches, "header") {
        headers.insert(name, value);
    }
    let expiration = matches.get_one::<u64>("expiration");
    BasicProperties {
        content_type: text("content-type"),
        content_encoding: text("content-encoding"),
        headers: Some(headers).filter(|headers| !headers.is_empty()),
        delivery_mode: Some(if matches.get_flag("transient") { 1 } else { 2 }),
        priority: matches.get_one("priority").copied(),
        correlation_id: text("correlation-id"),
        reply_to: text("reply-to"),
        expiration: expiration.map(|ms| ShortStr::truncated(ms.to_string().as_bytes())),
        message_id: text("message-id"),
        timestamp: matches.get_one("timestamp").copied(),
        kind: text("type"),
        user_id: text("user-id"),
        app_id: text("app-id"),
        cluster_id: text("cluster-id"),
    }
}
