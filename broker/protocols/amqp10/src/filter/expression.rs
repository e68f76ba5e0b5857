//! Evaluates filter expressions, with the three-valued logic of SQL.

use std::borrow::Cow;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp10_codec::Value;
use leveret_amqp10_codec::descriptor::PROPERTIES;
use leveret_amqp10_codec::message::outbound::bare_head;
use leveret_node::session::MessageFilter;
use leveret_topology::{Budget, Interruption, LikePattern, Operator, Scalar};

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
/// The steps of passing over one application property.
const PROPERTY_STEPS: usize = 4;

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
    Like(Box<Expression>, LikePattern),
    /// Two or more operands, to which the operator applies from left to right.
    Operation(Operator, Vec<Expression>),
}

/// The fields of the message that is being tested.
#[derive(Default)]
struct Fields<'a> {
    priority: Option<u8>,
    properties: [Value<'a>; PROPERTY_NAMES.len()],
    application: Value<'a>,
    /// The most steps of a search in `application`.
    lookup_steps: usize,
}

/// Expressions that must all be true.
#[derive(Debug)]
pub struct Conditions(pub Vec<Expression>);

impl MessageFilter for Conditions {
    fn matches(&self, stored: &[u8], steps_max: usize) -> Option<(bool, usize)> {
        let mut budget = Budget::of_unit(steps_max);
        let is_match = self.test(stored, &mut budget).ok()?;
        Some((is_match, budget.used()))
    }
}

impl Conditions {
    fn test(&self, stored: &[u8], budget: &mut Budget) -> Result<bool, Interruption> {
        budget.scan(stored.len())?;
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
        fields.lookup_steps = PROPERTY_STEPS * fields.application.pairs().count();
        budget.spend(fields.lookup_steps)?;
        for condition in &self.0 {
            if condition.evaluate(&fields, budget)? != Scalar::Bool(true) {
                return Ok(false);
            }
        }
        Ok(true)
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
        Expression::Operation(operator, vec![self, right])
    }

    pub fn negated(self) -> Expression {
        Expression::Not(self.into())
    }

    /// The levels of the expression, which are those of its evaluation's recursion.
    pub fn height(&self) -> usize {
        let highest = |all: &[Expression]| all.iter().map(Self::height).max().unwrap_or(0);
        1 + match self {
            Expression::Not(operand)
            | Expression::IsNull(operand)
            | Expression::Like(operand, _) => operand.height(),
            Expression::In(operand, list) => operand.height().max(highest(list)),
            Expression::Operation(_, operands) => highest(operands),
            _ => 0,
        }
    }

    fn evaluate<'a>(
        &'a self,
        fields: &Fields<'a>,
        budget: &mut Budget,
    ) -> Result<Scalar<'a>, Interruption> {
        budget.spend(1)?;
        Ok(match self {
            Expression::Literal(Scalar::Bytes(bytes)) => Scalar::Bytes(Cow::Borrowed(bytes)),
            Expression::Literal(scalar) => scalar.clone(),
            Expression::Priority => {
                Scalar::Integer(fields.priority.unwrap_or(DEFAULT_PRIORITY).into())
            }
            Expression::Property(index) => scalar_of(fields.properties[*index]),
            Expression::Application(name) => {
                budget.spend(fields.lookup_steps)?;
                scalar_of(fields.application.get(name).unwrap_or_default())
            }
            Expression::Now => Scalar::Integer(leveret_node::wall_ms().into()),
            Expression::Not(operand) => match operand.evaluate(fields, budget)? {
                Scalar::Bool(flag) => Scalar::Bool(!flag),
                _ => Scalar::Unknown,
            },
            Expression::IsNull(operand) => {
                Scalar::Bool(operand.evaluate(fields, budget)? == Scalar::Unknown)
            }
            Expression::In(operand, list) => {
                let value = operand.evaluate(fields, budget)?;
                if value == Scalar::Unknown {
                    return Ok(value);
                }
                for item in list {
                    let item = item.evaluate(fields, budget)?;
                    budget.scan(item.compared_bytes(&value))?;
                    if item.equals(&value) {
                        return Ok(Scalar::Bool(true));
                    }
                }
                Scalar::Bool(false)
            }
            Expression::Like(operand, pattern) => {
                let Scalar::Bytes(bytes) = operand.evaluate(fields, budget)? else {
                    return Ok(Scalar::Unknown);
                };
                budget.scan(bytes.len())?;
                match std::str::from_utf8(&bytes) {
                    Ok(text) => Scalar::Bool(pattern.matches(text, budget)?),
                    Err(_) => Scalar::Unknown,
                }
            }
            Expression::Operation(operator, operands) => {
                let mut left = operands[0].evaluate(fields, budget)?;
                for operand in &operands[1..] {
                    let right = operand.evaluate(fields, budget)?;
                    budget.scan(left.compared_bytes(&right))?;
                    left = operator.apply(&left, &right).unwrap_or(Scalar::Unknown);
                }
                left
            }
        })
    }
}
