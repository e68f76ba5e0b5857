//! Runs in which nothing fails, but all disks or all links are slow, or a leader is busy.
//!
//! The judge checks what it checks in every run. In addition, the terms must not rise, confirms must
//! come within their bound, and a dead leader must be replaced. The nodes are told the true sync
//! time and round trip; they do not measure them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::pace::{NodeTiming, STUCK_TIMEOUT};
use leveret_cluster::raft::group::Role;

use crate::run::World;

/// Syncs within which a group must have a working leader, at the start and after a kill. A start
/// takes two writes and an election five, of two syncs each. A split vote adds up to seven syncs.
const ELECTION_SYNCS: u64 = 24;
/// What the timers and the polling of the simulated nodes add to an election, in milliseconds.
const ELECTION_EXTRA_MS: u64 = 4000;

/// What is slow, and by how many milliseconds.
#[derive(Clone, Copy, Debug)]
pub enum Slowness {
    /// Every sync on every node takes this long.
    Disks(u64),
    /// Every round trip between two nodes takes this long.
    Links(u64),
    /// The leader's workers pause for this long, while its heartbeat thread runs.
    Busy(u64),
}

/// How long messages wait for their confirms.
#[derive(Default)]
pub(crate) struct ConfirmWaits {
    /// When each unconfirmed message was sent; `None` until the measurement begins.
    sent_ms: Option<BTreeMap<u64, u64>>,
    waits_ms: Vec<u64>,
}

impl ConfirmWaits {
    pub(crate) fn sent(&mut self, id: u64, now_ms: u64) {
        if let Some(sent_ms) = &mut self.sent_ms {
            sent_ms.insert(id, now_ms);
        }
    }

    pub(crate) fn confirmed(&mut self, ids: &[u64], now_ms: u64) {
        if let Some(sent_ms) = &mut self.sent_ms {
            let sent = ids.iter().filter_map(|id| sent_ms.remove(id));
            self.waits_ms.extend(sent.map(|at| now_ms - at));
        }
    }
}

impl World {
    /// Runs a scenario on three nodes that have just started.
    pub(crate) async fn play(&mut self, slowness: Slowness) {
        let mut timing = NodeTiming::default();
        match slowness {
            Slowness::Disks(ms) => {
                timing.sync = Duration::from_millis(ms);
                for node in &self.nodes {
                    // The writer pauses twice, as for the sync in progress and for its own.
                    *node.weather.delay_us.lock() = (ms * 1000, ms * 1000);
                }
                self.only_slows(timing, ms, 3 * ms).await;
            }
            Slowness::Links(ms) => {
                timing.majority_round_trip = Duration::from_millis(ms);
                for (from, to) in (1..=3).flat_map(|from| (1..=3).map(move |to| (from, to))) {
                    let delay_us = (ms * 500, ms * 500);
                    self.net.set_weather(from, to, |w| w.delay_us = delay_us);
                }
                // The fourth round trip is the client's own.
                self.only_slows(timing, ms, 3 * ms).await;
            }
            Slowness::Busy(ms) => self.pause_leader(ms).await,
        }
        self.net.set_timing(None);
    }

    /// `step_ms` is the time of one sync or one round trip.
    async fn only_slows(&mut self, timing: NodeTiming, step_ms: u64, confirm_max_ms: u64) {
        self.net.set_timing(Some(timing));
        let election_ms = ELECTION_SYNCS * step_ms + ELECTION_EXTRA_MS;
        let Some((leader, term)) = self.await_leader(0, election_ms).await else {
            return;
        };
        self.pass(4 * step_ms).await;
        self.judge.waits.lock().sent_ms = Some(BTreeMap::new());
        self.pass((8 * step_ms).max(5000)).await;
        self.expect_term(term);
        let waits_ms = std::mem::take(&mut *self.judge.waits.lock()).waits_ms;
        match waits_ms.iter().max() {
            Some(longest) if *longest <= confirm_max_ms => {}
            longest => self.judge.fail(format_args!(
                "the longest confirm took {longest:?} ms, and {confirm_max_ms} are allowed"
            )),
        }
        self.judge.session_over(leader);
        let (net, judge) = (self.net.clone(), Arc::clone(&self.judge));
        self.node_mut(leader).kill(&net, &judge, None).await;
        self.report(leader);
        self.await_leader(term, election_ms).await;
    }

    async fn pause_leader(&mut self, ms: u64) {
        let Some((leader, term)) = self.await_leader(0, ELECTION_EXTRA_MS).await else {
            return;
        };
        let life = self.node(leader).life.as_ref();
        let Some(process) = life.map(|life| Arc::clone(&life.process)) else {
            return;
        };
        let mut busy = NodeTiming::default();
        busy.is_busy = true;
        self.net.set_timing(Some(busy));
        process.stop(true);
        self.pass(ms).await;
        process.stop(false);
        self.pass(2000).await;
        self.net.set_timing(Some(NodeTiming::default()));
        self.pass(2000).await;
        self.expect_term(term);
        // A leader that stays stuck is replaced, even if the others go on seeing it as busy.
        self.net.set_timing(Some(busy));
        process.stop(true);
        let stuck_ms = STUCK_TIMEOUT.as_millis() as u64;
        self.await_leader(term, stuck_ms + ELECTION_EXTRA_MS).await;
    }

    /// Waits for a leader of a term above `after`, and returns its node and term.
    async fn await_leader(&mut self, after: u64, within_ms: u64) -> Option<(u64, u64)> {
        let until_ms = self.judge.now_ms() + within_ms;
        while self.judge.now_ms() < until_ms && self.judge.failure().is_none() {
            self.pass(20).await;
            for node in &self.nodes {
                let term = self.groups(node.id).first().and_then(|group| group.leads());
                if let Some(term) = term.filter(|term| *term > after) {
                    return Some((node.id, term));
                }
            }
        }
        self.judge.fail(format_args!(
            "no leader after term {after} in {within_ms} ms"
        ));
        None
    }

    fn expect_term(&self, expected: u64) {
        let groups = self.nodes.iter().flat_map(|node| self.groups(node.id));
        for raft in groups.filter_map(|group| group.raft()) {
            match raft.role() {
                Role::Leading { term, .. } | Role::Following { term, .. } if term == expected => {}
                role => self
                    .judge
                    .fail(format_args!("an election ended term {expected}: {role:?}")),
            }
        }
    }
}
