//! Formats a log line as RabbitMQ's `formatter` keys say: as JSON, or by a template.

use std::fmt;

use chrono::{DateTime, Local, SecondsFormat, Utc};
use leveret_config::{LevelFormat, LineFormat, TimeFormat};
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use super::escape::escaped;
use super::filter::category_of;
use super::level_name;

/// The variables that every line has, in the order of a JSON line.
const BUILT_IN: [&str; 5] = ["time", "level", "msg", "domain", "pid"];

/// One log event, with the variables that formats can name.
pub(super) struct Record<'a> {
    time: DateTime<Utc>,
    metadata: &'a Metadata<'a>,
    /// The event's fields, with its `message`.
    fields: Vec<(&'static str, Value)>,
}

impl Visit for Record<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value);
    }
}

impl<'a> Record<'a> {
    pub(super) fn of(event: &'a Event<'_>) -> Record<'a> {
        let mut record = Record {
            time: Utc::now(),
            metadata: event.metadata(),
            fields: Vec::new(),
        };
        event.record(&mut record);
        record
    }

    fn add(&mut self, field: &Field, value: impl Into<Value>) {
        let name = field.name().trim_start_matches("r#");
        self.fields.push((name, value.into()));
    }

    /// The value of a built-in variable, or else of a field.
    fn value(&self, name: &str, format: &LineFormat) -> Option<Value> {
        Some(match name {
            "time" => self.time(format.time.unwrap_or(TimeFormat::Rfc3339(' '))),
            "level" => level(*self.metadata.level(), format.level.unwrap_or_default()).into(),
            "msg" => self.message().into(),
            "domain" => match category_of(self.metadata.target()) {
                Some(category) => format!("rabbitmq.{category}").into(),
                None => "rabbitmq".into(),
            },
            "pid" => std::process::id().to_string().into(),
            _ => match self.fields.iter().find(|(own, _)| *own == name) {
                Some((_, value)) => value.clone(),
                None if name == "file" => self.metadata.file()?.into(),
                None if name == "line" => self.metadata.line()?.into(),
                None if name == "mfa" => self.metadata.target().into(),
                None => return None,
            },
        })
    }

    /// A variable as text without control characters.
    pub(super) fn text(&self, name: &str, format: &LineFormat) -> Option<String> {
        if name == "time" && format.time == Some(TimeFormat::Seconds) {
            return Some(self.time.format("%s%.6f").to_string());
        }
        self.value(name, format).map(|value| match value {
            Value::String(text) => escaped(&text),
            other => other.to_string(),
        })
    }

    fn time(&self, format: TimeFormat) -> Value {
        let local = |pattern: &str| self.time.with_timezone(&Local).format(pattern).to_string();
        match format {
            TimeFormat::Rfc3339(between) => local(&format!("%F{between}%T%.6f%:z")).into(),
            TimeFormat::Lager => local("%F %T%.3f").into(),
            TimeFormat::Seconds => self.time.timestamp().into(),
            TimeFormat::Microseconds => self.time.timestamp_micros().into(),
        }
    }

    /// The message with its fields, so that it is complete where a format drops those.
    fn message(&self) -> String {
        let parts = self
            .fields
            .iter()
            .map(|(name, value)| match (*name, value) {
                ("message", Value::String(text)) => text.clone(),
                _ => format!("{name}={value}"),
            });
        Vec::from_iter(parts).join(" ")
    }
}

fn level(level: Level, format: LevelFormat) -> String {
    let (three, four) = match level {
        Level::ERROR => ("err", "erro"),
        Level::WARN => ("wrn", "warn"),
        Level::INFO => ("inf", "info"),
        _ => ("dbg", "dbug"),
    };
    let name = match format.letters {
        Some(3) => three,
        Some(_) => four,
        None => level_name(level),
    };
    if format.is_uppercase {
        name.to_uppercase()
    } else {
        name.to_owned()
    }
}

/// Lines of text in which `$name` is a variable.
pub(super) struct Template {
    pub format: LineFormat,
    /// The template if `format` has none.
    pub default: &'static str,
}

impl<S, N> FormatEvent<S, N> for Template
where
    S: Subscriber + for<'s> LookupSpan<'s>,
    N: for<'w> FormatFields<'w> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let record = Record::of(event);
        let template = self.format.template.as_deref().unwrap_or(self.default);
        let mut parts = template.split('$');
        out.write_str(parts.next().unwrap_or_default())?;
        for part in parts {
            let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let (name, after) = part.split_at(end.unwrap_or(part.len()));
            match record.text(name, &self.format) {
                Some(text) => write!(out, "{text}{after}")?,
                None => write!(out, "<unknown {name}>{after}")?,
            }
        }
        writeln!(out)
    }
}

/// One JSON object on each line.
pub(super) struct Json {
    pub format: LineFormat,
    /// Unless a field map is given, a line also has `timestamp`, `fields` and `target`.
    pub has_nested_fields: bool,
}

impl Json {
    fn members<'a>(&'a self, record: &'a Record<'_>) -> Vec<(&'a str, Value)> {
        let value = |name| Some((name, record.value(name, &self.format)?));
        let mut members = Vec::from_iter(BUILT_IN.into_iter().filter_map(value));
        if self.has_nested_fields && self.format.field_map.is_none() {
            let metadata = record.metadata;
            if self.format.level.is_none() {
                members[1].1 = metadata.level().as_str().into();
            }
            let time = record.time.to_rfc3339_opts(SecondsFormat::Micros, true);
            let fields = record.fields.iter();
            let fields = fields.map(|(name, value)| ((*name).to_owned(), value.clone()));
            members.insert(0, ("timestamp", time.into()));
            members.push(("fields", Map::from_iter(fields).into()));
            members.push(("target", metadata.target().into()));
        } else {
            let is_own = |name: &str| name != "message" && !BUILT_IN.contains(&name);
            members.extend(
                record
                    .fields
                    .iter()
                    .filter(|(name, _)| is_own(name))
                    .cloned(),
            );
        }
        let verbosity = self.verbosity(*record.metadata.level());
        members.extend(verbosity.map(|number| ("verbosity", number.into())));
        mapped(
            members,
            self.format.field_map.as_deref().unwrap_or_default(),
        )
    }

    fn verbosity(&self, level: Level) -> Option<i64> {
        let map = self.format.verbosity_map.as_deref()?;
        let of = |wanted: &str| {
            let mut entries = map.split(' ').filter_map(|entry| entry.split_once(':'));
            entries.rfind(|(name, _)| *name == wanted)?.1.parse().ok()
        };
        of(level_name(level)).or_else(|| of("*"))
    }
}

/// Applies a field map: `name` keeps a member, `name:new` renames it, and `name:-` drops it. The
/// others follow, unless the map has `*:-`.
fn mapped<'a>(mut members: Vec<(&'a str, Value)>, map: &'a str) -> Vec<(&'a str, Value)> {
    let entries = map.split(' ');
    let entries = entries.map(|entry| entry.split_once(':').unwrap_or((entry, entry)));
    let mut named = Vec::new();
    for (old, new) in entries.clone().filter(|(_, new)| *new != "-") {
        let taken = members.extract_if(.., |(name, _)| *name == old);
        named.extend(taken.map(|(_, value)| (new, value)));
    }
    for (old, _) in entries.filter(|(_, new)| *new == "-") {
        members.retain(|(name, _)| old != "*" && *name != old);
    }
    members.retain(|(name, _)| named.iter().all(|(other, _)| other != name));
    named.append(&mut members);
    named
}

impl<S, N> FormatEvent<S, N> for Json
where
    S: Subscriber + for<'s> LookupSpan<'s>,
    N: for<'w> FormatFields<'w> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let record = Record::of(event);
        let members = self.members(&record).into_iter();
        let members = members.map(|(name, value)| format!("{}:{value}", Value::from(name)));
        writeln!(out, "{{{}}}", Vec::from_iter(members).join(","))
    }
}
