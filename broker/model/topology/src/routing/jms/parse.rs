//! Parses the Erlang term into which RabbitMQ's JMS client compiles a selector. `price > 5` arrives
//! as `{'>',{'ident',<<"price">>},5}.`
//!
//! The state machine refuses a bind by this parser, so a change to what it accepts needs a cluster
//! version.

use super::Selector;
use crate::like::LikePattern;
use crate::sql::{Operator, Scalar};

/// Bounds the recursion.
const DEPTH_MAX: usize = 128;
const MALFORMED: &str = "it is not a term of the JMS client";

type Parsed<T> = Result<T, &'static str>;

/// The client nests one level for each `AND` or `OR` of a chain. With `may_be_long`, a whole chain
/// counts as one level.
pub(super) fn selector(source: &str, may_be_long: bool) -> Parsed<Selector> {
    if source.len() > 128 << 10 {
        return Err("it is longer than 128 KiB");
    }
    if source.len() > 64 << 10 && !may_be_long {
        return Err("it is longer than 64 KiB");
    }
    let mut parser = Parser {
        rest: source.trim_end().strip_suffix('.').ok_or(MALFORMED)?,
        flattens_chains: may_be_long,
    };
    let selector = parser.term(0)?;
    parser
        .rest
        .trim()
        .is_empty()
        .then_some(selector)
        .ok_or(MALFORMED)
}

fn operator(name: &str) -> Parsed<Operator> {
    Ok(match name {
        "or" => Operator::Or,
        "and" => Operator::And,
        "=" => Operator::Equal,
        "<>" => Operator::NotEqual,
        "<" => Operator::Less,
        "<=" => Operator::LessOrEqual,
        ">" => Operator::Greater,
        ">=" => Operator::GreaterOrEqual,
        "+" => Operator::Add,
        "-" => Operator::Subtract,
        "*" => Operator::Multiply,
        "/" => Operator::Divide,
        _ => return Err("it has an unknown operator"),
    })
}

#[derive(Clone, Copy)]
struct Parser<'a> {
    /// The text that is left.
    rest: &'a str,
    flattens_chains: bool,
}

impl<'a> Parser<'a> {
    fn accept(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        let rest = self.rest.strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn require(&mut self, token: &str) -> Parsed<()> {
        self.accept(token).then_some(()).ok_or(MALFORMED)
    }

    /// An atom without its quotes, or a number.
    fn word(&mut self) -> Parsed<&'a str> {
        let (word, rest) = if self.accept("'") {
            self.rest.split_once('\'').ok_or(MALFORMED)?
        } else {
            let is_other = |c: char| !c.is_ascii_alphanumeric() && !"_.+-".contains(c);
            self.rest
                .split_at(self.rest.find(is_other).unwrap_or(self.rest.len()))
        };
        self.rest = rest;
        Ok(word)
    }

    /// The text of a binary, if one comes next.
    fn binary(&mut self) -> Parsed<Option<String>> {
        if !self.accept("<<") {
            return Ok(None);
        }
        self.require("\"")?;
        let (mut text, mut rest) = (String::new(), self.rest.chars());
        loop {
            text.push(match rest.next().ok_or(MALFORMED)? {
                '"' => break,
                '\\' => rest
                    .next()
                    .filter(|c| matches!(c, '"' | '\\'))
                    .ok_or(MALFORMED)?,
                other => other,
            });
        }
        self.rest = rest.as_str();
        self.require(">>").map(|()| Some(text))
    }

    fn literal(&mut self) -> Parsed<Scalar<'static>> {
        if let Some(text) = self.binary()? {
            return Ok(Scalar::Bytes(text.into_bytes().into()));
        }
        let word = self.word()?;
        let float = || {
            word.parse()
                .ok()
                .filter(|number: &f64| number.is_finite())
                .map(Scalar::Float)
        };
        let exact = word
            .parse()
            .map(Scalar::Bool)
            .or(word.parse().map(Scalar::Integer));
        exact.ok().or_else(float).ok_or(MALFORMED)
    }

    fn term(&mut self, depth: usize) -> Parsed<Selector> {
        if !self.accept("{") {
            return self.literal().map(Selector::Literal);
        }
        if depth == DEPTH_MAX {
            return Err("it is nested more than 128 levels deep");
        }
        let name = self.word()?;
        self.require(",")?;
        let selector = match name {
            "ident" => Selector::Header(self.binary()?.ok_or(MALFORMED)?),
            "and" | "or" if self.flattens_chains => self.chain(name, depth + 1)?,
            _ => {
                let first = self.term(depth + 1)?;
                self.operation(name, first, depth + 1)?
            }
        };
        self.require("}")?;
        Ok(match name {
            "not" | "not_null" | "not_in" | "not_like" | "not_between" => {
                Selector::Not(selector.into())
            }
            _ => selector,
        })
    }

    /// Skips the start of a term with the operator `name`, if one comes next.
    fn accept_start(&mut self, name: &str) -> bool {
        let mut ahead = *self;
        let is_next = ahead.accept("{") && ahead.word() == Ok(name) && ahead.accept(",");
        if is_next {
            *self = ahead;
        }
        is_next
    }

    /// Parses the operands of an `AND` or `OR`. Those with the same operator join the chain, on
    /// either side and without recursion.
    fn chain(&mut self, name: &str, depth: usize) -> Parsed<Selector> {
        let mut operands = Vec::new();
        // For each open term, whether its first operand is complete.
        let mut open = vec![false];
        loop {
            while self.accept_start(name) {
                open.push(false);
            }
            operands.push(self.term(depth)?);
            while open.pop() == Some(true) {
                if open.is_empty() {
                    return Ok(Selector::Chain(operator(name)?, operands));
                }
                self.require("}")?;
            }
            self.require(",")?;
            open.push(true);
        }
    }

    /// Parses the operands after the first. The caller adds a negation.
    fn operation(&mut self, name: &str, first: Selector, depth: usize) -> Parsed<Selector> {
        Ok(match (name, self.accept(",")) {
            ("not", false) => first,
            ("is_null" | "not_null", false) => Selector::IsNull(first.into()),
            ("+" | "-", false) => {
                let zero = Selector::Literal(Scalar::Integer(0));
                Selector::Binary(operator(name)?, [zero, first].into())
            }
            (_, false) => return Err(MALFORMED),
            ("in" | "not_in", _) => Selector::In(first.into(), self.list()?),
            ("like" | "not_like", _) => self.like(first)?,
            ("between" | "not_between", _) => {
                let low = self.term(depth)?;
                self.require(",")?;
                Selector::Between([first, low, self.term(depth)?].into())
            }
            _ => Selector::Binary(operator(name)?, [first, self.term(depth)?].into()),
        })
    }

    fn list(&mut self) -> Parsed<Vec<Selector>> {
        self.require("[")?;
        let mut items = Vec::new();
        while !self.accept("]") {
            if !items.is_empty() {
                self.require(",")?;
            }
            items.push(Selector::Literal(self.literal()?));
        }
        Ok(items)
    }

    fn like(&mut self, operand: Selector) -> Parsed<Selector> {
        let pattern = self.binary()?.ok_or(MALFORMED)?;
        self.require(",")?;
        let escape = match self.binary()? {
            Some(text) => Some(text.parse::<char>().or(Err("ESCAPE takes one character"))?),
            None if self.word()? == "no_escape" => None,
            None => return Err(MALFORMED),
        };
        Ok(Selector::Like(
            operand.into(),
            LikePattern::parse(&pattern, escape)?,
        ))
    }
}
