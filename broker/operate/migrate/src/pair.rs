//! The connections to both brokers, and the questions that a migration asks over them.

use leveret_amqp_codec::method::{QueueDeclare, QueueDelete};
use leveret_amqp_codec::{Method, ReplyCode};
use leveret_client::amqp::{Client, CloseCause, Closed, short};

use super::error::{MoveError, closed};
use super::http::{Http, quote};

/// The client-provided connection name.
pub const NAME: &str = "leveret migrate";

pub struct Pair {
    pub vhost: String,
    pub source: Client,
    pub destination: Client,
}

impl Pair {
    /// Detects that both connections reach the same broker, by declaring a queue at the destination
    /// and looking it up at the source. RabbitMQ 4.3 refuses that to a user without a permission on
    /// the queue, and `source_api` is asked instead.
    pub async fn is_one(&mut self, source_api: &Http) -> Result<bool, MoveError> {
        let to_us = |why: Closed| closed("source", why);
        let from_us = |why: Closed| closed("destination", why);
        let mine = QueueDeclare {
            exclusive: true,
            ..Default::default()
        };
        let queue = match self.destination.call(mine).await {
            Ok(Method::QueueDeclareOk(ok)) => ok.queue,
            Ok(other) => {
                return Err(MoveError::Connection(format!(
                    "destination: {}",
                    other.name()
                )));
            }
            Err(why) if why.is(ReplyCode::AccessRefused) => {
                // Skip the check for a user who may only publish.
                self.destination.open_again().await.map_err(from_us)?;
                return Ok(false);
            }
            Err(why) => return Err(from_us(why)),
        };
        let there = QueueDeclare {
            queue: queue.clone(),
            passive: true,
            ..Default::default()
        };
        let is_one = match self.source.call(there).await {
            Ok(_) => true,
            Err(why) if why.is(ReplyCode::ResourceLocked) => true,
            Err(why) if why.is(ReplyCode::NotFound) => {
                self.source.open_again().await.map_err(to_us)?;
                false
            }
            Err(why) if why.is(ReplyCode::AccessRefused) => {
                self.source.open_again().await.map_err(to_us)?;
                let (vhost, name) = (quote(&self.vhost), quote(&queue.to_string_lossy()));
                let path = format!("/queues/{vhost}/{name}?disable_stats=true");
                let status = source_api.status(&path).await;
                status.map_err(|why| MoveError::Connection(format!("source: {why}")))? == 200
            }
            Err(why) => return Err(to_us(why)),
        };
        let delete = QueueDelete {
            queue,
            ..Default::default()
        };
        self.destination.call(delete).await.map_err(from_us)?;
        Ok(is_one)
    }
}

/// The ready messages and the consumers of a source queue; 0 if it no longer exists. A queue that
/// `was_empty` needs no permission, because the final survey reports any message in it.
pub async fn counts(
    source: &mut Client,
    name: &str,
    was_empty: bool,
) -> Result<(u64, u32), MoveError> {
    let to_us = |why: Closed| closed("source", why);
    let declare = QueueDeclare {
        queue: short(name).map_err(to_us)?,
        passive: true,
        ..Default::default()
    };
    match source.call(declare).await {
        Ok(Method::QueueDeclareOk(ok)) => Ok((ok.message_count.into(), ok.consumer_count)),
        Ok(other) => Err(MoveError::Connection(format!("source: {}", other.name()))),
        Err(why)
            if why.cause() == Some(CloseCause::NoQueue)
                || was_empty && why.is(ReplyCode::AccessRefused) =>
        {
            source.open_again().await.map_err(to_us)?;
            Ok((0, 0))
        }
        Err(why) => Err(to_us(why)),
    }
}

pub fn refused_login(side: &str, why: Closed, hint: &str) -> MoveError {
    if why.is(ReplyCode::AccessRefused) {
        MoveError::All(format!("{side}: {why}{hint}"))
    } else {
        closed(side, why)
    }
}

#[cfg(test)]
mod tests {
    use leveret_amqp_codec::encode::put_method;
    use leveret_amqp_codec::method::{ChannelClose, ChannelOpenOk};
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// The result of `counts` when the source replies 404 with this text.
    async fn waiting_when(text: &str) -> Result<(u64, u32), MoveError> {
        let (stream, mut peer) = tokio::io::duplex(1 << 16);
        let close = ChannelClose {
            reply_code: ReplyCode::NotFound.code(),
            reply_text: ReplyCode::NotFound.text(text),
            ..Default::default()
        };
        let mut answers = Vec::new();
        put_method(&mut answers, 1, &close.into());
        put_method(&mut answers, 1, &ChannelOpenOk::default().into());
        peer.write_all(&answers).await.unwrap();
        counts(&mut Client::over(Box::new(stream)), "q", false).await
    }

    #[tokio::test]
    async fn unavailable_queue_is_not_treated_as_deleted() {
        let gone = waiting_when("no queue 'q' in vhost '/'").await;
        assert!(matches!(gone, Ok((0, 0))));
        for text in [
            "home node 'rabbit@b' of durable queue 'q' in vhost '/' is down or inaccessible",
            "failed to perform operation on queue 'q' in vhost '/' due to timeout",
        ] {
            let down = waiting_when(text).await;
            assert!(matches!(down, Err(MoveError::Queue(why)) if why.contains(text)));
        }
    }
}
