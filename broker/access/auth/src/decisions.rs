//! The permission decisions that one connection or HTTP request has obtained.
//!
//! Only a refusal removes a permission. If the backend fails, the last decision stands.

use std::collections::{HashMap, HashSet};

use crate::backend::{Denial, Request};

/// Limit on the permissions of a long-lived connection.
const ALLOWED_MAX: usize = 4096;

/// When a permission was last used.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Age {
    /// Since the last recheck, so the next one covers it.
    InUse,
    /// Before the last recheck, which covered it.
    Rechecked,
    /// Earlier, so its next use waits for the backend.
    Stale,
}

#[derive(Default)]
pub(crate) struct Decisions {
    allowed: HashMap<Request, Age>,
    /// Refusals, with the text to append for the client.
    pub(crate) refused: HashMap<Request, String>,
    pub(crate) unresolved: HashSet<Request>,
    /// The backend has failed to confirm a permission, so stale ones are used without waiting.
    pub(crate) is_outage: bool,
}

/// The text that the client sees after a refusal.
pub(crate) fn explanation(denial: &Denial) -> String {
    match denial {
        Denial::Refused(why) if why.is_empty() => String::new(),
        Denial::Refused(why) => format!(" by the backend: {why}"),
        _ => ", backend returned an error".to_owned(),
    }
}

impl Decisions {
    /// Returns the decision, or `None` if the backend has to be asked.
    pub(crate) fn get(&mut self, request: &Request) -> Option<Result<(), String>> {
        match self.allowed.get_mut(request) {
            Some(Age::Stale) if !self.is_outage => None,
            Some(age) => {
                *age = Age::InUse;
                Some(Ok(()))
            }
            None => self.refused.get(request).cloned().map(Err),
        }
    }

    /// Records the answer that a check waits for.
    pub(crate) fn record(&mut self, request: Request, answer: &Result<(), Denial>) {
        let is_kept =
            matches!(answer, Err(Denial::Failed(_))) && self.allowed.contains_key(&request);
        self.is_outage |= is_kept;
        match answer {
            Err(denial) if !is_kept => {
                self.revoke(&request);
                self.refused.insert(request, explanation(denial));
            }
            _ => drop(self.allowed.insert(request, Age::InUse)),
        }
    }

    pub(crate) fn revoke(&mut self, request: &Request) {
        self.allowed.remove(request);
    }

    /// Makes the next use of each permission wait for the backend.
    pub(crate) fn expire(&mut self) {
        self.refused.clear();
        self.is_outage = false;
        self.allowed.values_mut().for_each(|age| *age = Age::Stale);
    }

    /// Ages all permissions, and returns those that were in use.
    pub(crate) fn begin_recheck(&mut self) -> HashSet<Request> {
        self.refused.clear();
        let mut in_use = HashSet::new();
        for (request, age) in &mut self.allowed {
            if std::mem::replace(age, Age::Stale) == Age::InUse {
                *age = Age::Rechecked;
                in_use.insert(request.clone());
            }
        }
        in_use
    }

    /// Drops a quarter of the permissions if there are too many: the oldest, and routing keys first.
    pub(crate) fn trim(&mut self) {
        if self.allowed.len() > ALLOWED_MAX {
            let mut all: Vec<_> = self.allowed.drain().collect();
            all.sort_unstable_by_key(|(request, age)| (*age, *request.select(&[0, 1, 2])));
            self.allowed
                .extend(all.into_iter().take(ALLOWED_MAX / 4 * 3));
        }
    }
}

#[cfg(test)]
mod tests {
    use leveret_topology::AccessRequest;

    use super::*;
    use crate::backend::{failed, refused};

    fn request(n: usize) -> Request {
        AccessRequest::Vhost(&n.to_string()).into()
    }

    fn stale(count: usize) -> Decisions {
        let mut decisions = Decisions::default();
        (0..count).for_each(|n| decisions.record(request(n), &Ok(())));
        assert_eq!(decisions.begin_recheck().len(), count);
        assert!(decisions.begin_recheck().is_empty());
        decisions
    }

    #[test]
    fn outage_keeps_the_last_decisions_and_is_waited_for_once() {
        let mut decisions = stale(3);
        assert_eq!(decisions.get(&request(1)), None);
        decisions.record(request(2), &Err(refused("")));
        for n in [0, 2, 3] {
            decisions.record(request(n), &Err(failed("down")));
        }
        let allowed = [0, 1, 2, 3].map(|n| decisions.get(&request(n)).unwrap().is_ok());
        assert_eq!(allowed, [true, true, false, false]);
    }

    #[test]
    fn trimming_keeps_the_permissions_in_use() {
        let mut decisions = stale(ALLOWED_MAX + 1);
        (0..100).for_each(|n| decisions.record(request(n), &Ok(())));
        decisions.trim();
        assert!(decisions.allowed.len() < ALLOWED_MAX);
        assert_eq!(decisions.begin_recheck().len(), 100);
    }
}
