// The Overview page. Each part has its own source, so that a slow status delays nothing else.

import { finding, showStuckLocks } from './activity.js';
import { url } from './api.js';
import { chart, color, nodeColor } from './chart.js';
import { h, render } from './dom.js';
import { eventTable } from './events.js';
import * as fmt from './format.js';
import * as ui from './ui.js';

const windows = [['5m', '5 min'], ['15m', '15 min'], ['1h', '1 hour']];
const latency = (seconds) => fmt.duration(seconds || null); // 0 means that nothing was measured

export default function mount(view) {
  const [verdict, findings, stuck, totals, nodes, charts, backups, events] =
    ['div', '.stack', '.stack', 'div', 'div', '.grid.charts', 'div', 'div'].map((spec) => h(spec));
  const span = () => view.query.get('window') ?? '5m';
  view.root.append(
    ui.header('Overview', null, ui.segmented('Period of the charts', windows, span(), (window) => {
      view.setQuery({ window });
      refreshCharts();
    })),
    h('section.card', verdict, totals), findings, stuck,
    ui.card({ title: 'Nodes', flush: true }, nodes), charts,
    ui.card({ title: 'Backups', flush: true }, backups),
    ui.card({ title: 'Recent events', flush: true, controls: h('a', { href: '/events' }, 'All events') }, events));

  let status;
  let top;
  const drawNodes = () => render(nodes, nodeTable(status, top));
  render(verdict, ui.loading());
  render(nodes, ui.loading());
  render(backups, ui.loading());
  view.poll('/api/status', (s) => {
    status = s;
    verdict.classList.remove('stale');
    render(verdict, verdictOf(s));
    render(backups, backupTable(s));
    drawNodes();
  }, {
    onError(error, stale) {
      // An old verdict would mislead, so only a slow response keeps it.
      verdict.classList.toggle('stale', stale && error.kind === 'slow');
      if (!stale || error.kind !== 'slow') render(verdict, ui.errorState(error));
      if (!stale) render(backups, ui.empty('Unknown', 'The state of backups is part of the cluster status.'));
      if (!stale && !top) render(nodes, ui.empty('Unknown', 'The list of nodes is part of the cluster status.'));
    },
  });
  view.poll('/api/top', (t) => {
    top = t;
    render(totals, totalsOf(t.total));
    render(findings, t.findings?.map(findingOf));
    drawNodes();
  });
  const refreshCharts = view.load(charts, () => url('/api/series', { window: span() }), chartsOf);
  view.load(events, '/api/events?limit=8', (report) => eventTable(report.events));
  showStuckLocks(view, stuck);
}

function verdictOf(s) {
  const tone = { healthy: 'ok', degraded: 'warn' }[s.health] ?? 'bad';
  const list = (items, kind) => h('ul', { class: kind }, items.map((text) => h('li', fmt.sentence(text))));
  const details = [
    s.problems.length > 0 && ['Problems', list(s.problems)],
    s.warnings && ['Warnings', list(s.warnings)],
    s.notes && ['Notes', list(s.notes)],
    s.paused_by && ['Paused', `Automatic repairs and moves were paused by ${s.paused_by}; flotilla placement resume restarts them`],
    s.operators > 0 && ['Moving', `${fmt.plural(s.operators, 'change')} in progress`],
    s.service && ['Service', fmt.sentence(s.service)],
    s.advice && ['Next step', list(s.advice.split('; '), 'advice')],
  ].filter(Boolean);
  return h('.verdict', { class: tone }, ui.icon(tone), h('div',
    h('h2', s.health[0].toUpperCase() + s.health.slice(1)), h('p.muted', s.headline),
    details.length > 0 && ui.properties(details)));
}

const totalsOf = (t) => h('.stats.totals',
  ui.stat('Requests', fmt.rate(t.requests_per_second), `${fmt.rate(t.reads_per_second)} reads, ${fmt.rate(t.writes_per_second)} writes`),
  ui.stat('Read p99', latency(t.read_latency.p99_seconds), `median ${latency(t.read_latency.p50_seconds)}`),
  ui.stat('Write p99', latency(t.write_latency.p99_seconds), `median ${latency(t.write_latency.p50_seconds)}`),
  ui.stat('Errors', fmt.rate(t.errors_per_second), `${fmt.percent(t.errors_per_second / t.requests_per_second || 0)} of requests`,
    t.errors_per_second > 0 ? 'bad' : null));

function findingOf(f) {
  const tab = { hot_key: 'hot', busy_client: 'clients', slow_requests: 'slow', slow_disk: 'slow' }[f.kind];
  return finding(f, tab && h('a', { href: `/activity/${tab}` }, 'Open Activity'));
}

// nodeTable joins the status with each node's own rates. Either may be missing.
function nodeTable(status, top) {
  const rows = new Map();
  for (const t of top?.nodes ?? []) rows.set(t.node, { ...t, id: t.node, rates: t });
  for (const n of status?.nodes ?? []) {
    const rates = rows.get(n.id)?.rates;
    const gone = n.standing === 'decommissioned' && !n.replicas;
    // Without the placement driver, only a node itself knows its replicas.
    const { leaders, replicas } = rates ?? (status.ranges || n.live ? n : {});
    if (!gone) rows.set(n.id, { ...n, rates, leaders, replicas });
  }
  const state = (n) => {
    if (status?.down[n.id]) return ui.dot('bad', status.down[n.id]);
    if (n.read_only) return ui.dot('bad', 'disk full');
    if (!n.standing) return ui.dot(null, 'responding');
    return n.standing === 'active' ? ui.dot('ok', 'live') : ui.dot('warn', n.standing);
  };
  const number = (title, cell, optional) => ({ title, cell, num: true, optional });
  return ui.table({
    rows: [...rows.values()].sort((a, b) => a.id - b.id),
    key: (n) => n.id,
    href: (n) => `/ranges?node=${n.id}`,
    columns: [
      { title: 'Node', cell: (n) => fmt.node(n.id) },
      { title: 'State', cell: state },
      { title: 'Address', grow: true, optional: true, cell: (n) => [n.address, ' ', h('span.muted', n.locality?.join(', '))] },
      number('Requests', (n) => fmt.rate(n.rates?.requests_per_second)),
      number('p99', (n) => latency(n.rates?.latency.p99_seconds), true),
      number('Fsync p99', (n) => latency(n.rates?.fsync.p99_seconds)),
      number('CPU', (n) => fmt.percent(n.rates?.cpu_cores / n.rates?.cores), true),
      number('Leaders', (n) => fmt.count(n.leaders), true),
      number('Replicas', (n) => fmt.count(n.replicas), true),
      number('Disk free', (n) => fmt.bytes(n.disk_bytes ? n.disk_free_bytes : null), true),
      number('Uptime', (n) => fmt.duration((n.live && Math.floor(n.uptime_seconds)) || null), true),
      { title: 'Version', optional: true, cell: (n) => h('span.muted', n.version) },
    ],
    empty: ui.empty('No node is known'),
  });
}

function chartsOf(report) {
  if (!report.total?.length) return ui.card({}, ui.empty('No measurements yet', 'Charts appear a few seconds after a node starts.'));
  // Steps in which no node ran have no point, and must become gaps.
  const step = report.step_seconds * 1000;
  const [first, last] = [report.total[0], report.total.at(-1)].map((p) => Date.parse(p.time));
  const times = Array.from({ length: Math.round((last - first) / step) + 1 }, (_, i) => first + i * step);
  const values = (points, read) => {
    const out = times.map(() => null);
    for (const p of points ?? []) out[Math.round((Date.parse(p.time) - first) / step)] = read(p);
    return out;
  };
  const total = (name, read, c) => ({ name, color: c, values: values(report.total, read) });
  const byNode = (read) => report.nodes.map((n) =>
    ({ name: fmt.node(n.node), color: nodeColor(n.node), values: values(n.points, read) }));
  const panel = (title, note, format, series) =>
    ui.card({ title, note }, chart({ times, series, format, label: title }));
  return [
    panel('Requests', 'per second', fmt.compact, [
      total('Reads', (p) => p.reads_per_second), total('Writes', (p) => p.writes_per_second),
      ...(report.total.some((p) => p.errors_per_second) ? [total('Errors', (p) => p.errors_per_second, 'var(--bad)')] : [])]),
    panel('Latency', '99th percentile', fmt.duration, [
      total('Reads', (p) => p.read_latency.p99_seconds || null),
      total('Writes', (p) => p.write_latency.p99_seconds || null)]),
    panel('Fsync', '99th percentile', fmt.duration, byNode((p) => p.fsync.p99_seconds || null)),
    panel('Requests by node', 'per second', fmt.compact, byNode((p) => p.requests_per_second)),
    panel('CPU', 'cores', fmt.compact, byNode((p) => p.cpu_cores)),
    panel('Client traffic', 'per second', fmt.bytes, [
      total('Received', (p) => p.bytes_in_per_second, color(0)),
      total('Sent', (p) => p.bytes_out_per_second, color(1))]),
  ];
}

function backupTable(s) {
  const state = (b) => (b.error || b.problem ? ui.dot('bad', 'failing')
    : b.behind ? ui.dot('warn', 'behind') : b.agent ? ui.dot('ok', 'current') : ui.dot('warn', 'no agent'));
  return [
    s.restores?.map((r) => ui.notice('warn', `The restore of ${r.description} `,
      r.process ? `is running in ${r.process}.` : 'was interrupted.')),
    ui.table({
      rows: s.backups,
      key: (b) => b.name,
      columns: [
        { title: 'Target', wrap: true, cell: (b) => [b.target, h('.toned.bad', b.error || b.problem)] },
        { title: 'State', cell: state },
        { title: 'Lag', num: true, cell: (b) => fmt.duration(b.lag_seconds) },
        { title: 'Base backup', optional: true, cell: (b) => (b.base ? fmt.ago(b.base) : 'none yet') },
        { title: 'Verified', optional: true, cell: (b) => (b.verified ? fmt.ago(b.verified) : 'never') },
        { title: 'Agent', optional: true, cell: (b) => b.agent ?? 'none' },
      ],
      empty: h('p.muted.card-note', s.ranges
        ? ['This cluster has no backup. Start one with ', h('code', 'flotilla backup run'), '.']
        : 'The state of backups is unknown without the placement driver.'),
    }),
  ];
}
