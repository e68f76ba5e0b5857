//! Exchanges statuses with the peers, saves what they say, and reviews the groups' restrictions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use leveret_bytes::NodeId;
use leveret_cluster::peers::{Link, Peers};
use leveret_cluster::raft::rpc::kind;
use leveret_cluster::repair::message::Report;
use leveret_cluster::ticks::beat_within;
use leveret_cluster::wire::hello::Purpose;
use leveret_cluster::wire::sender::Lane;
use leveret_host::Age;
use litemap::LiteMap;
use tokio::task::JoinHandle;

use super::voters::VoterCheck;
use crate::recovery::peer_repair::{AnswerError, Repair};

/// Interval at which a node sends its status and saves its peers', while they change.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// That interval while the node is recovering, has just started, or has something to save.
const SHORT_INTERVAL: Duration = Duration::from_millis(200);
/// Poll interval for the first connection to a peer, whose requests are refused until it answers.
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time after the start during which the shorter intervals apply. A peer that starts later asks
/// first.
const CONNECT_PERIOD: Duration = Duration::from_secs(5);
/// Timeout for a status request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A task that runs at most once at a time.
#[derive(Default)]
struct Paced(Option<(Instant, JoinHandle<()>)>);

impl Paced {
    /// Whether the last run has ended, and began about `interval` ago or earlier.
    fn is_due(&self, interval: Duration) -> bool {
        let is_over =
            |(at, task): &(Instant, JoinHandle<()>)| task.is_finished() && at.age() >= interval / 2;
        self.0.as_ref().is_none_or(is_over)
    }

    fn run(&mut self, task: JoinHandle<()>) {
        self.0 = Some((leveret_host::now(), task));
    }
}

impl Repair {
    /// Answers a peer's status request.
    pub(crate) fn answer_status(
        &self,
        peer: NodeId,
        request: &[u8],
    ) -> Result<Vec<u8>, AnswerError> {
        let state = &self.state;
        let (standing, journal) = (&state.standing, self.base.store().journal());
        let reports = || self.groups.rafts().map(|raft| Report::of(&raft)).collect();
        self.note_logged_membership(standing);
        let answer = standing.answer(peer, request, journal, reports);
        // A peer asks only if it has news, which must be saved before this node may be killed.
        state.review_due.notify_one();
        answer.map_err(Into::into)
    }

    async fn ask_status(self: Arc<Self>, link: Link, request: Vec<u8>) {
        let asked = link.request(Lane::Urgent, kind::STATUS, 0, request, REQUEST_TIMEOUT);
        let Ok(answer) = asked.await else {
            return;
        };
        let state = &self.state;
        let (standing, peer) = (&state.standing, link.peer().node);
        let is_new = !standing.has_heard(peer) || !standing.trusts(peer);
        let taken = standing.answered(peer, &answer.body, self.base.store().journal());
        if taken.is_ok() && (is_new || standing.is_recovering()) {
            state.review_due.notify_one();
        }
    }

    /// The task that keeps this node's standing up to date.
    pub(crate) async fn exchange_statuses(self: Arc<Self>, peers: Peers) {
        let state = &self.state;
        let standing = &state.standing;
        let mut asking: LiteMap<NodeId, Paced> = LiteMap::new();
        let (mut saving, mut was_recovering) = (Paced::default(), false);
        let started = leveret_host::now();
        let (mut voters, mut refused) = (VoterCheck::default(), BTreeSet::new());
        while !self.groups.is_stopping() {
            let mut others = peers.nodes();
            others.retain(|peer| *peer != self.groups.id());
            self.review_lineage(&others, &mut refused).await;
            self.check_voters(&mut voters).await;
            self.review_groups(&others, &mut was_recovering).await;
            let interval_for = |peer: NodeId| match standing.has_heard(peer) {
                false if started.age() < CONNECT_PERIOD => CONNECT_POLL_INTERVAL,
                _ if standing.is_recovering() || started.age() < CONNECT_PERIOD => SHORT_INTERVAL,
                true if !standing.trusts(peer) => SHORT_INTERVAL,
                _ => STATUS_INTERVAL,
            };
            let mut interval = if standing.held().is_empty() {
                STATUS_INTERVAL
            } else {
                SHORT_INTERVAL
            };
            asking.retain(|peer, _| others.contains(peer));
            for &peer in &others {
                interval = interval.min(interval_for(peer));
                let asked = asking.entry(peer).or_default();
                if asked.is_due(interval_for(peer))
                    && let Some(link) = peers.link(peer, Purpose::Raft)
                    && let Some(request) = standing.request(peer, self.base.store().journal())
                {
                    asked.run(leveret_host::spawn(
                        Arc::clone(&self).ask_status(link, request),
                    ));
                }
            }
            let unsaved = standing.unsaved();
            if unsaved.is_some() {
                interval = interval.min(SHORT_INTERVAL);
            }
            let is_awaited = (standing.has_unsaved_boot() && !self.groups.is_ready())
                || (was_recovering && !standing.is_recovering());
            let pause = if is_awaited {
                CONNECT_POLL_INTERVAL
            } else {
                STATUS_INTERVAL
            };
            if let Some(unsaved) = unsaved.filter(|_| saving.is_due(pause)) {
                saving.run(leveret_host::spawn_blocking(move || {
                    if let Err(error) = unsaved.save() {
                        tracing::debug!(%error, "cannot save the peers' progress; retrying");
                    }
                }));
            }
            let _ =
                tokio::time::timeout_at(beat_within(interval), state.review_due.notified()).await;
        }
    }

    async fn review_groups(&self, others: &[NodeId], was_recovering: &mut bool) {
        let standing = &self.state.standing;
        if standing.is_recovering() && !std::mem::replace(was_recovering, true) {
            tracing::warn!(
                "this node may lack data that it acknowledged, because its data directory is damaged or is an older copy; it does not vote until it has caught up. Keep all other nodes running"
            );
        }
        // A group that is being recreated or restored has no member for a moment.
        let has_all = self.holders.runs_all_replicas();
        let rafts: Vec<_> = self.groups.rafts().collect();
        let holders = |group| {
            let (topology, mut others) = (self.base.topology(), others.to_vec());
            let placed = topology.placed_group(group);
            others.retain(|peer| placed.is_none_or(|placed| placed.replica(*peer).is_some()));
            others
        };
        let peers: Vec<Vec<NodeId>> = rafts.iter().map(|raft| holders(raft.group())).collect();
        let mut reviews = Vec::new();
        for (raft, peers) in rafts.iter().zip(&peers) {
            reviews.push(standing.review(raft, peers));
        }
        join_all(reviews).await;
        let members: Vec<_> = rafts.iter().map(|r| (r.group(), r.member())).collect();
        let has_all = has_all && members.len() > self.groups.base_groups().len();
        if has_all {
            standing.finish_recovery(&members, self.base.store().journal());
        }
        if *was_recovering && !standing.would_restart_recovering() {
            *was_recovering = false;
            tracing::info!("this node has caught up in all groups, and votes again");
        }
    }
}
