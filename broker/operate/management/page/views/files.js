// Exports and imports messages as JSON Lines. The browser does this in batches, and stops when the
// user leaves the queue.

import { h, offer, say, sure } from "../dom.js";
import { question } from "../action.js";
import { post } from "../api.js";
import { bytes, count, counted } from "../format.js";
import { parse } from "../json.js";

/** @typedef {import("../progress.js").Task} Task */
/** @typedef {{dry_run: boolean, rate?: number, allow_drops?: boolean}} Options */

const BATCH_BYTES = 1 << 20;
const LINE_BYTES_MAX = 256 << 20;
const NEWLINE = 10;

export const DROPS_HARM = "This exceeds the destination's length limit, so it drops or dead-letters messages, including those that it holds now.";
export const DROPS_DONE = "The destination's length limit has dropped or dead-lettered messages.";

/**
 * Runs a dry run, and finds out whether it needs the drops that the user has allowed.
 * @template T
 * @param {boolean | undefined} areAllowed
 * @param {(allow_drops?: boolean) => Promise<T>} dryRun
 */
export async function checkDrops(areAllowed, dryRun) {
  try {
    return { result: await dryRun(), drops: false };
  } catch (error) {
    if (!areAllowed || !/** @type {Error} */ (error).message.includes("beyond its length limit")) throw error;
    return { result: await dryRun(true), drops: true };
  }
}

/** @param {number} [rate] A limited rate gets four batches a second. */
const batchLimit = (rate) => rate ? Math.ceil(rate / 4) : Infinity;

/** @type {(where: string, request: Options & {filter: object, limit?: number}, task: Task) => Promise<string>} */
export async function exportMessages(where, { filter, limit = Infinity, dry_run, rate: asked }, task) {
  const rate = dry_run ? undefined : asked;
  const parts = [];
  let cursor, done = 0, scanned = 0;
  do {
    await task.pace(done, rate);
    const batch = Math.min(limit - done, batchLimit(rate));
    const answer = await post(`${where}/messages/export`, { filter, cursor, dry_run, limit: Number.isFinite(batch) ? batch : undefined });
    if (task.mustStop()) return "Cancelled. No file was saved.";
    parts.push(new Blob([answer.lines]));
    cursor = answer.cursor;
    done += answer.messages;
    scanned += answer.scanned;
    task.report(`Read ${counted(done, "message")}…`, scanned, answer.total);
  } while (cursor && done < limit);
  if (dry_run) return `Dry run: this would export ${counted(done, "message")}.`;
  if (done === 0) return "No message matches.";
  offer(`${decodeURIComponent(where.slice(where.lastIndexOf("/") + 1))}.jsonl`, new Blob(parts), "application/jsonl");
  return `Exported ${counted(done, "message")}.`;
}

/**
 * Reads a file in batches of whole lines.
 * @param {Blob} file
 * @param {number} linesMax
 */
async function* batches(file, linesMax) {
  const decoder = new TextDecoder("utf-8", { fatal: true });
  let offset = 0, number = 1, size = BATCH_BYTES;
  while (offset < file.size) {
    const chunk = new Uint8Array(await file.slice(offset, offset + size).arrayBuffer());
    const first_line = number;
    let lines = "", at = 0;
    while (at < Math.min(chunk.length, BATCH_BYTES) && number - first_line < linesMax) {
      const end = chunk.indexOf(NEWLINE, at) + 1 || (offset + size >= file.size ? chunk.length : 0);
      if (end === 0) break;
      try {
        lines += decoder.decode(chunk.subarray(at, end));
      } catch {
        throw new Error(`line ${number} is not UTF-8; save the file as UTF-8`);
      }
      at = end;
      number += 1;
    }
    offset += at;
    size = at ? BATCH_BYTES : size * 2;
    if (size > LINE_BYTES_MAX) throw new Error(`line ${number}: longer than ${bytes(LINE_BYTES_MAX)}`);
    if (at) yield { lines, first_line, offset };
  }
}

/**
 * Rewrites a JSON array, which the API's `get` returns, as JSON Lines. Any other file stays as it is.
 * @param {File} file
 */
async function asLines(file) {
  if (!(await file.slice(0, BATCH_BYTES).text()).trimStart().startsWith("[")) return file;
  if (file.size > LINE_BYTES_MAX) throw new Error(`The array is longer than ${bytes(LINE_BYTES_MAX)}; use leveret messages import.`);
  /** @type {unknown[]} */
  const items = parse(new TextDecoder("utf-8", { fatal: true }).decode(await file.arrayBuffer()));
  return new Blob(items.map((item) => `${JSON.stringify(item)}\n`));
}

/**
 * The messages of a batch that were imported before a refusal, which names the first line that was not.
 * @type {(batch: {lines: string, first_line: number}, reason: string) => number}
 */
function importedOf({ lines, first_line }, reason) {
  const [, line, later] = /line (\d+): .*The earlier lines and (\d+) later ones are imported/s.exec(reason) ?? [];
  return line ? lines.split("\n", Number(line) - first_line).filter((text) => text.trim()).length + Number(later) : 0;
}

/** @type {(where: string, file: Blob, allow_drops: boolean | undefined, task: Task) => Promise<number>} Returns the number of messages. */
async function checkFile(where, file, allow_drops, task) {
  let total = 0;
  let planned;
  for await (const { offset, ...batch } of batches(file, Infinity)) {
    // The broker checks the queue's length limit against all batches together.
    const answer = await post(`${where}/messages/import`, { ...batch, dry_run: true, allow_drops, planned });
    total += answer.messages;
    planned = answer.planned;
    task.report(`Checked ${counted(total, "message")}…`, offset, file.size);
    if (task.mustStop()) break;
  }
  return total;
}

/**
 * Checks the whole file before it imports any line.
 * @type {(where: string, queue: string, chosen: File, options: Options, task: Task) => Promise<string>}
 */
export async function importMessages(where, queue, chosen, { dry_run, rate, allow_drops }, task) {
  /** @param {Error} cause */
  const refuse = (cause) => { throw new Error(`Nothing was imported. ${cause.message}`, { cause }); };
  const file = await asLines(chosen).catch(refuse);
  const { result: total, drops } = await checkDrops(allow_drops, (allowed) => checkFile(where, file, allowed, task)).catch(refuse);
  if (task.mustStop()) return "Cancelled. Nothing was imported.";
  if (total === 0) return "The file has no messages.";
  const messages = counted(total, "message");
  if (dry_run) return `Dry run: this would import ${messages}.${drops ? ` ${DROPS_HARM}` : ""}`;
  const asked = question(`Import ${messages} from ${chosen.name} into ${queue}?`, [drops && h("b.bad", {}, DROPS_HARM)]);
  if (!await sure(asked, `Import ${messages}`)) return "Cancelled. Nothing was imported.";
  let done = 0;
  for await (const { lines, first_line } of batches(file, batchLimit(rate))) {
    await task.pace(done, rate);
    if (task.mustStop()) {
      const text = `Cancelled before line ${first_line}. Imported ${count(done)} of ${messages}.`;
      // The user may have left the view that shows the result.
      say(text, true);
      return text;
    }
    const answer = await post(`${where}/messages/import`, { lines, first_line, allow_drops: drops || undefined }).catch((cause) => {
      const imported = count(done + importedOf({ lines, first_line }, cause.message));
      throw new Error(`The import stopped after ${cause.status === 0 ? "at least " : ""}${imported} of ${messages}. ${cause.message}`, { cause });
    });
    done += answer.messages;
    task.report(`Imported ${count(done)} of ${messages}…`, done, total);
  }
  return `Imported ${messages}.${drops ? ` ${DROPS_DONE}` : ""}`;
}
