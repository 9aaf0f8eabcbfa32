// The right half of the Keys page: one key's value, history and editor.

import { get, poll, post } from './api.js';
import * as bytes from './bytes.js';
import { h, render } from './dom.js';
import { bindingOf, expiryBadge, expiryText, expiryTime, hasExpired, ownerOf, ttlField } from './expiry.js';
import * as fmt from './format.js';
import * as ui from './ui.js';

const maxShownBytes = 64 << 10;
const ownedMillis = 2000; // between checks of a key that ends with a lease or session
const absent = { absent: true, version: '0', value_hex: '', size: 0 };
const isWhole = (e) => e.value_hex.length === 2 * e.size;
const isEditable = (e) => isWhole(e) && !(e.attached && !e.session);
const modified = (e) => ui.ticking(() => `${fmt.dateTime(e.time)} (${fmt.ago(fmt.timeOfDay(e.time))})`);
const unconfirmed = new Map(); // the values of a key's saves whose outcome is unknown
const drafts = new Map(); // unsaved edits, which survive navigation
addEventListener('beforeunload', (event) => drafts.size && event.preventDefault());

// showKey fills root with a key, or with the editor for a new one if key is empty. page is the Keys
// page's interface. The result reloads the key.
export function showKey(root, key, page, signal) {
  const { view, api, keyspace, stale } = page;
  const id = `${keyspace}/${key}`;
  const when = (e) => (keyspace ? `Revision ${e.version}` : fmt.dateTime(e.time));
  let current;
  let expired; // the entry that was shown, once it has expired and nothing has replaced it
  let ended; // likewise, the lease or session of an entry that is gone
  let failure;
  let history;
  let format;

  // write asks for confirmation, and writes if the key is still as in base. If it is not, the
  // result has the newer entry. earlierBinding is what made the key temporary, if it is gone.
  async function write({ title, action, target = key, base, after, change, explanation, earlierBinding }) {
    const chosen = change.delete || change.ttl || change.detach; // the key's lifetime is decided
    const binding = !chosen && bindingOf(base);
    const lost = !chosen && base.absent && earlierBinding;
    const permanent = h('input', { type: 'checkbox' });
    const keep = h('input', { type: 'checkbox', checked: true });
    const targetID = `${keyspace}/${target}`;
    let [newer, unchanged, sent] = [];
    const confirmed = await ui.confirm({
      title, action, danger: change.delete,
      body: [h('p', ui.keyText(target), keyspace && ` in keyspace ${keyspace}`), explanation,
        bytes.diff(base, after),
        binding && h('label.row', keep, `Keep the key's ${binding}`),
        !change.delete && !binding && !lost
          && h('p', change.ttl ? `The key will expire ${change.ttl} after this write.` : 'The key will never expire.'),
        lost && [ui.notice('warn', `This key was temporary, and is gone. Its ${lost} cannot be kept.`),
          h('label.row', permanent, 'Create a permanent key, which never expires')],
        !change.delete && base.session_unknown && !base.attached
          && h('p.muted', 'If a session attached this key before the last upgrade, the console cannot tell, and this write detaches it.')],
      async run() {
        if (lost && !permanent.checked) {
          throw new Error('nothing was written: confirm that the key becomes permanent, or cancel');
        }
        try {
          sent = true;
          ({ unchanged } = await post(api('write', { key: target }), { detach: !keep.checked, ...change, expect: base.version }));
          unconfirmed.delete(targetID);
        } catch (error) {
          if (['unknown-outcome', 'offline'].includes(error.kind)) {
            unconfirmed.set(targetID, [...unconfirmed.get(targetID) ?? [], after?.value_hex]);
            throw new Error(`${error.message}. The change may or may not have taken effect, and it is safe to try again.`);
          }
          if (error.kind !== 'conflict') throw error;
          newer = await get(api('value', { key: target }));
          newer.own = !newer.absent && unconfirmed.get(targetID)?.includes(newer.value_hex);
        }
      },
    });
    if (confirmed && !newer) {
      ui.toast(change.delete ? `The key ${unchanged ? 'is already' : 'was'} deleted.`
        : unchanged ? 'The key already has this value.' : 'The key was saved.');
    }
    if (sent) page.reload();
    return { done: confirmed && !newer, newer };
  }

  const conflict = (base, newer) => `Nothing was written, because the key ${
    newer.own ? 'has the value of your earlier save, which did take effect'
      : newer.absent ? `has ${bindingOf(base) ? 'expired or ' : ''}been deleted`
        : base.absent ? 'already exists' : 'has changed since you loaded it'}.`;

  async function change(options) {
    const base = current;
    const { newer } = await write({ ...options, base });
    if (newer) ui.toast(`${conflict(base, newer)} Review it and try again.`, 'bad');
  }

  function edit() {
    const base = current ?? absent;
    const encoding = ['text', 'escaped'].find((e) => bytes.encodings[e].show(base.value_hex) !== null);
    const draft = drafts.get(id) ?? {
      base, encoding, text: bytes.encodings[encoding].show(base.value_hex), name: bytes.escape(page.prefix()),
    };
    drafts.set(id, draft);
    const problem = h('.stack', { role: 'alert' });
    const choice = h('div');
    const value = () => bytes.encodings[draft.encoding].parse(draft.text);
    const area = h('textarea', {
      rows: 14, value: draft.text, 'aria-label': 'Value', spellcheck: 'false',
      oninput: () => { draft.text = area.value; },
    });
    const name = !key && h('input.mono', {
      value: draft.name, 'aria-label': 'Key', placeholder: 'Key', spellcheck: 'false',
      oninput: () => { draft.name = name.value; },
    });
    const ttl = ttlField(draft, keyspace);
    const attempt = (action) => async (...args) => {
      try {
        render(problem);
        await action(...args);
      } catch (error) {
        render(problem, ui.notice('bad', fmt.sentence(error.message)));
      }
      render(choice, encodingChoice());
    };
    const encodingChoice = () => ui.segmented('Encoding',
      [['text', 'Text'], ['escaped', 'Escaped'], ['hex', 'Hex']], draft.encoding, attempt((to) => {
        const text = bytes.encodings[to].show(value());
        if (text === null) throw new Error('this value has bytes that plain text cannot hold: edit it as Escaped or Hex');
        Object.assign(draft, { encoding: to, text });
        area.value = text;
      }));
    const leave = (next) => {
      drafts.delete(id);
      if (signal.aborted) return;
      page.select(next);
      root.focus({ preventScroll: true }); // the focused button is gone
    };
    const save = attempt(async () => {
      const [target, hex] = [key || bytes.unescape(draft.name), value()];
      if (!target) throw new Error('enter a key');
      const lifetime = await ttl.read();
      if (!lifetime || signal.aborted || document.querySelector('dialog')) return; // or Save was pressed twice
      const from = key || draft.target === target ? draft.base : absent;
      const { done, newer } = await write({
        title: from.absent ? 'Create this key?' : 'Save this change?', action: from.absent ? 'Create' : 'Save',
        target, base: from, after: { value_hex: hex, size: hex.length / 2 }, change: { value_hex: hex, ...lifetime },
        earlierBinding: draft.target === target && draft.earlierBinding,
      });
      if (done) leave(target);
      if (!newer) return;
      Object.assign(draft, { base: newer, target, earlierBinding: bindingOf(from) || draft.earlierBinding });
      ttl.draw();
      render(problem, ui.notice('warn', conflict(from, newer),
        ' That change is shown below, and your text is kept. Saving again replaces it.'),
      bytes.diff(from, newer));
    });
    render(choice, encodingChoice());
    root.replaceChildren(ui.card({ title: key ? ui.keyText(key) : 'New key', controls: choice },
      h('.stack', problem, name, area, ttl.element, h('.row',
        ui.button('Save…', save, 'primary'), ui.button('Cancel', () => leave(key)),
        h('span.muted', 'In keys and in Escaped values, \\xff is a byte and \\\\ a backslash.')))));
    (name || area).focus();
  }

  function valuePanel() {
    if (current.absent && expired) {
      return ui.empty('This key has expired', ui.ticking(() => `It ${expiryText(expired)}, at ${expiryTime(expired)}.`));
    }
    if (current.absent && ended) return ui.empty('This key is gone', `Its ${ended} has ended, or the key was deleted.`);
    if (current.absent) return ui.empty('This key does not exist', !stale && 'If it was deleted recently, History can restore it.');
    const hex = current.value_hex.slice(0, 2 * maxShownBytes);
    const cut = current.size > maxShownBytes;
    const views = bytes.views(hex, cut);
    const [chosen, , text] = views.find(([name]) => name === format) ?? views[0];
    return [ui.properties([
      current.time && ['Modified', modified(current)],
      [keyspace ? 'Revision' : 'Version', current.version],
      current.expires && ['Expiry', [expiryTime(current), ' ', expiryBadge(current)]],
      current.lease && ['Lease', h('code', current.lease)],
      current.session && ['Session', [h('code', current.session), ' ', h('bdi', current.session_name)]],
      current.attached && !current.session && ['Session', 'The key belongs to a session, so only an administrator can edit it'],
      ['Size', fmt.bytes(current.size)],
    ]), current.size === 0 ? h('p.muted', 'The value is empty.') : [
      h('div', ui.segmented('Format', views, chosen, (name) => { format = name; draw(); })),
      h('pre.value', { class: chosen, tabindex: 0 }, text())],
    cut && ui.notice('info', `Showing the first ${fmt.bytes(maxShownBytes)}. `,
      `${keyspace ? 'etcdctl get' : 'flotilla kv get'} prints the whole value${isWhole(current) ? '' : ', which is too large to edit here'}.`)];
  }

  async function loadHistory(older) {
    const mine = (history = { versions: [], ...history, loading: true, error: null, of: current.version });
    try {
      const reply = await get(api('history', { key, before: older && mine.versions.at(-1).version }), signal);
      Object.assign(mine, reply, older && { versions: [...mine.versions, ...reply.versions] });
    } catch (error) {
      mine.error = error;
    }
    mine.loading = false;
    draw();
  }

  function historyPanel() {
    if (!history || (history.of !== current.version && !history.loading)) loadHistory();
    const { versions, more, loading, error } = history;
    if (error) return ui.errorState(error);
    if (loading && !versions.length) return ui.loading();
    // The last version of a page waits for the next page, which has the version that it replaced.
    return [versions.slice(0, more ? -1 : undefined).map((e, i) => {
      const older = versions[i + 1];
      const isCurrent = e.version === current.version;
      return h('.version', { key: e.version },
        h('.row', h('strong', when(e)), isCurrent && ui.badge('current', 'info'),
          e.absent ? ui.badge('deleted', 'bad') : h('span.muted', fmt.bytes(e.size)),
          !older && ui.badge('oldest'),
          !e.absent && !isCurrent && !current.read_only && ui.button('Restore…', () => change({
            title: 'Restore this version?', action: 'Restore', after: e, change: { restore_at: e.read_at },
            earlierBinding: bindingOf(e),
            explanation: h('p.muted', `The value from ${keyspace ? `revision ${e.version}` : when(e)} will be written as a new version.`),
          }), 'small')),
        (!e.absent || (older && !older.absent)) && (e.diff ??= h('div', bytes.diff(older, e))).cloneNode(true));
    }), more ? h('div', ui.button('Show older', () => loading || loadHistory(true)))
      : h('p.muted', `${versions.length ? '' : 'No changes are kept for this key. '}${keyspace
        ? 'A keyspace keeps its history until it is compacted.' : 'Nodes keep old versions for their --gc-window.'}`)];
  }

  function draw() {
    if (signal.aborted || drafts.has(id)) return;
    const tab = (!stale && view.query.get('tab')) || '';
    const live = current && !stale;
    render(root, ui.card({
      title: ui.keyText(key),
      note: [current?.absent && expired && ui.badge('expired', 'bad'), ' ', current?.read_only && ui.badge('read-only')],
      controls: live && !current.read_only && [
        isEditable(current) && ui.button(current.absent ? 'Create' : 'Edit', edit, 'small'),
        !current.absent && ui.button('Delete…', () => change({
          title: 'Delete this key?', action: 'Delete', change: { delete: true },
        }), 'small')],
    }, h('.stack',
      live && h('div', ui.segmented('Section', [['', 'Value'], ['history', 'History']], tab, (to) => {
        view.setQuery({ tab: to });
        history = null;
        draw();
      })),
      failure ? page.failed(failure) : !current ? ui.loading() : tab ? historyPanel() : valuePanel())));
  }

  root.replaceChildren();
  if (drafts.has(id) || !key) edit();
  if (!key) return () => {};
  draw();
  const reload = poll(api('value', { key }), {
    signal,
    onData(entry) {
      expired = entry.absent && (hasExpired(current) ? current : expired);
      ended = entry.absent && (ownerOf(current ?? absent) || ended);
      [current, failure] = [entry, null];
      draw();
    },
    onError(error) {
      [current, failure] = [null, error];
      draw();
    },
  });
  // The key may have been written again, so its expiry is only a reason to read it.
  let checked;
  ui.onTick(signal, () => {
    if (!hasExpired(current) || checked === current.version) return;
    checked = current.version;
    reload();
  });
  // The end of a lease or session is not known in advance. A listing detects it, because reading a
  // value also searches all sessions.
  async function checkOwned() {
    const shown = current;
    if (shown && ownerOf(shown) && !document.hidden) {
      const listing = await get(api('list', { prefix: key }), signal).catch(() => null);
      if (listing && shown === current && !listing.items.some((e) => e.key_hex === key)) page.reload();
    }
    if (!signal.aborted) setTimeout(checkOwned, ownedMillis);
  }
  setTimeout(checkOwned, ownedMillis);
  return reload;
}
