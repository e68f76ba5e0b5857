//! Reads of TLS streams: their number, and their bytes for any sizes of records and buffers.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use leveret_net::Stream;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio_rustls::{TlsAcceptor, TlsConnector, client::TlsStream};

use crate::support::{Authority, within};

const TOTAL_BYTES: usize = 1 << 20;

/// A socket that counts its successful reads.
struct Counted {
    socket: DuplexStream,
    reads: usize,
}

impl AsyncRead for Counted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.socket).poll_read(cx, buf);
        self.reads += usize::from(read.is_ready());
        read
    }
}

impl AsyncWrite for Counted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Both ends of a session, over a socket that holds `capacity` bytes.
async fn session(
    version: &'static SupportedProtocolVersion,
    capacity: usize,
) -> (TlsStream<DuplexStream>, Stream<Counted>) {
    let authority = Authority::new("authority");
    let identity = authority.server();
    let mut roots = RootCertStore::empty();
    roots.add(authority.der()).unwrap();
    let client = ClientConfig::builder_with_provider(leveret_tls::provider().into())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let server = ServerConfig::builder_with_provider(leveret_tls::provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(identity.chain.clone(), identity.key.clone_key())
        .unwrap();
    let (near, socket) = tokio::io::duplex(capacity);
    let name = ServerName::try_from("localhost").unwrap();
    let (client, server) = tokio::join!(
        TlsConnector::from(Arc::new(client)).connect(name, near),
        TlsAcceptor::from(Arc::new(server)).accept(Counted { socket, reads: 0 }),
    );
    (client.unwrap(), Stream::Tls(Box::new(server.unwrap())))
}

fn pattern() -> Vec<u8> {
    (0..TOTAL_BYTES).map(|at| (at % 251) as u8).collect()
}

/// Reads with buffers of `sizes` in turn. Returns the bytes, and how the stream ended.
async fn read_all(stream: &mut Stream<Counted>, sizes: &[usize]) -> (Vec<u8>, io::Result<()>) {
    let mut all = Vec::new();
    for size in sizes.iter().cycle() {
        let mut buffer = vec![0; *size];
        match stream.read(&mut buffer).await {
            Ok(0) => break,
            Ok(count) => all.extend_from_slice(&buffer[..count]),
            Err(error) => return (all, Err(error)),
        }
    }
    (all, Ok(()))
}

#[tokio::test]
async fn bulk_data_takes_as_few_socket_reads_as_without_tls() {
    let (mut client, mut server) = session(&rustls::version::TLS13, 2 * TOTAL_BYTES).await;
    client.write_all(&pattern()).await.unwrap();
    client.shutdown().await.unwrap();
    let (bytes, end) = read_all(&mut server, &[128 << 10]).await;
    assert!(bytes == pattern() && end.is_ok(), "{end:?}");
    let Stream::Tls(server) = server else {
        panic!("the stream has no TLS");
    };
    // Eight for the data, one for the overhead of its records, and the handshake.
    let reads = server.get_ref().0.reads;
    assert!(reads <= 12, "{reads} reads");
}

#[tokio::test]
async fn bytes_arrive_in_order_for_any_sizes_of_records_and_reads() {
    let sizes: [&[usize]; 4] = [&[8192], &[16_385], &[1, 131_072, 100], &[8191, 20_000]];
    for version in rustls::ALL_VERSIONS {
        for (capacity, record) in [(5000, 16_384), (16_400, 16_384), (70_001, 700)] {
            for sizes in sizes {
                let (mut client, mut server) = session(version, capacity).await;
                let write = async {
                    for part in pattern()[..200_000].chunks(record) {
                        client.write_all(part).await.unwrap();
                    }
                    client.shutdown().await.unwrap();
                };
                let ((), (bytes, end)) = tokio::join!(write, read_all(&mut server, sizes));
                let case = format!("{version:?} {capacity} {record} {sizes:?}: {end:?}");
                assert!(bytes == pattern()[..200_000] && end.is_ok(), "{case}");
            }
        }
    }
}

#[tokio::test]
async fn data_before_a_bad_record_arrives_and_the_peer_gets_an_alert() {
    let (mut client, mut server) = session(&rustls::version::TLS13, TOTAL_BYTES).await;
    client.write_all(&pattern()[..50_000]).await.unwrap();
    let forged = [&[23, 3, 3, 0, 32][..], &[7; 32]].concat();
    client.get_mut().0.write_all(&forged).await.unwrap();
    client.write_all(b"after").await.unwrap();
    let (bytes, end) = read_all(&mut server, &[128 << 10]).await;
    assert!(bytes == pattern()[..50_000]);
    assert_eq!(end.unwrap_err().kind(), io::ErrorKind::InvalidData);
    let alert = within(client.read(&mut [0])).await.unwrap_err();
    assert!(alert.to_string().contains("BadRecordMac"), "{alert}");
}

#[tokio::test]
async fn end_without_close_notify_is_an_error_after_the_data() {
    for size in [100, 128 << 10] {
        let (mut client, mut server) = session(&rustls::version::TLS13, TOTAL_BYTES).await;
        client.write_all(&pattern()[..50_000]).await.unwrap();
        client.get_mut().0.shutdown().await.unwrap();
        let (bytes, end) = read_all(&mut server, &[size]).await;
        assert!(bytes == pattern()[..50_000]);
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
