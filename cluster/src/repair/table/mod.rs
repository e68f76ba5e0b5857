//! The recovery table: what a replica does, given what it knows about its disk and its peers.
//!
//! Callers gather the facts of one [`Finding`], and carry out the [`Action`] that [`decide`] returns.
//! The rows do not overlap, so their order has no meaning. A test checks that for every input, and
//! writes the rows that need an operator into `docs/operate/damage.md`.

mod facts;
#[cfg(test)]
mod tests;

pub use facts::{
    Cover, Finding, Gap, Log, Logged, Member, Message, Peer, Reports, Roster, UnreadableEntry,
    Voters,
};

use super::Hold;

/// What a replica does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Continue as before.
    Continue,
    /// Change nothing, and ask again.
    Wait,
    /// Discard the log from its first gap, and recover.
    Cut,
    /// Replace the missing entry with a filler, and record the loss.
    GiveUp,
    /// Exit, so that the next start cuts the log.
    Restart,
    /// Transfer the leadership to the peer that has purged the entry.
    HandOver,
    /// Purge the log, so that followers get a snapshot.
    Purge,
    /// Record the loss, and remove the messages that every holder lists as unreadable.
    SetAside,
    /// Refuse the peer's Raft requests.
    Refuse,
    /// Follow a leader, but neither vote nor start elections.
    Follow,
    /// Follow, and vote only for candidates whose log reaches the floor.
    VoteAboveFloor,
    /// Follow and vote, but start no elections.
    Vote,
    /// Follow, vote and start elections.
    Campaign,
    /// Start to recover: ask the peers for their votes and logs.
    Recover,
    /// Record the loss, and start the group's next generation from the most recent log.
    Inherit,
    /// Connect to the new members, and catch up.
    CatchUp,
    /// Move the store aside, and recover with empty logs.
    Rejoin,
}

/// Defines [`decide`] and, for the test, the same rows as data.
macro_rules! table {
    ($($situation:literal $(, operator: $case:literal, $effect:literal, $advice:literal)?; $pattern:pat => $action:ident,)+) => {
        /// The action for a finding.
        #[inline]
        pub fn decide(finding: Finding) -> Action {
            match finding {
                $($pattern => Action::$action,)+
            }
        }

        #[cfg(test)]
        const ROWS: &[tests::Row] = &[$(tests::Row {
            situation: $situation,
            operator: &[$([$case, $effect, $advice])?],
            matches: |finding| matches!(finding, $pattern),
            action: Action::$action,
        },)+];
    };
}

table! {
    "The group is non-durable and the host has lost power, so the node will discard this log.";
    Finding::Gap(Gap { cover: Cover::NotNeeded, .. }) => Cut,
    "A leader with a majority has a log that is at least as recent.";
    Finding::Gap(Gap { cover: Cover::Leader, .. }) => Cut,
    "No such leader answers, and a peer that may have the only good copy is down.",
    operator: "A starting node finds part of its journal damaged or missing. A node that is down may have the only good copy.",
        "Waits, and changes nothing.",
        "Start the other nodes.";
    Finding::Gap(Gap { cover: Cover::Peers | Cover::None, all_answered: false, .. }) => Wait,
    "All peers have answered, and their logs have every committed entry.";
    Finding::Gap(Gap { cover: Cover::Peers, all_answered: true, .. }) => Cut,
    "All peers have answered, and the missing entry may be committed.",
    operator: "A starting node finds part of its journal damaged or missing. No other node has that part, and it may hold confirmed messages.",
        "Waits, and changes nothing.",
        "Run `leveret check --repair` on the node, or restore a backup.";
    Finding::Gap(Gap { cover: Cover::None, all_answered: true, may_lose: false }) => Wait,
    "The missing entry may be committed, and the operator has run `leveret check --repair`.";
    Finding::Gap(Gap { cover: Cover::None, all_answered: true, may_lose: true }) => GiveUp,

    "A peer has supplied a copy.";
    Finding::UnreadableEntry(UnreadableEntry { is_supplied: true, .. }) => Continue,
    "The entry is not applied here, and a peer has purged it or no other voter has received it.";
    Finding::UnreadableEntry(UnreadableEntry { is_supplied: false, is_applied: false, can_cut: true, .. }) => Restart,
    "The entry is not applied here, and a peer that is down may have it.",
    operator: "A running node cannot read a change that it has yet to apply. A node that is down may have a good copy.",
        "Waits, and changes nothing.",
        "Start the other nodes.";
    Finding::UnreadableEntry(UnreadableEntry { is_supplied: false, is_applied: false, can_cut: false, .. }) => Wait,
    "The entry is applied here, and a current voter has purged it.";
    Finding::UnreadableEntry(UnreadableEntry { is_supplied: false, is_applied: true, has_successor: true, .. }) => HandOver,
    "The entry is applied here, and no current voter has purged it.";
    Finding::UnreadableEntry(UnreadableEntry { is_supplied: false, is_applied: true, has_successor: false, .. }) => Purge,

    "A holder has supplied a copy.";
    Finding::Message(Message { is_supplied: true, .. }) => Continue,
    "A holder that may have the only good copy is down.",
    operator: "A message cannot be read. A node that is down may have the only good copy.",
        "Waits, and changes nothing.",
        "Start that node, or remove it with `forget_cluster_node`.";
    Finding::Message(Message { is_supplied: false, all_answered: false }) => Wait,
    "All holders have answered, and none has a copy that is intact and known to be committed.",
    operator: "A message cannot be read. All nodes with a replica of its queue have answered, and none has a usable copy.",
        "Removes the message from its queue, and reports it as lost.",
        "Check the disks, then run `leveret ctl acknowledge_damage`.";
    Finding::Message(Message { is_supplied: false, all_answered: true }) => SetAside,

    "The peer has not said yet what it remembers of this node's disk.";
    Finding::Member(Member { peer: Peer::Unheard, .. }) => Refuse,
    "The peer lacks a committed membership, or this node has forked from it.";
    Finding::Member(Member { peer: Peer::Outdated, .. }) => Refuse,
    "The node may have lost data, and too few voters have reported their logs.",
    operator: "The node may have lost data, and too few other nodes have answered to tell how much.",
        "Waits, and does not count towards a majority.",
        "Start the other nodes. If one is lost for good, run `force_standalone_boot` on an intact node.";
    Finding::Member(Member { peer: Peer::Trusted, log: Log::AwaitsReports, .. }) => Refuse,
    "The log may name outdated voters.";
    Finding::Member(Member { peer: Peer::Trusted, log: Log::BelowFloor | Log::Whole, hold: Some(Hold::Votes), .. }) => Follow,
    "The node may have lost data, and its log is below the floor.";
    Finding::Member(Member { peer: Peer::Trusted, log: Log::BelowFloor, hold: None | Some(Hold::Elections), .. }) => VoteAboveFloor,
    "The log is whole, but may lack some of the current voters.";
    Finding::Member(Member { peer: Peer::Trusted, log: Log::Whole, hold: Some(Hold::Elections), .. }) => Vote,
    "The log is whole, but the node is outdated or has no status from a majority.";
    Finding::Member(Member { peer: Peer::Trusted, log: Log::Whole, hold: None, is_confirmed: false }) => Vote,
    "The log is whole, and a majority has confirmed that.";
    Finding::Member(Member { peer: Peer::Trusted, log: Log::Whole, hold: None, is_confirmed: true }) => Campaign,

    "This is the group's only replica, and it is an older copy or has lost its last entries.",
    operator: "The node has a queue's only replica, which is an older copy or has lost its last records.",
        "Reports the loss. The queue continues with the messages that remain.",
        "Check the disk, then run `leveret ctl acknowledge_damage`.";
    Finding::Voters(Voters { only_replica_went_back: true, .. }) => Inherit,
    "The node recovers, not all holders have reported, and no known log names the current voters.";
    Finding::Voters(Voters { only_replica_went_back: false, reports: Reports::NoCurrentLog, .. }) => Follow,
    "The only voter has lost entries, and the holder of the most recent log has not started its replica.";
    Finding::Voters(Voters { only_replica_went_back: false, reports: Reports::HeirNotStarted, .. }) => Follow,
    "The only voter has lost entries, and the other holders are learners.";
    Finding::Voters(Voters { only_replica_went_back: false, reports: Reports::OnlyVoterWentBack, .. }) => Inherit,
    "The log names all current voters.";
    Finding::Voters(Voters { only_replica_went_back: false, reports: Reports::NotNeeded | Reports::Enough, logged: Logged::AllVoters }) => Campaign,
    "The log names only this node, although the group has grown.";
    Finding::Voters(Voters { only_replica_went_back: false, reports: Reports::NotNeeded, logged: Logged::OnlyItself }) => Recover,
    "The log names only this node, and the node recovers.";
    Finding::Voters(Voters { only_replica_went_back: false, reports: Reports::Enough, logged: Logged::OnlyItself }) => Vote,
    "The log names other voters, but not all.";
    Finding::Voters(Voters { only_replica_went_back: false, reports: Reports::NotNeeded | Reports::Enough, logged: Logged::TooFew }) => Vote,

    "The roster's membership is not later than this node's.";
    Finding::Roster(Roster { is_later: false, .. }) => Continue,
    "This node can have committed entries without the cluster, and the sender can restore it.",
    operator: "The node started from a copy that is older than a change of the cluster's members, and may have confirmed messages without the cluster.",
        "Moves its data to the folder `set-aside`, and gets the cluster's data.",
        "Recover the messages in the folder `set-aside`, if you need them.";
    Finding::Roster(Roster { is_later: true, has_forked: true, can_restore: true, .. }) => Rejoin,
    "This node can have committed entries without the cluster, and the sender cannot restore it.";
    Finding::Roster(Roster { is_later: true, has_forked: true, can_restore: false, .. }) => Wait,
    "A fork is possible, but cannot be proven until both nodes have applied their logs.";
    Finding::Roster(Roster { is_later: true, has_forked: false, may_have_forked: true, .. }) => Wait,
    "This node has only missed a change of members.";
    Finding::Roster(Roster { is_later: true, has_forked: false, may_have_forked: false, .. }) => CatchUp,
}
