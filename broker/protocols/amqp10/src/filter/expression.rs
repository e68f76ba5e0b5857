//! Evaluates filter expressions, with the three-valued logic of SQL.

use std::borrow::Cow;
use std::cmp::Ordering;

use leveret_amqp10_codec::Value;
use leveret_amqp10_codec::descriptor::PROPERTIES;
use leveret_amqp10_codec::message::outbound::bare_head;
use leveret_node::session::MessageFilter;
use leveret_protocol::PropertiesRef;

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
pub enum Scalar<'a> {
    Unknown,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Bytes(Cow<'a, [u8]>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    Or,
    And,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    StartsWith,
    EndsWith,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

/// An element of a `LIKE` pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wildcard {
    Exactly(char),
    One,
    Any,
}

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

impl<'a> Scalar<'a> {
    pub fn of(value: Value<'a>) -> Scalar<'a> {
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

    pub fn into_owned(self) -> Scalar<'static> {
        match self {
            Scalar::Unknown => Scalar::Unknown,
            Scalar::Bool(flag) => Scalar::Bool(flag),
            Scalar::Integer(n) => Scalar::Integer(n),
            Scalar::Float(n) => Scalar::Float(n),
            Scalar::Bytes(bytes) => Scalar::Bytes(bytes.into_owned().into()),
        }
    }

    fn float(&self) -> Option<f64> {
        match *self {
            Scalar::Integer(n) => Some(n as f64),
            Scalar::Float(n) => Some(n),
            _ => None,
        }
    }

    fn order(&self, other: &Scalar<'a>) -> Option<Ordering> {
        match (self, other) {
            (Scalar::Integer(a), Scalar::Integer(b)) => Some(a.cmp(b)),
            (Scalar::Bytes(a), Scalar::Bytes(b)) => Some(a.cmp(b)),
            _ => self.float()?.partial_cmp(&other.float()?),
        }
    }

    fn equals(&self, other: &Scalar<'a>) -> bool {
        self.order(other).map_or(self == other, Ordering::is_eq)
    }
}

impl Operator {
    /// Returns `None` if the result is unknown.
    fn apply<'a>(self, left: &Scalar<'a>, right: &Scalar<'a>) -> Option<Scalar<'a>> {
        use Scalar::{Bool, Bytes, Float, Integer, Unknown};
        let is = |test: fn(Ordering) -> bool| Bool(left.order(right).is_some_and(test));
        Some(match (self, left, right) {
            (Self::Or, Bool(true), _) | (Self::Or, _, Bool(true)) => Bool(true),
            (Self::And, Bool(false), _) | (Self::And, _, Bool(false)) => Bool(false),
            (Self::Or | Self::And, Bool(both), Bool(_)) => Bool(*both),
            (_, Unknown, _) | (_, _, Unknown) => return None,
            (Self::Equal, ..) => Bool(left.equals(right)),
            (Self::NotEqual, ..) => Bool(!left.equals(right)),
            (Self::Less, ..) => is(Ordering::is_lt),
            (Self::LessOrEqual, ..) => is(Ordering::is_le),
            (Self::Greater, ..) => is(Ordering::is_gt),
            (Self::GreaterOrEqual, ..) => is(Ordering::is_ge),
            (Self::StartsWith, Bytes(a), Bytes(b)) => Bool(a.starts_with(b)),
            (Self::EndsWith, Bytes(a), Bytes(b)) => Bool(a.ends_with(b)),
            (Self::Add, Integer(a), Integer(b)) => Integer(a.checked_add(*b)?),
            (Self::Subtract, Integer(a), Integer(b)) => Integer(a.checked_sub(*b)?),
            (Self::Multiply, Integer(a), Integer(b)) => Integer(a.checked_mul(*b)?),
            (Self::Remainder, Integer(a), Integer(b)) => Integer(a.checked_rem(*b)?),
            (Self::Add, ..) => Float(left.float()? + right.float()?),
            (Self::Subtract, ..) => Float(left.float()? - right.float()?),
            (Self::Multiply, ..) => Float(left.float()? * right.float()?),
            (Self::Divide, ..) => Float(left.float()? / right.float().filter(|it| *it != 0.0)?),
            _ => return None,
        })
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
            Expression::Property(index) => Scalar::of(fields.properties[*index]),
            Expression::Application(name) => {
                Scalar::of(fields.application.get(name).unwrap_or_default())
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
                Scalar::Bytes(text) => like(&text, pattern).map_or(Scalar::Unknown, Scalar::Bool),
                _ => Scalar::Unknown,
            },
            Expression::Binary(operator, operands) => {
                let (left, right) = (operands[0].evaluate(fields), operands[1].evaluate(fields));
                operator.apply(&left, &right).unwrap_or(Scalar::Unknown)
            }
        }
    }
}

/// Matches greedily. After a mismatch, the last `%` takes one more character.
fn like(text: &[u8], pattern: &[Wildcard]) -> Option<bool> {
    let (mut text, mut pattern) = (std::str::from_utf8(text).ok()?.chars(), pattern.iter());
    let mut restart = None;
    for _ in 0..LIKE_STEPS_MAX {
        let is_match = match pattern.next() {
            Some(Wildcard::Any) => {
                restart = Some((text.clone(), pattern.clone()));
                true
            }
            Some(Wildcard::One) => text.next().is_some(),
            Some(Wildcard::Exactly(wanted)) => text.next() == Some(*wanted),
            None if text.as_str().is_empty() => return Some(true),
            None => false,
        };
        if !is_match {
            let Some(next) = restart
                .as_mut()
                .and_then(|it| it.0.next().map(|_| it.clone()))
            else {
                return Some(false);
            };
            (text, pattern) = next;
        }
    }
    None
}
