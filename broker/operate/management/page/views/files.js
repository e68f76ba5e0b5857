// Exports and imports messages as JSON Lines. The browser does this in batches, and stops when the
// user leaves the queue.

import { offer, say, sure } from "../dom.js";
import { post } from "../api.js";
import { bytes, count, counted } from "../format.js";

/** @typedef {import("../progress.js").Task} Task */
/** @typedef {{dry_run: boolean, rate?: number, allow_drops?: boolean}} Options */

const BATCH_BYTES = 1 << 20;
const LINE_BYTES_MAX = 256 << 20;
const NEWLINE = 10;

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
 * @param {File} file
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
 * Checks the whole file before it imports any line.
 * @type {(where: string, file: File, options: Options, task: Task) => Promise<string>}
 */
export async function importMessages(where, file, { dry_run, rate, allow_drops }, task) {
  let total = 0, done = 0, planned;
  try {
    for await (const { offset, ...batch } of batches(file, Infinity)) {
      // The broker checks the queue's length limit against all batches together.
      const answer = await post(`${where}/messages/import`, { ...batch, dry_run: true, allow_drops, planned });
      total += answer.messages;
      planned = answer.planned;
      task.report(`Checked ${counted(total, "message")}…`, offset, file.size);
      if (task.mustStop()) return "Cancelled. Nothing was imported.";
    }
    if (total === 0) return "The file has no messages.";
    const messages = counted(total, "message");
    if (dry_run) return `Dry run: this would import ${messages}.`;
    if (!await sure(`Import ${messages} from ${file.name}?`, `Import ${messages}`)) return "Cancelled. Nothing was imported.";
    for await (const { lines, first_line } of batches(file, batchLimit(rate))) {
      await task.pace(done, rate);
      if (task.mustStop()) {
        const text = `Cancelled before line ${first_line}. Imported ${count(done)} of ${messages}.`;
        // The user may have left the view that shows the result.
        say(text, true);
        return text;
      }
      done += (await post(`${where}/messages/import`, { lines, first_line, allow_drops })).messages;
      task.report(`Imported ${count(done)} of ${messages}…`, done, total);
    }
    return `Imported ${messages}.`;
  } catch (cause) {
    throw new Error(`The import stopped after ${counted(done, "message")}. ${/** @type {Error} */ (cause).message}`, { cause });
  }
}
