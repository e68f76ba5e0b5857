//! Makes the plan of a request. Nothing here changes any state, except `purge`, and all of it
//! blocks. See `docs/internals/plans.md`.
//!
//! The request's commands run on a copy of the metadata (`draft`), so the plan cannot differ from
//! the real rules. The other modules add what follows from the copy: for `messages`, `policies`,
//! `links` and `dead_letters`. `nodes` has the losses of the commands that stop or remove a node.

mod at_stake;
mod dead_letters;
mod draft;
mod drops;
mod links;
mod messages;
mod moves;
pub(crate) mod nodes;
mod objects;
mod policies;
mod purge;

use std::sync::Arc;

use leveret_stats::plan::{Plan, Rehearsal};
use leveret_topology::Topology;

use self::draft::{Draft, Record};
use self::objects::Cause;
use super::Admin;

/// The user for whom a plan is made.
#[derive(Clone, Copy, Debug, Default)]
pub struct Requester<'a> {
    /// The name, or `None` for the CLI.
    pub user: Option<&'a str>,
    /// The virtual hosts whose links the plan may name, or `None` for all.
    pub vhosts: Option<&'a [String]>,
}

impl Admin {
    /// The plan of the changes that `request` makes to the rehearsal.
    ///
    /// # Errors
    /// Those of `request`.
    pub fn plan<E>(
        &self,
        requester: Requester<'_>,
        request: impl FnOnce(&Arc<dyn Rehearsal>) -> Result<(), E>,
    ) -> Result<Plan, E> {
        let _one_at_a_time = self.plan_lock.lock();
        let draft = Arc::new(Draft::new(&self.base, &self.metadata));
        request(&(Arc::clone(&draft) as Arc<dyn Rehearsal>))?;
        let mut record = draft.take_record();
        let changes_policies = !record.policies.is_empty();
        if let Some(mut topology) = draft.changed_topology() {
            self.add_consequences(&mut record, &mut topology, requester);
        }
        messages::count(self, &mut record);
        record.plan.summarize(changes_policies);
        Ok(record.plan)
    }

    fn add_consequences(
        &self,
        record: &mut Record,
        after: &mut Topology,
        requester: Requester<'_>,
    ) {
        let changes = std::mem::take(&mut record.policies);
        for queue in changes.predict(self, after, &mut record.plan) {
            record.delete(after, &queue, Cause::Expiry);
        }
        let before = || self.base.topology();
        dead_letters::describe(record, &before, after);
        links::describe(record, &before(), after, requester.vhosts);
        if let Some(user) = requester.user {
            objects::warn_of_lockout(&mut record.plan, &before(), after, user);
        }
    }
}
