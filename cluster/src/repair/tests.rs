use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::{GroupId, Location, MemberId, NodeId, QueueId};
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::SimDisk;
use leveret_storage::{RecordHeader, RecordKind};

use super::entries::{can_cut_uncommitted, holders_answers, peers_have_all_commits};
use super::log::PiecedLog;
use super::message::{Fetch, Mark, Offered, Report, Status};
use super::progress::Progress;
use super::standing::{Standing, demand};
use super::table::Action;
use crate::ids::{Boot, DiskId};
use crate::raft::checkpoint::Head;
use crate::raft::codec::encode_body;
use crate::raft::types::Term;
use crate::raft::types::{
    Body, LeaderId, LogId, Membership, StoredMembership, Vote, log_id, member_id, with_admission,
};

const PAYLOAD: &[u8] = &[1, 42];

/// A log whose checkpoint has applied entry 1 of term 1.
fn log() -> PiecedLog {
    let head = Head {
        applied: Some(log_id(Term(1), 1)),
        ..Head::default()
    };
    PiecedLog::new(head, Bytes::new(), Location::ZERO, false)
}

fn replay(log: &mut PiecedLog, term: Term, index: u64, payload: Option<&[u8]>) {
    replay_in(GroupId(256), log, term, index, payload);
}

fn replay_in(group: GroupId, log: &mut PiecedLog, term: Term, index: u64, payload: Option<&[u8]>) {
    let header = RecordHeader {
        kind: RecordKind::Entry,
        flags: 0,
        group,
        index,
        term: term.0,
        len: 2,
        durable: Location::ZERO,
    };
    assert!(log.replay(&header, Location::new(1, 4096), payload));
}

fn offer(entries: &[(u64, u64)]) -> Offered {
    let entry = |(term, index): &(u64, u64)| (log_id(Term(*term), *index), Some(PAYLOAD.into()));
    let offered = Offered {
        entries: entries.iter().map(entry).collect(),
        ..Offered::default()
    };
    Offered::decode(&offered.encode().into()).expect("an answer")
}

fn may_cut(log: &PiecedLog, answers: &[Offered], all_answered: bool) -> bool {
    log.action(answers, all_answered, false) == Action::Cut
}

fn whole(last: LogId) -> Offered {
    Offered {
        is_whole: true,
        last: Some(last),
        ..Offered::default()
    }
}

#[test]
fn only_copy_is_completed_across_a_lost_change_of_term() {
    let mut log = log();
    for (term, index) in [(1, 2), (3, 5), (4, 6)] {
        log.interrupt();
        replay(&mut log, Term(term), index, Some(PAYLOAD));
    }
    assert_eq!(log.lost_entry(&[]), None);
    assert!(log.link_over(0, None) && !log.link_over(0, None));
    assert!(log.link_across_terms(&[]));
    for lost in [log_id(Term(1), 4), log_id(Term(1), 3)] {
        assert!(!log.link_across_terms(&[]));
        assert_eq!(log.lost_entry(&[]), Some(lost));
        log.replace(lost, PAYLOAD.into());
    }
    assert_eq!(log.chain().map(|ids| ids.len()), Ok(5));
}

/// A log that has lost the entries 3 and 4, and with them the start of term 3.
fn log_with_lost_change_of_term() -> PiecedLog {
    let mut log = log();
    replay_in(GroupId(544), &mut log, Term(1), 2, Some(PAYLOAD));
    log.interrupt();
    replay_in(GroupId(544), &mut log, Term(3), 5, Some(PAYLOAD));
    log
}

/// Simulation seed 43897. The peer has discarded its log of a transient group after a power cut.
#[test]
fn lost_change_of_term_is_completed_if_the_peer_has_an_empty_log() {
    let mut log = log_with_lost_change_of_term();
    let empty = [Offered {
        is_whole: true,
        ..Offered::default()
    }];
    assert!(!may_cut(&log, &empty, true));
    assert!(log.link_across_terms(&empty));
    for lost in [log_id(Term(1), 4), log_id(Term(1), 3)] {
        assert_eq!(log.lost_entry(&empty), Some(lost));
        log.replace(lost, PAYLOAD.into());
    }
    assert_eq!(log.wanted(), None);
}

#[test]
fn guessed_term_continues_the_latest_log_of_the_peers() {
    let mut log = log_with_lost_change_of_term();
    let recreated = Offered {
        generation: 1,
        ..Offered::default()
    };
    for peer in [
        whole(log_id(Term(3), 5)),
        whole(log_id(Term(4), 3)),
        whole(log_id(Term(1), 5)),
        recreated,
    ] {
        assert!(!log.link_across_terms(&[peer]));
    }
    let behind = [whole(log_id(Term(1), 2)), whole(log_id(Term(2), 3))];
    assert!(log.link_across_terms(&behind));
    assert_eq!(log.lost_entry(&behind), Some(log_id(Term(2), 4)));
}

#[test]
fn guessed_term_ignores_a_tail_that_an_applied_entry_has_replaced() {
    let mut log = log_with_lost_change_of_term();
    let stale = [whole(log_id(Term(2), 1))];
    assert!(log.link_across_terms(&stale));
    assert_eq!(log.wanted(), Some(log_id(Term(1), 4)));
}

#[test]
fn purge_beyond_the_log_shows_that_a_later_checkpoint_is_lost() {
    for (index, is_short) in [(2, false), (100, true)] {
        let mut log = log();
        replay(&mut log, Term(1), 2, Some(PAYLOAD));
        let purge = RecordHeader {
            kind: RecordKind::Purge,
            flags: 0,
            group: GroupId(256),
            index,
            term: 1,
            len: 0,
            durable: Location::ZERO,
        };
        assert!(log.replay(&purge, Location::new(1, 8192), Some(&[])));
        assert_eq!(log.ends_before_checkpoint(), is_short);
    }
}

#[test]
fn only_a_joint_membership_that_leaves_this_member_is_completed() {
    let appended = |configs: &[&[u64]]| {
        let mut log = log();
        log.head.member = MemberId(1);
        let configs = configs
            .iter()
            .map(|ids| ids.iter().copied().map(MemberId).collect());
        log.complete_shrink(&Membership::new_with_defaults(configs.collect(), []));
        log.chain().expect("a whole log")
    };
    assert_eq!(appended(&[&[1, 2], &[1]]), [log_id(Term(1), 2)]);
    assert!(appended(&[&[1, 2], &[2]]).is_empty());
    assert!(appended(&[&[1], &[1, 2]]).is_empty());
    assert!(appended(&[&[1]]).is_empty());
}

#[test]
fn damaged_payload_is_fetched_by_its_id() {
    let mut log = log();
    replay(&mut log, Term(1), 2, None);
    replay(&mut log, Term(2), 3, Some(PAYLOAD));
    assert_eq!(log.wanted(), Some(log_id(Term(1), 2)));
    assert_eq!(log.add(&offer(&[(1, 2)])), 1);
    assert_eq!(
        log.chain(),
        Ok(vec![log_id(Term(1), 2), log_id(Term(2), 3)])
    );
}

#[test]
fn damage_that_hides_a_truncation_does_not_splice_two_logs() {
    let mut log = log();
    replay(&mut log, Term(1), 2, Some(PAYLOAD));
    replay(&mut log, Term(1), 3, Some(PAYLOAD));
    // Lost here: a truncation after entry 2, and entry 3 of term 2.
    log.interrupt();
    replay(&mut log, Term(2), 4, Some(PAYLOAD));
    assert_eq!(log.wanted(), Some(log_id(Term(2), 4)));
    assert_eq!(log.add(&offer(&[(2, 4), (2, 3), (1, 2)])), 1);
    let chain = vec![log_id(Term(1), 2), log_id(Term(2), 3), log_id(Term(2), 4)];
    assert_eq!(log.chain(), Ok(chain));
}

#[test]
fn entries_are_given_up_only_if_the_peers_have_all_that_may_be_committed() {
    let mut log = log();
    replay(&mut log, Term(1), 2, Some(PAYLOAD));
    replay(&mut log, Term(1), 3, None);
    replay(&mut log, Term(1), 4, Some(PAYLOAD));
    let (behind, ahead) = (whole(log_id(Term(1), 2)), whole(log_id(Term(1), 9)));
    let damaged = Offered {
        is_whole: false,
        ..ahead.clone()
    };
    let leader = Offered {
        leads: true,
        ..ahead.clone()
    };
    assert!(!may_cut(&log, &[], true));
    assert!(!may_cut(&log, &[behind.clone(), damaged.clone()], true));
    assert!(!may_cut(&log, std::slice::from_ref(&ahead), false));
    assert!(may_cut(&log, &[leader], false));
    assert!(may_cut(&log, &[ahead, damaged], true));
    assert!(may_cut(&log, &[behind.clone(), behind], true));
    log.give_up();
    assert_eq!(log.chain(), Ok(vec![log_id(Term(1), 2)]));
}

#[test]
fn only_voter_does_not_cut_its_log_for_outsiders_or_a_lagging_learner() {
    let mut log = log();
    replay(&mut log, Term(1), 2, None);
    replay(&mut log, Term(1), 3, Some(PAYLOAD));
    let outsider = Bytes::from(super::answer_as_outsider());
    let (holders, is_everyone) = holders_answers(&[outsider.clone(), outsider], 2);
    assert!(is_everyone && !may_cut(&log, &holders, true));
    assert_eq!(log.lost_entry(&holders), Some(log_id(Term(1), 2)));

    log.head.member = member_id(NodeId(1), 0);
    log.head.membership = StoredMembership::new(None, report(1, (1, 1), 1).membership);
    assert!(!may_cut(&log, &[whole(log_id(Term(1), 1))], true));
    assert!(may_cut(&log, &[whole(log_id(Term(1), 3))], true));
}

#[test]
fn voter_that_was_left_alone_after_its_checkpoint_does_not_cut_its_log() {
    let (own, removed) = (member_id(NodeId(1), 0), member_id(NodeId(2), 0));
    let members = |voters| Membership::new_with_defaults(vec![voters], []);
    let shrink = encode_body(&Body::Membership(members([own].into())));
    // In the placed group, the change of members is damaged too.
    for (group, shrink) in [(256, Some(&shrink[..])), (288, None)] {
        let mut log = log();
        log.head.member = own;
        log.head.membership = StoredMembership::new(None, members([own, removed].into()));
        replay_in(GroupId(group), &mut log, Term(1), 2, shrink);
        replay_in(GroupId(group), &mut log, Term(1), 3, None);
        replay_in(GroupId(group), &mut log, Term(1), 4, Some(PAYLOAD));
        let shorter = [whole(log_id(Term(1), 2))];
        assert!(!may_cut(&log, &shorter, true), "group {group}");
        assert_eq!(log.lost_entry(&shorter), Some(log_id(Term(1), 3)));
        assert!(may_cut(&log, &[whole(log_id(Term(2), 3))], true));
    }
}

#[test]
fn entry_is_replaced_only_by_the_longest_log_and_if_no_peer_has_applied_it() {
    let mut log = log();
    replay(&mut log, Term(1), 2, None);
    replay(&mut log, Term(1), 3, Some(PAYLOAD));
    let damaged = |first, last| Offered {
        first,
        last: Some(log_id(Term(1), last)),
        ..Offered::default()
    };
    let lost = |peer: Offered| log.lost_entry(&[whole(log_id(Term(1), 1)), peer]);
    assert_eq!(lost(damaged(2, 3)), Some(log_id(Term(1), 2)));
    assert_eq!(lost(damaged(2, 4)), None);
    assert_eq!(lost(damaged(3, 3)), None);
    assert_eq!(lost(whole(log_id(Term(1), 2))), None);
    assert_eq!(log.after(log_id(Term(1), 2)), [log_id(Term(1), 3)]);
    log.replace(log_id(Term(1), 2), PAYLOAD.into());
    assert_eq!(log.wanted(), None);
}

#[test]
fn mark_contradicts_only_a_disk_that_went_back() {
    let at = |offset| Location::new(1, offset);
    let mut progress = Progress::default();
    progress.begin_boot(Boot(10));
    progress.end_boot(at(500));
    progress.end_boot(at(900));
    progress.begin_boot(Boot(30));
    let contradicts = |disk, boot, offset| {
        let durable = at(offset);
        progress.contradicts(
            &Mark {
                disk: DiskId(disk),
                boot: Boot(boot),
                durable,
            },
            at(700),
        )
    };
    assert!(!contradicts(0, 10, 500) && !contradicts(0, 30, 700));
    assert!(contradicts(0, 10, 508) && contradicts(0, 30, 708));
    assert!(
        contradicts(0, 20, 100),
        "a boot that this disk has not seen"
    );
    assert!(!contradicts(0, 5, 900), "a boot before the record begins");
    assert!(!contradicts(1, 20, 900), "another disk");
}

#[test]
fn copy_from_before_the_first_progress_file_is_recognised() {
    let (disk, dir) = (SimDisk::new(), Path::new("cluster"));
    let mut progress = Progress::read(&disk, dir, DiskId(7));
    assert!(!progress.has_boots());
    progress.begin_boot(Boot(30));
    let mark = Mark {
        disk: DiskId(7),
        boot: Boot(20),
        durable: Location::new(1, 4096),
    };
    assert!(progress.contradicts(&mark, Location::new(2, 0)));

    let disk = Arc::new(disk);
    for has_run in [false, true] {
        let standing = Standing::open(
            disk.clone(),
            dir,
            (NodeId(1), 7, 30),
            Location::ZERO,
            has_run,
            true,
        );
        let admits = standing.admits(
            (GroupId(256), member_id(NodeId(1), 0)),
            member_id(NodeId(2), 0),
            None,
        );
        assert_eq!(admits, !has_run);
    }
}

#[test]
fn damaged_progress_file_starts_a_recovery() {
    let (disk, dir) = (SimDisk::new(), Path::new("cluster"));
    disk.create_dir_all(dir).expect("a folder");
    let mut progress = Progress::read(&disk, dir, DiskId(7));
    progress.begin_boot(Boot(1));
    progress.applied.boots.insert(NodeId(1), 1);
    progress.write(&disk, dir).expect("written");
    assert_eq!(Progress::read(&disk, dir, DiskId(7)), progress);
    assert!(!progress.is_recovering);
    assert!(disk.flip_bit(&dir.join("progress"), 100));
    assert!(Progress::read(&disk, dir, DiskId(7)).is_recovering);
}

fn report(nodes: u64, (term, leader): (u64, u64), last: u64) -> Report {
    let voters: BTreeSet<MemberId> = (1..=nodes).map(|node| member_id(NodeId(node), 0)).collect();
    let members: BTreeMap<MemberId, ()> = voters.iter().map(|id| (*id, ())).collect();
    let voted_for = member_id(NodeId(leader), 0);
    Report {
        group: GroupId(256),
        generation: 0,
        vote: Vote {
            leader_id: LeaderId {
                term: Term(term),
                voted_for,
            },
            committed: true,
        },
        last: Some(log_id(Term(term), last)),
        membership: Membership::new(vec![voters], members).expect("a membership"),
    }
}

#[test]
fn node_exits_for_an_uncommitted_entry_only_if_its_next_start_can_cut_it() {
    let exits = |group, nodes, lacking: &[u64]| {
        let membership = report(nodes, (1, 1), 1).membership;
        let lacking = lacking.iter().copied().map(NodeId).collect();
        can_cut_uncommitted(
            (group, member_id(NodeId(1), 0)),
            &membership,
            (&lacking, false),
        )
    };
    assert!(exits(GroupId(256), 2, &[2]) && exits(GroupId(288), 3, &[2, 3]));
    assert!(!exits(GroupId(256), 3, &[2]), "node 3 may have the entry");
    assert!(!exits(GroupId(256), 1, &[2]), "an only voter commits alone");
    assert!(
        !exits(GroupId(288), 2, &[2]),
        "node 2 cannot elect a leader"
    );
}

/// The answer of `member`, whose log ends at `index` and names these sets of voters.
fn answer(member: MemberId, index: u64, configs: &[&[MemberId]]) -> Offered {
    let configs = configs.iter().map(|ids| ids.iter().copied().collect());
    let offered = Offered {
        members: Some((member, Membership::new_with_defaults(configs.collect(), []))),
        ..whole(log_id(Term(1), index))
    };
    Offered::decode(&offered.encode().into()).expect("an answer")
}

/// Simulation seed 1024294. Node 2 has discarded its log of a non-durable group after a power cut.
#[test]
fn discarded_log_of_a_voter_does_not_prevent_the_cut_of_an_uncommitted_entry() {
    let voters @ [own, two, three, four] = [1, 2, 3, 4].map(|node| member_id(NodeId(node), 0));
    let mut log = log();
    log.head.member = own;
    replay_in(GroupId(544), &mut log, Term(1), 2, None);
    let rebooted = || answer(member_id(NodeId(2), 1), 0, &[]);
    let lagging = |member, voters: &[MemberId]| answer(member, 1, &[voters]);

    let of_four = [rebooted(), lagging(three, &voters), lagging(four, &voters)];
    assert!(may_cut(&log, &of_four, true));
    assert!(!may_cut(&log, &of_four[..2], true), "node 4 may have it");
    let of_three = [rebooted(), lagging(three, &[own, two, three])];
    assert!(!may_cut(&log, &of_three, true), "two voters can commit");
}

#[test]
fn peers_prove_the_end_of_the_commits_only_if_all_other_voters_answer() {
    let [own, two, three] = [1, 2, 3].map(|node| member_id(NodeId(node), 0));
    let proves = |answers: &[Offered]| peers_have_all_commits(own, answers);
    assert!(proves(&[answer(two, 5, &[&[own, two]])]));
    assert!(!proves(&[whole(log_id(Term(1), 5))]), "an earlier release");
    assert!(!proves(&[answer(two, 5, &[&[own, two, three]])]));
    let shrinking = answer(two, 6, &[&[own, two], &[own]]);
    assert!(!proves(&[shrinking]), "this member may commit alone");
    let added_again = answer(with_admission(two, 2), 5, &[&[own, two]]);
    assert!(!proves(&[added_again]), "the voter has deleted its log");
    let stale = answer(three, 4, &[&[own, three]]);
    assert!(!proves(&[stale, answer(two, 9, &[&[own]])]));
}

#[test]
fn recovery_needs_all_other_voters_or_a_majority_with_the_leader() {
    let floor = |nodes, leader, answered: &[u64]| {
        let reports = answered.iter();
        let reports =
            reports.map(|peer| (NodeId(*peer), vec![report(nodes, (2, leader), 10 + peer)]));
        let demanded = demand(
            NodeId(1),
            &report(nodes, (1, 1), 5),
            &reports.collect(),
            &[],
        );
        demanded.map(|(vote, floor)| (vote.leader_id.term, floor))
    };
    assert_eq!(floor(3, 2, &[2]), None);
    assert_eq!(
        floor(3, 2, &[2, 3]),
        Some((Term(2), Some(log_id(Term(2), 13))))
    );
    assert_eq!(floor(5, 2, &[2, 3]), None);
    assert_eq!(floor(5, 5, &[2, 3, 4]), None);
    assert_eq!(
        floor(5, 2, &[2, 3, 4]),
        Some((Term(2), Some(log_id(Term(2), 14))))
    );
}

#[test]
fn floor_ignores_the_uncommitted_entries_of_a_learner() {
    let floor = |voters, leader| {
        let peer = |last| vec![report(voters, (2, leader), last)];
        let reports = [(NodeId(2), peer(11)), (NodeId(3), peer(12))]
            .into_iter()
            .collect();
        demand(NodeId(1), &report(voters, (1, 1), 5), &reports, &[])?.1
    };
    assert_eq!(
        floor(2, 1),
        Some(log_id(Term(2), 11)),
        "node 3 is a learner"
    );
    assert_eq!(floor(3, 1), Some(log_id(Term(2), 12)), "node 3 votes");
    assert_eq!(floor(2, 3), Some(log_id(Term(2), 12)), "node 3 still leads");
    assert_eq!(
        floor(1, 1),
        Some(log_id(Term(2), 12)),
        "node 1 committed alone"
    );
}

#[test]
fn truncated_messages_are_refused() {
    let status = Status {
        reports: vec![report(3, (2, 1), 7)],
        ..Status::default()
    };
    let fetch = Fetch::Messages {
        group: GroupId(256),
        queue: QueueId(3),
        seqs: 4..9,
    };
    assert_eq!(Status::decode(&status.encode()), Ok(status.clone()));
    assert_eq!(Fetch::decode(&fetch.encode()), Ok(fetch.clone()));
    let cuts = |bytes: Vec<u8>| (0..bytes.len()).map(move |end| Bytes::from(bytes[..end].to_vec()));
    assert!(cuts(status.encode()).all(|cut| Status::decode(&cut).is_err()));
    assert!(cuts(fetch.encode()).all(|cut| Fetch::decode(&cut).is_err()));
    assert!(cuts(offer(&[(1, 3), (1, 2)]).encode()).all(|cut| Offered::decode(&cut).is_err()));
}
