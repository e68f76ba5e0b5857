//! The policies of one kind in a vhost, indexed by the text that their patterns require.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::Policy;
use crate::model::Name;
use crate::pattern::{Gram, Requirement, grams_of};

/// The names for which the policies of a bucket are matched.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Bucket {
    Named(Name),
    Containing(Gram),
    All,
}

/// The buckets of which any one can hold a policy with this requirement.
fn buckets_for(requirement: Requirement) -> Vec<Bucket> {
    match requirement {
        Requirement::Name(name) => vec![Bucket::Named(name)],
        Requirement::Grams(grams) if grams.is_empty() => vec![Bucket::All],
        Requirement::Grams(grams) => grams.into_iter().map(Bucket::Containing).collect(),
    }
}

/// Policies by name. The buckets depend on the order of the changes, and the results do not.
#[derive(Debug, Default)]
pub(crate) struct PolicySet {
    by_name: BTreeMap<Name, Arc<Policy>>,
    buckets: FxHashMap<Bucket, Vec<Arc<Policy>>>,
}

impl PolicySet {
    pub fn get(&self, name: &str) -> Option<&Policy> {
        self.by_name.get(name).map(|policy| &**policy)
    }

    pub fn contains_key(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    /// The policies in the order of their names.
    pub fn values(&self) -> impl Iterator<Item = &Policy> {
        self.by_name.values().map(|policy| &**policy)
    }

    /// Like [`Self::values`], for use after the topology's lock is released.
    pub fn shared(&self) -> Vec<Arc<Policy>> {
        self.by_name.values().cloned().collect()
    }

    /// Adds a policy, and returns the one that it replaces.
    pub fn insert(&mut self, policy: impl Into<Arc<Policy>>) -> Option<Arc<Policy>> {
        let policy: Arc<Policy> = policy.into();
        let previous = self.remove(&policy.name);
        for requirement in policy.pattern.requirements() {
            let size = |bucket: &Bucket| self.buckets.get(bucket).map_or(0, Vec::len);
            if let Some(smallest) = buckets_for(requirement).into_iter().min_by_key(size) {
                self.buckets
                    .entry(smallest)
                    .or_default()
                    .push(Arc::clone(&policy));
            }
        }
        self.by_name.insert(policy.name.clone(), policy);
        previous
    }

    pub fn remove(&mut self, name: &str) -> Option<Arc<Policy>> {
        let policy = self.by_name.remove(name)?;
        for bucket in policy
            .pattern
            .requirements()
            .into_iter()
            .flat_map(buckets_for)
        {
            if let Some(policies) = self.buckets.get_mut(&bucket) {
                policies.retain(|other| !Arc::ptr_eq(other, &policy));
                if policies.is_empty() {
                    self.buckets.remove(&bucket);
                }
            }
        }
        Some(policy)
    }

    /// The policies whose patterns may match `name`. One may occur several times.
    pub fn candidates<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Policy> + use<'a> {
        let buckets = (!self.buckets.is_empty()).then(|| {
            let grams = grams_of(name).into_iter().map(Bucket::Containing);
            [Bucket::Named(name.into()), Bucket::All]
                .into_iter()
                .chain(grams)
        });
        let filled = buckets
            .into_iter()
            .flatten()
            .filter_map(|bucket| self.buckets.get(&bucket));
        filled.flatten().map(|policy| &**policy)
    }

    /// The policy of the highest rank that `matches` the object `name`.
    pub fn best(&self, name: &str, matches: impl Fn(&Policy) -> bool) -> Option<&Policy> {
        let mut best: Option<&Policy> = None;
        for policy in self.candidates(name) {
            if best.is_none_or(|best| policy.outranks(best)) && matches(policy) {
                best = Some(policy);
            }
        }
        best
    }
}

impl Policy {
    /// Whether this policy applies to an object that both policies match.
    pub(crate) fn outranks(&self, other: &Policy) -> bool {
        (self.priority, Reverse(&self.name)) > (other.priority, Reverse(&other.name))
    }
}

impl FromIterator<Policy> for PolicySet {
    fn from_iter<I: IntoIterator<Item = Policy>>(policies: I) -> Self {
        let mut set = PolicySet::default();
        for policy in policies {
            set.insert(policy);
        }
        set
    }
}
