// Purging queues. A purge leaves delayed messages in place, so the dialog offers to delete them too.
import { path } from './api.js';
import { confirm } from './dialog.js';
import { h } from './dom.js';
import { countOf, plural, sum } from './format.js';
import { minorityNotice } from './partitions.js';

/** @typedef {import('./page.js').Page} Page */

/** Whether this is the holding queue of an `x-delayed-message` exchange. A purge removes all its messages. @param {QueueRow} queue */
const isHoldingQueue = (queue) => queue.name.startsWith('amq.delayed.');

/** Whether a purge would leave delayed messages in this queue. @param {QueueRow} queue */
const keepsDelayed = (queue) => queue.messages_delayed > 0 && !isHoldingQueue(queue);

/** @param {QueueRow} queue */
const hasGroups = (queue) => Boolean(queue.arguments?.['x-message-groups']);
const GROUPS_EXCEPTION = ', except those that SQS clients have received from a queue with message groups';

/** @param {QueueRow} queue */
const keepsDeadLetters = (queue) =>
  (queue.arguments?.['x-dead-letter-strategy'] ?? queue.effective_policy_definition?.['dead-letter-strategy']) === 'at-least-once';

/**
 * Asks the user to confirm a purge.
 * @param {QueueRow[]} queues
 * @param {{ title: string, names: string, action: string, type?: string }} question `names` lists the queues
 * @returns {Promise<{ delayed: boolean } | null>} whether to delete the delayed messages too, or null if the user cancelled
 */
export async function confirmPurge(queues, { names, ...question }) {
  const held = sum(queues.filter(isHoldingQueue).map((queue) => queue.messages_delayed));
  const optional = sum(queues.filter(keepsDelayed).map((queue) => queue.messages_delayed));
  const unacked = sum(queues.filter((queue) => !isHoldingQueue(queue)).map((queue) => queue.messages_unacknowledged));
  let delayed = false;
  /** @param {Event} event */
  const onchange = (event) => (delayed = /** @type {HTMLInputElement} */ (event.target).checked);
  const text = [
    h(
      'p',
      'This permanently deletes ',
      h('strong', countOf(sum(queues.map((queue) => queue.messages_ready)), 'ready message')),
      held !== 0 && [' and ', h('strong', countOf(held, 'delayed message'))],
      ` from ${names}.`,
    ),
    queues.some((queue) => queue.counts_partial) && h('p', 'The counts may leave out the messages in unavailable partitions.'),
    minorityNotice(queues),
    unacked > 0 &&
      h('p', `${plural(unacked, 'unacknowledged message')} will not be purged${queues.some(hasGroups) ? GROUPS_EXCEPTION : ''}.`),
    queues.some(keepsDeadLetters) && h('p', 'Dead letters that have not reached their target yet are deleted too.'),
    optional > 0 && [
      h(
        'label',
        { class: 'check' },
        h('input', { type: 'checkbox', 'data-testid': 'purge-delayed', onchange }),
        ` Also delete ${plural(optional, 'delayed message')}`,
      ),
      h('p', { class: 'hint' }, 'Delayed messages that you keep are delivered when they are due.'),
    ],
  ];
  return (await confirm({ ...question, text })) ? { delayed } : null;
}

/** Purges a queue. @param {Page} page @param {QueueRow} queue @param {{ delayed: boolean }} choice */
export const purge = (page, queue, { delayed }) =>
  page.api.delete(path`queues/${queue.vhost}/${queue.name}/contents`, { delayed: (delayed && keepsDelayed(queue)) || undefined });
