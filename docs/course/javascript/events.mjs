// Publish and subscribe.
import { Buffer } from "node:buffer";
import process from "node:process";
import amqp from "amqplib";

const [role, key, text] = process.argv.slice(2);
const connection = await amqp.connect("amqp://guest:guest@127.0.0.1:5672/%2F");
const channel = await connection.createConfirmChannel();
await channel.assertExchange("events", "topic", { durable: true });

if (role === "publish" && text) {
  channel.publish("events", key, Buffer.from(text));
  await channel.waitForConfirms();
  await connection.close();
} else if (role === "subscribe" && key) {
  const { queue } = await channel.assertQueue("", { exclusive: true, durable: false });
  await channel.bindQueue(queue, "events", key);
  console.log(`Waiting for ${key}`);
  await channel.consume(queue, (message) => {
    if (!message) throw new Error("The broker cancelled the consumer");
    console.log(`${message.fields.routingKey}: ${message.content}`);
    channel.ack(message);
  });
} else {
  console.error("Usage: events.mjs publish KEY TEXT | subscribe PATTERN");
  process.exit(1);
}
