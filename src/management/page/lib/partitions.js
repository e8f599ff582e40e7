// A queue's partitions, and the notices that apply while one of them is in an unavailable broker set.
import { h } from './dom.js';
import { badge, facts, link, section } from './components.js';
import { staleNotice } from './outage.js';
import { table } from './table.js';

const PARTIAL = 'A partition is in an unavailable broker set, so its messages are not counted or their count is out of date.';
const STALE = 'The queue has no leader, so its figures come from a replica that may lack the latest changes.';

/** @type {Record<string, string>} */
const FAILOVER = {
  ordered: 'a new partition takes the publishes, and delivers after the old one',
  available: 'a new partition takes the publishes, and delivers at once',
  wait: 'publishers wait until the broker set returns',
};

/** @param {QueueMove} move */
const moveProgress = (move) => `to set ${move.to}, ${Math.floor((100 * move.copied_bytes) / Math.max(move.total_bytes, 1))}% copied`;

/** Marks a queue whose message counts are incomplete or may be out of date. @param {QueueRow} queue */
export const countsBadge = (queue) =>
  queue.counts_partial ? badge('partial counts', 'warn', PARTIAL) : queue.state === 'minority' && badge('may be stale', 'warn', STALE);

/** Warns if the figures of any of these queues come from a replica without a leader. @param {QueueRow[]} queues */
export const minorityNotice = (queues) =>
  queues.some((queue) => queue.state === 'minority') &&
  staleNotice('The figures may be out of date.', queues.length === 1 ? STALE : 'At least one of the queues has no leader.');

/** Explains why a queue's figures are unknown, incomplete or out of date. @param {QueueRow} queue */
export const countsNotice = (queue) =>
  queue.state === 'down'
    ? h('p', { role: 'status' }, h('strong', 'The figures are unknown. '), 'The queue, or one of its partitions, is unavailable.')
    : partialNotice(queue) || minorityNotice([queue]);

/** Explains incomplete counts and held messages. @param {QueueRow} queue */
const partialNotice = (queue) =>
  queue.counts_partial &&
  h(
    'p',
    { role: 'status', 'data-testid': 'partial' },
    h('strong', 'The message counts are partial. '),
    PARTIAL,
    queue.partitions?.some((part) => part.held) && ' To keep the order, new messages are held until that set returns.',
  );

/**
 * Create it once per visit. The result renders nothing for a queue that is not in a broker set.
 * @param {import('./page.js').Page} page
 */
export function partitionsSection(page) {
  const parts = table(page, {
    id: 'partitions',
    label: 'partitions',
    search: false,
    key: (/** @type {Partition} */ part) => String(part.set),
    columns: [
      {
        id: 'set',
        label: 'Broker set',
        show: (part) => (page.user.can('monitoring') ? link('#/sets', `set ${part.set}`) : `set ${part.set}`),
      },
      {
        id: 'state',
        label: 'State',
        title:
          'An active partition takes new messages. A draining one is removed when it is empty. An incoming one is about to become active',
        show: (part) => [
          (part.available || part.state !== 'active') && badge(part.state),
          !part.available && badge('unavailable', 'bad', 'Its broker set has no quorum.'),
          part.held && badge('held', 'warn', 'It delivers when the older partitions have drained.'),
        ],
      },
      { id: 'messages', label: 'Messages', number: true },
    ],
  });
  return (/** @type {QueueRow} */ queue) =>
    queue.partitions?.length > 0 &&
    section(
      'queue-partitions',
      'Partitions',
      [
        parts.show(queue.partitions),
        facts([
          [
            'Placement',
            queue.pinned ? 'pinned by an operator' : 'automatic',
            'The controller does not move a pinned queue for load or disk space. The command “leveret cluster release” removes the pin.',
          ],
          ['Home zone', queue.home_zone, 'The controller keeps the queue in the broker sets of this zone, if it can.'],
          ['Move', queue.move && moveProgress(queue.move), 'To cancel it, move the queue to its present broker set.'],
          ['Failover', `${queue.failover}: ${FAILOVER[queue.failover]}`, 'What happens when its broker set loses its quorum.'],
        ]),
      ],
      { count: queue.partitions.length },
    );
}
