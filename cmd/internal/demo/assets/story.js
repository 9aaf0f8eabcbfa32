// Puts the guided story into words. story.go runs the steps, and every name and number here is one
// of its observations.

import { h } from '../dom.js';
import * as fmt from '../format.js';
import * as ui from '../ui.js';

export const millis = (ms) => (ms < 1000 ? `${Math.max(1, ms)} ms` : `${(ms / 1000).toFixed(1)} s`);

const key = () => h('code', 'lab/in-charge');
const p = (...text) => h('p', text);

// chapters[n] is shown after step n. next labels the button for the following step.
const chapters = [
  () => ({
    title: 'Who is in charge?',
    body: [p('Five nodes share a Raft log. Someone pulls the leader’s cable, and later plugs it back in. If it keeps serving while the others elect a new leader, the cluster has a ', h('b', 'split brain'), ': two leaders with different data. Can that happen? Find out in four steps.')],
    next: 'Start the story', busy: 'Finding the leader',
  }),
  (s, old) => ({
    title: `${old} is the leader`,
    body: [p(`All five nodes follow ${old} in term ${fmt.count(s.old_term)}. A write is committed once three of them have it on disk.`),
      p('The demo has written ', h('code', old), ' to the key ', key(), '. Now pull the cable. Nobody is told.')],
    next: 'Unplug the leader', busy: 'Watching the election',
  }),
  (s, old, next) => ({
    title: `The others elect ${next}`,
    body: [p(`${old} fell silent, and ${next} won term ${fmt.count(s.new_term)}. Writes succeeded again after `,
      h('b', millis(s.failover_ms)), ', and ', key(), ' is now ', h('code', next), '.'),
    p(`The jump of ${fmt.count(s.new_term - s.old_term)} terms is no election storm: each election skips a random number, so that two leaders do not share one even if a disk forgets its vote.`),
    p(`${old} gave up its role after ${millis(s.step_down_ms)} without a majority. It still has the old value on its disk. Will it serve that?`)],
    next: `Send ${old} a write and a read`, busy: 'Sending the requests',
  }),
  (s, old) => ({
    title: s.requests.some(served) ? `${old} served a request` : `${old} serves neither the write nor the read`,
    body: [p(`A write needs a majority. A read needs a lease, which expires before the others can vote. ${old} has neither.`,
      !s.requests.some(served) && ' That prevents a split brain: a node may still claim to lead, but it cannot act on that.'),
      requests(s, old)],
    next: `Plug ${old} back in`, busy: 'Waiting for it to catch up',
  }),
  (s, old, next) => ({
    title: `${next} is in charge`,
    body: [s.old !== s.new && p(`${old} saw term ${fmt.count(s.new_term)}, which is higher than its own, and followed ${next}${s.undisturbed ? ' without a new election' : ''}.`),
      p(`It caught up from commit index ${fmt.count(s.commit_before)} to ${fmt.count(s.commit_after)} within ${millis(s.catch_up_ms)}. `,
        key(), ' reads ', h('code', s.value || 'nothing'), s.value === old ? '.' : `, so the writes sent to ${old} never took effect.`)],
    next: 'Replay the story',
  }),
];

const paused = (s) => ({
  title: 'The story is paused', next: 'Continue the story',
  body: p(s.outdated ? 'You have changed the cluster since the last step. The next step undoes your changes first.'
    : 'You were away, so the story has undone its changes to the cluster. The next step repeats them first.'),
});

const served = (r) => r.code === 'ok' || r.code === 'not-found';

function outcome(r) {
  if (!r.code) return [ui.badge('no response', 'warn'), ` within ${millis(r.took_ms)}`];
  return [ui.badge(r.code, served(r) ? 'bad' : 'ok'), ` in ${millis(r.took_ms)}`,
    served(r) && r.detail && `: ${r.detail}`, r.maybe_applied && ' (logged, not committed)'];
}

// requests lists the two rounds of a write and a read.
function requests(s, old) {
  const round = (pair) => [
    h('h3', `Sent ${millis(pair[0].after_ms)} after the cut, when ${old} ${pair[0].role === 'leader' ? 'still claimed to lead' : 'had stepped down'}`),
    pair.map((r) => h('.lab-request', { title: r.detail }, h('code', r.verb), h('span', outcome(r)))),
  ];
  return h('.lab-requests', round(s.requests.slice(0, 2)), round(s.requests.slice(2)));
}

export function story(s, step) {
  const isPaused = s.outdated || s.suspended;
  const chapter = { ...chapters[s.done](s, fmt.node(s.old), fmt.node(s.new)), ...isPaused && paused(s) };
  const last = chapters.length - 1;
  const progress = h('span.lab-progress', { role: 'img', 'aria-label': `Step ${s.done} of ${last}` },
    chapters.slice(1).map((_, i) => h('i', { class: i < s.done && 'done' })));
  return ui.card({ title: 'Guided story', controls: progress },
    h('.lab-story', { 'data-step': s.done },
      h('.lab-chapter', { 'aria-live': 'polite' }, h('p.lab-title', chapter.title), chapter.body,
        s.rearranged && !isPaused && h('p.muted', 'This step first undid your changes to the cluster.'),
        s.error && ui.notice('warn', s.error, ' Run it again.')),
      h('.row',
        h('button.button.primary', {
          type: 'button', 'aria-disabled': s.running > 0, onclick: () => s.running || step((s.done % last) + 1),
        }, s.running ? `${chapter.busy}…` : chapter.next),
        s.done + s.running > 0 && ui.button(s.done === last ? 'Finish' : 'Leave the story', () => step(0)))));
}
