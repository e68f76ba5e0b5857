//! One table of fields for each listed object. It feeds the CLI, the HTTP API and the events.
//!
//! A row has a field's name, the [`Form`]s that show it, and its value. `?` in a value leaves the
//! field out. A name has two rows where RabbitMQ's forms differ in it. The CLI's columns are in the
//! order of the rows. Rates, and fields that join several objects, are added by the HTTP handlers.

use std::net::IpAddr;

use leveret_topology::{Arguments, OwnerId, arguments_to_json};
use serde::Serialize;
use serde_json::{Map, Value, json};

/// Implements [`Listed`] from a table.
macro_rules! fields {
    ($type:ty, |$object:ident| { $($name:literal [$($form:ident),+] => $value:expr,)* }) => {
        const _: () = {
            const FIELDS: &[(&str, u8)] = &[$(($name, $($crate::Form::$form as u8)|+)),*];
            const COLUMNS: [&str; $crate::fields::column_count(FIELDS)] =
                $crate::fields::columns(FIELDS);

            impl $crate::Listed for $type {
                const COLUMNS: &'static [&'static str] = &COLUMNS;

                fn visit(&self, visitor: &mut $crate::Visitor<'_>) {
                    let $object = self;
                    $(visitor(
                        $name,
                        $($crate::Form::$form as u8)|+,
                        &|| Some($crate::Cell::from($value)),
                    );)*
                }
            }
        };
    };
}

pub(crate) mod clients;
pub(crate) mod queue;
mod streams;
pub(crate) mod topology;

/// An output that shows an object.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
pub enum Form {
    /// The columns of a list command.
    Cli = 1,
    /// An object of the HTTP API.
    Http = 2,
    /// The short form of that object: in a reply without statistics, or inside another object.
    Brief = 4,
    /// The statistics that the HTTP API adds to a queue.
    Stats = 8,
    /// The headers of the event of an object's creation.
    Created = 16,
    /// The headers of its other events, such as that of its deletion.
    Event = 32,
}

/// The value of a field, which each output writes in its own way.
#[derive(Debug, Clone)]
pub enum Cell {
    /// A value that all outputs write alike. For null, the CLI has an empty cell and an event no
    /// header.
    Json(Value),
    /// Arguments or client properties, with their AMQP types.
    Table(Arguments),
    /// The text for a CLI table or an event, and the value for JSON.
    Term(String, Value),
    /// An address, which an event writes as an Erlang tuple.
    Host(IpAddr),
    /// Milliseconds since 1970, which the HTTP API writes as a date.
    Time(u64),
}

impl<T: Serialize> From<T> for Cell {
    fn from(value: T) -> Cell {
        Cell::Json(serde_json::to_value(value).unwrap_or_default())
    }
}

impl Cell {
    /// An object that a CLI table shows as JSON text.
    fn json_text(value: Value) -> Cell {
        Cell::Term(value.to_string(), value)
    }

    /// The value in plain JSON.
    pub fn into_json(self) -> Value {
        match self {
            Cell::Json(value) | Cell::Term(_, value) => value,
            Cell::Table(table) => arguments_to_json(&table),
            Cell::Host(address) => json!(address),
            Cell::Time(ms) => json!(ms),
        }
    }
}

/// Receives a row of a table: the field's name, the bits of its [`Form`]s, and a function for its
/// value.
pub type Visitor<'a> = dyn FnMut(&'static str, u8, &dyn Fn() -> Option<Cell>) + 'a;

/// An object that has a table of fields.
pub trait Listed {
    /// The names of the fields of [`Form::Cli`].
    const COLUMNS: &'static [&'static str];

    /// Calls `visitor` with each row of the table.
    fn visit(&self, visitor: &mut Visitor<'_>);

    /// The value in a column of the CLI, if the object has one.
    fn column(&self, column: &str) -> Option<Cell> {
        let mut found = None;
        self.visit(&mut |name, forms, value| {
            if has(forms, Form::Cli) && name == column {
                found = value();
            }
        });
        found
    }

    /// The fields of a form, as `write` writes their values.
    fn object(&self, form: Form, write: &dyn Fn(Cell) -> Value) -> Map<String, Value> {
        let mut object = Map::new();
        self.visit(&mut |name, forms, value| {
            if has(forms, form)
                && let Some(cell) = value()
            {
                object.insert(name.to_owned(), write(cell));
            }
        });
        object
    }
}

const fn has(forms: u8, form: Form) -> bool {
    forms & (form as u8) != 0
}

const fn column_count(mut fields: &[(&str, u8)]) -> usize {
    let mut count = 0;
    while let [(_, forms), rest @ ..] = fields {
        count += has(*forms, Form::Cli) as usize;
        fields = rest;
    }
    count
}

const fn columns<const N: usize>(mut fields: &[(&'static str, u8)]) -> [&'static str; N] {
    let mut columns = [""; N];
    let mut count = 0;
    while let [field, rest @ ..] = fields {
        if has(field.1, Form::Cli) {
            columns[count] = field.0;
            count += 1;
        }
        fields = rest;
    }
    columns
}

/// The identifier of a channel, or of its connection if `channel` is 0. It stands where RabbitMQ
/// shows an Erlang process.
pub fn pid(node: &str, connection: OwnerId, channel: u16) -> String {
    let (high, low) = ((connection.0 >> 64) as u64, connection.0 as u64);
    format!("<{node}.{high}.{low}.{channel}>")
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Sample(Option<u8>);

    fields! { Sample, |sample| {
        "optional" [Cli, Http] => sample.0?,
        "nullable" [Http] => sample.0,
        "kind" [Cli] => "column",
        "kind" [Http, Event] => "key",
    }}

    #[test]
    fn each_form_has_its_own_rows() {
        assert_eq!(Sample::COLUMNS, ["optional", "kind"]);
        let object = |value, form| Value::Object(Sample(value).object(form, &Cell::into_json));
        let whole = json!({"optional": 1, "nullable": 1, "kind": "key"});
        assert_eq!(object(Some(1), Form::Http), whole);
        let empty = json!({"nullable": null, "kind": "key"});
        assert_eq!(object(None, Form::Http), empty);
        assert_eq!(object(Some(1), Form::Event), json!({"kind": "key"}));
        let column = |name| Sample(Some(1)).column(name).map(Cell::into_json);
        assert_eq!(column("kind"), Some(json!("column")));
        assert_eq!(column("nullable"), None);
    }
}
