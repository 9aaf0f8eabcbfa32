// The Overview page. Each part has its own source, so that a slow status delays nothing else.

import { url } from './api.js';
import { color, nodeColor, timeSeries, windowChoice } from './chart.js';
import { h, render } from './dom.js';
import { eventTable } from './events.js';
import * as fmt from './format.js';
import * as health from './health.js';
import { latency, nodeCard } from './nodes.js';
import * as ui from './ui.js';
import { usageCard } from './usage.js';

export const showsFindings = true;

function recentEvents(view) {
  const events = h('div');
  view.load(events, '/api/events?limit=8', (report) => eventTable(report.events));
  return ui.card({ title: 'Recent events', flush: true, controls: h('a', { href: '/events' }, 'All events') }, events);
}

export default function mount(view) {
  const [verdict, findings, totals, nodes, charts, backups] =
    ['div', '.stack', 'div', 'div', '.grid.charts', 'div'].map((spec) => h(spec));
  view.root.append(
    ui.header('Overview', null, windowChoice(view, () => refreshCharts())),
    h('section.card', verdict, totals), findings, nodes, charts,
    ui.card({ title: 'Backups', flush: true }, backups), recentEvents(view));

  let top;
  const drawNodes = () => render(nodes, nodeCard(view, health.known.status, top, { title: 'Nodes', pageSize: 10 }));
  function drawVerdict() {
    const { status, error } = health.known;
    // An old verdict would mislead, so only a slow response keeps it.
    const hasVerdict = status && (!error || error.kind === 'slow');
    verdict.classList.toggle('stale', Boolean(hasVerdict && error));
    render(verdict, hasVerdict ? verdictOf(status) : error ? ui.errorState(error) : ui.loading());
    render(findings, !hasVerdict && health.findingList(health.findings(top?.findings ?? [])));
    render(backups, status ? backupTable(status) : error
      ? ui.empty('Unknown', 'The state of backups is part of the cluster status.') : ui.loading());
    for (const slot of [nodes, backups]) slot.classList.toggle('stale', Boolean(status && error));
    if (status || top) drawNodes();
    else render(nodes, !error && ui.card({}, ui.loading()));
  }
  health.follow(view.signal, drawVerdict);
  view.poll('/api/status', (status) => health.update({ status, error: null }),
    { onError: (error) => health.update({ error }) });
  view.poll('/api/top', (t) => {
    top = t;
    render(totals, totalsOf(t));
    drawVerdict();
  });
  const refreshCharts = view.load(charts, () => url('/api/series', { window: view.query.get('window') }), chartsOf);
}

// restricted shows what a user who is not an administrator may know: their usage and their traffic.
export function restricted(view) {
  const [verdict, totals, usage] = [h('div'), h('div'), h('div')];
  view.root.append(ui.header('Overview', 'Your prefixes and your clients. Only administrators see the cluster\'s health.'),
    h('section.card', verdict, totals), usage, recentEvents(view));
  health.follow(view.signal, () => {
    const { usage: accounts, traffic, error } = health.known;
    render(totals, traffic && ownTotalsOf(traffic));
    render(verdict, error ? ui.errorState(error) : accounts ? usageVerdict(accounts) : ui.loading());
    render(usage, accounts && usageCard(view, accounts));
    usage.classList.toggle('stale', Boolean(error));
  });
}

function usageVerdict(accounts) {
  const limited = accounts.filter((a) => a.quota_bytes);
  const measuring = limited.filter((a) => a.state === 'measuring').length;
  const full = accounts.some((a) => health.quotaTone(a) === 'bad');
  const { warnings } = health.verdict();
  const [tone, title] = full ? ['bad', 'Quota reached'] : warnings ? ['warn', 'Needs attention']
    : !limited.length ? ['info', 'No quota'] : measuring ? ['info', 'Measuring'] : ['ok', 'Within quota'];
  const headline = !limited.length ? 'No prefix that you may read has a quota'
    : `${fmt.plural(limited.length, 'quota')} on the prefixes that you may read${measuring ? `, ${fmt.count(measuring)} not measured yet` : ''}`;
  return health.verdictCard({ tone, title, warnings }, headline);
}

function ownTotalsOf(report) {
  const own = (field) => health.ownTotal(report, field);
  const failing = health.findings().some((f) => f.kind === 'errors');
  return [h('.stats.totals',
    ui.stat('Requests', fmt.rate(own('requests_per_second')), ui.coverage(report) || fmt.plural(own('connections'), 'open connection')),
    ui.stat('Traffic', `${fmt.bytes(own('bytes_in_per_second') + own('bytes_out_per_second'))}/s`, 'sent and received'),
    ui.stat('Watches', fmt.count(own('watches')), 'open now'),
    ui.stat('Errors', fmt.percent(report.errorShare), 'of your requests', failing ? 'bad' : null))];
}

function verdictOf(s) {
  const list = (items) => h('ul', items.map((text) => h('li', fmt.sentence(text))));
  const details = [
    s.notes && ['Notes', list(s.notes)],
    s.paused_by && ['Paused', `Automatic repairs and moves were paused by ${s.paused_by}; flotilla placement resume restarts them`],
    s.operators > 0 && ['Moving', `${fmt.plural(s.operators, 'change')} in progress`],
    s.service && ['Service', fmt.sentence(s.service)],
  ].filter(Boolean);
  return health.verdictCard(health.verdict(), s.headline, details.length > 0 && ui.properties(details));
}

const totalsOf = ({ total: t, findings }) => h('.stats.totals',
  ui.stat('Requests', fmt.rate(t.requests_per_second), `${fmt.rate(t.reads_per_second)} reads, ${fmt.rate(t.writes_per_second)} writes`),
  ui.stat('Read p99', latency(t.read_latency.p99_seconds), `median ${latency(t.read_latency.p50_seconds)}`),
  ui.stat('Write p99', latency(t.write_latency.p99_seconds), `median ${latency(t.write_latency.p50_seconds)}`),
  ui.stat('Errors', fmt.rate(t.errors_per_second), `${fmt.percent(t.errors_per_second / t.requests_per_second || 0)} of requests`,
    findings.some((f) => f.kind === 'errors') ? 'bad' : null));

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
        { title: 'Base backup', optional: true, cell: (b) => (b.base ? fmt.ago(fmt.timeOfDay(b.base)) : 'none yet') },
        { title: 'Verified', optional: true, cell: (b) => (b.verified ? fmt.ago(b.verified) : 'never') },
        { title: 'Agent', optional: true, cell: (b) => b.agent ?? 'none' },
      ],
      empty: h('p.muted.card-note', s.ranges
        ? ['This cluster has no backup. Start one with ', h('code', 'flotilla backup run'), '.']
        : 'The state of backups is unknown without the placement driver.'),
    }),
  ];
}
