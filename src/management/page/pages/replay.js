// Replays a stream from a given time into a queue or exchange, with an optional filter and rate limit.
import { path } from '../lib/api.js';
import { confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { trackTransfer, shovelDefaults } from '../lib/transfer.js';
import { describeCount } from '../lib/moves.js';
import { empty } from '../lib/components.js';
import { destinationField, requireQueue, queueHeader } from '../lib/queue.js';
import { suggestNames } from '../lib/permissions.js';
import { TIME_HINT, toApiTime } from '../lib/time-input.js';

/** @type {import('../lib/page.js').PageModule} */
export default { routes: { '#/queues/:vhost/:name/replay': replay } };

/** The time limit for counting matches before the confirmation dialog, ms. */
const COUNT_TIME_LIMIT = 3000;
/** Each filter: its key in the message browser, its key in a shovel, its label and its hint. @type {[string, string, string, string][]} */
const FILTERS = [
  ['routing_key', 'routing-key', 'Routing key', 'Optional filter: a pattern such as order.#'],
  ['header', 'header', 'Header', 'Optional filter: name=value'],
  ['text', 'text', 'Payload contains', 'Optional filter: text that the payload must contain'],
];

/** Converts a start time to seconds before now, for use as a stream offset. @param {string} since in the API's time format */
function secondsAgo(since) {
  const units = { s: 1, m: 60, h: 3600, d: 86_400 };
  const ago = /^(?:\d+[smhd])+$/.test(since)
    ? [...since.matchAll(/(\d+)([smhd])/g)].reduce((sum, [, count, unit]) => sum + Number(count) * units[/** @type {'s'} */ (unit)], 0)
    : (Date.now() - Number(since)) / 1000;
  if (!(ago >= 0)) throw new Error(`The start time must be in the past. ${TIME_HINT}`);
  return Math.max(1, Math.ceil(ago));
}

/** @param {import('../lib/page.js').Page} page */
function replay(page) {
  const { vhost, name } = page.params;
  const transfer = trackTransfer(page, vhost, `replay ${name}`);

  /** Returns the number of messages that would be replayed, as text. @param {import('../lib/api.js').Query} filters */
  async function countMatches(filters) {
    const startedAt = Date.now();
    for (let [skip, sum] = [0, 0]; ;) {
      const query = { ...filters, count: 1000, skip, truncate: 0 };
      const { items, next } = await page.api.get(path`leveret/queues/${vhost}/${name}/messages`, query);
      sum += items.length;
      if (next === null || Date.now() - startedAt > COUNT_TIME_LIMIT) return describeCount(sum, next === null);
      skip = next;
    }
  }

  const replayForm = form({
    id: 'replay',
    submit: 'Replay…',
    keep: true,
    fields: [
      { name: 'since', label: 'Published since', value: '1h', hint: `${TIME_HINT} Leave empty to replay the whole stream.` },
      {
        name: 'where',
        label: 'Send copies to',
        kind: 'select',
        options: [
          ['queue', 'A queue'],
          ['exchange', 'An exchange, keeping the routing keys'],
        ],
      },
      destinationField(page, vhost, name, { when: ({ where }) => where === 'queue' }),
      {
        name: 'exchange',
        label: 'Exchange',
        required: true,
        suggest: suggestNames(page, path`exchanges/${vhost}`),
        when: ({ where }) => where === 'exchange',
      },
      ...FILTERS.map(([id, , label, hint]) => ({ name: id, label, hint })),
      {
        name: 'rate',
        label: 'Messages per second',
        kind: 'number',
        hint: 'Maximum rate. Leave empty for no limit.',
        check: (rate) => (rate !== '' && rate < 1 ? 'The rate must be at least 1 message per second.' : undefined),
      },
    ],
    send: async ({ since, where, to, exchange, rate, ...typed }) => {
      const from = since.trim() === '' ? undefined : toApiTime(since);
      const offset = from === undefined ? 'first' : `${secondsAgo(from)}s`;
      if (where === 'queue') await requireQueue(page, vhost, to);
      else await page.api.get(path`exchanges/${vhost}/${exchange}`, { columns: 'name' });
      const activeFilters = FILTERS.filter(([id]) => typed[id]);
      const countText = await countMatches({ since: from, ...Object.fromEntries(activeFilters.map(([id]) => [id, typed[id]])) });
      const target = where === 'queue' ? to : `the exchange ${exchange}`;
      const text = [h('p', h('strong', countText), ` will be copied to ${target}.`), h('p', `${name} is not changed.`)];
      if (!(await confirm({ title: `Replay into ${target}?`, text, action: 'Replay' }))) return;
      await transfer.start({
        ...shovelDefaults(vhost, name),
        'src-consumer-args': { 'x-stream-offset': offset },
        ...(where === 'queue' ? { 'dest-queue': to } : { 'dest-exchange': exchange }),
        ...(activeFilters.length > 0 ? { filter: Object.fromEntries(activeFilters.map(([id, key]) => [key, typed[id]])) } : {}),
        ...(rate === '' ? {} : { rate }),
      });
    },
  });

  return async () => {
    if (!page.leveret || !page.user.can('policymaker'))
      return [h('h1', 'Replay'), empty('Replay requires a Leveret broker and the policymaker or administrator tag.')];
    const [queue, { running, summary, shown }] = await Promise.all([
      page.api.get(path`queues/${vhost}/${name}`, { columns: 'name,vhost,type,messages' }),
      transfer.poll(),
    ]);
    return [
      queueHeader(page, queue, 'replay', `Replay ${name}`),
      shown,
      summary && h('div', { class: 'attention fine', role: 'status', 'data-testid': 'replayed' }, h('p', h('strong', summary))),
      !running && h('div', { class: 'card' }, queue.messages === 0 ? empty('The stream is empty.') : replayForm),
    ];
  };
}
