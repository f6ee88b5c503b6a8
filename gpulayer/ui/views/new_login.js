// The message that an admin sends to a person whom they have just added.

import { h } from "../dom.js";
import { commandLine, date, sentence } from "../format.js";
import { live } from "../live.js";
import { session } from "../session.js";
import { card, copyButton } from "../widgets.js";

const isLoopback = (url) => /^(localhost|127\.|\[::1\])/.test(new URL(url).hostname);
const isAboutValidity = (note) => /^it (works until|does not work yet)/.test(note);

/** The page's own address is of no use to others if it is that of `gpulayer ui` or of a tunnel. */
export function addressForOthers(made) {
  if (made.login_url) return made.login_url;
  if (!isLoopback(location.origin)) return location.origin;
  const api = live.nodes.find((node) => node.name === session.caller.node)?.api;
  if (!api) return location.origin;
  return isLoopback(`http://${api}`) ? `http://${api}` : `https://${api}`;
}

export const loopbackNotice = (url) =>
  isLoopback(url) && h("div.notice.warn", "This daemon listens on loopback, so a login works only on its host.");

function commandFor(url, made, fingerprint) {
  if (url.startsWith("http:")) return `export GPULAYER_URL=${url} GPULAYER_TOKEN=${made.token}`;
  const isNodeItself = !made.login_url && fingerprint;
  return commandLine(["gpulayer", "login", url, ...(isNodeItself ? ["--fingerprint", fingerprint] : [])]);
}

/** `made` is the response of POST /v1/tokens, and `fingerprint` that of the cluster's CA. */
export function newLoginCard(made, fingerprint, close) {
  const url = addressForOthers(made);
  const lines = [
    `Open ${url}/ui and enter this token:`,
    made.token,
    `In a terminal: ${commandFor(url, made, fingerprint)}`,
    // A note may say that the person's access ends before the token does.
    made.expires_at_utc && !made.notes.some(isAboutValidity) && `It is valid until ${date(made.expires_at_utc)}.`,
  ];
  const message = lines.filter(Boolean).join("\n");
  return card(
    `Login for ${made.user}`,
    h("p", "Send this in a private message. The token is not shown again."),
    loopbackNotice(url),
    made.notes.map((text) => h("div.notice.warn", sentence(text))),
    h("div.copyable", h("code", message), copyButton(message)),
    h("div.buttons", h("button", { type: "button", onclick: close }, "Done")),
  );
}
