//! A parser for the Erlang terms that configuration files contain.
//!
//! Input size, nesting depth and the number of terms are bounded. Errors never quote the input,
//! which may contain passwords.

/// Maximum size of the input.
const BYTES_MAX: usize = 1 << 20;
/// Maximum nesting of lists, tuples and maps.
const DEPTH_MAX: usize = 32;
/// Maximum number of terms, nested ones included.
const TERMS_MAX: usize = 20_000;

/// An Erlang term.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Term {
    /// An atom, without its quotes.
    Atom(String),
    /// An integer or a float in decimal notation.
    Number(String),
    /// A string or a binary.
    Text(String),
    /// A tuple.
    Tuple(Vec<Term>),
    /// A list, or a map as a list of pairs.
    List(Vec<Term>),
    /// A term that no setting can take: a function, or a binary that is not UTF-8.
    Opaque,
}

impl Term {
    /// A line of text that parses as this term.
    pub(crate) fn source(&self) -> String {
        let quoted = |text: &str, quote: char| {
            let escaped = text.chars().map(|c| {
                if c == quote || c == '\\' || c.is_control() {
                    format!("\\x{{{:x}}}", u32::from(c))
                } else {
                    c.to_string()
                }
            });
            format!("{quote}{}{quote}", escaped.collect::<String>())
        };
        let joined = |items: &[Term]| Vec::from_iter(items.iter().map(Term::source)).join(",");
        match self {
            Term::Atom(name) => quoted(name, '\''),
            Term::Number(number) => number.clone(),
            Term::Text(text) => quoted(text, '"'),
            Term::Tuple(items) => format!("{{{}}}", joined(items)),
            Term::List(items) => format!("[{}]", joined(items)),
            Term::Opaque => "<<255>>".to_owned(),
        }
    }
}

impl std::str::FromStr for Term {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Term, &'static str> {
        let term = parse(text).map_err(|error| error.reason)?;
        term.ok_or("expected a term")
    }
}

/// The reason why a text is not a term.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ParseError {
    /// From 1.
    pub(crate) line: usize,
    pub(crate) reason: &'static str,
}

type Parsed<T> = Result<T, &'static str>;

/// Parses one term, optionally followed by a full stop. Returns `None` for a text that has only
/// blanks and comments.
pub(crate) fn parse(text: &str) -> Result<Option<Term>, ParseError> {
    let mut parser = Parser {
        rest: text,
        terms: 0,
    };
    parser.document().map_err(|reason| {
        let consumed = text.strip_suffix(parser.rest).unwrap_or_default();
        let line = consumed.matches('\n').count() + 1;
        ParseError { line, reason }
    })
}

/// Whether a file starts as Erlang terms do. No valid `rabbitmq.conf` starts this way.
pub(crate) fn looks_like_terms(text: &str) -> bool {
    text.trim_start().starts_with(['[', '%'])
}

struct Parser<'a> {
    rest: &'a str,
    terms: usize,
}

impl<'a> Parser<'a> {
    fn document(&mut self) -> Parsed<Option<Term>> {
        if self.rest.len() > BYTES_MAX {
            return Err("the text is too long");
        }
        self.skip_blanks();
        if self.rest.is_empty() {
            return Ok(None);
        }
        let term = self.term(0)?;
        self.eat(".");
        self.skip_blanks();
        if self.rest.is_empty() {
            Ok(Some(term))
        } else {
            Err("expected the end of the text after the term")
        }
    }

    fn term(&mut self, depth: usize) -> Parsed<Term> {
        self.terms += 1;
        if self.terms > TERMS_MAX {
            return Err("there are too many terms");
        }
        if depth > DEPTH_MAX {
            return Err("terms are nested too deeply");
        }
        let element = |parser: &mut Self| parser.term(depth + 1);
        if self.eat("[") {
            self.sequence("]", element).map(Term::List)
        } else if self.eat("{") {
            self.sequence("}", element).map(Term::Tuple)
        } else if self.eat("#{") {
            let pairs = self.sequence("}", |parser| {
                let key = element(parser)?;
                parser.eat("=>").then_some(()).ok_or("expected `=>`")?;
                Ok(Term::Tuple(vec![key, element(parser)?]))
            });
            pairs.map(Term::List)
        } else if self.eat("<<") {
            let bytes = self.sequence(">>", Self::segment)?.concat();
            Ok(String::from_utf8(bytes).map_or(Term::Opaque, Term::Text))
        } else if self.eat("'") {
            self.quoted('\'').map(Term::Atom)
        } else if self.rest.starts_with('"') {
            self.string().map(Term::Text)
        } else if self.rest.starts_with(|c: char| c.is_lowercase()) {
            match self.take(|c| c.is_alphanumeric() || "_@".contains(c)) {
                "fun" => {
                    self.take(|c| c.is_alphanumeric() || " _@:/'".contains(c));
                    Ok(Term::Opaque)
                }
                name => Ok(Term::Atom(name.to_owned())),
            }
        } else {
            self.number().map(Term::Number)
        }
    }

    /// Parses comma-separated elements up to and including `close`.
    fn sequence<T>(
        &mut self,
        close: &str,
        element: impl Fn(&mut Self) -> Parsed<T>,
    ) -> Parsed<Vec<T>> {
        let mut elements = Vec::new();
        while !self.eat(close) {
            if !elements.is_empty() && !self.eat(",") {
                return Err("expected a comma or a closing bracket");
            }
            elements.push(element(self)?);
        }
        Ok(elements)
    }

    /// Parses one segment of a binary: a string or a byte.
    fn segment(&mut self) -> Parsed<Vec<u8>> {
        self.skip_blanks();
        if !self.rest.starts_with('"') {
            return Ok(vec![self.number()?.parse().or(Err("expected a byte"))?]);
        }
        let text = self.string()?;
        self.eat("/utf8");
        Ok(text.into_bytes())
    }

    /// Parses adjacent string literals, which Erlang joins.
    fn string(&mut self) -> Parsed<String> {
        let mut text = String::new();
        while self.eat("\"") {
            text += &self.quoted('"')?;
        }
        Ok(text)
    }

    fn quoted(&mut self, quote: char) -> Parsed<String> {
        let mut text = String::new();
        loop {
            match self.next()? {
                '\\' => text.push(self.escape()?),
                c if c == quote => return Ok(text),
                c => text.push(c),
            }
        }
    }

    /// Parses what follows a backslash.
    fn escape(&mut self) -> Parsed<char> {
        let code = |digits: &str, radix| {
            let code = u32::from_str_radix(digits, radix).ok();
            code.and_then(char::from_u32).ok_or("invalid escape")
        };
        let octal = self.take_digits(3, 8);
        if !octal.is_empty() {
            return code(octal, 8);
        }
        Ok(match self.next()? {
            'x' if self.rest.starts_with('{') => {
                self.next()?;
                let digits = self.take(|c| c != '}');
                self.next()?;
                code(digits, 16)?
            }
            'x' => code(self.take_digits(2, 16), 16)?,
            '^' => char::from(u8::try_from(self.next()?).or(Err("invalid escape"))? & 0x1f),
            'b' => '\x08',
            'd' => '\x7f',
            'e' => '\x1b',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            's' => ' ',
            't' => '\t',
            'v' => '\x0b',
            other => other,
        })
    }

    fn number(&mut self) -> Parsed<String> {
        const INVALID: &str = "expected a term";
        if self.eat("$") {
            let c = match self.next()? {
                '\\' => self.escape()?,
                c => c,
            };
            return Ok(u32::from(c).to_string());
        }
        let start = self.rest;
        let literal = self.take(|c| c.is_ascii_alphanumeric() || "_#.+-".contains(c));
        // A full stop at the end terminates the document.
        let literal = literal.strip_suffix('.').unwrap_or(literal);
        self.rest = start.strip_prefix(literal).unwrap_or_default();
        let literal = literal.replace('_', "");
        if let Some((radix, digits)) = literal.split_once('#') {
            let radix = radix.parse().ok().filter(|radix| (2..=36).contains(radix));
            let value = u128::from_str_radix(digits, radix.ok_or(INVALID)?);
            return value.map(|value| value.to_string()).or(Err(INVALID));
        }
        match (literal.parse::<i128>(), literal.parse::<f64>()) {
            (Ok(integer), _) => Ok(integer.to_string()),
            (_, Ok(float)) if float.is_finite() => Ok(float.to_string()),
            _ => Err(INVALID),
        }
    }

    fn skip_blanks(&mut self) {
        self.take(char::is_whitespace);
        while self.rest.starts_with('%') {
            self.take(|c| c != '\n' && c != '\r');
            self.take(char::is_whitespace);
        }
    }

    /// Skips blanks, then consumes `token` if it comes next.
    fn eat(&mut self, token: &str) -> bool {
        self.skip_blanks();
        let rest = self.rest.strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn next(&mut self) -> Parsed<char> {
        let mut chars = self.rest.chars();
        let next = chars.next().ok_or("the text ends inside a term")?;
        self.rest = chars.as_str();
        Ok(next)
    }

    fn take(&mut self, mut wanted: impl FnMut(char) -> bool) -> &'a str {
        let end = self.rest.find(|c| !wanted(c)).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(end);
        self.rest = rest;
        taken
    }

    fn take_digits(&mut self, most: usize, radix: u32) -> &'a str {
        let mut count = 0;
        self.take(|c| {
            count += 1;
            count <= most && c.is_digit(radix)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn print(term: &Term) -> String {
        let escaped = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"");
        let all = |terms: &[Term]| terms.iter().map(print).collect::<Vec<_>>().join(" % c\n,");
        match term {
            Term::Atom(name) => format!("'{}'", escaped(name).replace('\'', "\\'")),
            Term::Number(number) => number.clone(),
            Term::Text(text) => format!("<<\"{}\"/utf8>>", escaped(text)),
            Term::Tuple(terms) => format!("{{{}}}", all(terms)),
            Term::List(terms) => format!("[ {} ]", all(terms)),
            Term::Opaque => "fun m:f/1".to_owned(),
        }
    }

    #[test]
    fn literals_have_their_erlang_values() {
        for (text, expected) in [
            ("rabbit@host.", "'rabbit@host'"),
            ("1_000.", "1000"),
            ("16#ff", "255"),
            ("-4.0e-1", "-0.4"),
            ("$a", "97"),
            (r#""a" "\x41\x{42}\103\s%""#, r#"<<"aABC %"/utf8>>"#),
            (r#"<<"a", 98>>"#, r#"<<"ab"/utf8>>"#),
            ("<<255>>", "fun m:f/1"),
            ("% comment\r#{a => 1}", "[ {'a' % c\n,1} ]"),
        ] {
            assert_eq!(print(&parse(text).unwrap().unwrap()), expected, "{text}");
        }
        assert_eq!(parse(" %% nothing\n"), Ok(None));
    }

    #[test]
    fn malformed_text_is_refused_with_its_line() {
        for text in [
            "[a,]", "[a b]", "{a", "\"a", "Var", "[]. [].", "99#1", "<<256>>",
        ] {
            assert_eq!(parse(&format!("\n{text}")).unwrap_err().line, 2, "{text}");
        }
    }

    #[test]
    fn size_depth_and_count_are_bounded() {
        for (text, reason) in [
            (" ".repeat(BYTES_MAX + 1), "too long"),
            ("[".repeat(100_000), "too deeply"),
            (format!("[{}a]", "a,".repeat(TERMS_MAX)), "too many"),
        ] {
            assert!(parse(&text).unwrap_err().reason.contains(reason));
        }
    }

    fn terms() -> impl Strategy<Value = Term> {
        let leaf = prop_oneof![
            ".{0,6}".prop_map(Term::Atom),
            ".{0,6}".prop_map(Term::Text),
            any::<i64>().prop_map(|n| Term::Number(n.to_string())),
            Just(Term::Opaque),
        ];
        leaf.prop_recursive(4, 24, 4, |inner| {
            let several = prop::collection::vec(inner, 0..4);
            prop_oneof![
                several.clone().prop_map(Term::List),
                several.prop_map(Term::Tuple)
            ]
        })
    }

    proptest! {
        #[test]
        fn printed_term_parses_to_itself(term in terms()) {
            prop_assert_eq!(parse(&format!("{}.\n", print(&term))), Ok(Some(term)));
        }

        #[test]
        fn damaged_text_never_panics(term in terms(), at in 0..60usize, damage in ".{0,2}") {
            let text = format!("[{{rabbit, [{{ssl_options, {}}}]}}].", print(&term));
            let head: String = text.chars().take(at).collect();
            let tail: String = text.chars().skip(at + 1).collect();
            crate::fuzzing::terms(text.as_bytes());
            crate::fuzzing::terms(format!("{head}{damage}{tail}").as_bytes());
        }
    }
}
