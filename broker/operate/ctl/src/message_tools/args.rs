//! The command line of `leveret messages`.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Command, value_parser};
use serde_json::{Map, Value, json};

use crate::options::{flag, option};
use crate::remote::Remote;

const EXAMPLES: &str = "Examples:
  leveret messages summary dlq
  leveret messages search dlq --body order-4711
  leveret messages replay dlq --origin orders --reason rejected --rate 100
  leveret messages move dlq --header tenant=acme --to parked --dry-run
  leveret messages delete dlq --id 17,18
  leveret messages replay --all-queues --stuck unroutable
  leveret messages export dlq dlq.jsonl --older-than 7d";

/// The conditions whose value is one text: switch, value and help.
const TEXTS: [(&str, &str, &str); 6] = [
    ("body", "TEXT", "The body contains this text"),
    ("routing-key", "PATTERN", "The routing key"),
    ("exchange", "PATTERN", "The exchange"),
    (
        "origin",
        "PATTERN",
        "The queue in which the message last died",
    ),
    (
        "reason",
        "PATTERN",
        "Why it last died: rejected, expired, maxlen or delivery_limit",
    ),
    (
        "stuck",
        "CAUSE",
        "Stuck for this cause: unroutable, refused, unavailable or any",
    ),
];

fn count(name: &'static str, help: &'static str) -> Arg {
    option(name, "N", help).value_parser(value_parser!(u64).range(1..))
}

fn parse_pair(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=PATTERN")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Parses an age such as `90s` into milliseconds.
fn parse_age(text: &str) -> Result<u64, &'static str> {
    let units = [
        ("ms", 1),
        ("s", 1000),
        ("m", 60_000),
        ("h", 3_600_000),
        ("d", 86_400_000),
    ];
    let ms = units.iter().find_map(|(unit, ms)| {
        text.strip_suffix(unit)?
            .parse::<u64>()
            .ok()?
            .checked_mul(*ms)
    });
    ms.ok_or("expected a whole number and one of the units ms, s, m, h and d")
}

fn conditions() -> impl Iterator<Item = Arg> {
    let pairs = |name, help| {
        option(name, "NAME=PATTERN", help)
            .action(ArgAction::Append)
            .value_parser(parse_pair)
    };
    let others = [
        pairs("header", "A header; may be repeated for other names"),
        pairs(
            "property",
            "A property, such as message_id; may be repeated for other names",
        ),
        option(
            "older-than",
            "AGE",
            "In the queue for at least this long, such as 90s, 5m, 2h or 7d",
        )
        .value_parser(parse_age),
        option("newer-than", "AGE", "In the queue for less than this").value_parser(parse_age),
        option(
            "id",
            "ID,...",
            "One of these messages, by the ids that a search shows",
        )
        .action(ArgAction::Append)
        .value_delimiter(','),
    ];
    let texts = TEXTS
        .into_iter()
        .map(|(name, value, help)| option(name, value, help));
    texts
        .chain(others)
        .map(|it| it.help_heading("Conditions (all must hold; * in a pattern stands for any text)"))
}

/// The conditions of a command line, as the node takes them.
pub(super) fn filter(matches: &ArgMatches) -> Result<Value, String> {
    let mut filter = json!({
        "ids": matches.get_many::<String>("id").map(Vec::from_iter),
        "older_than_ms": matches.get_one::<u64>("older-than"),
        "newer_than_ms": matches.get_one::<u64>("newer-than"),
    });
    for (name, ..) in TEXTS {
        filter[name.replace('-', "_")] = json!(matches.get_one::<String>(name));
    }
    // An unset shell variable must not select every message.
    if filter["body"] == "" {
        return Err("--body is empty".to_owned());
    }
    for (switch, field) in [("header", "headers"), ("property", "properties")] {
        let mut patterns = Map::new();
        for (name, pattern) in matches
            .get_many::<(String, String)>(switch)
            .unwrap_or_default()
        {
            if patterns.insert(name.clone(), json!(pattern)).is_some() {
                return Err(format!("--{switch} names '{name}' twice"));
            }
        }
        filter[field] = patterns.into();
    }
    Ok(filter)
}

/// The subcommand `messages` of the `leveret` command line.
pub fn command() -> Command {
    let plain = |name, about: &'static str| {
        Command::new(name).about(about).args([
            Arg::new("queue")
                .value_name("QUEUE")
                .required(true)
                // The node takes an empty name for all queues.
                .value_parser(clap::builder::NonEmptyStringValueParser::new())
                .help("The queue"),
            option(
                "vhost",
                "NAME",
                "The virtual host [default: that of LEVERET_URL, or /]",
            )
            .short('p'),
            flag("quiet", "Prints no progress").short('q'),
        ])
    };
    let listing =
        |name, about| plain(name, about).arg(flag("json", "Prints JSON, one object a line"));
    let pacing = [
        flag("dry-run", "Only checks and counts the messages"),
        count("rate", "At most N messages a second"),
    ];
    let limit = count("limit", "Only the first N matches");
    let allow_drops = flag(
        "allow-drops",
        "Lets a destination drop messages for its length limit",
    );
    let job = |name, about| {
        let detach = flag(
            "detach",
            "Prints the job's id and exits, while the job continues",
        );
        let all_queues = flag(
            "all-queues",
            "Takes the stuck messages of all queues of the virtual host; needs --stuck",
        )
        .requires("stuck")
        .conflicts_with_all(["queue", "detach", "id"]);
        let plan = option(
            "plan",
            "TOKEN",
            "Takes only the messages of the dry run that has printed this plan with --json",
        )
        .conflicts_with("all-queues");
        listing(name, about)
            .mut_arg("queue", |queue| {
                queue.required(false).required_unless_present("all-queues")
            })
            .args(&pacing)
            .args([limit.clone(), detach, all_queues, plan])
            .args(conditions())
    };
    let transfer = |name, about| {
        let destination = [
            option("to", "QUEUE", "The destination, which must exist"),
            option(
                "to-exchange",
                "EXCHANGE",
                "Routes the messages through this exchange",
            ),
            option(
                "to-routing-key",
                "KEY",
                "The routing key there [default: each message's own]",
            )
            .conflicts_with("to"),
        ];
        job(name, about).args(destination).arg(&allow_drops).group(
            ArgGroup::new("destination")
                .args(["to", "to-exchange"])
                .required(true),
        )
    };
    let file = Arg::new("file")
        .value_name("FILE")
        .value_parser(value_parser!(PathBuf));
    let truncate = option("truncate", "BYTES", "Shows at most this much of each body")
        .value_parser(value_parser!(u32));
    let selection = ArgGroup::new("selection")
        .args(conditions().map(|it| it.get_id().clone()))
        .args(["all", "limit"]);
    let commands = [
        listing("search", "Shows the matching messages, and changes nothing")
            .args([
                limit.clone().default_value("20"),
                truncate.default_value("50000"),
            ])
            .args(conditions()),
        listing("summary", "Counts dead letters by origin and reason").args(conditions()),
        listing(
            "unacked",
            "Lists unacknowledged messages with their age and client",
        )
        .arg(count("limit", "Only the N oldest deliveries, up to 1000").default_value("100")),
        job(
            "replay",
            "Moves dead letters back to the queue in which each died",
        )
        .arg(&allow_drops),
        transfer("move", "Moves the matching messages"),
        transfer("copy", "Copies the matching messages"),
        job("delete", "Deletes the matching messages for good")
            .arg(flag("all", "Deletes without a condition"))
            .group(selection.multiple(true).required(true)),
        plain(
            "export",
            "Writes the matching messages as JSON Lines, and keeps them",
        )
        .arg(
            file.clone()
                .default_value("-")
                .help("A new file, or - for standard output"),
        )
        .args(&pacing)
        .arg(&limit)
        .args(conditions()),
        plain(
            "import",
            "Checks a file of JSON Lines or a JSON array, and then publishes it to the queue",
        )
        .arg(
            file.required(true)
                .help("The file, or - for standard input"),
        )
        .args(&pacing)
        .arg(&allow_drops)
        .arg(count("from-line", "Skips the lines before this one")),
        listing(
            "jobs",
            "Lists the recent replays, moves, copies and deletes",
        ),
        plain("cancel", "Stops a job after its current batch").arg(
            Arg::new("job")
                .value_name("JOB")
                .required(true)
                .help("The job's id"),
        ),
        plain(
            "pause",
            "Pauses deliveries; the queue still accepts messages",
        ),
        plain("resume", "Resumes deliveries"),
    ];
    Command::new("messages")
        .about("Searches, replays, moves, deletes, exports and imports the messages of a queue")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommands(commands.map(|it| it.args(Remote::args())))
        .after_help(EXAMPLES)
}
