// usage: node client.js ENDPOINT BASE. Prints each call of npm's etcd3 and its result.
// The store starts at revision BASE + 1.
const { once } = require('node:events');
const { Etcd3 } = require('etcd3');

const c = new Etcd3({ hosts: process.argv[2] });
const B = Number(process.argv[3]);
let lease;

// events returns the first events of a watch, both historical and caused by act.
async function events(builder, count, act = () => {}) {
  const seen = [];
  const watcher = builder.watcher();
  const all = new Promise((resolve, reject) => {
    watcher.on('data', (r) => seen.push(...r.events) >= count && resolve()).on('error', reject);
  });
  await Promise.all([all, once(watcher, 'connected').then(act)]);
  await watcher.cancel();
  return seen;
}

async function election() {
  const chair = c.election('chair');
  const ann = chair.campaign('ann');
  await once(ann, 'elected');
  const observer = await chair.observe();
  const first = observer.leader();
  const bob = chair.campaign('bob');
  const next = new Promise((resolve) => observer.on('change', (name) => name === 'bob' && resolve(name)));
  await Promise.all([once(bob, 'elected'), ann.resign()]);
  const second = await next;
  await observer.cancel();
  await bob.resign();
  return [first, second];
}

const add = () => c.stm({ retries: 100 }).transact(async (tx) =>
  tx.put('sum').value((await tx.get('sum').number()) + 1));

const steps = [
  () => c.get('a').exec(),
  () => c.put('a').value('1'),
  () => c.put('a').value('2').getPrevious(),
  () => c.put('a').touch(),
  async () => { for (const [k, v] of ['x3', 'y1', 'z2']) await c.namespace('p/').put(k).value(v); },
  () => c.get('a').revision(B + 2).string(),
  () => c.get('a').revision(B + 99).string(),
  () => c.getAll().prefix('p/').sort('Value', 'Descend').limit(2).exec(),
  () => c.getAll().minModRevision(B + 6).keys(),
  () => c.getAll().count(),
  () => c.if('a', 'Value', '==', '2').and('b', 'Create', '==', 0).then(c.put('b').value(1), c.get('a')).commit(),
  () => c.if('a', 'Version', '>', 9).else(c.delete().key('b')).commit(),
  () => c.if('a', 'Version', '>', 0).then(c.put('b').value(1), c.put('b').value(2)).commit(),
  () => c.put('').value('1'),
  () => c.put('large').value('x'.repeat(1600000)),
  () => c.put('a').value('1').lease('5'),
  () => events(c.watch().key('a').startRevision(`${B + 1}`).withPreviousKV(), 3),
  () => events(c.watch().prefix('p/').only('delete'), 3, () => c.delete().prefix('p/').exec()),
  () => (lease = c.lease(600)).put('leased').value('1'),
  () => lease.keepaliveOnce(),
  async () => [await lease.revoke(), await c.get('leased').exists()],
  () => events(c.watch().key('brief'), 2, () => c.lease(1, { autoKeepAlive: false }).put('brief').value(1).exec()),
  async () => {
    const lost = once(lease = c.lease(3), 'lost');
    await once(lease, 'keepaliveSucceeded');
    await c.leaseClient.leaseRevoke({ ID: await lease.grant() });
    return (await lost)[0].constructor.name;
  },
  () => c.lock('l').do(() => c.lock('l').acquire().catch((e) => e.constructor.name)),
  () => c.lock('l').do(() => 'free again'),
  async () => { await Promise.all([add(), add(), add(), add()]); return c.get('sum').number(); },
  () => c.kv.compact({ revision: B + 5 }),
  () => events(c.watch().key('a').startRevision(`${B + 2}`), 1),
  async () => (await c.maintenance.status()).version,
  async () => (await c.cluster.memberList({})).members[0].clientURLs,
  () => c.getRoles(),
  election,
];

(async () => {
  const text = (_, v) => (v?.type === 'Buffer' ? Buffer.from(v.data).toString() : v);
  for (const step of steps) {
    console.log('$', String(step).split('\n', 2).join(''));
    try {
      console.log(JSON.stringify(await step(), text));
    } catch (e) {
      console.log(e.constructor.name, e.message);
    }
  }
  c.close();
  process.exit(0);
})();
