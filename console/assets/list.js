// Lists of any length: a card with a table that can be searched and sorted, and shows one page.
//
// The search, the order and the page are the URL's parameters q, sort, reverse and offset, so they
// survive updates and reloads.

import { h, render } from './dom.js';
import * as fmt from './format.js';
import * as ui from './ui.js';

const defaultPageSize = 50;
const minSearchable = 10; // fewer rows are read faster than they are searched
const collator = new Intl.Collator('en', { numeric: true });

// listCard takes the options of ui.card and ui.table, and these:
//
//   name       prefixes the URL parameters, for a page's second list
//   search     the label of the search field; text(row) returns the strings that it searches
//   total      how many rows exist, if the cluster has sent only some
//   pageSize   the most rows on a page
//   draw(row)  renders a block in place of a table row; the columns then only sort
//   notices    an element above the rows; like empty and controls, it has no handlers unless page is set
//   help       a sentence below the rows, about their columns
//   onchange   is called after the parameters have changed
//   page       {offset, limit, matched}, if the server has applied the parameters to the rows
//
// A column with sort, its name in the URL, can be sorted by value(row). A first click puts the largest
// number or the first text on top, a second reverses that, and a third restores the rows' own order.
export function listCard(view, options) {
  const { name, title, columns, total, page: served } = options;
  const rows = options.rows ?? [];
  const paramName = (p) => (name ? `${name}-${p}` : p);
  const param = (p) => view.query.get(paramName(p)) ?? '';
  const [query, reversed] = [param('q'), Boolean(param('reverse'))];
  const sorted = columns.find((c) => c.sort && c.sort === param('sort'));
  const id = `list-${name ?? ''}`;

  function change(params) {
    view.setQuery(Object.fromEntries(Object.entries({ offset: '', ...params }).map(([p, v]) => [paramName(p), v])));
    const card = view.root.querySelector(`[data-key="${id}"]`);
    if (!card) return;
    if (!served) render(card, [...listCard(view, options).childNodes]);
    if ('offset' in params && card.getBoundingClientRect().top < 0) card.scrollIntoView();
    options.onchange?.();
  }
  const order = {
    column: sorted,
    descending: Boolean(sorted?.num) !== reversed,
    onsort: (c) => change(c.sort !== param('sort') ? { sort: c.sort, reverse: '' }
      : param('reverse') ? { sort: '', reverse: '' } : { reverse: 1 }),
  };

  const page = served ? { ...served, rows }
    : pageOf(sortRows(searchRows(rows, options.text, query), order), Number(param('offset')), options.pageSize);
  // render takes its elements apart, and change needs these again.
  const [empty, notices, controls] = [options.empty, options.notices, options.controls]
    .map((el) => (el && !served ? el.cloneNode(true) : el));
  const partial = total > rows.length;
  const noMatch = !served && query && rows.length > 0 && ui.empty('No matches',
    partial ? `Only the ${fmt.count(rows.length)} listed rows were searched.` : 'Change the search.');
  const body = !page.rows.length ? noMatch || empty
    : options.draw ? [rows.length > 1 && sortBar(columns, order), page.rows.map(options.draw)]
      : ui.table({ ...options, rows: page.rows, order });
  return ui.card({
    key: id,
    title,
    flush: true,
    note: [partial && `${fmt.count(rows.length)} of ${fmt.count(total)} listed`, options.note].filter(Boolean).join(' · '),
    controls: [controls, (served || query || rows.length >= minSearchable)
      && ui.search(options.search, query, (q) => change({ q }))],
  }, notices, body,
  ui.pager({ ...page, total: page.matched, onchange: (offset) => change({ offset: offset || '' }) }),
  options.help && page.rows.length > 0 && h('p.list-help', { key: 'help' }, options.help));
}

// searchRows keeps the rows that contain every word of the query, in any case.
function searchRows(rows, text, query) {
  const words = query.toLowerCase().split(/\s+/).filter(Boolean);
  if (!words.length) return rows;
  return rows.filter((row) => {
    const shown = fmt.printable(text(row).filter(Boolean).join(' ')).toLowerCase();
    return words.every((word) => shown.includes(word));
  });
}

// sortRows is stable, and puts the rows without a value last in both directions.
function sortRows(rows, { column, descending }) {
  if (!column) return rows;
  const absent = (v) => v == null || v === '' || Number.isNaN(v);
  const compare = (a, b) => (typeof a === 'number' ? a - b : collator.compare(a, b));
  return rows.map((row) => [column.value(row), row])
    .sort(([a], [b]) => (absent(a) || absent(b) ? absent(a) - absent(b) : descending ? compare(b, a) : compare(a, b)))
    .map(([, row]) => row);
}

function pageOf(rows, wanted, limit = defaultPageSize) {
  const offset = limit * Math.floor(Math.max(0, Math.min(wanted || 0, rows.length - 1)) / limit);
  return { rows: rows.slice(offset, offset + limit), offset, limit, matched: rows.length };
}

const sortBar = (columns, order) => h('.sort-bar', { role: 'group', 'aria-label': 'Sort by' },
  'Sort by', columns.map((c) => ui.sortButton(c, order)));

// numberColumn is a column that shows format(value(row)), and sorts by the value.
export const numberColumn = (title, value, format, flags) => ({
  title, value, num: true, sort: title.toLowerCase().replaceAll(' ', '-'), cell: (row) => format(value(row), row), ...flags,
});

// textColumn is a column that sorts by value(row), and shows that unless flags has a cell.
export const textColumn = (title, value, flags) => numberColumn(title, value, (text) => text, { num: false, ...flags });
