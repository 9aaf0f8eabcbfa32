// Time series charts. Lines are drawn in an SVG that stretches to any size, and labels are HTML, so
// a chart needs no measuring and render can update it in place.

import { h, svg } from './dom.js';
import * as fmt from './format.js';
import { card, segmented, tooltip, without } from './ui.js';

const size = 1000;
const paletteSize = 8;

// color returns the i-th color of the palette. Use nodeColor wherever a color stands for a node.
export const color = (i) => `var(--series-${(i % paletteSize) + 1})`;
export const nodeColor = (id) => color(id - 1);
export const swatch = (c) => h('i.swatch', { style: { background: c } });

// niceCeiling rounds up to a number whose half is also round.
function niceCeiling(n, base) {
  if (!(n > 0)) return 1;
  const unit = base === 1024 && n >= 1024 ? 1024 ** Math.floor(Math.log2(n) / 10) : 1;
  const power = 10 ** Math.floor(Math.log10(n / unit));
  return unit * power * [1, 2, 4, 6, 8, 10].find((m) => m * power * unit >= n * 0.999999);
}

// axisTop returns the lowest round number above the values at which format can tell the three labels
// of the axis apart, and calls none of them "less than".
function axisTop(highest, format) {
  const base = format(1024).includes('KiB') ? 1024 : 10;
  const legible = (labels) => new Set(labels).size === labels.length && !labels.some((l) => l.startsWith('<'));
  let top = niceCeiling(highest, base);
  while (top < 2 && !legible([top, top / 2, 0].map((v) => format(v)))) top = niceCeiling(1.1 * top, base);
  return top;
}

// timeAxis labels round times between two instants, in Unix milliseconds.
export function timeAxis(from, to) {
  const fits = (s) => (to - from) / 1000 / s <= (s < 60 ? 3 : 5); // labels with seconds are wider
  const step = 1000 * ([5, 15, 30, 60, 120, 300, 600, 900].find(fits) ?? 1800);
  const labels = [];
  for (let t = Math.ceil(from / step) * step; t <= to; t += step) {
    const at = (t - from) / (to - from);
    if (at < 0.04 || at > 0.96) continue;
    labels.push(h('span', { style: { left: `${(100 * at).toFixed(2)}%` } },
      fmt.time(t).slice(0, step < 60000 ? 8 : 5)));
  }
  return h('.time-axis', labels);
}

// path joins the values with lines, leaving gaps for nulls. If closed, it outlines the area below.
function path(values, x, y, closed) {
  let d = '';
  values.forEach((v, i) => {
    if (v == null) return;
    const [first, last] = [values[i - 1] == null, values[i + 1] == null];
    if (first) d += closed ? `M${x(i)} ${size}` : `M${x(i)} ${y(v)}`;
    d += `L${x(i)} ${y(v)}`;
    if (first && last && !closed) d += 'm-8 0h16'; // a lone point would be invisible
    if (last && closed) d += `V${size}Z`;
  });
  return d;
}

// chart draws series, each {name, values, color}, against times in Unix milliseconds. A null value
// is a gap. format formats a value. from and to default to the first and last time.
export function chart({ times, series, format = fmt.compact, from = times[0], to = times.at(-1), label }) {
  const highest = Math.max(0, ...series.map((s) => Math.max(0, ...s.values)));
  const top = axisTop(highest, format);
  const x = (i) => ((size * (times[i] - from)) / (to - from || 1)).toFixed(1);
  const y = (v) => (size - (size * v) / top).toFixed(1);
  const lines = series.map((s, i) => ({ ...s, color: s.color ?? color(i) }));

  function hover({ currentTarget: plot, clientX, clientY }) {
    if (!times.length) return;
    const box = plot.getBoundingClientRect();
    const t = from + ((clientX - box.left) / box.width) * (to - from);
    const i = times.reduce((b, _, j) => (Math.abs(times[j] - t) < Math.abs(times[b] - t) ? j : b), 0);
    // The variable is set on the root, where updates of the chart do not reset it.
    document.documentElement.style.setProperty('--cursor', `${(100 * x(i)) / size}%`);
    tooltip(clientX, clientY, h('.muted', fmt.time(times[i])), lines.map((s) =>
      h('.tooltip-row', swatch(s.color), s.name, h('b', format(s.values[i])))));
  }

  return h('figure.chart', { 'aria-label': label },
    h('.value-axis', [top, top / 2, 0].map((v) => h('span', highest || !v ? format(v).replace('.0 ', ' ') : ''))),
    h('.plot', { onpointermove: hover, onpointerleave: () => tooltip() },
      svg('svg', { viewBox: `0 0 ${size} ${size}`, preserveAspectRatio: 'none', 'aria-hidden': true },
        lines.map((s) => svg('g', { style: { color: s.color } },
          lines.length <= 2 && svg('path.area', { d: path(s.values, x, y, true) }),
          svg('path.line', { d: path(s.values, x, y) }))))),
    timeAxis(from, to),
    h('figcaption.legend', lines.map((s) =>
      h('span', swatch(s.color), s.name, h('b', format(s.values.at(-1) ?? s.values.at(-2)))))));
}

// windowChoice selects the period of a view's charts, which it keeps in the URL as "window".
export const windowChoice = (view, onchange) => segmented('Period of the charts',
  [['5m', '5 min'], ['15m', '15 min'], ['1h', '1 hour']], view.query.get('window') ?? '5m', (window) => {
    view.setQuery({ window });
    onchange();
  });

// timeSeries prepares charts over the period of some points from /api/series. values(points, read)
// returns a series' values, and panel draws a card. omitted lists the nodes that all panels lack.
export function timeSeries(period, stepSeconds, omitted = []) {
  // Steps in which no node ran have no point, and must become gaps.
  const step = stepSeconds * 1000;
  const [first, last] = [period[0], period.at(-1)].map((p) => Date.parse(p.time));
  const times = Array.from({ length: Math.round((last - first) / step) + 1 }, (_, i) => first + i * step);
  function values(points, read) {
    const out = times.map(() => null);
    for (const p of points ?? []) {
      const i = Math.round((Date.parse(p.time) - first) / step);
      if (i in out) out[i] = read(p) ?? null;
    }
    return out;
  }
  function panel(title, note, format, series, alsoOmitted = []) {
    const controls = without([...omitted, ...alsoOmitted]);
    return card({ title, note, controls }, chart({ times, series, format, label: title }));
  }
  return { values, panel };
}
