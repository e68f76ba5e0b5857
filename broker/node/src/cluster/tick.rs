//! The periodic task of the cluster runtime.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use leveret_cluster::METADATA_GROUP;
use leveret_cluster::grid::next_line;
use leveret_cluster::silence::FENCE;

use crate::cluster::ClusterNode;
use crate::cluster::disk_watchdog::Standstill;
use crate::cluster::failure_detector::Away;
use crate::cluster::rpc::frames::kind;
use crate::membership::generations::Word;
use crate::metadata::lease::Past;

/// Poll interval for conditions that should hold soon.
pub(crate) const LOOK: Duration = Duration::from_millis(50);
/// Interval of the slower checks: unknown leaders, lagging members, lost logs and the disk.
const ASK: Duration = Duration::from_millis(250);
/// Interval between renewals of the metadata lease. An expired lease is polled on every tick.
pub(super) const ASK_FENCE: Duration = Duration::from_millis(200);
/// Interval between checks of the leader balance.
const SPREAD: Duration = Duration::from_secs(1);

impl ClusterNode {
    /// Runs the periodic checks: lease, majority, group retries, relays, disk and leader balance.
    pub(crate) async fn look(self: Arc<Self>) {
        let mut standstill = Standstill::default();
        let mut spread = Instant::now();
        let mut away = Away::default();
        let mut asked = Instant::now();
        let mut fenced = Instant::now();
        let mut past = Past::default();
        let mut behind = BTreeSet::new();
        loop {
            tokio::time::sleep_until(next_line()).await;
            if fenced.elapsed() >= ASK_FENCE || !self.knows_metadata(self.now_ms()) {
                fenced = Instant::now();
                self.keep_fence();
            }
            past.count_unheard(&*self);
            if self.hears_majority() {
                *self.minority.lock() = None;
                self.release_lost(&mut away);
            } else {
                self.minority.lock().get_or_insert_with(Instant::now);
            }
            for mirrored in &self.groups {
                mirrored.group.retry();
            }
            for (group, slot) in self.orphans.take() {
                if let Some(session) = self.session(group) {
                    session.release(slot);
                }
            }
            self.tell_reach(&mut away);
            self.find_detours(&mut away.detours);
            if asked.elapsed() >= ASK {
                asked = Instant::now();
                self.ask_for_leaders();
                self.tell_behind(&mut behind);
                self.keep_generations(|group, generation, word| {
                    let kind = match word {
                        Word::Nothing => kind::HAS_NOTHING,
                        Word::Led => kind::LEADS_MANY,
                    };
                    self.broadcast(kind, group, &u64::from(generation).to_le_bytes());
                });
                self.watch_disk(&mut standstill);
                self.leave_unreadable().await;
            }
            let without = self.without_majority();
            let stalled = without >= FENCE;
            if self.stalled.swap(stalled, Ordering::AcqRel) != stalled
                && let Some(node) = self.node()
            {
                node.set_minority(stalled);
            }
            self.tell_down(&mut away);
            if let Some(leader) = self.metadata_leader()
                && self.refused.swap(false, Ordering::AcqRel)
            {
                self.announce(METADATA_GROUP, leader);
                self.led_by(METADATA_GROUP, leader, 0);
            }
            if spread.elapsed() >= SPREAD {
                spread = Instant::now();
                self.spread(false).await;
            }
        }
    }
}
