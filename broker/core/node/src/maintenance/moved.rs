//! Gives the space of moved queues back promptly, because further moves may wait for it.

use leveret_topology::MoveObstacle;

use crate::Base;

/// The rounds that checkpoint a removal, purge it from the log, and remove its segments.
const ROUNDS: u32 = 4;
/// While no move waits, rounds follow once moves have left this share of a segment behind.
const RELEASED_SHARE: u64 = 4;

/// The bytes that the journal can take before the disk alarm, or 0 while queues move. A move that
/// starts during a round does not know what that round will write.
pub(super) fn unreserved_bytes(base: &Base) -> u64 {
    let topology = base.topology();
    let moves = topology.moves();
    let mut obstacles = moves.wishes.values().map(|wish| &wish.obstacle);
    let may_start = obstacles.any(|obstacle| !matches!(obstacle, Some(MoveObstacle::NoRoom(_))));
    if may_start || !moves.open.is_empty() {
        return 0;
    }
    drop(topology);
    let limit_bytes = base.alarms().limits().disk_bytes();
    let headroom = base.store().journal().headroom(limit_bytes);
    headroom.unwrap_or(u64::MAX)
}

/// Watches the moves in the metadata.
#[derive(Default)]
pub(super) struct MoveWatch {
    /// `Moves::released_bytes` when rounds were last asked for, and whether a move waited then.
    settled: Option<(u64, bool)>,
    /// A move waits for space on some node, and on this node.
    is_waiting: bool,
    is_waiting_here: bool,
}

impl MoveWatch {
    /// Returns the number of rounds that are due now.
    pub(super) fn poll(&mut self, base: &Base) -> u32 {
        let topology = base.topology();
        let moves = topology.moves();
        let mut full = moves
            .wishes
            .values()
            .filter_map(|wish| match &wish.obstacle {
                Some(MoveObstacle::NoRoom(node)) => Some(node),
                _ => None,
            })
            .peekable();
        self.is_waiting = full.peek().is_some();
        self.is_waiting_here = full.any(|node| node == base.name());
        let now = (moves.released_bytes, self.is_waiting);
        let settled = self.settled.get_or_insert((now.0, false));
        let released = now.0.wrapping_sub(settled.0);
        settled.1 &= self.is_waiting;
        let is_due = released >= base.config.journal.segment_size_bytes / RELEASED_SHARE
            || self.is_waiting && *settled != now;
        if !is_due {
            return 0;
        }
        *settled = now;
        ROUNDS
    }

    /// Whether a move may be waiting for the space that the next round frees. A waiting move names
    /// only one of the nodes that lack room.
    pub(super) fn awaits_space(&self, is_round_owed: bool) -> bool {
        self.is_waiting_here || self.is_waiting && is_round_owed
    }
}
