// The Events page, and the table of events that other pages embed.

import { url } from './api.js';
import { h, render } from './dom.js';
import * as fmt from './format.js';
import { listCard, textColumn } from './list.js';
import * as ui from './ui.js';

const maxEvents = 1000; // in a response

const when = (t) => (new Date(t).toDateString() === new Date(fmt.now()).toDateString() ? fmt.time(t) : fmt.dateTime(t));

const tableOf = (events) => ({
  rows: events?.toReversed(),
  key: (e) => `${e.node} ${e.time} ${e.kind} ${e.range}`,
  columns: [
    textColumn('Time', (e) => Date.parse(e.time), { cell: (e) => h('span.muted', { title: fmt.ago(e.time) }, when(e.time)) }),
    textColumn('Kind', (e) => e.kind, { cell: (e) => ui.badge(e.kind, e.warning ? 'warn' : null) }),
    { title: 'Event', wrap: true, cell: (e) => e.text },
    textColumn('Range', (e) => e.range, { optional: true, cell: (e) => ui.rangeLink(e.range) }),
    textColumn('Node', (e) => e.node, { optional: true, cell: (e) => ui.nodeLink(e.node) }),
  ],
  empty: ui.empty('No events', 'Elections, splits, moves and administrative actions appear here.'),
});

// eventTable shows a few events, newest first.
export const eventTable = (events) => ui.table(tableOf(events));

export default function mount(view) {
  const [kinds, list] = [h('div'), h('div')];
  const param = (name) => view.query.get(name) ?? '';
  const filter = (params) => {
    view.setQuery({ offset: '', ...params });
    refresh();
  };
  view.root.append(ui.header('Events', 'What the nodes have recorded since they started'), kinds, list);

  const source = () => url('/api/events', { kind: param('kind'), node: param('node'), range: param('range') });
  const refresh = view.load(list, source, (report) => {
    const scope = param('node') ? `n${param('node')}` : param('range') && `r${param('range')}`;
    render(kinds, h('.row',
      ui.segmented('Kind', [['', 'All'], ...report.kinds.map((k) => [k, k[0].toUpperCase() + k.slice(1)])],
        param('kind'), (kind) => filter({ kind })),
      scope && ui.button(`Only ${scope} ✕`, () => filter({ node: '', range: '' }), 'small')));
    const count = report.events?.length ?? 0;
    return listCard(view, {
      ...tableOf(report.events),
      ...((param('kind') || scope) && { empty: ui.empty('No matching events', 'Change the filters.') }),
      title: count < maxEvents ? fmt.plural(count, 'event') : `The newest ${fmt.plural(count, 'event')}`,
      note: count >= maxEvents && 'Choose a kind to reach older ones',
      controls: ui.coverage(report),
      search: 'Search events',
      text: (e) => [e.text, e.kind],
    });
  });
}
