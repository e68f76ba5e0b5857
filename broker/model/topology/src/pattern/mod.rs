//! Regular expressions of permissions and policies, compiled once.
//!
//! A pattern is read in the syntax of `fancy_regex`, as release 0.1.0 reads it. Only a pattern that
//! this syntax refuses is read as PCRE. So every release that accepts a pattern matches the same
//! names with it, which keeps replicas equal during an upgrade.

mod outline;
mod pcre;
pub(crate) mod variables;

use std::fmt;
use std::sync::Arc;

use fancy_regex::{CompileError, Expr, Regex, RegexBuilder};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::outline::Plain;
pub(crate) use self::outline::{Gram, Requirement, grams_of, requirements};

/// The maximum number of backtracking steps for one match. Exceeding it counts as no match. Unlike
/// a timeout, a step limit gives the same result on all nodes.
const BACKTRACK_STEPS_MAX: usize = 100_000;

/// The maximum length of a pattern in bytes.
const PATTERN_LEN_MAX: usize = 4096;

/// The maximum number of groups that backreferences may name. Compilation visits the groups once
/// for each path of references between them.
const REFERRED_MAX: usize = 2;

/// The maximum size of a pattern with its repetitions expanded. It bounds the compiled size, and
/// the steps that a match takes without backtracking.
const SIZE_MAX: usize = 10_000;

/// The size charged for a character class. `\w` compiles to more than a thousand literals do.
const CLASS_SIZE: usize = 32;

/// The size charged for a class without Unicode properties in PCRE, where `\w` is ASCII.
const ASCII_CLASS_SIZE: usize = 2;

#[cfg(test)]
thread_local! {
    /// The calls of [`Pattern::is_match`] on this thread.
    pub(crate) static MATCHES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// The syntax in which a pattern is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Syntax {
    /// The syntax of `fancy_regex`.
    Native,
    /// PCRE. Metadata may hold such a pattern from cluster version 2.
    Pcre,
}

/// An unanchored Perl-style regular expression, with look-around.
#[derive(Clone)]
pub struct Pattern {
    source: Box<str>,
    program: Program,
    syntax: Syntax,
}

#[derive(Clone)]
enum Program {
    /// Matches every name, like `.*` and the empty pattern.
    Everything,
    /// Matches the empty name, as `^$` does.
    Empty,
    Plain(Arc<Plain>),
    Regex(Box<Regex>),
}

/// Why a pattern is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PatternError(String);

impl Pattern {
    /// Compiles a pattern; the empty one matches every name.
    ///
    /// # Errors
    /// As [`compile_pattern`].
    pub fn new(source: &str) -> Result<Pattern, PatternError> {
        Pattern::with_syntax(source, Syntax::Native)
            .or_else(|_| Pattern::with_syntax(source, Syntax::Pcre))
    }

    /// Compiles a pattern in one syntax.
    pub(crate) fn with_syntax(source: &str, syntax: Syntax) -> Result<Pattern, PatternError> {
        let program = match source {
            "" | ".*" | "^.*" | ".*$" | "^.*$" => Program::Everything,
            "^$" => Program::Empty,
            _ => match (syntax == Syntax::Native)
                .then(|| Plain::parse(source))
                .flatten()
            {
                Some(plain) => Program::Plain(Arc::new(plain)),
                None => Program::Regex(Box::new(compile(source, syntax, &|builder| {
                    builder.backtrack_limit(BACKTRACK_STEPS_MAX);
                })?)),
            },
        };
        Ok(Pattern {
            source: source.into(),
            program,
            syntax,
        })
    }

    /// The conditions of which a matching name meets at least one.
    pub(crate) fn requirements(&self) -> Vec<Requirement> {
        match self.syntax {
            Syntax::Native => outline::requirements(&self.source),
            Syntax::Pcre => {
                outline::requirements(&pcre::translate(&self.source).unwrap_or_default())
            }
        }
    }

    pub(crate) fn syntax(&self) -> Syntax {
        self.syntax
    }

    /// Compiles a permission's pattern. As in RabbitMQ, the empty pattern matches only the empty
    /// name.
    ///
    /// # Errors
    /// As [`Pattern::new`].
    pub fn permission(source: &str) -> Result<Pattern, PatternError> {
        if source.is_empty() {
            return Ok(Pattern {
                source: source.into(),
                program: Program::Empty,
                syntax: Syntax::Native,
            });
        }
        Pattern::new(source)
    }

    /// Whether the pattern is found in `name`.
    pub fn is_match(&self, name: &str) -> bool {
        #[cfg(test)]
        MATCHES.set(MATCHES.get() + 1);
        match &self.program {
            Program::Everything => true,
            Program::Empty => name.is_empty(),
            Program::Plain(plain) => plain.is_match(name),
            Program::Regex(regex) => regex.is_match(name).unwrap_or(false),
        }
    }

    /// The pattern as it was given.
    pub fn source(&self) -> &str {
        &self.source
    }
}

/// Rejects patterns that could take unbounded time or memory to compile or match.
///
/// A subroutine call (`\g<1>`) is expanded at each use, including recursive ones. A zero-width
/// group is repeated as often as its count says. Each look-around is compiled separately, with its
/// own limits.
///
/// # Errors
/// The pattern is invalid, is longer than 4096 bytes, refers to its own groups too often, or
/// repeats too much.
pub fn check_pattern(source: &str) -> Result<(), PatternError> {
    let checked = checked(source, Syntax::Native).or_else(|_| checked(source, Syntax::Pcre));
    checked.map(drop)
}

/// Compiles a pattern in the syntax of [`Pattern`], with the options that `configure` sets.
///
/// # Errors
/// As [`check_pattern`], and if the compiled pattern is too large.
pub fn compile_pattern(
    source: &str,
    configure: &dyn Fn(&mut RegexBuilder),
) -> Result<Regex, PatternError> {
    compile(source, Syntax::Native, configure).or_else(|_| compile(source, Syntax::Pcre, configure))
}

/// Returns a pattern in the syntax of `fancy_regex`, if it is within the limits.
fn checked(source: &str, syntax: Syntax) -> Result<String, PatternError> {
    let refused = |text: &str| PatternError(text.to_owned());
    if source.len() > PATTERN_LEN_MAX {
        return Err(refused(&format!("longer than {PATTERN_LEN_MAX} octets")));
    }
    let native = match syntax {
        Syntax::Native => source.to_owned(),
        Syntax::Pcre => pcre::translate(source)
            .ok_or_else(|| refused("a character class or an escape is invalid or incomplete"))?,
    };
    let tree = Expr::parse_tree(&native).map_err(describe)?;
    if tree.contains_subroutines || tree.backrefs.iter().count() > REFERRED_MAX {
        return Err(refused("it refers to its own groups too often"));
    }
    if size(&tree.expr, syntax) > SIZE_MAX {
        return Err(refused("it repeats too much"));
    }
    Ok(native)
}

/// The size of an expression in characters, with its repetitions expanded.
fn size(expr: &Expr, syntax: Syntax) -> usize {
    let parts = expr.children_iter().map(|child| size(child, syntax));
    let inner = parts.fold(0, usize::saturating_add).max(1);
    let is_ascii =
        |class: &str| class.is_ascii() && !class.contains("\\p") && !class.contains("\\P");
    match expr {
        Expr::Literal { val, .. } => val.len(),
        Expr::Delegate { inner, .. } if syntax == Syntax::Pcre && is_ascii(inner) => {
            ASCII_CLASS_SIZE
        }
        Expr::Delegate { .. } => CLASS_SIZE,
        Expr::Repeat { lo, hi, .. } => {
            let times = if *hi == usize::MAX { *lo } else { *hi };
            inner.saturating_mul(times.max(1))
        }
        _ => inner,
    }
}

fn compile(
    source: &str,
    syntax: Syntax,
    configure: &dyn Fn(&mut RegexBuilder),
) -> Result<Regex, PatternError> {
    let mut builder = RegexBuilder::new(&checked(source, syntax)?);
    configure(&mut builder);
    builder.build().map_err(describe)
}

/// Names the cause of an error. A position is left out, because it may be one in a translation.
fn describe(error: fancy_regex::Error) -> PatternError {
    let cause = match &error {
        fancy_regex::Error::ParseError(_, cause) => Some(cause.to_string()),
        fancy_regex::Error::CompileError(cause) => match &**cause {
            CompileError::InnerError(inner) => match inner.syntax_error() {
                Some(syntax) => {
                    let text = syntax.to_string();
                    text.rsplit("error: ").next().map(str::to_owned)
                }
                None => inner.size_limit().map(|_| "it repeats too much".to_owned()),
            },
            _ => None,
        },
        _ => None,
    };
    PatternError(cause.unwrap_or_else(|| error.to_string()))
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.source, f)
    }
}

impl Serialize for Pattern {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.source)
    }
}

impl<'de> Deserialize<'de> for Pattern {
    /// Compiles a policy's pattern. The permission types have their own deserializers.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let source = String::deserialize(deserializer)?;
        Pattern::new(&source).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kollas_pattern_spares_fanout_and_reply_queues() {
        let pattern = Pattern::new(r"^(?!(amq\.)|(.*_fanout_)|(reply_)).*").unwrap();
        for name in ["nova", "conductor.host1", "notifications.info", "replying"] {
            assert!(pattern.is_match(name), "{name}");
        }
        for name in ["amq.gen-1", "scheduler_fanout_0a", "reply_0a1b"] {
            assert!(!pattern.is_match(name), "{name}");
        }
    }

    #[test]
    fn patterns_are_not_anchored() {
        let pattern = Pattern::new("ov").unwrap();
        assert!(pattern.is_match("nova"));
        assert!(Pattern::new("").unwrap().is_match("nova"));
    }

    #[test]
    fn an_empty_permission_matches_nothing_but_the_empty_name() {
        let pattern = Pattern::permission("").unwrap();
        assert!(!pattern.is_match("q"));
        assert!(pattern.is_match(""));
        assert_eq!(pattern.source(), "");
    }

    #[test]
    fn exceeding_the_backtracking_limit_does_not_match() {
        let pattern = Pattern::new(r"^(?=(a+)+$)(\1b)+$").unwrap();
        assert!(!pattern.is_match(&("a".repeat(60) + "c")));
    }

    /// With more calls or references in each group, these patterns would exhaust memory or never
    /// finish.
    #[test]
    fn recursion_and_chained_backreferences_are_refused() {
        for source in [r"(a|b\g<1>)", r"()(\1)(\2)(\3)\4"] {
            assert!(Pattern::new(source).is_err(), "{source}");
        }
        assert!(Pattern::new(r"^(a|b)\1$").is_ok());
    }

    /// The first pattern loops without backtracking, so the backtracking limit would not stop it.
    #[test]
    fn excessive_repetition_is_refused() {
        for source in [
            "((?=)){9000000000000000000}",
            "((?=)){20000,}",
            "(((?=)){1000}){1000}",
            r"(?=\pL{200}a)(?=\pL{200}b)",
        ] {
            assert!(Pattern::new(source).is_err(), "{source}");
        }
        for source in [
            "^[a-z0-9._-]{1,255}$",
            r"^(?!reply_[0-9a-f]{32})(\w{2}-){3}.{2,}",
            &"ab?".repeat(PATTERN_LEN_MAX / 3),
        ] {
            assert!(Pattern::new(source).is_ok(), "{source}");
        }
    }

    #[test]
    fn patterns_of_the_first_release_keep_their_meaning() {
        for (source, name) in [
            (r"^\w$", "é"),
            ("^[a[bc]]$", "c"),
            (r"\<a", "a"),
            (r"^\h$", "f"),
        ] {
            let pattern = Pattern::new(source).unwrap();
            assert!(pattern.is_match(name), "{source}");
        }
    }

    #[test]
    fn invalid_and_overlong_patterns_are_refused() {
        let error = Pattern::new("[z-a]").unwrap_err().to_string();
        assert!(
            error.starts_with("invalid character class range"),
            "{error}"
        );
        assert!(Pattern::new("(").is_err());
        assert!(Pattern::new(&"a".repeat(PATTERN_LEN_MAX + 1)).is_err());
    }
}
