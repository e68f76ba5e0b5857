//! The hello, in which a peer states its identity, and the proof that it knows the cookie.
//!
//! ```text
//! hello   length u16 of what follows | magic "LEVN" | version u16 | purpose u8 | zero u8 | cluster, 16 | node u64
//!         | disk_id u64 | boot u64 | nonce, 32 | name
//! nonce   tag "VERSIONS" | oldest version u16 | newest version u16 | prefers plain u8 | random, 19
//! proof   HMAC-SHA-256 of (role u8 | length u32, first hello | length u32, second hello) under the cookie
//! bound   the same, under the cookie's HMAC of the session's keying material;
//!         the dialler's proof has an empty second hello
//! ```
//!
//! Integers are little-endian. The dialler's hello is the first. A proof covers the sender's role,
//! which prevents reflection, and both nonces, which prevents replay.
//!
//! Release 0.1.0 accepts no other layout, so a node's [`VersionRange`] travels in its nonce, which
//! that release treats as random bytes. A nonce without the tag is that release's. The proof covers
//! the range.

use std::fmt;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hmac::{Hmac, KeyInit, Mac};
use leveret_bytes::NodeId;
use leveret_tls::Watched;
use sha2::Sha256;

use super::rotation::Cookies;
use leveret_host::SerialPart;

use crate::name::{NAME_BYTES_MAX, NodeName};
use crate::raft::codec::{Malformed, Reader};
use crate::version::VersionRange;

/// The version of the hello's layout. Everything after the handshake is negotiated
/// ([`Hello::versions`]).
pub const VERSION: u16 = 1;
/// Bytes of a proof.
pub(crate) const PROOF_BYTES: usize = 32;
/// Bytes of a nonce.
pub(crate) const NONCE_BYTES: usize = 32;

const MAGIC: [u8; 4] = *b"LEVN";
/// The start of a nonce that carries a version range.
const VERSIONS_TAG: [u8; 8] = *b"VERSIONS";
const PREFERS_PLAIN_AT: usize = 12;
const FIXED_BYTES: usize = 4 + 2 + 1 + 1 + 16 + 8 + 8 + 8 + NONCE_BYTES;
/// The maximum value of a hello's length prefix.
pub(crate) const HELLO_BYTES_MAX: usize = FIXED_BYTES + NAME_BYTES_MAX;

/// The maximum size of a cookie file, which holds one line.
const COOKIE_BYTES_MAX: usize = 4096;

/// A cluster's uuid; zero before bootstrap.
pub type ClusterId = [u8; 16];

/// The purpose of a connection. On the wire: never renumber.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Purpose {
    /// Votes, heartbeats, appends.
    Raft = 1,
    /// Client operations on queues that the other node leads.
    Session = 2,
    /// A snapshot's messages.
    Stream = 3,
    /// Bootstrap and other requests that need no cluster membership.
    Founding = 4,
    /// A relayed connection to a member that the dialler cannot reach directly.
    Relay = 5,
}

impl Purpose {
    /// The connections that each member keeps to every other, in numeric order.
    pub const OF_MEMBERS: [Purpose; 3] = [Purpose::Raft, Purpose::Session, Purpose::Stream];

    /// The task that reads a connection of this purpose from a peer.
    pub(crate) fn reader_of(self, peer: NodeId) -> SerialPart {
        let kind = match self {
            Purpose::Raft => "raft_reader",
            Purpose::Session => "session_reader",
            _ => "other_reader",
        };
        SerialPart { kind, id: peer.0 }
    }

    /// The task that writes a connection of this purpose to a peer.
    pub(crate) fn writer_to(self, peer: NodeId) -> SerialPart {
        let kind = match self {
            Purpose::Raft => "raft_writer",
            Purpose::Session => "session_writer",
            _ => "other_writer",
        };
        SerialPart { kind, id: peer.0 }
    }

    fn from_u8(byte: u8) -> Option<Purpose> {
        let all = [
            Self::Raft,
            Self::Session,
            Self::Stream,
            Self::Founding,
            Self::Relay,
        ];
        all.into_iter().find(|purpose| *purpose as u8 == byte)
    }
}

/// The identity that a node presents in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The purpose of the connection.
    pub purpose: Purpose,
    /// The node's cluster; zero if it has none.
    pub cluster: ClusterId,
    /// The node id; zero until assigned.
    pub node: NodeId,
    /// The node's disk id.
    pub disk_id: u64,
    /// The boot number of its process. On a cluster member it rises with every start (see
    /// [`crate::boot`]), and peers rely on that order to tell which of two processes has ended. A
    /// process outside a cluster, such as the CLI, sends a random number.
    pub boot: u64,
    /// Its name.
    pub name: NodeName,
    /// Random, new for each connection.
    pub nonce: [u8; NONCE_BYTES],
}

/// Returns a new nonce that announces `versions`, and whether the node has encryption off.
pub(crate) fn nonce(
    versions: VersionRange,
    prefers_plain: bool,
) -> std::io::Result<[u8; NONCE_BYTES]> {
    let mut nonce = random::<NONCE_BYTES>()?;
    nonce[..8].copy_from_slice(&VERSIONS_TAG);
    nonce[8..12].copy_from_slice(&versions.to_bytes());
    nonce[PREFERS_PLAIN_AT] = prefers_plain.into();
    Ok(nonce)
}

impl Hello {
    /// The versions that the node supports.
    pub fn versions(&self) -> VersionRange {
        let range = self.nonce.strip_prefix(&VERSIONS_TAG);
        let range = range.and_then(<[u8]>::first_chunk).copied();
        range.map_or(VersionRange::FIRST_RELEASE, VersionRange::from_bytes)
    }

    /// Whether the node has encryption off. Before version 10, the answer is random.
    pub(super) fn prefers_plain(&self) -> bool {
        self.nonce[PREFERS_PLAIN_AT] == 1
    }

    /// Encodes the hello with its length prefix.
    pub fn encode(&self) -> Vec<u8> {
        let name = self.name.as_str().as_bytes();
        let length = FIXED_BYTES + name.len();
        let mut out = Vec::with_capacity(2 + length);
        out.extend_from_slice(&(length as u16).to_le_bytes());
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&[self.purpose as u8, 0]);
        out.extend_from_slice(&self.cluster);
        out.extend_from_slice(&self.node.to_le_bytes());
        out.extend_from_slice(&self.disk_id.to_le_bytes());
        out.extend_from_slice(&self.boot.to_le_bytes());
        out.extend_from_slice(&self.nonce);
        out.extend_from_slice(name);
        out
    }

    /// Decodes a hello without its length prefix.
    ///
    /// # Errors
    /// The hello is malformed or has an unknown layout version.
    pub fn decode(bytes: &[u8]) -> Result<Hello, Malformed> {
        let mut reader = Reader::new(bytes);
        if reader.take("hello")? != MAGIC {
            return Err(Malformed("hello: it is no leveret node"));
        }
        if reader.u16("hello")? != VERSION {
            return Err(Malformed(
                "hello: the peer's hello has another layout than version 1, the only one that this node reads",
            ));
        }
        let purpose = Purpose::from_u8(reader.u8("hello")?).ok_or(Malformed("hello: purpose"))?;
        if reader.u8("hello")? != 0 {
            return Err(Malformed("hello"));
        }
        let cluster = reader.take("hello")?;
        let node = NodeId(reader.u64("hello")?);
        let disk_id = reader.u64("hello")?;
        let boot = reader.u64("hello")?;
        let nonce = reader.take("hello")?;
        let name = std::str::from_utf8(reader.rest()).map_err(|_| Malformed("hello: name"))?;
        let name = NodeName::parse(name).map_err(|_| Malformed("hello: name"))?;
        Ok(Hello {
            purpose,
            cluster,
            node,
            disk_id,
            boot,
            name,
            nonce,
        })
    }
}

/// The side of a connection that sends a proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Role {
    /// The one that dialled.
    Dialler = 1,
    /// The one that accepted.
    Acceptor = 2,
}

/// The secret that the nodes of a cluster share. It is never printed.
#[derive(Clone)]
pub struct Cookie {
    pub(super) secret: Vec<u8>,
    /// The files of a cookie from [`Cookie::watch`]. In handshakes they take the place of `secret`.
    pub(super) files: Option<Arc<Watched<Cookies>>>,
}

/// A cookie file that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cookie file {}: {reason}", path.display())]
pub struct CookieError {
    path: PathBuf,
    pub(super) reason: String,
}

impl Cookie {
    /// Creates a cookie from a fixed secret.
    pub fn new(secret: impl Into<Vec<u8>>) -> Cookie {
        Cookie {
            secret: secret.into(),
            files: None,
        }
    }

    /// Reads a cookie file and trims surrounding whitespace. Blocks.
    ///
    /// The file is not decoded as text: a cookie may be random bytes, and a byte order mark is a
    /// part of the secret.
    ///
    /// # Errors
    /// The file is unreadable, empty, longer than 4 KiB, or accessible to other users.
    #[allow(clippy::disallowed_methods, reason = "the operator's files")]
    pub fn load(path: &Path) -> Result<Cookie, CookieError> {
        let wrong = |reason: String| CookieError {
            path: path.to_owned(),
            reason,
        };
        let file = std::fs::File::open(path).map_err(|error| wrong(error.to_string()))?;
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            let metadata = file.metadata().map_err(|error| wrong(error.to_string()))?;
            if metadata.permissions().mode() & 0o077 != 0 {
                return Err(wrong(
                    "it is accessible to users other than its owner; run chmod 600 on it".into(),
                ));
            }
        }
        let mut bytes = Vec::new();
        file.take(COOKIE_BYTES_MAX as u64 + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| wrong(error.to_string()))?;
        let secret = bytes.trim_ascii();
        if secret.is_empty() || bytes.len() > COOKIE_BYTES_MAX {
            return Err(wrong(format!("it must have 1 to {COOKIE_BYTES_MAX} bytes")));
        }
        Ok(Cookie::new(secret))
    }

    /// The MD5 by which operators compare cookies, as in RabbitMQ. Not used for authentication.
    pub fn md5(&self) -> [u8; 16] {
        use md5::Digest;
        md5::Md5::digest(&self.secret).into()
    }

    fn hmac(&self) -> Hmac<Sha256> {
        Hmac::new_from_slice(&self.secret).expect("HMAC accepts a key of any length")
    }

    fn mac(&self, role: Role, first: &[u8], second: &[u8]) -> Hmac<Sha256> {
        let mut mac = self.hmac();
        mac.update(&[role as u8]);
        for hello in [first, second] {
            mac.update(&(hello.len() as u32).to_le_bytes());
            mac.update(hello);
        }
        mac
    }

    /// The key of the proofs in the TLS session that has exported `binding`.
    pub(super) fn bound_to(&self, binding: &[u8; 32]) -> Cookie {
        let mut mac = self.hmac();
        mac.update(binding);
        Cookie::new(mac.finalize().into_bytes().to_vec())
    }

    /// The proof of `role` over both hellos, as they were on the wire, the dialler's first.
    pub fn prove(&self, role: Role, first: &[u8], second: &[u8]) -> [u8; PROOF_BYTES] {
        self.mac(role, first, second).finalize().into_bytes().into()
    }

    /// Verifies the proof of `role` in constant time.
    pub fn verify(&self, role: Role, first: &[u8], second: &[u8], proof: &[u8]) -> bool {
        self.mac(role, first, second).verify_slice(proof).is_ok()
    }
}

impl fmt::Debug for Cookie {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Cookie")
    }
}

/// Returns bytes from the operating system's random source.
///
/// # Errors
/// The random source failed.
pub fn random<const N: usize>() -> std::io::Result<[u8; N]> {
    let mut bytes = [0; N];
    leveret_host::random::fill(&mut bytes)?;
    Ok(bytes)
}

/// Returns a nonzero number from the operating system's random source.
///
/// # Errors
/// The random source failed.
pub(crate) fn random_u64() -> std::io::Result<u64> {
    random().map(|bytes| u64::from_le_bytes(bytes).max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        Hello {
            purpose: Purpose::Session,
            cluster: [7; 16],
            node: NodeId(3),
            disk_id: 0x0102,
            boot: 9,
            name: NodeName::parse("rabbit@h").expect("a name"),
            nonce: [5; NONCE_BYTES],
        }
    }

    #[test]
    fn hello_round_trips_and_rejects_corruption() {
        let bytes = hello().encode();
        assert_eq!(bytes[..10], [88, 0, b'L', b'E', b'V', b'N', 1, 0, 2, 0]);
        assert_eq!(Hello::decode(&bytes[2..]), Ok(hello()));
        for cut in 2..bytes.len() - 1 {
            let short = Hello::decode(&bytes[2..cut]);
            assert!(short.is_err() || short != Ok(hello()));
        }
        for (at, value) in [(2, b'X'), (6, 2), (8, 0), (8, 9), (9, 1)] {
            let mut wrong = bytes.clone();
            wrong[at] = value;
            assert!(Hello::decode(&wrong[2..]).is_err(), "byte {at}");
        }
    }

    #[test]
    fn nonce_carries_the_version_range() {
        assert_eq!(hello().versions(), VersionRange::FIRST_RELEASE);
        let range = VersionRange {
            min: 2,
            max: 0x0103,
        };
        let announced = Hello {
            nonce: nonce(range, false).expect("random bytes"),
            ..hello()
        };
        assert_eq!(announced.nonce[..12], *b"VERSIONS\x02\0\x03\x01");
        assert_eq!(announced.versions(), range);
        assert_ne!(announced.nonce, nonce(range, false).expect("random bytes"));
    }

    #[test]
    fn proof_is_bound_to_role_cookie_and_hellos() {
        let cookie = Cookie::new("secret");
        let proof = cookie.prove(Role::Dialler, b"one", b"two");
        assert!(cookie.verify(Role::Dialler, b"one", b"two", &proof));
        assert!(!cookie.verify(Role::Acceptor, b"one", b"two", &proof));
        assert!(!cookie.verify(Role::Dialler, b"two", b"one", &proof));
        assert!(!cookie.verify(Role::Dialler, b"onet", b"wo", &proof));
        assert!(!cookie.verify(Role::Dialler, b"one", b"two", &proof[..31]));
        assert!(!Cookie::new("secreu").verify(Role::Dialler, b"one", b"two", &proof));
        assert_eq!(format!("{cookie:?}"), "Cookie");
    }

    #[test]
    #[cfg(unix)]
    fn cookie_file_must_be_private_and_bounded() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("cookie");
        let allow = |mode| {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).expect("chmod")
        };
        std::fs::write(&path, " secret\n").expect("a file");
        allow(0o644);
        assert!(Cookie::load(&path).is_err());
        allow(0o600);
        assert_eq!(Cookie::load(&path).expect("a cookie").secret, b"secret");
        for bytes in [&b"\xef\xbb\xbfs"[..], b"\xff\xfes\0", b"\xe9"] {
            std::fs::write(&path, bytes).expect("a file");
            assert_eq!(Cookie::load(&path).expect("a cookie").secret, bytes);
        }
        std::fs::write(&path, "\n").expect("a file");
        assert!(Cookie::load(&path).is_err());
        std::fs::write(&path, vec![b'x'; COOKIE_BYTES_MAX + 1]).expect("a file");
        assert!(Cookie::load(&path).is_err());
        assert!(Cookie::load(&dir.path().join("none")).is_err());
    }

    #[test]
    fn random_draws_differ() {
        let draw = || random::<32>().expect("random bytes");
        assert_ne!(draw(), draw());
    }
}
