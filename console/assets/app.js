// The frame: navigation, routing, the theme and keyboard shortcuts.
//
// A page is a module whose default export takes a view (see newView) and fills view.root. It is
// called again whenever the URL changes, except through view.setQuery. Links are ordinary <a>
// elements. A module may also export restricted, which replaces the default for users who are not
// administrators, and showsFindings, for which they are refreshed. Pages must not import this module.

import { poll, saved, url } from './api.js';
import { h, render } from './dom.js';
import * as fmt from './format.js';
import * as health from './health.js';
import { enableRowKeys } from './rows.js';
import * as ui from './ui.js';

const pages = JSON.parse(document.querySelector('meta[name=pages]').content);
const nav = h('nav.pages', { 'aria-label': 'Pages' });
const healthLink = h('a.health', { href: '/' });
const clusterSlot = h('.cluster', ui.clusterLabel());
const banner = h('.banner', { role: 'status' });
const modeBanner = h('.mode-banner', { role: 'status' });
const main = h('main', { tabindex: -1 });

let mounted; // aborts when the current view is left
let current; // the page that is shown, and its module
let shortcuts = new Map(); // of the current view
const staleSources = new Map(); // poll → {since, error}

function newView(root, path, signal) {
  const view = {
    root,
    path, // the URL's segments after the page's name
    query: new URLSearchParams(location.search),
    signal, // aborts when the view is left
    navigate,
    setTitle: (text) => { document.title = `${fmt.printable(text)} · ${ui.cluster.name} · Flotilla`; },
    shortcut: (key, description, run) => shortcuts.set(key, { description, run }),

    // setQuery changes parameters of the URL without remounting. Empty values remove them.
    setQuery(params, { push } = {}) {
      if (signal.aborted) return;
      const target = url(location.pathname, { ...Object.fromEntries(view.query), ...params });
      history[push ? 'pushState' : 'replaceState'](null, '', target);
      view.query = new URLSearchParams(location.search);
    },

    // poll is that of api.js, for the life of the view. If a request fails after one has succeeded,
    // the frame says that the data is stale. onError's second argument tells whether that is so.
    poll(source, onData, { every = 2000, onError } = {}) {
      const id = {};
      let since;
      return poll(source, {
        every,
        signal,
        onData(data) {
          since = fmt.now();
          setStale(id);
          onData(data);
        },
        async onError(error) {
          if (error.kind === 'denied') await health.roleChecked; // which may replace the view
          if (signal.aborted) return;
          // These errors are answers, which make the earlier data wrong instead of old.
          if (['denied', 'not-found', 'invalid'].includes(error.kind)) since = undefined;
          setStale(id, since && { since, error });
          onError?.(error, Boolean(since));
        },
      });
    },

    // pollFresh is like poll, for a view that shows an error in place of its earlier data.
    pollFresh: (source, onData, onError) => poll(source, { every: 2000, signal, onData, onError }),

    // afterLoading runs f once the page has its data, or after a second. It is for secondary queries
    // that visit every keyspace, and would otherwise delay the page.
    afterLoading(f, checks = 10) {
      setTimeout(() => {
        if (view.signal.aborted) return;
        if (checks > 1 && view.root.querySelector('.loading')) view.afterLoading(f, checks - 1);
        else f();
      }, 100);
    },

    // load polls, and renders draw(data) into slot, with loading, error and stale states. It
    // returns a function that fetches again at once.
    load(slot, source, draw, { every } = {}) {
      render(slot, ui.loading());
      return view.poll(source, (data) => {
        slot.classList.remove('stale');
        render(slot, draw(data));
      }, {
        every,
        onError(error, stale) {
          slot.classList.toggle('stale', stale);
          if (!stale) render(slot, ui.errorState(error));
        },
      });
    },
  };
  return view;
}

function setStale(id, state) {
  if (state) staleSources.set(id, state);
  else staleSources.delete(id);
  const [oldest] = [...staleSources.values()].sort((a, b) => a.since - b.since);
  main.classList.toggle('outdated', Boolean(oldest));
  render(banner, oldest && ui.notice('warn',
    h('strong', `Not updated since ${fmt.time(oldest.since)}. `), fmt.sentence(oldest.error.message)));
}

function navigate(target, { replace } = {}) {
  const same = new URL(target, location).href === location.href;
  history[replace || same ? 'replaceState' : 'pushState'](null, '', target);
  scrollTo(0, 0);
  route();
}

const permittedPages = () => pages.filter((p) => !(p.admin_only && ui.cluster.restricted));

const drawNav = () => render(nav, permittedPages().map((p) =>
  h('a', { key: p.name, href: `/${p.name}`, 'aria-current': p === current.page ? 'page' : null }, ui.icon(p.name), p.title)));

async function route() {
  mounted?.abort();
  const { signal } = (mounted = new AbortController());
  shortcuts = new Map();
  staleSources.clear();
  setStale();
  ui.tooltip();
  for (const open of document.querySelectorAll('dialog')) open.close();

  const [name = pages[0].name, ...path] = location.pathname.split('/').filter(Boolean);
  const page = pages.find((p) => p.name === name);
  current = { page };
  drawNav();
  const root = h('.page', { 'data-page': page?.name });
  const hadFocus = main.contains(document.activeElement);
  main.replaceChildren(root);
  if (hadFocus) main.focus({ preventScroll: true });
  const view = newView(root, path, signal);
  view.setTitle(page?.title ?? 'Not found');
  if (!page) {
    render(root, ui.empty('No such page', h('a', { href: '/' }, 'Go to the overview')));
    return;
  }
  try {
    const module = await import(page.module);
    view.path = path.map(decodeURIComponent);
    if (signal.aborted) return;
    current.module = module;
    await ((ui.cluster.restricted && module.restricted) || module.default)(view);
    view.afterLoading(() => health.watchKeyspaces(module.showsFindings));
  } catch (error) {
    if (signal.aborted) return;
    render(root, ui.errorState(error));
    if (!error.kind) throw error;
  }
}

function followLink(event) {
  const link = event.target.closest('a[href]');
  const modified = event.button || event.metaKey || event.ctrlKey || event.shiftKey || event.altKey;
  if (!link || modified || event.defaultPrevented || link.hasAttribute('download')) return;
  const target = new URL(link.getAttribute('href'), location);
  if (target.origin !== location.origin) return;
  event.preventDefault();
  navigate(target);
}

// The theme follows the system until it is toggled, and again when it is toggled back. Code that
// paints a canvas listens for the window's themechange event.
const systemDark = matchMedia('(prefers-color-scheme: dark)');
const systemTheme = () => (systemDark.matches ? 'dark' : 'light');

function applyTheme(theme = saved('theme')) {
  document.documentElement.dataset.theme = theme || systemTheme();
  dispatchEvent(new Event('themechange'));
}

function toggleTheme() {
  const theme = document.documentElement.dataset.theme === 'dark' ? 'light' : 'dark';
  saved('theme', theme === systemTheme() ? '' : theme);
  applyTheme(theme);
}

function moveSelection(step) {
  const links = [...main.querySelectorAll('.row-link')];
  const at = links.indexOf(document.activeElement);
  links[at < 0 ? 0 : at + step]?.focus();
}

const globalShortcuts = new Map([
  ['/', { description: 'Search', run: () => main.querySelector('input[type=search]')?.focus() }],
  ['j', { description: 'Select the next row', run: () => moveSelection(1) }],
  ['k', { description: 'Select the previous row', run: () => moveSelection(-1) }],
  ['t', { description: 'Switch between light and dark', run: toggleTheme }],
  ['?', { description: 'Show this help', run: showHelp }],
]);

function showHelp() {
  const list = (title, entries) => entries.length > 0 && h('section', h('h3', title),
    entries.map(([keys, text]) => h('.shortcut', text, h('span', keys.map((k) => h('kbd', k))))));
  const describe = (map) => [...map].map(([key, s]) => [[key], s.description]);
  const el = ui.dialog('Keyboard shortcuts',
    h('.shortcuts',
      list('Go to', permittedPages().map((p) => [['g', p.name[0]], p.title])),
      list('Everywhere', [...describe(globalShortcuts), [['↑', '↓'], 'Move within a table'],
        [['Esc'], 'Close a dialog or leave a field']]),
      list('On this page', describe(shortcuts))),
    h('footer', ui.button('Close', () => el.close())));
}

let previousKey;

function handleKey(event) {
  if (['Shift', 'AltGraph'].includes(event.key)) return;
  const afterG = previousKey === 'g';
  previousKey = undefined;
  if (event.metaKey || event.ctrlKey || event.altKey || event.defaultPrevented) return;
  if (document.querySelector('dialog[open]')) return;
  if (event.target.matches('input:not([type=checkbox], [type=radio]), textarea, select')) {
    if (event.key !== 'Escape') return;
    event.preventDefault(); // which would clear a search field
    main.focus({ preventScroll: true });
    return;
  }
  previousKey = event.key;
  const page = afterG && pages.find((p) => p.name[0] === event.key);
  const shortcut = shortcuts.get(event.key) ?? globalShortcuts.get(event.key);
  if (!page && !shortcut) return;
  event.preventDefault();
  if (page) navigate(`/${page.name}`);
  else shortcut.run();
}

function healthSummary() {
  const { status, usage, error } = health.known;
  if (error?.kind === 'slow') return { tone: 'warn', title: 'No response' }; // the last verdict may be out of date
  if (error) {
    const neutral = { unsupported: 'Connected', offline: 'Disconnected', 'signed-out': 'Signed out' }[error.kind];
    return neutral ? { title: neutral } : { tone: 'bad', title: error.kind === 'denied' ? 'No access' : 'Unreachable' };
  }
  return status || usage ? health.verdict() : { title: 'Connecting' };
}

let wasRestricted = false;

function drawHealth() {
  const { mode, findings, cluster_id: id } = health.known.status ?? {};
  const drill = findings?.some((f) => f.kind === 'drill');
  const state = mode?.summary ?? (drill && 'a standby in a drill, whose writes will be undone');
  render(modeBanner, state && ui.notice('warn', `The cluster is ${state}.`));
  ui.cluster.id = id || ui.cluster.id;
  render(clusterSlot, ui.clusterLabel());
  const { tone, title, warnings, onlyWarnings } = healthSummary();
  render(healthLink, ui.dot(tone, h('span', onlyWarnings ? warnings : title)),
    warnings && !onlyWarnings && h('small.muted', warnings));
  if (wasRestricted === ui.cluster.restricted) return;
  wasRestricted = ui.cluster.restricted;
  if (current.module?.restricted) route();
  else drawNav();
}

const toolButton = (name, text, onclick) =>
  h('button.tool', { type: 'button', 'aria-label': text, title: text, onclick }, ui.icon(name));

const address = new URL(location);
if (address.searchParams.has('token')) {
  address.searchParams.delete('token');
  history.replaceState(null, '', address);
}
applyTheme();
document.body.append(
  h('button.button.skip', { type: 'button', onclick: () => main.focus() }, 'Skip to content'),
  h('aside.sidebar',
    h('a.brand', { href: '/' }, h('img', { src: '/assets/logo.svg', alt: '' }), 'Flotilla'),
    clusterSlot,
    nav,
    h('.tools', healthLink, toolButton('theme', 'Switch between light and dark', toggleTheme),
      toolButton('help', 'Keyboard shortcuts', showHelp))),
  h('.content', banner, modeBanner, main),
  h('.toasts', { role: 'status' }),
  h('.tooltip', { hidden: true }));
systemDark.addEventListener('change', () => applyTheme());
addEventListener('storage', () => applyTheme());
addEventListener('popstate', route);
addEventListener('click', followLink);
addEventListener('keydown', handleKey);
enableRowKeys(main);
route();
health.follow(undefined, drawHealth);
health.watch();
