// A minimal virtual DOM. Only this module creates elements.
//
// A view is a function from the model to `h(…)` objects, so it can be tested without a browser. `patch` updates only
// the elements that changed, which preserves focus, selection and scroll positions.
//
// Strings only become text nodes and attribute values, never markup. `href` may only be this page, or http or https.

import { clean } from "./text.js";

const SVG = "http://www.w3.org/2000/svg";

/**
 * @param {string} kind `tag.class.class`
 * @param {object} props attributes; `key` identifies a sibling, `on…` are event handlers, `part` is a fraction from 0 to 1
 *   exposed to CSS as `--part`, `ready` is called once with the new element.
 * @param children strings, numbers, results of `h`, or arrays of these; null and false are skipped.
 */
export function h(kind, props, ...children) {
  const [tag, ...classes] = kind.split(".");
  const { key, class: extra, ...rest } = props ?? {};
  const names = extra ? [...classes, extra] : classes;
  if (names.length) rest.class = names.join(" ");
  const shown = children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false);
  return { tag, key, props: rest, children: shown };
}

export function isWebUrl(text) {
  return /^https?:\/\/[!-~]+$/u.test(text);
}

/** Update an element's children to match `children`. */
export function patch(parent, children) {
  const keyed = new Map();
  for (const node of parent.childNodes) if (node.formationKey !== undefined) keyed.set(node.formationKey, node);
  let at = parent.firstChild;
  for (const child of children) {
    const known = child.key === undefined ? at : keyed.get(child.key);
    const node = known && isSame(known, child) ? known : create(child, parent);
    if (node === at) at = at.nextSibling;
    else parent.insertBefore(node, at);
    update(node, child);
  }
  while (at) {
    const next = at.nextSibling;
    at.remove();
    at = next;
  }
}

function isSame(node, child) {
  if (typeof child !== "object") return node.nodeType === Node.TEXT_NODE;
  return node.localName === child.tag && node.formationKey === child.key;
}

function create(child, parent) {
  if (typeof child !== "object") return document.createTextNode("");
  const isSvg = child.tag === "svg" || (parent.namespaceURI === SVG && parent.localName !== "foreignObject");
  const node = isSvg ? document.createElementNS(SVG, child.tag) : document.createElement(child.tag);
  node.formationKey = child.key;
  node.formationProps = {};
  child.props.ready?.(node);
  return node;
}

function update(node, child) {
  if (typeof child !== "object") {
    const text = clean(child);
    if (node.data !== text) node.data = text;
    return;
  }
  const before = node.formationProps;
  for (const name of Object.keys(before)) if (!(name in child.props)) set(node, name, null);
  for (const [name, value] of Object.entries(child.props)) if (before[name] !== value) set(node, name, value);
  node.formationProps = child.props;
  patch(node, child.children);
}

function set(node, name, value) {
  if (name === "ready") return;
  if (name.startsWith("on")) node[name] = value;
  else if (name === "part") node.style.setProperty("--part", String(value ?? 0));
  else if (name === "value") node.value = value ?? "";
  else if (value === null || value === undefined || value === false) node.removeAttribute(name);
  else if (name === "href" && !String(value).startsWith("#/") && !isWebUrl(value)) throw new Error("links must be http or https");
  else node.setAttribute(name, value === true ? "" : clean(value));
}
