// The one way to make elements, and to bring those on the screen up to date. Strings only ever become text.

/** @typedef {Node | string | number | false | null | undefined} Leaf */
/** @typedef {Leaf | Children} Child */
/** @typedef {Child[]} Children */
/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: any) => unknown)>} Props */

const SVG_TAGS = new Set(["svg", "path", "rect", "line", "text"]);
const HANDLERS = /** @type {const} */ ([
  "onclick",
  "oninput",
  "onsubmit",
  "onkeydown",
  "onblur",
  "ondragover",
  "ondrop",
  "onpointermove",
  "onpointerleave",
]);

/** @param {Child} child @returns {Node[]} */
function nodes(child) {
  if (Array.isArray(child)) return child.flatMap(nodes);
  if (child instanceof Node) return [child];
  return child === false || child === "" || child == null ? [] : [document.createTextNode(String(child))];
}

/**
 * @param {string} name a tag, with classes after dots
 * @param {Props} props attributes and handlers; `data-key` tells siblings apart when their order changes
 * @param {Children} children
 */
export function h(name, props = {}, ...children) {
  const [tag = "div", ...classes] = name.split(".");
  const element = SVG_TAGS.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [key, value] of Object.entries(props)) {
    if (typeof value === "function") Reflect.set(element, key, value);
    else if (value === false || value == null) continue;
    else element.setAttribute(key, value === true && !key.startsWith("aria-") ? "" : String(value));
  }
  if (classes.length > 0) element.classList.add(...classes);
  element.append(...nodes(children));
  return element;
}

/** @param {Element} old @param {Element} fresh */
function update(old, fresh) {
  // Whether <details> are open is the reader's choice.
  for (const name of old.getAttributeNames()) {
    if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const name of HANDLERS) Reflect.set(old, name, Reflect.get(fresh, name));
  const value = old.matches("input[value], select[value]") ? fresh.getAttribute("value") : null;
  // After a click, the attribute no longer decides. A box with a name belongs to a form, and keeps its own state.
  if (old.matches("input[type=checkbox]:not([name])")) Reflect.set(old, "checked", fresh.hasAttribute("checked"));
  merge(old, [...fresh.childNodes]);
  if (value !== null && old !== document.activeElement) Reflect.set(old, "value", value);
}

/** @param {Node} node */
function kindOf(node) {
  return node instanceof Element ? `${node.nodeName} ${node.getAttribute("data-key") ?? node.classList[0]}` : node.nodeName;
}

/** @param {Element} parent @param {Node[]} wanted */
function merge(parent, wanted) {
  const spare = Map.groupBy(parent.childNodes, kindOf);
  const kept = wanted.map((fresh) => {
    const old = spare.get(kindOf(fresh))?.shift();
    if (old instanceof Element && fresh instanceof Element) update(old, fresh);
    else if (old && old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return old ?? fresh;
  });
  for (const node of [...spare.values()].flat()) node.remove();
  let at = parent.firstChild;
  for (const node of kept) {
    if (node === at) at = at.nextSibling;
    else parent.insertBefore(node, at);
  }
}

/**
 * Changes only what differs, so that focus, selection, scrolling and typing stay as they are.
 * @param {Element} parent @param {Children} children
 */
export function patch(parent, ...children) {
  const focused = document.activeElement;
  merge(parent, nodes(children));
  if (focused instanceof HTMLElement && focused !== document.activeElement) focused.focus({ preventScroll: true });
}

/** @param {string} selector */
export function find(selector) {
  return /** @type {HTMLElement | null} */ (document.querySelector(selector));
}
