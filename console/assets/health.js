// The verdict that the sidebar and the Overview share, and the lists of findings behind it.

import { poll } from './api.js';
import { h } from './dom.js';
import * as fmt from './format.js';
import * as ui from './ui.js';

// known is the latest evidence. Administrators have a status, and other users have only their
// usage and traffic. error is set while the status or the usage cannot be fetched.
export const known = { status: null, usage: null, traffic: null, error: null, stuckLocks: [], keyspaces: [] };
const changes = new EventTarget();

// update records evidence. A page passes on what it has fetched, so that the sidebar agrees with it.
export function update(evidence) {
  Object.assign(known, evidence);
  changes.dispatchEvent(new Event('change'));
}

// follow calls draw now, and after each update until signal aborts.
export function follow(signal, draw) {
  changes.addEventListener('change', draw, { signal });
  draw();
}

// roleChecked resolves once ui.cluster.restricted has been set, or cannot be known soon.
const firstStatus = Promise.withResolvers();
export const roleChecked = firstStatus.promise;

// watch polls the evidence for as long as the tab is open.
export function watch() {
  let stop;
  function start(restricted) {
    stop?.abort();
    const { signal } = (stop = new AbortController());
    ui.cluster.restricted = restricted;
    update({ status: null, usage: null, traffic: null, error: null, keyspaces: [] });
    poll('/api/status', {
      every: restricted ? 60000 : 3000, // frequent denials would fill the audit log
      signal,
      onData(status) {
        if (restricted) start(false);
        update({ status, error: null });
        firstStatus.resolve();
      },
      onError(error) {
        if (restricted) return;
        if (error.kind === 'denied') start(true);
        else update({ error });
        firstStatus.resolve();
      },
    });
    if (!restricted) return;
    poll('/api/activity/usage', {
      every: 5000,
      signal,
      onData: ({ usage }) => update({ usage, error: null }),
      onError: (error) => update({ error }),
    });
    poll('/api/activity/clients', {
      every: 3000,
      signal,
      onData: (report) => update({ traffic: withErrorShare(report) }),
      onError: () => update({ traffic: null }),
    });
  }
  start(false);
}

// ownTotal adds up a field of the users in a report, which lists only the caller if they are restricted.
export const ownTotal = (report, field) => report.users.reduce((sum, u) => sum + u[field], 0);

const shareOf = (errors, requests) => errors && errors / Math.max(errors, requests);

// withErrorShare adds the share of recent requests that have failed.
const withErrorShare = (report) =>
  ({ ...report, errorShare: shareOf(ownTotal(report, 'errors_per_second'), ownTotal(report, 'requests_per_second')) });

let refreshers;

// watchKeyspaces polls twice a minute, and at once if asked to, for the trouble that the status
// omits because finding it takes a visit to every keyspace: stuck locks, and keyspaces that are full.
export function watchKeyspaces(atOnce) {
  const every = (path, field, read) => poll(path, {
    every: 30000,
    onData: (report) => update({ [field]: read(report) }),
    onError: (error) => error.kind === 'slow' || update({ [field]: [] }),
  });
  if (atOnce) refreshers?.forEach((refresh) => refresh());
  refreshers ??= [every('/api/activity/locks', 'stuckLocks', stuckLocksOf), every('/api/activity/usage', 'keyspaces', keyspacesOf)];
}

export const stuckLocksOf = (report) => report.findings ?? [];
export const keyspacesOf = (report) => report.usage.filter((a) => a.keyspace);

const tones = { problem: 'bad', warning: 'warn', note: 'info' };
const rank = (f) => Object.keys(tones).indexOf(f.severity);
const worstFirst = (list) => list.toSorted((a, b) => rank(a) - rank(b));
export const toneOf = (finding) => tones[finding.severity] ?? 'info';

export const quotaTone = (account) =>
  ({ full: 'bad', 'inside a full prefix': 'bad', 'nearly full': 'warn' })[account.state];

const maxQuotaFindings = 5; // as in the status

// quotaFindings are like the status's warnings about quotas, for the accounts that it does not cover.
function quotaFindings(accounts, advice) {
  function describe(a) {
    const why = a.state === 'inside a full prefix' ? `is ${a.state}`
      : `holds ${fmt.bytes(a.size_bytes)}, and its quota is ${fmt.bytes(a.quota_bytes)}`;
    return `the ${a.keyspace ? `keyspace "${a.keyspace}"` : `prefix ${a.label}`} ${quotaTone(a) === 'bad' ? 'refuses new data' : 'is nearly full'}: it ${why}`;
  }
  const texts = ['bad', 'warn'].flatMap((tone) => accounts.filter((a) => quotaTone(a) === tone)).map(describe);
  const more = texts.length - maxQuotaFindings;
  if (more > 1) texts.splice(maxQuotaFindings, more, `${fmt.count(more)} more are full or nearly full`);
  return texts.map((text) => ({ kind: 'quota', severity: 'warning', text, advice }));
}

const minErrorShare = 0.005; // as in overview.go

const errorFindings = (share) => (share >= minErrorShare
  ? [{ kind: 'errors', severity: 'warning', text: `${fmt.percent(share)} of your requests fail` }] : []);

// findings returns all findings, worst first. fromStatus replaces those of the latest status.
export const findings = (fromStatus = known.status?.findings) => worstFirst([
  ...fromStatus ?? [],
  ...errorFindings(known.traffic?.errorShare),
  ...quotaFindings(known.usage ?? [], 'free some space, or ask an administrator for a larger quota; old versions count until they are collected'),
  ...quotaFindings(known.keyspaces, 'delete keys and compact the keyspace, or raise its quota with "flotilla etcd create --quota"'),
  ...known.stuckLocks]);

// verdict sums up the evidence. The cluster's health ignores warnings, because it decides the exit
// code of flotilla health, but only a cluster without any is shown as healthy.
export function verdict() {
  const all = findings();
  const count = (severity) => all.filter((f) => f.severity === severity).length;
  const warnings = count('warning') > 0 && fmt.plural(count('warning'), 'warning');
  const health = known.status?.health;
  if (health && health !== 'healthy') {
    return { tone: health === 'degraded' ? 'warn' : 'bad', title: health[0].toUpperCase() + health.slice(1), warnings };
  }
  if (warnings) return { tone: 'warn', title: 'Needs attention', warnings, onlyWarnings: true };
  return health ? { tone: 'ok', title: 'Healthy' } : { title: 'Connected' };
}

const tabOf = (f) => ({ hot_key: 'hot', contended_key: 'hot', busy_client: 'clients', errors: 'clients', slow_requests: 'slow', stuck_lock: 'locks', quota: 'usage' })[f.kind];

function linkFor(f) {
  const tab = tabOf(f);
  if (!tab) return f.nodes?.length > 0 && ui.nodeLinks(f.nodes);
  const href = `/activity/${tab}`;
  return href !== location.pathname && h('a', { href }, tab === 'locks' ? 'Show its waiters' : 'Details');
}

// findingList renders findings in their order. Consecutive ones with the same remedy share a notice.
export function findingList(list, linked = true) {
  const groups = [];
  for (const f of list ?? []) {
    const last = groups.at(-1)?.[0];
    if (f.advice && last?.advice === f.advice && last.severity === f.severity) groups.at(-1).push(f);
    else groups.push([f]);
  }
  return groups.map((group) => ui.notice(toneOf(group[0]),
    group.map((f) => h('.finding', h('strong', fmt.sentence(f.text)), linked && linkFor(f) && [' · ', linkFor(f)])),
    group[0].advice && h('.muted', fmt.sentence(group[0].advice))));
}

// findingDigest folds findings into one line, for a tab of the Activity page. That line has the worst
// finding, and among equals one that the tab explains.
export function findingDigest(list, tab) {
  if (!list.length) return null;
  const sorted = worstFirst(list);
  const first = sorted.find((f) => f.severity === sorted[0].severity && tabOf(f) === tab) ?? sorted[0];
  return h('details.digest',
    h('summary.notice', { class: toneOf(first) }, ui.icon(toneOf(first)),
      h('strong.when-closed', fmt.sentence(first.text)),
      h('strong.when-open', [...Map.groupBy(sorted, (f) => f.severity)]
        .map(([severity, same]) => fmt.plural(same.length, severity)).join(', ')),
      h('span.when-closed', list.length > 1 ? `${list.length - 1} more` : 'More'), ui.icon('unfold')),
    h('.stack', findingList(sorted)));
}

// verdictCard is the top of the Overview: the verdict, a line below it, the findings and details.
export const verdictCard = ({ tone, title, warnings }, headline, details) =>
  h('.verdict', { class: tone }, ui.icon(tone),
    h('div', h('.row', h('h2', title), warnings && ui.badge(warnings, 'warn')), h('p.muted', headline)),
    h('.stack.findings', findingList(findings())), details);
