//! The handshake: both sides authenticate with the cookie, then accept or reject each other.
//!
//! ```text
//! bound     dialler   TLS  hello, proof                            verdict
//!           acceptor  TLS                hello, proof, verdict
//! unbound   dialler   hello                proof                   verdict
//!           acceptor         hello                proof, verdict
//! upgraded  dialler   hello                then as bound
//!           acceptor         START_TLS
//! verdict   length u8 | reason, text; no reason: agreed
//! ```
//!
//! A *bound* proof covers keying material of its TLS session. A relay in the middle has two
//! sessions, so it cannot pass the proof on. The unbound form serves plain connections, and the
//! mutual TLS of releases before 0.7.0.
//!
//! A dialler that has encryption off, or has no cluster, starts with its hello. The acceptor upgrades
//! the connection if either side wants that. The unbound proofs cover both hellos, so a forged hello
//! cannot keep two such nodes from encrypting.
//!
//! The dialler proves itself first, and gets no proof or verdict if it fails. Neither side reads
//! past the handshake. The caller applies the timeout (`TIME_MAX`).

use std::io;
use std::time::Duration;

use leveret_bytes::DataFeature;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::encryption::{Encryption, Protection, TLS_PREFIX};
use super::frame::Integrity;
use super::hello::{Cookie, HELLO_BYTES_MAX, Hello, PROOF_BYTES, Role};
use super::{ReadHalf, Stream, WriteHalf};
use crate::raft::codec::Malformed;

/// The handshake timeout, including TLS.
pub(crate) const TIME_MAX: Duration = Duration::from_secs(5);
const REASON_BYTES_MAX: usize = 255;
/// Takes the place of the acceptor's hello, whose length is never zero.
const START_TLS: [u8; 2] = [0; 2];

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The stream failed or ended. A peer with a different cookie closes it without a reply.
    #[error("the connection ended in the handshake: {0} (is the cookie the same on both nodes?)")]
    Stream(#[from] io::Error),
    /// The peer's hello is malformed.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// The peer does not know the cookie, or its TLS session ends at a proxy.
    #[error("{0} has another cookie; all nodes need the same one")]
    Cookie(crate::name::NodeName),
    /// The peer's proof was not checked.
    #[error("too many wrong cookies have come from this address")]
    Throttled,
    /// The peer started without TLS, and this node requires a certificate.
    #[error("the peer does not use TLS with a certificate, which this node requires")]
    NoCertificate,
    /// The peer knows the cookie and cannot encrypt, and this node allows no plain connection.
    #[error("{peer} is not accepted: {reason}")]
    Plain {
        /// The peer.
        peer: crate::name::NodeName,
        /// The reason that the peer was given.
        reason: String,
    },
    /// This node rejected the peer.
    #[error("{peer} is not accepted: {reason}")]
    Unfit {
        /// The name that the peer gave.
        peer: crate::name::NodeName,
        /// The reason for the rejection.
        reason: String,
    },
    /// The peer rejected this node.
    #[error("{peer} refuses this node: {reason}")]
    Refused {
        /// The peer.
        peer: crate::name::NodeName,
        /// The peer's reason.
        reason: String,
    },
    /// Newer connections have taken the place of this one.
    #[error("the handshake was still unfinished when too many newer ones had started")]
    Displaced,
    /// The handshake timed out.
    #[error("the handshake timed out")]
    TimedOut,
}

/// A connection whose handshake has succeeded.
pub struct Connected {
    /// The peer's hello.
    pub hello: Hello,
    /// The read half.
    pub read: ReadHalf,
    /// The write half.
    pub write: WriteHalf,
    /// Whether the frames have checksums.
    pub integrity: Integrity,
}

/// Runs the dialler's side on a stream to `host`. `judge` may reject the peer with a reason.
///
/// # Errors
/// A [`HandshakeError`].
pub async fn dial(
    mut stream: Stream,
    (host, encryption): (&str, &Encryption),
    me: &Hello,
    cookie: &Cookie,
    judge: impl FnOnce(&Hello) -> Result<(), String>,
) -> Result<Connected, HandshakeError> {
    let mine = me.encode();
    let mut prefix = START_TLS;
    if encryption.starts_plain(me) {
        put(&mut stream.1, &mine).await?;
        prefix = read_array(&mut stream.0).await?;
    }
    let mut cookie = cookie.clone();
    let mut protection = Protection::Plain;
    if prefix == START_TLS {
        (stream, protection) = encryption.connect(stream, host).await?;
        let mut flight = mine.clone();
        if let Protection::Bound(binding) = &protection {
            cookie = cookie.bound_to(binding);
            flight.extend(cookie.prove(Role::Dialler, &mine, &[]));
        }
        put(&mut stream.1, &flight).await?;
        prefix = read_array(&mut stream.0).await?;
    }
    let (mut read, mut write) = stream;
    let (hello, theirs) = read_hello(&mut read, prefix).await?;
    if !matches!(protection, Protection::Bound(_)) {
        put(&mut write, &cookie.prove(Role::Dialler, &mine, &theirs)).await?;
    }
    let proof: [u8; PROOF_BYTES] = read_array(&mut read).await?;
    if !cookie.verify(Role::Acceptor, &mine, &theirs, &proof) {
        return Err(HandshakeError::Cookie(hello.name));
    }
    let their_verdict = read_verdict(&mut read).await?;
    let verdict = judge(&hello);
    put(&mut write, &encode_verdict(&verdict)).await?;
    let hello = agree(hello, verdict, their_verdict)?;
    Ok(Connected {
        hello,
        read,
        write,
        integrity: protection.integrity(),
    })
}

/// An accepted connection whose dialler has sent its proof. Nothing is authenticated yet.
pub(crate) struct Unproved {
    pub(crate) hello: Hello,
    stream: Stream,
    protection: Protection,
    theirs: Vec<u8>,
    mine: Vec<u8>,
    proof: [u8; PROOF_BYTES],
    /// The connection is plain, and this node does not allow that.
    is_too_open: bool,
}

/// Runs the acceptor's side up to the dialler's proof. `me` builds the local hello from the peer's.
pub(crate) async fn receive(
    mut stream: Stream,
    encryption: &Encryption,
    me: impl Fn(&Hello) -> io::Result<Hello>,
) -> Result<Unproved, HandshakeError> {
    let mut prefix = read_array(&mut stream.0).await?;
    let mut plain = None;
    if prefix != TLS_PREFIX {
        if encryption.requires_certificate() {
            return Err(HandshakeError::NoCertificate);
        }
        let (hello, theirs) = read_hello(&mut stream.0, prefix).await?;
        let can_encrypt = DataFeature::EncryptedPeers.is_in(hello.versions().max);
        if can_encrypt && !(hello.prefers_plain() && encryption.is_off()) {
            put(&mut stream.1, &START_TLS).await?;
            prefix = read_array(&mut stream.0).await?;
        } else {
            plain = Some((hello, theirs));
        }
    }
    let mut protection = Protection::Plain;
    let (hello, theirs) = match plain {
        Some(plain) => plain,
        None => {
            (stream, protection) = encryption.accept(stream, &prefix).await?;
            let prefix = read_array(&mut stream.0).await?;
            read_hello(&mut stream.0, prefix).await?
        }
    };
    let mut me = me(&hello)?;
    let is_plain = matches!(protection, Protection::Plain);
    let is_too_open = is_plain && !encryption.is_off();
    if is_too_open {
        // The handshake goes on only to give the reason, and anyone can get this far.
        (me.cluster, me.disk_id) = ([0; 16], 0);
    }
    let mine = me.encode();
    if !matches!(protection, Protection::Bound(_)) {
        put(&mut stream.1, &mine).await?;
    }
    Ok(Unproved {
        proof: read_array(&mut stream.0).await?,
        is_too_open,
        hello,
        stream,
        protection,
        theirs,
        mine,
    })
}

impl Unproved {
    /// Checks the proof against each of this node's cookies, and returns the key of the reply.
    pub(crate) fn verify(&self, cookie: &Cookie) -> Result<Cookie, HandshakeError> {
        let proved = |candidate: Cookie| {
            let (key, second): (_, &[u8]) = match &self.protection {
                Protection::Bound(binding) => (candidate.bound_to(binding), &[]),
                _ => (candidate, &self.mine),
            };
            key.verify(Role::Dialler, &self.theirs, second, &self.proof)
                .then_some(key)
        };
        let key = cookie.candidates().into_iter().find_map(proved);
        key.ok_or_else(|| HandshakeError::Cookie(self.hello.name.clone()))
    }

    /// Completes the handshake with the `key` from [`Unproved::verify`], and this node's `verdict`.
    pub(crate) async fn answer(
        self,
        key: &Cookie,
        mut verdict: Result<(), String>,
    ) -> Result<Connected, HandshakeError> {
        if self.is_too_open {
            let remedy = verdict.err();
            verdict = Err(format!(
                "plain connections are refused, and releases before 0.7.0 cannot encrypt them: {}",
                remedy.as_deref().unwrap_or("upgrade that node or tool")
            ));
        }
        let mut answer = Vec::new();
        if matches!(self.protection, Protection::Bound(_)) {
            answer.extend(&self.mine);
        }
        answer.extend(key.prove(Role::Acceptor, &self.theirs, &self.mine));
        answer.extend(encode_verdict(&verdict));
        let (mut read, mut write) = self.stream;
        put(&mut write, &answer).await?;
        let their_verdict = match &verdict {
            Ok(()) => read_verdict(&mut read).await?,
            Err(reason) if self.is_too_open => {
                let (peer, reason) = (self.hello.name, reason.clone());
                return Err(HandshakeError::Plain { peer, reason });
            }
            Err(_) => None,
        };
        let hello = agree(self.hello, verdict, their_verdict)?;
        Ok(Connected {
            hello,
            read,
            write,
            integrity: self.protection.integrity(),
        })
    }
}

fn agree(
    peer: Hello,
    mine: Result<(), String>,
    theirs: Option<String>,
) -> Result<Hello, HandshakeError> {
    match (mine, theirs) {
        (Ok(()), None) => Ok(peer),
        (_, Some(reason)) => Err(HandshakeError::Refused {
            peer: peer.name,
            reason,
        }),
        (Err(reason), None) => Err(HandshakeError::Unfit {
            peer: peer.name,
            reason,
        }),
    }
}

async fn put<W: AsyncWrite + Unpin>(write: &mut W, bytes: &[u8]) -> io::Result<()> {
    write.write_all(bytes).await?;
    write.flush().await
}

async fn read_array<const N: usize>(read: &mut ReadHalf) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    read.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Reads the rest of a hello after its `length`. Also returns its bytes, with the length.
async fn read_hello(
    read: &mut ReadHalf,
    length: [u8; 2],
) -> Result<(Hello, Vec<u8>), HandshakeError> {
    let bytes = usize::from(u16::from_le_bytes(length));
    if bytes > HELLO_BYTES_MAX {
        return Err(Malformed("hello: it is too long").into());
    }
    let mut hello = vec![0; 2 + bytes];
    hello[..2].copy_from_slice(&length);
    read.read_exact(&mut hello[2..]).await?;
    Ok((Hello::decode(&hello[2..])?, hello))
}

fn encode_verdict(verdict: &Result<(), String>) -> Vec<u8> {
    let reason = verdict.as_ref().err().map_or("", String::as_str);
    let mut end = reason.len().min(REASON_BYTES_MAX);
    while !reason.is_char_boundary(end) {
        end -= 1;
    }
    // An empty reason would mean acceptance.
    let reason = match (&verdict, &reason[..end]) {
        (Err(_), "") => "refused",
        (_, reason) => reason,
    };
    let mut out = vec![reason.len() as u8];
    out.extend_from_slice(reason.as_bytes());
    out
}

async fn read_verdict<R: AsyncRead + Unpin>(read: &mut R) -> io::Result<Option<String>> {
    let length = read.read_u8().await?;
    let mut reason = vec![0; usize::from(length)];
    read.read_exact(&mut reason).await?;
    // Strip control characters, because the reason is logged.
    let text = String::from_utf8_lossy(&reason);
    let text: String = text.chars().filter(|c| !c.is_control()).collect();
    Ok((length > 0).then_some(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_is_truncated_at_char_boundary() {
        assert_eq!(encode_verdict(&Ok(())), [0]);
        assert_eq!(encode_verdict(&Err(String::new())), *b"\x07refused");
        let long = encode_verdict(&Err("é".repeat(200)));
        assert_eq!((long[0], long.len()), (254, 255));
    }
}
