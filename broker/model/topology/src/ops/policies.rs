//! Sets and deletes policies, and updates the affected queues and exchanges.

use std::sync::Arc;

use leveret_bytes::ClusterFeature;

use crate::access::Route;
use crate::command::{DeletePolicy, SetPolicy};
use crate::dispatch;
use crate::model::{EffectiveQueueSettings, ExchangeInfo, Name, QueueInfo};
use crate::ops::parameters::{no_such_parameter, validation_failed};
use crate::ops::plugin_version::needs_version;
use crate::ops::queues::is_mirrored;
use crate::ops::unfinished::{Unfinished, Work, take_last};
use crate::ops::vhosts::no_such_vhost;
use crate::outcome::Outcome;
use crate::pattern::{Pattern, Requirement};
use crate::placement::ReplicaRequest;
use crate::policy::{
    ApplyTo, Declared, Effective, Policy, PolicySet, QueueClass, validate_definition,
};
use crate::refusal::Refusal;
use crate::registry::Slot;
use crate::setting::{self, Subject};
use crate::state::{Topology, VHost};

/// The maximum number of policies in a vhost, and of operator policies.
const POLICIES_MAX: usize = 100_000;
/// The maximum without [`ClusterFeature::ManyPolicies`].
const EARLIER_POLICIES_MAX: usize = 1000;
/// The number of policies from which a vhost spends memory on an index of its names' grams.
const INDEXED_POLICIES_MIN: usize = 64;

impl Topology {
    /// Checks that a vhost can take the policy of `set` at a cluster `version`, after `pending`
    /// others.
    ///
    /// # Errors
    /// 406 at the limit.
    pub fn check_policy_count(
        &self,
        set: &SetPolicy,
        pending: usize,
        version: u16,
    ) -> Result<(), Refusal> {
        let policies = self.vhost(&set.vhost).map(|vhost| {
            if set.operator {
                &vhost.operator_policies
            } else {
                &vhost.policies
            }
        });
        let growing = policies.filter(|policies| !policies.contains_key(&set.name));
        let feature = ClusterFeature::ManyPolicies;
        Err(Refusal::precondition(
            match growing.map(|policies| policies.len() + pending) {
                Some(POLICIES_MAX..) => format!("more than {POLICIES_MAX} policies"),
                Some(EARLIER_POLICIES_MAX..) if !feature.is_in(version) => {
                    let needs = needs_version(feature, version);
                    format!("a vhost with more than {EARLIER_POLICIES_MAX} policies {needs}")
                }
                _ => return Ok(()),
            },
        ))
    }

    pub(super) fn apply_set_policy(&mut self, set: &SetPolicy) -> Result<Outcome, Refusal> {
        // A standalone node has no version in its metadata.
        let version = if self.nodes.is_empty() {
            ClusterFeature::ManyPolicies.since()
        } else {
            self.cluster_version()
        };
        self.check_policy_count(set, 0, version)?;
        let vhost = self
            .vhosts
            .get_mut(&set.vhost)
            .ok_or_else(|| no_such_vhost(&set.vhost))?;
        let mut policy = valid_policy(set, vhost.version)?;
        if ClusterFeature::PartialPolicies.is_in(vhost.version) {
            let previous = vhost.policy(&set.name, set.operator);
            policy.kept_for = policy.classes_kept(previous, set);
        }
        let previous = vhost.policies_mut(set.operator).insert(policy);
        self.unfinished = vhost.begin_update(&set.name, set.operator, previous);
        Ok(Outcome {
            changed: true,
            ..Outcome::default()
        })
    }

    pub(super) fn apply_delete_policy(
        &mut self,
        delete: &DeletePolicy,
    ) -> Result<Outcome, Refusal> {
        let vhost = self
            .vhosts
            .get_mut(&delete.vhost)
            .ok_or_else(|| no_such_vhost(&delete.vhost))?;
        let previous = vhost.policies_mut(delete.operator).remove(&delete.name);
        let previous = previous.ok_or_else(no_such_parameter)?;
        self.unfinished = vhost.begin_update(&delete.name, delete.operator, Some(previous));
        Ok(Outcome {
            changed: true,
            ..Outcome::default()
        })
    }
}

/// The policy that `set` describes under the rules of `version`.
pub(super) fn valid_policy(set: &SetPolicy, version: u16) -> Result<Policy, Refusal> {
    let pattern = if ClusterFeature::RabbitMqPolicyPatterns.is_in(version) {
        Pattern::stored(&set.pattern)
    } else {
        Pattern::as_before(&set.pattern)
    };
    let pattern = pattern.map_err(|error| {
        let text = format!("pattern should be regular expression but is invalid: {error}");
        validation_failed(&text)
    })?;
    validate_definition(&set.definition, set.operator)
        .and_then(|()| dispatch::validate(&set.definition, "", set.apply_to == ApplyTo::Streams))
        .map_err(|error| validation_failed(&error))?;
    Ok(Policy {
        name: set.name.clone(),
        pattern,
        definition: set.definition.clone(),
        priority: set.priority,
        apply_to: set.apply_to,
        kept_for: Vec::new(),
    })
}

/// The queues and exchanges that have yet to follow a policy which was set or deleted.
#[derive(Debug)]
pub(super) struct PolicyUpdate {
    vhost: Name,
    name: Name,
    is_operator: bool,
    previous: Option<Arc<Policy>>,
    queues: Vec<Slot>,
    exchanges: Vec<Slot>,
    /// The names whose rules for deduplication may change. They follow in the last slice.
    deduplicated: Option<Vec<Requirement>>,
}

impl PolicyUpdate {
    /// Updates up to `max` objects. Returns whether there was work.
    pub(super) fn advance(
        &mut self,
        topology: &mut Topology,
        max: usize,
        outcome: &mut Outcome,
    ) -> bool {
        let queues = take_last(&mut self.queues, max);
        let exchanges = take_last(&mut self.exchanges, max - queues.len());
        let (requests, keeps_priorities) = (
            self.earlier_requests(topology, &queues),
            topology.keeps_given(),
        );
        let Some(vhost) = topology.vhosts.get_mut(&self.vhost) else {
            return false;
        };
        vhost.follow_policy(self, (&queues, &exchanges), keeps_priorities, outcome);
        let is_last = self.queues.is_empty() && self.exchanges.is_empty();
        if let Some(affected) = self.deduplicated.take_if(|_| is_last) {
            vhost.follow_dedup_policy(&self.name, &affected, outcome);
        }
        topology.move_if_changed(requests);
        queues.len() + exchanges.len() > 0
    }

    /// The replicas that these queues asked for under the previous policy.
    fn earlier_requests(
        &self,
        topology: &mut Topology,
        queues: &[Slot],
    ) -> Vec<(Arc<QueueInfo>, Option<ReplicaRequest>)> {
        // The hold of a restore displaces operator policies only for a while.
        if queues.is_empty() || !topology.has_moves() || crate::is_restore_policy(&self.name) {
            return Vec::new();
        }
        let current = self.replace(topology, self.previous.clone());
        let vhost = topology.vhost(&self.vhost);
        let queues = queues.iter().filter_map(|slot| vhost?.queues.at(*slot));
        let requests = queues
            .map(|queue| (Arc::clone(queue), topology.policy_request(queue)))
            .collect();
        self.replace(topology, current);
        requests
    }

    /// Stores or removes the policy without updating any object, and returns the one that was there.
    fn replace(&self, topology: &mut Topology, policy: Option<Arc<Policy>>) -> Option<Arc<Policy>> {
        let policies = topology
            .vhosts
            .get_mut(&self.vhost)?
            .policies_mut(self.is_operator);
        match policy {
            Some(policy) => policies.insert(policy),
            None => policies.remove(&self.name),
        }
    }
}

impl Effective<'_> {
    /// The names of the policy and the operator policy.
    pub(crate) fn names(&self) -> (Option<Name>, Option<Name>) {
        let name = |policy: Option<&Policy>| policy.map(|policy| policy.name.clone());
        (name(self.policy), name(self.operator))
    }

    /// The value of [`QueueInfo::partial_policies`].
    pub(crate) fn partial_names(&self) -> Option<Arc<[Option<Name>; 2]>> {
        let highest = |is_operator: bool| {
            let keys = self.partial.iter();
            let policies =
                keys.filter_map(|own| (own.is_operator == is_operator).then_some(own.policy));
            let highest = policies.reduce(|a, b| if b.outranks(a) { b } else { a });
            highest.map(|policy| policy.name.clone())
        };
        self.has_partial
            .then(|| Arc::new([false, true].map(highest)))
    }

    /// An exchange under these policies.
    fn exchange(&self, exchange: &ExchangeInfo) -> ExchangeInfo {
        let (policy, operator_policy) = self.names();
        ExchangeInfo {
            policy,
            operator_policy,
            alternate_exchange: self.alternate_exchange(&exchange.arguments),
            ..exchange.clone()
        }
    }
}

/// A policy that was just set or deleted.
///
/// Each queue and exchange names its best policy from before the change. Only the changed policy can
/// displace that one, so one match decides. All policies are matched only for an object that the
/// changed policy may have lost. The result equals that of matching all policies.
struct PolicyChange<'a> {
    name: &'a Name,
    is_operator: bool,
    /// The policy as it is now, or `None` if it was deleted.
    policy: Option<&'a Policy>,
    /// The policy's priority was not lowered.
    keeps_rank: bool,
    /// The policies of its kind, and those of the other kind.
    rivals: &'a PolicySet,
    others: &'a PolicySet,
}

impl<'a> PolicyChange<'a> {
    /// The policies of an object that names `policy` and `operator`, or `None` if the change does
    /// not affect it.
    fn effective(
        &self,
        object: &str,
        policy: Option<&Name>,
        operator: Option<&Name>,
        matches: impl Fn(&Policy) -> bool,
    ) -> Option<Effective<'a>> {
        let (current, other) = if self.is_operator {
            (operator, policy)
        } else {
            (policy, operator)
        };
        let winner = if current == Some(self.name) {
            let kept = self
                .policy
                .filter(|policy| self.keeps_rank && matches(policy));
            kept.or_else(|| self.rivals.best(object, &matches))
        } else {
            let changed = self.policy.filter(|policy| matches(policy))?;
            let current = current.and_then(|name| self.rivals.get(name));
            if current.is_some_and(|current| current.outranks(changed)) {
                return None;
            }
            Some(changed)
        };
        let other = other.and_then(|name| self.others.get(name));
        let (policy, operator) = if self.is_operator {
            (other, winner)
        } else {
            (winner, other)
        };
        Some(Effective {
            policy,
            operator,
            ..Effective::default()
        })
    }
}

impl VHost {
    /// The names of the queues and exchanges against which a policy with `pattern` is matched.
    pub fn names_to_match(&self, pattern: &Pattern) -> Vec<&Name> {
        let requirements = pattern.requirements();
        let queues = self.queues.candidates(&requirements).into_iter();
        let exchanges = self.exchanges.candidates(&requirements).into_iter();
        queues
            .map(|queue| &queue.name)
            .chain(exchanges.map(|entry| &entry.info.name))
            .collect()
    }

    /// The number of policies and operator policies.
    pub(crate) fn policy_count(&self) -> usize {
        self.policies.len() + self.operator_policies.len()
    }

    /// Builds the index of grams when a vhost with many policies first needs it, and drops it when
    /// few policies are left.
    fn adjust_gram_index(&mut self, requirements: &[Requirement]) {
        let has_grams = |requirement: &Requirement| matches!(requirement, Requirement::Grams(grams) if !grams.is_empty());
        if self.policy_count() >= INDEXED_POLICIES_MIN && requirements.iter().any(has_grams) {
            self.queues.index_grams();
            self.exchanges.index_grams();
        } else if self.policy_count() < INDEXED_POLICIES_MIN / 2 {
            self.queues.forget_grams();
            self.exchanges.forget_grams();
        }
    }

    fn policies_mut(&mut self, operator: bool) -> &mut PolicySet {
        if operator {
            &mut self.operator_policies
        } else {
            &mut self.policies
        }
    }

    fn effective(&self, name: &str, matches: impl Fn(&Policy) -> bool) -> Effective<'_> {
        Effective {
            policy: self.policies.best(name, &matches),
            operator: self.operator_policies.best(name, &matches),
            ..Effective::default()
        }
    }

    /// The policies that apply in full to a queue with this name and class.
    pub(crate) fn whole_policies(&self, name: &str, class: QueueClass) -> Effective<'_> {
        Effective {
            class: Some(class),
            ..self.effective(name, |policy| policy.applies_to_queue(name, class))
        }
    }

    /// All policies of a queue.
    pub(crate) fn queue_policies(&self, queue: Declared<'_>) -> Effective<'_> {
        let whole = self.whole_policies(queue.name, queue.class());
        self.with_partial(whole, queue)
    }

    /// The policies that choose a queue's replicas. One with `ha-mode` counts even if the queue
    /// ignores its other keys.
    pub(crate) fn replica_policies(&self, name: &str, class: QueueClass) -> Effective<'_> {
        let lenient = QueueClass {
            is_strict: false,
            ..class
        };
        let policies = self.effective(name, |policy| {
            policy.applies_to_queue(name, class)
                || policy.definition.contains_key(setting::HA_MODE.key)
                    && policy.applies_to_queue(name, lenient)
        });
        Effective {
            class: Some(lenient),
            ..policies
        }
    }

    /// The settings of a queue under `policies`.
    ///
    /// A queue that a stored session names ends with that session. Its `x-expires` argument does not
    /// count, because it is fixed at the declare, and each connect sets the session's expiry again.
    pub(crate) fn queue_settings(
        &self,
        name: &Name,
        queue: Declared<'_>,
        policies: Effective<'_>,
    ) -> EffectiveQueueSettings {
        let mut settings = policies.queue_settings(queue.kind, queue.arguments, queue.marks);
        if settings.expires_ms.is_some() && self.stored.has_queue(name) {
            settings.expires_ms = policies.number(setting::EXPIRES);
        }
        settings
    }

    /// A queue under `policies`. Its settings are not shared yet.
    fn queue_under(&self, queue: &QueueInfo, policies: Effective<'_>) -> QueueInfo {
        let (policy, operator_policy) = policies.names();
        let partial_policies = policies.partial_names();
        let settings = self.queue_settings(&queue.name, queue.declared(), policies);
        QueueInfo {
            policy,
            operator_policy,
            partial_policies,
            mirrored: is_mirrored(queue.kind, &queue.arguments, &settings),
            settings: Arc::new(settings),
            ..queue.clone()
        }
    }

    /// The policies of an exchange of this name.
    pub(crate) fn exchange_policies(&self, name: &str) -> Effective<'_> {
        self.effective(name, |policy| policy.matches_exchange(name))
    }

    /// The work that follows after the policy `name` was set or deleted.
    fn begin_update(
        &mut self,
        name: &Name,
        is_operator: bool,
        previous: Option<Arc<Policy>>,
    ) -> Option<Unfinished> {
        let versions = self
            .policy(name, is_operator)
            .into_iter()
            .chain(previous.as_deref());
        let deduplicates = versions
            .clone()
            .any(|policy| Subject::Deduplication.is_in(&policy.definition));
        let affected = Vec::from_iter(versions.flat_map(|policy| policy.pattern.requirements()));
        self.adjust_gram_index(&affected);
        if self.policy(name, is_operator) == previous.as_deref() {
            return None;
        }
        Some(Unfinished(Work::Policy(PolicyUpdate {
            vhost: self.name.clone(),
            name: name.clone(),
            is_operator,
            previous,
            queues: self.queue_candidates(&affected),
            exchanges: self.exchanges.candidate_slots(&affected),
            deduplicated: deduplicates.then_some(affected),
        })))
    }

    /// Updates these queues and exchanges.
    fn follow_policy(
        &mut self,
        update: &PolicyUpdate,
        (queues, exchanges): (&[Slot], &[Slot]),
        keeps_priorities: bool,
        outcome: &mut Outcome,
    ) {
        let (name, is_operator, previous) =
            (&update.name, update.is_operator, update.previous.as_deref());
        let (rivals, others) = if is_operator {
            (&self.operator_policies, &self.policies)
        } else {
            (&self.policies, &self.operator_policies)
        };
        let policy = rivals.get(name);
        // A queue's record does not hold these keys, so an equal record hides their change.
        let dispatches = policy.into_iter().chain(previous).any(|policy| {
            Subject::Dispatch.is_in(&policy.definition) || Subject::Retry.is_in(&policy.definition)
        });
        let priority = |policy: &Policy| policy.priority;
        let change = PolicyChange {
            name,
            is_operator,
            policy,
            keeps_rank: policy.map(priority) >= previous.map(priority),
            rivals,
            others,
        };
        let queues = queues.iter().filter_map(|slot| self.queues.at(*slot));
        let queues = queues.filter_map(|before| {
            let (policy, operator) = (before.policy.as_ref(), before.operator_policy.as_ref());
            let class = before.declared().class();
            let matches = |policy: &Policy| policy.applies_to_queue(before.policy_name(), class);
            let is_partial = |policy: &Policy| {
                policy.has_unfit_key(class)
                    && policy.covers_queue(before.policy_name(), before.kind)
            };
            let whole = change.effective(before.policy_name(), policy, operator, matches);
            let whole = whole.map(|whole| Effective {
                class: Some(class),
                ..whole
            });
            let whole = whole.or_else(|| {
                let may_differ = ClusterFeature::PartialPolicies.is_in(self.version)
                    && change.policy.into_iter().chain(previous).any(is_partial);
                may_differ.then(|| self.whole_policies_of(before))
            })?;
            let mut after = self.queue_under(before, self.with_partial(whole, before.declared()));
            let declared = before.settings.max_priority.unwrap_or(0);
            after.keep_priority(keeps_priorities.then_some(declared));
            (dispatches || after != **before).then(|| (before.clone(), after))
        });
        let queues: Vec<_> = queues.collect();
        let exchanges = exchanges.iter().filter_map(|slot| self.exchanges.at(*slot));
        let exchanges = exchanges.filter_map(|entry| {
            let before = &*entry.info;
            let (policy, operator) = (before.policy.as_ref(), before.operator_policy.as_ref());
            let matches = |policy: &Policy| policy.matches_exchange(&before.name);
            let after = change
                .effective(&before.name, policy, operator, matches)?
                .exchange(before);
            (after != *before).then(|| Arc::new(after))
        });
        let exchanges: Vec<_> = exchanges.collect();
        for (before, after) in queues {
            let after = self.with_shared_settings(after);
            self.replace_queue(before, after, outcome);
        }
        for after in exchanges {
            if let Some(entry) = self.exchanges.get_mut(&after.name) {
                let before = std::mem::replace(&mut entry.info, after.clone());
                let [before, after] = [&before, &after].map(|info| Route::of_exchange(info));
                self.routes.replace(before, after);
            }
            outcome.exchanges_changed.push(after);
        }
    }

    /// Updates the queues that have partial policies, after the version has risen.
    pub(crate) fn follow_partial_policies(&mut self, outcome: &mut Outcome) {
        let changes = self.queues.iter().filter_map(|before| {
            let policies = self.with_partial(self.whole_policies_of(before), before.declared());
            let has_partial = policies.has_partial;
            has_partial.then(|| (Arc::clone(before), self.queue_under(before, policies)))
        });
        for (before, mut after) in Vec::from_iter(changes) {
            after.keep_priority(Some(before.settings.max_priority.unwrap_or(0)));
            let after = self.with_shared_settings(after);
            self.replace_queue(before, after, outcome);
        }
    }

    fn with_shared_settings(&mut self, queue: QueueInfo) -> QueueInfo {
        let settings = self.share_settings(Arc::unwrap_or_clone(queue.settings));
        QueueInfo { settings, ..queue }
    }

    /// Returns the queue's record with the current policies applied.
    pub(crate) fn with_policies(&mut self, queue: &QueueInfo) -> QueueInfo {
        let policies = self.queue_policies(queue.declared());
        let queue = self.queue_under(queue, policies);
        self.with_shared_settings(queue)
    }

    /// The highest priority that a queue got at its declare, if its policies now give another.
    pub(crate) fn kept_priority(&self, queue: &QueueInfo) -> Option<u8> {
        let policies = self.whole_policies_of(queue);
        let declared = queue.settings.max_priority;
        (policies.max_priority(&queue.arguments) != declared).then(|| declared.unwrap_or(0))
    }

    /// Returns the exchange's record with the current policies applied.
    pub(crate) fn exchange_with_policies(&self, exchange: &ExchangeInfo) -> ExchangeInfo {
        self.exchange_policies(&exchange.name).exchange(exchange)
    }
}
