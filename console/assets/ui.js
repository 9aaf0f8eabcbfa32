// Components. Each returns a new element, to be passed to render or append. A tone is one of ok,
// warn, bad and info, or is omitted for neutral.

import { h, svg, render } from './dom.js';
import * as fmt from './format.js';

const icons = {
  overview: 'M2.5 2.5h4.5v6h-4.5zM9 2.5h4.5v3H9zM9 7.5h4.5v6H9zM2.5 10.5H7v3H2.5z',
  nodes: 'M2.5 2.5h11v4.5h-11zM2.5 9h11v4.5h-11zM5 4.7v.1M5 11.2v.1',
  ranges: 'M2 3.5h4M8 3.5h6M2 8h7M11 8h3M2 12.5h2M6 12.5h8',
  keys: 'M7.5 8.5 13.5 2.5M11 5l2 2M8.2 10.8a3 3 0 1 1-6 0 3 3 0 0 1 6 0',
  activity: 'M1.5 8h3l2-5 3 10 2-5h3',
  events: 'M8 4.5V8l2.5 1.5M14 8A6 6 0 1 1 2 8a6 6 0 0 1 12 0',
  lab: 'M5.5 2h5M6.5 2v4.5L2.8 12.5a1 1 0 0 0 .9 1.5h8.6a1 1 0 0 0 .9-1.5L9.5 6.5V2M4.5 10h7',
  theme: 'M14 8A6 6 0 1 1 2 8a6 6 0 0 1 12 0M8 2v12M10 3v10M12 4v8',
  help: 'M14 8A6 6 0 1 1 2 8a6 6 0 0 1 12 0M6.3 6.5A1.7 1.7 0 1 1 8 8.2v.6M8 11v.1',
  search: 'M11.5 7a4.5 4.5 0 1 1-9 0 4.5 4.5 0 0 1 9 0M10.3 10.3 14 14',
  unfold: 'M4 6l4 4 4-4',
  ok: 'M14 8A6 6 0 1 1 2 8a6 6 0 0 1 12 0M5.5 8.2l1.8 1.8 3.2-3.7',
  warn: 'M8 2.2 14.3 13.3H1.7zM8 6.5v3M8 11.4v.1',
  bad: 'M14 8A6 6 0 1 1 2 8a6 6 0 0 1 12 0M6 6l4 4M10 6l-4 4',
  info: 'M14 8A6 6 0 1 1 2 8a6 6 0 0 1 12 0M8 7.5V11M8 5.2v.1',
};

export const icon = (name) => svg('svg.icon', { viewBox: '0 0 16 16', 'aria-hidden': true },
  svg('path', { d: icons[name] ?? icons.info }));

// cluster identifies the cluster. The frame adds its ID, if the user may read the status, and
// otherwise sets restricted: the user is not an administrator.
export const cluster = { name: document.querySelector('meta[name=cluster]').content, id: '', restricted: false };
// Blanks keep the ID's place, so that its arrival does not move the links below it.
export const clusterLabel = () => h('p.cluster-label',
  h('span', 'Cluster ', h('strong', cluster.name)), ' ', h('code', cluster.id || '\u00a0'.repeat(16)));

// header is the top of a page. Its remaining arguments are controls, shown on the right.
export const header = (title, subtitle, ...controls) => h('header.page-header',
  h('div', h('h1', title), subtitle && h('p.muted', subtitle)), h('.row', controls));

// card(title, ...children) or card({title, note, controls, flush, key}, ...children). flush removes
// the padding, for a table.
export function card(options, ...children) {
  const { title, note, controls, flush, key } = typeof options === 'string' ? { title: options } : options;
  return h('section.card', { key },
    title && h('header', h('h2', title), note && h('span.muted', note), h('.row', controls)),
    h('.card-body', { class: flush && 'flush' }, children));
}

export const badge = (text, tone) => h('span.badge', { class: tone }, text);
export const dot = (tone, text) => h('span.status', h('i.dot', { class: tone }), text);
export const stat = (label, value, note, tone) => h('.stat',
  h('.stat-label', label), h('.stat-value', { class: tone }, value), h('.stat-note', note));
export const meter = (fraction, tone) => h('span.meter', { class: tone },
  h('i', { style: { width: `${Math.min(100, 100 * fraction || 0).toFixed(1)}%` } }));
export const notice = (tone, ...children) => h('.notice', { class: tone },
  icon(tone ?? 'info'), h('div', children));
export const button = (text, onclick, kind) => h('button.button',
  { type: 'button', class: kind, onclick }, text); // kind: primary, danger or small

// ticking shows draw(), and draws it again every second. It is for times on a page that does not poll.
export const ticking = (draw) => h('span.ticking', { ontick: draw }, draw());
const ticks = new EventTarget();
export const onTick = (signal, f) => ticks.addEventListener('tick', f, { signal });
setInterval(() => {
  if (document.hidden) return;
  for (const el of document.querySelectorAll('.ticking')) render(el, el.ontick());
  ticks.dispatchEvent(new Event('tick'));
}, 1000);

// The pages of nodes and ranges are for administrators, so other users get plain text.
const adminLink = (href, text) => (cluster.restricted ? text : h('a', { href }, text));
export const rangeLink = (id) => id > 0 && adminLink(`/ranges/${id}`, `r${id}`);
export const nodeLink = (id) => (id ? adminLink(`/nodes/${id}`, fmt.node(id)) : fmt.node(id));
export const nodeLinks = (ids) => ids?.map((id, i) => [i > 0 && ', ', nodeLink(id)]);

// without names the nodes whose records a card lacks.
export function without(ids, title) {
  const names = ids.toSorted((a, b) => a - b).map(fmt.node);
  return names.length > 0 && h('span.toned.warn', { title: title ?? names.join(', ') },
    `without ${names.length > 3 ? fmt.plural(names.length, 'node') : names.join(', ')}`);
}

// coverage is without for the nodes that are missing from a report.
export const coverage = ({ missing }) =>
  missing && without(missing.map((m) => m.node), missing.map((m) => m.text).join('\n'));

// keyText shows a key on one line, given in hex.
export const keyText = (hex) => h('code.key', { title: fmt.key(hex, 1024) }, fmt.key(hex));

// properties lists [label, value] pairs, and skips false entries.
export const properties = (pairs) => h('dl.properties',
  pairs.filter(Boolean).map(([label, value]) => [h('dt', label), h('dd', value)]));

export const empty = (title, ...explanation) => h('.empty', h('strong', title), h('p', explanation));
export const loading = () => h('.loading', { role: 'status', 'aria-label': 'Loading' },
  h('i'), h('i'), h('i'));

export const adminsOnly = (what) => card({}, empty('For administrators',
  `Only cluster administrators can see ${what}. `, h('a', { href: '/' }, 'Go to your overview')));

export function errorState(error) {
  const title = {
    denied: 'Permission denied', 'not-found': 'Not found', unavailable: 'The cluster did not respond',
    slow: 'Waiting for the cluster', offline: 'Disconnected', 'signed-out': 'Signed out',
    unsupported: 'Not supported', invalid: 'Invalid request',
  }[error.kind] ?? 'The request failed';
  return h('.empty.error', { role: 'alert' }, h('strong', title), h('p', fmt.sentence(error.message)));
}

// tabs links to the sections of a page: [{title, href, current}].
export const tabs = (items) => h('nav.tabs', items.map(({ title, href, current }) =>
  h('a', { href, 'aria-current': current ? 'page' : null }, title)));

// segmented offers one of a few [value, text] choices. It tracks the selection itself.
export const segmented = (label, choices, selected, onchange) => h('.segmented',
  { role: 'group', 'aria-label': label },
  choices.map(([value, text]) => h('button', {
    type: 'button',
    'aria-pressed': value === selected,
    onclick({ currentTarget: pressed }) {
      for (const b of pressed.parentNode.children) b.setAttribute('aria-pressed', b === pressed);
      onchange(value);
    },
  }, text)));

// search calls onchange when typing pauses. The "/" key focuses a page's first search field.
export const search = (label, value, onchange) => h('label.search', icon('search'), h('input', {
  type: 'search', value, placeholder: label, 'aria-label': label, spellcheck: 'false',
  autocomplete: 'off', autocapitalize: 'off',
  // render may replace the handlers during the pause, so the timer finds both on the element.
  onsettled: onchange,
  oninput({ currentTarget: input }) {
    clearTimeout(input.timer);
    input.timer = setTimeout(() => input.isConnected && input.onsettled(input.value), 150);
  },
}));

const direction = (c, order) => (c === order?.column ? (order.descending ? 'descending' : 'ascending') : null);

export const sortButton = (c, order) => h('button.sort',
  { type: 'button', class: direction(c, order), 'aria-pressed': c === order.column, onclick: () => order.onsort(c) }, c.title);

// table shows rows. A column is {title, cell(row)}, with optional flags:
//
//   num       align to the right
//   grow      take the remaining width, and truncate
//   wrap      take the remaining width, and wrap
//   optional  on narrow screens, move to a second line of the row
//
// key(row) identifies a row across updates. href(row) makes the row a link, which j and k select.
// Rows that can be many belong in listCard (list.js), which supplies order.
export function table({ columns, rows, key, href, order, empty: whenEmpty }) {
  if (!rows?.length) return whenEmpty ?? empty('Nothing to show');
  const classes = (c) => ['num', 'grow', 'wrap', 'optional'].filter((f) => c[f]).join(' ') || null;
  const heading = (c) => h('th', { class: classes(c), scope: 'col', 'aria-sort': direction(c, order) },
    order && c.sort ? sortButton(c, order) : c.title);
  const optional = columns.filter((c) => c.optional);
  const secondLine = (attributes, items) => items.length > 0 && h('tr.second-line', attributes,
    h('td', { colspan: columns.length - optional.length }, h('div', items)));
  const line = (row) => {
    const target = href?.(row);
    const onclick = target && followRow;
    return [h('tr', { key: key?.(row), class: target && 'linked', onclick },
      columns.map((c, i) => h('td', { class: classes(c) },
        target && i === 0 ? h('a.row-link', { href: target }, c.cell(row)) : c.cell(row)))),
    secondLine({ key: `second ${key?.(row)}`, onclick }, optional.map((c) => h('span', h('span.muted', c.title), h('span', c.cell(row)))))];
  };
  const sortable = order ? optional.filter((c) => c.sort) : [];
  return h('.table-scroll', { key: 'table' }, h('table',
    h('thead', h('tr', columns.map(heading)),
      sortable.length > 0 && secondLine({}, ['Also sort by', sortable.map((c) => sortButton(c, order))])),
    h('tbody', rows.map(line))));
}

function followRow(event) {
  if (event.target.closest('a, button, input') || !getSelection().isCollapsed) return;
  const row = event.currentTarget;
  (row.matches('.second-line') ? row.previousSibling : row).querySelector('.row-link').click();
}

// pageButton is disabled without turn. It then stays in place and keeps the focus, so that pressing
// Enter once too often does nothing.
export const pageButton = (text, turn) =>
  h('button.button.small', { type: 'button', 'aria-disabled': !turn, onclick: turn }, text);

// pager shows the position in a list, and calls onchange with a new offset.
export const pager = ({ offset, limit, total, onchange }) => total > limit && h('.pager', { key: 'pager' },
  h('span.muted', { role: 'status' }, `${fmt.interval(offset + 1, Math.min(total, offset + limit))} of ${fmt.count(total)}`),
  pageButton('Previous', offset > 0 && (() => onchange(Math.max(0, offset - limit)))),
  pageButton('Next', offset + limit < total && (() => onchange(offset + limit))));

// dialog opens a modal dialog, and returns it. Escape and navigation close it.
export function dialog(title, ...children) {
  const el = h('dialog', { 'aria-label': title, onclose: () => el.remove() },
    clusterLabel(), h('h2', title), children);
  document.body.append(el);
  el.showModal();
  return el;
}

// confirm asks before it calls run. If run throws, the dialog stays open and shows the error. The
// result tells whether run succeeded. Cancel has the focus, unless the body has a field.
export function confirm({ title, body, action = 'Confirm', danger, run }) {
  const problem = h('div', { role: 'alert' });
  let succeeded = false;
  let running;
  const cancel = button('Cancel', () => el.close());
  const submit = button(action, () => {
    submit.disabled = cancel.disabled = true;
    running = (async () => {
      try {
        await run?.();
        succeeded = true;
        el.close();
      } catch (error) {
        if (el.open) render(problem, notice('bad', fmt.sentence(error.message)));
        else toast(fmt.sentence(error.message), 'bad');
        submit.disabled = cancel.disabled = false;
        cancel.focus();
      }
    })();
  }, danger ? 'danger' : 'primary');
  const el = dialog(title, h('.stack', body), problem, h('footer', cancel, submit));
  (el.querySelector('input, textarea, select') ?? cancel).focus();
  return new Promise((resolve) => {
    el.addEventListener('close', async () => {
      await running;
      resolve(succeeded);
    });
  });
}

// toast reports the result of an action for a few seconds.
export function toast(text, tone = 'ok') {
  const el = notice(tone, text);
  document.querySelector('.toasts .notice.ok')?.remove(); // several would cover a narrow page
  document.querySelector('.toasts').append(el);
  setTimeout(() => el.remove(), tone === 'ok' ? 4000 : 10000);
}

// tooltip shows content next to a point in the window. Without arguments, it hides the tooltip.
export function tooltip(x, y, ...content) {
  const el = document.querySelector('.tooltip');
  el.hidden = x === undefined;
  if (el.hidden) return;
  render(el, content);
  const gap = 14;
  const place = (at, size, limit) => Math.max(4, at + gap + size < limit ? at + gap : at - gap - size);
  el.style.left = `${place(x, el.offsetWidth, document.documentElement.clientWidth)}px`;
  el.style.top = `${place(y, el.offsetHeight, innerHeight)}px`;
}
