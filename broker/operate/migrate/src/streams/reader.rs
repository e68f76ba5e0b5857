//! Reads a stream of the source up to its end, by the stream protocol.
//!
//! The subscription asks for all chunks. RabbitMQ then also sends those that hold only stored
//! offsets, so the reader always reaches the chunk that the stream's statistics name as its last.

use std::collections::VecDeque;
use std::time::Duration;

use leveret_client::StreamClient;
use leveret_client::amqp::Closed;
use leveret_client::amqp::uri::Uri;
use leveret_stream_codec::{
    CHUNK_HEADER_BYTES, Chunk, ClientFrame, Code, CopiedMessage, OffsetSpec, Request, ResponseBody,
    ServerFrame,
};
use tokio::time::timeout;

use crate::pair::NAME;
use crate::queues::Queue;

/// The size at which a piece takes no further message.
const PIECE_BYTES: usize = 2 << 20;
/// Limit on the unpacked messages of one chunk.
const CHUNK_BYTES_MAX: usize = 1 << 30;
/// The chunks that the source may send ahead.
const CREDIT: u16 = 64;
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// The position behind the chunk's header in a Deliver frame, after key, version and subscription.
const HEADER_END: usize = 5 + CHUNK_HEADER_BYTES;
/// The position of the size of the Bloom filter, which lies between the header and the entries.
const FILTER_SIZE_AT: usize = HEADER_END - 4;

/// The messages for one request to the destination.
#[derive(Default)]
pub struct Piece {
    /// A list of [`CopiedMessage`].
    pub data: Vec<u8>,
    pub messages: u64,
}

pub struct Reader {
    client: StreamClient,
    /// The destination has the messages before this offset.
    start: u64,
    /// An offset in the last chunk, until that chunk has arrived.
    awaited: Option<u64>,
    /// A chunk without a Bloom filter has no filter values. That holds only for RabbitMQ.
    shows_filters: bool,
    pieces: VecDeque<Piece>,
}

impl Reader {
    /// Subscribes through the node at `uri`, or at the stream's leader if that node has no replica.
    pub async fn open(
        uri: &Uri,
        stream: &Queue,
        start: u64,
        shows_filters: bool,
    ) -> Result<Reader, Closed> {
        let mut client = StreamClient::connect(uri, &stream.vhost, NAME).await?;
        let awaited = match subscribe(&mut client, &stream.name, start).await {
            Err(Closed::Refused(code, _)) if Code(code) == Code::STREAM_NOT_AVAILABLE => {
                let leader = leader_of(&mut client, uri, &stream.name).await?;
                let _ = client.close().await;
                client = StreamClient::connect(&leader, &stream.vhost, NAME).await?;
                subscribe(&mut client, &stream.name, start).await?
            }
            other => other?,
        };
        Ok(Reader {
            client,
            start,
            awaited,
            shows_filters,
            pieces: VecDeque::new(),
        })
    }

    /// The next messages, or `None` at the end that the stream had when it was opened.
    pub async fn next_piece(&mut self) -> Result<Option<Piece>, String> {
        while let Some(awaited) = self.awaited.filter(|_| self.pieces.len() < 2) {
            let frame = timeout(CHUNK_TIMEOUT, self.client.next_frame()).await;
            let frame = frame.map_err(|_| format!("it does not deliver offset {awaited}"))?;
            let frame = frame.map_err(|why| why.to_string())?;
            match ServerFrame::parse(&frame).map_err(|why| why.to_string())? {
                ServerFrame::Deliver {
                    subscription,
                    chunk,
                    ..
                } => {
                    let first = chunk.first_offset;
                    self.take(&frame, chunk)
                        .map_err(|why| format!("cannot read the chunk at offset {first}: {why}"))?;
                    if first.saturating_add(chunk.records.into()) > awaited {
                        self.awaited = None;
                    }
                    self.client.send(&ClientFrame::Credit {
                        subscription,
                        credit: 1,
                    });
                }
                ServerFrame::MetadataUpdate { .. } => {
                    return Err("the stream has become unavailable".to_owned());
                }
                ServerFrame::Close { reason, .. } => {
                    return Err(format!("it closed the connection: {reason}"));
                }
                _ => {}
            }
        }
        Ok(self.pieces.pop_front())
    }

    fn take(&mut self, frame: &[u8], chunk: Chunk<'_>) -> Result<(), String> {
        let filter_bytes = frame
            .get(FILTER_SIZE_AT)
            .map_or(0, |size| usize::from(*size));
        let entries = frame
            .get(HEADER_END + filter_bytes..)
            .and_then(|rest| rest.get(..chunk.data.len()));
        let chunk = Chunk {
            data: entries.unwrap_or(chunk.data),
            ..chunk
        };
        if !chunk.crc_matches() {
            return Err("its checksum is wrong".to_owned());
        }
        let mut unpacked_bytes = 0;
        let add = |offset, content: &[u8]| {
            unpacked_bytes += size_of::<CopiedMessage<'_>>() + content.len();
            if offset < self.start || unpacked_bytes > CHUNK_BYTES_MAX {
                return;
            }
            let has_room = self
                .pieces
                .back()
                .is_some_and(|piece| piece.data.len() + content.len() <= PIECE_BYTES);
            let open = has_room.then(|| self.pieces.pop_back()).flatten();
            let mut piece = open.unwrap_or_default();
            let message = CopiedMessage {
                offset,
                timestamp_ms: chunk.timestamp_ms.try_into().unwrap_or(0),
                may_have_filter: filter_bytes > 0 || !self.shows_filters,
                content,
            };
            message.encode(&mut piece.data);
            piece.messages += 1;
            self.pieces.push_back(piece);
        };
        chunk
            .for_each_message(CHUNK_BYTES_MAX, add)
            .map_err(|why| why.to_string())?;
        if unpacked_bytes > CHUNK_BYTES_MAX {
            Err(format!("it unpacks to more than {CHUNK_BYTES_MAX} bytes"))
        } else {
            Ok(())
        }
    }

    /// Closes the connection. Reading changes nothing, so a failure does not matter.
    pub async fn close(self) {
        let _ = self.client.close().await;
    }
}

/// Returns an offset in the stream's last chunk, unless the stream is empty.
async fn subscribe(
    client: &mut StreamClient,
    stream: &str,
    start: u64,
) -> Result<Option<u64>, Closed> {
    let ResponseBody::Stats(stats) = client.call(Request::StreamStats { stream }).await? else {
        return Err(Closed::Lost("it reports no statistics".to_owned()));
    };
    let request = Request::Subscribe {
        subscription: 0,
        stream,
        // The last copied message comes again, so that the last chunk arrives in any case.
        start: start
            .checked_sub(1)
            .map_or(OffsetSpec::First, OffsetSpec::Offset),
        credit: CREDIT,
        properties: vec![("chunk_selector", "all")],
    };
    client.call(request).await?;
    let ends = stats
        .iter()
        .filter(|(name, _)| name == "committed_chunk_id" || name == "last_chunk_id");
    Ok(ends.filter_map(|(_, id)| u64::try_from(*id).ok()).max())
}

/// The address that the stream's leader advertises, with the login and the options of `uri`.
async fn leader_of(client: &mut StreamClient, uri: &Uri, stream: &str) -> Result<Uri, Closed> {
    let streams = vec![stream];
    if let ResponseBody::Metadata { brokers, streams } =
        client.call(Request::Metadata { streams }).await?
        && let Some(stream) = streams.first()
        && let Some(broker) = brokers
            .iter()
            .find(|broker| broker.reference == stream.leader)
        && let Ok(port) = broker.port.try_into()
    {
        let mut leader = uri.clone();
        (leader.host, leader.port) = (Some(broker.host.clone()), port);
        leader.shown = format!("{}:{port}", broker.host);
        return Ok(leader);
    }
    Err(Closed::Lost("the stream has no leader".to_owned()))
}
