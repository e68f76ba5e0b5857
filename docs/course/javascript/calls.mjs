// Calls with replies.
import { Buffer } from "node:buffer";
import process from "node:process";
import amqp from "amqplib";

const [role, text] = process.argv.slice(2);
const connection = await amqp.connect("amqp://guest:guest@127.0.0.1:5672/%2F");
const channel = await connection.createConfirmChannel();
await channel.assertQueue("requests", { durable: true });

if (role === "serve") {
  await channel.prefetch(1);
  console.log("Waiting for requests");
  await channel.consume("requests", (request) => {
    if (!request) throw new Error("The broker cancelled the consumer");
    const { replyTo, correlationId } = request.properties;
    if (replyTo) channel.publish("", replyTo, Buffer.from(request.content.toString().toUpperCase()), { correlationId });
    channel.ack(request);
  });
} else if (role === "call" && text) {
  const { queue: replyTo } = await channel.assertQueue("", { exclusive: true, durable: false });
  channel.publish("", "requests", Buffer.from(text), { replyTo, correlationId: "1", expiration: 10000 });
  const timer = setTimeout(() => {
    console.error("No reply within 10 s");
    process.exit(1);
  }, 10000);
  const reply = await new Promise((resolve) => {
    channel.consume(replyTo, (message) => message?.properties.correlationId === "1" && resolve(message), { noAck: true });
  });
  clearTimeout(timer);
  console.log(reply.content.toString());
  await connection.close();
} else {
  console.error("Usage: calls.mjs serve | call TEXT");
  process.exit(1);
}
