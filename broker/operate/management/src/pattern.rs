//! Regular expressions with which requests filter objects by name.
//!
//! A pattern can be crafted to be slow, so one timeout covers all names. Hold no lock while
//! matching.

use std::time::Duration;

use fancy_regex::Regex;
use leveret_topology::compile_pattern;

use crate::reply::{Failure, Result};

/// The backtracking limit per name. Each step may scan the whole name.
const BACKTRACK_MAX: usize = 10_000;
/// Size limit of a compiled expression.
const PROGRAM_BYTES_MAX: usize = 1 << 20;
/// Timeout for matching all names.
const MATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// A compiled name filter with bounded matching time.
#[derive(Debug)]
pub struct Pattern {
    regex: Box<Regex>,
    timeout: Duration,
}

impl Pattern {
    /// Compiles an expression; `None` if it is invalid or would be refused in a policy.
    pub fn new(source: &str, ignores_case: bool) -> Option<Pattern> {
        let regex = compile_pattern(source, &|builder| {
            builder
                .case_insensitive(ignores_case)
                .backtrack_limit(BACKTRACK_MAX)
                .delegate_size_limit(PROGRAM_BYTES_MAX);
        });
        Some(Pattern {
            regex: Box::new(regex.ok()?),
            timeout: MATCH_TIMEOUT,
        })
    }

    /// Keeps the items whose names match.
    ///
    /// # Errors
    /// 400 if that takes too long.
    pub fn retain<T>(&self, items: &mut Vec<T>, name: impl Fn(&T) -> &str) -> Result<()> {
        let until = leveret_host::now() + self.timeout;
        let mut is_late = false;
        items.retain(|item| {
            is_late = is_late || leveret_host::now() >= until;
            !is_late && self.regex.is_match(name(item)).unwrap_or(false)
        });
        if is_late {
            Err(Failure::bad_request("the pattern takes too long"))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matching_filters_names_and_times_out() {
        let mut pattern = Pattern::new("^Q(?!a)", true).unwrap();
        let mut names = vec!["qa", "qb", "x"];
        pattern.retain(&mut names, |name| name).unwrap();
        assert_eq!(names, ["qb"]);
        pattern.timeout = Duration::ZERO;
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
