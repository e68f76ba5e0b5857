//! The last known addresses of the cluster's members. A restarted node needs them to find its peers
//! before it has the metadata again.
//!
//! They are in the text file `members`, next to the identity. Its first line is
//! `leveret members 1`. Each further line has a member's node id, disk id (0 if unknown) and
//! `name@host:port`, separated by spaces. The file is replaced atomically.

use std::io;
use std::path::Path;

use leveret_bytes::NodeId;
use leveret_storage::disk::{Disk, small};

use crate::bootstrap::MEMBERS_MAX;
use crate::name::{NAME_BYTES_MAX, NodeAddress};
use crate::peers::Peer;

const FILE: &str = "members";
const HEAD: &str = "leveret members 1";
/// Maximum length of a line: two numbers, a name and a port.
const LINE_BYTES_MAX: usize = 2 * 21 + NAME_BYTES_MAX + 8;

/// Reads the member list in `dir`. Returns `None` if it was never written.
///
/// # Errors
/// The file cannot be read or is malformed.
pub fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Vec<Peer>>> {
    let bytes_max = HEAD.len() + 1 + (MEMBERS_MAX + 1) * LINE_BYTES_MAX;
    let Some(bytes) = small::read(disk, &dir.join(FILE), bytes_max)? else {
        return Ok(None);
    };
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the list of members is damaged");
    let text = String::from_utf8(bytes).map_err(|_| damaged())?;
    let mut lines = text.lines();
    if lines.next() != Some(HEAD) {
        return Err(damaged());
    }
    let place = |line: &str| {
        let mut words = line.split(' ');
        let (node, disk_id) = (
            words.next()?.parse().map(NodeId).ok()?,
            words.next()?.parse().ok()?,
        );
        let address = NodeAddress::parse(words.next()?, 0).ok()?;
        words.next().is_none().then_some(Peer {
            node,
            disk_id: Some(disk_id).filter(|i| *i > 0),
            address,
        })
    };
    let places = lines.map(|line| place(line).ok_or_else(damaged));
    places.collect::<io::Result<Vec<Peer>>>().map(Some)
}

/// Durably replaces the member list in `dir`, which must exist.
///
/// # Errors
/// An I/O error. A crash may then leave either the old or the new list.
pub fn write(disk: &dyn Disk, dir: &Path, places: &[Peer]) -> io::Result<()> {
    let mut text = format!("{HEAD}\n");
    for place in places.iter().take(MEMBERS_MAX + 1) {
        let disk_id = place.disk_id.unwrap_or(0);
        text.push_str(&format!("{} {disk_id} {}\n", place.node, place.address));
    }
    small::replace(disk, &dir.join(FILE), text.as_bytes())
}

#[cfg(test)]
mod tests {
    use leveret_bytes::NodeId;
    use leveret_storage::disk::sim::{Fault, SimDisk};

    use super::*;

    fn place(node: NodeId, disk_id: Option<u64>, address: &str) -> Peer {
        Peer {
            node,
            disk_id,
            address: NodeAddress::parse(address, 1).expect("an address"),
        }
    }

    #[test]
    fn last_written_members_survive_power_cut() {
        let dir = Path::new("cluster");
        let old = vec![
            place(NodeId(1), Some(7), "a@h:2"),
            place(NodeId(2), None, "b@[::1]:3"),
        ];
        let new = vec![place(NodeId(4), Some(u64::MAX), "c@h:4")];
        for cut in 1..10 {
            let disk = SimDisk::new();
            disk.create_dir_all(dir).expect("a folder");
            assert_eq!(read(&disk, dir).expect("no fault"), None);
            write(&disk, dir, &old).expect("no fault yet");
            disk.fail(cut, Fault::PowerCut);
            let done = write(&disk, dir, &new).is_ok();
            disk.crash(cut);
            let found = read(&disk, dir).expect("whole").expect("one of them");
            assert!(found == new || (found == old && !done), "{found:?}");
        }
    }

    #[test]
    fn malformed_member_list_is_rejected() {
        let dir = Path::new("cluster");
        for text in [
            "",
            "x\n",
            "leveret members 1\n1 2\n",
            "leveret members 1\n1 2 a@h:1 x\n",
        ] {
            let disk = SimDisk::new();
            disk.create_dir_all(dir).expect("a folder");
            small::replace(&disk, &dir.join(FILE), text.as_bytes()).expect("written");
            assert!(read(&disk, dir).is_err(), "{text:?}");
        }
    }
}
