// Moves the messages that match a filter, or redrives them to their source queues. A shovel scans all ready messages and leaves those that
// do not match.
import { open } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { plural } from './format.js';
import { moveCounterField, trackTransfer, shovelDefaults } from './transfer.js';
import { destinationField, requireQueue, mayPublish } from './queue.js';

/** Maps the message browser's filter names to the keys of a shovel filter. @type {Record<string, string>} */
const SHOVEL_FILTER_KEYS = {
  routing_key: 'routing-key',
  header: 'header',
  message_id: 'message-id',
  correlation_id: 'correlation-id',
  text: 'text',
};

/**
 * Create it once per visit.
 * @param {import('./page.js').Page} page
 * @param {{ vhost: string, name: string, filters: Record<string, string>, count: () => Promise<string> }} from `count` returns the number
 *   of matches as text
 */
export function filteredMove(page, { vhost, name, filters, count }) {
  const transfer = trackTransfer(page, vhost, `move ${name}`);
  const activeFilters = Object.entries(filters);

  async function openDialog() {
    const countText = await count();
    await open('Move messages', (close) => [
      h(
        'p',
        h('strong', countText),
        activeFilters.length > 0
          ? ' matching the filter will be moved. Other messages keep their order.'
          : ' will be moved out of this queue.',
      ),
      activeFilters.length > 0 && h('p', { class: 'hint' }, 'Consumers do not receive scanned messages until the scan has finished.'),
      form({
        id: 'move',
        submit: 'Move',
        danger: true,
        cancel: close,
        fields: [
          {
            name: 'where',
            label: 'Move',
            kind: 'select',
            options: [
              ['queue', 'To another queue'],
              ['home', 'Back to their source queues (redrive)'],
            ],
          },
          destinationField(page, vhost, name, { when: ({ where }) => where === 'queue' }),
          {
            name: 'rate',
            label: 'Messages per second',
            kind: 'number',
            hint: 'Maximum rate. Leave empty for no limit.',
            check: (rate) => (rate !== '' && rate < 1 ? 'The rate must be at least 1 message per second.' : undefined),
          },
          moveCounterField(page),
        ],
        send: async ({ where, to, rate, counted }) => {
          if (where === 'queue') await requireQueue(page, vhost, to);
          await transfer.start({
            ...shovelDefaults(vhost, name),
            ...(where === 'queue' ? { 'dest-queue': to } : { 'dest-original-queue': true }),
            ...(activeFilters.length > 0
              ? { filter: Object.fromEntries(activeFilters.map(([key, value]) => [SHOVEL_FILTER_KEYS[key], value])) }
              : {}),
            ...(rate === '' ? {} : { rate }),
            ...(counted ? { 'dest-add-count-header': true } : {}),
          });
          close();
        },
      }),
    ]);
  }

  return {
    openDialog,
    poll: transfer.poll,
    /** Whether the user can move these messages. A shovel cannot filter by time. */
    can: page.user.can('policymaker') && mayPublish(page, vhost) && activeFilters.every(([key]) => key in SHOVEL_FILTER_KEYS),
  };
}

/** “3 messages”, or “At least 3 messages” if the count is incomplete. @param {number} found @param {boolean} complete */
export const describeCount = (found, complete) => (complete ? plural(found, 'message') : `At least ${plural(found, 'message')}`);
