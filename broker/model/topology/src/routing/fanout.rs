//! Fanout exchanges (AMQP 0-9-1 section 3.1.3.2).

use super::Target;
use super::targets::Targets;
use crate::budget::{Budget, Interruption};

/// The targets of a fanout exchange.
#[derive(Debug, Default)]
pub(crate) struct Fanout(Targets);

impl Fanout {
    pub fn add(&mut self, target: Target) {
        self.0.add(target);
    }

    pub fn remove(&mut self, target: Target) {
        self.0.remove(target);
    }

    #[inline]
    pub fn route(
        &self,
        budget: &mut Budget,
        found: &mut impl FnMut(Target),
    ) -> Result<(), Interruption> {
        self.0.report(budget, found)
    }
}
