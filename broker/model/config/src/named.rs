//! The values of keys that contain a name or a number of the operator's choice.

use std::collections::BTreeMap;

/// Values by name. Numbers come first, in numerical order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Named<T>(BTreeMap<(u64, String), T>);

fn sort_key(name: &str) -> (u64, String) {
    (name.parse().unwrap_or(u64::MAX), name.to_owned())
}

impl<T: Clone + Default> Named<T> {
    /// The value of `name`, which is created if it is missing.
    pub(crate) fn entry(&mut self, name: &str) -> &mut T {
        self.0.entry(sort_key(name)).or_default()
    }

    /// The value of `name`.
    pub fn get(&self, name: &str) -> Option<&T> {
        self.0.get(&sort_key(name))
    }

    /// Whether no value is given.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// These values, or `fallback` if there are none.
    pub fn or<'a>(&'a self, fallback: &'a Self) -> &'a Self {
        if self.is_empty() { fallback } else { self }
    }

    /// The names with their values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &T)> {
        self.0
            .iter()
            .map(|((_, name), value)| (name.as_str(), value))
    }

    /// The values without their names.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.0.values()
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.0.values_mut()
    }

    /// A copy of the names and values.
    pub fn to_pairs(&self) -> Vec<(String, T)> {
        self.iter()
            .map(|(name, value)| (name.to_owned(), value.clone()))
            .collect()
    }
}
