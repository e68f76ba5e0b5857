//! Parses the SQL filters that RabbitMQ 4.2 accepts, by precedence climbing.

use leveret_topology::{LikePattern, Operator, Scalar};

use super::expression::Expression;

const CHARACTERS_MAX: usize = 64 << 10;
/// Bounds the recursion of the parser and of the evaluation. A chain of one operator is one level.
const DEPTH_MAX: usize = 200;

const KEYWORDS: [&str; 11] = [
    "AND", "OR", "NOT", "LIKE", "IN", "IS", "NULL", "ESCAPE", "TRUE", "FALSE", "UTC",
];
/// A sign precedes its own prefixes.
const SIGNS: [&str; 15] = [
    "<>", "!=", "<=", ">=", "=", "<", ">", "+", "-", "*", "/", "%", "(", ")", ",",
];

/// The precedence of comparisons, `LIKE`, `IN` and `IS`.
const COMPARISON: u8 = 3;

type Result<T> = std::result::Result<T, String>;

#[derive(Debug, PartialEq)]
enum Token {
    /// A keyword or sign.
    Word(&'static str),
    Text(String),
    Operand(Expression),
}

pub fn parse(sql: &str) -> Result<Expression> {
    if sql.chars().count() > CHARACTERS_MAX {
        return Err(format!("SQL has at most {CHARACTERS_MAX} characters"));
    }
    let (mut tokens, mut rest) = (Vec::new(), sql.trim_start());
    while !rest.is_empty() {
        let (token, after) =
            token(rest).ok_or_else(|| format!("cannot read the SQL at {rest:?}"))?;
        tokens.push((token, rest));
        rest = after.trim_start();
    }
    tokens.reverse();
    let mut parser = Parser { tokens, depth: 0 };
    let expression = parser.expression(0)?;
    if parser.tokens.is_empty() {
        Ok(expression)
    } else {
        Err(parser.expected("an operator"))
    }
}

/// Reads up to `quote`, which stands for itself where it is doubled.
fn quoted(mut rest: &str, quote: char) -> Option<(String, &str)> {
    let mut text = String::new();
    loop {
        let (part, after) = rest.split_once(quote)?;
        text.push_str(part);
        match after.strip_prefix(quote) {
            Some(more) => rest = more,
            None => return Some((text, after)),
        }
        text.push(quote);
    }
}

fn token(input: &str) -> Option<(Token, &str)> {
    if let Some(sign) = SIGNS.into_iter().find(|sign| input.starts_with(sign)) {
        return Some((Token::Word(sign), &input[sign.len()..]));
    }
    let word_end = |from: usize| {
        let is_other = |c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '.';
        input[from..]
            .find(is_other)
            .map_or(input.len(), |at| from + at)
    };
    let (word, rest) = input.split_at(word_end(0));
    match input.chars().next()? {
        quote @ ('\'' | '"') => {
            quoted(&input[1..], quote).map(|(text, rest)| (Token::Text(text), rest))
        }
        '[' => {
            let (name, rest) = quoted(&input[1..], ']')?;
            Some((
                Token::Operand(Expression::Application(name.replace("[[", "["))),
                rest,
            ))
        }
        '0'..='9' => {
            let has_sign =
                word.contains('.') && word.ends_with('E') && rest.starts_with(['+', '-']);
            let (word, rest) = input.split_at(word_end(word.len() + usize::from(has_sign)));
            Some((Token::Operand(Expression::Literal(number(word)?)), rest))
        }
        'a'..='z' | 'A'..='Z' => match KEYWORDS
            .into_iter()
            .find(|it| it.eq_ignore_ascii_case(word))
        {
            Some(keyword) => Some((Token::Word(keyword), rest)),
            None => Some((Token::Operand(field(word)?), rest)),
        },
        _ => None,
    }
}

fn number(word: &str) -> Option<Scalar<'static>> {
    let Some(hex) = word.strip_prefix("0x") else {
        return word
            .parse()
            .map(Scalar::Integer)
            .or(word.parse().map(Scalar::Float))
            .ok();
    };
    let bytes = (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok());
    bytes.collect::<Option<_>>().map(Scalar::Bytes)
}

fn field(name: &str) -> Option<Expression> {
    match name.split_once('.').unwrap_or(("a", name)) {
        ("h" | "header", "priority") => Some(Expression::Priority),
        ("p" | "properties", name) => Expression::property(&name.replace('_', "-")).ok(),
        ("a" | "application_properties", name) => Some(Expression::Application(name.to_owned())),
        _ => None,
    }
}

/// A binary operator and its precedence.
fn operator(word: &str) -> Option<(Operator, u8)> {
    Some(match word {
        "OR" => (Operator::Or, 1),
        "AND" => (Operator::And, 2),
        "=" => (Operator::Equal, COMPARISON),
        "<>" | "!=" => (Operator::NotEqual, COMPARISON),
        "<" => (Operator::Less, COMPARISON),
        "<=" => (Operator::LessOrEqual, COMPARISON),
        ">" => (Operator::Greater, COMPARISON),
        ">=" => (Operator::GreaterOrEqual, COMPARISON),
        "+" => (Operator::Add, 4),
        "-" => (Operator::Subtract, 4),
        "*" => (Operator::Multiply, 5),
        "/" => (Operator::Divide, 5),
        "%" => (Operator::Remainder, 5),
        _ => return None,
    })
}

fn check_depth(depth: usize) -> Result<()> {
    if depth > DEPTH_MAX {
        return Err(format!("SQL is nested at most {DEPTH_MAX} levels deep"));
    }
    Ok(())
}

struct Parser<'a> {
    /// The remaining tokens in reverse order, each with the text from it on.
    tokens: Vec<(Token, &'a str)>,
    /// The number of operands that have begun and not ended.
    depth: usize,
}

impl Parser<'_> {
    fn expected(&self, what: &str) -> String {
        match self.tokens.last() {
            Some((_, rest)) => format!("expected {what} at {rest:?}"),
            None => format!("expected {what} at the end of the SQL"),
        }
    }

    fn accept(&mut self, word: &'static str) -> bool {
        self.tokens
            .pop_if(|(token, _)| *token == Token::Word(word))
            .is_some()
    }

    fn require(&mut self, word: &'static str) -> Result<()> {
        if self.accept(word) {
            Ok(())
        } else {
            Err(self.expected(word))
        }
    }

    fn text(&mut self) -> Result<String> {
        match self
            .tokens
            .pop_if(|(token, _)| matches!(token, Token::Text(_)))
        {
            Some((Token::Text(text), _)) => Ok(text),
            _ => Err(self.expected("a string")),
        }
    }

    /// Parses operators of precedence `least` and higher.
    fn expression(&mut self, least: u8) -> Result<Expression> {
        let mut left = self.operand()?;
        while let Some(&(Token::Word(word), _)) = self.tokens.last() {
            left = match operator(word) {
                Some((operator, precedence)) if precedence >= least => {
                    self.tokens.pop();
                    let right = self.expression(precedence + 1)?;
                    if let Expression::Operation(chained, operands) = &mut left
                        && *chained == operator
                    {
                        operands.push(right);
                        continue;
                    }
                    left.with(operator, right)
                }
                None if least <= COMPARISON && matches!(word, "IS" | "NOT" | "IN" | "LIKE") => {
                    self.predicate(left.into())?
                }
                _ => break,
            };
            check_depth(left.height())?;
        }
        Ok(left)
    }

    fn operand(&mut self) -> Result<Expression> {
        self.depth += 1;
        check_depth(self.depth)?;
        let operand = self.nested_operand();
        self.depth -= 1;
        operand
    }

    fn nested_operand(&mut self) -> Result<Expression> {
        let zero = Expression::Literal(Scalar::Integer(0));
        Ok(match self.tokens.pop() {
            Some((Token::Operand(operand), _)) => operand,
            Some((Token::Text(text), _)) => {
                Expression::Literal(Scalar::Bytes(text.into_bytes().into()))
            }
            Some((Token::Word(word @ ("TRUE" | "FALSE")), _)) => {
                Expression::Literal(Scalar::Bool(word == "TRUE"))
            }
            Some((Token::Word("NOT"), _)) => self.expression(COMPARISON)?.negated(),
            Some((Token::Word("+"), _)) => zero.with(Operator::Add, self.operand()?),
            Some((Token::Word("-"), _)) => zero.with(Operator::Subtract, self.operand()?),
            Some((Token::Word("UTC"), _)) => {
                self.require("(")?;
                self.require(")")?;
                Expression::Now
            }
            Some((Token::Word("("), _)) => {
                let inner = self.expression(0)?;
                self.require(")")?;
                inner
            }
            other => {
                self.tokens.extend(other);
                return Err(self.expected("a value"));
            }
        })
    }

    /// Parses `IS [NOT] NULL`, `[NOT] IN` or `[NOT] LIKE`.
    fn predicate(&mut self, left: Box<Expression>) -> Result<Expression> {
        let (is_null_test, is_negated) = (self.accept("IS"), self.accept("NOT"));
        let predicate = if is_null_test {
            self.require("NULL")?;
            Expression::IsNull(left)
        } else if self.accept("IN") {
            self.require("(")?;
            let mut list = Vec::new();
            while list.is_empty() || self.accept(",") {
                list.push(self.expression(COMPARISON + 1)?);
            }
            self.require(")")?;
            Expression::In(left, list)
        } else {
            self.require("LIKE")?;
            Expression::Like(left, self.pattern()?)
        };
        Ok(if is_negated {
            predicate.negated()
        } else {
            predicate
        })
    }

    fn pattern(&mut self) -> Result<LikePattern> {
        let text = self.text()?;
        let escape = if self.accept("ESCAPE") {
            Some(
                self.text()?
                    .parse::<char>()
                    .or(Err("ESCAPE takes one character"))?,
            )
        } else {
            None
        };
        Ok(LikePattern::parse(&text, escape)?)
    }
}
