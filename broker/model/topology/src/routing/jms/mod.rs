//! Exchanges of the type `x-jms-topic`. A binding matches if its selector is true for a message's
//! headers. Routing keys do not count.

mod parse;

use std::collections::BTreeMap;

use leveret_protocol::{FieldTable, FieldValue};

use super::Target;
use super::targets::Targets;
use crate::model::Arguments;
use crate::refusal::Refusal;
use crate::sql::{Operator, Scalar, Wildcard, like};

/// The argument of a binding that has its selector.
const ARGUMENT: &str = "rjms_erlang_selector";
/// The work of one selector for one message, after which headers count as absent and the selector
/// as false. A step compares one name, or one character of a `LIKE`.
const STEPS_MAX: usize = 1 << 20;

#[derive(Debug)]
enum Selector {
    Literal(Scalar<'static>),
    Header(String),
    Not(Box<Selector>),
    IsNull(Box<Selector>),
    In(Box<Selector>, Vec<Selector>),
    Like(Box<Selector>, Vec<Wildcard>),
    Between(Box<[Selector; 3]>),
    Binary(Operator, Box<[Selector; 2]>),
}

/// The evaluation of one selector for one message.
struct Evaluation<'a> {
    headers: Option<&'a FieldTable>,
    steps: usize,
}

impl<'a> Evaluation<'a> {
    fn value(&mut self, selector: &'a Selector) -> Scalar<'a> {
        self.known_value(selector).unwrap_or(Scalar::Unknown)
    }

    fn header(&mut self, name: &str) -> Option<Scalar<'a>> {
        let headers = self.headers.filter(|_| self.steps > 0)?;
        self.steps = self.steps.saturating_sub(headers.len());
        Some(match headers.get(name)? {
            FieldValue::Bool(flag) => Scalar::Bool(*flag),
            FieldValue::Float(number) => Scalar::Float((*number).into()),
            FieldValue::Double(number) => Scalar::Float(*number),
            FieldValue::LongStr(text) => {
                self.steps = self.steps.saturating_sub(text.len() / 16);
                Scalar::Bytes(text.into())
            }
            other => Scalar::Integer(other.as_integer()?.into()),
        })
    }

    fn known_value(&mut self, selector: &'a Selector) -> Option<Scalar<'a>> {
        match selector {
            Selector::Literal(Scalar::Bytes(bytes)) => Some(Scalar::Bytes(bytes[..].into())),
            Selector::Literal(scalar) => Some(scalar.clone()),
            Selector::Header(name) => self.header(name),
            Selector::Not(operand) => match self.value(operand) {
                Scalar::Bool(flag) => Some(Scalar::Bool(!flag)),
                _ => None,
            },
            Selector::IsNull(operand) => Some(Scalar::Bool(self.known_value(operand).is_none())),
            Selector::In(operand, list) => {
                let value = self.known_value(operand)?;
                Some(Scalar::Bool(
                    list.iter().any(|item| self.value(item).equals(&value)),
                ))
            }
            Selector::Like(operand, pattern) => match self.value(operand) {
                Scalar::Bytes(text) => like(&text, pattern, &mut self.steps).map(Scalar::Bool),
                _ => None,
            },
            Selector::Between(operands) => {
                let [value, low, high] = operands.each_ref().map(|operand| self.value(operand));
                let is_ordered = |a, b| Operator::LessOrEqual.apply(a, b);
                Operator::And.apply(&is_ordered(&low, &value)?, &is_ordered(&value, &high)?)
            }
            Selector::Binary(operator, operands) => {
                operator.apply(&self.value(&operands[0]), &self.value(&operands[1]))
            }
        }
    }
}

/// Checks the selector of a new binding.
pub(crate) fn check_selector(arguments: &Arguments) -> Result<(), Refusal> {
    let source = arguments
        .text(ARGUMENT)
        .ok_or("it is missing, or is not a string");
    let parsed = source.and_then(parse::selector).map(drop);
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
        if let Ok(selector) = parse::selector(source) {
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

    pub fn route(&self, headers: Option<&FieldTable>, found: &mut dyn FnMut(Target)) {
        for (selector, targets) in self.0.values() {
            let mut evaluation = Evaluation {
                headers,
                steps: STEPS_MAX,
            };
            if evaluation.value(selector) == Scalar::Bool(true) && evaluation.steps > 0 {
                targets.iter().for_each(&mut *found);
            }
        }
    }
}
