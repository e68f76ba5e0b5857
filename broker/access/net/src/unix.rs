//! A listening Unix socket, and its file.
//!
//! The file is never more open than its mode. Only a socket that no process listens on is replaced.

#![allow(clippy::disallowed_methods, reason = "only in a real process")]

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_host::net::TcpStream;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::UnixStream;

/// The address that listings show for the node's end of a connection.
pub(crate) const LOCAL_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The system lowers this to its maximum. A full backlog fails a client at once, where TCP retries.
const BACKLOG: i32 = 4096;

/// A listening socket. Dropping it removes its file.
#[derive(Debug)]
pub(crate) struct UnixListener {
    // Declared first, so that no other process finds a file that refuses connections.
    _file: SocketFile,
    listener: tokio::net::UnixListener,
}

#[derive(Debug)]
struct SocketFile {
    path: PathBuf,
    id: (u64, u64),
}

fn id_of(path: &Path) -> io::Result<(u64, u64)> {
    fs::symlink_metadata(path).map(|file| (file.dev(), file.ino()))
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // Another process may have replaced the file.
        if id_of(&self.path).is_ok_and(|id| id == self.id)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::debug!(%error, "the file of a Unix socket was not removed");
        }
    }
}

impl UnixListener {
    pub(crate) async fn bind(path: &Path, mode: u32) -> io::Result<UnixListener> {
        let address = SockAddr::unix(path)?;
        remove_stale(path).await?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        // Linux gives the file the socket's mode, less the umask. Other systems refuse this call,
        // and rely on the order below: no client can connect before `listen`.
        let _ = rustix::fs::fchmod(&socket, rustix::fs::Mode::from_raw_mode(mode as _));
        socket.bind(&address)?;
        let file = SocketFile {
            path: path.to_owned(),
            id: id_of(path)?,
        };
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        socket.set_nonblocking(true)?;
        socket.listen(BACKLOG)?;
        Ok(UnixListener {
            _file: file,
            listener: tokio::net::UnixListener::from_std(OwnedFd::from(socket).into())?,
        })
    }

    /// Waits for a connection. Cancelling loses none.
    ///
    /// All stream sockets are read and written alike, so the connection gets the type of TCP, and
    /// the path of a message has no further case. It has no addresses and no options of TCP.
    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, _) = self.listener.accept().await?;
        let stream = tokio::net::TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())?;
        Ok((stream.into(), next_client_address()))
    }
}

/// Removes the socket that a killed process has left at `path`.
async fn remove_stale(path: &Path) -> io::Result<()> {
    let file = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    if !file.file_type().is_socket() {
        let reason = "the file exists and is not a socket. Remove it, or configure another";
        return Err(io::Error::other(reason));
    }
    match UnixStream::connect(path).await {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
        _ => Err(ErrorKind::AddrInUse.into()),
    }
}

/// A client's address, which names its connection and so must not repeat. It is in 0.0.0.0/8, which
/// no TCP client has, so wrong passwords over loopback do not throttle the socket's clients.
fn next_client_address() -> SocketAddr {
    const PORTS: u64 = u16::MAX as u64;
    static ACCEPTED: AtomicU64 = AtomicU64::new(0);
    let number = ACCEPTED.fetch_add(1, Ordering::Relaxed);
    let host = Ipv4Addr::from_bits((number / PORTS % (1 << 24)) as u32);
    (host, (number % PORTS + 1) as u16).into()
}
