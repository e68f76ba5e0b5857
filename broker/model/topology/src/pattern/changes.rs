//! Finds the patterns that may match other names in RabbitMQ than in releases before 0.7.0.

use super::{Pattern, check_pattern};

/// The letters and signs whose escapes differ, beyond ASCII or altogether.
const ESCAPES: &str = "wWdDsSbBhHvVpP<>";
/// Counts of characters, which are now counts of bytes, and a repetition that PCRE lacks.
const FORMS: [&str; 3] = [".{", ".?", "{,"];
const SET_OPERATORS: [&str; 3] = ["&&", "--", "~~"];

impl Pattern {
    /// Whether the pattern has a form whose meaning differs between the two readings.
    pub(crate) fn has_two_meanings(&self) -> bool {
        let source = self.source();
        if self.matches_everything() {
            return false;
        }
        if !source.is_ascii() || check_pattern(source).is_err() {
            return true;
        }
        let mut is_in_class = false;
        let mut rest = source;
        while let Some((first, after)) = rest.split_at_checked(1) {
            let starts_with_any = |forms: &[&str]| forms.iter().any(|form| rest.starts_with(form));
            let mut length = 1;
            match first {
                "\\" if after.starts_with(|letter| ESCAPES.contains(letter)) => return true,
                "\\" => length = 2,
                "[" if is_in_class => match after.strip_prefix(':').and(after.find(":]")) {
                    Some(end) => length = end + 3,
                    None => return true,
                },
                "[" => is_in_class = true,
                "]" => is_in_class = false,
                _ if is_in_class && starts_with_any(&SET_OPERATORS) => return true,
                _ if !is_in_class && starts_with_any(&FORMS) => return true,
                _ => {}
            }
            rest = rest.get(length..).unwrap_or_default();
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ambiguous_forms_are_found() {
        let is_found = |source: &str| Pattern::new(source).unwrap().has_two_meanings();
        for source in [
            r"^\w+$", "[a[b]]", "[a&&b]", r"\<a", "^.{3}$", "é", r"\u0061",
        ] {
            assert!(is_found(source), "{source}");
        }
        for source in [
            "",
            ".*",
            r"^(?!amq\.).*",
            r"a--b\\w",
            "[[:alpha:]_-]+",
            r"\.{2}",
        ] {
            assert!(!is_found(source), "{source}");
        }
    }
}
