//! Planned changes of leader. They wait for the group's dead letters and due messages in flight,
//! which the next leader would repeat, and then for the commit of the queues' notes.

use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::MemberId;
use leveret_cluster::raft::group::GroupError;
use leveret_cluster::raft::node::NodeGroup;
use leveret_host::Age;
use leveret_replication::leader::{DeadLetterPause, Handover};

use crate::replicas::groups::HostedGroup;
use crate::replicas::leadership::Leadership;

/// The longest wait for all dead letters in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest wait for the next of them. Its target may be unavailable.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for the notes to commit. The group's clients wait meanwhile.
const NOTES_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// After this time, a leader whose transfer has failed serves again.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Transfers the leadership of `raft`, whose queue group is `queues`. If dead letters or notes
/// are in flight, it returns at once and leaves the transfer to a task.
pub(crate) async fn transfer(
    queues: Option<&HostedGroup>,
    raft: &Arc<NodeGroup>,
    to: MemberId,
) -> Result<(), GroupError> {
    let paused = queues.and_then(|it| Some((it.group.clone(), DeadLetterPause::begin(&it.group)?)));
    let Some((group, mut pause)) = paused else {
        return raft.transfer_leader(to).await;
    };
    let (raft, term) = (Arc::clone(raft), group.leader_term());
    // The leader freezes last, because dead letters can take seconds.
    let mut handover = match pause.outstanding() {
        0 => group.begin_handover(),
        _ => None,
    };
    let is_drained = handover.as_ref().is_some_and(Handover::is_drained);
    if is_drained {
        raft.transfer_leader(to)
            .await
            .inspect_err(|_| group.cancel_handover(term))?;
    }
    leveret_host::spawn(async move {
        if !is_drained {
            drain(std::slice::from_mut(&mut pause), || ()).await;
            if handover.is_none() && group.leader_term() == term {
                handover = group.begin_handover();
            }
            commit_notes(handover.as_slice(), || true).await;
            if group.leader_term() == term
                && let Err(error) = raft.transfer_leader(to).await
            {
                tracing::debug!(%error, "leadership stays");
            }
        }
        drop(raft);
        let until = leveret_host::now() + TRANSFER_TIMEOUT;
        while group.leader_term() == term && leveret_host::now() < until {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        group.cancel_handover(term);
    });
    Ok(())
}

/// Holds back the dead letters of a node that stops.
pub(crate) type Pauses = Vec<DeadLetterPause>;

/// Finishes the dead letters of a node that stops, and commits its queues' notes.
pub(super) async fn before_stop(leadership: &Leadership) -> Pauses {
    let Leadership {
        base,
        groups,
        detector,
        ..
    } = leadership;
    let pause = |hosted: &HostedGroup| DeadLetterPause::begin(&hosted.group);
    let mut pauses: Vec<_> = groups.all_groups().filter_map(pause).collect();
    // The node's timers have stopped, so nothing else proposes the settlements.
    let propose = || {
        for it in groups.all_groups() {
            it.group.with_leading_machine(base.now_ms(), |_, _| ());
        }
    };
    if detector.has_majority() {
        drain(&mut pauses, propose).await;
    }
    let freeze = |hosted: &HostedGroup| hosted.group.begin_handover();
    let handovers: Vec<_> = groups.all_groups().filter_map(freeze).collect();
    commit_notes(&handovers, || {
        propose();
        detector.has_majority()
    })
    .await;
    pauses
}

/// Waits until the frozen groups have committed their notes, or `poll` returns `false`.
async fn commit_notes(handovers: &[Handover], poll: impl Fn() -> bool) {
    let start = leveret_host::now();
    while !handovers.iter().all(Handover::is_drained) && start.age() < NOTES_TIMEOUT && poll() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the paused groups have no dead letters in flight, and calls `poll` meanwhile.
async fn drain(pauses: &mut [DeadLetterPause], poll: impl Fn()) {
    let (start, mut fewest) = (leveret_host::now(), usize::MAX);
    let mut progress_at = start;
    while let left @ 1.. = pauses
        .iter_mut()
        .map(DeadLetterPause::outstanding)
        .sum::<usize>()
    {
        if left < fewest {
            (fewest, progress_at) = (left, leveret_host::now());
        }
        if progress_at.age() >= PROGRESS_TIMEOUT || start.age() >= DRAIN_TIMEOUT {
            tracing::info!(
                "transferring a leadership with dead letters in flight; they may arrive twice"
            );
            return;
        }
        poll();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
