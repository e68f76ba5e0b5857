//! Remembers what the sessions have refused their clients, for `doctor`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use leveret_amqp_codec::ReplyCode;
use leveret_net::kind_of_reason;
use parking_lot::Mutex;

use crate::session::{ClientSession, Fault, Sessions};

/// Limit on the remembered runs. The one that ended first makes room.
const RUNS_MAX: usize = 128;
/// Limit on the runs of one host and step, so that one client cannot displace those of the others.
const HOST_RUNS_MAX: usize = 32;
/// Limit on the characters of a text that a client can choose.
const CHARS_MAX: usize = 255;
/// A longer pause ends a run. oslo.messaging retries at least every 30 s.
const PAUSE_MAX_MS: u64 = 60_000;

/// The step at which a client was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RefusedStep {
    /// The login.
    Login,
    /// The opening of a virtual host.
    Open,
    /// A request, with this reply code.
    Request(u16),
    /// A publish, which was nacked.
    Publish,
}

/// What the refusals of a run have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RefusedClient {
    /// The refused step.
    pub step: RefusedStep,
    /// The client's host.
    pub host: IpAddr,
    /// The user.
    pub user: String,
    /// The virtual host; empty for a login.
    pub vhost: String,
    /// The [kind](kind_of_reason) of a refused request; empty for the other steps.
    kind: String,
}

/// Refusals in a row. A successful login, opening or publish ends the run of its step.
#[derive(Debug, Clone, Default)]
pub struct RefusalRun {
    /// Their number.
    pub count: u64,
    /// The node's time of the first.
    pub first_ms: u64,
    /// The node's time of the latest.
    pub last_ms: u64,
    /// The reason for the latest.
    pub reason: String,
}

#[derive(Default)]
pub(in crate::session) struct Refusals(Mutex<BTreeMap<RefusedClient, RefusalRun>>);

fn bounded(text: &str) -> String {
    text.chars().take(CHARS_MAX).collect()
}

impl Refusals {
    fn note(&self, client: RefusedClient, refusal: Option<&str>, now_ms: u64) {
        let mut runs = self.0.lock();
        let earlier = runs.remove(&client);
        let Some(reason) = refusal else { return };
        let is_alike =
            |other: &&RefusedClient| (other.host, other.step) == (client.host, client.step);
        let is_host_full = runs.keys().filter(is_alike).count() >= HOST_RUNS_MAX;
        let displaced = runs.keys().filter(|other| !is_host_full || is_alike(other));
        if (is_host_full || runs.len() >= RUNS_MAX)
            && let Some(oldest) = displaced.min_by_key(|other| runs[*other].last_ms).cloned()
        {
            runs.remove(&oldest);
        }
        let earlier = earlier.filter(|run| now_ms.saturating_sub(run.last_ms) <= PAUSE_MAX_MS);
        let (count, first_ms) = earlier.map_or((1, now_ms), |run| (run.count + 1, run.first_ms));
        runs.insert(
            client,
            RefusalRun {
                count,
                first_ms,
                last_ms: now_ms,
                reason: bounded(reason),
            },
        );
    }
}

impl Sessions {
    /// The latest runs of refusals on this node.
    pub fn refusals(&self) -> BTreeMap<RefusedClient, RefusalRun> {
        self.refusals.0.lock().clone()
    }
}

impl ClientSession {
    /// Records for `doctor` that a request failed. The session records logins and nacks itself.
    pub fn note_refusal(&self, fault: &Fault) {
        // Clients use exclusive queues as locks, and 320 is the operator's or the node's own doing.
        let is_routine = matches!(
            fault.code,
            ReplyCode::ResourceLocked | ReplyCode::ConnectionForced
        ) || self.is_routine_for_oslo(&fault.text);
        // A migration asks with passive declares whether queues exist.
        let is_lookup = self.principal.is_migration && fault.code == ReplyCode::NotFound;
        if !fault.waits && !is_routine && !is_lookup {
            self.note_step(RefusedStep::Request(fault.code.code()), Some(&fault.text));
        }
    }

    /// Records that all publishes of a batch were nacked, or that one was confirmed again.
    #[cold]
    pub(in crate::session) fn note_nacks(&mut self, is_nacked: bool) {
        self.publisher.is_nacked = is_nacked;
        let reason = "a queue is full or unavailable, or the disk is full";
        self.note_step(RefusedStep::Publish, is_nacked.then_some(reason));
    }

    fn note_step(&self, step: RefusedStep, refusal: Option<&str>) {
        if let Some(info) = self.info().filter(|info| !info.for_http) {
            self.note_outcome(step, (info.peer.ip(), &info.user, &info.vhost), refusal);
        }
    }

    pub(in crate::session) fn note_outcome(
        &self,
        step: RefusedStep,
        (host, user, vhost): (IpAddr, &str, &str),
        refusal: Option<&str>,
    ) {
        let (user, vhost) = (bounded(user), bounded(vhost));
        let request = refusal.filter(|_| matches!(step, RefusedStep::Request(_)));
        let client = RefusedClient {
            step,
            host,
            user,
            vhost,
            kind: request.map(kind_of_reason).unwrap_or_default(),
        };
        self.parts
            .refusals
            .note(client, refusal, self.base.now_ms());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_bounded_and_end_with_a_success_or_a_pause() {
        let refusals = Refusals::default();
        let note = |user: u64, refusal, now_ms| {
            let client = RefusedClient {
                step: RefusedStep::Login,
                host: IpAddr::from([127, 0, 0, 1]),
                user: user.to_string(),
                vhost: String::new(),
                kind: String::new(),
            };
            refusals.note(client.clone(), refusal, now_ms);
            refusals.0.lock().get(&client).map(|run| run.count)
        };
        let counts = [0, 1, 2 + PAUSE_MAX_MS].map(|now_ms| note(0, Some("no"), now_ms));
        assert_eq!(counts, [Some(1), Some(2), Some(1)]);
        assert_eq!(note(0, None, 0), None);
        assert!((0..1000).all(|user| note(user, Some("no"), user) == Some(1)));
        assert_eq!(refusals.0.lock().len(), HOST_RUNS_MAX);
    }
}
