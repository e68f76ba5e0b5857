//! The conditions that select messages.

use std::collections::BTreeMap;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp_codec::field_table::TableRef;
use leveret_amqp_codec::properties::Property;
use leveret_lines::{PROPERTY_NAMES, property_named, property_number};
use leveret_queue::{Message, Obstacle, Seq};
use leveret_topology::Refusal;
use leveret_trace::pattern::Pattern;
use memchr::memmem;
use serde::{Deserialize, Serialize};

const IDS_MAX: usize = 10_000;
const HEADERS_MAX: usize = 32;
/// A pattern is compared with every value of a header, at a cost that grows with its length.
const PATTERN_BYTES_MAX: usize = 1024;

/// The values of the condition `stuck`.
const STUCK_CAUSES: [&str; 4] = ["unroutable", "refused", "unavailable", "any"];

/// The name by which users know the cause of a stuck message.
pub(super) fn cause_name(cause: Obstacle) -> &'static str {
    match cause {
        Obstacle::Unroutable | Obstacle::OverBudget => "unroutable",
        Obstacle::Refused(_) => "refused",
        Obstacle::Unavailable(_) | Obstacle::Node => "unavailable",
        Obstacle::Various => "various",
    }
}

/// Conditions as a user gives them. A message must meet all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Filter {
    pub ids: Option<Vec<String>>,
    headers: BTreeMap<String, String>,
    properties: BTreeMap<String, String>,
    routing_key: Option<String>,
    exchange: Option<String>,
    body: Option<String>,
    older_than_ms: Option<u64>,
    newer_than_ms: Option<u64>,
    reason: Option<String>,
    origin: Option<String>,
    /// The cause for which the message is stuck, or `any`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stuck: Option<String>,
}

impl Filter {
    /// Selects the messages with these numbers.
    pub fn of_ids(seqs: impl IntoIterator<Item = Seq>) -> Filter {
        let ids = Some(seqs.into_iter().map(|seq| seq.to_string()).collect());
        Filter {
            ids,
            ..Filter::default()
        }
    }

    /// The conditions for the audit trail, without the values that may quote a message's content.
    pub fn audit_text(&self) -> String {
        let hidden = self
            .headers
            .keys()
            .chain(self.properties.keys())
            .map(String::as_str);
        let hidden = hidden.chain(self.body.as_ref().map(|_| "body"));
        let shown = [
            ("routing_key", self.routing_key.clone()),
            ("exchange", self.exchange.clone()),
            ("reason", self.reason.clone()),
            ("origin", self.origin.clone()),
            ("stuck", self.stuck.clone()),
            ("older_than_ms", self.older_than_ms.map(|ms| ms.to_string())),
            ("newer_than_ms", self.newer_than_ms.map(|ms| ms.to_string())),
            ("ids", self.ids.as_ref().map(|ids| ids.join(","))),
        ];
        let shown = shown
            .into_iter()
            .filter_map(|(name, value)| Some(format!("{name}={}", value?)));
        format!(
            "filter=({})",
            Vec::from_iter(hidden.map(str::to_owned).chain(shown)).join(" ")
        )
    }

    /// Validates the conditions, and prepares them for matching.
    pub fn compile(&self) -> Result<Matcher<'_>, Refusal> {
        if self.ids.as_ref().is_some_and(|ids| ids.len() > IDS_MAX)
            || self.headers.len() > HEADERS_MAX
        {
            let text = format!("a filter may have at most {IDS_MAX} ids and {HEADERS_MAX} headers");
            return Err(Refusal::precondition(text));
        }
        // An unset variable in a script must not select every message.
        if self.body.as_deref() == Some("") {
            return Err(Refusal::precondition("the filter's body is empty"));
        }
        let stuck = self.stuck.as_deref();
        if stuck.is_some_and(|cause| !STUCK_CAUSES.contains(&cause)) {
            let text = format!("'stuck' must be one of {}", STUCK_CAUSES.join(", "));
            return Err(Refusal::precondition(text));
        }
        let names = [
            &self.routing_key,
            &self.exchange,
            &self.reason,
            &self.origin,
        ];
        let values = self.headers.values().chain(self.properties.values());
        if values
            .chain(names.into_iter().flatten())
            .any(|pattern| pattern.len() > PATTERN_BYTES_MAX)
        {
            let text = format!("a pattern may have at most {PATTERN_BYTES_MAX} bytes");
            return Err(Refusal::precondition(text));
        }
        let parse = |id: &String| {
            id.parse()
                .map_err(|_| Refusal::precondition(format!("'{id}' is not a message id")))
        };
        let mut ids: Option<Vec<Seq>> = self
            .ids
            .as_ref()
            .map(|ids| ids.iter().map(parse).collect())
            .transpose()?;
        ids.iter_mut().for_each(|ids| ids.sort_unstable());
        let mut patterns = Vec::new();
        for (field, pattern) in [
            (Field::RoutingKey, &self.routing_key),
            (Field::Exchange, &self.exchange),
            (Field::Death("reason"), &self.reason),
            (Field::Death("queue"), &self.origin),
        ] {
            patterns.extend(
                pattern
                    .as_deref()
                    .map(|pattern| (field, Pattern::new(pattern))),
            );
        }
        for (name, pattern) in &self.properties {
            let Some(property) = property_named(&name.replace('-', "_"))
                .filter(|property| *property != Property::Headers)
            else {
                let known = PROPERTY_NAMES.join(", ").replace(" headers,", "");
                return Err(Refusal::precondition(format!(
                    "'{name}' is not one of the properties {known}"
                )));
            };
            patterns.push((Field::Property(property), Pattern::new(pattern)));
        }
        patterns.extend(
            self.headers
                .iter()
                .map(|(name, pattern)| (Field::Header(name), Pattern::new(pattern))),
        );
        Ok(Matcher {
            ids,
            stuck,
            patterns,
            ages_ms: self.older_than_ms.unwrap_or(0)..self.newer_than_ms.unwrap_or(u64::MAX),
            body: self.body.as_ref().map(memmem::Finder::new),
        })
    }
}

enum Field<'a> {
    RoutingKey,
    Exchange,
    Death(&'static str),
    Property(Property),
    Header(&'a str),
}

/// A compiled [`Filter`].
pub(crate) struct Matcher<'a> {
    /// Ascending.
    pub ids: Option<Vec<Seq>>,
    stuck: Option<&'a str>,
    patterns: Vec<(Field<'a>, Pattern)>,
    ages_ms: std::ops::Range<u64>,
    body: Option<memmem::Finder<'a>>,
}

impl Matcher<'_> {
    /// Whether a message that is stuck for `cause`, or is not stuck, can match.
    pub fn takes(&self, cause: Option<Obstacle>) -> bool {
        self.stuck.is_none_or(|wanted| {
            cause.is_some_and(|cause| wanted == "any" || wanted == cause_name(cause))
        })
    }

    /// Checks the other conditions. `raw` are the properties that the message has for a tool.
    pub fn matches(&self, seq: Seq, age_ms: u64, message: &Message, raw: &[u8]) -> bool {
        let (exchange, routing_key, _, body) = message.content();
        let properties = PropertiesRef::new(raw);
        let fits =
            |(field, pattern): &(Field<'_>, Pattern)| match *field {
                Field::RoutingKey => pattern.matches(routing_key),
                Field::Exchange => pattern.matches(exchange),
                Field::Death(name) => Death::of(raw)
                    .and_then(|death| death.text(name))
                    .is_some_and(|text| pattern.matches(text)),
                Field::Property(property) => properties.get(property).is_some_and(|raw| {
                    match property_number(property, raw) {
                        Some(number) => pattern.matches(number.to_string().as_bytes()),
                        None => pattern.matches(raw),
                    }
                }),
                Field::Header(name) => {
                    let header = properties
                        .headers()
                        .and_then(|all| all.get(name.as_bytes()));
                    header.is_some_and(|field| pattern.matches_field(field))
                }
            };
        self.ages_ms.contains(&age_ms)
            && self
                .ids
                .as_ref()
                .is_none_or(|ids| ids.binary_search(&seq).is_ok())
            && self.patterns.iter().all(fits)
            && self
                .body
                .as_ref()
                .is_none_or(|text| text.find(body).is_some())
    }
}

/// The most recent entry of a message's `x-death` header.
#[derive(Clone, Copy)]
pub(crate) struct Death<'a>(TableRef<'a>);

impl<'a> Death<'a> {
    pub fn of(properties: &'a [u8]) -> Option<Death<'a>> {
        let deaths = PropertiesRef::new(properties).headers()?.get(b"x-death")?;
        deaths.elements().next()?.as_table().map(Death)
    }

    /// A name in the entry, or the first of a list. A client may have written the header.
    pub fn text(self, name: &str) -> Option<&'a [u8]> {
        let field = self.0.get(name.as_bytes())?;
        let text = field
            .as_longstr()
            .or_else(|| field.elements().next()?.as_longstr());
        text.filter(|text| text.len() <= usize::from(u8::MAX))
    }

    pub fn count(self) -> Option<i64> {
        self.0.get(b"count")?.value().ok()?.as_integer()
    }
}
