//! `Targets`: the destinations of one key, each with a count of its bindings.

use super::Target;
use crate::budget::{Budget, Interruption};

/// The steps of adding one target to a route.
pub(super) const TARGET_STEPS: usize = 2;
/// From this many targets on, a table remembers that it has reported them for an earlier key.
const MANY: usize = 8;

/// A small sorted multiset. It needs counts because bindings may differ only in their arguments.
#[derive(Debug, Default)]
pub(crate) struct Targets(Vec<(Target, u32)>);

impl Targets {
    pub fn add(&mut self, target: Target) {
        match self.0.binary_search_by_key(&target, |entry| entry.0) {
            Ok(at) => self.0[at].1 += 1,
            Err(at) => self.0.insert(at, (target, 1)),
        }
    }

    pub fn remove(&mut self, target: Target) {
        if let Ok(at) = self.0.binary_search_by_key(&target, |entry| entry.0) {
            self.0[at].1 -= 1;
            if self.0[at].1 == 0 {
                self.0.remove(at);
            }
        }
    }

    pub fn contains(&self, target: Target) -> bool {
        let found = self.0.binary_search_by_key(&target, |entry| entry.0);
        found.is_ok()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn are_many(&self) -> bool {
        self.0.len() >= MANY
    }

    /// Calls `found` for each target.
    #[inline]
    pub fn report(
        &self,
        budget: &mut Budget,
        found: &mut impl FnMut(Target),
    ) -> Result<(), Interruption> {
        budget.spend(TARGET_STEPS * self.0.len())?;
        self.iter().for_each(found);
        Ok(())
    }

    #[inline]
    fn iter(&self) -> impl Iterator<Item = Target> + '_ {
        self.0.iter().map(|entry| entry.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_stays_until_its_last_binding_is_removed() {
        let mut targets = Targets::default();
        targets.add(Target::Queue(2));
        targets.add(Target::Exchange(1));
        targets.add(Target::Queue(2));
        targets.remove(Target::Queue(2));
        let all: Vec<Target> = targets.iter().collect();
        assert_eq!(all, [Target::Queue(2), Target::Exchange(1)]);
        targets.remove(Target::Queue(2));
        targets.remove(Target::Exchange(1));
        targets.remove(Target::Exchange(1));
        assert!(targets.is_empty());
    }
}
