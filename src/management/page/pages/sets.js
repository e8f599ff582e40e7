// Broker sets, the Raft groups that hold the queues: their leaders, members, replication lag and load, and the controller's decisions.
import { h } from '../lib/dom.js';
import { age, bytes, date, number, rate } from '../lib/format.js';
import { outage } from '../lib/outage.js';
import { badge, empty, facts, link, meter, section, to } from '../lib/components.js';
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

/** The tone and the explanation of each state. @type {Record<string, [import('../lib/components.js').Tone, string]>} */
const STATES = {
  low_disk: ['warn', 'A member’s disk is over 80% full, so other broker sets are preferred.'],
  retiring: ['warn', 'Its queues are moving out, and it will then be removed.'],
  disk_alarm: ['bad', 'A member has a disk alarm, so publishers to this set are blocked.'],
  no_quorum: ['bad', 'Too few of its members are reachable for a quorum.'],
  unavailable: ['bad', 'It has no quorum. Queues that can fail over take new messages in other sets.'],
};

/** @type {Record<string, string>} */
const MODES = {
  on: 'on: the controller moves and spreads queues by load and disk space',
  advise: 'advise: the controller only reports what it would do',
  off: 'off: the controller does not move queues for load or disk space',
};

/** A broker set without a quorum is unavailable, whether or not the controller has marked it. @param {string} state */
const stateName = (state) => (state === 'no_quorum' ? 'unavailable' : state.replace('_', ' '));

/** @param {unknown} value */
const percent = (value) => (typeof value === 'number' ? `${value}%` : '–');

/** The lag of the slowest member, or undefined unless a leader reports the lag of all others. @param {SetStatus} set */
function lag(set) {
  // A former leader still reports the lag from its own term.
  if (!set.leader) return undefined;
  const followers = set.members.filter((one) => one.state !== 'leader');
  const lags = followers.map((one) => one.entries_behind ?? NaN);
  return lags.every(Number.isFinite) ? Math.max(0, ...lags) : undefined;
}

/** A member as a CSV export shows it. @param {MemberStatus} member */
const memberText = ({ node, state }) => `${node ?? '(removed node)'} (${state === 'away' ? 'unreachable' : state})`;

/** @param {MemberStatus} member */
function member({ node, state, entries_behind: behind, last_contact_ms: unreachableMs }) {
  const bad = state === 'away';
  const lagging = Number(behind) >= HIGH_LAG;
  const unreachable = Number(unreachableMs) > 0 ? `unreachable for ${age(unreachableMs)}` : 'unreachable';
  const words = [state === 'leader' ? '' : bad ? unreachable : state, Number(behind) > 0 && `${number(behind)} behind`].filter(Boolean);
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
    key: (/** @type {SetStatus} */ set) => String(set.id),
    columns: [
      { id: 'id', label: 'Set', show: (set) => (set.id === 0 ? 'Topology' : set.name) },
      {
        id: 'state',
        label: 'State',
        value: ({ state }) => state && stateName(state),
        show: ({ state }) => state && badge(stateName(state), ...(STATES[state] ?? [])),
      },
      { id: 'home_zone', label: 'Home zone', sparse: true },
      {
        id: 'leader',
        label: 'Leader',
        show: (set) => [
          set.leader
            ? link(to.node(set.leader), set.leader)
            : badge('no leader', 'bad', 'Its messages are unavailable until a quorum of its replicas is reachable.'),
          set.leader &&
            set.preferred_leader &&
            set.leader !== set.preferred_leader && [' ', badge('not preferred', '', `The preferred leader is ${set.preferred_leader}.`)],
        ],
      },
      {
        id: 'members',
        label: 'Members',
        fixed: false,
        value: (set) => set.members.map(memberText).join(', '),
        show: (set) => h('ul', set.members.map(member)),
      },
      {
        id: 'behind',
        label: 'Lag',
        title: 'Replication lag of the slowest replica, in log entries',
        number: true,
        value: lag,
      },
      { id: 'queues', label: 'Queues', number: true, show: (set) => (set.id === 0 ? '–' : number(set.queues)) },
      {
        id: 'load.utilisation',
        label: 'Utilisation',
        title: 'The average share of the time that the leader is busy, or of the configured capacity if that is higher',
        show: ({ load }) => (load ? meter(load.utilisation, 100, percent(load.utilisation), 'good', 'utilisation') : '–'),
      },
      { id: 'load.rate', label: 'Rate', title: 'Publishes and deliveries per second', number: true, format: rate },
      {
        id: 'load.commit_micros',
        label: 'Commit time',
        title: 'Mean time to write and sync log entries',
        number: true,
        format: (micros) => (typeof micros === 'number' ? `${(micros / 1000).toFixed(1)} ms` : '–'),
        hidden: true,
      },
      { id: 'load.message_bytes', label: 'Message bytes', number: true, format: bytes, hidden: true },
      { id: 'disk_used', label: 'Disk', title: 'Used share of the fullest member’s disk', number: true, format: percent },
      { id: 'log_bytes', label: 'Log size', title: 'Disk space used by the leader’s log', number: true, format: bytes },
      { id: 'disk_bytes.live', label: 'Live', title: 'The part of the log that live messages take', number: true, format: bytes },
      { id: 'disk_bytes.reclaimable', label: 'Reclaimable', title: 'The rest of the log', number: true, format: bytes },
      { id: 'term', label: 'Term', title: 'Raft term; increases with each leader election', number: true, hidden: true },
    ],
    empty: empty('There are no broker sets.', h('p', { class: 'hint' }, 'The first broker set is created with the first queue.')),
  });
  const scheduling = schedulingSections(page);
  return async () => {
    const [all, balance] = await Promise.all([
      page.api.get('leveret/sets'),
      page.secondary('scheduling', () => page.api.maybe('leveret/balance')),
    ]);

    return [
      h('h1', 'Broker Sets'),
      h(
        'p',
        { class: 'hint' },
        'A broker set is a Raft group that replicates many queues. ' +
          'The topology stores the definitions: exchanges, queues, users and policies.',
      ),
      outage([], all),
      sets.show(all),
      balance && scheduling(balance),
    ];
  };
}

/** Create it once per visit. The result renders the response of `leveret/balance`. @param {Page} page */
function schedulingSections(page) {
  const decisions = table(page, {
    id: 'decisions',
    label: 'decisions',
    key: (/** @type {Decision} */ decision) => String(decision.time),
    columns: [
      { id: 'time', label: 'Time', format: date },
      { id: 'text', label: 'Decision', fixed: false },
    ],
    empty: empty('The controller has made no decisions recently.'),
  });
  const pinned = table(page, {
    id: 'pinned',
    label: 'pinned queues',
    columns: [
      { id: 'vhost', label: 'Virtual host' },
      { id: 'name', label: 'Name', show: (/** @type {PinnedQueue} */ queue) => link(to.queue(queue.vhost, queue.name), queue.name) },
      { id: 'sets', label: 'Broker sets', value: (queue) => queue.sets.join(', ') },
    ],
  });
  return (/** @type {BalanceReport} */ balance) => [
    section('scheduling', 'Scheduling', [
      facts([
        ['Mode', MODES[String(balance.mode)] ?? 'unknown'],
        ['Waiting because', balance.waiting, 'Until this changes, the controller moves no queue for its load.'],
      ]),
      // Without a mode, the controller has not answered, so an empty list proves nothing.
      (String(balance.mode) in MODES || balance.decisions.length > 0) && decisions.show([...balance.decisions].reverse()),
    ]),
    balance.pinned.length > 0 && section('pinned', 'Pinned queues', pinned.show(balance.pinned), { count: balance.pinned.length }),
  ];
}
