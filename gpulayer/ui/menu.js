// A button that opens a menu of actions. At most one menu is open.

import { openAction } from "./dialog.js";
import { h, redraw } from "./dom.js";

const GAP_PIXELS = 4;

// The label of the open menu.
let opened = null;

function close() {
  if (opened === null) return;
  opened = null;
  redraw();
}

const buttonOf = (element) => element.closest(".menu").firstElementChild;

/** The list has a fixed position, so that no scrolling ancestor clips it. It opens upwards if it must. */
function place(list) {
  const button = buttonOf(list).getBoundingClientRect();
  const below = button.bottom + GAP_PIXELS;
  const above = button.top - GAP_PIXELS - list.offsetHeight;
  const fitsBelow = below + list.offsetHeight <= innerHeight;
  list.style.top = `${fitsBelow ? below : Math.max(GAP_PIXELS, above)}px`;
  list.style.left = `${Math.max(GAP_PIXELS, button.right - list.offsetWidth)}px`;
  if (!list.contains(document.activeElement)) list.querySelector("[role=menuitem]").focus({ preventScroll: true });
}

/** The focus goes to the button first, so that it returns there when an action's dialog closes. */
function leave(event) {
  buttonOf(event.target).focus();
  close();
}

function onkeydown(event) {
  if (event.key === "Escape" || event.key === "Tab") return leave(event);
  const items = [...event.currentTarget.querySelectorAll("[role=menuitem]")];
  const at = items.indexOf(event.target);
  const next = { ArrowDown: (at + 1) % items.length, ArrowUp: at - 1, Home: 0, End: -1 }[event.key];
  if (next === undefined) return;
  event.preventDefault();
  items.at(next).focus();
}

function item(entry) {
  const props = { key: entry.label, role: "menuitem", tabindex: -1 };
  if (entry.href) return h("a", { ...props, href: entry.href, onclick: close }, entry.label);
  const onclick = (event) => {
    leave(event);
    openAction(entry);
  };
  return [
    entry.isDangerous && h("hr"),
    h("button", { ...props, type: "button", class: entry.isDangerous && "dangerous", onclick }, entry.label),
  ];
}

/** `label` must be unique on the page. `entries()` returns actions, and links as { label, href }. */
export function actionMenu(label, entries) {
  const isOpen = opened === label;
  const onclick = () => (opened = isOpen ? null : label);
  const button = {
    type: "button",
    "aria-label": label,
    "aria-haspopup": "menu",
    "aria-expanded": `${isOpen}`,
    onclick,
  };
  // `after` is a new function each time, so that the list follows its button after every redraw.
  const list = { role: "menu", "aria-label": label, onkeydown, after: (element) => place(element) };
  return h("div.menu", h("button.quiet", button, h("span.dots")), isOpen && h("div", list, entries().map(item)));
}

addEventListener("pointerdown", (event) => event.target.closest?.(".menu") || close());
addEventListener("focusin", (event) => event.target.closest?.(".menu") || close());
addEventListener("popstate", close);
addEventListener("resize", close);
addEventListener("scroll", () => opened !== null && redraw(), { capture: true });
