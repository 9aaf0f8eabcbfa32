// The Lab page: the diagram, the fault controls and the measurements. story.js has the guided story.

import { post } from '../api.js';
import { h, render, svg } from '../dom.js';
import * as fmt from '../format.js';
import * as ui from '../ui.js';
import { millis, story } from './story.js';

// Node centers, in percent of the diagram. n1 is at the top, and the others follow clockwise.
const centers = [null, [50, 12.5], [85, 44], [73, 87.5], [27, 87.5], [15, 44]];
const pairs = [1, 2, 3, 4].flatMap((a) => [2, 3, 4, 5].filter((b) => b > a).map((b) => [a, b]));

export default function mount(view) {
  let state;
  const send = (path, body) => post(path, body).then(() => refresh(), (error) => {
    if (error.kind !== 'conflict') ui.toast(fmt.sentence(error.message), 'bad'); // a double click
  });
  const fault = (action, node, peer) => send('/api/lab/fault', { do: action, node, peer });
  const step = (n) => send('/api/lab/story', { step: n });
  const refresh = view.load(view.root, '/api/lab', (s) => page((state = s), fault, step), { every: 120 });
  // The demo itself notices a closed tab, and makes up for a failure of this request.
  const { pathname } = location;
  view.signal.addEventListener('abort', () => location.pathname === pathname || post('/api/lab/story/suspend').catch(() => {}));

  view.shortcut('n', 'Run the next step of the story', () => state && step((state.story.done % 4) + 1));
  view.shortcut('h', 'Heal everything', () => fault('heal'));
}

function page(s, fault, step) {
  const intact = !s.cuts.length && s.nodes.every((n) => n.state === 'running' && !n.unplugged);
  return [
    ui.header('Lab', 'Five real nodes on this machine. Break them, and watch what each one reports.',
      h('button.button', { type: 'button', 'aria-disabled': intact, onclick: () => fault('heal') }, 'Heal everything')),
    ui.card({}, h('.stats', measurements(s))),
    s.checker.wrong && ui.notice('bad', h('strong', 'No order of these operations explains their results:'),
      s.checker.wrong.map((line) => h('div', h('code', line)))),
    h('.lab', { key: 'lab' },
      ui.card({ title: `Replicas of range r${s.nodes[0].range}`, note: 'Blue cables carry its log. Click a cable to cut or repair it.' },
        diagram(s, fault), hint(s)),
      h('.lab-side', story(s.story, step), timeline(s.events))),
    explanations(),
  ];
}

function measurements(s) {
  const leader = s.nodes[s.leader - 1];
  const claimants = s.nodes.filter((n) => n.responding && n.role === 'leader' && n !== leader);
  const failover = s.failovers.at(-1);
  const { verdict, operations } = s.checker;
  const [verdictText, verdictTone] = {
    linearizable: ['Linearizable', 'ok'], 'not linearizable': ['Not linearizable', 'bad'],
  }[verdict] ?? ['No verdict yet'];
  const claim = claimants.length > 0 && `${claimants.map((n) => fmt.node(n.id)).join(' and ')} still claims to lead`;
  return [
    ui.stat('Leader', leader ? fmt.node(leader.id) : 'None',
      claim || (leader ? `Elected in term ${fmt.count(leader.term)}` : 'No majority agrees on one'), !leader && 'bad'),
    ui.stat('Writes', s.write_error ? 'Failing' : leader ? 'Succeeding' : 'Waiting',
      h('span', { title: s.write_error }, leader ? `Commit index ${fmt.count(leader.commit)}` : 'They need three connected nodes'),
      s.write_error ? 'bad' : !leader && 'warn'),
    ui.stat('Last failover', failover ? millis(failover.ms) : '–', failover
      ? `${fmt.node(failover.from)} to ${fmt.node(failover.to)}, from fault to next write` : 'Unplug, pause or kill the leader'),
    ui.stat('History', verdictText, `${fmt.plural(operations, 'operation')} checked`, verdictTone),
  ];
}

const isDown = (n) => n.state === 'killed' || n.state === 'exited';

function diagram(s, fault) {
  return h('.lab-diagram',
    svg('svg', pairs.map(([a, b]) => cable(s, s.nodes[a - 1], s.nodes[b - 1], fault))),
    s.nodes.map((n) => nodeCard(s, n, fault)));
}

function cable(s, a, b, fault) {
  const cut = s.cuts.some(([x, y]) => x === a.id && y === b.id);
  const dead = [a, b].some((n) => n.unplugged || n.state !== 'running');
  const follows = (n, leader) => n.responding && leader.role === 'leader' && n.leader === leader.id && n.term === leader.term;
  const replicating = !cut && !dead && (follows(a, b) || follows(b, a));
  // Replication is drawn as flowing from the first end to the second.
  const [[x1, y1], [x2, y2]] = (follows(a, b) ? [b, a] : [a, b]).map((n) => centers[n.id]);
  const ends = { x1: `${x1}%`, y1: `${y1}%`, x2: `${x2}%`, y2: `${y2}%` };
  const toggle = () => fault(cut ? 'repair' : 'cut', a.id, b.id);
  const label = `${cut ? 'Repair' : 'Cut'} the cable between n${a.id} and n${b.id}`;
  return svg('g.cable', {
    class: cut ? 'cut' : dead ? 'dead' : replicating && 'replicating',
    role: 'button', tabindex: 0, 'aria-label': label, 'data-cable': `${a.id}-${b.id}`, onclick: toggle,
    onkeydown(event) {
      if (event.key !== 'Enter' && event.key !== ' ') return;
      event.preventDefault();
      toggle();
    },
  }, svg('title', label), svg('line.target', ends), svg('line.wire', ends),
  svg('svg.joint', { x: `${(x1 + x2) / 2}%`, y: `${(y1 + y2) / 2}%` },
    svg('circle', { r: 9 }), svg('path', { d: 'M-3-3 3 3M3-3-3 3' })));
}

function roleBadge(s, n) {
  if (n.state === 'paused') return ui.badge('Paused', 'warn');
  if (isDown(n)) return ui.badge(n.state === 'killed' ? 'Killed' : 'Exited', 'bad');
  if (!n.responding) return ui.badge('No response', 'warn');
  if (n.role === 'leader') return n.id === s.leader ? ui.badge('Leader', 'info') : ui.badge('Claims to lead', 'warn');
  if (n.role === 'halted') return ui.badge('Halted', 'bad');
  return n.leader ? ui.badge(`Follows n${n.leader}`) : ui.badge('Knows no leader', 'warn');
}

function nodeCard(s, n, fault) {
  const [x, y] = centers[n.id];
  const behind = s.leader ? s.nodes[s.leader - 1].commit - n.commit : 0;
  const lags = behind > 10; // the nodes are polled at different times, so small differences are noise
  const control = (text, action, off) => h('button', {
    type: 'button', 'aria-label': `${text} n${n.id}`, 'aria-disabled': Boolean(off), onclick: () => off || fault(action, n.id),
  }, text);
  return h('.lab-node', {
    class: [n.id === s.leader && 'leads', n.unplugged && 'unplugged', !n.responding && 'silent'].filter(Boolean).join(' '),
    style: { '--x': `${x}%`, '--y': `${y}%` }, 'data-node': n.id, title: n.reason,
  },
  h('header', h('b', ui.nodeLink(n.id)), roleBadge(s, n)),
  h('dl',
    h('div', h('dt', 'Term'), h('dd', fmt.count(n.term))),
    h('div', h('dt', 'Commit'), h('dd', { class: lags && 'warn toned' }, fmt.count(n.commit)))),
  h('footer',
    n.unplugged ? control('Plug in', 'plug') : control('Unplug', 'unplug'),
    n.state === 'paused' ? control('Resume', 'resume') : control('Pause', 'pause', isDown(n)),
    isDown(n) ? control('Restart', 'restart') : control('Kill', 'kill')));
}

// hint explains the surprising part of the current faults.
function hint(s) {
  const exited = s.nodes.find((n) => n.state === 'exited');
  if (exited) return ui.notice('bad', `n${exited.id} has exited: ${exited.reason}`);
  if (s.write_error && s.leader) return ui.notice('warn', `The last write failed: ${s.write_error}`);
  const alone = s.nodes.find((n) => s.cuts.filter((pair) => pair.includes(n.id)).length === s.nodes.length - 1);
  if (alone) return ui.notice('info', `n${alone.id} has no cable to any other node. ${alone.unplugged ? '' : 'Clients can still reach it, but it cannot commit a write.'}`);
  return s.cuts.length > 0 && ui.notice('info', 'One cut does not isolate a node. After about four seconds, the cable’s two ends send their Raft messages through a third node. Use Unplug to cut all of a node’s cables.');
}

function timeline(events) {
  return ui.card({ title: 'Timeline', note: 'Newest first. + counts from the action below.', flush: true },
    h('ol.lab-events', { tabindex: 0, 'aria-label': 'Timeline' }, events.toReversed().map((e) =>
      h('li', { key: e.number, class: e.action && 'action' },
        h('time', e.after_ms ? `+${millis(e.after_ms)}` : fmt.time(e.time)),
        h('span', e.text, e.term && ` in term ${fmt.count(e.term)}`)))));
}

function explanations() {
  const topic = (title, text) => h('div', h('h2', title), h('p.muted', text));
  return ui.card({}, h('.lab-notes',
    topic('Nothing is simulated', 'Each node is a flotilla-node process. Kill sends SIGKILL, and Pause sends SIGSTOP. Their traffic passes through relays in the demo, which stop it silently at a cut. The Lab has its own line to each node, so it sees what an unplugged one believes.'),
    topic('Nodes work around cuts', 'Two nodes without a cable send Raft messages through a third. A client that cannot reach a node asks another one to forward its requests. Unplug cuts a node off from nodes and clients alike.'),
    topic('Terms jump, and leaders move', 'One election raises the term by a random number, about half a million on average, so a jump is not an election storm. A rolled-back disk forgets its vote, and with consecutive terms it could help elect two leaders in one term. Random terms keep their logs distinguishable. Leadership also moves without a fault, because placement balances leaders across the nodes.'),
    topic('The history is checked', 'The demo keeps writing and reading this range, and also reads directly from every node that claims to lead. Porcupine checks that some order of these operations explains all results. One stale read would fail.')));
}
