// The queue of uploads. It works through one file at a time, also while other views are shown, and outlasts the session.

/** @import { Folder } from "./objects.js" */
import { Failure, sendData } from "./api.js";
import { h } from "./dom.js";
import { bytes, count, counted } from "./format.js";
import { redraw, refresh } from "./live.js";
import { card, notice, progress, prose, toast } from "./parts.js";

/**
 * @typedef {object} Upload
 * @property {File} file
 * @property {{store: string, bucket: string, key: string}} target
 * @property {"waiting" | "running" | "done" | "failed"} state
 * @property {number} sent bytes
 * @property {boolean} replaces an object of the same name, as the reader has agreed
 * @property {Failure} [error]
 */

const QUEUE_MAX = 10_000;
const FAILURES_SHOWN = 5;
/** A file up to this size is sent without a dry run before it, which would take as long. */
const UNCHECKED_BYTES_MAX = 65_536;

/** @type {Upload[]} */
let queue = [];
/** Aborts the upload that runs. @type {AbortController | undefined} */
let running;

/** @param {Upload} upload @param {AbortSignal} signal */
async function transfer(upload, signal) {
  const { file, target, replaces } = upload;
  // An attempt whose answer was lost may have stored the object, which then is not in the way.
  const query = { ...target, size: file.size, content_type: file.type, no_replace: !replaces, accept_identical: !replaces };
  const onprogress = (/** @type {number} */ sent) => {
    upload.sent = sent;
    redraw();
  };
  const check = () => sendData("s3/object-put", { ...query, dry_run: true }, new Blob(), { signal });
  const send = () => sendData("s3/object-put", query, file, { signal, onprogress });

  // A browser reports a refusal that comes while it sends as a lost connection. A dry run gives the reason.
  if (file.size > UNCHECKED_BYTES_MAX) await check();
  try {
    await send();
  } catch (error) {
    if (Failure.of(error).kind !== "offline") throw error;
    await check();
    await send();
  }
}

async function work() {
  redraw();
  if (running) return;

  const next = () => queue.find(({ state }) => state === "waiting");
  for (let upload = next(); upload; upload = next()) {
    running = new AbortController();
    upload.state = "running";
    upload.error = await transfer(upload, running.signal).then(() => undefined, Failure.of);
    upload.state = upload.error ? "failed" : "done";
  }
  running = undefined;

  if (queue.length > 0 && queue.every(({ state }) => state === "done")) {
    toast(notice("ok", `Uploaded ${counted(queue.length, "file")}.`));
    queue = [];
  }
  refresh();
}

/** @param {Folder} folder @param {File[]} files */
function enqueue({ store, bucket, prefix }, files) {
  if (queue.length + files.length > QUEUE_MAX)
    return toast(notice("error", `The console uploads up to ${count(QUEUE_MAX)} files at once. Use an S3 client for more.`));

  for (const file of files) {
    const key = prefix + (file.webkitRelativePath || file.name);
    queue.push({ file, target: { store, bucket, key }, state: "waiting", sent: 0, replaces: false });
  }
  void work();
}

function cancel() {
  queue = [];
  running?.abort();
  redraw();
}

/** @param {Folder} folder @param {{multiple: true} | {webkitdirectory: true}} what */
export function chooseFiles(folder, what) {
  const chooser = /** @type {HTMLInputElement} */ (h("input", { type: "file", ...what }));
  chooser.onchange = () => enqueue(folder, [...(chooser.files ?? [])]);
  chooser.click();
}

/** Handlers for an element on which files can be dropped. @param {Folder} folder */
export const dropTarget = (folder) => ({
  ondragover: (/** @type {DragEvent} */ event) => event.preventDefault(),
  ondrop: (/** @type {DragEvent} */ event) => {
    event.preventDefault();
    const { items = [], files = [] } = event.dataTransfer ?? {};
    if ([...items].some((item) => item.webkitGetAsEntry()?.isDirectory))
      return toast(notice("error", "Only files can be dropped. For a folder, press Upload folder."));
    enqueue(folder, [...files]);
  },
});

/** @param {string} label @param {Upload[]} uploads @param {{replaces?: true}} change */
function retryButton(label, uploads, change) {
  const onclick = () => {
    for (const upload of uploads) Object.assign(upload, { state: "waiting", sent: 0, ...change });
    void work();
  };
  return (
    uploads.length > 0 &&
    h("button", { type: "button", onclick, "data-key": label }, `${label} ${counted(uploads.length, "object")}`)
  );
}

export function uploadCard() {
  if (queue.length === 0) return null;

  const { done = [], failed = [], running: [current] = [] } = Object.groupBy(queue, ({ state }) => state);
  const { taken = [], broken = [] } = Object.groupBy(failed, ({ error }) => (error?.kind === "exists" ? "taken" : "broken"));
  const buttons = [
    retryButton("Replace", taken, { replaces: true }),
    retryButton("Retry", broken, {}),
    h("button", { type: "button", onclick: cancel, "data-key": "cancel" }, current ? "Cancel uploads" : "Dismiss"),
  ];
  /** @param {Upload} upload */
  const failure = ({ target, error }) => {
    const name = h("b", {}, `${target.bucket}/${target.key}`);
    return error?.kind === "exists"
      ? notice("warning", name, " exists already.")
      : notice("error", name, ": ", prose(error?.message ?? ""));
  };

  return card(
    "Uploads",
    h("div.actions", {}, buttons),
    h(
      "div.stack.tight",
      {},
      h("p.muted", {}, `${count(done.length)} of ${counted(queue.length, "file")} uploaded.`),
      current && progress(current.sent, current.file.size, `${current.target.key}, ${bytes(current.file.size)}`),
      failed.slice(0, FAILURES_SHOWN).map(failure),
      failed.length > FAILURES_SHOWN && h("p.muted", {}, `${count(failed.length - FAILURES_SHOWN)} more were not uploaded.`),
    ),
  );
}

const unfinished = () => queue.filter(({ state }) => state !== "done");

/** For the login, which shows no names. */
export function pendingUploads() {
  const left = unfinished().length;
  return (
    left > 0 && notice("warning", `${counted(left, "file")} could not be uploaded. Log in to retry, and keep this tab open.`)
  );
}

// The next session may be another key's, so the queue continues only when the reader says so.
addEventListener("session", () => {
  const error = new Failure({ kind: "denied", message: "The session has ended." });
  for (const upload of queue) if (upload.state === "waiting") Object.assign(upload, { state: "failed", error });
  running?.abort(error);
});
addEventListener("logout", cancel);
addEventListener("beforeunload", (event) => {
  if (unfinished().length > 0) event.preventDefault();
});
