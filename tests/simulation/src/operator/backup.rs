//! The procedures of `docs/operate/backup.md`, with the real `leveret backup` and `leveret
//! restore`.

use leveret_ctl::remote::Remote;
use tempfile::tempdir;
use tokio::sync::{mpsc, oneshot};

use super::archive::VHOST;
use super::{Procedure, commands};
use crate::kernel;
use crate::world::{NodeIndex, World};

pub(super) const OUTCOMES: [&str; 5] = [
    "backup",
    "restore of a virtual host",
    "resumed restore",
    "restore after a client has declared",
    "restore on an empty node",
];

/// The longest time that a request takes to reach the node. It lets faults fall between requests.
const LATENCY_MS: u64 = 200;

/// A complete backup.
pub(super) struct Backup {
    pub(super) file: Vec<u8>,
    /// The archived messages that were confirmed before it began.
    expected: Vec<u64>,
}

/// Runs `backup` or `restore` against `node`, on a real file with the content `file`. Returns
/// the file's content afterwards.
pub(crate) async fn run_tool(
    world: &World,
    node: NodeIndex,
    words: &[&str],
    file: &[u8],
    before_request: impl AsyncFn(),
) -> Result<Vec<u8>, String> {
    let name = words[0].to_owned();
    let dir = tempdir().expect("a temporary directory");
    let path = dir.path().join("backup").display().to_string();
    std::fs::write(&path, file).expect("a temporary file");
    let command = leveret_backup::commands()
        .into_iter()
        .find(|command| command.get_name() == name);
    let matches = command
        .expect("a command")
        .get_matches_from([words, &["--quiet", &path]].concat());
    let (sender, mut requests) = mpsc::unbounded_channel();
    let remote = Remote::with_transport(move |request, limit| {
        let (reply, replied) = oneshot::channel();
        let _ = sender.send((request, limit, reply));
        kernel::block_on(replied).expect("a reply")
    });
    world.note(format_args!("operator: {words:?} on n{node}"));
    let tool =
        world.spawn(async move { leveret_backup::run_through(Some(remote), &name, &matches) });
    while let Some((request, limit, reply)) = requests.recv().await {
        before_request().await;
        let own = world.clone();
        world.spawn(
            async move { drop(reply.send(commands::send(&own, node, request, limit).await)) },
        );
    }
    let result = tool
        .await
        .map_err(|failure| failure.text.replace(&path, "FILE").replace('\n', " "));
    world.note(format_args!("operator: {}: {result:?}", words[0]));
    result.map(|()| std::fs::read(&path).expect("a temporary file"))
}

impl Procedure {
    pub(super) async fn run_tool(
        &self,
        node: NodeIndex,
        words: &[&str],
        file: &[u8],
    ) -> Result<Vec<u8>, String> {
        let latency = async || self.pause(LATENCY_MS).await;
        run_tool(&self.world, node, words, file, latency).await
    }

    pub(super) async fn back_up(&self, words: &[&'static str]) -> Backup {
        // The backup must have these messages, even if its node has not applied them yet.
        let _ = self.add_to_archive(self.below(3), 0).await;
        let expected = self.operator.archive.expected();
        let file = self
            .insist("back up", async || {
                self.run_tool(self.member(), words, &[]).await
            })
            .await;
        if let Err(error) = self
            .run_tool(self.member(), &["restore", "--verify"], &file)
            .await
        {
            self.world.fail("a backup is invalid", error);
        }
        self.completed("backup");
        Backup { file, expected }
    }

    pub(super) async fn back_up_all(&self) {
        let backup = self.back_up(&["backup"]).await;
        self.operator.backup.replace(Some(backup));
    }

    pub(super) async fn restore(&self) {
        if self.one_in(2) {
            Box::pin(self.restore_one_queue()).await;
        } else {
            self.restore_archive().await;
        }
    }

    /// Backs the archive up, deletes it and restores it, while the other virtual hosts are in use.
    async fn restore_archive(&self) {
        let _members = self.world.lock_members().await;
        let backup = self.back_up(&["backup", "--vhost", VHOST]).await;
        self.insist("delete a virtual host", async || {
            match self.ctl(self.member(), &["delete_vhost", VHOST]).await {
                Err(error)
                    if !error.contains("does not exist") && !error.contains("no_such_vhost") =>
                {
                    Err(error)
                }
                _ => Ok(()),
            }
        })
        .await;
        let merges = self.one_in(2);
        if merges {
            self.insist("declare before a restore", async || {
                // An earlier attempt may have created the virtual host.
                let _ = self.ctl(self.member(), &["add_vhost", VHOST]).await;
                let permissions = ["set_permissions", "-p", VHOST, "guest", ".*", ".*", ".*"];
                self.ctl(self.member(), &permissions).await?;
                let declared = self.declare_archive().await;
                declared.map_err(|error| error.to_string())
            })
            .await;
        }
        let mut attempts = 0;
        self.insist("restore", async || {
            attempts += 1;
            match self
                .run_tool(self.member(), &["restore", "--yes"], &backup.file)
                .await
            {
                // The previous attempt has finished, and its last reply was lost.
                Err(error) if attempts > 1 && error.contains("already been restored") => Ok(()),
                result => result.map(drop),
            }
        })
        .await;
        self.completed(if merges {
            "restore after a client has declared"
        } else if attempts > 1 {
            "resumed restore"
        } else {
            "restore of a virtual host"
        });
    }

    /// Restores a backup of everything on a new standalone node. The cluster is not needed any more.
    pub(super) async fn restore_on_spare(&self, backup: Backup) {
        let mut nodes = self.world.nodes();
        let spare = nodes.pop().expect("a spare machine");
        nodes.into_iter().for_each(|node| self.world.kill(node));
        self.world.start(spare);
        self.insist("start an empty node", async || {
            self.ctl(spare, &["finalize_upgrade"]).await
        })
        .await;
        if let Err(error) = self
            .run_tool(spare, &["restore", "--yes", "--allow-drops"], &backup.file)
            .await
        {
            self.world.fail("an empty node refuses a backup", error);
        }
        self.verify_archive(spare, &backup.expected).await;
        self.completed("restore on an empty node");
    }
}
