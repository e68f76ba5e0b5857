// Publishes numbers over TLS and consumes them, while nodes fail. See docs/clients/spring.md.
import { Buffer } from "node:buffer";
import { readFile } from "node:fs/promises";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import amqp from "amqplib";

const [caFile, addresses] = process.argv.slice(2);
if (!caFile || !addresses) {
  console.error("Usage: tls.mjs CA_FILE HOST:PORT,...");
  process.exit(1);
}
const ca = await readFile(caFile);
const nodes = addresses.split(",");
const password = encodeURIComponent(process.env.AMQP_PASSWORD ?? "");
const report = (/** @type {unknown} */ error) => console.log(`Failed: ${error}`);
let number = 1;

/** @param {amqp.ConfirmChannel} channel */
async function work(channel) {
  await channel.assertQueue("numbers", { durable: true });
  await channel.prefetch(100);
  await channel.consume("numbers", (message) => {
    if (!message) throw new Error("The broker cancelled the consumer");
    console.log(`Received ${message.content}`);
    channel.ack(message);
  });
  for (; ; number++) {
    channel.publish("", "numbers", Buffer.from(String(number)), { persistent: true });
    await channel.waitForConfirms();
    console.log(`Confirmed ${number}`);
    await sleep(200);
  }
}

for (let attempt = 0; ; attempt++) {
  const node = nodes[attempt % nodes.length];
  let connection;
  try {
    connection = await amqp.connect(`amqps://app:${password}@${node}?heartbeat=5`, { ca, timeout: 5000 });
    connection.on("error", report);
    const channel = await connection.createConfirmChannel();
    channel.on("error", report);
    await work(channel);
  } catch (error) {
    report(error);
  }
  // Closing fails if the connection is already lost.
  connection?.close().catch(() => {});
  await sleep(200);
}
