//! Regular expressions of permissions and policies, compiled once.
//!
//! A pattern means what it means in RabbitMQ, which matches the bytes of a name with PCRE. Releases
//! before 0.7.0 have another reading. It still decides which commands the
//! state machine accepts, and what a policy from before cluster version 10 matches, because
//! replicas and replays must agree.

mod changes;
mod outline;
mod pcre;
pub(crate) mod variables;

use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, OnceLock};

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
    /// PCRE that matches characters. Metadata may hold such a pattern from cluster version 2.
    Translated,
    /// PCRE as RabbitMQ uses it. It matches bytes, unless it starts with `(*UTF8)`.
    Pcre,
}

/// An unanchored Perl-style regular expression, with look-around.
#[derive(Clone)]
pub struct Pattern {
    source: Box<str>,
    program: Program,
    syntax: Syntax,
    /// The program for a text with a newline, in which `$` also matches before a final one.
    multiline: OnceLock<Option<Box<Regex>>>,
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
    /// Compiles a pattern; the empty one matches every name. One that PCRE refuses keeps the meaning
    /// that it had in earlier releases, so that stored patterns load. [`check_pattern`] refuses it.
    ///
    /// # Errors
    /// As [`compile_pattern`].
    pub fn new(source: &str) -> Result<Pattern, PatternError> {
        Pattern::with_syntax(source, Syntax::Pcre).or_else(|_| Pattern::as_before(source))
    }

    /// Compiles a pattern as releases before 0.7.0 do: in the syntax of `fancy_regex`, and only if
    /// that fails as PCRE.
    pub(crate) fn as_before(source: &str) -> Result<Pattern, PatternError> {
        Pattern::with_syntax(source, Syntax::Native)
            .or_else(|_| Pattern::with_syntax(source, Syntax::Translated))
    }

    /// Like [`Pattern::new`], but accepts only what every release accepts.
    pub(crate) fn stored(source: &str) -> Result<Pattern, PatternError> {
        let before = Pattern::as_before(source)?;
        Ok(Pattern::with_syntax(source, Syntax::Pcre).unwrap_or(before))
    }

    /// Compiles a pattern in one syntax.
    pub(crate) fn with_syntax(source: &str, syntax: Syntax) -> Result<Pattern, PatternError> {
        let plain = || match syntax {
            Syntax::Native => Plain::parse(source),
            Syntax::Translated => None,
            Syntax::Pcre => Plain::parse(&checked(source, syntax).ok()?),
        };
        let program = match source {
            "" | ".*" | "^.*" | ".*$" | "^.*$" => Program::Everything,
            "^$" => Program::Empty,
            _ => match plain() {
                Some(plain) => Program::Plain(Arc::new(plain)),
                None => Program::Regex(Box::new(compile(source, syntax, &limit_steps)?)),
            },
        };
        Ok(Pattern {
            source: source.into(),
            program,
            syntax,
            multiline: OnceLock::new(),
        })
    }

    /// The conditions of which a name that [`Pattern::is_match_of_line`] accepts meets at least one.
    pub(crate) fn requirements(&self) -> Vec<Requirement> {
        if self.syntax == Syntax::Native {
            return outline::requirements(&self.source);
        }
        let native = pcre::translate(&self.source, self.syntax).unwrap_or_default();
        if self.matches_bytes() {
            outline::requirements_of_bytes(&native)
        } else {
            outline::requirements(&native)
        }
    }

    fn matches_bytes(&self) -> bool {
        self.syntax == Syntax::Pcre && pcre::without_utf_verb(&self.source).is_none()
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
        let mut pattern = Pattern::stored(source)?;
        if source.is_empty() {
            pattern.program = Program::Empty;
        }
        Ok(pattern)
    }

    /// Whether the pattern is found in `text`.
    pub fn is_match(&self, text: &str) -> bool {
        if self.syntax != Syntax::Pcre || !self.source.contains('$') || !text.contains('\n') {
            return self.is_match_of_line(text);
        }
        let regex = self.multiline.get_or_init(|| {
            let mut builder = RegexBuilder::new(&pcre::translate_for_newlines(&self.source)?);
            limit_steps(&mut builder);
            builder.build().ok().map(Box::new)
        });
        let text = self.subject(text);
        (regex.as_ref()).is_some_and(|regex| regex.is_match(&*text).unwrap_or(false))
    }

    /// Like [`Pattern::is_match`], but `$` matches only at the very end. A declare removes the
    /// newlines from a name.
    pub(crate) fn is_match_of_line(&self, name: &str) -> bool {
        #[cfg(test)]
        MATCHES.set(MATCHES.get() + 1);
        match &self.program {
            Program::Everything => true,
            Program::Empty => name.is_empty(),
            Program::Plain(plain) => plain.is_match(&self.subject(name)),
            Program::Regex(regex) => regex.is_match(&*self.subject(name)).unwrap_or(false),
        }
    }

    /// Whether the pattern is one of the usual ways to match every name.
    pub(crate) fn matches_everything(&self) -> bool {
        matches!(self.program, Program::Everything)
    }

    /// The text in the form that the program matches.
    fn subject<'t>(&self, text: &'t str) -> Cow<'t, str> {
        if text.is_ascii() || !self.matches_bytes() {
            Cow::Borrowed(text)
        } else {
            Cow::Owned(pcre::bytes_as_chars(text))
        }
    }

    /// The pattern as it was given.
    pub fn source(&self) -> &str {
        &self.source
    }
}

fn limit_steps(builder: &mut RegexBuilder) {
    builder.backtrack_limit(BACKTRACK_STEPS_MAX);
}

/// Rejects patterns that RabbitMQ refuses, or that could take unbounded time or memory to compile or
/// match.
///
/// A subroutine call (`\g<1>`) is expanded at each use, including recursive ones. A zero-width
/// group is repeated as often as its count says. Each look-around is compiled separately, with its
/// own limits.
///
/// # Errors
/// The pattern is invalid, is longer than 4096 bytes, refers to its own groups too often, or
/// repeats too much.
pub fn check_pattern(source: &str) -> Result<(), PatternError> {
    checked(source, Syntax::Pcre).map(drop)
}

/// Compiles a filter of a list, with the options that `configure` sets. It is PCRE that matches
/// characters.
///
/// # Errors
/// As [`check_pattern`], and if the compiled pattern is too large.
pub fn compile_pattern(
    source: &str,
    configure: &dyn Fn(&mut RegexBuilder),
) -> Result<Regex, PatternError> {
    compile(source, Syntax::Translated, configure)
}

/// Returns a pattern in the syntax of `fancy_regex`, if it is within the limits.
fn checked(source: &str, syntax: Syntax) -> Result<String, PatternError> {
    let refused = |text: &str| PatternError(text.to_owned());
    if source.len() > PATTERN_LEN_MAX {
        return Err(refused(&format!("longer than {PATTERN_LEN_MAX} octets")));
    }
    let native = match syntax {
        Syntax::Native => source.to_owned(),
        Syntax::Translated | Syntax::Pcre => pcre::translate(source, syntax)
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
        Expr::Delegate { inner, .. } if syntax != Syntax::Native && is_ascii(inner) => {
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
        self.source == other.source && self.syntax == other.syntax
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.source, f)
    }
}

/// The stored form of a policy's pattern. The permission types store only the text.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum StoredPattern<'a> {
    AsBefore(Cow<'a, str>),
    /// From cluster version 10.
    Pcre {
        pcre: Cow<'a, str>,
    },
}

impl Serialize for Pattern {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let source = Cow::Borrowed(self.source());
        let stored = match self.syntax {
            Syntax::Native | Syntax::Translated => StoredPattern::AsBefore(source),
            Syntax::Pcre => StoredPattern::Pcre { pcre: source },
        };
        stored.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Pattern {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let compiled = match StoredPattern::deserialize(deserializer)? {
            StoredPattern::AsBefore(source) => Pattern::as_before(&source),
            StoredPattern::Pcre { pcre } => Pattern::with_syntax(&pcre, Syntax::Pcre),
        };
        compiled.map_err(serde::de::Error::custom)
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
    fn forms_of_both_syntaxes_mean_what_they_mean_in_rabbitmq() {
        for (source, only_before, only_now) in [
            (r"^\w+$", "é", "a\n"),
            (r"^\D\D$", "éa", "٣"),
            ("^[a[bc]]$", "c", "[]"),
            ("^[^a&&b]$|^[c&&d]{2}$", "&", "&c"),
            ("^[a~~b]{2}|^x[^~~]y", "", "~~"),
            (r"\<a", "a", "<a"),
            (r"^\h$", "f", " "),
            (r"^\V\v$", "", "a\r"),
            ("^.$|^x..$", "é", "xé"),
            ("^é?$|^[ü]{2}!$", "üü!", "ü!"),
            ("^a{,2}$", "aa", "a{,2}"),
            ("(?i)^k$", "\u{212a}", "K\n"),
            ("^(?!a$)a|^b$", "a\n", "b\n"),
            ("^.*$|^x$", "", "a\n"),
        ] {
            let now = Pattern::permission(source).unwrap();
            let before = Pattern::as_before(source).unwrap();
            assert!(now.is_match(only_now), "{source}");
            if !only_before.is_empty() {
                assert!(before.is_match(only_before), "{source}");
                assert!(!now.is_match(only_before), "{source}");
            }
        }
    }

    #[test]
    fn form_that_only_rust_has_is_refused_and_still_loads() {
        for (source, name) in [(r"^\u0061$", "a"), (r"^\x{100}$", "Ā"), ("(?R)a", "a")] {
            assert!(check_pattern(source).is_err(), "{source}");
            let stored = Pattern::permission(source).unwrap();
            assert!(stored.is_match(name), "{source}");
        }
    }

    #[test]
    fn stored_form_keeps_the_reading() {
        let source = r"^\w$";
        for pattern in [Pattern::as_before(source), Pattern::new(source)].map(Result::unwrap) {
            let json = serde_json::to_string(&pattern).unwrap();
            let loaded: Pattern = serde_json::from_str(&json).unwrap();
            assert_eq!(loaded.is_match("é"), json.starts_with('"'), "{json}");
            assert_eq!(loaded, pattern);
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
