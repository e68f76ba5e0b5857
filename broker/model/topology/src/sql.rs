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

/// An element of a `LIKE` pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of SQL")]
pub enum Wildcard {
    Exactly(char),
    One,
    Any,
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

/// Parses the pattern of a `LIKE`.
///
/// # Errors
/// The pattern ends with its escape character.
pub fn like_pattern(text: &str, escape: Option<char>) -> Result<Vec<Wildcard>, &'static str> {
    let (mut pattern, mut characters) = (Vec::new(), text.chars());
    while let Some(character) = characters.next() {
        pattern.push(match character {
            _ if Some(character) == escape => Wildcard::Exactly(
                characters
                    .next()
                    .ok_or("a pattern ends with its escape character")?,
            ),
            '%' => Wildcard::Any,
            '_' => Wildcard::One,
            _ => Wildcard::Exactly(character),
        });
    }
    Ok(pattern)
}

/// Matches greedily. After a mismatch, the last `%` takes one more character. Returns `None` if the
/// text is not UTF-8, or if the remaining `steps` run out.
pub fn like(text: &[u8], pattern: &[Wildcard], steps: &mut usize) -> Option<bool> {
    let (mut text, mut pattern) = (std::str::from_utf8(text).ok()?.chars(), pattern.iter());
    let mut restart = None;
    loop {
        *steps = steps.checked_sub(1)?;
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
                .and_then(|position| position.0.next().map(|_| position.clone()))
            else {
                return Some(false);
            };
            (text, pattern) = next;
        }
    }
}
