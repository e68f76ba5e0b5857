//! The file system interface for a node's data. `leveret-storage` has the implementations.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

/// The disk of the simulated host, if this thread has entered one.
pub fn simulated() -> Option<Arc<dyn Disk>> {
    crate::current().map(|host| host.disk())
}

/// The type of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    /// A regular file of this many bytes.
    File(u64),
    /// A symbolic link.
    Link,
    /// A directory or a special file.
    Other,
}

/// The size and free space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The free space available to this process.
    pub available_bytes: u64,
    /// The size of the file system.
    pub total_bytes: u64,
}

/// An exclusive lock on a directory, released on drop.
pub trait DirLock: Send + Sync {}

/// A file system. The files and directories that it creates are [private](crate::private).
pub trait Disk: Send + Sync + 'static {
    /// Durably creates the directory and its parents.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Returns the names of the regular files in `dir`, in arbitrary order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates an empty file for reading and writing. Fails with `AlreadyExists` if it exists.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file or a directory, replacing `to`. The change is durable only after
    /// [`Disk::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Unlinks a file. Open handles and mappings stay valid. The change is durable only after
    /// [`Disk::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes the directory entries of `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Returns the size and free space of the file system that holds `dir`.
    fn space(&self, dir: &Path) -> io::Result<Space>;
    /// Locks the directory. Fails with `WouldBlock` if another process holds the lock.
    fn lock(&self, dir: &Path) -> io::Result<Box<dyn DirLock>>;
    /// Like [`Disk::open`], without the need for write permission.
    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.open(path)
    }
    /// Like [`Disk::list`], but also returns links and special files.
    fn list_with_links(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.list(dir)
    }
    /// The type of the entry at `path`, or `None` if there is none. Does not follow a link.
    fn kind(&self, _path: &Path) -> io::Result<Option<EntryKind>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// An open file.
#[allow(
    clippy::len_without_is_empty,
    reason = "the length needs a system call, which can fail"
)]
pub trait DiskFile: Send + Sync {
    /// Returns the file's size in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Extends the file with zeros and reserves the disk space. Returns `false` if the file system
    /// cannot reserve space ahead of a write.
    fn allocate(&self, len: u64) -> io::Result<bool>;
    /// Writes all buffers consecutively, starting at `offset`.
    fn write_all_at(&self, buffers: &mut [IoSlice<'_>], offset: u64) -> io::Result<()>;
    /// Fills `buffer` from `offset`; `UnexpectedEof` if the file is shorter.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Makes written bytes durable, with the metadata needed to read them (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;
    /// Maps the first `len` bytes, which must exist. The mapping stays valid after the file is
    /// closed or unlinked.
    fn map(&self, len: u64) -> io::Result<Arc<dyn Mapping>>;
    /// Like [`DiskFile::read_exact_at`], but fails with `WouldBlock` if the bytes are not in the page
    /// cache. Where the file system cannot tell, it waits for the disk.
    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }
    /// Turns copy-on-write off if the file is empty and the file system allows it. Returns whether
    /// allocated bytes can be overwritten without further disk space.
    fn overwrite_in_place(&self) -> bool {
        true
    }
    /// Makes reads through this handle fetch only the pages that they ask for.
    fn disable_read_ahead(&self) {}
    /// Passes a hint about `range` to the page cache, if there is one.
    fn advise(&self, _range: Range<u64>, _advice: Advice) {}
}

/// An access hint for a range of a mapping or file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Advice {
    /// Start reading the range from disk, because it is needed soon.
    WillNeed,
    /// Load the range now, so that a failed read is an error instead of a signal.
    Populate,
    /// Release the range's memory. The bytes stay readable.
    DontNeed,
}

/// A read-only view of a file. Bytes handed out are never written again by the journal.
pub trait Mapping: Send + Sync {
    /// Returns the bytes of `range`, without copying if possible, or `None` if out of bounds.
    fn slice(&self, range: Range<usize>) -> Option<Bytes>;
    /// Passes a hint about `range`, rounded to pages. An unsupported hint is ignored.
    fn advise(&self, range: Range<usize>, advice: Advice) -> io::Result<()>;
    /// Whether any [`Bytes`] of this view is still held.
    fn in_use(&self) -> bool;
}
