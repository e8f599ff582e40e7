// Broker sets, the Raft groups that hold the queues: their leaders, members and replication lag.
import { h } from '../lib/dom.js';
import { age, bytes, number } from '../lib/format.js';
import { outage } from '../lib/outage.js';
import { badge, empty, link, to } from '../lib/components.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [
    { label: 'Broker Sets', href: '#/sets', group: 'Cluster', order: 20, tag: 'monitoring', leveret: true, path: () => 'leveret/sets' },
  ],
  routes: { '#/sets': list },
};

/** A follower that lags by this many log entries is highlighted. */
const HIGH_LAG = 1000;

/** The lag of the slowest reachable member. @param {any} set */
const lag = (set) => Math.max(0, ...set.members.map((/** @type {any} */ one) => one.entries_behind ?? 0));

/** @param {any} member */
function member({ node, state, entries_behind: behind, silent_ms: unreachableMs }) {
  const bad = state === 'away';
  const lagging = behind >= HIGH_LAG;
  const words = [
    state === 'leader' ? '' : bad ? 'down' : state,
    behind > 0 && `${number(behind)} behind`,
    bad && unreachableMs > 0 && `unreachable for ${age(unreachableMs)}`,
  ].filter(Boolean);
  return h(
    'li',
    { key: node ?? '' },
    node ? link(to.node(node), node) : '(removed node)',
    ' ',
    badge(
      state === 'leader' ? 'leader' : words.join(', '),
      bad ? 'bad' : lagging || state !== 'follower' ? (state === 'leader' ? 'good' : 'warn') : '',
    ),
  );
}

/** @param {Page} page */
function list(page) {
  const sets = table(page, {
    id: 'sets',
    label: 'broker sets',
    search: false,
    key: (set) => String(set.id),
    columns: [
      { id: 'id', label: 'Set', show: (set) => (set.id === 0 ? 'Topology' : set.name) },
      {
        id: 'leader',
        label: 'Leader',
        show: (set) => [
          set.leader
            ? link(to.node(set.leader), set.leader)
            : badge('no leader', 'bad', 'Its queues are unavailable until a majority of its replicas is running.'),
          set.leader &&
            set.preferred_leader &&
            set.leader !== set.preferred_leader && [' ', badge('not preferred', '', `The preferred leader is ${set.preferred_leader}.`)],
        ],
      },
      { id: 'members', label: 'Members', fixed: false, show: (set) => h('ul', set.members.map(member)) },
      {
        id: 'behind',
        label: 'Lag',
        title: 'Replication lag of the slowest replica, in log entries',
        number: true,
        value: lag,
      },
      { id: 'queues', label: 'Queues', number: true, show: (set) => (set.id === 0 ? '–' : number(set.queues)) },
      { id: 'log_bytes', label: 'Log size', title: 'Disk space used by the leader’s log', number: true, format: bytes },
      { id: 'term', label: 'Term', title: 'Raft term; increases with each leader election', number: true, hidden: true },
    ],
    empty: empty('There are no broker sets.', h('p', { class: 'hint' }, 'The first broker set is created with the first queue.')),
  });
  return async () => {
    const all = await page.api.get('leveret/sets');

    return [
      h('h1', 'Broker Sets'),
      h(
        'p',
        { class: 'hint' },
        'A broker set is a Raft group that replicates many queues. ' +
          'The topology set stores the definitions: exchanges, queues, users and policies.',
      ),
      outage([], all),
      sets.show(all),
    ];
  };
}
