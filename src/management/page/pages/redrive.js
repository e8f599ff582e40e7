// Redrives dead letters to their source queues, or moves them all to another queue. It uses the same shovel as `leveret redrive`.
import { path } from '../lib/api.js';
import { confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { number, plural } from '../lib/format.js';
import { trackTransfer, shovelDefaults } from '../lib/transfer.js';
import { badge, empty, link, to } from '../lib/components.js';
import { destinationField, requireQueue, queueHeader, mayPublish, queueTabHref } from '../lib/queue.js';
import { traceRoute } from '../lib/routing.js';
import { notLoaded } from '../lib/secondary.js';
import { deadLetterTarget } from '../lib/settings.js';
import { table } from '../lib/table.js';

/** @typedef {{ source: string, reasons: string, messages: number, exists: boolean }} SourceQueue */

/** @type {import('../lib/page.js').PageModule} */
export default { routes: { '#/queues/:vhost/:name/redrive': redrive } };

/** The number of messages to sample for the list of source queues. */
const SAMPLE_SIZE = 1000;

/** @param {import('../lib/page.js').Page} page */
function redrive(page) {
  const { vhost, name } = page.params;
  const transfer = trackTransfer(page, vhost, `redrive ${name}`);
  const ready = async () => (await page.api.get(path`queues/${vhost}/${name}`, { columns: 'messages_ready' })).messages_ready;
  /** The source queues of the sampled messages, or null until they are loaded. @type {SourceQueue[] | null} */
  let sources = null;
  let sampled = 0;
  /** This queue's own dead-letter queues. @type {string[] | undefined} */
  let targets;
  /** Messages that returned to this queue, by a redrive or from a retry queue, are live again. @param {SourceQueue} row */
  const isDead = ({ source, reasons }) => source !== '' && source !== name && !(reasons === 'expired' && targets?.includes(source));

  async function loadSources() {
    const { items } = await page.api.get(path`leveret/queues/${vhost}/${name}/messages`, { count: SAMPLE_SIZE, truncate: 0 });
    /** @type {Map<string, { reasons: Set<string>, messages: number }>} */
    const found = new Map();
    for (const { properties } of items) {
      const death = properties.headers?.['x-death']?.[0];
      const source = typeof death?.queue === 'string' ? death.queue : '';
      const one = found.get(source) ?? { reasons: new Set(), messages: 0 };
      if (death?.reason) one.reasons.add(death.reason);
      one.messages += 1;
      found.set(source, one);
    }
    const named = [...found.keys()].filter(Boolean).slice(0, 50);
    const pattern = `^(${named.map((one) => one.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&')).join('|')})$`;
    const query = { name: pattern, use_regex: true, columns: 'name', page: 1, page_size: 50 };
    const exists = named.length > 0 ? (await page.api.get(path`queues/${vhost}`, query)).items : [];
    sampled = items.length;
    return [...found].map(([source, { reasons, messages }]) => ({
      source,
      reasons: [...reasons].join(', '),
      messages,
      exists: exists.some((/** @type {QueueRow} */ one) => one.name === source),
    }));
  }

  const sourceTable = table(page, {
    id: 'homes',
    label: 'queues',
    search: false,
    key: (/** @type {SourceQueue} */ row) => row.source,
    columns: [
      {
        id: 'home',
        value: (row) => row.source,
        label: 'Source queue',
        show: ({ source, exists }) =>
          source === ''
            ? '(not dead-lettered)'
            : exists
              ? link(to.queue(vhost, source), source)
              : [source, ' ', badge('deleted', 'warn', 'This queue no longer exists, so a redrive leaves its messages here.')],
      },
      { id: 'reasons', label: 'Reason' },
      { id: 'messages', label: 'Messages', number: true },
    ],
  });

  const redriveForm = form({
    id: 'redrive',
    submit: 'Redrive…',
    keep: true,
    fields: [
      {
        name: 'where',
        label: 'Destination',
        kind: 'select',
        options: [
          ['home', 'Each message’s source queue'],
          ['queue', 'Another queue'],
        ],
      },
      destinationField(page, vhost, name, { when: ({ where }) => where === 'queue' }),
      {
        name: 'rate',
        label: 'Messages per second',
        kind: 'number',
        hint: 'Leave empty for no limit. A limit helps consumers keep up.',
        check: (rate) => (rate !== '' && rate < 1 ? 'The rate must be at least 1 message per second.' : undefined),
      },
    ],
    send: async ({ where, to: destination, rate }) => {
      if (where === 'queue') await requireQueue(page, vhost, destination);
      const count = await ready();
      const live = (sources ?? []).filter((row) => !isDead(row)).reduce((sum, row) => sum + row.messages, 0);
      if (count === undefined) throw new Error('The number of ready messages is unknown. Check that the queue is available.');
      if (count === 0) throw new Error('The queue has no ready messages.');
      const text =
        where === 'queue'
          ? [
              h('strong', plural(count, 'message')),
              ` in ${name} will be moved to ${destination}.`,
              live > 0 && ` This includes ${plural(live, 'live message')}.`,
            ]
          : [
              h('strong', plural(count, 'message')),
              ` in ${name} will be moved back to the queue that last dead-lettered each. Messages without a source queue stay here.`,
            ];
      const action = `Redrive ${plural(count, 'message')}`;
      if (
        !(await confirm({
          title: where === 'queue' ? `Move to ${destination}?` : 'Redrive to the source queues?',
          text: h('p', text),
          action,
        }))
      )
        return;
      await transfer.start({
        ...shovelDefaults(vhost, name),
        ...(where === 'queue' ? { 'dest-queue': destination } : { 'dest-original-queue': true }),
        ...(rate === '' ? {} : { rate }),
      });
    },
  });

  /** @param {number} count the number of ready messages */
  function contents(count) {
    if (!sources) return notLoaded();
    const messages = link(queueTabHref(vhost, name, 'messages'), plural(count, 'ready message'));
    const scope = sampled < count ? [`the first ${number(sampled)} of `, messages] : ['its ', messages];
    if (!sources.some(isDead))
      return h('div', { class: 'empty', 'data-testid': 'no-dead-letters' }, h('p', 'This queue has no dead letters among ', scope, '.'));
    return [h('p', { class: 'hint' }, 'Source queues of ', scope, ':'), sourceTable.show(sources), mayPublish(page, vhost) && redriveForm];
  }

  return async () => {
    if (!page.leveret)
      return [
        h('h1', 'Dead letters'),
        empty('This broker does not support redrive.', link(to.queue(vhost, name), `Move messages from ${name}`)),
      ];
    if (!page.user.can('policymaker')) return [h('h1', 'Dead letters'), empty('Redrive requires the policymaker or administrator tag.')];
    const [queue, { running, ran, summary, shown }] = await Promise.all([page.api.get(path`queues/${vhost}/${name}`), transfer.poll()]);
    if (running) sources = null;
    const outdated = !sources || sampled !== Math.min(queue.messages_ready, SAMPLE_SIZE);
    [targets] = await Promise.all([
      page.secondary('dead-letter queues', () => deadLetterQueues(page, queue)),
      !running && outdated && page.secondary('dead letters', async () => (sources = await loadSources())),
    ]);
    return [
      queueHeader(page, queue, 'redrive', `Dead letters: ${name}`),
      destination(queue, targets),
      shown,
      !running &&
        ran &&
        h(
          'div',
          { class: 'attention fine', role: 'status', 'data-testid': 'done' },
          h(
            'p',
            h('strong', summary || 'Redrive finished.'),
            queue.messages_ready > 0 &&
              ` ${plural(queue.messages_ready, 'message')} remaining: new arrivals, or messages without a source queue.`,
          ),
        ),
      !running &&
        h(
          'div',
          { class: 'card' },
          queue.messages_ready === 0 ? empty('This queue holds no dead letters.') : contents(queue.messages_ready),
        ),
    ];
  };
}

/**
 * The queues that can receive the dead letters of a queue.
 * @param {import('../lib/page.js').Page} page @param {QueueRow} queue @returns {Promise<string[]>}
 */
async function deadLetterQueues(page, queue) {
  const target = deadLetterTarget(queue);
  if (!target) return [];
  const { exchange, key } = target;
  if (exchange === '') return key ? [key] : [];
  const { queues } = await traceRoute(exchange, { key: key ?? '', headers: {} }, async (name) => {
    const at = path`exchanges/${queue.vhost}/${name}`;
    const found = await page.api.get(at).catch((error) => {
      if (error.status !== 404) throw error;
    });
    if (!found) return null;
    // The route may depend on each message's own routing key or headers. Then every binding is a candidate.
    const type = key === undefined || found.type === 'headers' ? 'fanout' : found.type;
    return { ...found, type, alternate: found.arguments?.['alternate-exchange'], bindings: await page.api.get(`${at}/bindings/source`) };
  });
  return [...queues.keys()];
}

/** Shows where a source queue sends its dead letters. @param {QueueRow} queue @param {string[] | undefined} targets */
function destination(queue, targets) {
  const target = deadLetterTarget(queue);
  if (!target) return false;
  const exchange = link(to.exchange(queue.vhost, target.exchange), target.exchange || '(AMQP default)');
  return h(
    'div',
    { class: 'attention fine', 'data-testid': 'dead-letter-queues' },
    targets?.length
      ? h(
          'p',
          'This queue sends its dead letters to ',
          targets.map((name, at) => [at > 0 && ', ', link(queueTabHref(queue.vhost, name, 'redrive'), name)]),
          '. Inspect and redrive them there.',
        )
      : h(
          'p',
          'This queue sends its dead letters to the exchange ',
          exchange,
          '.',
          targets && target.exchange !== '' && ' No queue receives them from it, so they are dropped.',
        ),
  );
}
