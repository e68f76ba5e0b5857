//! Creates the files and directories that only their owner may use, whatever the umask.
//!
//! Everything that may hold messages, password hashes or keys is created here, by the node and by
//! the CLI. The umask is never changed, because an embedded broker shares it with its program.

#![allow(clippy::disallowed_methods, reason = "the real disk")]

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// The mode of a private file.
pub const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;
/// The permissions of the group and of other users.
const SHARED_BITS: u32 = 0o077;

/// Options for writing a file, which is private if they create it.
pub fn file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).mode(FILE_MODE);
    options
}

/// A builder of private directories.
pub fn directory() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(DIRECTORY_MODE);
    builder
}

/// Creates a directory and its missing parents. Those that exist keep their modes.
///
/// # Errors
/// An I/O error.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    directory().recursive(true).create(path)
}

/// Opens a file that is empty and private afterwards, also if it existed. A device or a pipe is only
/// opened.
///
/// # Errors
/// An I/O error, or other users may use the file and it belongs to one of them. It is then unchanged.
pub fn overwrite(path: &Path) -> io::Result<File> {
    let opened = file().create(true).truncate(false).open(path)?;
    if opened.metadata()?.is_file() {
        restrict(&opened)?;
        opened.set_len(0)?;
    }
    Ok(opened)
}

/// Makes an existing file or directory private.
///
/// # Errors
/// An I/O error, or it is not private and belongs to another user.
pub fn restrict(opened: &File) -> io::Result<()> {
    let mode = opened.metadata()?.permissions().mode();
    if mode & SHARED_BITS == 0 {
        return Ok(());
    }
    opened.set_permissions(Permissions::from_mode(mode & !SHARED_BITS))
}
