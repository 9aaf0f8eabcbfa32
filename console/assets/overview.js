// The Overview page. Each part has its own source, so that a slow status delays nothing else.

import { findingList, showStuckLocks } from './activity.js';
import { url } from './api.js';
import { color, nodeColor, timeSeries, windowChoice } from './chart.js';
import { h, render } from './dom.js';
import { eventTable } from './events.js';
import * as fmt from './format.js';
import { latency, nodeTable } from './nodes.js';
import * as ui from './ui.js';

export default function mount(view) {
  const [verdict, findings, stuck, totals, nodes, charts, backups, events] =
    ['div', '.stack', '.stack', 'div', 'div', '.grid.charts', 'div', 'div'].map((spec) => h(spec));
  view.root.append(
    ui.header('Overview', null, windowChoice(view, () => refreshCharts())),
    h('section.card', verdict, totals), findings, stuck,
    ui.card({ title: 'Nodes', flush: true }, nodes), charts,
    ui.card({ title: 'Backups', flush: true }, backups),
    ui.card({ title: 'Recent events', flush: true, controls: h('a', { href: '/events' }, 'All events') }, events));

  let status;
  let top;
  let hasVerdict = false; // which lists all findings
  const drawFindings = () => render(findings, !hasVerdict && findingList(top?.findings));
  const drawNodes = () => render(nodes, nodeTable(status, top));
  render(verdict, ui.loading());
  render(nodes, ui.loading());
  render(backups, ui.loading());
  view.poll('/api/status', (s) => {
    status = s;
    hasVerdict = true;
    drawFindings();
    verdict.classList.remove('stale');
    render(verdict, verdictOf(s));
    render(backups, backupTable(s));
    drawNodes();
  }, {
    onError(error, stale) {
      // An old verdict would mislead, so only a slow response keeps it.
      verdict.classList.toggle('stale', stale && error.kind === 'slow');
      hasVerdict = stale && error.kind === 'slow';
      if (!hasVerdict) render(verdict, ui.errorState(error));
      drawFindings();
      if (!stale) render(backups, ui.empty('Unknown', 'The state of backups is part of the cluster status.'));
      if (!stale && !top) render(nodes, ui.empty('Unknown', 'The list of nodes is part of the cluster status.'));
    },
  });
  view.poll('/api/top', (t) => {
    top = t;
    render(totals, totalsOf(t.total));
    drawFindings();
    drawNodes();
  });
  const refreshCharts = view.load(charts, () => url('/api/series', { window: view.query.get('window') }), chartsOf);
  view.load(events, '/api/events?limit=8', (report) => eventTable(report.events));
  showStuckLocks(view, stuck);
}

function verdictOf(s) {
  const tone = { healthy: 'ok', degraded: 'warn' }[s.health] ?? 'bad';
  const list = (items) => h('ul', items.map((text) => h('li', fmt.sentence(text))));
  const details = [
    s.notes && ['Notes', list(s.notes)],
    s.paused_by && ['Paused', `Automatic repairs and moves were paused by ${s.paused_by}; flotilla placement resume restarts them`],
    s.operators > 0 && ['Moving', `${fmt.plural(s.operators, 'change')} in progress`],
    s.service && ['Service', fmt.sentence(s.service)],
  ].filter(Boolean);
  return h('.verdict', { class: tone }, ui.icon(tone), h('div',
    h('h2', s.health[0].toUpperCase() + s.health.slice(1)), h('p.muted', s.headline),
    s.findings.length > 0 && h('.stack.findings', findingList(s.findings)),
    details.length > 0 && ui.properties(details)));
}

const totalsOf = (t) => h('.stats.totals',
  ui.stat('Requests', fmt.rate(t.requests_per_second), `${fmt.rate(t.reads_per_second)} reads, ${fmt.rate(t.writes_per_second)} writes`),
  ui.stat('Read p99', latency(t.read_latency.p99_seconds), `median ${latency(t.read_latency.p50_seconds)}`),
  ui.stat('Write p99', latency(t.write_latency.p99_seconds), `median ${latency(t.write_latency.p50_seconds)}`),
  ui.stat('Errors', fmt.rate(t.errors_per_second), `${fmt.percent(t.errors_per_second / t.requests_per_second || 0)} of requests`,
    t.errors_per_second > 0 ? 'bad' : null));

function chartsOf(report) {
  if (!report.total?.length) return ui.card({}, ui.empty('No measurements yet', 'Charts appear a few seconds after a node starts.'));
  const silent = report.nodes.filter((n) => !n.points.length);
  const { values, panel } = timeSeries(report.total, report.step_seconds, [...report.missing, ...silent].map((n) => n.node));
  const older = report.nodes.filter((n) => n.points.length && !n.points.some((p) => p.memory_bytes));
  const total = (name, read, c) => ({ name, color: c, values: values(report.total, read) });
  const byNode = (read, except = []) => report.nodes.filter((n) => !except.includes(n)).map((n) =>
    ({ name: fmt.node(n.node), color: nodeColor(n.node), values: values(n.points, read) }));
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
    panel('CPU wait', 'scheduling delay', fmt.duration,
      byNode((p) => p.scheduling_delay_seconds, older), older.map((n) => n.node)),
    panel('Memory', 'in use', fmt.bytes, byNode((p) => p.memory_bytes, older), older.map((n) => n.node)),
    panel('Compaction debt', null, fmt.bytes, byNode((p) => p.compaction_debt_bytes, older), older.map((n) => n.node)),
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
      r.process ? `is running in ${r.process}.` : 'has left incomplete data.')),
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
