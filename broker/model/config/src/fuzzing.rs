//! Invariants that hold for any bytes given as a configuration. Run by the fuzzer
//! (`tests/fuzz`) and, on its corpus, by the tests.

use crate::Config;
use crate::ConfigError;
use crate::files::Settings;
use crate::reader::{Item, read};

/// Reads `data` as a configuration and checks what must hold of the result.
///
/// # Panics
/// When it does not.
pub fn config(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let (lines, errors) = read(text);
    for line in &lines {
        let Item::Setting(key, value) = &line.item else {
            continue;
        };
        if value.contains(['\'', '\r', '\n']) {
            continue;
        }
        let (again, wrong) = read(&format!("{key} = '{value}'"));
        assert!(wrong.is_empty(), "{wrong:?}");
        assert_eq!(again.first().map(|line| &line.item), Some(&line.item));
    }
    match Config::from_text(text, "fuzz.conf") {
        Ok(config) => {
            assert!(errors.is_empty(), "{errors:?} passed over");
            assert!(config.ignored.len() <= lines.len());
        }
        Err(ConfigError { problems }) => {
            assert!(!problems.is_empty());
            assert!(
                problems
                    .iter()
                    .all(|problem| problem.origin.starts_with("fuzz.conf:"))
            );
        }
    }
}

/// Reads `data` as a file of Erlang terms and as Erlang arguments. Checks that every problem names
/// its source.
///
/// # Panics
/// When one does not.
pub fn terms(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    for add in [Settings::add_terms, Settings::add_arguments] {
        let mut settings = Settings::text_only();
        add(&mut settings, text, "fuzz");
        if let Err(ConfigError { problems }) = crate::load::apply(settings, &|_| None) {
            assert!(!problems.is_empty());
            assert!(
                problems
                    .iter()
                    .all(|problem| problem.origin.starts_with("fuzz"))
            );
        }
    }
}
