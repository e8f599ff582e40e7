// Republishes copies of messages from a queue or stream to another queue or an exchange, with an optional rate limit.
import { path } from './api.js';
import { actEach, open } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { plural } from './format.js';
import { without } from './message.js';
import { destinationField, requireQueue } from './queue.js';

/**
 * @param {import('./page.js').Page} page
 * @param {{ vhost: string, name: string, loadFull: (item: BrowsedMessage) => Promise<BrowsedMessage> }} from
 *   `loadFull` reads a message with its full body
 * @returns {(items: BrowsedMessage[]) => Promise<boolean>} prompts for the destination, and resolves to true if all messages were copied
 */
export const messageCopier =
  (page, { vhost, name, loadFull }) =>
  async (items) => {
    const title = `Copy ${plural(items.length, 'message')}`;
    /** @type {import('./form.js').Values | undefined} */
    let destination;
    await open(title, (close) => [
      h('p', { class: 'hint' }, 'The originals stay in this queue. Timestamp headers are copied as numbers.'),
      form({
        id: 'copy',
        submit: title,
        cancel: close,
        fields: [
          {
            name: 'where',
            label: 'To',
            kind: 'select',
            options: [
              ['queue', 'A queue'],
              ['exchange', 'An exchange'],
            ],
          },
          destinationField(page, vhost, name, { when: ({ where }) => where === 'queue' }),
          { name: 'exchange', label: 'Exchange', required: true, when: ({ where }) => where === 'exchange' },
          {
            name: 'routing_key',
            label: 'Routing key',
            hint: 'Leave empty to keep each message’s routing key.',
            when: ({ where }) => where === 'exchange',
          },
          {
            name: 'rate',
            label: 'Messages per second',
            kind: 'number',
            hint: 'Maximum rate. Leave empty for no limit.',
            check: (rate) => (rate !== '' && rate < 1 ? 'The rate must be at least 1 message per second.' : undefined),
          },
        ],
        send: async (values) => {
          if (values.where === 'queue') await requireQueue(page, vhost, values.to);
          else await page.api.get(path`exchanges/${vhost}/${values.exchange}`);
          destination = values;
          close();
        },
      }),
    ]);
    if (!destination) return false;
    const { where, to, exchange, routing_key: key, rate } = destination;
    const target = where === 'queue' ? to : exchange;
    let due = Date.now();
    return actEach(
      items,
      async (item) => {
        if (rate !== '') {
          due = Math.max(due + 1000 / rate, Date.now());
          await new Promise((resolve) => setTimeout(resolve, due - Date.now()));
        }
        const { payload, payload_encoding, properties, routing_key } = await loadFull(item);
        const body = {
          routing_key: where === 'queue' ? to : key || routing_key,
          payload,
          payload_encoding,
          properties: without(properties, 'user_id'),
        };
        const { routed } = await page.api.post(path`exchanges/${vhost}/${where === 'queue' ? 'amq.default' : exchange}/publish`, body);
        if (!routed)
          throw new Error(
            where === 'queue'
              ? `Queue ${to} did not accept the message.`
              : `Exchange ${exchange} has no binding that matches “${body.routing_key}”.`,
          );
      },
      (count) => `${count} copied to ${target}.`,
      1,
    );
  };
