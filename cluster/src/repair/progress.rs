//! The file `cluster/progress`: how far this node's journal and its peers' journals have come.
//!
//! ```text
//! version u8 | recovering u8 | disk id u64 | count u16 | of each: boot number u64, end u64 |
//! count u16 | of each: node id u64, mark | in version 2: applied members |
//! any number of: group u16 | CRC-32C of all before u32                        little-endian
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use bytes::BufMut;
use leveret_bytes::{GroupId, Location, NodeId};
use leveret_storage::disk::{Disk, small};

use super::lineage::AppliedMembers;
use super::message::{Mark, put_mark, take_mark};
use crate::ids::{Boot, DiskId};
use crate::raft::codec::{Malformed, Reader};

const FILE: &str = "progress";
const VERSION: u8 = 1;
/// The version of a file with applied members, which exist from data version 6.
const VERSION_APPLIED: u8 = 2;
const FILE_BYTES_MAX: usize = 1 << 16;
/// The number of boots that are remembered. A mark of an earlier boot is not checked.
const BOOTS_MAX: usize = 256;
/// The first entry of a new file. The disk sent no mark before it had the file, so a peer's mark of
/// any earlier boot shows that the disk is an older copy.
const ORIGIN: (Boot, Location) = (Boot(0), Location::ZERO);
/// The number of peers whose marks are remembered. The lowest node ids go first.
const MARKS_MAX: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// This node may have lost entries or votes that it acknowledged.
    pub(super) is_recovering: bool,
    pub(super) disk: DiskId,
    /// Each boot of this node, and the end of its journal as the next start found it.
    /// [`Location::NONE`] stands for a boot that is not over.
    pub(super) boots: Vec<(Boot, Location)>,
    /// The last mark of each peer.
    pub(super) marks: BTreeMap<NodeId, Mark>,
    /// While the node is recovering: the groups whose last entries damage may have destroyed.
    pub(super) unknown_tails: BTreeSet<GroupId>,
    /// The latest members that this node has applied, or has got with the order to rejoin.
    pub(super) applied: AppliedMembers,
}

impl Progress {
    /// Reads the file of the disk with this id. A damaged file may have said that the node is
    /// recovering, so it counts as one that does.
    pub(super) fn read(disk: &dyn Disk, dir: &Path, disk_id: DiskId) -> Progress {
        let empty = |is_recovering| Progress {
            is_recovering,
            disk: disk_id,
            boots: vec![ORIGIN],
            ..Progress::default()
        };
        match small::read(disk, &dir.join(FILE), FILE_BYTES_MAX) {
            Ok(None) => empty(false),
            Ok(Some(bytes)) => match Progress::decode(&bytes) {
                Ok(found) if found.disk == disk_id => found,
                found => empty(found.is_err()),
            },
            Err(_) => empty(true),
        }
    }

    pub(super) fn write(&self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        small::replace(disk, &dir.join(FILE), &self.encode())
    }

    /// Whether the file has recorded a boot.
    pub(super) fn has_boots(&self) -> bool {
        self.boots.iter().any(|boot| *boot != ORIGIN)
    }

    /// Records where the journal ended after the last boot, unless that is known.
    pub(super) fn end_boot(&mut self, end: Location) {
        if let Some((_, known @ Location::NONE)) = self.boots.last_mut() {
            *known = end;
        }
    }

    pub(super) fn begin_boot(&mut self, boot: Boot) {
        self.boots.push((boot, Location::NONE));
        self.keep_boots(BOOTS_MAX);
    }

    pub(super) fn keep_boots(&mut self, count: usize) {
        self.boots.drain(..self.boots.len().saturating_sub(count));
    }

    pub(super) fn witness(&mut self, peer: NodeId, mark: Mark) {
        self.marks.insert(peer, mark);
        if self.marks.len() > MARKS_MAX {
            self.marks.pop_first();
        }
    }

    /// Whether this node once made durable what its disk does not have. `mark` is what a peer
    /// remembers of it, and `durable` is the journal's durable location now.
    pub(super) fn contradicts(&self, mark: &Mark, durable: Location) -> bool {
        let is_remembered = self.boots.first().is_some_and(|(b, _)| *b <= mark.boot);
        if mark.disk != self.disk || !is_remembered {
            return false;
        }
        match self.boots.iter().find(|(boot, _)| *boot == mark.boot) {
            Some((_, Location::NONE)) => mark.durable > durable,
            Some((_, end)) => mark.durable > *end,
            None => true,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let has_applied = self.applied != AppliedMembers::default();
        let version = if has_applied {
            VERSION_APPLIED
        } else {
            VERSION
        };
        let mut out = vec![version, u8::from(self.is_recovering)];
        out.put_u64_le(self.disk.0);
        out.put_u16_le(self.boots.len() as u16);
        for (boot, end) in &self.boots {
            out.put_u64_le(boot.0);
            out.put_u64_le(end.0);
        }
        out.put_u16_le(self.marks.len() as u16);
        for (node, mark) in &self.marks {
            out.put_u64_le(node.0);
            put_mark(&mut out, Some(mark));
        }
        if has_applied {
            self.applied.put(&mut out);
        }
        for group in &self.unknown_tails {
            out.put_u16_le(group.0 as u16);
        }
        out.put_u32_le(crc32c::crc32c(&out));
        out
    }

    fn decode(bytes: &[u8]) -> Result<Progress, Malformed> {
        let (content, crc) = bytes.split_last_chunk::<4>().ok_or(Malformed(FILE))?;
        let reader = &mut Reader::new(content);
        let version = reader.u8(FILE)?;
        if *crc != crc32c::crc32c(content).to_le_bytes()
            || ![VERSION, VERSION_APPLIED].contains(&version)
        {
            return Err(Malformed(FILE));
        }
        let mut progress = Progress {
            is_recovering: reader.u8(FILE)? != 0,
            disk: DiskId(reader.u64(FILE)?),
            ..Progress::default()
        };
        for _ in 0..reader.u16(FILE)? {
            let (boot, end) = (Boot(reader.u64(FILE)?), reader.u64(FILE)?);
            progress.boots.push((boot, Location(end)));
        }
        for _ in 0..reader.u16(FILE)? {
            let node = NodeId(reader.u64(FILE)?);
            let mark = take_mark(reader)?;
            progress.marks.extend(mark.map(|mark| (node, mark)));
        }
        if version == VERSION_APPLIED {
            progress.applied = AppliedMembers::take(reader)?;
        }
        while let Ok(group) = reader.u16(FILE) {
            progress.unknown_tails.insert(GroupId(group.into()));
        }
        Ok(progress)
    }
}

/// Durably marks a member that has not started yet as recovering. A file that is damaged means that
/// already, and a node without the file has not run as a member.
pub(crate) fn require_recovery(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let bytes = small::read(disk, &dir.join(FILE), FILE_BYTES_MAX);
    let Ok(mut progress) = Progress::decode(&bytes.ok().flatten().unwrap_or_default()) else {
        return Ok(());
    };
    progress.is_recovering = true;
    progress.write(disk, dir)
}
