// Clients that survive a node's failure.
import { Buffer } from "node:buffer";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import amqp from "amqplib";

const PORTS = [5672, 5673, 5674];
let number = 1;

/** @param {(channel: amqp.ConfirmChannel) => Promise<unknown>} job */
async function onAnyNode(job) {
  for (let attempt = 0; ; attempt++) {
    const port = PORTS[attempt % PORTS.length];
    const report = (/** @type {unknown} */ error) => console.log(`Port ${port} failed: ${error}`);
    let connection;
    try {
      connection = await amqp.connect(`amqp://guest:guest@127.0.0.1:${port}/%2F?heartbeat=5`, { timeout: 10000 });
      // An error event without a listener would end the process.
      connection.on("error", report);
      const channel = await connection.createConfirmChannel();
      channel.on("error", report);
      await channel.assertQueue("numbers", { durable: true });
      console.log(`Connected to port ${port}`);
      await job(channel);
    } catch (error) {
      report(error);
    }
    // Closing fails if the connection is already lost.
    connection?.close().catch(() => {});
    await sleep(200);
  }
}

/** @param {amqp.ConfirmChannel} channel */
async function count(channel) {
  for (;;) {
    channel.publish("", "numbers", Buffer.from(String(number)), { persistent: true });
    await channel.waitForConfirms();
    console.log(`Confirmed ${number}`);
    number += 1;
    await sleep(200);
  }
}

/** @param {amqp.ConfirmChannel} channel */
async function receive(channel) {
  const closed = new Promise((resolve) => channel.once("close", resolve));
  await channel.prefetch(1);
  await channel.consume("numbers", (message) => {
    if (!message) throw new Error("The broker cancelled the consumer");
    console.log(`Received ${message.content}`);
    channel.ack(message);
  });
  await closed;
}

const [role] = process.argv.slice(2);
if (role === "count") {
  await onAnyNode(count);
} else if (role === "receive") {
  await onAnyNode(receive);
} else {
  console.error("Usage: failover.mjs count | receive");
  process.exit(1);
}
