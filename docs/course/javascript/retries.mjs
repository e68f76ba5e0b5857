// A worker whose failed messages are retried.
import process from "node:process";
import amqp from "amqplib";

const [role] = process.argv.slice(2);
const connection = await amqp.connect("amqp://guest:guest@127.0.0.1:5672/%2F");
const channel = await connection.createConfirmChannel();

if (role === "work") {
  await channel.prefetch(1);
  console.log("Waiting for mail");
  await channel.consume("mail", (message) => {
    if (!message) throw new Error("The broker cancelled the consumer");
    const address = message.content.toString();
    if (address.includes("@")) {
      console.log(`Mailed ${address}`);
      channel.ack(message);
    } else {
      console.log(`Cannot mail ${address}`);
      channel.reject(message, true);
    }
  });
} else {
  console.error("Usage: retries.mjs work");
  process.exit(1);
}
