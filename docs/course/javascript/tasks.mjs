// A work queue.
import { Buffer } from "node:buffer";
import process from "node:process";
import amqp from "amqplib";

const [role, ...tasks] = process.argv.slice(2);
const connection = await amqp.connect("amqp://guest:guest@127.0.0.1:5672/%2F");
const channel = await connection.createConfirmChannel();
await channel.assertQueue("tasks", { durable: true });

if (role === "send") {
  for (const task of tasks) {
    channel.publish("", "tasks", Buffer.from(task), { persistent: true });
    await channel.waitForConfirms();
    console.log(`Sent ${task}`);
  }
  await connection.close();
} else if (role === "work") {
  await channel.prefetch(1);
  console.log("Waiting for tasks");
  await channel.consume("tasks", (message) => {
    if (!message) throw new Error("The broker cancelled the consumer");
    console.log(`Done: ${message.content}`);
    channel.ack(message);
  });
} else {
  console.error("Usage: tasks.mjs send TASK... | work");
  process.exit(1);
}
