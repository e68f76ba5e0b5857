//! Routine commands: replica changes, scrubs, the finalize of an upgrade, and reclaiming space.

use leveret_cluster::version::NEWEST;

use super::Procedure;

pub(super) const OUTCOMES: [&str; 8] = [
    "add_member",
    "delete_member",
    "grow",
    "shrink",
    "rebalance",
    "scrub",
    "finalize",
    "reclaim",
];

impl Procedure {
    pub(super) async fn change_replicas(&self) {
        let (via, target) = (self.member(), self.member());
        let Ok(queues) = self.ctl(via, &["list_queues", "name"]).await else {
            return;
        };
        let queue = self
            .pick(&Vec::from_iter(queues.lines()))
            .unwrap_or_default();
        let name = &self.world.name(target);
        let words: &[&str] = match self.below(7) {
            0 | 1 => &["add_member", queue, name],
            2 | 3 => &["delete_member", queue, name],
            4 => &["grow", name, if self.one_in(2) { "all" } else { "even" }],
            5 => &["shrink", name],
            _ => &["rebalance", "all"],
        };
        if matches!(words[0], "delete_member" | "shrink") {
            self.world.may_remove_replicas(target);
        }
        let _planned = self.planned(target);
        if self
            .ctl(via, &[words, &["--timeout", "10"]].concat())
            .await
            .is_ok()
        {
            self.completed(words[0]);
        }
    }

    pub(super) async fn scrub(&self) {
        let words = &["scrub", "--full-speed"][..=self.below(2) as usize];
        if self.ctl(self.member(), words).await.is_ok() {
            self.completed("scrub");
        }
    }

    pub(super) async fn finalize(&self) {
        let output = self.insist_on(&["finalize_upgrade"]).await;
        if !output.trim().ends_with(&format!("version {NEWEST}")) {
            self.world
                .fail("a finalize ends below the newest version", output);
        }
        self.completed("finalize");
    }

    /// Fills segments with messages, and purges all but those of the archive. The next checkpoints
    /// must then move these, and the clients' messages, out of the sparse segments.
    pub(super) async fn reclaim(&self) {
        if self.add_to_archive(20, 100 << 10).await.is_ok() {
            self.completed("reclaim");
        }
    }
}
