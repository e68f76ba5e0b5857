//! A broker inside this process, with lapin as its client: `cargo run --example embedded`.

/// The code of the crate's front page. `tests/embedded.rs` runs it.
#[tokio::main]
pub async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let broker = leveret::Broker::start()?; // free ports, temporary data
    let connection = lapin::Connection::connect(broker.url(), Default::default()).await?;
    let channel = connection.create_channel().await?;
    let declare = channel.queue_declare("jobs".into(), Default::default(), Default::default());
    assert_eq!(declare.await?.name().as_str(), "jobs");
    connection.close(200, "done".into()).await?;
    broker.stop()?; // or drop it
    Ok(())
}
