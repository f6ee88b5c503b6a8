// List and save a replica's files, through the sessions that `gpulayer job cp` uses. No content is ever rendered.

import { ApiError, FRAME, jobPath, readSession } from "./api.js";
import { download } from "./download.js";

// A larger file goes straight to the disk, where the browser can do that. The user then has to choose its place first.
const BUFFERED_BYTES_MAX = 256 * 2 ** 20;
// The browser may move a finished Blob out of its memory.
const BLOB_BYTES = 16 * 2 ** 20;

/** Return a directory's `entries`, whether they are `complete`, and the `node`. */
export async function listFiles(job, replica, path, signal) {
  const entries = [];
  const receive = (kind, entry) => kind === FRAME.entry && entries.push(entry);
  const result = await readSession(jobPath(job, "/files"), { path, replica }, signal, receive);
  return { ...result, entries };
}

/** Save the file at `path`, which a listing has described as `entry`. A copy that fails saves none of its content. */
export async function saveFile({ job, replica, path, entry }, signal, onBytes) {
  const sink = await openSink(entry);
  try {
    await readSession(jobPath(job, "/download"), { path, replica }, signal, async (kind, payload) => {
      if (kind === FRAME.entry && payload.type !== "file") throw new ApiError(0, { message: "it is no longer a file" });
      if (kind !== FRAME.data) return;
      await sink.write(payload).catch((error) => {
        throw new ApiError(0, { message: `the browser cannot store it: ${error.message}` });
      });
      onBytes(payload.length);
    });
  } catch (error) {
    await sink.abort();
    throw error;
  }
  await sink.close();
}

async function openSink({ path: name, size }) {
  if (size <= BUFFERED_BYTES_MAX || !window.showSaveFilePicker) return blobSink(name);
  const file = await showSaveFilePicker({ suggestedName: name });
  return file.createWritable();
}

function blobSink(name) {
  const blobs = [];
  let parts = [];
  let bytes = 0;
  return {
    async write(part) {
      parts.push(part);
      bytes += part.length;
      if (bytes < BLOB_BYTES) return;
      blobs.push(new Blob(parts));
      [parts, bytes] = [[], 0];
    },
    // Without a type, the browser could guess that it is a page, and that would have this origin.
    close: () => download(name, new Blob([...blobs, ...parts], { type: "application/octet-stream" })),
    abort: () => {},
  };
}
