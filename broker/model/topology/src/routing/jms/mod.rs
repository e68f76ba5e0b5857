//! Exchanges of the type `x-jms-topic`. A binding matches if its selector is true for a message's
//! headers. Routing keys do not count.

mod parse;

use std::collections::BTreeMap;
use std::ops::Bound;

use leveret_amqp_codec::FieldValue;

use super::targets::Targets;
use super::{Cursor, Message, Target};
use crate::budget::{Budget, Interruption};
use crate::like::LikePattern;
use crate::model::Arguments;
use crate::refusal::Refusal;
use crate::sql::{Operator, Scalar};

/// The argument of a binding that has its selector.
const ARGUMENT: &str = "rjms_erlang_selector";

#[derive(Debug)]
enum Selector {
    Literal(Scalar<'static>),
    Header(String),
    Not(Box<Selector>),
    IsNull(Box<Selector>),
    In(Box<Selector>, Vec<Selector>),
    Like(Box<Selector>, LikePattern),
    Between(Box<[Selector; 3]>),
    Binary(Operator, Box<[Selector; 2]>),
    /// Two or more operands of `AND` or `OR`.
    Chain(Operator, Vec<Selector>),
}

/// The evaluation of one selector for one message.
struct Evaluation<'a, 'm> {
    message: &'a Message<'m>,
    budget: &'a mut Budget,
}

/// A value, or `None` if it is unknown.
type Evaluated<'a> = Result<Option<Scalar<'a>>, Interruption>;

fn scalar_of(header: &FieldValue) -> Option<Scalar<'_>> {
    Some(match header {
        FieldValue::Bool(flag) => Scalar::Bool(*flag),
        FieldValue::Float(number) => Scalar::Float((*number).into()),
        FieldValue::Double(number) => Scalar::Float(*number),
        FieldValue::LongStr(text) => Scalar::Bytes(text.into()),
        other => Scalar::Integer(other.as_integer()?.into()),
    })
}

impl<'a> Evaluation<'a, '_> {
    fn value(&mut self, selector: &'a Selector) -> Result<Scalar<'a>, Interruption> {
        Ok(self.known_value(selector)?.unwrap_or(Scalar::Unknown))
    }

    fn apply(&mut self, operator: Operator, a: &Scalar<'a>, b: &Scalar<'a>) -> Evaluated<'a> {
        self.budget.scan(a.compared_bytes(b))?;
        Ok(operator.apply(a, b))
    }

    fn like(&mut self, operand: &'a Selector, pattern: &LikePattern) -> Evaluated<'a> {
        let value;
        let text = if let Selector::Header(name) = operand {
            self.budget.spend(self.message.lookup_steps())?;
            self.message.text(name.as_bytes())
        } else {
            value = self.value(operand)?;
            let Scalar::Bytes(bytes) = &value else {
                return Ok(None);
            };
            self.budget.scan(bytes.len())?;
            std::str::from_utf8(bytes).ok()
        };
        let is_match = text.map(|text| pattern.matches(text, self.budget));
        Ok(is_match.transpose()?.map(Scalar::Bool))
    }

    fn known_value(&mut self, selector: &'a Selector) -> Evaluated<'a> {
        self.budget.spend(1)?;
        Ok(match selector {
            Selector::Literal(Scalar::Bytes(bytes)) => Some(Scalar::Bytes(bytes[..].into())),
            Selector::Literal(scalar) => Some(scalar.clone()),
            Selector::Header(name) => {
                self.budget.spend(self.message.lookup_steps())?;
                self.message.header(name.as_bytes()).and_then(scalar_of)
            }
            Selector::Not(operand) => match self.value(operand)? {
                Scalar::Bool(flag) => Some(Scalar::Bool(!flag)),
                _ => None,
            },
            Selector::IsNull(operand) => Some(Scalar::Bool(self.known_value(operand)?.is_none())),
            Selector::In(operand, list) => {
                let Some(value) = self.known_value(operand)? else {
                    return Ok(None);
                };
                for item in list {
                    let item = self.value(item)?;
                    self.budget.scan(item.compared_bytes(&value))?;
                    if item.equals(&value) {
                        return Ok(Some(Scalar::Bool(true)));
                    }
                }
                Some(Scalar::Bool(false))
            }
            Selector::Like(operand, pattern) => self.like(operand, pattern)?,
            Selector::Between(operands) => {
                let value = self.value(&operands[0])?;
                let low = self.value(&operands[1])?;
                let high = self.value(&operands[2])?;
                let is_above = self.apply(Operator::LessOrEqual, &low, &value)?;
                let is_below = self.apply(Operator::LessOrEqual, &value, &high)?;
                (is_above.zip(is_below)).and_then(|(a, b)| Operator::And.apply(&a, &b))
            }
            Selector::Binary(operator, operands) => {
                let left = self.value(&operands[0])?;
                let right = self.value(&operands[1])?;
                self.apply(*operator, &left, &right)?
            }
            Selector::Chain(operator, operands) => {
                let mut result = Scalar::Bool(*operator == Operator::And);
                for operand in operands {
                    let next = operator.apply(&result, &self.value(operand)?);
                    result = next.unwrap_or(Scalar::Unknown);
                }
                Some(result).filter(|result| *result != Scalar::Unknown)
            }
        })
    }
}

/// Checks the selector of a new binding. `may_be_long` needs cluster version 9.
pub(crate) fn check_selector(arguments: &Arguments, may_be_long: bool) -> Result<(), Refusal> {
    let source = arguments
        .text(ARGUMENT)
        .ok_or("it is missing, or is not a string");
    let parsed = source.and_then(|source| parse::selector(source, may_be_long).map(drop));
    parsed.map_err(|reason| {
        Refusal::precondition(format!("cannot parse selector '{ARGUMENT}': {reason}"))
    })
}

/// The bindings by the text of their selectors, so that equal ones are evaluated once.
#[derive(Debug, Default)]
pub(crate) struct JmsTopic(BTreeMap<String, (Selector, Targets)>);

impl JmsTopic {
    pub fn add(&mut self, arguments: &Arguments, target: Target) {
        let source = arguments.text(ARGUMENT).unwrap_or_default();
        if let Ok(selector) = parse::selector(source, true) {
            let entry = self.0.entry(source.to_owned());
            entry
                .or_insert((selector, Targets::default()))
                .1
                .add(target);
        }
    }

    pub fn remove(&mut self, arguments: &Arguments, target: Target) {
        let source = arguments.text(ARGUMENT).unwrap_or_default();
        if let Some((_, targets)) = self.0.get_mut(source) {
            targets.remove(target);
            if targets.is_empty() {
                self.0.remove(source);
            }
        }
    }

    pub(super) fn route(
        &self,
        message: &Message<'_>,
        cursor: &mut Cursor,
        budget: &mut Budget,
        found: &mut impl FnMut(Target),
    ) -> Result<(), Interruption> {
        let remaining = (Bound::Included(cursor.selector.as_str()), Bound::Unbounded);
        for (source, (selector, targets)) in self.0.range::<str, _>(remaining) {
            let mut unit = || {
                budget.begin_unit(1)?;
                let mut evaluation = Evaluation {
                    message,
                    budget: &mut *budget,
                };
                if evaluation.value(selector)? == Scalar::Bool(true) {
                    targets.report(budget, found)?;
                }
                Ok(())
            };
            if let Err(interruption) = unit() {
                cursor.selector.clone_from(source);
                return Err(interruption);
            }
        }
        Ok(())
    }
}
