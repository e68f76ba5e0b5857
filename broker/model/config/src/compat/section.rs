//! The given settings below one key, for features whose keys contain names of the operator's choice.

use std::path::PathBuf;

use super::Config;
use crate::TlsFileOptions;
use crate::reader::Key;

/// The given settings that start with the same words. Paths are relative and separated by dots.
///
/// It has no `Debug`, because values may be passwords.
#[derive(Clone)]
pub struct Section {
    prefix: String,
    /// The remaining words of each key, and its value.
    entries: Vec<(Vec<String>, String)>,
    /// The node-wide part of [`Section::tls_file_options`].
    crl_sources: Vec<PathBuf>,
}

impl Config {
    /// The given settings below `path`.
    pub fn section(&self, path: &str) -> Section {
        let given = self.given.iter();
        let entries =
            given.map(|(key, value)| (Key::from_shown(key).words().to_vec(), value.clone()));
        let root = Section {
            prefix: String::new(),
            crl_sources: self.crl_sources(),
            entries: entries.collect(),
        };
        root.section(path)
    }
}

impl Section {
    /// The settings below `path`.
    pub fn section(&self, path: &str) -> Section {
        let words = path.split('.').filter(|word| !word.is_empty());
        words.fold(self.clone(), |section, word| section.child(word))
    }

    /// The settings below one word, which may contain dots.
    pub fn child(&self, word: &str) -> Section {
        let entries = self.entries.iter().filter_map(|(words, value)| {
            let (first, rest) = words.split_first()?;
            (first == word).then(|| (rest.to_vec(), value.clone()))
        });
        Section {
            prefix: self.key(word),
            crl_sources: self.crl_sources.clone(),
            entries: entries.collect(),
        }
    }

    /// Whether no setting is given here.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The whole key of `path`, for an error.
    pub fn key(&self, path: &str) -> String {
        let key = format!("{}.{path}", self.prefix);
        key.trim_matches('.').to_owned()
    }

    /// The value at `path`. The empty path is the section's own key.
    pub fn get(&self, path: &str) -> Option<&str> {
        let wanted = || path.split('.').filter(|word| !word.is_empty());
        let mut entries = self.entries.iter();
        let found = entries.find(|(words, _)| words.iter().map(String::as_str).eq(wanted()))?;
        Some(&found.1)
    }

    /// The value of a flag.
    pub fn flag(&self, path: &str) -> Option<bool> {
        self.get(path).map(|value| matches!(value, "true" | "on"))
    }

    /// The value of a number. `infinity` is `u64::MAX`.
    pub fn number(&self, path: &str) -> Option<u64> {
        match self.get(path)? {
            "infinity" => Some(u64::MAX),
            digits => digits.parse().ok(),
        }
    }

    /// The sections directly below `path`, by name. Numbers come first, in numerical order.
    pub fn children(&self, path: &str) -> Vec<(String, Section)> {
        let parent = self.section(path);
        let mut names: Vec<&String> = parent.entries.iter().filter_map(|e| e.0.first()).collect();
        names.sort_by_key(|name| (name.parse().unwrap_or(u64::MAX), *name));
        names.dedup();
        let named = |name: &String| (name.clone(), parent.child(name));
        names.into_iter().map(named).collect()
    }

    /// The names and values directly below `path`, in the order of [`Section::children`].
    pub fn pairs(&self, path: &str) -> Vec<(String, String)> {
        let children = self.children(path).into_iter();
        children
            .filter_map(|(name, child)| Some((name, child.get("")?.to_owned())))
            .collect()
    }

    /// The values of the list at `path`.
    pub fn list(&self, path: &str) -> Vec<String> {
        self.pairs(path).into_iter().map(|pair| pair.1).collect()
    }
}

impl Config {
    /// The paths of `ssl_options.crl_sources`, which serve every `crl_check` key.
    fn crl_sources(&self) -> Vec<PathBuf> {
        let is_path =
            |key: &str| key.starts_with("ssl_options.crl_sources.") && key.ends_with(".path");
        let given = self.given.iter().filter(|(key, _)| is_path(key));
        given.map(|(_, path)| path.into()).collect()
    }
}

impl Section {
    /// The options of the TLS endpoint whose keys are in this section.
    pub fn tls_file_options(&self) -> TlsFileOptions {
        TlsFileOptions {
            password: self.get("password").map(str::to_owned),
            crl_check: self.get("crl_check").map(str::to_owned),
            crl_sources: self.crl_sources.clone(),
        }
    }
}
