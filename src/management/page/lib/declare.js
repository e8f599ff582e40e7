// The form that declares a queue or stream, with the arguments that each queue type supports.
import { path } from './api.js';
import { form } from './form.js';
import { link, to } from './components.js';

/** @typedef {import('./page.js').Page} Page */

const CLASSIC = 1;
const QUORUM = 2;
const STREAM = 4;
const QUEUE = CLASSIC | QUORUM;

/** @type {[number, import('./form.js').Argument][]} */
const ARGUMENTS = [
  [
    QUEUE,
    {
      key: 'x-expires',
      label: 'Auto expire',
      type: 'number',
      help: 'how long the queue can be unused before it is deleted, in milliseconds',
    },
  ],
  [
    QUEUE,
    { key: 'x-message-ttl', label: 'Message TTL', type: 'number', help: 'how long a message can stay in the queue, in milliseconds' },
  ],
  [
    QUEUE,
    {
      key: 'x-overflow',
      label: 'Overflow behaviour',
      value: 'reject-publish',
      help: 'drop-head, reject-publish or reject-publish-dlx, when the queue is full',
    },
  ],
  [
    QUEUE,
    {
      key: 'x-single-active-consumer',
      label: 'Single active consumer',
      type: 'boolean',
      help: 'delivers to one consumer at a time; the others are on standby',
    },
  ],
  [QUEUE, { key: 'x-dead-letter-exchange', label: 'Dead letter exchange', help: 'receives rejected and expired messages' }],
  [
    QUEUE,
    { key: 'x-dead-letter-routing-key', label: 'Dead letter routing key', help: 'replaces the routing key of dead-lettered messages' },
  ],
  [QUEUE, { key: 'x-max-length', label: 'Max length', type: 'number', help: 'maximum number of ready messages' }],
  [
    QUEUE | STREAM,
    { key: 'x-max-length-bytes', label: 'Max length bytes', type: 'number', help: 'maximum total body size of ready messages' },
  ],
  [
    QUORUM,
    {
      key: 'x-delivery-limit',
      label: 'Delivery limit',
      type: 'number',
      help: 'failed deliveries after which a message is dropped or dead-lettered; -1 for no limit',
    },
  ],
  [QUORUM, { key: 'x-quorum-initial-group-size', label: 'Initial cluster size', type: 'number', help: 'number of replicas' }],
  [QUORUM, { key: 'x-dead-letter-strategy', label: 'Dead letter strategy', value: 'at-least-once', help: 'at-most-once or at-least-once' }],
  [CLASSIC, { key: 'x-max-priority', label: 'Maximum priority', type: 'number', value: '10', help: 'the highest priority, up to 255' }],
  [STREAM, { key: 'x-max-age', label: 'Max time retention', value: '7D', help: 'a number followed by a unit: Y, M, D, h, m or s' }],
  [
    STREAM,
    { key: 'x-stream-max-segment-size-bytes', label: 'Max segment size in bytes', type: 'number', help: 'maximum size of a segment file' },
  ],
  [QUEUE | STREAM, { key: 'x-queue-leader-locator', label: 'Leader locator', value: 'balanced', help: 'client-local or balanced' }],
];

/** @param {number} kind */
const argumentsOf = (kind) => ARGUMENTS.filter(([kinds]) => kinds & kind).map(([, argument]) => argument);

export const streamArguments = () => argumentsOf(STREAM);

/** @param {Page} page */
export function addQueueForm(page) {
  /** @param {import('./form.js').Values} values */
  const kind = ({ type }) => ({ quorum: QUORUM, stream: STREAM })[/** @type {string} */ (type)] ?? CLASSIC;
  const nodes = [...new Set((page.overview.listeners ?? []).map((one) => one.node))];
  return form({
    id: 'add-queue',
    submit: 'Add queue',
    fields: [
      { name: 'vhost', label: 'Virtual host', kind: 'select', options: page.vhosts, value: page.vhost || page.vhosts[0] },
      {
        name: 'type',
        label: 'Type',
        kind: 'select',
        options: [
          ['', 'Default for virtual host'],
          ['classic', 'Classic'],
          ['quorum', 'Quorum'],
          ['stream', 'Stream'],
        ],
      },
      {
        name: 'name',
        label: 'Name',
        required: true,
        check: (name) => (new TextEncoder().encode(name).length > 255 ? 'The name must be at most 255 bytes long.' : undefined),
      },
      {
        name: 'durable',
        label: 'Durability',
        kind: 'select',
        options: [
          ['true', 'Durable'],
          ['false', 'Transient'],
        ],
        when: (values) => kind(values) === CLASSIC && values.type !== '',
      },
      {
        name: 'auto_delete',
        label: 'Auto delete',
        kind: 'select',
        options: [
          ['false', 'No'],
          ['true', 'Yes'],
        ],
        when: (values) => kind(values) === CLASSIC && values.type !== '',
        hint: 'Deletes the queue when its last consumer is cancelled.',
      },
      {
        name: 'node',
        label: 'Node',
        kind: 'select',
        options: [['', 'Any'], ...nodes],
        when: () => nodes.length > 1,
      },
      {
        name: 'arguments',
        label: 'Arguments',
        kind: 'arguments',
        hints: (values) => argumentsOf(kind(values)),
      },
    ],
    send: async ({ vhost, type, name, durable = 'true', auto_delete = 'false', node, arguments: declaredArguments }) => {
      const all = type ? { 'x-queue-type': type, ...declaredArguments } : declaredArguments;
      await page.api.put(path`queues/${vhost}/${name}`, {
        durable: durable === 'true',
        auto_delete: auto_delete === 'true',
        arguments: all,
        ...(node ? { node } : {}),
      });
      page.refresh();
      return ['Queue ', link(to.queue(vhost, name), name), ' added.'];
    },
  });
}
