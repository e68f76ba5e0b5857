//! A node's persistent identity. It is written before any other cluster state and never reassigned
//! to another node.
//!
//! Layout of the file `cluster/identity` in the data directory:
//!
//! ```text
//!  0          8         12      13            14       15     16        32        48     56             64
//!  | magic    | version | phase | name length | groups | zero | cluster | journal | node | disk_id      | name | CRC-32C of all before
//!  | LEVIDENT | u32     | u8    | u8          | u8     | u8   | uuid    | uuid    | u64  | u64          |      | u32
//! ```
//!
//! Integers are little-endian. A group count of `QUEUE_GROUPS_DEFAULT` is written as zero. An
//! update writes a new file, syncs it, renames it and syncs the directory, so a crash leaves either
//! the old or the new identity intact.

use std::io;
use std::path::{Path, PathBuf};

use leveret_bytes::NodeId;
use leveret_storage::disk::{Disk, small};

use crate::QUEUE_GROUPS_DEFAULT;
use crate::name::{NAME_BYTES_MAX, NodeName};
use crate::raft::codec::{Malformed, Reader};
use crate::wire::hello::{ClusterId, random_u64};

const MAGIC: [u8; 8] = *b"LEVIDENT";
const VERSION: u32 = 1;
const FIXED_BYTES: usize = 64;
const FILE: &str = "identity";

/// A node's progress towards membership. Stored on disk: never renumber.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Phase {
    /// The node belongs to no cluster yet.
    Candidate = 1,
    /// The node has an id in a cluster that is bootstrapping.
    Planned = 2,
    /// The cluster's metadata lists the node as a member.
    Member = 3,
}

/// A node's persistent identity.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The node's progress towards membership.
    pub phase: Phase,
    /// The cluster's uuid; zero for a candidate.
    pub cluster: ClusterId,
    /// Queue groups per durability class, at least one. Fixed at bootstrap, and meaningless for a
    /// candidate.
    pub queue_groups: u8,
    /// The node id; zero for a candidate.
    pub node: NodeId,
    /// The disk id: random, and new for each empty data directory.
    pub disk_id: u64,
    /// The node's name.
    pub name: NodeName,
    /// [`leveret_storage::Journal::uuid`] of its journal.
    pub journal: [u8; 16],
}

/// An identity cannot be read, written or used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// An I/O operation failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The failed operation.
        action: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The identity file is corrupt.
    #[error("{} is damaged: {reason}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The decoding error.
        reason: Malformed,
    },
    /// The node is started under another name.
    #[error(
        "the data directory belongs to node {found}, but this node is named {asked}. Set \
         leveret.node_name to {found}, or use another data directory"
    )]
    Name {
        /// The stored name.
        found: NodeName,
        /// The configured name.
        asked: NodeName,
    },
    /// The journal is not the one that the identity was made with.
    #[error("{}: the journal in this data directory was replaced, or its files are missing. Restore \
         the whole directory, or replace the node", path.display())]
    Journal {
        /// The identity's file.
        path: PathBuf,
    },
}

impl Identity {
    /// A candidate with a new disk id, not written yet.
    ///
    /// # Errors
    /// The system's random source failed.
    pub fn candidate(name: NodeName, journal: [u8; 16]) -> io::Result<Identity> {
        Ok(Identity {
            phase: Phase::Candidate,
            cluster: [0; 16],
            queue_groups: QUEUE_GROUPS_DEFAULT,
            node: NodeId(0),
            disk_id: random_u64()?,
            name,
            journal,
        })
    }

    /// Reads the identity in `dir`, or writes a new candidate identity if there is none.
    ///
    /// # Errors
    /// See [`IdentityError`]. The stored name and journal must match the arguments.
    pub fn open(
        disk: &dyn Disk,
        dir: &Path,
        name: &NodeName,
        journal: [u8; 16],
    ) -> Result<Identity, IdentityError> {
        let path = dir.join(FILE);
        let Some(identity) = Identity::read(disk, dir)? else {
            let candidate =
                Identity::candidate(name.clone(), journal).map_err(failed("make", &path))?;
            candidate.write(disk, dir)?;
            return Ok(candidate);
        };
        if identity.name != *name {
            return Err(IdentityError::Name {
                found: identity.name,
                asked: name.clone(),
            });
        }
        if identity.journal != journal {
            return Err(IdentityError::Journal { path });
        }
        Ok(identity)
    }

    /// Reads the identity in `dir`; `None` if there is none.
    ///
    /// # Errors
    /// The file cannot be read or is damaged.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Identity>, IdentityError> {
        let path = dir.join(FILE);
        let bytes = small::read(disk, &path, FIXED_BYTES + NAME_BYTES_MAX + 4)
            .map_err(failed("read", &path))?;
        let Some(bytes) = bytes else {
            return Ok(None);
        };
        let damaged = |reason| IdentityError::Damaged { path, reason };
        Identity::decode(&bytes).map(Some).map_err(damaged)
    }

    /// Durably replaces the identity in `dir`, creating the directory if needed.
    ///
    /// # Errors
    /// An I/O error. A crash may then leave either the old or the new identity.
    pub fn write(&self, disk: &dyn Disk, dir: &Path) -> Result<(), IdentityError> {
        let path = dir.join(FILE);
        disk.create_dir_all(dir).map_err(failed("make", dir))?;
        small::replace(disk, &path, &self.encode()).map_err(failed("write", &path))
    }

    /// Encodes the identity file.
    pub fn encode(&self) -> Vec<u8> {
        let name = self.name.as_str().as_bytes();
        let mut out = Vec::with_capacity(FIXED_BYTES + name.len() + 4);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        let groups = match self.queue_groups {
            QUEUE_GROUPS_DEFAULT => 0,
            groups => groups,
        };
        out.extend_from_slice(&[self.phase as u8, name.len() as u8, groups, 0]);
        out.extend_from_slice(&self.cluster);
        out.extend_from_slice(&self.journal);
        out.extend_from_slice(&self.node.to_le_bytes());
        out.extend_from_slice(&self.disk_id.to_le_bytes());
        out.extend_from_slice(name);
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes an identity file.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Identity, Malformed> {
        let (rest, crc) = bytes
            .split_last_chunk()
            .ok_or(Malformed("it is too short"))?;
        if crc32c::crc32c(rest) != u32::from_le_bytes(*crc) {
            return Err(Malformed("its checksum is wrong"));
        }
        let what = "its format is unknown to this version";
        let mut reader = Reader::new(rest);
        let version = VERSION.to_le_bytes();
        if reader.take(what)? != MAGIC || reader.take(what)? != version {
            return Err(Malformed(what));
        }
        let phase = match reader.u8(what)? {
            1 => Phase::Candidate,
            2 => Phase::Planned,
            3 => Phase::Member,
            _ => return Err(Malformed(what)),
        };
        let length = usize::from(reader.u8(what)?);
        let queue_groups = match reader.u8(what)? {
            0 => QUEUE_GROUPS_DEFAULT,
            QUEUE_GROUPS_DEFAULT => return Err(Malformed(what)),
            groups => groups,
        };
        if reader.u8(what)? != 0 {
            return Err(Malformed(what));
        }
        let (cluster, journal) = (reader.take(what)?, reader.take(what)?);
        let node = NodeId(reader.u64(what)?);
        let disk_id = reader.u64(what)?;
        let name = reader.rest();
        let named = phase == Phase::Candidate;
        if name.len() != length || named != (cluster == [0; 16]) || named != (node.0 == 0) {
            return Err(Malformed(what));
        }
        let name = std::str::from_utf8(name).ok().map(NodeName::parse);
        let Some(Ok(name)) = name else {
            return Err(Malformed("its node name is invalid"));
        };
        Ok(Identity {
            phase,
            cluster,
            queue_groups,
            node,
            disk_id,
            name,
            journal,
        })
    }
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_path_buf();
    move |source| IdentityError::Io {
        action,
        path,
        source,
    }
}

/// The CLI commands that change a node's identity. The process restarts after each, and no other
/// command that changes the node's state runs beside them.
pub const RESTARTING_COMMANDS: &[&str] = &[
    "join_cluster",
    "force_standalone_boot",
    "reset",
    "force_reset",
];

#[cfg(test)]
mod tests {
    use super::*;
    use leveret_storage::disk::sim::{Fault, SimDisk};

    fn identity(phase: Phase, disk_id: u64) -> Identity {
        let candidate = phase == Phase::Candidate;
        Identity {
            phase,
            cluster: if candidate { [0; 16] } else { [7; 16] },
            queue_groups: 3,
            node: if candidate { NodeId(0) } else { NodeId(2) },
            disk_id,
            name: NodeName::parse("rabbit@host-2").expect("a name"),
            journal: *b"a journal's uuid",
        }
    }

    #[test]
    fn layout_is_stable() {
        let bytes = identity(Phase::Planned, 0x0102).encode();
        assert_eq!(bytes[..16], *b"LEVIDENT\x01\0\0\0\x02\x0d\x03\0");
        assert_eq!(
            bytes[48..64],
            [2, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]
        );
        assert_eq!(bytes[64..77], *b"rabbit@host-2");
        assert_eq!(bytes.len(), 81);
        assert_eq!(
            Identity::decode(&bytes),
            Ok(identity(Phase::Planned, 0x0102))
        );
    }

    #[test]
    fn zero_group_count_decodes_as_eight() {
        let mut earlier = identity(Phase::Member, 5);
        earlier.queue_groups = 0;
        let read = Identity::decode(&earlier.encode()).expect("an identity");
        assert_eq!(read.queue_groups, 8);
    }

    #[test]
    fn bit_flips_and_truncations_are_detected() {
        let whole = identity(Phase::Member, 5).encode();
        for bit in 0..whole.len() * 8 {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Identity::decode(&bytes).is_err(), "bit {bit}");
        }
        for cut in 0..whole.len() {
            assert!(Identity::decode(&whole[..cut]).is_err(), "cut {cut}");
        }
    }

    #[test]
    fn power_cut_leaves_old_or_new_identity() {
        let dir = Path::new("data/cluster");
        let (old, new) = (identity(Phase::Candidate, 5), identity(Phase::Planned, 5));
        let mut seen = [0; 2];
        for first in [false, true] {
            for cut in 1..12 {
                for seed in 0..60 {
                    let disk = SimDisk::new();
                    if !first {
                        old.write(&disk, dir).expect("no fault yet");
                    }
                    disk.fail(cut, Fault::PowerCut);
                    let done = new.write(&disk, dir).is_ok();
                    disk.crash(seed);
                    let read = Identity::read(&disk, dir).expect("whole");
                    assert!(
                        read.as_ref() == Some(&new) || !done,
                        "a written one was lost"
                    );
                    match &read {
                        Some(read) if *read == new => seen[1] += 1,
                        Some(read) => assert!(!first && *read == old),
                        None => assert!(first),
                    }
                    seen[0] += usize::from(read.as_ref() == Some(&old));
                    new.write(&disk, dir).expect("the next try");
                    assert_eq!(
                        Identity::read(&disk, dir).expect("whole"),
                        Some(new.clone())
                    );
                }
            }
        }
        assert!(seen[0] > 50 && seen[1] > 50, "{seen:?}");
    }

    #[test]
    fn failing_writes_and_syncs_are_errors() {
        let dir = Path::new("c");
        for fault in [Fault::Sync, Fault::Write(io::ErrorKind::StorageFull)] {
            let disk = SimDisk::new();
            identity(Phase::Candidate, 1)
                .write(&disk, dir)
                .expect("no fault yet");
            disk.fail(1, fault);
            assert!(identity(Phase::Planned, 1).write(&disk, dir).is_err());
            let read = Identity::read(&disk, dir).expect("whole");
            assert_eq!(read, Some(identity(Phase::Candidate, 1)));
        }
    }

    #[test]
    fn identity_is_bound_to_name_and_journal() {
        let (disk, dir) = (SimDisk::new(), Path::new("c"));
        let name = NodeName::parse("a@h").expect("a name");
        let first = Identity::open(&disk, dir, &name, [1; 16]).expect("a new one");
        disk.crash(1);
        let again = Identity::open(&disk, dir, &name, [1; 16]).expect("the same one");
        assert_eq!(first, again);
        let other = NodeName::parse("b@h").expect("a name");
        let wrong = Identity::open(&disk, dir, &other, [1; 16]);
        assert!(matches!(wrong, Err(IdentityError::Name { .. })));
        let wrong = Identity::open(&disk, dir, &name, [2; 16]);
        assert!(matches!(wrong, Err(IdentityError::Journal { .. })));
        let empty = SimDisk::new();
        let wiped = Identity::open(&empty, dir, &name, [1; 16]).expect("a new one");
        assert_ne!(wiped.disk_id, first.disk_id);
    }
}
