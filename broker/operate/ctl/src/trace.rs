//! `trace`: polls the cluster for trace events and prints the path of the selected messages.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use leveret_bytes::QueueId;
use leveret_trace::steps::Steps;
use leveret_trace::timeline::{NodeEvent, NodeEvents, QueueName, Timeline};
use leveret_trace::watch::{SECONDS_MAX, WatchRequest, parse_header};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::console::{Console, print};
use crate::format::Format;
use crate::protocol::{Answer, Failure, Output, Request, exit};
use crate::reply::no_reply_error;
use crate::transport::{Target, send};

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout of one poll.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Seconds by which a watch outlives the poll that renewed it. The next poll comes sooner.
const GRACE_S: u64 = 5;

#[derive(Deserialize)]
struct TraceReply {
    nodes: Vec<NodeEvents>,
    queues: BTreeMap<QueueId, QueueName>,
    /// Nodes that did not answer.
    #[serde(default)]
    silent: Vec<String>,
}

/// Parses a duration with the suffix `s`, `m` or `h`. A bare number is seconds.
fn seconds(text: &str) -> Option<u64> {
    let (number, unit) = match text.find(|c: char| !c.is_ascii_digit()) {
        Some(at) => text.split_at(at),
        None => (text, "s"),
    };
    let factor = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(factor)
}

/// Prints the recorded events, then new events until `--for` has passed.
///
/// # Errors
/// Fails if the node does not answer or rejects the request.
pub fn run(
    target: &Target,
    request: &Request,
    format: Format,
    console: &mut Console<'_>,
) -> Result<(), Failure> {
    let duration_s = match request.option("for") {
        None => 0,
        Some(text) => seconds(text).filter(|s| *s <= SECONDS_MAX).ok_or_else(|| {
            let text =
                format!("--for {text}: expected a duration such as 60s or 10m, of at most 24h");
            Failure::new(exit::DATA_ERROR, text)
        })?,
    };
    if request.flag("record") && duration_s == 0 {
        let text = "--record needs --for with a duration";
        return Err(Failure::new(exit::DATA_ERROR, text));
    }
    let text = |name: &str| request.option(name).map(str::to_owned);
    let header = request.option("header").map(parse_header).transpose();
    let filter = WatchRequest {
        number: std::process::id().into(),
        vhost: request.vhost().to_owned(),
        message_id: text("message-id"),
        correlation_id: text("correlation-id"),
        header: header.map_err(|text| Failure::new(exit::DATA_ERROR, text))?,
        queue: text("queue"),
        seconds: 0,
    };
    let mut next: BTreeMap<String, u64> = BTreeMap::new();
    let mut way = Timeline::default();
    let is_verbose = request.flag("verbose") || format == Format::Json;
    let mut steps = Steps::default();
    let mut passed_over = BTreeMap::new();
    let mut silent;
    let until = Instant::now() + Duration::from_secs(duration_s);
    let nonce = u32::from_le_bytes(crate::offline::try_salt()?);
    let mut count = 0;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let watch = if request.flag("record") {
            duration_s
        } else if duration_s > 0 {
            (left.as_secs() + 1).min(GRACE_S) + GRACE_S
        } else {
            0
        };
        let mut poll = request.clone();
        let numbers = serde_json::to_string(&next).unwrap_or_default();
        poll.options.insert("after".to_owned(), numbers);
        poll.options.insert("seconds".to_owned(), watch.to_string());
        let number = filter.number << 32 | u64::from(nonce);
        poll.options.insert("number".to_owned(), number.to_string());
        let reply = send(target, &poll, TIMEOUT).map_err(|none| no_reply_error(request, none))?;
        let value = match reply.result {
            Answer::Error(failure) => return Err(failure),
            Answer::Ok(Output::Report { value, .. }) => value,
            Answer::Ok(_) => {
                return Err(Failure::new(
                    exit::SOFTWARE,
                    "unexpected reply to a trace request",
                ));
            }
        };
        if request.flag("record") {
            let text = format!(
                "Recording for {duration_s} s; 'trace' without --for shows what was recorded\n"
            );
            return print(console, &text);
        }
        let reply: TraceReply = serde_json::from_value(value)
            .map_err(|error| Failure::new(exit::SOFTWARE, format!("no reply: {error}")))?;
        way.add_queue_names(reply.queues);
        silent = reply.silent;
        let mut seen: Vec<NodeEvent> = Vec::new();
        let mut more = false;
        for NodeEvents { node, page } in reply.nodes {
            more |= page.events.len() >= leveret_trace::ring::PAGE_MAX;
            next.insert(node.clone(), page.next);
            passed_over.insert(node.clone(), page.passed_over);
            seen.extend(page.events.into_iter().map(|event| (node.clone(), event)));
        }
        let mut picked = way.select(&filter, seen);
        if !is_verbose {
            picked = steps.select(&way, picked);
        }
        count += picked.len();
        show(&way, &picked, (format, is_verbose), console)?;
        if more {
            continue;
        }
        if left.is_zero() {
            break;
        }
        std::thread::sleep(POLL_INTERVAL.min(left));
    }
    if count == 0 && !format.is_machine_readable() {
        let text = match duration_s {
            0 => "No matching events were recorded; --for 60s watches for a minute\n",
            _ => "No matching events were seen\n",
        };
        print(console, text)?;
    }
    if !silent.is_empty() && !format.is_machine_readable() {
        let silent = silent.join(", ");
        let text = format!("No answer from {silent}: its events are missing\n");
        print(console, &text)?;
    }
    for (node, count) in passed_over {
        if count > 0 && !format.is_machine_readable() {
            let text = format!(
                "{node} dropped {count} events since its start, because they exceeded the rate limit\n"
            );
            print(console, &text)?;
        }
    }
    Ok(())
}

fn show(
    way: &Timeline,
    picked: &[NodeEvent],
    (format, is_verbose): (Format, bool),
    console: &mut Console<'_>,
) -> Result<(), Failure> {
    let mut out = String::new();
    for (node, event) in picked {
        if format == Format::Json {
            let mut value = json!(event);
            if let Some(fields) = value.as_object_mut() {
                fields.insert("node".to_owned(), json!(node));
                if let Some((queue, _)) = event.what.place() {
                    fields.insert("queue_name".to_owned(), json!(way.queue(queue)));
                }
                fields.retain(|_, value| *value != Value::Null);
            }
            out.push_str(&format!("{value}\n"));
            continue;
        }
        let (what, details) = way.describe(&event.what, is_verbose);
        let time = time(event.at_ms);
        let details = details.replace(char::is_control, "?");
        out.push_str(&format!("{time}  {node}  {what:<13}  {details}\n"));
    }
    if out.is_empty() {
        Ok(())
    } else {
        print(console, &out)
    }
}

/// Formats Unix milliseconds as `HH:MM:SS.mmm` in UTC.
fn time(ms: u64) -> String {
    let s = ms / 1000;
    let (hours, minutes, seconds) = (s / 3600 % 24, s / 60 % 60, s % 60);
    format!("{hours:02}:{minutes:02}:{seconds:02}.{:03}", ms % 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_and_times_formatted() {
        for (text, expected) in [
            ("60s", Some(60)),
            ("60", Some(60)),
            ("2m", Some(120)),
            ("24h", Some(86_400)),
            ("1d", None),
            ("", None),
            ("s", None),
            ("99999999999999999999h", None),
        ] {
            assert_eq!(seconds(text), expected, "{text}");
        }
        assert_eq!(time(3_600_000 + 62_003), "01:01:02.003");
    }
}
