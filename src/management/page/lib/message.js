// Displays and publishes messages in the format of the management API.
import { path } from './api.js';
import { toast } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { bytes } from './format.js';
import { args, badge, facts } from './components.js';
import { amqp10String, base64, bytesOf, gzip, pretty, textOf, gunzip } from './payload.js';
import { templates } from './templates.js';

/** Shows a message of `POST …/get` or of `leveret/…/messages`. @param {MessageRow} message @param {number | string} key */
export function messageCard(message, key) {
  const { headers, ...properties } = Array.isArray(message.properties) ? { headers: {} } : (message.properties ?? {});
  const { text, note } = readable(message);
  return h(
    'article',
    { class: 'message', key, 'data-testid': 'message' },
    facts([
      ['Exchange', message.exchange || '(AMQP default)'],
      ['Routing key', message.routing_key && h('code', message.routing_key)],
      ['Redelivered', message.redelivered && badge('yes', 'warn')],
      ['Properties', args(properties)],
      ['Headers', args(headers)],
      ['Payload', `${bytes(message.payload_bytes)}${note}`],
    ]),
    h('pre', { tabindex: 0 }, text),
  );
}

/** The payload, pretty-printed if it is JSON, and a note on its encoding. @param {MessageRow} message */
function readable(message) {
  const string = amqp10String(message);
  if (!string && message.payload_encoding === 'base64') return { text: message.payload, note: ', shown as base64' };
  const text = string ? new TextDecoder().decode(string) : message.payload;
  return { text: pretty(text) ?? text, note: string ? ', an AMQP 1.0 string' : '' };
}

/** @type {[string, string, ('string' | 'number')?][]} */
const PROPERTIES = [
  ['content_type', 'such as application/json'],
  ['content_encoding', 'such as gzip'],
  ['correlation_id', 'matches a reply to its request'],
  ['reply_to', 'the queue for replies'],
  ['expiration', 'message TTL in milliseconds'],
  ['message_id', 'message ID chosen by the application'],
  ['priority', '0 to 255; higher priorities are delivered first', 'number'],
  ['timestamp', 'Unix time in seconds', 'number'],
  ['type', 'message type chosen by the application'],
  ['user_id', 'must match the publishing user'],
  ['app_id', 'name of the publishing application'],
];

/**
 * Copies an object without the given keys. Republished messages omit `user_id`, because it must match the publishing user.
 * @template Value @param {Record<string, Value>} object
 * @param {...string} keys
 */
export const without = (object, ...keys) => Object.fromEntries(Object.entries(object).filter(([key]) => !keys.includes(key)));

/** Headers that the broker adds when it dead-letters or redelivers a message. */
const BROKER_HEADERS = /^x-(death|first-death-.*|last-death-.*|delivery-count|acquired-count)$/;

/** The headers that a message was published with. @param {Record<string, unknown>} [headers] */
export const publishedHeaders = (headers = {}) => Object.fromEntries(Object.entries(headers).filter(([key]) => !BROKER_HEADERS.test(key)));

/**
 * Converts a message to initial values for the publish form.
 * @param {MessageRow} message
 * @returns {Promise<Record<string, unknown>>}
 */
export async function toFormValues(message) {
  const { headers = {}, delivery_mode = 1, ...properties } = message.properties ?? {};
  const raw = bytesOf(message);
  const decompressed = await gunzip(raw);
  const text = textOf(decompressed ?? raw);
  return {
    payload: text ?? base64(raw),
    payload_encoding: text === null ? 'base64' : decompressed ? 'gzip' : 'string',
    delivery_mode: String(delivery_mode),
    headers: publishedHeaders(headers),
    properties: without(properties, 'user_id'),
  };
}

/**
 * The publish form. It publishes to an exchange, to `queue` if that is set, or to the user's choice of `targets` (exchange, routing key,
 * label).
 * @param {import('./page.js').Page} page
 * @param {{ vhost: string, exchange?: string, queue?: string, targets?: [string, string, string][], initial?: Record<string, any>, done?: ()
 *   => void, deleteOriginal?: () => Promise<unknown> }} to `initial` holds the initial values; `done` closes the enclosing dialog;
 *   `deleteOriginal` deletes the message that the new one replaces
 */
export function publishForm(page, { vhost, exchange = 'amq.default', queue, targets, initial = {}, done, deleteOriginal }) {
  /** @param {import('./form.js').Values} values */
  const isOtherExchange = (values) => values.target === '';
  const hints = PROPERTIES.map(([key, help, type]) => ({ key, label: key, help, type }));
  return form({
    id: 'publish',
    submit: 'Publish message',
    keep: true,
    cancel: done,
    above: templates,
    fields: [
      ...(targets
        ? /** @type {import('./form.js').Field[]} */ ([
            {
              name: 'target',
              label: 'Send to',
              kind: 'select',
              options: [...targets.map(([to, key, label]) => [JSON.stringify([to, key]), label]), ['', 'Another exchange…']],
            },
            { name: 'exchange', label: 'Exchange', hint: 'Leave empty for the default exchange.', when: isOtherExchange },
            { name: 'routing_key', label: 'Routing key', when: isOtherExchange },
          ])
        : queue === undefined
          ? [{ name: 'routing_key', label: 'Routing key' }]
          : []),
      {
        name: 'delivery_mode',
        label: 'Delivery mode',
        kind: 'select',
        value: initial.delivery_mode ?? '2',
        options: [
          ['2', 'Persistent'],
          ['1', 'Non-persistent'],
        ],
      },
      { name: 'payload', label: 'Payload', kind: 'area', value: initial.payload },
      {
        name: 'payload_encoding',
        label: 'Payload encoding',
        kind: 'select',
        value: initial.payload_encoding,
        options: [
          ['string', 'String (default)'],
          ['base64', 'Base64'],
          ['gzip', 'String, compressed with gzip'],
        ],
      },
      { name: 'headers', label: 'Headers', kind: 'arguments', value: initial.headers },
      { name: 'properties', label: 'Properties', kind: 'arguments', value: initial.properties, hints: () => hints },
      ...(deleteOriginal
        ? /** @type {import('./form.js').Field[]} */ ([
            {
              name: 'old',
              label: 'Original message',
              kind: 'select',
              options: [
                ['stays', 'Keep it'],
                ['goes', 'Delete it after publishing'],
              ],
            },
          ])
        : []),
    ],
    send: async (values) => {
      const { delivery_mode, headers, properties } = values;
      const [to, routing_key] = values.target ? JSON.parse(values.target) : [values.exchange ?? exchange, values.routing_key ?? queue];
      const compress = values.payload_encoding === 'gzip';
      const body = {
        routing_key,
        payload: compress ? base64(await gzip(values.payload)) : values.payload,
        payload_encoding: compress ? 'base64' : values.payload_encoding,
        properties: { ...properties, delivery_mode: Number(delivery_mode), headers },
      };
      const { routed } = await page.api.post(path`exchanges/${vhost}/${to || 'amq.default'}/publish`, body);
      if (routed && values.old === 'goes') await deleteOriginal?.();
      done?.();
      page.refresh();
      if (routed) return 'Message published.';
      toast('Message published, but not routed: no binding matched.', 'bad');
    },
  });
}
