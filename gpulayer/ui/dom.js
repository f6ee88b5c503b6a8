// Describe the page as a tree of plain objects, and update the DOM to match it.
//
// Strings only ever become text nodes and attribute values, so no data can turn into markup. Elements are updated in
// place, which keeps the focus, the selection and the scroll position across live updates.

const SVG_TAGS = new Set(["svg", "path", "line"]);
// Characters with which a user's text could reorder or break a line. Tabs and line feeds are ordinary white space.
const CONTROLS = /(?![\t\n])[\p{Cc}\p{Bidi_Control}\p{Zl}\p{Zp}]/gu;

/** Return a value as text, with its control characters written as the command line shows them. */
function escaped(value) {
  return String(value).replace(CONTROLS, (char) => {
    const hex = char.charCodeAt(0).toString(16);
    return hex.length > 2 ? `\\u${hex.padStart(4, "0")}` : `\\x${hex.padStart(2, "0")}`;
  });
}

/** Describe an element. `selector` is a tag with classes, such as "td.number". `props` may be omitted. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const first = children[0];
  const props = first?.constructor === Object && !first.isElement ? { ...children.shift() } : {};
  props.class = [...classes, props.class].filter(Boolean).join(" ") || null;
  return { isElement: true, tag, props, children: flatten(children) };
}

function flatten(children) {
  // A missing child becomes empty text, so that its siblings keep their positions.
  const text = (child) => (child == null || child === false ? "" : escaped(child));
  return children.flat(Infinity).map((child) => (child?.isElement ? child : text(child)));
}

const described = new WeakMap();

/** Make the children of `parent` match. A child with a `key` keeps its element when it moves. */
function patchChildren(parent, children) {
  const keyOf = (child, position) => (child.props?.key === undefined ? position : `key:${child.props.key}`);
  const old = new Map([...parent.childNodes].map((node, at) => [keyOf(described.get(node) ?? "", at), node]));
  const nodes = children.map((child, position) => {
    const key = keyOf(child, position);
    const node = patch(old.get(key), child);
    old.delete(key);
    return node;
  });
  const kept = new Set(nodes);
  for (const node of [...parent.childNodes]) if (!kept.has(node)) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function patch(node, child) {
  if (typeof child === "string") {
    if (node?.nodeType !== Node.TEXT_NODE) return document.createTextNode(child);
    if (node.data !== child) node.data = child;
    return node;
  }
  let before = described.get(node);
  if (before === child) return node;
  if (before?.tag !== child.tag) {
    const namespace = SVG_TAGS.has(child.tag) ? "http://www.w3.org/2000/svg" : "http://www.w3.org/1999/xhtml";
    node = document.createElementNS(namespace, child.tag);
    before = { props: {} };
  }
  patchChildren(node, child.children);
  for (const name of Object.keys({ ...before.props, ...child.props })) {
    // The user also changes a field's value, so two equal descriptions do not prove that the field has it.
    const mayDiffer = name === "value" || before.props[name] !== child.props[name];
    if (mayDiffer) setProp(node, name, child.props[name], before.props[name]);
  }
  described.set(node, child);
  return node;
}

function setProp(node, name, value, previous) {
  if (name === "key") return;
  if (name === "after") {
    if (value) afterwards.push(() => value(node));
  } else if (name === "vars") {
    for (const key of Object.keys({ ...previous, ...value })) node.style.setProperty(`--${key}`, value?.[key] ?? null);
  } else if (name.startsWith("on")) {
    node[name] = value ? (event) => void (value(event), redraw()) : null;
  } else if (name === "value") {
    if (node.value !== String(value ?? "")) node.value = value ?? "";
  } else if (name === "checked") {
    node.checked = Boolean(value);
  } else if (value == null || value === false) {
    node.removeAttribute(name);
  } else {
    node.setAttribute(name, value === true ? "" : escaped(value));
  }
}

let draw = () => {};
let afterwards = [];
let isScheduled = false;

/** Show what `describe` returns in `root`, now and after each `redraw`. A prop `after` then gets its element. */
export function mount(root, describe) {
  draw = () => {
    isScheduled = false;
    patchChildren(root, flatten([describe()]));
    for (const call of afterwards.splice(0)) call();
  };
  draw();
}

/** Unlike `redraw`, this does not wait for a frame, of which a hidden tab gets none. */
export const drawNow = () => draw();

export function redraw() {
  if (!isScheduled) requestAnimationFrame(() => draw());
  isScheduled = true;
}

/** Cache a description for each object, until one of the further arguments changes. */
export function memoized(describe) {
  const known = new WeakMap();
  return (object, ...inputs) => {
    const last = known.get(object);
    if (last?.inputs.every((input, position) => input === inputs[position])) return last.result;
    const result = describe(object, ...inputs);
    known.set(object, { inputs, result });
    return result;
  };
}
