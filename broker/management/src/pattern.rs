//! Regular expressions that come with a request, for names of what there is.
//!
//! Each of them may be made to take long, so all names together have a time. No lock is to be held meanwhile.

use std::time::{Duration, Instant};

use fancy_regex::Regex;
use leveret_topology::compile_pattern;

use crate::reply::{Failure, Result};

/// Steps back that a name may cost. Each may look at the whole name.
const BACKTRACK_MAX: usize = 10_000;
/// Bytes of what an expression is compiled to.
const PROGRAM_BYTES_MAX: usize = 1 << 20;
/// How long all names may take.
const PATIENCE: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug)]
pub struct Pattern {
    regex: Box<Regex>,
    patience: Duration,
}

impl Pattern {
    /// Compiles an expression; `None`: it is none, or none that policies may have.
    pub fn new(source: &str, ignores_case: bool) -> Option<Pattern> {
        let regex = compile_pattern(source, &|builder| {
            builder
                .case_insensitive(ignores_case)
                .backtrack_limit(BACKTRACK_MAX)
                .delegate_size_limit(PROGRAM_BYTES_MAX);
        });
        Some(Pattern {
            regex: Box::new(regex.ok()?),
            patience: PATIENCE,
        })
    }

    /// Leaves the items in whose names it is found.
    ///
    /// # Errors
    /// 400 if that takes too long.
    pub fn retain<T>(&self, items: &mut Vec<T>, name: impl Fn(&T) -> &str) -> Result<()> {
        let until = Instant::now() + self.patience;
        let mut is_late = false;
        items.retain(|item| {
            is_late = is_late || Instant::now() >= until;
            !is_late && self.regex.is_match(name(item)).unwrap_or(false)
        });
        match is_late {
            true => Err(Failure::bad_request("the pattern takes too long")),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_looked_at_for_a_time() {
        let mut pattern = Pattern::new("^Q(?!a)", true).unwrap();
        let mut names = vec!["qa", "qb", "x"];
        pattern.retain(&mut names, |name| name).unwrap();
        assert_eq!(names, ["qb"]);
        pattern.patience = Duration::ZERO;
        let failure = pattern.retain(&mut names, |name| name).unwrap_err();
        assert_eq!(failure.status, 400);
        let mut names = vec!["A.b-1", "axb", "a.b/"];
        let pcre = Pattern::new(r"^\Qa.b\E[\w-.]{0,255}$", true).unwrap();
        pcre.retain(&mut names, |name| name).unwrap();
        assert_eq!(names, ["A.b-1"]);
        assert!(Pattern::new("(", false).is_none());
        assert!(Pattern::new(r"(a|b\g<1>)", false).is_none());
        assert!(Pattern::new("((?=)){9000000000000000000}", false).is_none());
    }
}
