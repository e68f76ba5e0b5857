//! Reads the switches of the stream commands. The client checks them, and the node uses them.

use leveret_config::parse_size;
use leveret_topology::setting::{
    INITIAL_CLUSTER_SIZE, MAX_AGE, MAX_LENGTH_BYTES, QUEUE_LEADER_LOCATOR,
    STREAM_MAX_SEGMENT_SIZE_BYTES,
};

use crate::protocol::{Failure, Request, exit};

const DEFAULT_PARTITIONS: u64 = 3;
const DAY_S: u64 = 86_400;
const DATE_UNITS: &[(char, u64)] = &[('Y', 365 * DAY_S), ('M', 30 * DAY_S), ('D', DAY_S)];
const TIME_UNITS: &[(char, u64)] = &[('H', 3600), ('M', 60), ('S', 1)];

fn usage(text: impl Into<String>) -> Failure {
    Failure::plain(exit::USAGE, text)
}

fn at_most_one_of(request: &Request, switches: &[&str]) -> Result<(), Failure> {
    match switches.iter().filter(|name| request.flag(name)).count() {
        0 | 1 => Ok(()),
        _ => Err(usage(format!(
            "Specify only one of --{}.",
            switches.join(", --")
        ))),
    }
}

pub(crate) fn one_kind_of_tracking(request: &Request) -> Result<(), Failure> {
    at_most_one_of(request, &["all", "offset", "writer"])
}

impl Request {
    /// The values of `--stream` and `--reference`, which are both required.
    pub fn stream_and_reference(&self) -> Result<(&str, &str), Failure> {
        let both = self.option("stream").zip(self.option("reference"));
        both.ok_or_else(|| usage("Specify --stream and --reference."))
    }
}

/// The switches of `add_super_stream`.
#[derive(Debug)]
pub struct SuperStreamOptions<'a> {
    /// The binding keys, separated by commas.
    pub binding_keys: Option<&'a str>,
    /// The number of partitions, unless there are binding keys.
    pub partitions: u64,
    /// The partitions' arguments, in the form of the stream protocol's Create command.
    pub arguments: Vec<(&'static str, String)>,
}

impl<'a> SuperStreamOptions<'a> {
    /// Fails with the first switch that has an invalid value.
    pub fn of(request: &'a Request) -> Result<Self, Failure> {
        at_most_one_of(request, &["partitions", "binding-keys", "routing-keys"])?;
        let mut arguments = Vec::new();
        for name in [MAX_LENGTH_BYTES.key, STREAM_MAX_SEGMENT_SIZE_BYTES.key] {
            let size = read(request, name, parse_size, "a size such as 50mb or 100gb")?;
            arguments.extend(size.map(|size| (name, size.to_string())));
        }
        let expected = "an ISO 8601 duration such as PT10M30S or P5DT8H";
        let age = read(request, MAX_AGE.key, duration_s, expected)?;
        arguments.extend(age.map(|seconds| (MAX_AGE.key, format!("{seconds}s"))));
        let known = |text: &str| {
            QUEUE_LEADER_LOCATOR
                .accepts_text(text)
                .then(|| text.to_owned())
        };
        let locator = read(request, "leader-locator", known, "client-local or balanced")?;
        arguments.extend(locator.map(|locator| (QUEUE_LEADER_LOCATOR.key, locator)));
        let positive = |text: &str| text.parse().ok().filter(|count: &u64| *count > 0);
        let count = |name| read(request, name, positive, "a number greater than 0");
        let replicas = count(INITIAL_CLUSTER_SIZE.key)?;
        arguments.extend(replicas.map(|count| (INITIAL_CLUSTER_SIZE.key, count.to_string())));
        Ok(SuperStreamOptions {
            binding_keys: request
                .option("binding-keys")
                .or(request.option("routing-keys")),
            partitions: count("partitions")?.unwrap_or(DEFAULT_PARTITIONS),
            arguments,
        })
    }
}

fn read<T>(
    request: &Request,
    name: &str,
    parse: fn(&str) -> Option<T>,
    expected: &str,
) -> Result<Option<T>, Failure> {
    let invalid = || usage(format!("Invalid value for --{name}: use {expected}."));
    request
        .option(name)
        .map(|text| parse(text).ok_or_else(invalid))
        .transpose()
}

/// The seconds of a positive ISO 8601 duration. As in RabbitMQ, months and years have fixed lengths.
fn duration_s(text: &str) -> Option<u64> {
    let text = text.strip_prefix('P')?;
    let (date, time) = text.split_once('T').unwrap_or((text, ""));
    let mut seconds = 0_u64;
    for (mut rest, units) in [(date, DATE_UNITS), (time, TIME_UNITS)] {
        for (letter, unit_s) in units {
            if let Some((number, behind)) = rest.split_once(*letter) {
                seconds = seconds.checked_add(unit_s.checked_mul(number.parse().ok()?)?)?;
                rest = behind;
            }
        }
        if !rest.is_empty() {
            return None;
        }
    }
    (seconds > 0).then_some(seconds)
}
