// The Nodes page, the page of one node, and the table of nodes that the Overview embeds.

import { url } from './api.js';
import { timeSeries, windowChoice } from './chart.js';
import { h, render } from './dom.js';
import { eventTable } from './events.js';
import * as fmt from './format.js';
import { findingList, toneOf } from './health.js';
import { listCard, numberColumn, textColumn } from './list.js';
import * as ui from './ui.js';

export const latency = (seconds) => fmt.duration(seconds || null); // 0 means that nothing was measured
const optional = { optional: true };
const troubles = { cpu_starved: 'starved of CPU', cpu_throttled: 'throttled', slow_disk: 'slow disk', slow_link: 'slow link', cpu: 'saturated', disk_low: 'low on disk', replica_limit: 'over its replica limit', unencrypted: 'not encrypted' };

// stateOf returns a node's tone, and its state in words.
function stateOf(n, status) {
  if (status?.down[n.id]) return ['bad', status.down[n.id]];
  if (n.read_only) return ['bad', 'disk full'];
  if (!n.standing) return [null, 'responding'];
  if (n.standing !== 'active') return ['warn', n.standing];
  const trouble = status.findings.find((f) => f.severity !== 'note' && f.nodes?.includes(n.id));
  if (trouble) return [toneOf(trouble), troubles[trouble.kind] ?? trouble.severity];
  return n.unconfirmed ? ['warn', 'catching up'] : ['ok', 'live'];
}

const isEncrypted = (status) => status?.nodes.some((n) => n.store_key_id);

// dormancyOf returns nothing for a node that is down, or whose release keeps all replicas in memory.
const dormancyOf = (n) => (n.live ? n.dormancy : undefined);
const loadedText = (z) => fmt.count(z.loaded) + (z.limit === undefined ? '' : ` of ${fmt.count(z.limit)}`);

// dormancyCard appears only if some replicas are dormant.
function dormancyCard(view, status) {
  const rows = status?.nodes.filter(dormancyOf) ?? [];
  return rows.some((n) => n.dormancy.dormant) && listCard(view, {
    name: 'loaded',
    title: 'Replicas in memory',
    rows,
    pageSize: 10,
    key: (n) => n.id,
    href: (n) => `/nodes/${n.id}`,
    search: 'Search nodes',
    text: (n) => [fmt.node(n.id)],
    columns: [
      textColumn('Node', (n) => fmt.node(n.id), { grow: true }),
      numberColumn('Loaded', (n) => n.dormancy.loaded, (_, n) => loadedText(n.dormancy)),
      numberColumn('Dormant', (n) => n.dormancy.dormant, fmt.count),
      numberColumn('Loads', (n) => n.dormancy.loads_per_second, fmt.rate),
    ],
  });
}

// nodeCard joins the status with each node's own rates. Either may be missing.
export function nodeCard(view, status, top, options) {
  const rows = new Map();
  for (const t of top?.nodes ?? []) rows.set(t.node, { ...t, id: t.node, rates: t });
  for (const n of status?.nodes ?? []) {
    const rates = rows.get(n.id)?.rates;
    const gone = n.standing === 'decommissioned' && !n.replicas;
    // Without the placement driver, only a node itself knows its replicas.
    const { leaders, replicas } = rates ?? (status.ranges || n.live ? n : {});
    if (!gone) rows.set(n.id, { ...n, rates, leaders, replicas });
  }
  const state = (n) => stateOf(n, status);
  // A node in trouble must not hide on a later page.
  const urgency = (n) => (rows.size > options.pageSize && { bad: 2, warn: 1 }[state(n)[0]]) || 0;
  return listCard(view, {
    ...options,
    rows: [...rows.values()].sort((a, b) => urgency(b) - urgency(a) || a.id - b.id),
    key: (n) => n.id,
    href: (n) => `/nodes/${n.id}`,
    search: 'Search nodes',
    text: (n) => [fmt.node(n.id), state(n)[1], n.address, ...n.locality ?? [], n.version],
    columns: [
      textColumn('Node', (n) => fmt.node(n.id)),
      textColumn('State', (n) => state(n)[1], { cell: (n) => ui.dot(...state(n)) }),
      textColumn('Address', (n) => n.address, { grow: true, optional: true, cell: (n) => [n.address, ' ', h('span.muted', n.locality?.join(', '))] }),
      numberColumn('Requests', (n) => n.rates?.requests_per_second, fmt.rate),
      numberColumn('p99', (n) => n.rates?.latency.p99_seconds, latency, optional),
      numberColumn('Fsync p99', (n) => n.rates?.fsync.p99_seconds, latency),
      numberColumn('CPU', (n) => n.rates?.cpu_cores / n.rates?.cores, fmt.percent, optional),
      numberColumn('CPU wait', (n) => n.rates?.scheduling_delay_seconds, latency, optional),
      numberColumn('Leaders', (n) => n.leaders, fmt.count, optional),
      numberColumn('Replicas', (n) => n.replicas, fmt.count, optional),
      numberColumn('Disk free', (n) => (n.disk_bytes ? n.disk_free_bytes : null), fmt.bytes, optional),
      numberColumn('Uptime', (n) => (n.live && Math.floor(n.uptime_seconds)) || null, fmt.duration, optional),
      textColumn('Version', (n) => n.version, { optional: true, cell: (n) => h('span.muted', n.version || '–') }),
      ...isEncrypted(status) ? [textColumn('Store key', (n) => n.store_key_id ?? 'none', optional)] : [],
    ],
    empty: ui.empty('No node is known'),
  });
}

function listNodes(view) {
  const table = h('.stack', ui.card({}, ui.loading()));
  view.root.append(ui.header('Nodes'), table);
  let status;
  let top;
  const trouble = (f) => f.severity === 'problem' || (f.severity === 'warning' && f.nodes?.length > 0);
  const draw = () => render(table, [h('.stack', findingList(status?.findings.filter(trouble))),
    nodeCard(view, status, top, { title: 'All nodes', pageSize: 50 }), dormancyCard(view, status)]);
  view.poll('/api/status', (s) => { status = s; draw(); },
    { onError: (error) => status || top || render(table, ui.card({}, ui.errorState(error))) });
  view.poll('/api/top', (t) => { top = t; draw(); });
}

function summaryOf(id, status) {
  const n = status.nodes.find((other) => other.id === id);
  if (!n) return null;
  const [known, z] = [status.ranges || n.live, dormancyOf(n)];
  return [
    ui.card({}, h('.node-summary', ui.properties([
      ['State', ui.dot(...stateOf(n, status))],
      ['Address', [n.address, ' ', h('span.muted', n.locality?.join(', '))]],
      n.version && ['Version', n.version],
      isEncrypted(status) && ['Store key', n.store_key_id ?? 'None: this node is not encrypted'],
      n.live && n.uptime_seconds >= 1 && ['Uptime', fmt.duration(Math.floor(n.uptime_seconds))],
      known && ['Ranges', h('a', { href: `/ranges?node=${id}` },
        `${fmt.plural(n.replicas, 'replica')}, ${fmt.plural(n.leaders, 'leader')}`)],
      z && ['Loaded', loadedText(z)],
      z?.dormant > 0 && ['Dormant', fmt.count(z.dormant)],
      z?.dormant > 0 && ['Loads', fmt.rate(z.loads_per_second)],
    ]))),
    findingList(status.findings.filter((f) => f.nodes?.includes(id)), false),
  ];
}

// figures lists texts with commas, and lets a line break only between them.
const figures = (...texts) => texts.map((text, i) => [h('span.figure', text, i < texts.length - 1 && ','), ' ']);

const outOf = (part, whole, format) => h('.out-of', ui.meter(part / whole, part > 0.85 * whole ? 'warn' : null),
  figures(`${format(part)} of ${format(whole)}`));

function resourcesOf(view, n) {
  const r = n.resources;
  const cores = Math.min(n.cores, r.cpu_limit_cores || Infinity);
  const cpu = ui.card('CPU', ui.properties([
    ['Cores in use', outOf(n.cpu_cores, cores, fmt.compact)],
    ['Scheduling delay', latency(n.scheduling_delay_seconds)],
    ['Throttled', r.cpu_limit_cores ? `${fmt.percent(n.throttled_share)} of the time` : 'No limit is set'],
    n.stolen_share > 0 && ['Stolen', `${fmt.percent(n.stolen_share)} by the hypervisor`]]));
  return [
    cpu,
    ui.card('Memory', ui.properties([
      ['In use', r.memory_limit_bytes ? outOf(r.memory_bytes, r.memory_limit_bytes, fmt.bytes) : fmt.bytes(r.memory_bytes)],
      ['Block cache', fmt.bytes(r.block_cache_bytes)],
      ['Memtables', fmt.bytes(r.memtable_bytes)]])),
    ui.card('Disk', ui.properties([
      r.disk_bytes > 0 && ['In use', outOf(r.disk_bytes - r.disk_free_bytes, r.disk_bytes, fmt.bytes)],
      ['This store', fmt.bytes(r.store_bytes)],
      ['Fsync', figures(`${latency(n.fsync.mean_seconds)} on average`, `p99 ${latency(n.fsync.p99_seconds)}`)]])),
    ui.card('Compaction', ui.properties([
      ['Debt', fmt.bytes(r.compaction_debt_bytes)],
      ['Read amplification', fmt.count(r.read_amplification)],
      ['Write stalls', [fmt.count(r.write_stalls), ' ', r.write_stalled && ui.badge('stalled now', 'bad')]]])),
    ui.card({ title: 'Background work', note: 'Since the node started' }, ui.properties([
      ['Engine', [figures(fmt.plural(r.compactions, 'compaction'), `${fmt.count(r.flushes)} ${r.flushes === 1 ? 'flush' : 'flushes'}`),
        r.background_errors > 0 && ui.badge(`${fmt.count(r.background_errors)} failed`, 'bad')]],
      ['Snapshots', [figures(`${fmt.count(r.snapshots_sent)} sent`, `${fmt.count(r.snapshots_installed)} installed`),
        r.snapshots_sending > 0 && ui.badge(`sending ${fmt.count(r.snapshots_sending)}`, 'info')]],
      ['Expired keys', fmt.count(r.expired_keys)],
      ['Abandoned', figures(fmt.plural(r.resolved_transactions, 'transaction'))]])),
    peersOf(view, n.links),
  ];
}

const peersOf = (view, links) => listCard(view, {
  title: 'Round trips',
  rows: links,
  pageSize: 10,
  search: 'Search peers',
  text: (l) => [fmt.node(l.peer)],
  key: (l) => l.peer,
  href: (l) => `/nodes/${l.peer}`,
  columns: [
    textColumn('Peer', (l) => fmt.node(l.peer)),
    { title: 'Link', cell: (l) => (l.relay ? ui.dot('warn', `through ${fmt.node(l.relay)}`)
      : !l.hears ? ui.dot('bad', 'silent') : l.connected ? ui.dot('ok', 'direct') : ui.dot('bad', 'no TCP')) },
    numberColumn('Latest', (l) => l.round_trip_seconds, latency),
    numberColumn('Minimum', (l) => l.min_round_trip_seconds, latency)],
  empty: ui.empty('No peers', 'This node shares no range with another.'),
});

function chartsOf(report) {
  const [{ points }] = report.nodes;
  if (!points.length) return ui.card({}, ui.empty('No measurements yet', 'Charts appear a few seconds after a node starts.'));
  const { values, panel } = timeSeries(points, report.step_seconds);
  const line = (name, read) => ({ name, values: values(points, read) });
  const measured = points.some((p) => p.memory_bytes);
  return [
    panel('CPU', 'cores', fmt.compact, [line('In use', (p) => p.cpu_cores)]),
    measured && panel('Scheduling delay', 'the wait for a core', fmt.duration, [line('Average', (p) => p.scheduling_delay_seconds)]),
    measured && panel('CPU time withheld', 'share of the time', fmt.percent, [
      line('Throttled', (p) => p.throttled_share), line('Stolen', (p) => p.stolen_share)]),
    measured && panel('Memory', null, fmt.bytes, [line('In use', (p) => p.memory_bytes)]),
    panel('Fsync', null, fmt.duration, [
      line('Median', (p) => p.fsync.p50_seconds || null), line('p99', (p) => p.fsync.p99_seconds || null)]),
    measured && panel('Compaction debt', null, fmt.bytes, [line('Debt', (p) => p.compaction_debt_bytes)]),
  ];
}

function showNode(view, id) {
  const name = Number.isInteger(id) && id > 0 ? fmt.node(id) : 'Node';
  const [summary, resources, charts, events] = ['.stack', '.grid.charts', '.grid.charts', 'div'].map((spec) => h(spec));
  let refreshCharts;
  view.setTitle(name);
  view.root.append(ui.header(name, null, windowChoice(view, () => refreshCharts())), summary, resources, charts,
    ui.card({ title: 'Recent events', flush: true, controls: h('a', { href: `/events?node=${id}` }, 'All events') }, events));
  view.poll('/api/status', (status) => render(summary, summaryOf(id, status)));

  // That the node does not answer is an answer here, so these two never show stale data.
  const absent = {
    unavailable: [`${name} does not answer`, 'Its resources and charts appear when it is running and can be reached.'],
  };
  render(resources, ui.loading());
  view.pollFresh(`/api/nodes/${encodeURIComponent(view.path[0])}`, (n) => render(resources, resourcesOf(view, n)),
    (error) => render(resources, ui.card({}, absent[error.kind] ? ui.empty(...absent[error.kind]) : ui.errorState(error))));
  refreshCharts = view.pollFresh(() => url('/api/series', { node: id, window: view.query.get('window') }),
    (report) => render(charts, chartsOf(report)), () => render(charts));
  view.load(events, url('/api/events', { node: id, limit: 8 }), (report) => eventTable(report.events));
}

export const restricted = (view) => view.root.append(ui.header('Nodes'), ui.adminsOnly('the nodes'));

export default function mount(view) {
  if (view.path.length) showNode(view, Number(view.path[0].replace(/^n/, '')));
  else listNodes(view);
}
