// The outage banner: nodes that are down, and broker sets that have no leader.
import { h } from './dom.js';
import { plural } from './format.js';
import { badge, link, to } from './components.js';

/** A follower still names a leader that has just become unreachable. @param {any} set */
export const leaderless = (set) =>
  !set.leader || set.members.some((/** @type {any} */ member) => member.node === set.leader && member.state === 'away');

/** @param {any} set */
function consequence(set) {
  const reachable = set.members.filter((/** @type {any} */ member) => member.state !== 'away').length;
  const queues = plural(set.queues, 'queue');
  const effect =
    set.id === 0
      ? 'Queues, exchanges and users cannot be changed'
      : set.state === 'unavailable' && set.queues > 0
        ? `The messages of ${queues} are unavailable, and queues that can fail over take new messages in other sets`
        : `${queues} unavailable`;
  return `${effect}; ${reachable} of ${plural(set.members.length, 'replica')} reachable.`;
}

/**
 * Renders nothing while the cluster is healthy.
 * @param {any[]} [nodes] the response of `nodes`
 * @param {any[] | null} [sets] the response of `leveret/sets`
 */
export function outage(nodes = [], sets) {
  const withoutLeader = (sets ?? []).filter(leaderless);
  // Either response is enough to name the nodes.
  const unreachable = (sets ?? []).flatMap((set) => set.members).filter((member) => member.state === 'away' && member.node);
  const down = [
    ...new Set([...nodes.filter((node) => !node.running).map((node) => node.name), ...unreachable.map((member) => member.node)]),
  ];
  if (withoutLeader.length === 0 && down.length === 0) return false;
  return h(
    'section',
    { class: 'attention outage', 'aria-label': 'Outage', 'data-testid': 'outage' },
    h(
      'h2',
      withoutLeader.length > 0
        ? `Outage: ${plural(withoutLeader.length, 'broker set has', 'broker sets have')} no leader`
        : 'The cluster is degraded',
    ),
    down.length > 0 &&
      h(
        'p',
        { 'data-testid': 'nodes-down' },
        `${plural(down.length, 'node is', 'nodes are')} down or unreachable: `,
        down.map((name, at) => [at > 0 && ', ', link(to.node(name), name)]),
      ),
    withoutLeader.length > 0 && [
      h(
        'ul',
        { class: 'findings' },
        withoutLeader.map((set) =>
          h(
            'li',
            { key: set.id, 'data-testid': `leaderless-${set.id}` },
            badge('no leader', 'bad'),
            h('div', h('strong', link('#/sets', set.id === 0 ? 'Topology' : `Broker set ${set.id}`)), ' ', consequence(set)),
          ),
        ),
      ),
      h(
        'p',
        { class: 'hint' },
        'A broker set needs a majority of its replicas to elect a leader. Start the nodes that are down, or repair the network.',
      ),
    ],
  );
}
