//! Regular expressions of permissions and policies, compiled once.
//!
//! A pattern is read in the syntax of `fancy_regex`, as release 0.1.0 reads it. Only a pattern that
//! this syntax refuses is read as PCRE. So every release that accepts a pattern matches the same
//! names with it, which keeps replicas equal during an upgrade.

mod pcre;

use std::fmt;

use fancy_regex::{CompileError, Expr, Regex, RegexBuilder};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Most steps of backtracking for one match. A pattern that needs more for some
/// name does not match that name; the limit counts steps and not time, so all
/// nodes agree.
const BACKTRACK_STEPS_MAX: usize = 100_000;

/// Longest pattern in octets.
const PATTERN_LEN_MAX: usize = 4096;

/// Groups of its own that a pattern may refer to. Compiling it goes through them
/// once for each way in which they refer to each other.
const REFERRED_MAX: usize = 2;

/// Characters of a pattern whose repetitions are written out. So many steps may
/// be taken without one back, and so much of it may be compiled.
const SIZE_MAX: usize = 10_000;

/// What a class of characters counts for: `\w` is compiled into more than a
/// thousand letters are.
const CLASS_SIZE: usize = 32;

/// What a class without Unicode properties counts for in PCRE, where `\w` is ASCII.
const ASCII_CLASS_SIZE: usize = 2;

#[cfg(test)]
thread_local! {
    /// The calls of [`Pattern::is_match`] on this thread.
    pub(crate) static MATCHES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// The syntax in which a pattern is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Syntax {
    /// That of `fancy_regex`.
    Native,
    /// PCRE. Metadata may hold such a pattern from cluster version 2.
    Pcre,
}

/// A regular expression in the dialect of Perl, with look-around, searched for
/// anywhere in a name.
#[derive(Clone)]
pub struct Pattern {
    source: Box<str>,
    program: Program,
    syntax: Syntax,
}

#[derive(Clone)]
enum Program {
    /// Matches every name, as `.*` and `` do.
    Everything,
    /// Matches the empty name, as `^$` does.
    Empty,
    Regex(Box<Regex>),
}

/// A pattern that is no regular expression.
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
            _ => Program::Regex(Box::new(compile(source, syntax, &|builder| {
                builder.backtrack_limit(BACKTRACK_STEPS_MAX);
            })?)),
        };
        Ok(Pattern {
            source: source.into(),
            program,
            syntax,
        })
    }

    pub(crate) fn syntax(&self) -> Syntax {
        self.syntax
    }

    /// Compiles a pattern of a permission: the empty one matches the empty name
    /// alone, as in RabbitMQ.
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
            Program::Regex(regex) => regex.is_match(name).unwrap_or(false),
        }
    }

    /// The pattern as it was given.
    pub fn source(&self) -> &str {
        &self.source
    }
}

/// Refuses what is compiled or looked for without end, or into more than there is
/// memory: a group that is called (`\g<1>`) is written out for each call, also for
/// those in it. One that takes no characters is repeated as often as it says, and
/// each look-around is compiled by itself, with limits of its own.
///
/// # Errors
/// When it is no regular expression, longer than 4096 octets, refers to its own
/// groups too often, or repeats too much.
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

/// Characters of an expression whose repetitions are written out.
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
    /// As a policy's pattern; a permission's own types read theirs.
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
    fn endless_backtracking_is_no_match() {
        let pattern = Pattern::new(r"^(?=(a+)+$)(\1b)+$").unwrap();
        assert!(!pattern.is_match(&("a".repeat(60) + "c")));
    }

    /// With more calls or references in each group these would take all memory, or for ever.
    #[test]
    fn what_is_written_out_without_end_is_refused() {
        for source in [r"(a|b\g<1>)", r"()(\1)(\2)(\3)\4"] {
            assert!(Pattern::new(source).is_err(), "{source}");
        }
        assert!(Pattern::new(r"^(a|b)\1$").is_ok());
    }

    /// The first of them went on for ever with any name, as there is no step back in it.
    #[test]
    fn what_repeats_too_much_is_refused() {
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
    fn nonsense_is_refused() {
        let error = Pattern::new("[z-a]").unwrap_err().to_string();
        assert!(
            error.starts_with("invalid character class range"),
            "{error}"
        );
        assert!(Pattern::new("(").is_err());
        assert!(Pattern::new(&"a".repeat(PATTERN_LEN_MAX + 1)).is_err());
    }
}
