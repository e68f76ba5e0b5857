//! The settings by which a queue delivers, removes or refuses messages, as
//! `docs/reference/arguments.md` and `docs/clients/keys.md` describe them.

use serde_json::{Value, json};

use super::topology::{Address, Kind, LONG_MS};
use crate::world::Plan;

/// The headers that can be a queue's `message-key`. A policy can change from one to the other.
pub(crate) const KEY_HEADERS: [&str; 2] = ["x-customer", "x-tenant"];

/// Deliveries in ten seconds, so that a rate per second can have a fraction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rate(pub(crate) u64);

impl Rate {
    pub(crate) const PERIOD_MS: u64 = 10_000;

    /// The deliveries that may happen at once.
    pub(crate) fn burst(self) -> u64 {
        (self.0 / 10).max(1)
    }

    fn per_second(self) -> Value {
        match self.0 % 10 {
            0 => json!(self.0 / 10),
            _ => json!(self.0 as f64 / 10.0),
        }
    }
}

/// `message-key`, and the settings that need it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyRules {
    /// An index into [`KEY_HEADERS`].
    pub(crate) header: usize,
    pub(crate) concurrency: Option<u64>,
    pub(crate) is_fair: Option<bool>,
    pub(crate) rate: Option<Rate>,
}

impl KeyRules {
    fn with_policy(self, policy: KeyRules) -> KeyRules {
        KeyRules {
            header: self.header,
            concurrency: smaller(self.concurrency, policy.concurrency),
            is_fair: self.is_fair.or(policy.is_fair),
            rate: smaller(self.rate, policy.rate),
        }
    }

    fn has_limit(self) -> bool {
        self.concurrency.is_some() || self.rate.is_some()
    }

    /// Whether a message can pass an older one of another key.
    pub(crate) fn reorders(self) -> bool {
        self.has_limit() || self.is_fair == Some(true)
    }
}

/// A consumer timeout that a run reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Timeout {
    pub(crate) ms: u64,
    /// The action is `cancel`, and not `requeue`.
    pub(crate) cancels: bool,
}

impl Timeout {
    fn with_policy(self, policy: Timeout) -> Timeout {
        Timeout {
            ms: self.ms.min(policy.ms),
            ..self
        }
    }
}

fn smaller<T: Ord>(a: Option<T>, b: Option<T>) -> Option<T> {
    a.into_iter().chain(b).min()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Overflow {
    DropHead,
    Reject,
    RejectToDeadLetters,
}

/// `dead-letter-strategy`. Without it, a durable queue keeps its dead letters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Strategy {
    AtMostOnce,
    AtLeastOnce,
}

/// Which side decides a quorum queue's `overflow`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Precedence {
    /// The argument applies.
    #[default]
    Arguments,
    /// The policy applies: the queue is declared with `rabbitmq-4`.
    Policy,
}

impl Precedence {
    pub(super) fn of(plan: &Plan) -> Precedence {
        match plan.get("leveret.compatibility") {
            Some("rabbitmq-4" | "rabbitmq-4.3") => Precedence::Policy,
            _ => Precedence::Arguments,
        }
    }
}

/// A queue's arguments, one of its policies, or both together.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Rules {
    /// The TTL of messages, or the retention of a stream.
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) max_length: Option<u64>,
    pub(crate) max_bytes: Option<u64>,
    pub(crate) overflow: Option<Overflow>,
    pub(crate) has_dead_letters: bool,
    pub(crate) strategy: Option<Strategy>,
    pub(crate) delivery_limit: Option<u64>,
    pub(crate) retry_ms: Option<u64>,
    pub(crate) expires_ms: Option<u64>,
    pub(crate) is_exponential: bool,
    pub(crate) by_key: Option<KeyRules>,
    pub(crate) rate: Option<Rate>,
    pub(crate) timeout: Option<Timeout>,
}

impl std::fmt::Debug for Rules {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let next = Address::queue("next".to_owned());
        write!(f, "{}", self.keys(false, &next))
    }
}

impl Rules {
    /// The rules of a queue that has these arguments and `policy`.
    pub(crate) fn with_policy(&self, policy: &Rules, kind: Kind, precedence: Precedence) -> Rules {
        let by_key = self.by_key.into_iter().chain(policy.by_key);
        let timeouts = self.timeout.into_iter().chain(policy.timeout);
        Rules {
            ttl_ms: match kind {
                Kind::Stream => policy.ttl_ms.or(self.ttl_ms),
                _ => smaller(self.ttl_ms, policy.ttl_ms),
            },
            max_length: smaller(self.max_length, policy.max_length),
            max_bytes: match kind {
                Kind::Stream => policy.max_bytes.or(self.max_bytes),
                _ => smaller(self.max_bytes, policy.max_bytes),
            },
            overflow: match kind {
                Kind::Quorum if precedence == Precedence::Policy => {
                    policy.overflow.or(self.overflow)
                }
                _ => self.overflow.or(policy.overflow),
            },
            has_dead_letters: self.has_dead_letters || policy.has_dead_letters,
            strategy: self.strategy.or(policy.strategy),
            delivery_limit: smaller(self.delivery_limit, policy.delivery_limit),
            retry_ms: smaller(self.retry_ms, policy.retry_ms),
            expires_ms: smaller(self.expires_ms, policy.expires_ms),
            is_exponential: self.is_exponential || policy.is_exponential,
            by_key: by_key.reduce(KeyRules::with_policy),
            rate: smaller(self.rate, policy.rate),
            timeout: timeouts.reduce(Timeout::with_policy),
        }
    }

    pub(crate) fn key_concurrency(&self) -> Option<u64> {
        self.by_key?.concurrency
    }

    /// Whether a message may have to wait although a consumer is ready.
    pub(crate) fn limits_deliveries(&self) -> bool {
        self.rate.is_some() || self.by_key.is_some_and(KeyRules::has_limit)
    }

    fn retry_max_ms(&self) -> Option<u64> {
        self.retry_ms.map(|ms| (8 * ms).min(3000))
    }

    /// The shortest delay of an exponential backoff, after `earlier` other requeues.
    pub(crate) fn backoff_ms(&self, earlier: usize) -> Option<u64> {
        let min_ms = self.retry_ms.filter(|_| self.is_exponential)?;
        Some((min_ms << earlier.min(16)).min(self.retry_max_ms()? * 2 / 3))
    }

    pub(crate) fn has_short_ttl(&self) -> bool {
        self.ttl_ms.is_some_and(|ms| ms < LONG_MS)
    }

    pub(crate) fn has_limit(&self) -> bool {
        self.max_length.or(self.max_bytes).is_some()
    }

    pub(crate) fn is_exceeded_by(&self, messages: u64, bytes: u64) -> bool {
        self.max_length.is_some_and(|max| messages > max)
            || self.max_bytes.is_some_and(|max| bytes > max)
    }

    /// Whether a full queue refuses the new message, instead of dropping its oldest.
    pub(crate) fn refuses(&self) -> bool {
        self.has_limit() && self.overflow.is_some_and(|it| it != Overflow::DropHead)
    }

    pub(crate) fn dead_letters_refusals(&self) -> bool {
        self.has_dead_letters && self.overflow == Some(Overflow::RejectToDeadLetters)
    }

    /// Whether dead letters count towards the length limit, and so hold publishers back.
    pub(crate) fn prefers_backpressure(&self) -> bool {
        self.strategy == Some(Strategy::AtLeastOnce) && self.overflow == Some(Overflow::Reject)
    }

    /// Whether the length limit also bounds the stuck letters that have overflowed.
    pub(crate) fn bounds_overflowed_letters(&self) -> bool {
        !self.refuses() && self.strategy != Some(Strategy::AtLeastOnce)
    }

    /// The keys of a policy or, with the prefix `x-`, the arguments. Dead letters go to `next`.
    pub(super) fn keys(&self, is_stream: bool, next: &Address) -> Value {
        let overflow = self.overflow.map(|it| match it {
            Overflow::DropHead => "drop-head",
            Overflow::Reject => "reject-publish",
            Overflow::RejectToDeadLetters => "reject-publish-dlx",
        });
        let strategy = self.strategy.map(|strategy| match strategy {
            Strategy::AtMostOnce => "at-most-once",
            Strategy::AtLeastOnce => "at-least-once",
        });
        let max_age = self.ttl_ms.map(|ms| format!("{}s", ms / 1000));
        let by_key = self.by_key.unwrap_or_default();
        let source = self
            .by_key
            .map(|it| format!("header:{}", KEY_HEADERS[it.header]));
        let order = by_key.is_fair.map(|it| if it { "fair" } else { "fifo" });
        let action = self
            .timeout
            .map(|it| if it.cancels { "cancel" } else { "requeue" });
        let long_ms = self.expires_ms.filter(|ms| *ms == LONG_MS);
        let mut keys = json!({
            "max-age": max_age.filter(|_| is_stream),
            "message-ttl": self.ttl_ms.filter(|_| !is_stream),
            "max-length": self.max_length,
            "max-length-bytes": self.max_bytes,
            "overflow": overflow,
            "dead-letter-exchange": self.has_dead_letters.then_some(&next.exchange),
            "dead-letter-routing-key": self.has_dead_letters.then_some(&next.key),
            "dead-letter-strategy": strategy,
            "delivery-limit": self.delivery_limit,
            "delayed-retry-type": self.retry_ms.map(|_| "all"),
            "delayed-retry-min": self.retry_ms,
            "delayed-retry-max": self.retry_max_ms(),
            "delayed-retry-backoff": self.is_exponential.then_some("exponential"),
            "expires": self.expires_ms,
            "consumer-timeout": self.timeout.map(|it| it.ms).or(long_ms),
            "consumer-timeout-action": action,
            "message-key": source,
            "key-concurrency": by_key.concurrency,
            "key-order": order,
            "key-delivery-rate": by_key.rate.map(Rate::per_second),
            "delivery-rate": self.rate.map(Rate::per_second),
        });
        if let Some(keys) = keys.as_object_mut() {
            keys.retain(|_, value| !value.is_null());
        }
        keys
    }
}
