//! Fetches log entries and messages that this node cannot read, and serves those of its peers.
//!
//! Each request has a connection of its own, so a large answer delays no other traffic.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use leveret_body_store::damage::visit_messages;
use leveret_bytes::{GroupId, NodeId, QueueId};
use leveret_cluster::bootstrap::message::kind;
use leveret_cluster::is_placed;
use leveret_cluster::name::NodeAddress;
use leveret_cluster::peers::{PeerState, Peers};
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::repair::message::{Fetch, Report, put_committed, take_committed};
use leveret_cluster::repair::table::{Action, Finding, Message, decide};
use leveret_cluster::repair::{Supplied, Unread, answer_as_outsider, proven_entries};
use leveret_queue::Seq;
use leveret_replication::leader::Copies;
use leveret_storage::checkpoint;
use leveret_storage::disk::HostDisk;

use crate::recovery::peer_repair::{AnswerError, Repair};
use crate::replicas::groups::electable::LogEnd;
use crate::replicas::groups::member_ids::generation;

/// Timeout for one request. An answer may hold the largest message.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause after a round in which no peer supplied an entry.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Limit on the unapplied entries that one answer examines.
const UNAPPLIED_BYTES_MAX: usize = 256 << 20;

/// Sends a request to all of `nodes`, and returns their answers in the same order.
pub(super) async fn ask_all(
    peers: &Peers,
    nodes: &[NodeAddress],
    request: &[u8],
) -> Vec<Option<Bytes>> {
    let ask = |address| peers.ask(address, kind::FETCH, request.to_vec(), REQUEST_TIMEOUT);
    let answers = join_all(nodes.iter().map(ask)).await.into_iter();
    answers.map(|answer| Some(answer.ok()?.1)).collect()
}

/// The number after the last message of `queue` in the entries that are not applied, or 0 without
/// one. Returns `None` if the entries are too many or cannot be read. Blocks.
fn unapplied_end(raft: &NodeGroup, queue: QueueId) -> Option<Seq> {
    let (figures, log) = (raft.figures(), raft.log());
    let (mut end, mut bytes) = (0, 0);
    // The log can grow during the scan.
    let is_stored = |index: &u64| *index < log.with_index(|log| log.next_index());
    for index in (figures.applied_index + 1..).take_while(is_stored) {
        let at = log.with_index(|log| log.location_of(index))?;
        let record = log.journal().read(at).ok()?;
        bytes += record.payload.len();
        if bytes > UNAPPLIED_BYTES_MAX {
            return None;
        }
        visit_messages(&record, &mut |id, seq, _| {
            if id == queue {
                end = seq.saturating_add(1).max(end);
            }
        });
    }
    Some(end)
}

/// The outcome of fetching one range of messages.
#[derive(Debug, Default)]
pub(crate) struct Restored {
    /// The number of messages that have a good copy on this node again.
    pub(crate) messages: u64,
    /// The messages that no member can read.
    pub(crate) lost: Vec<Range<Seq>>,
}

impl Repair {
    /// Whether this node has no replica of a group. A starting node goes by its disk, because its
    /// metadata may be unable to catch up without the peer that asks. Blocks.
    fn lacks_replica(&self, group: GroupId) -> bool {
        if self.groups.is_ready() {
            return self.holders.is_outside(group);
        }
        let dir = self.base.config.node.data_dir.join("checkpoints");
        is_placed(group)
            && self.groups.rafts().all(|raft| raft.group() != group)
            && checkpoint::list(&HostDisk, &dir)
                .is_ok_and(|names| !names.contains(&format!("group-{group}")))
    }

    /// Answers a peer's request for entries or messages. Blocks.
    pub(crate) fn answer_fetch(&self, request: &[u8]) -> Result<Vec<u8>, AnswerError> {
        let running = |group| {
            let raft = self.groups.rafts().find(|raft| raft.group() == group);
            raft.ok_or(AnswerError::GroupNotRunning(group))
        };
        match Fetch::decode(request)? {
            Fetch::Entries(wanted) if self.lacks_replica(wanted.group) => Ok(answer_as_outsider()),
            Fetch::Entries(wanted) => {
                let raft = running(wanted.group)?;
                let state = &self.state;
                let salvage = state.repaired.as_ref().map(|(salvage, _)| &**salvage);
                Ok(state
                    .standing
                    .answer_entries(&raft, salvage, (&wanted, request)))
            }
            Fetch::Messages { group, queue, seqs } => {
                let (raft, committed) = (running(group)?, take_committed(request));
                let hosted = self.groups.hosted(group).ok_or(AnswerError::NoQueues)?;
                let copies = if raft.awaits_snapshot() && !committed.is_empty() {
                    // This member will never apply its further entries, so it answers from them.
                    let (log, proven) = (raft.log(), proven_entries(raft.log(), &committed));
                    let entries =
                        proven.filter_map(|index| log.with_index(|log| log.location_of(index)));
                    hosted.group.copies_with_unapplied(queue, seqs, entries)?
                } else {
                    // An entry that is not applied yet may hold a good copy.
                    let first = unapplied_end(&raft, queue).unwrap_or(Seq::MAX);
                    hosted.group.copies_and_missing(queue, seqs, first)?
                };
                Ok(copies.encode())
            }
            Fetch::Report { group } => {
                let raft = running(group)?;
                if self.groups.is_listed(&self.base.topology(), &raft) {
                    Ok(Report::of(&raft).encode())
                } else {
                    Err(AnswerError::BeingReplaced(group))
                }
            }
        }
    }

    /// Sends a request to a group's other holders that are reachable. Returns the answers with
    /// their senders, and whether every other member has answered.
    async fn ask_members(&self, group: GroupId, request: &[u8]) -> (Vec<(NodeId, Bytes)>, bool) {
        let mut others = self.directory.peers(&self.base.topology());
        if let Some(placed) = self.base.topology().placed_group(group) {
            others.retain(|peer| placed.replica(peer.node).is_some());
        }
        others.retain(|peer| peer.node != self.groups.id());
        let members = others.len();
        let peers = self.rpc.peers();
        others.retain(|peer| peers.state(peer.node).0 == PeerState::Up);
        let addresses: Vec<_> = others.iter().map(|peer| peer.address.clone()).collect();
        let answers = others.iter().zip(ask_all(peers, &addresses, request).await);
        let answers = answers.filter_map(|(peer, answer)| Some((peer.node, answer?)));
        let answers: Vec<_> = answers.collect();
        let is_everyone = answers.len() == members;
        (answers, is_everyone)
    }

    /// Whether the replica that `peer` runs now has a more recent log than `raft`. A peer's status
    /// does not show that, because it can describe a replica that the peer has since deleted.
    pub(super) async fn is_ahead_now(&self, peer: NodeId, raft: &NodeGroup) -> bool {
        let (group, own) = (raft.group(), Report::of(raft));
        let request = Fetch::Report { group }.encode();
        let (answers, _) = self.ask_members(group, &request).await;
        let answer = answers.iter().find(|(sender, _)| *sender == peer);
        let report = answer.and_then(|(_, answer)| Report::decode(answer).ok());
        report.is_some_and(|report| report.is_ahead_of(&own))
    }

    /// Like [`Self::ask_members`]. Blocks: do not call on a runtime thread.
    pub(crate) fn ask_members_blocking(
        self: &Arc<Self>,
        group: GroupId,
        request: Vec<u8>,
    ) -> (Vec<(NodeId, Bytes)>, bool) {
        let (sender, answers) = crossbeam_channel::unbounded();
        let this = Arc::clone(self);
        leveret_host::spawn_on(self.rpc.runtime(), async move {
            sender.send(this.ask_members(group, &request).await)
        });
        leveret_host::sync::receive(&answers, Duration::MAX).unwrap_or_default()
    }

    /// Asks the reachable holders of a group where their logs end. Blocks.
    pub(crate) fn log_ends(self: &Arc<Self>, group: GroupId) -> BTreeMap<NodeId, LogEnd> {
        let request = Fetch::Report { group }.encode();
        let own = self.answer_fetch(&request).ok();
        let (mut answers, _) = self.ask_members_blocking(group, request);
        answers.extend(own.map(|own| (self.groups.id(), own.into())));
        let current = generation(&self.base.topology(), group);
        let ends = answers.into_iter().filter_map(|(holder, answer)| {
            let report = Report::decode(&answer).ok()?;
            Some((holder, report.into_log_end(current)?))
        });
        ends.collect()
    }

    /// Replaces this node's unreadable copies of the messages `seqs` of a queue with its peers'.
    /// Blocks.
    pub(crate) fn restore_messages(
        self: &Arc<Self>,
        (group, queue): (GroupId, QueueId),
        mut seqs: Range<Seq>,
    ) -> Restored {
        let mut restored = Restored::default();
        let Some(hosted) = self.groups.hosted(group) else {
            return restored;
        };
        while !seqs.is_empty() {
            // The local read settles what is still missing, and bounds the size of one step.
            let Ok(own) = hosted.group.copies(queue, seqs.clone()) else {
                break;
            };
            let Some(first) = own.unreadable.first().map(|range| range.start) else {
                seqs.start = own.end;
                continue;
            };
            let wanted = first..own.end;
            let mut committed = hosted.group.entries_holding(queue, wanted.clone());
            if let Some(raft) = hosted.raft.get() {
                committed.extend(raft.log().with_index(|log| log.purged()));
                committed.extend(raft.covered().applied);
            }
            let mut request = Fetch::Messages {
                group,
                queue,
                seqs: wanted,
            }
            .encode();
            put_committed(&mut request, committed);
            let (answers, is_everyone) = self.ask_members_blocking(group, request);
            let count = answers.len();
            let answers = answers.iter().filter_map(|(_, a)| Copies::decode(a).ok());
            let mut answers: Vec<Copies> = answers.filter(|answer| answer.end > first).collect();
            if answers.is_empty() && !is_everyone {
                break;
            }
            let end = answers.iter().fold(own.end, |end, a| end.min(a.end));
            let stored = match hosted.group.restore_copies(queue, &own, &answers) {
                Ok(messages) => messages,
                Err(error) => {
                    tracing::debug!(group = group.0, %error, "cannot store fetched messages; retrying");
                    break;
                }
            };
            restored.messages += stored;
            // An answer may list a message as missing that arrived while it was read.
            let facts = Message {
                is_supplied: stored > 0,
                all_answered: is_everyone && answers.len() == count,
            };
            if decide(Finding::Message(facts)) == Action::SetAside {
                answers.push(own);
                restored.lost.extend(Copies::unreadable_in_all(&answers));
            }
            seqs.start = end;
        }
        restored
    }

    /// The task that fetches the log entries that readers wait for.
    pub(crate) async fn fetch_entries(self: Arc<Self>) {
        let state = &self.state;
        if let Some((_, salvaged)) = &state.repaired {
            self.report_repair(salvaged);
        }
        loop {
            state.wanted.notified().await;
            let fetched = join_all(self.groups.rafts().map(|raft| self.fetch_unread(raft))).await;
            if !fetched.contains(&true) {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns whether any entry was fetched.
    async fn fetch_unread(&self, raft: Arc<NodeGroup>) -> bool {
        let Some(unread) = Unread::take(&raft) else {
            return false;
        };
        let group = raft.group();
        let (answers, _) = self.ask_members(group, &unread.request()).await;
        match unread.supply(&raft, &answers) {
            Supplied::Entries(entries) => {
                let what = format!("{entries} log entries of group {group} from a replica");
                self.damage.note_repaired(&what, 0);
                return true;
            }
            Supplied::PurgedBy(voter) if matches!(raft.role(), Role::Leading { .. }) => {
                let _ = raft.transfer_leader(voter).await;
            }
            Supplied::Applied(index) => {
                if let Err(error) = raft.purge_for_snapshot(index).await {
                    tracing::debug!(group = group.0, %error, "the unreadable log entries stay");
                }
            }
            Supplied::PurgedBy(_) | Supplied::Nothing => {}
            Supplied::NeedsRestart => self.base.stop().request(&format!(
                "a log entry of group {group} is damaged, and the other nodes have purged it or never received it. The next start repairs the group from their replicas"
            )),
        }
        false
    }
}
