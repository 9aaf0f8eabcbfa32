// The heat map of keys over time. Rows are spans of keys, and columns are periods.

import { url } from './api.js';
import { timeAxis } from './chart.js';
import { h } from './dom.js';
import * as fmt from './format.js';
import * as ui from './ui.js';

const formats = {
  bytes: (v) => `${fmt.bytes(v)}/s`,
  cpu: (v) => `${fmt.compact(v)} cores`,
};
const levels = 8; // --heat-1 to --heat-8 in console.css
const labelHeight = 17;

function target(row) {
  if (ui.cluster.restricted) return url('/keys', { keyspace: row.keyspace, from: row.start_hex });
  if (row.system) return '/ranges/1';
  if (row.range) return `/ranges/${row.range}`;
  return url('/ranges', { keyspace: row.keyspace, last: row.last_keyspace, start: row.start_hex, end: row.end_hex });
}

// A row is one element with a gradient of hard stops, which is far cheaper than an element per cell.
// The square root keeps moderate load visible next to a hot spot.
function stripes(values, max) {
  const stops = values.map((v, i) => {
    const level = Math.min(levels, Math.ceil(levels * Math.sqrt(v / max)));
    return `var(--heat-${level}) 0 ${((100 * (i + 1)) / values.length).toFixed(2)}%`;
  });
  return `linear-gradient(to right, ${stops.join(', ')})`;
}

export function heatMap(load) {
  const { rows, max } = load;
  if (!rows.length || !max) return ui.empty('No load in this period', 'Reads and writes appear here within a few seconds.');
  const format = formats[load.metric] ?? fmt.rate;
  const times = load.times.map((t) => Date.parse(t));
  const step = load.step_seconds * 1000;
  const height = Math.max(7, Math.min(32, Math.floor(300 / rows.length)));

  // Where labels would overlap, the hotter row keeps its label.
  const labelled = [];
  for (const i of [...rows.keys()].sort((a, b) => rows[b].mean - rows[a].mean)) {
    if (labelled.every((j) => Math.abs(i - j) * height >= labelHeight)) labelled.push(i);
  }
  const label = (row) => (row.start_hex == null ? row.label : row.start_hex ? fmt.key(row.start_hex, 64) : '(first key)');
  const describe = (row, x, y, period, value) => ui.tooltip(x, y, h('code', row.label.slice(0, 300)),
    h('.muted', row.range ? `r${row.range}, served by ${fmt.node(row.node)}` : 'Several ranges, or no load'),
    h('.tooltip-row', period, h('b', format(value))));

  const line = (row, i) => h('a.heat-row', {
    href: target(row),
    style: { height: `${height}px` },
    tabindex: labelled.includes(i) ? null : -1,
    'aria-label': `${row.label}: ${format(row.mean)}`,
    onpointermove({ currentTarget: el, clientX: x, clientY: y }) {
      const box = el.lastChild.getBoundingClientRect();
      const column = Math.min(times.length - 1, Math.floor(((x - box.left) / box.width) * times.length));
      if (column < 0) describe(row, x, y, 'Average', row.mean);
      else describe(row, x, y, `${fmt.time(times[column])} to ${fmt.time(times[column] + step)}`, row.values[column]);
    },
  }, h('code.key', labelled.includes(i) && label(row)), h('i', { style: { background: stripes(row.values, max) } }));

  return h('.heat',
    h('div', { onpointerleave: () => ui.tooltip() }, rows.map(line)),
    timeAxis(times[0], times.at(-1) + step),
    h('.legend', h('span', `Each row begins at its key. Click a row to see its ${ui.cluster.restricted ? 'keys' : 'range'}.`),
      h('span.heat-scale', '0',
        h('i', { style: { background: stripes(Array.from({ length: levels + 1 }, (_, i) => (i / levels) ** 2), 1) } }),
        format(max))));
}
