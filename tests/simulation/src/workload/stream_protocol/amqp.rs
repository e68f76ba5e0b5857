//! A client of AMQP 0-9-1 on the same stream. It reads the chunks of the stream clients, and puts
//! single messages between them.

use leveret_amqp_codec::method::{BasicAck, BasicConsume, BasicPublish, BasicQos};
use leveret_amqp_codec::{FieldValue, PropertiesRef};
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{Client, Closed, Event, short};
use tokio::time::{Duration, timeout};

use super::{STREAM, reader};
use crate::workload::Context;
use crate::workload::topology::VHOST;

/// Runs one connection after another, until the faults end.
pub(super) async fn run(cx: &Context) {
    while !cx.world.has_faults_ended() {
        let stay = Duration::from_millis(cx.skewed(300, 10_000));
        let result = timeout(stay, serve(cx)).await;
        cx.world.note(format_args!(
            "the AMQP client of {STREAM} ends with {result:?}"
        ));
        cx.world.sleep(cx.skewed(200, 3000)).await;
    }
}

async fn serve(cx: &Context) -> Result<(), Closed> {
    let uri = Uri::parse(&format!("amqp://{}", cx.world.address(cx.any_node()))).expect("a URI");
    let (mut client, queue) = (
        Client::connect(&uri, VHOST, "workload").await?,
        short(STREAM)?,
    );
    let publish = BasicPublish {
        routing_key: queue.clone(),
        ..Default::default()
    };
    client.publish(publish, &[0, 0], format!("amqp {}", cx.now()).as_bytes());
    let window = BasicQos {
        prefetch_count: cx.skewed(1, 200) as u16,
        ..Default::default()
    };
    client.call(window).await?;
    let mut consume = BasicConsume {
        queue,
        ..Default::default()
    };
    consume.arguments.insert("x-stream-offset", "first");
    client.call(consume).await?;
    let mut next = 0;
    loop {
        if let Some(Event::Delivery(delivery)) = client.step(true).await? {
            let headers = PropertiesRef::new(&delivery.content.properties).headers();
            let offset = headers.and_then(|all| all.get(b"x-stream-offset")?.value().ok());
            let offset = offset
                .as_ref()
                .and_then(FieldValue::as_integer)
                .expect("an offset");
            reader::record(cx, &mut next, offset as u64, &delivery.content.body, false);
            client.put(BasicAck {
                delivery_tag: delivery.tag,
                multiple: false,
            });
        }
    }
}
