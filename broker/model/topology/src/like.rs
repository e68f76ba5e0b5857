//! The `LIKE` of SQL, for JMS selectors and the filters of AMQP 1.0.
//!
//! A pattern is split at each `%`. Its first part must match at the start of the text and its last
//! at the end. The parts between them take their leftmost matches, so the text is searched once.
//! Only a part with an inner `_` can be tried at many positions.

use crate::budget::{Budget, Interruption};

/// A parsed pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LikePattern {
    first: Part,
    /// The parts that follow a `%`.
    others: Vec<Part>,
}

/// The text between two `%`: runs of literal text, each after a number of `_`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Part(Vec<(usize, String)>);

type Matched<'a> = Result<Option<&'a str>, Interruption>;

/// The text after its first `count` characters.
fn skip(text: &str, count: usize) -> Option<&str> {
    let mut characters = text.chars();
    if let Some(last) = count.checked_sub(1) {
        characters.nth(last)?;
    }
    Some(characters.as_str())
}

/// The text after `runs`, if it starts with them.
fn strip_runs<'a>(mut text: &'a str, runs: &[(usize, String)], budget: &mut Budget) -> Matched<'a> {
    for (gap, literal) in runs {
        budget.spend(*gap)?;
        budget.scan(literal.len())?;
        match skip(text, *gap).and_then(|rest| rest.strip_prefix(literal.as_str())) {
            Some(rest) => text = rest,
            None => return Ok(None),
        }
    }
    Ok(Some(text))
}

impl Part {
    fn push_literal(&mut self, character: char) {
        match self.0.last_mut() {
            Some((_, literal)) => literal.push(character),
            None => self.0.push((0, character.into())),
        }
    }

    fn push_gap(&mut self) {
        match self.0.last_mut() {
            Some((gap, literal)) if literal.is_empty() => *gap += 1,
            _ => self.0.push((1, String::new())),
        }
    }

    /// The text after the leftmost match.
    fn find<'a>(&self, text: &'a str, budget: &mut Budget) -> Matched<'a> {
        let Some(((gap, literal), runs)) = self.0.split_first() else {
            return Ok(Some(text));
        };
        budget.spend(*gap)?;
        let mut remaining = skip(text, *gap);
        while let Some(text) = remaining {
            let found = memchr::memmem::find(text.as_bytes(), literal.as_bytes());
            // Each search first analyses the literal.
            budget.spend(2 + literal.len() / 4)?;
            budget.scan(found.unwrap_or(text.len()))?;
            let Some(candidate) = found.and_then(|at| text.get(at..)) else {
                break;
            };
            let after = candidate.get(literal.len()..).unwrap_or_default();
            if let Some(rest) = strip_runs(after, runs, budget)? {
                return Ok(Some(rest));
            }
            remaining = skip(candidate, 1);
        }
        Ok(None)
    }

    fn is_suffix_of(&self, mut text: &str, budget: &mut Budget) -> Result<bool, Interruption> {
        for (gap, literal) in self.0.iter().rev() {
            budget.spend(*gap)?;
            budget.scan(literal.len())?;
            let Some(mut before) = text.strip_suffix(literal.as_str()).map(str::chars) else {
                return Ok(false);
            };
            if *gap > 0 && before.nth_back(gap - 1).is_none() {
                return Ok(false);
            }
            text = before.as_str();
        }
        Ok(true)
    }
}

impl LikePattern {
    /// Parses a pattern.
    ///
    /// # Errors
    /// The pattern ends with its escape character.
    pub fn parse(text: &str, escape: Option<char>) -> Result<LikePattern, &'static str> {
        let mut first = Part::default();
        let mut others: Vec<Part> = Vec::new();
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            let follows_percent = others.last().is_some_and(|last| last.0.is_empty());
            let part = others.last_mut().unwrap_or(&mut first);
            match character {
                _ if Some(character) == escape => {
                    let escaped = characters.next();
                    part.push_literal(escaped.ok_or("a pattern ends with its escape character")?);
                }
                '%' if follows_percent => {}
                '%' => others.push(Part::default()),
                '_' => part.push_gap(),
                _ => part.push_literal(character),
            }
        }
        Ok(LikePattern { first, others })
    }

    /// Whether the pattern matches the whole text.
    ///
    /// # Errors
    /// The budget has ended.
    pub fn matches(&self, text: &str, budget: &mut Budget) -> Result<bool, Interruption> {
        let Some(mut rest) = strip_runs(text, &self.first.0, budget)? else {
            return Ok(false);
        };
        let Some((last, inner)) = self.others.split_last() else {
            return Ok(rest.is_empty());
        };
        for part in inner {
            match part.find(rest, budget)? {
                Some(after) => rest = after,
                None => return Ok(false),
            }
        }
        last.is_suffix_of(rest, budget)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn by_definition(text: &[char], pattern: &[char]) -> bool {
        match pattern {
            [] => text.is_empty(),
            ['%', rest @ ..] => (0..=text.len()).any(|at| by_definition(&text[at..], rest)),
            [wanted, rest @ ..] => text.split_first().is_some_and(|(first, text)| {
                (*wanted == '_' || wanted == first) && by_definition(text, rest)
            }),
        }
    }

    /// The result and its steps.
    fn like(text: &str, pattern: &str) -> (bool, usize) {
        let mut budget = Budget::of_unit(Budget::UNIT_STEPS_MAX);
        let pattern = LikePattern::parse(pattern, Some('!')).unwrap();
        (pattern.matches(text, &mut budget).unwrap(), budget.used())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]
        #[test]
        fn pattern_matches_as_sql_defines(
            text in prop::collection::vec(prop::sample::select(vec!['a', 'b', 'é']), 0..7),
            pattern in prop::collection::vec(prop::sample::select(vec!['a', 'é', '_', '%']), 0..7),
        ) {
            let (is_match, _) = like(&String::from_iter(&text), &String::from_iter(&pattern));
            prop_assert_eq!(is_match, by_definition(&text, &pattern));
        }
    }

    #[test]
    fn escaped_wildcards_are_text() {
        assert!(like("a%_!", "a!%!_!!").0 && !like("abc!", "a!%!_!!").0);
        assert!(LikePattern::parse("a!", Some('!')).is_err());
    }

    #[test]
    fn text_is_searched_once() {
        let text = "a".repeat(100_000);
        let long = "a".repeat(1000);
        for pattern in [format!("%{long}b%"), format!("%{long}b"), "%a%a%b%".into()] {
            let (is_match, steps) = like(&text, &pattern);
            assert!(!is_match && steps < 3500, "{steps} steps");
        }
        assert_eq!(like(&text, "a%a"), (true, 2));
    }
}
