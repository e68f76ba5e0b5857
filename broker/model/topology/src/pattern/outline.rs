//! The literal text that a pattern requires of a name.
//!
//! Indexes use it to skip the names and the policies that cannot match. A pattern that is only
//! literal text is also matched from here, without compiling a regular expression.

use fancy_regex::{Assertion, Expr};

use crate::model::Name;

/// The maximum number of alternatives that are told apart.
const BRANCHES_MAX: usize = 16;
/// The longest pattern that is matched as plain text.
const PLAIN_BYTES_MAX: usize = 512;
/// The bytes that stand for the ends of a name in a [`Gram`]. UTF-8 has neither.
const START: u8 = 0xfe;
const END: u8 = 0xff;

/// Four consecutive bytes of a name, with ASCII letters in lower case.
pub(crate) type Gram = [u8; 4];

/// A condition that every name meets which one alternative of a pattern matches.
#[derive(Debug, PartialEq)]
pub(crate) enum Requirement {
    /// The name is this one.
    Name(Name),
    /// The name has all of these grams. There may be none.
    Grams(Vec<Gram>),
}

#[derive(Clone, Copy, PartialEq)]
enum Symbol {
    Start,
    End,
    Char(char),
    /// An ASCII character in either case.
    Caseless(char),
    /// Any character but a newline.
    Dot,
    /// Any other part of a pattern.
    Unknown,
}

fn grams_in(bytes: &[u8]) -> impl Iterator<Item = Gram> {
    (bytes.windows(size_of::<Gram>())).filter_map(|window| window.try_into().ok())
}

/// The grams of a name, each once.
pub(crate) fn grams_of(name: &str) -> Vec<Gram> {
    let mut bytes = [&[START], name.as_bytes(), &[END]].concat();
    bytes.make_ascii_lowercase();
    let mut grams = Vec::from_iter(grams_in(&bytes));
    grams.sort_unstable();
    grams.dedup();
    grams
}

/// Appends the symbols of `expr` to each branch. Alternatives multiply the branches.
fn extend(branches: &mut Vec<Vec<Symbol>>, expr: &Expr) {
    let mut push = |symbol| branches.iter_mut().for_each(|branch| branch.push(symbol));
    match expr {
        Expr::Empty => {}
        Expr::Assertion(Assertion::StartText) => push(Symbol::Start),
        Expr::Assertion(Assertion::EndText) => push(Symbol::End),
        Expr::Any {
            newline: false,
            crlf: false,
        } => push(Symbol::Dot),
        Expr::Literal { val, casei: false } => val.chars().map(Symbol::Char).for_each(push),
        // Unicode has further cases of `k` and `s`.
        Expr::Literal { val, .. } if val.is_ascii() && !val.contains(['k', 'K', 's', 'S']) => {
            val.chars().map(Symbol::Caseless).for_each(push);
        }
        Expr::Group(inner) => extend(branches, inner),
        Expr::Concat(parts) => parts.iter().for_each(|part| extend(branches, part)),
        Expr::Alt(options) => {
            let mut all = Vec::new();
            for option in options {
                let mut own = branches.clone();
                extend(&mut own, option);
                all.append(&mut own);
                if all.len() > BRANCHES_MAX {
                    return branches
                        .iter_mut()
                        .for_each(|branch| branch.push(Symbol::Unknown));
                }
            }
            *branches = all;
        }
        _ => push(Symbol::Unknown),
    }
}

fn branches_of(native: &str) -> Vec<Vec<Symbol>> {
    // A verb such as `(*ACCEPT)` could end a match before the text that follows it.
    let is_readable = native.len() <= super::PATTERN_LEN_MAX && !native.contains("(*");
    let Some(Ok(tree)) = is_readable.then(|| Expr::parse_tree(native)) else {
        return vec![vec![Symbol::Unknown]];
    };
    let mut branches = vec![Vec::new()];
    extend(&mut branches, &tree.expr);
    branches
}

fn requirement(branch: &[Symbol]) -> Requirement {
    let exact = |symbol: &Symbol| match symbol {
        Symbol::Char(c) => Some(*c),
        _ => None,
    };
    if let [Symbol::Start, inner @ .., Symbol::End] = branch
        && let Some(name) = inner.iter().map(exact).collect::<Option<String>>()
    {
        return Requirement::Name(name.into());
    }
    let (mut grams, mut run) = (Vec::new(), Vec::new());
    for (at, symbol) in branch.iter().enumerate() {
        match symbol {
            Symbol::Start if at == 0 => run.push(START),
            Symbol::End if at + 1 == branch.len() => run.push(END),
            Symbol::Char(c) | Symbol::Caseless(c) => {
                run.extend(c.to_ascii_lowercase().encode_utf8(&mut [0; 4]).bytes());
            }
            _ => grams.extend(grams_in(&std::mem::take(&mut run))),
        }
    }
    grams.extend(grams_in(&run));
    Requirement::Grams(grams)
}

/// The requirements of a pattern in the syntax of `fancy_regex`. A matching name meets at least one.
pub(crate) fn requirements(native: &str) -> Vec<Requirement> {
    branches_of(native)
        .iter()
        .map(|branch| requirement(branch))
        .collect()
}

/// Like [`requirements`], for a pattern whose characters stand for bytes.
pub(super) fn requirements_of_bytes(native: &str) -> Vec<Requirement> {
    let mut branches = branches_of(native);
    for branch in &mut branches {
        let as_byte = |symbol: &Symbol| match symbol {
            Symbol::Char(byte) => u8::try_from(*byte).ok(),
            _ => None,
        };
        let mut decoded = Vec::with_capacity(branch.len());
        for run in branch.chunk_by(|one, next| as_byte(one).and(as_byte(next)).is_some()) {
            match run.iter().map(as_byte).collect::<Option<Vec<u8>>>() {
                Some(bytes) => match String::from_utf8(bytes) {
                    Ok(text) => decoded.extend(text.chars().map(Symbol::Char)),
                    Err(_) => decoded.push(Symbol::Unknown),
                },
                None => decoded.extend_from_slice(run),
            }
        }
        *branch = decoded;
    }
    branches.iter().map(|branch| requirement(branch)).collect()
}

/// A pattern of only characters, dots and anchors.
pub(super) struct Plain {
    is_at_start: bool,
    is_at_end: bool,
    /// `None` is a dot.
    chars: Box<[Option<char>]>,
}

impl Plain {
    pub(super) fn parse(native: &str) -> Option<Plain> {
        if native.len() > PLAIN_BYTES_MAX || native.contains(['(', '|']) {
            return None;
        }
        let symbols = branches_of(native.strip_suffix(".*").unwrap_or(native)).pop()?;
        let after_start = symbols.strip_prefix(&[Symbol::Start]);
        let rest = after_start.unwrap_or(&symbols);
        let before_end = rest.strip_suffix(&[Symbol::End]);
        let chars = before_end
            .unwrap_or(rest)
            .iter()
            .map(|symbol| match symbol {
                Symbol::Char(c) => Some(Some(*c)),
                Symbol::Dot => Some(None),
                _ => None,
            });
        Some(Plain {
            is_at_start: after_start.is_some(),
            is_at_end: before_end.is_some(),
            chars: chars.collect::<Option<_>>()?,
        })
    }

    pub(super) fn is_match(&self, name: &str) -> bool {
        let mut start = name.chars();
        loop {
            let mut rest = start.clone();
            let is_next = |wanted: &Option<char>| {
                rest.next()
                    .is_some_and(|c| wanted.map_or(c != '\n', |wanted| c == wanted))
            };
            if self.chars.iter().all(is_next) && (!self.is_at_end || rest.next().is_none()) {
                return true;
            }
            if self.is_at_start || start.next().is_none() || start.as_str().len() < self.chars.len()
            {
                return false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::pattern::{Pattern, Syntax, compile};

    fn joined(parts: &'static str, count: usize) -> impl Strategy<Value = String> {
        let part = prop::sample::select(Vec::from_iter(parts.split(' ')));
        prop::collection::vec(part, 0..count).prop_map(|parts| parts.concat())
    }

    #[test]
    fn overlong_pattern_is_not_analysed() {
        let source = "abcd(a|b)".repeat(500);
        assert_eq!(requirements(&source), [Requirement::Grams(Vec::new())]);
    }

    proptest! {
        /// Earlier releases match every name with the compiled expression, and replicas must agree.
        #[test]
        fn shortcuts_agree_with_the_regular_expression(
            source in joined(r"^ ^ $ $ abk abk B é . \. \ .* ? | (abk|B) (?i) (?m) (?!B) \Q {", 6),
            syntax in prop::sample::select(vec![Syntax::Native, Syntax::Translated, Syntax::Pcre]),
            names in prop::collection::vec(joined("abk abk AB\u{212a} B b é . \n", 4), 100),
        ) {
            let pattern = Pattern::with_syntax(&source, syntax);
            let regex = compile(&source, syntax, &|_| ());
            prop_assert_eq!(pattern.is_ok(), regex.is_ok());
            let (Ok(pattern), Ok(regex)) = (pattern, regex) else { return Ok(()) };
            prop_assume!(source != "^.*$");
            let requirements = pattern.requirements();
            for name in names {
                let is_met = |requirement: &Requirement| match requirement {
                    Requirement::Name(only) => **only == *name,
                    Requirement::Grams(all) => all.iter().all(|gram| grams_of(&name).contains(gram)),
                };
                let matches = regex.is_match(&*pattern.subject(&name)).unwrap();
                prop_assert_eq!(pattern.is_match_of_line(&name), matches, "{:?}", name);
                prop_assert!(!matches || requirements.iter().any(is_met), "{:?}", name);
            }
        }
    }
}
