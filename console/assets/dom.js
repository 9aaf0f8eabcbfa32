// Builds and updates elements. Strings only ever become text nodes and attribute values, so no data
// from the cluster can be parsed as markup. The content security policy enforces this as well.

import { printable } from './format.js';

const handlerNames = new WeakMap();

// h('a.button.primary', {href, onclick}, 'text', [more, children]) returns an element. The
// attributes are optional. null, undefined and false are skipped, as attributes and as children.
// Control characters and bidirectional overrides in text are shown as escapes.
//
// style is an object, such as {width: '40%'}. key identifies an element among its siblings for
// render. value sets a field's initial value, unescaped.
export function h(spec, ...args) {
  const [tag, ...classes] = spec.split('.');
  return fill(document.createElement(tag || 'div'), classes, args);
}

// svg is h for SVG elements.
export function svg(spec, ...args) {
  const [tag, ...classes] = spec.split('.');
  return fill(document.createElementNS('http://www.w3.org/2000/svg', tag), classes, args);
}

function fill(el, classes, args) {
  const attributes = args[0]?.constructor === Object ? args.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (value == null || (value === false && !name.startsWith('aria-'))) continue;
    if (name.startsWith('on')) {
      el[name] = value;
      handlerNames.set(el, [...(handlerNames.get(el) ?? []), name]);
    } else if (name === 'style') {
      for (const [property, v] of Object.entries(value)) el.style.setProperty(property, v);
    } else if (name === 'class') {
      classes.push(value);
    } else if (name === 'value' && el.localName === 'textarea') {
      el.defaultValue = value;
    } else if (name === 'title' || name === 'aria-label') {
      el.setAttribute(name, printable(String(value)));
    } else {
      const empty = value === true && !name.startsWith('aria-');
      el.setAttribute(name === 'key' ? 'data-key' : name, empty ? '' : value);
    }
  }
  if (classes.length) el.setAttribute('class', classes.join(' '));
  for (const node of toNodes(args)) el.append(node);
  return el;
}

function toNodes(children) {
  return children.flat(Infinity).filter((c) => c != null && c !== false && c !== '')
    .map((c) => (c instanceof Node ? c : document.createTextNode(printable(String(c)))));
}

// render makes parent's children look like the given ones. It changes only what differs, so focus,
// text selection, scroll positions and typed input survive.
//
// An existing element is updated and the new one is discarded. So handlers must use
// event.currentTarget, and an element that a page holds on to, such as a canvas or another render
// target, must be added with append instead.
export function render(parent, ...children) {
  const focused = document.activeElement;
  patchChildren(parent, toNodes(children));
  // Moving an element, as when rows change order, takes its focus away.
  if (focused?.isConnected && focused !== document.activeElement) {
    focused.focus({ preventScroll: true });
  }
  return parent;
}

function patchChildren(parent, wanted) {
  const identity = (node) => `${node.nodeName} ${node.dataset?.key ?? ''}`;
  const unused = Map.groupBy(parent.childNodes, identity);
  const nodes = wanted.map((node) => patch(unused.get(identity(node))?.shift(), node));
  for (const list of unused.values()) list.forEach((node) => node.remove());
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function patch(old, fresh) {
  if (!old || old === fresh) return fresh;
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return old;
  }
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name) && name !== 'open') old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) === value) continue;
    if (name === 'style') old.style.cssText = value; // the policy forbids setting the attribute
    else old.setAttribute(name, value);
  }
  for (const name of handlerNames.get(old) ?? []) old[name] = null;
  for (const name of handlerNames.get(fresh) ?? []) old[name] = fresh[name];
  handlerNames.set(old, handlerNames.get(fresh));
  patchChildren(old, [...fresh.childNodes]);
  return old;
}
