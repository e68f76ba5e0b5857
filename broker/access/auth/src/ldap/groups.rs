//! Finds a user's nested groups: breadth first, with many groups in each search.

use std::collections::HashSet;

use super::session::{LdapSession, visible};
use super::wire::{Scope, Search};
use crate::backend::{Denial, failed};

/// Limit on the groups that one walk visits.
const GROUPS_MAX: usize = 10_000;
/// Limit on the members that one filter names.
const BATCH_MAX: usize = 100;
const SIZE_LIMIT_EXCEEDED: u32 = 4;

/// A walk from a user to the groups that contain it, and on to theirs. The queries of one login or
/// check share it, and each continues only as far as it needs.
pub(super) struct Walk {
    /// The DNs of the groups found so far, in lower case.
    found: HashSet<String>,
    /// The entries whose groups have not been searched yet.
    pending: Vec<String>,
    batch_max: usize,
}

impl Walk {
    pub(super) fn new(user_dn: &str) -> Walk {
        Walk {
            found: HashSet::new(),
            pending: vec![user_dn.to_owned()],
            batch_max: BATCH_MAX,
        }
    }

    /// Whether the user is in `group`; `None` if `base` is missing or hidden.
    pub(super) async fn reaches(
        &mut self,
        session: &mut LdapSession,
        group: &str,
        attribute: &str,
        (base, scope): (&str, Scope),
    ) -> Result<Option<bool>, Denial> {
        let group = group.to_lowercase();
        while !self.found.contains(&group) && !self.pending.is_empty() {
            if self.found.len() > GROUPS_MAX {
                return Err(failed(format!(
                    "a user is in more than {GROUPS_MAX} nested groups"
                )));
            }
            let count = self.pending.len().min(self.batch_max);
            let members = self.pending[..count].iter();
            let any_of: Vec<_> = members.map(|dn| (attribute, dn.as_str())).collect();
            let search = Search {
                base,
                scope,
                any_of: &any_of,
                attribute: None,
            };
            let (code, parents) = session.search_with_code(search).await?;
            if code == SIZE_LIMIT_EXCEEDED && count > 1 {
                self.batch_max = count / 2;
                continue;
            }
            let Some(parents) = visible(code, parents)? else {
                return Ok(None);
            };
            self.pending.drain(..count);
            let parents = parents.into_iter().map(|parent| parent.dn);
            self.pending
                .extend(parents.filter(|dn| self.found.insert(dn.to_lowercase())));
        }
        Ok(Some(self.found.contains(&group)))
    }
}
