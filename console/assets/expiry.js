// How long a key lives: its expiry, session or lease, and the editor's TTL field.

import { get, url } from './api.js';
import { h, render } from './dom.js';
import * as fmt from './format.js';
import * as ui from './ui.js';

const endOf = (e) => fmt.timeOfDay(e.expires);
export const hasExpired = (e) => Boolean(e?.expires) && endOf(e) <= fmt.now();
export const expiryTime = (e) => fmt.dateTime(endOf(e));
export const expiryText = (e) => (hasExpired(e) ? `expired ${fmt.ago(endOf(e))}` : `expires ${fmt.until(endOf(e))}`);
export const expiryBadge = (e) => ui.ticking(() => ui.badge(expiryText(e), hasExpired(e) && 'bad'));

// ownerOf names the session or lease with which a key ends, and bindingOf also its expiry.
export const ownerOf = (e) => (e.session ? `session ${e.session}` : e.attached ? 'session' : e.lease && `lease ${e.lease}`);
export const bindingOf = (e) => ownerOf(e) || (e.expires && `expiry (${expiryTime(e)})`);

function hintFor(base, keyspace) {
  if (ownerOf(base)) return `The key ends with its ${ownerOf(base)}, so it cannot have a TTL.`;
  if (keyspace) return 'In a keyspace, keys expire with leases: use etcdctl lease grant.';
  if (!base.expires) return 'Such as 30s, 15m or 7d. If this is empty, the key never expires.';
  return `Leave this empty to keep the expiry: the key ${expiryText(base)}. Enter a TTL, such as 7d, to replace it, or none to remove it.`;
}

// ttlField edits draft.ttl. Call draw after draft.base has changed. read returns the fields for
// the write, which are none if the key keeps its binding, or null if the text is invalid.
export function ttlField(draft, keyspace) {
  const hint = h('p.muted', { id: 'ttl-hint' });
  const problem = h('p.toned.bad', { id: 'ttl-problem', role: 'alert' });
  function report(message) {
    input.ariaInvalid = message ? true : null;
    hint.hidden = Boolean(message);
    render(problem, message);
  }
  const input = h('input', {
    value: draft.ttl, 'aria-label': 'TTL', 'aria-describedby': 'ttl-hint ttl-problem',
    autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false',
    oninput() {
      draft.ttl = input.value;
      report();
    },
  });
  function draw() {
    const { base } = draft;
    input.disabled = Boolean(keyspace || ownerOf(base));
    if (input.disabled) input.value = draft.ttl = '';
    input.placeholder = base.expires ? 'unchanged' : 'none';
    render(hint, ui.ticking(() => hintFor(base, keyspace)));
  }
  async function read() {
    // The page itself prints "1 h 30 min".
    const text = input.value.trim().replace(/ *([a-z]+) */g, (_, unit) => (unit === 'min' ? 'm' : unit));
    if (!text) return {};
    if (text === 'none') return { detach: true };
    try {
      return await get(url('/api/keys/ttl', { ttl: text }));
    } catch (error) {
      if (error.kind !== 'invalid') throw error;
      report(fmt.sentence(error.message));
      input.focus();
      return null;
    }
  }
  draw();
  return { element: h('.ttl-field', h('label.row', 'TTL', input), h('div', hint, problem)), draw, read };
}
