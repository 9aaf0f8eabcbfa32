// The Activity page: hot keys, slow requests, clients, usage, and locks with sessions.

import { poll, url } from './api.js';
import { h, render } from './dom.js';
import * as fmt from './format.js';
import * as health from './health.js';
import { listCard, numberColumn, textColumn } from './list.js';
import * as ui from './ui.js';
import { usageCard } from './usage.js';

export const showsFindings = true;

const stages = [['queue', 'Queue'], ['lock_wait', 'Lock wait'], ['raft', 'Raft'], ['fsync', 'Fsync'],
  ['apply', 'Apply'], ['forward', 'Forward']].map(([name, title], i) =>
  ({ field: `${name}_seconds`, title, background: `var(--series-${[8, 4, 1, 3, 2, 5][i]})` }));

const muted = (text) => h('span.muted', text);
const keyURL = (k, asPrefix = k.truncated) =>
  url('/keys', { keyspace: k.keyspace, [asPrefix ? 'prefix' : 'key']: k.key_hex });
const keyName = (k) => [k.keyspace && [ui.badge(k.keyspace), ' '], ui.keyText(k.key_hex), k.truncated && '…'];
const keyWords = (k) => k && `${k.keyspace ?? ''} ${fmt.key(k.key_hex)}`.trimStart();
const optional = { optional: true };
const requestsColumn = (share) => numberColumn('Requests', (row) => row.requests_per_second,
  (n, row) => h('span.request-rate', fmt.rate(n), ui.meter(share(row))));
const trafficColumns = [['In', 'bytes_in_per_second'], ['Out', 'bytes_out_per_second']].map(([title, field]) =>
  numberColumn(title, (row) => row[field], (n) => `${fmt.bytes(n)}/s`, optional));
const ageColumn = (title, time) => numberColumn(title, (row) => -new Date(time(row)), (t) => muted(fmt.ago(-t)), optional);
const callerWords = (c) => [c.user, c.name, c.address].filter(Boolean).join(' ');
// A client chooses its name, so the name must not look like an authenticated user.
const caller = (c) => [c.user && [h('bdi', c.user), ' '], c.name && [h('bdi.mono', c.name), ' '],
  c.user || c.name ? h('span.muted.address', c.address) : c.address];

function hot(report, view) {
  const keys = report.keys ?? [];
  return listCard(view, {
    title: 'Hot keys',
    note: 'Averages of the last ten seconds, from a sample',
    controls: ui.coverage(report),
    rows: keys,
    key: (k) => k.label,
    href: (k) => keyURL(k),
    search: 'Search keys',
    text: (k) => [keyWords(k), k.range && `r${k.range}`, ...(k.nodes ?? []).map(fmt.node)],
    columns: [
      textColumn('Key', keyWords, { grow: true, cell: keyName }),
      requestsColumn((k) => k.requests_per_second / keys[0].requests_per_second),
      numberColumn('Reads', (k) => k.reads_per_second, fmt.rate, optional),
      numberColumn('Writes', (k) => k.writes_per_second, fmt.rate, optional),
      textColumn('Range', (k) => k.range, { optional: true, cell: (k) => ui.rangeLink(k.range) }),
      { title: 'Nodes', cell: (k) => ui.nodeLinks(k.nodes) }],
    empty: ui.empty('No hot keys', 'No key that you may read stands out. The Clients tab shows where the requests come from.'),
  });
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
  return [requests.length > 0 && ui.card(
    { title: 'Time by stage', note: fmt.plural(report.matched, 'slow request') }, stageBar(report.stages),
    h('.legend.stage-legend', stages.map((s) => h('span', h('i.swatch', { style: { background: s.background } }),
      s.title, h('b', fmt.percent(report.stages[s.field] / totalOf(report.stages))))))),
  listCard(view, {
    title: 'Slow requests',
    note: report.threshold_seconds > 0 && `At least ${fmt.duration(report.threshold_seconds)}`,
    controls: ui.coverage(report),
    rows: requests,
    total: report.matched,
    onchange: reload, // the slowest need not be among the newest
    key: (r) => `${r.node} ${r.id}`,
    search: 'Search requests and clients',
    text: (r) => [r.operation, r.result !== 'ok' && r.result, keyWords(r.key), callerWords(r), fmt.node(r.node), longest(r.stages).title],
    columns: [
      textColumn('Time', (r) => Date.parse(r.time), { optional: true, cell: (r) => muted(fmt.time(r.time)) }),
      textColumn('Node', (r) => r.node, { cell: (r) => ui.nodeLink(r.node) }),
      textColumn('Request', (r) => `${r.operation} ${keyWords(r.key) ?? ''}`, { grow: true, cell: (r) => [
        r.operation, ' ', r.result !== 'ok' && [ui.badge(r.result, r.failed && 'bad'), ' '],
        r.key ? h('a', { href: keyURL(r.key) }, keyName(r.key)) : r.key_hidden && muted('key hidden'),
        r.keys > 1 && muted(` +${r.keys - 1}`)] }),
      textColumn('Client', callerWords, { optional: true, cell: caller }),
      numberColumn('Took', (r) => r.seconds, fmt.duration, { sort: 'slowest' }),
      { title: 'Stages', optional: true, cell: (r) => h('.stage-cell', stageBar(r.stages, r.seconds / scale)) },
      textColumn('Mostly', (r) => longest(r.stages).title)],
    empty: ui.empty('No slow requests', report.threshold_seconds > 0
      ? 'Requests that exceed the threshold appear here, with the time spent in each stage.'
      : 'The log is off. Start the nodes with --slow-request to turn it on.'),
  })];
}

const users = (report, view) => report.users?.some((u) => u.user || u.keyspace) && listCard(view, {
  name: 'users',
  title: 'Users',
  rows: report.users,
  pageSize: 10,
  key: (u) => u.label,
  search: 'Search users',
  text: (u) => [u.label],
  columns: [
    textColumn('User', (u) => u.label, { grow: true, cell: (u) => h('bdi', u.label) }),
    numberColumn('Connections', (u) => u.connections, fmt.count, optional),
    numberColumn('Requests', (u) => u.requests_per_second, fmt.rate),
    numberColumn('Errors', (u) => u.errors_per_second, fmt.rate),
    ...trafficColumns,
    numberColumn('In flight', (u) => u.in_flight, fmt.count, optional),
    numberColumn('Watches', (u) => u.watches, fmt.count, optional)],
});

const clients = (report, view) => [users(report, view), listCard(view, {
  title: 'Clients',
  note: report.unlisted_connections > 0 && `${fmt.plural(report.unlisted_connections, 'quieter connection')} left out`,
  controls: ui.coverage(report),
  rows: report.clients,
  total: report.matched,
  key: (c) => c.id,
  search: 'Search clients',
  text: (c) => [callerWords(c), c.protocol, c.keyspace, c.last_operation, ...c.nodes.map(fmt.node)],
  columns: [
    textColumn('Client', callerWords, { wrap: true, cell: caller }),
    textColumn('Protocol', (c) => c.protocol, { optional: true, cell: (c) => [c.protocol, ' ', c.keyspace && ui.badge(c.keyspace)] }),
    requestsColumn((c) => c.share),
    ...trafficColumns,
    numberColumn('Errors', (c) => c.errors, fmt.count),
    numberColumn('Watches', (c) => c.watches, fmt.count, optional),
    { title: 'Nodes', optional: true, cell: (c) => ui.nodeLinks(c.nodes) },
    ageColumn('Connected', (c) => c.connected),
    textColumn('Last request', (c) => c.last_operation, optional)],
  empty: ui.empty('No clients', 'Connections appear here. Users other than administrators see only their own.'),
})];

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
      l.waiters.map((w) => contender(w, ui.dot(null, 'Waiting'), w.queued && `for ${seconds((fmt.now() - fmt.timeOfDay(w.queued)) / 1000)}`))),
    l.waiting > l.waiters.length && muted(`and ${fmt.count(l.waiting - l.waiters.length)} more`));
}

const ownerWords = (s) => `${s.name ?? ''} ${s.process ?? ''}`.trim();

const locks = (report, view) => [
  listCard(view, {
    title: 'Locks and elections',
    notices: report.notes.length > 0 && ui.notice('info', report.notes.map((note) => h('div', fmt.sentence(note)))),
    rows: report.locks,
    total: report.total_locks,
    pageSize: 10,
    draw: lock,
    search: 'Search locks and holders',
    text: (l) => [keyWords(l), l.kind, l.value, ...[l.holder, ...l.waiters].flatMap((c) => [c.session, ownerWords(c)])],
    columns: [textColumn('Name', keyWords), numberColumn('Waiting', (l) => l.waiting), numberColumn('Time held', (l) => l.held_seconds)],
    empty: ui.empty('No locks are held',
      'Locks and elections of Flotilla\'s clients, of flotilla lock and of etcd clients appear here. Waits for transaction locks appear under Slow requests.'),
  }),
  !ui.cluster.restricted && listCard(view, {
    name: 'sessions',
    title: 'Sessions',
    rows: report.sessions,
    total: report.total_sessions,
    key: (s) => s.id,
    search: 'Search sessions',
    text: (s) => [s.id, ownerWords(s)],
    columns: [
      textColumn('Session', (s) => s.id, { cell: (s) => h('code', s.id) }),
      textColumn('Client', ownerWords, { grow: true, cell: owner }),
      ageColumn('Began', (s) => fmt.timeOfDay(s.began)),
      numberColumn('TTL', (s) => s.ttl_seconds, fmt.duration, optional),
      numberColumn('Keys', (s) => s.keys, fmt.count, optional),
      numberColumn('Awaits', (s) => s.awaits, fmt.count, optional),
      numberColumn('Holds', (s) => s.holds, fmt.count)],
    empty: ui.empty('No sessions', 'A session ties keys to a live client.'),
  })];

const sections = new Map([['hot', ['Hot keys', hot]], ['slow', ['Slow requests', slow]], ['clients', ['Clients', clients]],
  ['usage', ['Usage', (report, view) => usageCard(view, report.usage)]], ['locks', ['Locks', locks]]]);

export default function mount(view) {
  const name = sections.has(view.path[0]) ? view.path[0] : 'hot';
  const [title, draw] = sections.get(name);
  const [findings, body] = [h('.stack'), h('.stack')];
  view.setTitle(title);
  // The findings come and go, so they are below the tabs, which must not move under the pointer.
  view.root.append(ui.header('Activity'), ui.tabs([...sections].map(([n, [text]]) =>
    ({ title: text, href: `/activity/${n}`, current: n === name }))), findings, body);
  const reload = view.load(body, () => url(`/api/activity/${name}`, { sort: view.query.get('sort') }), (report) => {
    if (name === 'locks') health.update({ stuckLocks: health.stuckLocksOf(report) });
    if (name === 'usage') health.update({ keyspaces: health.keyspacesOf(report) });
    return draw(report, view, reload);
  }, { every: ['locks', 'usage'].includes(name) ? 5000 : 2000 });

  // Without a status, the nodes' own records may still point at a cause.
  let top;
  const drawFindings = () => render(findings,
    health.findingDigest(health.known.error ? health.findings(top?.findings ?? []) : health.findings(), name));
  health.follow(view.signal, drawFindings);
  health.roleChecked.then(() => ui.cluster.restricted || poll('/api/top', {
    every: 4000,
    signal: view.signal,
    onData: (t) => { top = t; drawFindings(); },
    onError: () => { top = null; drawFindings(); },
  }));
}
