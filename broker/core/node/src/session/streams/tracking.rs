//! Stored offsets, publisher sequences and the offsets of a stream. All need the read permission.
//!
//! A query is a request. Its answer includes all that the connection has flushed before.

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_queue::{StreamAnswer, StreamQuery, StreamStats};
use leveret_topology::{Permission, QueueInfo};

use super::{OffsetSpec, check_reference, find_stream, not_found};
use crate::clients::pending_reply::Question;
use crate::queues::streams::{self, StreamError};
use crate::session::{ClientSession, Fault};

/// The pause before a query is repeated while its stream reads from the disk.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// Adds an offset to the batch, like a publish without a confirm.
pub fn store_offset(
    client: &mut ClientSession,
    stream: &str,
    reference: &str,
    offset: u64,
) -> Result<(), Fault> {
    let stream = find_stream(client, stream, Permission::Read)?;
    let reference = check_reference(reference)?.as_bytes();
    client
        .entry_of(&stream)
        .store_offset(stream.id, reference, offset);
    Ok(())
}

/// The offset that is stored under a reference.
pub fn stored_offset(
    client: &mut ClientSession,
    stream: &str,
    reference: &str,
) -> Result<Option<u64>, Fault> {
    ask_number(
        client,
        stream,
        StreamQuery::Offset(check_reference(reference)?.into()),
    )
}

/// The highest publishing id of a named publisher. Its message is committed.
pub fn publisher_sequence(
    client: &mut ClientSession,
    stream: &str,
    reference: &str,
) -> Result<Option<u64>, Fault> {
    ask_number(
        client,
        stream,
        StreamQuery::Sequence(check_reference(reference)?.into()),
    )
}

/// The offset at which a reader would start.
pub fn resolve_offset(
    client: &mut ClientSession,
    stream: &str,
    spec: OffsetSpec,
) -> Result<u64, Fault> {
    let query = StreamQuery::Resolve(spec.start(client));
    ask_number(client, stream, query)?.ok_or_else(unexpected_answer)
}

/// The offsets of a stream.
pub fn stream_stats(client: &mut ClientSession, stream: &str) -> Result<StreamStats, Fault> {
    match ask(client, stream, StreamQuery::Stats)? {
        StreamAnswer::Stats(stats) => Ok(stats),
        _ => Err(unexpected_answer()),
    }
}

/// The sequence of a publisher that is being declared. It needs no read permission.
pub(super) fn admit_publisher(
    client: &mut ClientSession,
    stream: &Arc<QueueInfo>,
    reference: &str,
) -> Result<Option<u64>, Fault> {
    match ask_leader(client, stream, StreamQuery::Publisher(reference.into()))? {
        StreamAnswer::Number(reached) => Ok(reached),
        _ => Err(Fault::precondition(
            StreamError::TooManyReferences.to_string(),
        )),
    }
}

fn unexpected_answer() -> Fault {
    Fault::new(
        ReplyCode::InternalError,
        "the stream's leader gave an answer of the wrong kind",
    )
}

fn ask_number(
    client: &mut ClientSession,
    stream: &str,
    query: StreamQuery,
) -> Result<Option<u64>, Fault> {
    match ask(client, stream, query)? {
        StreamAnswer::Number(number) => Ok(number),
        _ => Err(unexpected_answer()),
    }
}

fn ask(
    client: &mut ClientSession,
    stream: &str,
    query: StreamQuery,
) -> Result<StreamAnswer, Fault> {
    let stream = find_stream(client, stream, Permission::Read)?;
    ask_leader(client, &stream, query)
}

fn ask_leader(
    client: &mut ClientSession,
    stream: &Arc<QueueInfo>,
    query: StreamQuery,
) -> Result<StreamAnswer, Fault> {
    client.ask(Question::Counts, |parts, reply| {
        streams::query(&parts.queues, stream, &query, reply);
        None
    })?;
    loop {
        match client
            .request
            .asked
            .current()
            .and_then(|reply| reply.stream_answer())
        {
            None | Some(StreamAnswer::NoStream) => return Err(not_found(stream)),
            Some(StreamAnswer::Unfinished) => client.request.asked.clear(),
            Some(answer) => return Ok(answer.clone()),
        }
        client.ask(Question::Counts, |parts, reply| {
            let (queues, reply) = (Arc::clone(&parts.queues), Arc::clone(reply));
            let (stream, query) = (Arc::clone(stream), query.clone());
            leveret_host::spawn(async move {
                tokio::time::sleep(RETRY_INTERVAL).await;
                streams::query(&queues, &stream, &query, &reply);
            });
            None
        })?;
    }
}
