//! A disk that never syncs, for data that end with their process. The start and the confirms then
//! do not depend on the speed of the device.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use leveret_storage::disk::{Advice, DirLock, Disk, DiskFile, EntryKind, HostDisk, Mapping, Space};

pub(crate) struct UnsyncedDisk;

struct UnsyncedFile(Arc<dyn DiskFile>);

macro_rules! forward_to_disk {
    ($($method:ident($($path:ident),*) -> $output:ty;)*) => {$(
        fn $method(&self, $($path: &Path),*) -> io::Result<$output> {
            HostDisk.$method($($path),*)
        }
    )*};
}

macro_rules! open_unsynced {
    ($($method:ident),*) => {$(
        fn $method(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
            Ok(Arc::new(UnsyncedFile(HostDisk.$method(path)?)))
        }
    )*};
}

macro_rules! forward_to_file {
    ($($method:ident($($name:ident: $kind:ty),*) $(-> $output:ty)?;)*) => {$(
        fn $method(&self, $($name: $kind),*) $(-> $output)? {
            self.0.$method($($name),*)
        }
    )*};
}

impl Disk for UnsyncedDisk {
    forward_to_disk! {
        list(dir) -> Vec<String>;
        list_with_links(dir) -> Vec<String>;
        kind(path) -> Option<EntryKind>;
        rename(from, to) -> ();
        remove(path) -> ();
        space(dir) -> Space;
        lock(dir) -> Box<dyn DirLock>;
    }
    open_unsynced!(create, open, open_to_read);

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        leveret_host::private::create_dir_all(dir)
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }
}

impl DiskFile for UnsyncedFile {
    forward_to_file! {
        len() -> io::Result<u64>;
        set_len(len: u64) -> io::Result<()>;
        allocate(len: u64) -> io::Result<bool>;
        write_all_at(buffers: &mut [IoSlice<'_>], offset: u64) -> io::Result<()>;
        read_exact_at(buffer: &mut [u8], offset: u64) -> io::Result<()>;
        map(len: u64) -> io::Result<Arc<dyn Mapping>>;
        read_cached_at(buffer: &mut [u8], offset: u64) -> io::Result<()>;
        overwrite_in_place() -> bool;
        disable_read_ahead();
        advise(range: Range<u64>, advice: Advice);
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}
