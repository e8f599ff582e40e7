// A minimal virtual DOM.
//
// `h` describes an element, and `render` updates a parent's children to match the descriptions. Only the differences from the previous
// render are applied, which preserves focus, selection, scroll position, partly filled forms and open <details> elements. Strings are
// always rendered as text. A real DOM node can take the place of any description; this is how components with their own state, such as
// tables and charts, are embedded.

/**
 * @typedef {Node | VNode | string | number | null | undefined | boolean | Child[]} Child
 * @typedef {Record<string, any>} Props `class`, `style` (an object), `key`, `onclick`…; anything else is an attribute.
 */

const SVG = 'http://www.w3.org/2000/svg';
const PROPERTIES = new Set(['value', 'checked', 'indeterminate', 'selected', 'scrollTop']);

class VNode {
  /** @param {string} tag @param {Props} props @param {Child[]} children */
  constructor(tag, props, children) {
    this.tag = tag;
    this.props = props;
    this.children = children;
  }
}

/** @typedef {{ node: Node, item: VNode | string | Node }} Rendered */

/** The children that `render` last put into each element. @type {WeakMap<Element, Map<unknown, Rendered>>} */
const renderedChildren = new WeakMap();

/**
 * Describes an element: `h('td', { class: 'number' }, count)`. Properties may be left out.
 * @param {string} tag
 * @param {...(Props | Child)} rest
 * @returns {VNode}
 */
export function h(tag, ...rest) {
  const first = rest[0];
  const plain = first !== null && typeof first === 'object' && Object.getPrototypeOf(first) === Object.prototype;
  return new VNode(tag, plain ? /** @type {Props} */ (first) : {}, /** @type {Child[]} */ (plain ? rest.slice(1) : rest));
}

/** The text that a description shows. @param {Child} child @returns {string} */
export function textOf(child) {
  if (Array.isArray(child)) return child.map(textOf).join('');
  if (child instanceof VNode) return textOf(child.children);
  if (child instanceof Node) return child.textContent ?? '';
  return typeof child === 'string' || typeof child === 'number' ? String(child) : '';
}

/**
 * Creates a real element immediately, for callers that keep a reference to it.
 * @param {VNode} item
 * @returns {HTMLElement}
 */
export function element(item) {
  return /** @type {HTMLElement} */ (createNode(item, null));
}

/**
 * Updates an element's children to match the descriptions. Only `render` may add children to that element.
 * @param {Element} parent
 * @param {...Child} children
 */
export function render(parent, ...children) {
  const focused = document.activeElement;
  update(parent, children);
  // Moving a row in the DOM blurs the focused element inside it.
  if (focused !== document.activeElement && focused instanceof HTMLElement && parent.contains(focused)) {
    focused.focus({ preventScroll: true });
  }
}

/** @param {Element} parent @param {Child[]} children */
function update(parent, children) {
  const before = renderedChildren.get(parent) ?? new Map();
  /** @type {Map<unknown, Rendered>} */
  const after = new Map();
  /** @type {Map<string, number>} */
  const counts = new Map();
  for (const item of flat(children)) {
    /** @type {unknown} */
    let key = identity(item, counts);
    if (after.has(key)) key = Symbol('twice');
    const old = before.get(key);
    if (old && !(item instanceof Node) && sameKind(old.item, item)) {
      patch(old, item);
      after.set(key, { node: old.node, item });
    } else {
      after.set(key, { node: createNode(item, parent), item });
    }
  }
  const nodes = new Set([...after.values()].map((entry) => entry.node));
  for (const { node } of before.values()) {
    if (!nodes.has(node) && node.parentNode === parent) parent.removeChild(node);
  }
  let at = parent.firstChild;
  for (const node of nodes) {
    if (node === at) at = at.nextSibling;
    else parent.insertBefore(node, at);
  }
  renderedChildren.set(parent, after);
}

/** @param {Child[]} children @returns {(VNode | string | Node)[]} */
function flat(children) {
  return /** @type {unknown[]} */ (children)
    .flat(Infinity)
    .filter((item) => item !== null && item !== undefined && typeof item !== 'boolean' && item !== '')
    .map((item) => (item instanceof Node || item instanceof VNode ? item : String(item)));
}

/**
 * Identifies a child by its key, or else by its index among siblings with the same tag. A banner that appears or disappears therefore does
 * not change the identity of other kinds of elements.
 * @param {VNode | string | Node} item
 * @param {Map<string, number>} counts
 */
function identity(item, counts) {
  if (item instanceof Node) return item;
  const tag = typeof item === 'string' ? '#' : item.tag;
  if (typeof item !== 'string' && item.props.key !== undefined) return `${tag}=${item.props.key}`;
  const count = counts.get(tag) ?? 0;
  counts.set(tag, count + 1);
  return `${tag}:${count}`;
}

/** @param {VNode | string | Node} a @param {VNode | string} b */
function sameKind(a, b) {
  if (typeof a === 'string' || typeof b === 'string') return typeof a === typeof b;
  return a instanceof VNode && a.tag === b.tag;
}

/** @param {Rendered} old @param {VNode | string} item */
function patch(old, item) {
  if (typeof item === 'string') {
    if (old.item !== item) old.node.nodeValue = item;
    return;
  }
  const node = /** @type {HTMLElement} */ (old.node);
  const before = /** @type {VNode} */ (old.item).props;
  update(node, item.children);
  for (const name of Object.keys(before)) if (!(name in item.props)) setProp(node, name, undefined, before[name]);
  for (const [name, value] of Object.entries(item.props)) if (before[name] !== value) setProp(node, name, value, before[name]);
}

/** @param {VNode | string | Node} item @param {Element | null} parent @returns {Node} */
function createNode(item, parent) {
  if (item instanceof Node) return item;
  if (typeof item === 'string') return document.createTextNode(item);
  const isSvg = item.tag === 'svg' || parent?.namespaceURI === SVG;
  const node = /** @type {HTMLElement} */ (isSvg ? document.createElementNS(SVG, item.tag) : document.createElement(item.tag));
  update(node, item.children);
  for (const [name, value] of Object.entries(item.props)) setProp(node, name, value, undefined);
  return node;
}

/** @param {HTMLElement} node @param {string} name @param {any} value @param {any} before */
function setProp(node, name, value, before) {
  if (name === 'key') return;
  if (name === 'style') {
    // Set each property separately, because the Content-Security-Policy forbids the style attribute.
    for (const key of Object.keys(before ?? {})) if (!(key in (value ?? {}))) node.style.removeProperty(key);
    for (const [key, one] of Object.entries(value ?? {})) node.style.setProperty(key, one);
  } else if (name.startsWith('on') || PROPERTIES.has(name)) {
    /** @type {any} */ (node)[name] = value ?? (name.startsWith('on') ? null : '');
  } else if (value === undefined || value === null || (value === false && !name.startsWith('aria-'))) {
    node.removeAttribute(name);
  } else {
    node.setAttribute(name, value === true && !name.startsWith('aria-') ? '' : String(value));
  }
}
