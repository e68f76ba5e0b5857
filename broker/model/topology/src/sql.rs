//! The values and operators of SQL, with its three-valued logic. JMS selectors and the filters of
//! AMQP 1.0 share them.

use std::borrow::Cow;
use std::cmp::Ordering;

/// The value of an expression.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the names are those of SQL")]
pub enum Scalar<'a> {
    Unknown,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Bytes(Cow<'a, [u8]>),
}

/// A binary operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of SQL")]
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

impl<'a> Scalar<'a> {
    /// Copies borrowed bytes.
    pub fn into_owned(self) -> Scalar<'static> {
        match self {
            Scalar::Unknown => Scalar::Unknown,
            Scalar::Bool(flag) => Scalar::Bool(flag),
            Scalar::Integer(n) => Scalar::Integer(n),
            Scalar::Float(n) => Scalar::Float(n),
            Scalar::Bytes(bytes) => Scalar::Bytes(bytes.into_owned().into()),
        }
    }

    /// The most bytes that a comparison with `other` reads.
    pub fn compared_bytes(&self, other: &Scalar<'_>) -> usize {
        match (self, other) {
            (Scalar::Bytes(a), Scalar::Bytes(b)) => a.len().min(b.len()),
            _ => 0,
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

    /// Whether the values are equal. An integer can equal a float.
    pub fn equals(&self, other: &Scalar<'a>) -> bool {
        self.order(other).map_or(self == other, Ordering::is_eq)
    }
}

impl Operator {
    /// Returns `None` if the result is unknown.
    pub fn apply<'a>(self, left: &Scalar<'a>, right: &Scalar<'a>) -> Option<Scalar<'a>> {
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
            (Self::Divide, ..) => {
                Float(left.float()? / right.float().filter(|divisor| *divisor != 0.0)?)
            }
            _ => return None,
        })
    }
}
