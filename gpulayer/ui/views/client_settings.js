// What to paste into a client, or into code, to call a model.

import { requestFile } from "../api.js";
import { announce } from "../dialog.js";
import { h } from "../dom.js";
import { download } from "../download.js";
import { commandLine } from "../format.js";
import { copyable, hint } from "../widgets.js";

const CA_FILE = "gpulayer-ca.pem";
const EXAMPLES = {
  chat: ["chat/completions", { messages: [{ role: "user", content: "Hello!" }] }],
  completion: ["completions", { prompt: "Once upon a time", max_tokens: 50 }],
  embedding: ["embeddings", { input: "Hello!" }],
  rerank: ["rerank", { query: "a pet", documents: ["a cat", "a car"] }],
};

function curl(url, model, task, needsCa) {
  const [path, body] = task === "transcription" ? ["audio/transcriptions"] : (EXAMPLES[task] ?? EXAMPLES.chat);
  const content = body
    ? ["--json", JSON.stringify({ model, ...body })]
    : ["--form-string", `model=${model}`, "-F", "file=@speech.wav"];
  return [
    commandLine(["curl", `${url}/${path}`]),
    ...(needsCa ? [`--cacert ${CA_FILE}`] : []),
    '-H "Authorization: Bearer $OPENAI_API_KEY"',
    commandLine(content),
  ].join(" \\\n  ");
}

const shell = (url, key, needsCa) =>
  [
    commandLine(["export", `OPENAI_BASE_URL=${url}`]),
    commandLine(["export", `OPENAI_API_KEY=${key}`]),
    ...(needsCa ? [`export SSL_CERT_FILE="$PWD/${CA_FILE}"`] : []),
  ].join("\n");

const python = (url, model, needsCa) =>
  [
    ...(needsCa ? ["import os", `os.environ["SSL_CERT_FILE"] = "${CA_FILE}"`] : []),
    "from openai import OpenAI",
    `client = OpenAI(base_url=${JSON.stringify(url)})  # reads $OPENAI_API_KEY`,
    'messages = [{"role": "user", "content": "Hello!"}]',
    `response = client.chat.completions.create(model=${JSON.stringify(model)}, messages=messages)`,
    "print(response.choices[0].message.content)",
  ].join("\n");

// A plain link would lack the session that `gpulayer ui` requires.
async function downloadCa() {
  try {
    download(CA_FILE, await requestFile("/v1/ca"));
  } catch (error) {
    announce("Cannot download the certificate", error.message);
  }
}

const caOffer = () =>
  h(
    "div.field",
    "A client must trust the cluster's certificate authority",
    h("div", h("button", { type: "button", onclick: downloadCa }, `Download ${CA_FILE}`)),
    hint(
      "Run the code below in this file's directory. Give other clients its path in `SSL_CERT_FILE`, or in `NODE_EXTRA_CA_CERTS` for Node.js.",
    ),
  );

const snippet = (label, text) => h("div.field.snippet", label, copyable(text));

/**
 * `key` is a key's secret, or else `keyOffer` says how to get one. `url` and `model` may be unknown. `needsCa` is true
 * if `url` has the cluster's own certificate.
 */
export function clientSettings({ url, needsCa, model, task = "chat", key, keyOffer }) {
  return [
    key && h("div.field", "API key. Copy it now: it is not shown again.", copyable(key)),
    url && h("div.field", "Base URL, for any client of OpenAI's API", copyable(url)),
    url && needsCa && caOffer(),
    model && h("div.field", "Model name", copyable(model)),
    !key && h("div.field", "API key", h("div", keyOffer)),
    url &&
      model &&
      h(
        "details.more",
        h("summary", "Code"),
        key && snippet("Shell", shell(url, key, needsCa)),
        task === "chat" && snippet("Python", python(url, model, needsCa)),
        snippet("curl", curl(url, model, task, needsCa)),
      ),
  ];
}
