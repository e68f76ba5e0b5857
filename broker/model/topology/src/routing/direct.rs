//! Direct exchanges (AMQP 0-9-1 section 3.1.3.1).

use rustc_hash::{FxHashMap, FxHashSet};

use super::targets::Targets;
use super::{Cursor, Target};
use crate::budget::{Budget, Interruption};

/// Targets by key.
#[derive(Debug, Default)]
pub(crate) struct Direct(FxHashMap<Box<[u8]>, Targets>);

impl Direct {
    pub fn add(&mut self, key: &[u8], target: Target) {
        match self.0.get_mut(key) {
            Some(targets) => targets.add(target),
            None => {
                let mut targets = Targets::default();
                targets.add(target);
                self.0.insert(key.into(), targets);
            }
        }
    }

    pub fn remove(&mut self, key: &[u8], target: Target) {
        if let Some(targets) = self.0.get_mut(key) {
            targets.remove(target);
            if targets.is_empty() {
                self.0.remove(key);
            }
        }
    }

    #[inline]
    pub(super) fn route(
        &self,
        keys: &[&[u8]],
        cursor: &mut Cursor,
        budget: &mut Budget,
        found: &mut impl FnMut(Target),
    ) -> Result<(), Interruption> {
        let mut reported = FxHashSet::default();
        cursor.for_each(keys, budget, |key, budget| {
            budget.scan(key.len())?;
            match self.0.get(key) {
                Some(targets) if keys.len() == 1 || !targets.are_many() || reported.insert(key) => {
                    targets.report(budget, found)
                }
                _ => Ok(()),
            }
        })
    }
}
