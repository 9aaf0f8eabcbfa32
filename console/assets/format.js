// Formats numbers, times and keys like the CLI (package humanize). Missing values become a dash.

const none = '–';
const orNone = (format) => (v, ...rest) => (v == null || v !== v ? none : format(v, ...rest));
const digits3 = (n) => String(Number(n.toPrecision(3)));
const pad = (n, width = 2) => String(n).padStart(width, '0');
const grouped = new Intl.NumberFormat('en-US');

// count(12345) is "12,345", and compact(12345) is "12.3k".
export const count = orNone((n) => grouped.format(Math.round(n)));
export const compact = orNone((n) => {
  for (const [size, suffix] of [[1e9, 'G'], [1e6, 'M'], [1e3, 'k']]) {
    if (n >= size * 0.9995) return digits3(n / size) + suffix;
  }
  return n > 0 && n < 0.01 ? '<0.01' : String(Number(n.toFixed(n < 1 ? 2 : n < 100 ? 1 : 0)));
});
export const rate = orNone((perSecond) => `${compact(perSecond)}/s`);
// A range reports its load only after a large change (rates.differs in package ranges), so a low
// rate cannot be told from none. rangeRate and rangeCores format such figures, and their sums.
const rangeRateStep = 5;
export const rangeRate = orNone((n) => (n < rangeRateStep ? `≈0–${rate(rangeRateStep)}` : `≈${rate(Math.round(n))}`));
export const rangeCores = orNone((n) => (n < 0.01 ? '<0.01' : `≈${compact(n)}`));
export const rangeRateHelp = `Rates are approximate: each range's reads and writes can be off by ${rangeRateStep} a second or by 25%, whichever is more.`;
export const percent = orNone((f) => (f > 0 && f < 0.005 ? '<1%' : f >= 0.995 && f < 1 ? '>99%' : `${count(f * 100)}%`));
// interval formats the whole numbers from first to last, both included.
export const interval = (first, last) =>
  (last < first ? 'empty' : last === first ? count(first) : `${count(first)}–${count(last)}`);
export const plural = (n, noun) => `${count(n)} ${noun}${n === 1 ? '' : 's'}`;
export const node = (id) => (id ? `n${id}` : none);
export const sentence = (text) => (/^[a-z]+ /.test(text) && !text.startsWith('flotilla ')
  ? text[0].toUpperCase() + text.slice(1) : text);

export const bytes = orNone((n) => {
  if (n > 0 && n < 0.5) return '<1 B';
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
  let i = 0;
  for (; n >= 1024 && i < units.length - 1; i++) n /= 1024;
  return `${i ? n.toFixed(1) : Math.round(n)} ${units[i]}`;
});

// duration takes seconds, and returns "412 µs", "1.25 s" or "3h 5m".
export const duration = orNone((s) => {
  if (s <= 0) return '0';
  if (s < 0.9995e-3) return `${digits3(s * 1e6)} µs`;
  if (s < 0.9995) return `${digits3(s * 1e3)} ms`;
  if (s < 60) return `${digits3(s)} s`;
  const [d, hr, m] = [s / 86400, (s / 3600) % 24, (s / 60) % 60].map(Math.floor);
  return d ? `${d}d ${hr}h` : hr ? `${hr}h ${m}m` : `${m}m ${Math.floor(s % 60)}s`;
});

// Times are RFC 3339 strings or Unix milliseconds, and are shown in the browser's time zone.
export const time = orNone((t) => {
  const d = new Date(t);
  return `${pad(d.getHours())}:${pad(d.getMinutes())}:${pad(d.getSeconds())}`;
});
export const dateTime = orNone((t) => {
  const d = new Date(t);
  return `${d.getFullYear()}-${pad(d.getMonth() + 1)}-${pad(d.getDate())} ${time(d)}`;
});

// The browser's clock may be wrong, or be set while a page is open. So the present is a node's last
// reading plus the time that has elapsed since. skew is the cluster time minus the system clocks.
let clock;
export function setClock(clusterTime, skew) {
  clock = { origin: clusterTime - skew - performance.now(), skew };
}
// now is the time by the nodes' system clocks. timeOfDay converts a version's time or an expiry to it.
export const now = () => (clock ? clock.origin + performance.now() : Date.now());
export const timeOfDay = (clusterTime) => new Date(clusterTime) - (clock?.skew ?? 0);

const spanUnits = [['d', 86400], ['h', 3600], ['min', 60], ['s', 1]];

// span rounds whole seconds to two units, and omits a zero: "38 s", "1 h 30 min" or "7 d". From
// ten minutes on it drops the seconds, which would keep a whole list moving.
function span(seconds) {
  const step = seconds >= 86400 ? 3600 : seconds >= 600 ? 60 : 1;
  let rest = step * Math.round(seconds / step);
  return spanUnits.flatMap(([unit, size]) => {
    const n = Math.floor(rest / size);
    rest -= n * size;
    return n ? `${count(n)} ${unit}` : [];
  }).join(' ');
}

// ago is for a time that has passed, and until for one that has not.
export const ago = orNone((t) => {
  const s = Math.floor((now() - new Date(t)) / 1000);
  return s < 1 ? 'just now' : `${span(s)} ago`;
});
export const until = orNone((t) => `in ${span(Math.max(1, Math.round((new Date(t) - now()) / 1000)))}`);

const named = { 7: 'a', 8: 'b', 9: 't', 10: 'n', 11: 'v', 12: 'f', 13: 'r', 34: '"', 92: '\\' };

function escapeCharacter(character) {
  const c = character.codePointAt(0);
  if (named[c]) return `\\${named[c]}`;
  const [letter, width] = c < 0x80 ? ['x', 2] : c < 0x10000 ? ['u', 4] : ['U', 8];
  return `\\${letter}${pad(c.toString(16), width)}`;
}

// printable escapes control characters and bidirectional overrides, like humanize.Printable.
export const printable = (text) =>
  text.replace(/[^\p{L}\p{M}\p{N}\p{P}\p{S}\p{Zs}\n\t\u200c\u200d]/gu, escapeCharacter);

// The API and URLs carry keys in hex. toHex takes text or bytes.
export const toHex = (data) => Array.from(
  typeof data === 'string' ? new TextEncoder().encode(data) : data, (b) => pad(b.toString(16)),
).join('');
export function fromHex(hex) {
  const data = new Uint8Array(hex.length >> 1);
  for (let i = 0; i < data.length; i++) data[i] = parseInt(hex.slice(2 * i, 2 * i + 2), 16);
  return data;
}

// quote returns a key as the CLI quotes it (Go's strconv.Quote).
export function quote(hex) {
  const data = fromHex(hex);
  const decoder = new TextDecoder('utf-8', { ignoreBOM: true });
  let out = '';
  for (let i = 0; i < data.length;) {
    const b = data[i];
    const size = b < 0xc2 ? 1 : b < 0xe0 ? 2 : b < 0xf0 ? 3 : 4;
    const c = b < 0x80 ? String.fromCharCode(b) : decoder.decode(data.subarray(i, i + size));
    const valid = !c.includes('\ufffd') || hex.startsWith('efbfbd', 2 * i);
    out += valid ? c.replace(/[^\p{L}\p{M}\p{N}\p{P}\p{S} ]|["\\]/u, escapeCharacter)
      : `\\x${b.toString(16)}`;
    i += valid ? size : 1;
  }
  return `"${out}"`;
}

// key returns the display form of a key: the text itself if that is unambiguous, and otherwise its
// quoted form. A key of more than maxBytes is cut short, with an ellipsis.
export function key(hex, maxBytes = 256) {
  const quoted = quote(hex.slice(0, 2 * maxBytes));
  const text = /\\|^" | "$|^""$/.test(quoted) ? quoted : quoted.slice(1, -1);
  return hex.length > 2 * maxBytes ? `${text}…` : text;
}
