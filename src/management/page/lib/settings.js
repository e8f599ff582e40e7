// A queue's settings: the values in effect, where each comes from, and the dialog that edits them.
import { path } from './api.js';
import { open } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { age, number } from './format.js';
import { facts, link, section, to } from './components.js';
import { destinationField, requireQueue } from './queue.js';

/** @typedef {import('./page.js').Page} Page */

const DEAD_LETTER_QUEUE = 'dead-letter-queue';

/** The numeric settings. Of a `capped` one and the policy key of the same name, the lower applies. */
const NUMBERS = [
  {
    key: 'visibility-timeout',
    label: 'Visibility timeout',
    unset: 'not set',
    help: 'How long a consumer can hold a message without acknowledging it. After that, the message is delivered again. Up to 12 hours.',
  },
  {
    key: 'retention',
    label: 'Retention',
    unset: 'not set',
    capped: true,
    help: 'How long a message is stored, whether it was consumed or not. From 60 seconds to 15 days.',
  },
  {
    key: 'rewind',
    label: 'Rewind window',
    unset: 'off',
    capped: true,
    help: 'How long consumed messages are retained for a rewind. No longer than the retention.',
  },
  {
    key: 'delay',
    label: 'Delivery delay',
    unset: 'none',
    help: 'Default delay of messages sent through the HTTP queue APIs, such as SQS. AMQP publishers use the x-delay header instead.',
  },
  {
    key: 'receive-limit',
    label: 'Receive limit',
    unset: 'none',
    capped: true,
    count: true,
    help: 'How many times a message can be received over HTTP before it is dead-lettered. From 1 to 1,000.',
  },
];
const DEAD_LETTER_HELP = 'Receives the messages that this queue dead-letters. It takes precedence over a dead letter exchange.';

/** The value in effect and its origin, if there is one. @param {QueueRow} queue @param {{ key: string, capped?: boolean }} setting */
export function effective(queue, { key, capped }) {
  const own = queue.settings?.[key] ?? queue.arguments?.[`x-${key}`];
  const policy = capped ? queue.effective_policy_definition?.[key] : undefined;
  if (policy !== undefined && (own === undefined || policy < own)) return { value: policy, origin: 'policy' };
  return own === undefined ? undefined : { value: own, origin: queue.settings?.[key] === undefined ? 'argument' : 'setting' };
}

/**
 * The exchange and routing key of a queue's dead letters, if it has any.
 * @param {QueueRow} queue @returns {{ exchange: string, key?: string } | undefined}
 */
export function deadLetterTarget(queue) {
  const own = queue.settings?.[DEAD_LETTER_QUEUE];
  if (own !== undefined) return { exchange: '', key: own };
  /** @param {string} key */
  const declared = (key) => queue.arguments?.[`x-${key}`] ?? queue.effective_policy_definition?.[key];
  const exchange = declared('dead-letter-exchange');
  return exchange === undefined ? undefined : { exchange, key: declared('dead-letter-routing-key') };
}

/** @param {QueueRow} queue */
function deadLetters(queue) {
  const target = deadLetterTarget(queue);
  if (!target) return 'none';
  const { exchange, key } = target;
  if (exchange === '' && key) return link(to.queue(queue.vhost, key), key);
  return ['through exchange ', link(to.exchange(queue.vhost, exchange), exchange || '(AMQP default)'), key && `, routing key ${key}`];
}

/** The section on a queue's page. Streams, and queues of other brokers, have none. @param {Page} page @param {QueueRow} queue */
export function settings(page, queue) {
  if (!queue.settings || queue.type === 'stream') return false;
  /** @type {import('./components.js').Fact[]} */
  const rows = NUMBERS.map((setting) => {
    const found = effective(queue, setting);
    const text = found && [(setting.count ? number : age)(found.value), h('span', { class: 'hint' }, ` (${found.origin})`)];
    return [setting.label, text ?? setting.unset, setting.help];
  });
  rows.push(['Dead-letter queue', deadLetters(queue), DEAD_LETTER_HELP]);
  return section('queue-settings', 'Settings', [
    h('div', { class: 'columns' }, facts(rows.slice(0, 3)), facts(rows.slice(3))),
    page.may('configure', queue.vhost, queue.name) &&
      h('div', { class: 'buttons' }, h('button', { 'data-testid': 'edit-settings', onclick: () => edit(page, queue) }, 'Edit settings…')),
  ]);
}

/** @param {Page} page @param {QueueRow} queue */
function edit(page, { vhost, name, settings: before }) {
  open(`Settings of ${name}`, (close) => [
    h('p', { class: 'hint' }, 'A setting overrides the queue argument of the same name. Clear a field to remove the setting.'),
    form({
      id: 'settings',
      submit: 'Save',
      cancel: close,
      fields: [
        ...NUMBERS.map(({ key, label, help, count }) => ({
          name: key,
          label: count ? label : `${label} (ms)`,
          kind: /** @type {const} */ ('number'),
          value: String(before[key] ?? ''),
          hint: help,
        })),
        destinationField(page, vhost, name, {
          name: DEAD_LETTER_QUEUE,
          label: 'Dead-letter queue',
          required: false,
          value: before[DEAD_LETTER_QUEUE],
          hint: `${DEAD_LETTER_HELP} Expired messages are dropped, unless dead-letter-after is set through the API.`,
        }),
      ],
      send: async (values) => {
        // Only changed fields are sent, so that another user's change to the rest stays.
        const changed = Object.entries(values).filter(([key, value]) => value !== (before[key] ?? ''));
        const next = Object.fromEntries(changed.map(([key, value]) => [key, value === '' ? null : value]));
        if (next[DEAD_LETTER_QUEUE]) await requireQueue(page, vhost, next[DEAD_LETTER_QUEUE]);
        if (changed.length > 0) await page.api.put(path`leveret/queues/${vhost}/${name}/settings`, { settings: next });
        close();
        page.refresh();
        return 'Settings saved.';
      },
    }),
  ]);
}
