//! The filter set of a source: stream offsets, filter values, and the property and SQL filters of
//! AMQP Filter Expressions 1.0.

mod expression;
mod sql;

use leveret_amqp_codec::FieldTable;
use leveret_amqp10_codec::descriptor::{
    APPLICATION_PROPERTIES_FILTER, PROPERTIES_FILTER, SQL_FILTER, code_of,
};
use leveret_amqp10_codec::message::table::to_table;
use leveret_amqp10_codec::{Value, encode};
use leveret_node::session::MessageFilter;
use leveret_topology::Operator;

use crate::error::{Error, INVALID_FIELD, NOT_IMPLEMENTED, Result};
use expression::{Conditions, Expression, scalar_of};

/// The limit on the filters of a source, and on the fields of a property filter.
const ENTRIES_MAX: usize = 16;

/// The filters that the broker applies.
pub struct Filters {
    /// The encoded filter set, without the unknown filters that are empty.
    pub effective: Vec<u8>,
    /// The consumer's arguments.
    pub arguments: FieldTable,
    pub conditions: Option<Box<dyn MessageFilter>>,
}

fn invalid(text: impl std::fmt::Display) -> Error {
    Error::link(INVALID_FIELD, format!("invalid filter: {text}"))
}

fn unsupported(name: Value<'_>) -> Error {
    let name = name.text().unwrap_or_default();
    let text = format!(
        "the filter '{name:.100}' is not supported; filter with the bindings of an exchange, or \
         with amqp:sql-filter on a stream"
    );
    Error::link(NOT_IMPLEMENTED, text)
}

impl Filters {
    /// Whether the link asks for all messages.
    pub fn is_empty(&self) -> bool {
        self.conditions.is_none() && self.arguments.is_empty()
    }

    /// Refuses an unknown filter. Few clients notice that the broker's attach lacks one, and they
    /// would consume the messages that they have excluded.
    pub fn parse(set: Value<'_>) -> Result<Filters> {
        if !matches!(set, Value::Null | Value::Map(_)) {
            return Err(invalid("the filter set is no map"));
        }
        if set.pairs().count() > ENTRIES_MAX {
            return Err(invalid(format!(
                "a source has at most {ENTRIES_MAX} filters"
            )));
        }
        let (mut effective, mut arguments, mut conditions) = (Vec::new(), Vec::new(), Vec::new());
        for (name, filter) in set.pairs() {
            // Some clients leave out the descriptor, and rely on the name.
            let (descriptor, value) = filter.described().unwrap_or((name, filter));
            let mut argument = |name: &'static str| arguments.push((name.into(), value));
            match (code_of(descriptor), descriptor.text()) {
                (_, Some("rabbitmq:stream-offset-spec")) => argument("x-stream-offset"),
                (_, Some("rabbitmq:stream-filter")) => argument("x-stream-filter"),
                (_, Some("rabbitmq:stream-match-unfiltered")) => {
                    argument("x-stream-match-unfiltered")
                }
                (Some(SQL_FILTER), _) => {
                    conditions.push(sql::parse(value.text().unwrap_or_default()).map_err(invalid)?);
                }
                (Some(code @ (PROPERTIES_FILTER | APPLICATION_PROPERTIES_FILTER)), _) => {
                    if !(1..=ENTRIES_MAX).contains(&value.pairs().count()) {
                        return Err(invalid(format!(
                            "a property filter has 1 to {ENTRIES_MAX} fields"
                        )));
                    }
                    for (field, reference) in value.pairs() {
                        conditions.push(property_condition(code, field, reference)?);
                    }
                }
                // Some clients send an empty selector in place of none.
                _ if value.is_null() || value.text().is_some_and(|text| text.trim().is_empty()) => {
                    continue;
                }
                _ => return Err(unsupported(name)),
            }
            effective.push((name, filter));
        }
        Ok(Filters {
            effective: encode::map(effective),
            arguments: to_table(Value::read(&mut &encode::map(arguments)[..])?)?,
            conditions: (!conditions.is_empty()).then(|| Box::new(Conditions(conditions)) as _),
        })
    }
}

fn property_condition(filter: u64, field: Value<'_>, reference: Value<'_>) -> Result<Expression> {
    let name = field
        .text()
        .ok_or_else(|| invalid("a field name is no string"))?;
    let field = match filter {
        PROPERTIES_FILTER => Expression::property(name).map_err(invalid)?,
        _ => Expression::Application(name.to_owned()),
    };
    let (operator, reference) = match reference {
        Value::Null => return Ok(Expression::IsNull(field.into()).negated()),
        Value::Str([b'&', rest @ ..]) => match rest {
            [b'p', b':', prefix @ ..] => (Operator::StartsWith, Value::Str(prefix)),
            [b's', b':', suffix @ ..] => (Operator::EndsWith, Value::Str(suffix)),
            [b'&', ..] => (Operator::Equal, Value::Str(rest)),
            _ => return Err(invalid("a string that starts with & needs &p:, &s: or &&")),
        },
        _ => (Operator::Equal, reference),
    };
    Ok(field.with(
        operator,
        Expression::Literal(scalar_of(reference).into_owned()),
    ))
}
