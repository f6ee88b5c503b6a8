// Submit a job, after a dry run that shows where it would be placed.

import { ApiError, request } from "../api.js";
import { announce } from "../dialog.js";
import { h, redraw } from "../dom.js";
import { commandLine, isPlainWord, sentence } from "../format.js";
import { live } from "../live.js";
import { go, pageUrl, remembered } from "../router.js";
import { hasRole, session } from "../session.js";
import { card, equivalentCommand, errorBox, folded, reason } from "../widgets.js";
import { outlookFacts } from "./job_outlook.js";
import { verdicts } from "./job_placement.js";

const PREVIEW_DELAY_SECONDS = 0.4;
const PREVIEW_REPLICAS_MAX = 3;

// `key` is the name in the API. Unless a field has `flag`, its option has the same name. A field is folded away
// unless it `isBasic`.
const FIELDS = [
  { key: "name", label: "Name", placeholder: "from the command", isBasic: true },
  { key: "gpus", label: "GPUs", type: "number", step: "any", placeholder: "0", isBasic: true },
  { key: "replicas", label: "Replicas, each with these GPUs", type: "number", kind: "service", placeholder: "1" },
  { key: "completions", label: "Tasks of a sweep", type: "number", kind: "batch" },
  { key: "parallelism", label: "Tasks at a time", type: "number", kind: "batch" },
  { key: "gpu_model", label: "GPU model", placeholder: "any, or such as *A100*", isBasic: true },
  {
    key: "timeout_seconds",
    label: "Time limit in hours",
    type: "number",
    step: "any",
    kind: "batch",
    placeholder: "none",
    isBasic: true,
    json: (hours) => Math.round(hours * 3600),
    flag: (seconds) => ["--timeout", `${seconds}s`],
  },
  { key: "workdir", label: "Working directory on the node", placeholder: "a new, empty one", isBasic: true },
  { key: "cpus", label: "CPUs", type: "number", step: "any" },
  {
    key: "memory_mib",
    label: "Memory in GiB",
    type: "number",
    step: "any",
    json: (gib) => Math.ceil(gib * 1024),
    flag: (mib) => ["--memory", `${mib}MiB`],
  },
  { key: "priority", label: "Priority", type: "number", placeholder: "50" },
  {
    key: "uses",
    label: "Services and models that it uses",
    placeholder: "redis, chat",
    json: (names) => names.split(/\s*,\s*/).filter(Boolean),
    flag: (names) => names.flatMap((name) => ["--uses", name]),
  },
  { key: "image", label: "Container image" },
  {
    key: "check",
    label: "Health check path",
    kind: "service",
    placeholder: "/health",
    json: (path) => ({ path }),
    flag: ({ path }) => ["--check", path],
  },
  { key: "model", label: "Model name at the gateway", kind: "service" },
  { key: "expose", label: "Expose at the gateway", type: "checkbox", kind: "service" },
  { key: "public", label: "Serve requests without a key", type: "checkbox", kind: "service" },
  { key: "private", label: "Accept only my keys", type: "checkbox", kind: "service" },
  { key: "stateful", label: "Keep its files, as for a notebook", type: "checkbox", kind: "service" },
  { key: "spread", label: "Replicas may share a node", type: "checkbox", kind: "service", json: () => "any" },
  {
    key: "port",
    label: "Listens on no port",
    type: "checkbox",
    kind: "service",
    json: () => false,
    flag: () => ["--no-port"],
  },
];

/** A command line of plain words is run directly, and any other by a shell. */
function argvOf(text) {
  const argv = text.split(/[ \t]+/).filter(Boolean);
  return argv.every(isPlainWord) && !argv[0]?.includes("=") ? argv : ["sh", "-c", text];
}

function environmentOf(text) {
  const pair = (line, position) => {
    const at = line.indexOf("=");
    if (at > 0) return [line.slice(0, at).trim(), line.slice(at + 1)];
    if (line.trim()) throw new ApiError(400, { message: `environment: line ${position + 1} is not NAME=VALUE` });
  };
  return Object.fromEntries(text.split("\n").map(pair).filter(Boolean));
}

/** The daemon would name a shell line "sh", so derive a free name from the module, script or program in it. */
function nameFor(line) {
  const argv = line.split(/\s+/).filter((word) => isPlainWord(word) && word !== "exec" && !/^-|=/.test(word));
  const program = /^python/.test(argv[0]?.split("/").at(-1)) ? (argv[1] ?? argv[0]) : (argv[0] ?? "");
  const letters = program
    .split("/")
    .at(-1)
    .replace(/\.(py|sh)$/, "")
    .toLowerCase()
    .match(/[a-z0-9]+/g);
  const stem = letters?.join("-").slice(0, 50) ?? "job";
  const taken = new Set(live.jobs.filter((job) => job.ended_at_utc === null).map((job) => job.name));
  let name = stem;
  for (let number = 2; taken.has(name); number++) name = `${stem}-${number}`;
  return name;
}

/** Return the request's body and the equivalent command for the form's values. */
function jobOf(entered) {
  const command = argvOf(entered.command.trim());
  const needsName = command[0] === "sh" && !entered.name?.trim();
  const values = needsName ? { ...entered, name: nameFor(entered.command) } : entered;
  const body = { kind: values.kind, command, env: environmentOf(values.env) };
  const argv = ["gpulayer", "submit", ...(values.kind === "service" ? ["--service"] : [])];
  for (const { key, kind, type, json, flag } of FIELDS) {
    const given = type === "checkbox" ? values[key] : values[key]?.trim();
    if (!given || (kind && kind !== values.kind)) continue;
    const value = (body[key] = json ? json(given) : type === "number" ? +given : given);
    argv.push(...(flag?.(value) ?? [`--${key.replace("_", "-")}`, ...(value === true ? [] : [String(value)])]));
  }
  for (const [name, value] of Object.entries(body.env)) argv.push("--env", `${name}=${value}`);
  return { body, command: commandLine([...argv, ...(command.length ? ["--", ...command] : [])]) };
}

/** A dry run does not look for the command's files, so the form has to say which ones the job will have. */
function startText({ workdir, image }) {
  if (workdir?.trim()) return `The job starts in ${workdir.trim()}${image?.trim() ? " in its container" : ""}.`;
  if (image?.trim()) return "The job starts in a container of the image, without your files.";
  return (
    "The job starts in an empty directory, without your files. To run a script that is on the nodes, " +
    "enter its directory as the working directory."
  );
}

export function submitView() {
  const values = remembered("form", { kind: "batch", command: "", env: "" });
  // What Back has restored must not be submitted unseen.
  const startsUnfolded = Boolean(values.env) || FIELDS.some((field) => !field.isBasic && values[field.key]);
  let draft = {};
  let timer;

  function change(key, value) {
    values[key] = value;
    check();
  }

  function check() {
    clearTimeout(timer);
    // A retry of the same job has the same key, so it cannot create a second job.
    draft = { preview: draft.preview, isChecked: false, key: crypto.getRandomValues(new Uint32Array(4)).join("-") };
    try {
      if (values.command.trim() || values.image?.trim()) Object.assign(draft, jobOf(values));
    } catch (error) {
      draft.error = error;
    }
    if (draft.body) timer = setTimeout(preview, PREVIEW_DELAY_SECONDS * 1000, draft);
    else draft.preview = null;
  }

  async function preview(candidate) {
    try {
      Object.assign(candidate, {
        preview: await request("POST", "/v1/jobs?dry_run=1", { body: candidate.body }),
        error: null,
      });
    } catch (error) {
      Object.assign(candidate, { preview: null, error });
    }
    candidate.isChecked = true;
    redraw();
  }

  async function onsubmit(event) {
    event.preventDefault();
    const sent = draft;
    if (!sent.body || sent.isSent) return;
    clearTimeout(timer);
    Object.assign(sent, { isSent: true, error: null });
    try {
      const job = await request("POST", "/v1/jobs", { body: sent.body, headers: { "Idempotency-Key": sent.key } });
      announce([`Submitted ${job.name}`, ...(job.notes ?? [])].join(". Note: "), job.warning);
      go(pageUrl("jobs", job.id));
    } catch (error) {
      Object.assign(sent, { isSent: false, isChecked: true, error });
      redraw();
    }
  }

  const text = (key) => ({
    value: values[key] ?? "",
    spellcheck: "false",
    autocapitalize: "off",
    oninput: (event) => change(key, event.target.value),
  });
  const input = ({ key, label, type, step, placeholder }) =>
    type === "checkbox"
      ? h(
          "label.check",
          { key },
          h("input", { type, checked: !!values[key], onchange: (event) => change(key, event.target.checked) }),
          label,
        )
      : h("label.field", { key }, label, h("input", { type, step, placeholder, min: type && 0, ...text(key) }));
  const kind = (name, label) =>
    h(
      "label.check",
      h("input", { type: "radio", name: "kind", checked: values.kind === name, onchange: () => change("kind", name) }),
      label,
    );

  check();
  return () => {
    if (!hasRole("submit")) return session.caller && h("p.notice", "Submitting a job needs the role submit or user.");
    const fields = FIELDS.filter((field) => !field.kind || field.kind === values.kind);
    const others = fields.filter((field) => !field.isBasic);
    const example = values.kind === "service" ? "vllm serve MODEL --port $PORT" : "python3 /data/train.py --epochs 3";
    return [
      h("div.heading", h("h1", "Submit a job")),
      h(
        "form.columns",
        { onsubmit },
        h(
          "section.card",
          h(
            "div.toolbar",
            { role: "radiogroup", "aria-label": "Kind" },
            kind("batch", "Batch job: runs to its end"),
            kind("service", "Service: kept running"),
          ),
          h("label.field", "Command", h("textarea", { rows: 3, placeholder: example, ...text("command") })),
          h("div.hint", startText(values)),
          h("div.fields", fields.filter((field) => field.isBasic).map(input)),
          h(
            "details.more",
            { open: startsUnfolded },
            h("summary", "More options"),
            h("div.fields", others.filter((field) => field.type !== "checkbox").map(input)),
            h("div.fields", others.filter((field) => field.type === "checkbox").map(input)),
            h("label.field", "Environment, one NAME=VALUE per line", h("textarea", { rows: 2, ...text("env") })),
          ),
        ),
        card(
          "Preview",
          errorBox(draft.error),
          h(
            "div.stack",
            { "aria-live": "polite", class: draft.preview && !draft.isChecked && "stale" },
            draft.preview
              ? placement(draft.preview)
              : !draft.body && !draft.error && h("p.empty", "Enter a command to see where the job would run."),
          ),
          draft.command && equivalentCommand(draft.command),
          h(
            "div.buttons",
            h(
              "button.primary",
              { type: "submit", disabled: !(draft.isChecked && draft.preview), "aria-busy": draft.isSent && "true" },
              "Submit job",
            ),
          ),
        ),
      ),
    ];
  };
}

function placement({ fits, summary, warning, outlook, replicas }) {
  const waiting = replicas.filter((replica) => !replica.node);
  const shown = (fits || !waiting.length ? replicas : waiting).slice(0, PREVIEW_REPLICAS_MAX);
  const nodes = shown.map((replica) => [replicas.length > 1 && h("h3", `Replica ${replica.index}`), verdicts(replica)]);
  if (fits) return [h("div.notice.good", sentence(summary)), folded("Details", nodes)];
  const headline = warning ? "The job cannot run until the cluster or the job changes." : "The job would wait.";
  return [
    h("div.notice.warn", h("b", headline), warning && reason({ text: sentence(summary), hint: warning.hint })),
    outlook && outlook.start !== "now" && outlookFacts(outlook),
    folded("Details", !warning && h("p", sentence(summary)), nodes),
  ];
}
