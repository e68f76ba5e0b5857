//! A scan, its result, and their form between nodes.

use std::ops::Range;

use bytes::{Buf, Bytes};
use leveret_queue::Seq;
use serde::{Deserialize, Serialize};

use super::Filter;
use crate::replicas::rpc::query::{Binary, Codec, Form};

/// A request for the next matches in a queue.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Scan {
    pub filter: Filter,
    /// The numbers that are left to examine.
    pub seqs: Range<Seq>,
    /// The most matches to return.
    pub limit: u64,
    /// The part of each body to return.
    pub body: Range<u32>,
    /// Conditions on the age apply to the moment that lies this far back.
    pub elapsed_ms: u64,
    pub mode: Mode,
    /// If `seqs.end` and `limit` cover every waiting message, the leader purges the queue instead. A
    /// leader of release 0.7.0 ignores this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_purge: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Mode {
    /// Returns the matches that wait.
    Waiting,
    /// Also returns the matches that a consumer has.
    AnyState,
    /// Returns the matches that wait, and reserves them for this job.
    Reserve(u64),
    /// Only counts the matches by origin and reason.
    Summary,
}

impl Scan {
    /// A scan of the whole queue that returns the first `body_max` bytes of each body.
    pub fn new(filter: Filter, body_max: u32) -> Scan {
        Scan {
            filter,
            seqs: 0..Seq::MAX,
            limit: u64::MAX,
            body: 0..body_max,
            elapsed_ms: 0,
            mode: Mode::Waiting,
            may_purge: false,
        }
    }

    pub fn is_finished(&self) -> bool {
        self.seqs.is_empty() || self.limit == 0
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    #[default]
    Ready,
    Delayed,
    Retrying,
    Stuck,
    Unacked,
}

/// What a publisher has sent.
#[derive(Clone, Debug, Default)]
pub(crate) struct Content {
    pub exchange: Bytes,
    pub routing_key: Bytes,
    pub properties: Bytes,
    pub body: Bytes,
}

impl Content {
    pub fn len(&self) -> usize {
        self.exchange.len() + self.routing_key.len() + self.properties.len() + self.body.len()
    }

    fn parts(&mut self) -> [&mut Bytes; 4] {
        [
            &mut self.exchange,
            &mut self.routing_key,
            &mut self.properties,
            &mut self.body,
        ]
    }
}

/// A match. Its times are wall times in Unix milliseconds.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Found {
    pub seq: Seq,
    pub state: State,
    /// The name of the cause, if the message is stuck.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stuck: Option<String>,
    pub redelivered: bool,
    pub enqueued_at: u64,
    pub age_ms: u64,
    pub due_at: Option<u64>,
    /// The bytes of the whole body.
    pub size: u32,
    /// The message's part of a stream's stored chunk, if that differs from `size`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_size: Option<u32>,
    #[serde(skip)]
    pub content: Content,
}

/// The matches with one origin and reason of death.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Group {
    pub origin: Option<String>,
    pub reason: Option<String>,
    pub messages: u64,
    pub bytes: u64,
    pub oldest_at: u64,
    pub newest_at: u64,
}

/// Adds `group` to `groups`, which are sorted by origin and reason.
pub(crate) fn add_group(groups: &mut Vec<Group>, group: Group) {
    match groups.binary_search_by(|known| {
        (&known.origin, &known.reason).cmp(&(&group.origin, &group.reason))
    }) {
        Ok(at) => {
            let sum = &mut groups[at];
            sum.messages += group.messages;
            sum.bytes += group.bytes;
            sum.oldest_at = sum.oldest_at.min(group.oldest_at);
            sum.newest_at = sum.newest_at.max(group.newest_at);
        }
        Err(at) => groups.insert(at, group),
    }
}

/// The result of one step of a [`Scan`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Page {
    pub found: Vec<Found>,
    pub groups: Vec<Group>,
    /// The number of messages that were examined.
    pub scanned: u64,
    /// The number of messages that wait in the queue.
    pub total: u64,
    /// The numbers that are left. Messages that arrive later are not among them.
    pub rest: Range<Seq>,
    /// The number of messages that [`Scan::may_purge`] has removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purged: Option<u64>,
}

/// A leader's answer: a page, or the reason for a failure that a retry does not end.
pub(crate) type Outcome = Result<Page, String>;

/// The JSON of the outcome and then the parts of each match, all with a `u32` length.
impl Codec<Outcome> for Binary {
    fn encode(outcome: Outcome, _: Form) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        let mut put = |part: &[u8]| {
            out.extend_from_slice(&(part.len() as u32).to_le_bytes());
            out.extend_from_slice(part);
        };
        put(&serde_json::to_vec(&outcome).ok()?);
        for mut found in outcome.into_iter().flat_map(|page| page.found) {
            found.content.parts().into_iter().for_each(|part| put(part));
        }
        Some(out)
    }

    fn decode(mut bytes: Bytes, _: Form) -> Option<Outcome> {
        let mut take = || {
            let length = bytes.try_get_u32_le().ok()? as usize;
            (length <= bytes.len()).then(|| bytes.split_to(length))
        };
        let mut outcome: Outcome = serde_json::from_slice(&take()?).ok()?;
        for found in outcome.iter_mut().flat_map(|page| &mut page.found) {
            for part in found.content.parts() {
                *part = take()?;
            }
        }
        Some(outcome)
    }
}
