// The table of usage, for the Activity page and for the Overview of a user who is not an administrator.

import { url } from './api.js';
import { h } from './dom.js';
import * as fmt from './format.js';
import { quotaTone } from './health.js';
import { listCard, numberColumn, textColumn } from './list.js';
import * as ui from './ui.js';

const optional = { optional: true };
const urgency = (a) => ({ bad: 2, warn: 1 })[quotaTone(a)] ?? 0;
const nameOf = (a) => (a.keyspace ? `etcd ${a.keyspace}` : fmt.key(a.key_hex));
const isHeld = (a) => a.history_held_by && a.quota_bytes;

// The figures of a prefix that is being measured are lower bounds.
const atLeast = (format) => (v, a) => [a.state === 'measuring' && '≥ ', format(v)];

const nameCell = (a) => h('span.account',
  a.keyspace ? h('span', h('span.muted', 'etcd '), h('code.key', a.keyspace)) : ui.keyText(a.key_hex),
  a.state && ui.badge(a.state, quotaTone(a)),
  isHeld(a) && h('span.badge', { title: a.history_held_by }, 'history held'),
  a.short_history && !isHeld(a)
    && h('span.badge', { title: 'It keeps old versions for only a minute, to stay within its quota' }, 'short history'));

function heldNotice([first, ...others]) {
  if (!first) return null;
  return ui.notice('info', 'Deleting frees no space yet in ', ui.keyText(first.key_hex), `, because ${first.history_held_by}.`,
    others.length > 0 && ` The same applies to ${fmt.count(others.length)} more, marked “history held”.`);
}

// usageCard lists the full and nearly full prefixes first, so that none hides on a later page.
export function usageCard(view, usage) {
  const rows = usage.toSorted((a, b) => urgency(b) - urgency(a));
  const share = (a) => (a.quota_bytes && a.state !== 'measuring' ? a.size_bytes / a.quota_bytes : null);
  return listCard(view, {
    title: 'Usage',
    note: 'One replica, with old versions',
    help: fmt.rangeRateHelp,
    notices: heldNotice(rows.filter(isHeld)),
    rows,
    key: (a) => a.label,
    href: (a) => url('/keys', { keyspace: a.keyspace, prefix: a.key_hex }),
    search: 'Search prefixes and states',
    text: (a) => [nameOf(a), a.state, isHeld(a) ? 'history held' : a.short_history && 'short history'],
    columns: [
      textColumn('Prefix', nameOf, { grow: true, cell: nameCell }),
      numberColumn('Size', (a) => a.size_bytes, atLeast(fmt.bytes)),
      numberColumn('Live', (a) => a.live_bytes, atLeast(fmt.bytes), optional),
      numberColumn('Quota', (a) => a.quota_bytes, (n) => (n ? fmt.bytes(n) : h('span.muted', 'none')), optional),
      numberColumn('Quota used', share, (f, a) => f != null
        && h('span.request-rate', fmt.percent(f), ui.meter(f, quotaTone(a)))),
      numberColumn('Reads', (a) => a.reads_per_second, fmt.rangeRate, optional),
      numberColumn('Writes', (a) => a.writes_per_second, fmt.rangeRate, optional),
      numberColumn('Cores', (a) => a.cpu_cores, fmt.rangeCores, optional)],
    empty: ui.cluster.restricted
      ? ui.empty('None of your prefixes is measured', 'An administrator can give one a quota with ', h('code', 'flotilla quota set'), '.')
      : ui.empty('No prefix is measured', 'Add one with ', h('code', 'flotilla quota set PREFIX SIZE'), '. The size ', h('code', 'none'), ' sets no limit.'),
  });
}
