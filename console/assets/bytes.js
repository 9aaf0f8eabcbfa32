// Converts between bytes (in hex) and what users read and type, and compares values.

import { h } from './dom.js';
import * as fmt from './format.js';

// asText returns the text, or null unless the bytes survive display and a textarea unchanged.
export function asText(hex, truncated) {
  try {
    const text = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true })
      .decode(fmt.fromHex(hex), { stream: Boolean(truncated) });
    return fmt.printable(text) === text ? text : null;
  } catch {
    return null;
  }
}

// escape returns any bytes as text with Go's escapes. multiline keeps newlines and tabs.
export const escape = (hex, multiline) => fmt.quote(hex).slice(1, -1).replace(/\\(.)/g,
  (all, c) => (c === '"' ? c : (multiline && { n: '\n', t: '\t' }[c]) || all));

const named = { a: '07', b: '08', t: '09', n: '0a', v: '0b', f: '0c', r: '0d', '"': '22', '\\': '5c' };

// unescape is the inverse of escape.
export const unescape = (text) => text.replace(
  /\\x([\da-fA-F]{2})|\\u([\da-fA-F]{4})|\\U(00(?:0[\da-fA-F]|10)[\da-fA-F]{4})|\\(.?)|[^\\]+/gs,
  (all, byte, short, long, letter) => {
    if (byte) return byte.toLowerCase();
    if (short ?? long) return fmt.toHex(String.fromCodePoint(parseInt(short ?? long, 16)));
    if (letter === undefined) return fmt.toHex(all);
    if (named[letter]) return named[letter];
    throw new Error(`${all} is not a valid escape: write \\\\ for a backslash, and \\xff for a byte`);
  });

// encodings are the ways to edit a value. show returns null if it cannot represent the bytes.
export const encodings = {
  text: { show: asText, parse: fmt.toHex },
  escaped: { show: (hex) => escape(hex, true), parse: unescape },
  hex: {
    show: (hex) => (hex.match(/.{1,32}/g) ?? []).map((line) => line.match(/../g).join(' ')).join('\n'),
    parse(text) {
      const hex = text.replace(/\s/g, '').toLowerCase();
      if (hex.length % 2 || /[^\da-f]/.test(hex)) throw new Error('not valid hex: use two digits per byte');
      return hex;
    },
  },
};

// indentJSON reformats the tokens, because parsing would round numbers and reorder keys.
function indentJSON(text) {
  try {
    if (!/^\s*[[{]/.test(text ?? '')) return null;
    JSON.parse(text);
  } catch {
    return null;
  }
  let depth = 0;
  const newline = (change) => `\n${'  '.repeat(Math.min(40, depth += change))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (t) => {
    if (t === '{' || t === '[') return t + newline(1);
    if (t === '}' || t === ']') return newline(-1) + t;
    return t === ',' ? t + newline(0) : t === ':' ? ': ' : t.trim();
  });
}

const dump = (hex) => (hex.match(/.{1,32}/g) ?? []).map((line, i) => {
  const text = Array.from(fmt.fromHex(line), (b) => (b < 32 || b > 126 ? '.' : String.fromCharCode(b)));
  return `${(16 * i).toString(16).padStart(6, '0')}  ${encodings.hex.show(line).padEnd(47)}  ${text.join('')}`;
}).join('\n');

// views returns the ways to display a value as [name, title, text()], the best one first.
export function views(hex, truncated) {
  const text = asText(hex, truncated);
  const json = indentJSON(text);
  const all = [['text', text === null ? 'Escaped' : 'Text', () => text ?? escape(hex, true)],
    ['hex', 'Hex', () => dump(hex)]];
  if (json) return [['json', 'JSON', () => json], ...all];
  const head = fmt.fromHex(hex.slice(0, 512));
  const odd = new TextDecoder().decode(head).match(/[\0-\x08\x0e-\x1a\ufffd]/g)?.length ?? 0;
  return odd > head.length / 8 ? all.reverse() : all;
}

const maxDiffCells = 4e6;
const maxDiffLines = 400;
const context = 2;

// diffLines returns [sign, line] pairs. If the changed parts are too large to align, it reports
// them as replaced.
function diffLines(a, b) {
  let head = 0;
  let tail = 0;
  const shorter = Math.min(a.length, b.length);
  while (head < shorter && a[head] === b[head]) head++;
  while (head + tail < shorter && a.at(-1 - tail) === b.at(-1 - tail)) tail++;
  const [x, y] = [a, b].map((lines) => lines.slice(head, lines.length - tail));
  const width = y.length + 1;
  const common = (x.length + 1) * width <= maxDiffCells && new Uint16Array((x.length + 1) * width);
  for (let i = x.length - 1; common && i >= 0; i--) {
    for (let j = y.length - 1, at = i * width + j; j >= 0; j--, at--) {
      common[at] = x[i] === y[j] ? common[at + width + 1] + 1 : Math.max(common[at + width], common[at + 1]);
    }
  }
  const out = a.slice(0, head).map((line) => [' ', line]);
  for (let i = 0, j = 0; i < x.length || j < y.length;) {
    const at = i * width + j;
    if (x[i] === y[j]) out.push([' ', x[i++], j++]);
    else if (i < x.length && (j === y.length || !common || common[at + width] >= common[at + 1])) out.push(['-', x[i++]]);
    else out.push(['+', y[j++]]);
  }
  return out.concat(a.slice(a.length - tail).map((line) => [' ', line]));
}

// diff shows the change between two entries. Either may be absent.
export function diff(before, after) {
  const pair = [before, after].map((e) => (e && !e.absent ? e : null));
  const cut = pair.some((e) => e && e.value_hex.length < 2 * e.size);
  const length = cut ? Math.min(...pair.filter((e) => e && e.value_hex.length < 2 * e.size).map((e) => e.value_hex.length)) : Infinity;
  const hexes = pair.map((e) => e && e.value_hex.slice(0, length));
  const note = cut && h('p.muted', `Only the first ${fmt.bytes(length / 2)} are compared.`);
  if (hexes[0] === hexes[1]) return [h('p.muted', cut ? 'No difference found.' : 'The value is the same.'), note];
  // Both sides need the same form, and one that does not hide the difference.
  const forms = [(hex) => indentJSON(asText(hex, cut)), (hex) => asText(hex, cut),
    (hex) => (views(hex, cut)[0][0] === 'hex' ? null : escape(hex, true)), dump];
  let texts;
  forms.find((form) => {
    texts = hexes.map((hex) => (hex === null ? undefined : form(hex)));
    return !texts.includes(null) && texts[0] !== texts[1];
  });
  const lines = diffLines(...texts.map((text) => text?.split('\n') ?? []));
  const near = (i) => lines.slice(Math.max(0, i - context), i + context + 1).some(([sign]) => sign !== ' ');
  const shown = lines.map((line, i) => (near(i) ? line : near(i - 1) || i === 0 ? ['…', ''] : null)).filter(Boolean);
  return [h('.diff', shown.slice(0, maxDiffLines).map(([sign, line]) =>
    h('div', { class: { '-': 'bad', '+': 'ok' }[sign] }, h('span', sign), h('span', line)))),
  shown.length > maxDiffLines && h('p.muted', `${fmt.plural(shown.length - maxDiffLines, 'more line')} not shown.`), note];
}
