//! Evaluates filter expressions, with the three-valued logic of SQL.

use std::borrow::Cow;

use leveret_amqp10_codec::Value;
use leveret_amqp10_codec::descriptor::PROPERTIES;
use leveret_amqp10_codec::message::outbound::bare_head;
use leveret_node::session::MessageFilter;
use leveret_protocol::PropertiesRef;
use leveret_topology::internal::{Operator, Scalar, Wildcard, like};

/// The fields of the properties section, in order.
const PROPERTY_NAMES: [&str; 13] = [
    "message-id",
    "user-id",
    "to",
    "subject",
    "reply-to",
    "correlation-id",
    "content-type",
    "content-encoding",
    "absolute-expiry-time",
    "creation-time",
    "group-id",
    "group-sequence",
    "reply-to-group-id",
];
const DEFAULT_PRIORITY: u8 = 4;
/// The steps after which a `LIKE` is unknown. The worst case is the product of both lengths.
const LIKE_STEPS_MAX: usize = 256 << 10;

#[derive(Clone, Debug, PartialEq)]
pub enum Expression {
    Literal(Scalar<'static>),
    Priority,
    /// An index into [`PROPERTY_NAMES`].
    Property(usize),
    Application(String),
    /// `UTC()`: milliseconds since the Unix epoch.
    Now,
    Not(Box<Expression>),
    IsNull(Box<Expression>),
    In(Box<Expression>, Vec<Expression>),
    Like(Box<Expression>, Vec<Wildcard>),
    Binary(Operator, Box<[Expression; 2]>),
}

/// The fields of the message that is being tested.
#[derive(Default)]
struct Fields<'a> {
    priority: Option<u8>,
    properties: [Value<'a>; PROPERTY_NAMES.len()],
    application: Value<'a>,
}

/// Expressions that must all be true.
#[derive(Debug)]
pub struct Conditions(pub Vec<Expression>);

impl MessageFilter for Conditions {
    fn matches(&self, stored: &[u8]) -> bool {
        let sections = bare_head(stored);
        let priority = PropertiesRef::new(stored).priority();
        let (mut fields, mut rest) = (
            Fields {
                priority,
                ..Fields::default()
            },
            &*sections,
        );
        while let Ok((code, section)) = Value::read_described(&mut rest) {
            match code {
                PROPERTIES => fields.properties = section.fields().unwrap_or_default(),
                _ => fields.application = section,
            }
        }
        self.0
            .iter()
            .all(|it| it.evaluate(&fields) == Scalar::Bool(true))
    }
}

pub fn scalar_of(value: Value<'_>) -> Scalar<'_> {
    match value {
        Value::Bool(flag) => Scalar::Bool(flag),
        Value::Timestamp(ms) => Scalar::Integer(ms.into()),
        Value::Float(n) => Scalar::Float(n.into()),
        Value::Double(n) => Scalar::Float(n),
        Value::Uuid(bytes) => Scalar::Bytes(bytes.into()),
        Value::Binary(bytes)
        | Value::Str(bytes)
        | Value::Symbol(bytes)
        | Value::Opaque(_, bytes) => Scalar::Bytes(bytes.into()),
        _ => value.integer().map_or(Scalar::Unknown, Scalar::Integer),
    }
}

impl Expression {
    pub fn property(name: &str) -> Result<Expression, String> {
        let index = PROPERTY_NAMES.iter().position(|it| *it == name);
        index
            .map(Expression::Property)
            .ok_or_else(|| format!("unknown property {name:?}"))
    }

    pub fn with(self, operator: Operator, right: Expression) -> Expression {
        Expression::Binary(operator, Box::new([self, right]))
    }

    pub fn negated(self) -> Expression {
        Expression::Not(self.into())
    }

    fn evaluate<'a>(&'a self, fields: &Fields<'a>) -> Scalar<'a> {
        match self {
            Expression::Literal(Scalar::Bytes(bytes)) => Scalar::Bytes(Cow::Borrowed(bytes)),
            Expression::Literal(scalar) => scalar.clone(),
            Expression::Priority => {
                Scalar::Integer(fields.priority.unwrap_or(DEFAULT_PRIORITY).into())
            }
            Expression::Property(index) => scalar_of(fields.properties[*index]),
            Expression::Application(name) => {
                scalar_of(fields.application.get(name).unwrap_or_default())
            }
            Expression::Now => Scalar::Integer(leveret_node::wall_ms().into()),
            Expression::Not(operand) => match operand.evaluate(fields) {
                Scalar::Bool(flag) => Scalar::Bool(!flag),
                _ => Scalar::Unknown,
            },
            Expression::IsNull(operand) => {
                Scalar::Bool(operand.evaluate(fields) == Scalar::Unknown)
            }
            Expression::In(operand, list) => match operand.evaluate(fields) {
                Scalar::Unknown => Scalar::Unknown,
                value => Scalar::Bool(list.iter().any(|it| it.evaluate(fields).equals(&value))),
            },
            Expression::Like(operand, pattern) => match operand.evaluate(fields) {
                Scalar::Bytes(text) => like(&text, pattern, &mut { LIKE_STEPS_MAX })
                    .map_or(Scalar::Unknown, Scalar::Bool),
                _ => Scalar::Unknown,
            },
            Expression::Binary(operator, operands) => {
                let (left, right) = (operands[0].evaluate(fields), operands[1].evaluate(fields));
                operator.apply(&left, &right).unwrap_or(Scalar::Unknown)
            }
        }
    }
}
