// The Activity page: hot keys, slow requests, clients, usage, and locks with sessions.

import { poll, url } from './api.js';
import { h, render } from './dom.js';
import * as fmt from './format.js';
import * as ui from './ui.js';

const stages = [['queue', 'Queue'], ['lock_wait', 'Lock wait'], ['raft', 'Raft'], ['fsync', 'Fsync'],
  ['apply', 'Apply'], ['forward', 'Forward']].map(([name, title], i) =>
  ({ field: `${name}_seconds`, title, background: `var(--series-${[8, 4, 1, 3, 2, 5][i]})` }));

const muted = (text) => h('span.muted', text);
const keyURL = (k, asPrefix = k.truncated) =>
  url('/keys', { keyspace: k.keyspace, [asPrefix ? 'prefix' : 'key']: k.key_hex });
const keyName = (k) => [k.keyspace && [ui.badge(k.keyspace), ' '], ui.keyText(k.key_hex), k.truncated && '…'];
const missing = (report) => report.missing?.map((m) => ui.notice('warn', fmt.sentence(m.text)));
const rate = (row, share) => h('span.request-rate', fmt.rate(row.requests_per_second), ui.meter(share));
const caller = (c) => [c.user && [h('bdi', c.user), ' '], c.user ? muted(c.address) : c.address];

function linkFor(f) {
  const tab = { hot_key: 'hot', busy_client: 'clients', errors: 'clients', slow_requests: 'slow', stuck_lock: 'locks', quota: 'usage' }[f.kind];
  if (tab) return h('a', { href: `/activity/${tab}` }, tab === 'locks' ? 'Show its waiters' : 'Details');
  return f.nodes?.length > 0 && ui.nodeLinks(f.nodes);
}

// findingList renders findings in their order. Consecutive ones with the same remedy share a notice.
export function findingList(findings, linked = true) {
  const groups = [];
  for (const f of findings ?? []) {
    const last = groups.at(-1)?.[0];
    if (f.advice && last?.advice === f.advice && last.severity === f.severity) groups.at(-1).push(f);
    else groups.push([f]);
  }
  return groups.map((group) => ui.notice({ problem: 'bad', warning: 'warn' }[group[0].severity] ?? 'info',
    group.map((f) => h('div', h('strong', fmt.sentence(f.text)), linked && linkFor(f) && [' · ', linkFor(f)])),
    group[0].advice && h('.muted', fmt.sentence(group[0].advice))));
}

function hot(report) {
  const keys = report.keys ?? [];
  return [missing(report), ui.card({ title: 'Hot keys', note: 'Sampled over about ten seconds', flush: true }, ui.table({
    rows: keys,
    key: (k) => k.label,
    href: (k) => keyURL(k),
    columns: [
      { title: 'Key', grow: true, cell: keyName },
      { title: 'Requests', num: true, cell: (k) => rate(k, k.requests_per_second / keys[0].requests_per_second) },
      { title: 'Reads', num: true, optional: true, cell: (k) => fmt.rate(k.reads_per_second) },
      { title: 'Writes', num: true, optional: true, cell: (k) => fmt.rate(k.writes_per_second) },
      { title: 'Range', optional: true, cell: (k) => k.range && `r${k.range}` },
      { title: 'Nodes', cell: (k) => ui.nodeLinks(k.nodes) }],
    empty: ui.empty('No hot keys', 'No key that you may read stands out. The Clients tab shows where the requests come from.'),
  }))];
}

const totalOf = (times) => stages.reduce((sum, s) => sum + times[s.field], 0);
const longest = (times) => stages.reduce((a, b) => (times[b.field] > times[a.field] ? b : a));

function stageBar(times, fraction = 1) {
  const parts = stages.filter((s) => times[s.field] > 0);
  const text = parts.map((s) => `${s.title} ${fmt.duration(times[s.field])}`).join(', ');
  return h('.stage-bar', { role: 'img', title: text, 'aria-label': text, style: { width: `${Math.max(4, 100 * fraction)}%` } },
    parts.map((s) => h('i', { style: { background: s.background, flex: 1000 * times[s.field] / totalOf(times) } })));
}

function slow(report, view, reload) {
  const requests = report.requests ?? [];
  const scale = Math.max(...requests.map((r) => r.seconds));
  const controls = ui.segmented('Order', [['', 'Newest'], ['slowest', 'Slowest']], view.query.get('sort') ?? '', (sort) => {
    view.setQuery({ sort });
    reload();
  });
  return [missing(report), requests.length > 0 && ui.card(
    { title: 'Time by stage', note: fmt.plural(report.matched, 'slow request') }, stageBar(report.stages),
    h('.legend.stage-legend', stages.map((s) => h('span', h('i.swatch', { style: { background: s.background } }),
      s.title, h('b', fmt.percent(report.stages[s.field] / totalOf(report.stages))))))),
  ui.card({
    title: 'Slow requests', controls, flush: true,
    note: report.threshold_seconds > 0 && `At least ${fmt.duration(report.threshold_seconds)}`,
  }, ui.table({
    rows: requests,
    key: (r) => `${r.node} ${r.id}`,
    columns: [
      { title: 'Time', optional: true, cell: (r) => muted(fmt.time(r.time)) },
      { title: 'Node', cell: (r) => ui.nodeLink(r.node) },
      { title: 'Request', grow: true, cell: (r) => [r.operation, ' ', r.result !== 'ok' && [ui.badge(r.result, r.failed && 'bad'), ' '],
        r.key ? h('a', { href: keyURL(r.key) }, keyName(r.key)) : r.key_hidden && muted('key hidden'),
        r.keys > 1 && muted(` +${r.keys - 1}`)] },
      { title: 'Client', optional: true, cell: caller },
      { title: 'Took', num: true, cell: (r) => fmt.duration(r.seconds) },
      { title: 'Stages', optional: true, cell: (r) => h('.stage-cell', stageBar(r.stages, r.seconds / scale)) },
      { title: 'Mostly', cell: (r) => longest(r.stages).title }],
    empty: ui.empty('No slow requests', report.threshold_seconds > 0
      ? 'Requests that exceed the threshold appear here, with the time spent in each stage.'
      : 'The log is off. Start the nodes with --slow-request to turn it on.'),
  }))];
}

const shownOf = (shown, total) => (shown < total ? `${shown} of ${fmt.count(total)}` : total > 0 && fmt.count(total));

const users = (rows) => rows?.some((u) => u.user || u.keyspace) && ui.card({ title: 'Users', flush: true }, ui.table({
  rows: rows.slice(0, 100),
  key: (u) => u.label,
  columns: [
    { title: 'User', grow: true, cell: (u) => h('bdi', u.label) },
    { title: 'Connections', num: true, optional: true, cell: (u) => fmt.count(u.connections) },
    { title: 'Requests', num: true, cell: (u) => fmt.rate(u.requests_per_second) },
    { title: 'In', num: true, optional: true, cell: (u) => `${fmt.bytes(u.bytes_in_per_second)}/s` },
    { title: 'Out', num: true, optional: true, cell: (u) => `${fmt.bytes(u.bytes_out_per_second)}/s` },
    { title: 'In flight', num: true, optional: true, cell: (u) => fmt.count(u.in_flight) },
    { title: 'Watches', num: true, cell: (u) => fmt.count(u.watches) }],
}));

const stateTone = (a) => ({ full: 'bad', 'nearly full': 'warn' })[a.state];

const usage = (report) => [
  report.usage.filter((a) => a.history_held_by && a.quota_bytes).map((a) =>
    ui.notice('info', keyName(a), `: deleting frees no space yet, because ${a.history_held_by}.`)),
  ui.card({ title: 'Usage', note: 'One replica, with old versions', flush: true }, ui.table({
    rows: report.usage,
    key: (a) => a.label,
    href: (a) => keyURL(a, true),
    columns: [
      { title: 'Prefix or keyspace', grow: true, cell: (a) => [a.keyspace ? ui.badge(a.keyspace) : keyName(a), ' ', a.state && ui.badge(a.state, stateTone(a))] },
      { title: 'Size', num: true, cell: (a) => fmt.bytes(a.size_bytes) },
      { title: 'Live', num: true, optional: true, cell: (a) => fmt.bytes(a.live_bytes) },
      { title: 'Quota', num: true, cell: (a) => a.quota_bytes && h('span.request-rate', fmt.bytes(a.quota_bytes), ui.meter(a.size_bytes / a.quota_bytes, stateTone(a))) },
      { title: 'Reads', num: true, optional: true, cell: (a) => fmt.rate(a.reads_per_second) },
      { title: 'Writes', num: true, optional: true, cell: (a) => fmt.rate(a.writes_per_second) },
      { title: 'Cores', num: true, optional: true, cell: (a) => a.cpu_cores.toFixed(2) }],
    empty: ui.empty('No prefix is measured', 'An administrator adds one with flotilla quota set PREFIX none, or with a size in place of none.'),
  }))];

const clients = (report) => [missing(report), users(report.users), ui.card({
  title: 'Clients', note: shownOf(report.clients?.length, report.matched), flush: true,
}, ui.table({
  rows: report.clients,
  key: (c) => c.id,
  columns: [
    { title: 'Client', grow: true, cell: caller },
    { title: 'Protocol', optional: true, cell: (c) => [c.protocol, ' ', c.keyspace && ui.badge(c.keyspace)] },
    { title: 'Requests', num: true, cell: (c) => rate(c, c.share) },
    { title: 'In', num: true, optional: true, cell: (c) => `${fmt.bytes(c.bytes_in_per_second)}/s` },
    { title: 'Out', num: true, optional: true, cell: (c) => `${fmt.bytes(c.bytes_out_per_second)}/s` },
    { title: 'Errors', num: true, optional: true, cell: (c) => fmt.count(c.errors) },
    { title: 'Watches', num: true, optional: true, cell: (c) => fmt.count(c.watches) },
    { title: 'Nodes', optional: true, cell: (c) => ui.nodeLinks(c.nodes) },
    { title: 'Connected', num: true, optional: true, cell: (c) => muted(fmt.ago(c.connected)) },
    { title: 'Last request', cell: (c) => c.last_operation }],
  empty: ui.empty('No clients', 'Connections appear here. Users other than administrators see only their own.'),
}))];

const seconds = (s) => fmt.duration(Math.max(1, Math.floor(s)));
const held = (l) => l.held_seconds > 0 && `for ${l.held_at_most ? 'at most ' : ''}${seconds(l.held_seconds)}`;
const owner = (s) => [s.name && [h('bdi', s.name), ' '], s.process && h('bdi.muted', s.name && '· ', s.process)];

function lock(l) {
  const contender = (c, state, time) => [state, muted(time || ''),
    c.session ? h('span', muted(l.keyspace ? 'lease ' : 'session '), h('code', c.session)) : muted('no session'),
    h('span', owner(c), c === l.holder && l.value && h('code.key', l.value))];
  const release = () => ui.dialog('Release this lock', h('.stack',
    h('p', keyName(l)),
    h('p', `Stop the holder if you can. Otherwise run this command${l.keyspace ? ` against keyspace ${l.keyspace}` : ''}:`),
    h('pre', l.release),
    h('p.muted', 'This also releases the holder\'s other locks. It may keep working until its next keep-alive.')),
  h('footer', ui.button('Close', (event) => event.currentTarget.closest('dialog').close())));
  return h('.lock', { key: l.label },
    h('.row', h('a', { href: keyURL({ ...l, key_hex: `${l.key_hex}2f${l.keyspace ? '' : fmt.toHex('line/')}` }, true) }, keyName(l)),
      muted(l.kind), l.waiting > 0 && ui.badge(`${fmt.count(l.waiting)} waiting`, l.stuck && 'warn'),
      ui.button('How to release', release, 'small')),
    h('.contenders', contender(l.holder, ui.dot(l.stuck ? 'warn' : 'ok', l.kind === 'lock' ? 'Held' : 'Leader'), held(l)),
      l.waiters.map((w) => contender(w, ui.dot(null, 'Waiting'), w.queued && `for ${seconds((Date.now() - new Date(w.queued)) / 1000)}`))),
    l.waiting > l.waiters.length && muted(`and ${fmt.count(l.waiting - l.waiters.length)} more`));
}

const locks = (report) => [findingList(report.findings, false),
  report.notes.map((note) => ui.notice('info', fmt.sentence(note))),
  ui.card({ title: 'Locks and elections', note: shownOf(report.locks.length, report.total_locks), flush: true },
    report.locks.length ? report.locks.map(lock) : ui.empty('No locks are held',
      'Locks and elections of the Go client, of flotilla lock and of etcd clients appear here. Waits for transaction locks appear under Slow requests.')),
  ui.card({ title: 'Sessions', note: shownOf(report.sessions.length, report.total_sessions), flush: true }, ui.table({
    rows: report.sessions,
    key: (s) => s.id,
    columns: [
      { title: 'Session', cell: (s) => h('code', s.id) },
      { title: 'Client', grow: true, cell: owner },
      { title: 'Began', num: true, optional: true, cell: (s) => muted(fmt.ago(s.began)) },
      { title: 'TTL', num: true, optional: true, cell: (s) => fmt.duration(s.ttl_seconds) },
      { title: 'Keys', num: true, optional: true, cell: (s) => fmt.count(s.keys) },
      { title: 'Awaits', num: true, optional: true, cell: (s) => s.awaits },
      { title: 'Holds', num: true, cell: (s) => s.holds }],
    empty: ui.empty('No sessions', 'A session ties keys to a live client. Only administrators can list sessions.'),
  }))];

const sections = new Map([['hot', ['Hot keys', hot]], ['slow', ['Slow requests', slow]],
  ['clients', ['Clients', clients]], ['usage', ['Usage', usage]], ['locks', ['Locks and sessions', locks]]]);

export default function mount(view) {
  const name = sections.has(view.path[0]) ? view.path[0] : 'hot';
  const [title, draw] = sections.get(name);
  const [findings, stuck, body] = [h('.stack'), h('.stack'), h('.stack')];
  view.setTitle(title);
  // The findings come and go, so they are below the tabs, which must not move under the pointer.
  view.root.append(ui.header('Activity'), ui.tabs([...sections].map(([n, [text]]) =>
    ({ title: text, href: `/activity/${n}`, current: n === name }))), findings, stuck, body);
  const reload = view.load(body, () => url(`/api/activity/${name}`, { sort: view.query.get('sort') }),
    (report) => draw(report, view, reload), { every: ['locks', 'usage'].includes(name) ? 5000 : 2000 });

  // These two only point at a cause. The sections report errors, such as missing permissions.
  const stop = new AbortController(); // repeated denials would fill the audit log
  poll('/api/activity/top', {
    every: 4000,
    signal: AbortSignal.any([view.signal, stop.signal]),
    onData: (top) => render(findings, findingList(top.findings)),
    onError: (error) => (error.kind === 'denied' ? stop.abort() : render(findings)),
  });
  if (name !== 'locks') showStuckLocks(view, stuck);
}

// showStuckLocks keeps the findings about stuck locks in an element. They are not fetched with the
// other findings, because the search visits every keyspace and is open to all users.
export function showStuckLocks(view, stuck) {
  view.afterLoading(() => poll('/api/activity/locks', {
    every: 30000,
    signal: view.signal,
    onData: (report) => render(stuck, findingList(report.findings)),
    onError: () => render(stuck),
  }));
}
