// The worker of test_stream_clients.py, with rabbitmq-stream-js-client.

import { Buffer } from "node:buffer";
import { createRequire } from "node:module";
import process from "node:process";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

// Only `require` searches NODE_PATH.
const { connect, Offset } = createRequire(import.meta.url)("rabbitmq-stream-js-client");

const [port, stream, mode] = process.argv.slice(2);
const login = { hostname: "127.0.0.1", port: Number(port), username: "guest", password: "guest", vhost: "/" };
const client = await connect({ ...login, addressResolver: { enabled: mode === "load-balancer" } });
const stored = () => client.queryOffset({ stream, reference: "reader" }).catch(() => -1n);

/** @param {() => boolean | Promise<boolean>} holds */
async function until(holds) {
  while (!(await holds())) await setTimeout(5);
}

let unconfirmed = 0;
const publisher = await client.declarePublisher({ stream, publisherRef: "writer" });
publisher.on("publish_confirm", (/** @type {number | null} */ code, /** @type {bigint[]} */ ids) => {
  if (code) throw new Error(`the broker refused ${ids} with ${code}`);
  unconfirmed -= ids.length;
});

/** @type {number[]} */
const numbers = [];
let offset = 0n;
const consumerUpdateListener = async () => Offset.offset((await stored()) + 1n);
const consumer = await client.declareConsumer(
  { stream, offset: Offset.first(), consumerRef: "reader", singleActive: true, consumerUpdateListener },
  (/** @type {{content: Buffer, offset: bigint}} */ message) => {
    numbers.push(Number(message.content.toString()));
    offset = message.offset;
  },
);

for await (const line of createInterface({ input: process.stdin })) {
  const [first, last] = line.split(" ").map(Number);
  for (let number = first; number <= last; number++) {
    unconfirmed++;
    await publisher.send(Buffer.from(String(number)), { publishingId: BigInt(number) });
  }
  await until(() => unconfirmed === 0 && numbers.includes(last));
  await consumer.storeOffset(offset);
  await until(async () => (await stored()) === offset);
  console.log(JSON.stringify(numbers.splice(0)));
}
await client.close();
