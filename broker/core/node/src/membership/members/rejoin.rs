//! Makes an older copy a member again, after it could commit without its cluster.
//!
//! Its logs may have the cluster's terms and indexes with other content, so none of them can stay.
//! They may also hold confirmed messages, so none is deleted. Each step can be repeated after a
//! crash:
//!
//! 1. `order` writes the file `cluster/rejoin`, and the process restarts.
//! 2. [`set_aside`] moves the store to `set-aside/TIME`, a data directory that starts by itself.
//! 3. `Order::adopt` gives the new, empty store the member's identity.
//! 4. `Order::finish` makes the node recovering, records the loss and deletes the file. It also
//!    saves the roster's membership, so that the node follows no other copy.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leveret_cluster::address_book;
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::repair::Standing;
use leveret_cluster::wire::hello::random;
use leveret_storage::disk::{Disk, HostDisk, small};

use super::admit::peers_of;
use super::roster::Roster;
use crate::Base;
use crate::base::data_dir::set_aside::{FOLDER, copy_durably, folder, move_store, unused_number};
use crate::base::data_dir::{Cause, DataDirError, forced_file, join_file, reset};
use crate::recovery::local_damage::Damage;

const FILE: &str = "cluster/rejoin";
const FILE_BYTES_MAX: usize = 1 << 18;

fn failed(data_dir: &Path, error: Cause) -> DataDirError {
    DataDirError::SetAside(data_dir.into(), error)
}

/// The content of the file.
pub(crate) struct Order {
    /// Where the old data go.
    folder: PathBuf,
    roster: Roster,
}

/// Makes the node stop serving, and restart as the member that `roster` lists under its name.
pub(super) async fn order(base: Arc<Base>, roster: Roster) {
    if !base.stop().begin_rejoin() {
        return;
    }
    tracing::error!(
        "this node's data are a copy from before its cluster changed its members; it moves them \
         to the folder set-aside, and restarts to rejoin. Any messages that it has confirmed \
         since it started from that copy are not in the cluster. Run `leveret ctl check_damage`"
    );
    let written = leveret_host::spawn_blocking(move || {
        let data_dir = &base.config.node.data_dir;
        match write(data_dir, base.now_ms(), &roster) {
            Ok(()) => base.stop().request_rejoin(base.serving_state().presence()),
            Err(error) => base
                .stop()
                .request(&failed(data_dir, error.into()).to_string()),
        }
    });
    let _ = written.await;
}

fn write(data_dir: &Path, now_ms: u64, roster: &Roster) -> io::Result<()> {
    let number = unused_number(data_dir, now_ms)?;
    let mut bytes = [&number.to_le_bytes()[..], &roster.encode()].concat();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    HostDisk.create_dir_all(&data_dir.join("cluster"))?;
    small::replace(&HostDisk, &data_dir.join(FILE), &bytes)
}

/// Moves the store aside if that was ordered. Call at every start, before the store is opened.
///
/// # Errors
/// A file cannot be moved, or another process uses the data. The next start continues.
pub fn set_aside(data_dir: &Path) -> Result<(), DataDirError> {
    let Some(order) = Order::read(data_dir)? else {
        return Ok(());
    };
    let _lock = reset::lock(data_dir)?;
    order.move_store(data_dir).map_err(|e| failed(data_dir, e))
}

impl Order {
    /// Reads the order in a data directory, if there is one.
    pub(crate) fn read(data_dir: &Path) -> Result<Option<Order>, DataDirError> {
        let decode = |bytes: Vec<u8>| {
            let (content, crc) = bytes.split_last_chunk()?;
            let (number, roster) = content.split_first_chunk()?;
            (*crc == crc32c::crc32c(content).to_le_bytes()).then_some(Order {
                folder: folder(data_dir, u64::from_le_bytes(*number)),
                roster: Roster::decode(roster).ok()?,
            })
        };
        let path = data_dir.join(FILE);
        let bytes = small::read(&HostDisk, &path, FILE_BYTES_MAX);
        let bytes = bytes.map_err(|error| DataDirError::io(&path, error))?;
        let damaged = || DataDirError::DamagedOrder(path.clone());
        bytes
            .map(|bytes| decode(bytes).ok_or_else(damaged))
            .transpose()
    }

    fn move_store(&self, data_dir: &Path) -> Result<(), Cause> {
        let (disk, cluster) = (&HostDisk, data_dir.join("cluster"));
        let identity = Identity::read(disk, &cluster)?.filter(|it| it.phase != Phase::Candidate);
        let members: Vec<_> = self.roster.cluster.addresses().map(|(_, a)| a).collect();
        if disk.kind(&self.folder)?.is_none() {
            let partial = self.folder.with_extension("partial");
            move_store(data_dir, &partial)?;
            if let Some(identity) = &identity {
                // The old data start as a new cluster of one, which cannot disturb this one.
                let old = partial.join("cluster");
                let mut own = peers_of(&self.roster.cluster);
                own.retain(|peer| peer.node == identity.node);
                identity.write(disk, &old)?;
                for name in ["boot", "power"] {
                    copy_durably(&cluster.join(name), &old.join(name))?;
                }
                address_book::write(disk, &old, &own)?;
                join_file::write(disk, &old, &members)?;
                forced_file::write(disk, &old, &random()?)?;
            }
            disk.rename(&partial, &self.folder)?;
        }
        disk.sync_dir(&data_dir.join(FOLDER))?;
        if identity.is_none() {
            // This file makes a node without a list start in cluster mode.
            join_file::write(disk, &cluster, &members)?;
        }
        Ok(())
    }

    /// Gives the node's empty store the identity and the peers of the member.
    pub(crate) fn adopt(&self, base: &Base) -> Result<(), DataDirError> {
        let data_dir = &base.config.node.data_dir;
        let (dir, cluster) = (data_dir.join("cluster"), &self.roster.cluster);
        let adopt = || -> Result<(), Cause> {
            let own = self.roster.member(base.name());
            let own = own.ok_or("the cluster has no member with this node's name")?;
            let known = Identity::read(&HostDisk, &dir)?.filter(|it| it.node == own.node);
            let identity = Identity {
                phase: Phase::Member,
                cluster: cluster.cluster,
                queue_groups: cluster.queue_groups,
                node: own.node,
                disk_id: known.map_or(own.disk_id, |known| known.disk_id),
                name: own.name.clone(),
                journal: base.store().journal().uuid(),
            };
            address_book::write(&HostDisk, &dir, &peers_of(cluster))?;
            Ok(identity.write(&HostDisk, &dir)?)
        };
        adopt().map_err(|error| failed(data_dir, error))
    }

    /// Completes the order. Call before the groups start, which must not vote with empty logs.
    pub(crate) fn finish(
        self,
        base: &Base,
        damage: &Damage,
        standing: &Arc<Standing>,
    ) -> Result<(), DataDirError> {
        let data_dir = &base.config.node.data_dir;
        let finish = || -> Result<(), Cause> {
            standing.require_recovery();
            standing.replace_applied(self.roster.applied);
            standing
                .unsaved()
                .map_or(Ok(()), |unsaved| unsaved.save())?;
            let folder = self.folder.display();
            damage.note_loss(format!("any messages that only an older copy of this node had: they can be recovered from {folder}"))?;
            HostDisk.remove(&data_dir.join(FILE))?;
            Ok(HostDisk.sync_dir(&data_dir.join("cluster"))?)
        };
        finish().map_err(|error| failed(data_dir, error))
    }
}
