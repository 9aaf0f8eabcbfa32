// The Ranges page: /ranges lists them, and /ranges/ID shows one.

import { url } from './api.js';
import { h, render } from './dom.js';
import { eventTable } from './events.js';
import * as fmt from './format.js';
import { heatMap } from './heatmap.js';
import { listCard, numberColumn } from './list.js';
import * as ui from './ui.js';

const metrics = [['requests', 'Requests'], ['reads', 'Reads'], ['writes', 'Writes'], ['bytes', 'Bytes'], ['cpu', 'CPU']];
const windows = [['2m', '2 min'], ['10m', '10 min'], ['1h', '1 hour']];
const spanParams = ['key', 'start', 'end', 'keyspace', 'last'];
const listParams = ['q', 'node', 'problems', 'sort', 'reverse', 'offset', ...spanParams];

export default (view) => (view.path.length ? showRange(view, view.path[0].replace(/^r/, '')) : listRanges(view));

// Users who are not administrators may see only the load on their keys.
export function restricted(view) {
  view.root.append(ui.header('Ranges', !view.path.length && 'The load on the keys that you may read. Only administrators see the list of ranges.'),
    view.path.length ? ui.adminsOnly('the replicas of a range') : heatCard(view));
}

const bound = (hex, unbounded) => (hex ? ui.keyText(hex) : h('span.muted', unbounded));

function span(r) {
  if (r.system) return h('span.muted', 'System range');
  if (r.keyspace) return [h('span.muted', 'etcd '), h('code.key', r.keyspace)];
  return [bound(r.start_hex, 'first key'), h('span.muted', ' → '), bound(r.end_hex, 'last key')];
}

const replicas = (r) => h('span.replicas',
  r.replicas.toSorted((a, b) => a.node - b.node).map((p) => h('span.badge', {
    class: p.down ? 'bad' : p.node === r.leader ? 'info' : null,
    title: p.down ? 'down' : p.node === r.leader ? 'leader' : p.role,
  }, fmt.node(p.node), p.node === r.leader && ' ★', p.role !== 'voter' && ` ${p.role}`)),
  r.dormant && h('span.badge', { title: 'Idle and not in memory. It elects a leader when a request needs one.' }, 'dormant'),
  r.no_quorum || r.unavailable ? ui.badge(r.no_quorum ? 'no quorum' : 'unavailable', 'bad')
    : !r.leader && !r.dormant && ui.badge('no leader', 'warn'));

function heatCard(view) {
  const [heat, coverage] = [h('div'), h('.row')];
  const option = (label, name, choices, absent) => ui.segmented(label, choices, view.query.get(name) ?? absent, (value) => {
    view.setQuery({ [name]: value });
    refresh();
  });
  const source = () => url('/api/load', { metric: view.query.get('metric'), window: view.query.get('window') ?? '2m' });
  const refresh = view.load(heat, source, (load) => {
    render(coverage, ui.coverage(load));
    return heatMap(load);
  }, { every: 3000 });
  return ui.card({
    title: 'Load by key',
    controls: [coverage, option('Metric', 'metric', metrics, 'requests'), option('Period', 'window', windows, '2m')],
  }, heat);
}

function listRanges(view) {
  const [nodes, list] = [h('div'), h('div')];
  const param = (name) => view.query.get(name) ?? '';
  const filter = (params) => {
    view.setQuery({ offset: '', ...params });
    refresh();
  };
  view.root.append(ui.header('Ranges'), h('.heat-and-nodes', heatCard(view), nodes), list);

  let reveal = [...spanParams, 'node'].some((name) => param(name));
  const source = () => url('/api/ranges', Object.fromEntries(listParams.map((name) => [name, param(name)])));
  const refresh = view.load(list, source, (page) => {
    render(nodes, nodeCard(view, page.nodes));
    if (reveal) requestAnimationFrame(() => list.scrollIntoView({ block: 'nearest' }));
    reveal = false;
    const number = (title, format, field) =>
      numberColumn(title, (r) => (page.partial ? null : r[field]), format, { optional: true });
    return listCard(view, {
      title: 'All ranges',
      controls: [
        param('node') && ui.button(`On n${param('node')} ✕`, () => filter({ node: '' }), 'small'),
        spanParams.some((name) => param(name)) && ui.button('Selected keys ✕',
          () => filter(Object.fromEntries(spanParams.map((name) => [name, '']))), 'small'),
        ui.segmented('Show', [['', 'All'], ['1', 'With problems']], param('problems'), (problems) => filter({ problems }))],
      notices: page.partial && ui.notice('warn', 'The placement driver is unreachable. These are the replicas of one node, so ranges may be missing, and sizes and rates are unknown.'),
      help: fmt.rangeRateHelp,
      page,
      onchange: refresh,
      rows: page.ranges,
      key: (r) => r.id,
      href: (r) => `/ranges/${r.id}`,
      search: 'Key prefix, keyspace or range ID',
      columns: [
        { title: 'Range', sort: 'id', cell: (r) => `r${r.id}` },
        { title: 'Span', grow: true, cell: span },
        { title: 'Replicas', cell: replicas },
        number('Size', fmt.bytes, 'size_bytes'),
        number('Keys', fmt.count, 'keys'),
        number('Reads', fmt.rangeRate, 'reads_per_second'),
        number('Writes', fmt.rangeRate, 'writes_per_second'),
      ],
      empty: ui.empty('No matching ranges', `The filters exclude all ${fmt.plural(page.total, 'range')}.`),
    });
  }, { every: 3000 });
}

function nodeCard(view, nodes) {
  const rows = Object.entries(nodes).map(([id, n]) => ({ id, ...n }));
  const bar = (title, field) => {
    const max = Math.max(...rows.map((n) => n[field]));
    return numberColumn(title, (n) => n[field], (count, n) => [fmt.count(count), ui.meter(count / max, n.down ? 'bad' : null)]);
  };
  return listCard(view, {
    name: 'nodes',
    title: 'By node',
    rows,
    pageSize: 10,
    key: (n) => n.id,
    href: (n) => `/ranges?node=${n.id}`,
    search: 'Search nodes',
    text: (n) => [fmt.node(n.id)],
    columns: [{ title: 'Node', cell: (n) => fmt.node(n.id) }, bar('Replicas', 'replicas'), bar('Leaders', 'leaders'),
      { title: '', num: true, cell: (n) => h('a', { href: `/nodes/${n.id}` }, 'Node page') }],
  });
}

function showRange(view, id) {
  const [state, placement, events] = ['.stack', 'div', 'div'].map((spec) => h(spec));
  const api = `/api/ranges/${encodeURIComponent(id)}`;
  view.setTitle(`Range r${id}`);
  view.root.append(ui.header([h('a', { href: '/ranges' }, 'Ranges'), h('span.muted', ' / '), `r${id}`]), state,
    ui.card({ title: 'Placement', note: 'why the replicas are where they are' }, placement),
    ui.card({ title: 'Events', flush: true, controls: h('a', { href: url('/events', { range: id }) }, 'All events') }, events));
  view.load(state, api, ({ range: r, raft }) => [
    r.no_quorum && ui.notice('bad', 'This range cannot serve reads or writes, because a majority of its replicas is unreachable. ',
      h('a', { href: '/' }, 'The overview has the next step.')),
    ui.card({}, ui.properties([
      ['Span', span(r)],
      ['Replicas', replicas(r)],
      ['Contents', `${fmt.bytes(r.size_bytes)} in ${fmt.plural(r.keys, 'key')}`],
      ['Generation', r.generation],
    ])),
    ui.card({ title: 'Raft', note: 'as each replica reports it', flush: true }, raftTable(raft)),
  ]);
  view.load(placement, `${api}/explain`, ({ lines }) => h('pre.explanation', lines.join('\n')), { every: 5000 });
  view.load(events, url('/api/events', { range: id, limit: 10 }), (report) => eventTable(report.events), { every: 5000 });
}

function raftTable(raft) {
  const newest = Math.max(...raft.map((p) => p.commit));
  const number = (title, read, optional) => ({ title, optional, num: true, cell: (p) => !p.error && read(p) });
  return ui.table({
    rows: raft.toSorted((a, b) => a.node - b.node),
    key: (p) => p.node,
    columns: [
      { title: 'Node', cell: (p) => h('strong', ui.nodeLink(p.node)) },
      {
        title: 'State',
        grow: !raft.some((p) => p.error),
        wrap: raft.some((p) => p.error),
        cell: (p) => (p.error ? h('span.toned.bad', p.error)
          : [ui.badge(p.raft_state, /leader/i.test(p.raft_state) ? 'info' : null), ' ', p.role !== 'voter' && p.role]),
      },
      number('Term', (p) => p.term),
      number('Commit', (p) => fmt.count(p.commit)),
      number('Applied', (p) => fmt.count(p.applied), true),
      number('Behind', (p) => fmt.count(Math.max(0, newest - p.applied))),
      number('Log', (p) => fmt.interval(p.first_index, p.last_index), true),
      number('Log size', (p) => fmt.bytes(p.log_bytes), true),
    ],
  });
}
