//! A source that ignores pins, as RabbitMQ does, deletes its temporary queues while the bridge is
//! down. The messages that it confirms meanwhile must still arrive.

use leveret_amqp_codec::Method;
use leveret_amqp_codec::method::{ExchangeDeclare, ExchangeDelete, QueueDelete};
use leveret_client::amqp::short;
use leveret_client::http::Method as HttpMethod;

use super::clients::TEMPORARY;
use super::{Migration, PIN_EXCHANGE, Side};

impl Migration {
    /// Runs before the faults, while the destination has consumers. The source obeys pins afterwards.
    pub(super) async fn lose_temporary_queues(&self) {
        let source = self.sides[0];
        let exchange = short(PIN_EXCHANGE).expect("a short name");
        // The exchange pins nothing, because it is not internal.
        self.call_source(
            ExchangeDeclare {
                exchange: exchange.clone(),
                kind: short("fanout").expect("a short name"),
                durable: true,
                ..Default::default()
            }
            .into(),
        )
        .await;
        let bridge = self.start_bridge(false);
        self.with_consumers(source, async {
            self.await_copies(&bridge, TEMPORARY.len()).await;
            let _ = self.publish(source, 0).await;
        })
        .await;
        let _ = self.publish(source, 10).await;
        self.procedure.pause(3000).await;
        drop(bridge);
        let _ = self.publish(source, 20).await;
        let has_expired = async || {
            let all = self.http(source, HttpMethod::GET, "queues").await?;
            let found = all.iter().find(|queue| queue["name"] == "expiring");
            found.map_or(Ok(()), |queue| Err(queue.to_string()))
        };
        self.procedure
            .insist("let a queue expire", has_expired)
            .await;
        let _ = self.publish(source, 30).await;
        let bridge = self.start_bridge(false);
        self.await_copies(&bridge, TEMPORARY.len()).await;
        self.await_messages(&TEMPORARY.map(|queue| (queue, Some(Side::Outside))))
            .await;
        drop(bridge);
        self.call_source(
            ExchangeDelete {
                exchange,
                ..Default::default()
            }
            .into(),
        )
        .await;
        for queue in TEMPORARY {
            let queue =
                short(&format!("leveret-migrate.spare.{}", queue.name)).expect("a short name");
            self.call_source(
                QueueDelete {
                    queue,
                    ..Default::default()
                }
                .into(),
            )
            .await;
        }
    }

    async fn call_source(&self, method: Method) {
        let call = async || {
            let mut client = self.connect(self.sides[0]).await?;
            client.call(method.clone()).await?;
            client.close().await
        };
        let attempt = async || call().await.map_err(|why| why.to_string());
        self.procedure.insist("change the source", attempt).await;
    }
}
