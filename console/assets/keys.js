// The Keys page: a listing by prefix and its live changes. key.js shows the selected key.
//
// URL parameters: keyspace; prefix, from and key, in hex; tab; new, live and stale.

import { get, poll, stream, url } from './api.js';
import * as bytes from './bytes.js';
import { h, render } from './dom.js';
import { expiryBadge, hasExpired } from './expiry.js';
import * as fmt from './format.js';
import { showKey } from './key.js';
import * as ui from './ui.js';

const maxChanges = 50;
const reloadMillis = 1000; // while following changes

// folders returns the prefixes of a key that end with a slash.
const folders = (hex) => [...fmt.fromHex(hex).entries()]
  .filter(([, b]) => b === 0x2f).slice(-8).map(([i]) => hex.slice(0, 2 * i + 2));

export default function mount(view) {
  const param = (name) => view.query.get(name) ?? '';
  const [keyspace, stale] = [param('keyspace'), param('stale')];
  const prefix = () => param('prefix');
  const link = (params) => url('/keys', { keyspace, stale, live: param('live'), prefix: prefix(), ...params });
  const api = (route, params) => url(`/api/keys/${route}`, { keyspace, stale, ...params });
  if (param('key') && !view.query.has('prefix') && param('top') === '') {
    view.setQuery({ prefix: folders(param('key')).at(-1) }); // a link from another page
  }
  const [list, detail, changes, stores] = [h('div'), h('.key-detail', { tabindex: -1 }), h('div'), h('span')];
  const previous = []; // the starts of the pages before this one
  const position = () => `${prefix()} ${param('from')}`;
  const source = () => api('list', { prefix: prefix(), from: param('from') });
  let listing;
  let reloadKey;
  let selection;
  let following;

  const failed = (error) => [ui.errorState(error), !stale && ['unavailable', 'slow'].includes(error.kind)
    && h('.fallback', h('p.muted', 'Current data needs a quorum. A surviving replica may still have older data.'),
      h('a.button', { href: link({ stale: 1, live: '', key: param('key') }) }, 'Read stale data'))];

  function crumbs() {
    let start = 0;
    return h('nav.crumbs', { 'aria-label': 'Folders' },
      h('a', { href: link({ prefix: '' }) }, keyspace || 'All keys'),
      folders(prefix()).map((p) => {
        const name = fmt.key(p.slice(start), 40);
        start = p.length;
        return [h('span.muted', '›'), h('a.key', { href: link({ prefix: p }) }, name)];
      }));
  }

  function turn(from) {
    view.setQuery({ from });
    reloadList();
  }

  // A button turns from the page that is shown, so it does nothing while another is loading.
  const pageButton = (text, enabled, start) =>
    ui.pageButton(text, Boolean(enabled) && (() => listing.position === position() && turn(start())));

  function drawList() {
    const { items, next, from, error } = listing ?? {};
    const temporary = items?.some((e) => e.expires || e.lease || e.attached);
    const skip = (folders(prefix()).at(-1) ?? '').length;
    const name = (e) => h('code.key', { title: fmt.key(e.key_hex, 1024), class: e.folder && 'folder' },
      fmt.key(e.key_hex.slice(skip) || e.key_hex));
    render(list, ui.card({ title: crumbs(), flush: true }, error ? failed(error) : !items ? ui.loading() : [
      h('.key-list', {
        onclick(event) { // selects a key without reloading the list
          const key = event.target.closest('a')?.querySelector('[data-hex]')?.dataset.hex;
          if (!key || event.ctrlKey || event.metaKey || event.shiftKey) return;
          event.preventDefault();
          select(key);
        },
      }, ui.table({
        rows: items,
        key: (e) => e.key_hex,
        href: (e) => link(e.folder ? { prefix: e.key_hex } : { key: e.key_hex }),
        columns: [
          { title: 'Name', grow: true, cell: (e) => h('span',
            { 'data-hex': !e.folder && e.key_hex, class: !e.folder && e.key_hex === param('key') && 'selected' }, name(e)) },
          temporary && { title: 'Expiry', num: true, cell: (e) => (e.expires ? expiryBadge(e)
            : e.lease ? ui.badge('lease') : e.attached && ui.badge('session')) },
          { title: keyspace ? 'Revision' : 'Modified', num: true, optional: temporary, cell: (e) => !(e.folder && temporary) && h('span.muted',
            e.folder ? '›' : keyspace ? e.version : ui.ticking(() => fmt.ago(fmt.timeOfDay(e.time)))) }].filter(Boolean),
        empty: ui.empty('No keys here', prefix() ? 'No key that you may read begins with this prefix.'
          : 'Keys appear here as clients write them.'),
      })),
      (next || from) && h('.pager', { key: 'pager' }, h('span.muted', `${items.length} shown`),
        pageButton(from && !previous.length ? 'First' : 'Previous', from, () => previous.pop()),
        pageButton('Next', next, () => {
          previous.push(from);
          return next;
        }))]));
  }

  const reloadList = poll(source, {
    signal: view.signal,
    onData(data) {
      const turned = listing?.position !== position();
      listing = { ...data, from: param('from'), position: position() };
      drawList();
      if (!turned) return;
      list.querySelector('.key-list').scrollTop = 0;
      if (list.getBoundingClientRect().top < 0) list.scrollIntoView();
    },
    onError(error) {
      listing = { error };
      drawList();
    },
  });
  // A key whose expiry has passed may have been written again. Only such rows are updated, and those
  // that are gone stay marked, so that no row moves under the pointer.
  ui.onTick(view.signal, async () => {
    const shown = listing;
    const due = shown?.items?.filter((e) => !e.checked && hasExpired(e));
    if (!due?.length) return;
    for (const e of due) e.checked = true;
    const { items } = await get(source(), view.signal).catch(() => ({ items: [] }));
    shown.items = shown.items.map((e) =>
      (due.includes(e) && items.find((f) => f.key_hex === e.key_hex && f.version !== e.version)) || e);
    drawList();
  });
  const reload = () => {
    reloadList();
    reloadKey?.();
  };

  function showSelection() {
    selection?.abort();
    selection = new AbortController();
    const signal = AbortSignal.any([selection.signal, view.signal]);
    reloadKey = null;
    view.setTitle(param('key') ? fmt.key(param('key'), 60) : 'Keys');
    if (param('key') || (param('new') && !stale)) {
      reloadKey = showKey(detail, param('key'), { view, api, keyspace, stale, prefix, select, reload, failed }, signal);
    } else {
      detail.replaceChildren(ui.card({}, ui.empty('No key selected', 'Select a key to see its value and history.')));
    }
    drawList();
  }

  function select(key, creating) {
    view.setQuery({ key, new: creating, top: key && !prefix() && 1 }, { push: key !== param('key') });
    showSelection();
    detail.scrollIntoView({ block: 'nearest' });
  }

  function follow() {
    following?.abort();
    render(changes);
    if (!param('live') || stale || document.hidden) return;
    following = new AbortController();
    const signal = AbortSignal.any([following.signal, view.signal]);
    let [rows, count, timer] = [[], 0, 0];
    const draw = (state, body) => render(changes, ui.card({ title: 'Changes', note: state, flush: true }, body));
    draw('Connecting', ui.loading());
    stream(api('follow', { prefix: prefix() }), (batch) => {
      rows = [...batch.changes.reverse().map((e) => ({ time: fmt.now(), ...e })), ...rows].slice(0, maxChanges);
      count += batch.total;
      timer ||= setTimeout(() => {
        timer = 0;
        reload();
      }, reloadMillis);
      draw(ui.dot('ok', `Live · ${fmt.plural(count, 'change')}${count > maxChanges ? `, newest ${maxChanges} shown` : ''}`),
        h('.key-changes', ui.table({
          rows,
          key: (e) => `${e.version} ${e.key_hex}`,
          href: (e) => link({ key: e.key_hex, tab: 'history' }),
          columns: [{ title: 'Time', cell: (e) => fmt.time(e.time) },
            { title: 'Key', cell: (e) => h('code.key', fmt.key(e.key_hex, 48)) },
            { title: 'Value', grow: true, cell: (e) => (e.absent ? ui.badge('deleted', 'bad') : h('code.key.muted', bytes.escape(e.value_hex))) }],
          empty: ui.empty('No changes yet', 'Writes below this prefix appear here as they happen.'),
        })));
    }, signal).catch((error) => signal.aborted
      || draw('Stopped', [ui.errorState(error), h('.fallback', ui.button('Follow again', follow))]));
  }

  const search = ui.search('Key prefix', bytes.escape(prefix()), (text) => {
    try {
      view.setQuery({ prefix: bytes.unescape(text) });
    } catch (error) {
      listing = { error: Object.assign(error, { kind: 'invalid' }) };
      drawList();
      return;
    }
    previous.length = 0;
    turn('');
    follow();
  });
  const drawStores = (names) => stores.replaceChildren(h('select', {
    'aria-label': 'Store',
    onchange: ({ currentTarget: { value } }) => view.navigate(url('/keys', { keyspace: value, stale })),
  }, h('option', { value: '' }, 'Native keys'), [...new Set([...names, keyspace])].filter(Boolean)
    .map((name) => h('option', { value: name, selected: name === keyspace }, `etcd: ${name}`))));
  drawStores([]);
  view.afterLoading(() => get(api('keyspaces'), view.signal).then((reply) => drawStores(reply.keyspaces), (error) =>
    view.signal.aborted || stores.append(h('span.muted', { title: error.message }, ' Keyspaces unavailable'))));

  view.root.append(...[
    ui.header('Keys', null, ui.button('Refresh', reload), !stale && [
      h('label.button', h('input', {
        type: 'checkbox', checked: Boolean(param('live')),
        onchange({ currentTarget: { checked } }) {
          view.setQuery({ live: checked && 1 });
          follow();
          drawList();
        },
      }), 'Follow changes'), ui.button('New key', () => select('', 1), 'primary')]),
    stale && ui.notice('warn', h('strong', 'Stale reads. '),
      'This data comes from one replica. It may lack recent writes, or include keys that have expired. ',
      h('a', { href: link({ stale: '', key: param('key') }) }, 'Read current data')),
    h('.row.key-bar', stores, search), h('.key-panes', list, detail), changes].filter(Boolean));
  view.shortcut('n', 'New key', () => stale || select('', 1));
  view.shortcut('u', 'Up one folder', () => view.navigate(link({ prefix: folders(prefix().slice(0, -2)).at(-1) })));
  document.addEventListener('visibilitychange', follow, { signal: view.signal });
  showSelection();
  follow();
}
