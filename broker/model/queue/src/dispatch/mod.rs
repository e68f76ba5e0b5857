//! Decides which ready message goes next, and when, in a queue with message keys or a rate.
//!
//! The messages stay in the ready list, and this part only chooses among them. Only the leader has
//! its state, apart from the tokens. `docs/internals/queue-machine.md` has the design.

mod eligible;
mod index;
mod keys;
mod lanes;
mod rate;
mod report;
mod slots;

use std::borrow::Cow;
use std::sync::Arc;

pub(crate) use self::index::KeyIndex;
pub(crate) use self::rate::Bucket;
pub use self::rate::Rate;
pub use self::report::{KeyReport, KeySummary, KeyView};
use crate::Message;

/// Finds the key of a message. The queue machine does not decode properties itself.
pub trait KeySource: std::fmt::Debug + Send + Sync {
    /// The key, which is empty if the message has none.
    fn key<'a>(&self, message: &'a Message) -> Cow<'a, [u8]>;

    /// Sources with the same name find the same keys.
    fn name(&self) -> String;
}

/// The rules for the keys of a queue.
#[derive(Clone, Debug)]
pub struct KeyRules {
    /// Where a message's key is.
    pub source: Arc<dyn KeySource>,
    /// The most unsettled messages of one key.
    pub concurrency: Option<u32>,
    /// Keys take turns. Otherwise the oldest message that may be delivered goes first.
    pub is_fair: bool,
    /// The rate of each key.
    pub rate: Option<Rate>,
}

impl KeyRules {
    /// Rules without any limit.
    pub fn new(source: Arc<dyn KeySource>) -> KeyRules {
        KeyRules {
            source,
            concurrency: None,
            is_fair: false,
            rate: None,
        }
    }
}

impl PartialEq for KeyRules {
    fn eq(&self, other: &KeyRules) -> bool {
        let parts = |it: &KeyRules| (it.source.name(), it.concurrency, it.is_fair, it.rate);
        parts(self) == parts(other)
    }
}

/// The rules by which a queue hands out its messages.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rules {
    /// The rules for its keys.
    pub keys: Option<KeyRules>,
    /// The rate of the whole queue.
    pub rate: Option<Rate>,
    /// The delay of a [`crate::Retry`] doubles with each requeue.
    pub is_backoff_exponential: bool,
}

impl Rules {
    pub(crate) fn key_rate(&self) -> Option<Rate> {
        self.keys.as_ref()?.rate
    }
}

/// The state of a queue that has [`Rules`].
#[derive(Debug, Default)]
pub(crate) struct Dispatch {
    pub rules: Rules,
    pub bucket: Bucket,
    pub index: Option<Box<KeyIndex>>,
    now_ms: u64,
}

impl Dispatch {
    /// Sets the time for the calls that follow.
    pub fn advance(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        if let Some(index) = &mut self.index {
            index.advance(self.now_ms);
        }
    }

    /// The deliveries that the queue's rate allows now.
    pub fn tokens(&self) -> u64 {
        let rate = self.rules.rate;
        rate.map_or(u64::MAX, |rate| rate.tokens(self.bucket, self.now_ms))
    }

    /// An upper bound on the messages that may be delivered now. It is 0 exactly if there is none.
    pub fn available(&self) -> u64 {
        let of_keys = self.index.as_ref().map_or(u64::MAX, |it| it.available());
        of_keys.min(self.tokens())
    }

    /// Counts a delivery against the queue's rate.
    pub fn spend(&mut self) {
        if let Some(rate) = self.rules.rate {
            rate.spend(&mut self.bucket, self.now_ms);
        }
    }

    /// Whether a message can have to wait although a consumer has room.
    pub fn has_limits(&self) -> bool {
        let limits_keys = |it: &KeyRules| it.concurrency.is_some() || it.rate.is_some();
        self.rules.rate.is_some() || self.rules.keys.as_ref().is_some_and(limits_keys)
    }
}
