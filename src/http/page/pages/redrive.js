// Dead letters go home: each to the queue it died in, or all to another. A shovel does it, the one that `leveret redrive` makes.
import { path } from '../lib/api.js';
import { confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { number, plural } from '../lib/format.js';
import { journey, leaving } from '../lib/journey.js';
import { badge, empty, link, to } from '../lib/parts.js';
import { another, exists, head, part } from '../lib/queue.js';
import { notLoaded } from '../lib/secondary.js';
import { table } from '../lib/table.js';

/** @typedef {{ home: string, reasons: string, messages: number, there: boolean }} Home */

/** @type {import('../lib/page.js').PageModule} */
export default { routes: { '#/queues/:vhost/:name/redrive': redrive } };

/** So many are looked at to say where they would go. */
const LOOKED = 1000;

/** @param {import('../lib/page.js').Page} page */
function redrive(page) {
  const { vhost, name } = page.params;
  const travel = journey(page, vhost, `redrive ${name}`);
  const ready = async () => (await page.api.get(path`queues/${vhost}/${name}`, { columns: 'messages_ready' })).messages_ready ?? 0;
  /** Where the first would go; null until it was looked. @type {Home[] | null} */
  let homes = null;
  let looked = 0;

  async function survey() {
    const { items } = await page.api.get(path`leveret/queues/${vhost}/${name}/messages`, { count: LOOKED, truncate: 0 });
    /** @type {Map<string, { reasons: Set<string>, messages: number }>} */
    const found = new Map();
    for (const { properties } of items) {
      const death = properties.headers?.['x-death']?.[0];
      const home = typeof death?.queue === 'string' ? death.queue : '';
      const one = found.get(home) ?? { reasons: new Set(), messages: 0 };
      if (death?.reason) one.reasons.add(death.reason);
      one.messages += 1;
      found.set(home, one);
    }
    const named = [...found.keys()].filter(Boolean).slice(0, 50);
    const pattern = `^(${named.map((one) => one.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&')).join('|')})$`;
    const query = { name: pattern, use_regex: true, columns: 'name', page: 1, page_size: 50 };
    const there = named.length > 0 ? (await page.api.get(path`queues/${vhost}`, query)).items : [];
    looked = items.length;
    return [...found].map(([home, { reasons, messages }]) => ({
      home,
      reasons: [...reasons].join(', '),
      messages,
      there: there.some((/** @type {any} */ one) => one.name === home),
    }));
  }

  const places = table(page, {
    id: 'homes',
    label: 'queues',
    search: false,
    key: (row) => row.home,
    columns: [
      {
        id: 'home',
        label: 'Died in',
        show: ({ home, there }) =>
          home === ''
            ? 'nowhere: no dead letters'
            : there
              ? link(to.queue(vhost, home), home)
              : [home, ' ', badge('gone', 'warn', 'There is no such queue: its messages stay here.')],
      },
      { id: 'reasons', label: 'By' },
      { id: 'messages', label: 'Messages', number: true },
    ],
  });

  const start = form({
    id: 'redrive',
    submit: 'Send…',
    keep: true,
    fields: [
      {
        name: 'where',
        label: 'Send',
        kind: 'select',
        options: [
          ['home', 'Each to the queue it died in'],
          ['queue', 'All to another queue'],
        ],
      },
      another(page, vhost, name, { when: ({ where }) => where === 'queue' }),
      {
        name: 'rate',
        label: 'Messages a second',
        kind: 'number',
        hint: 'At most. Empty is as fast as it goes; slower lets consumers keep up.',
        check: (rate) => (rate !== '' && rate < 1 ? 'Messages a second is 1 or more.' : undefined),
      },
    ],
    send: async ({ where, to: destination, rate }) => {
      if (where === 'queue') await exists(page, vhost, destination);
      const count = await ready();
      if (count === 0) throw new Error('The queue has no ready message.');
      const text =
        where === 'queue'
          ? [h('strong', plural(count, 'message')), ` in ${name} go to ${destination}.`]
          : [h('strong', plural(count, 'message')), ` in ${name} go to the queue each died in last. Those without one stay here.`];
      const action = `Send ${plural(count, 'message')}`;
      if (!(await confirm({ title: where === 'queue' ? `Move to ${destination}?` : 'Send home?', text: h('p', text), action }))) return;
      await travel.begin({
        ...leaving(vhost, name),
        ...(where === 'queue' ? { 'dest-queue': destination } : { 'dest-home': true }),
        ...(rate === '' ? {} : { rate }),
      });
    },
  });

  return async () => {
    if (!page.leveret)
      return [h('h1', 'Dead letters'), empty('This broker sends none home.', link(to.queue(vhost, name), `Move messages of ${name}`))];
    if (!page.user.can('policymaker'))
      return [h('h1', 'Dead letters'), empty('Only policymakers and administrators may send messages on.')];
    const [queue, { runs, ran, did, shown }] = await Promise.all([
      page.api.get(path`queues/${vhost}/${name}`, { columns: 'name,vhost,type,messages_ready' }),
      travel.look(),
    ]);
    if (runs) homes = null;
    else if (!homes) await page.secondary('dead letters', async () => (homes = await survey()));
    return [
      head(page, queue, 'redrive', `Dead letters in ${name}`),
      shown,
      !runs &&
        ran &&
        h(
          'div',
          { class: 'attention fine', role: 'status', 'data-testid': 'done' },
          h(
            'p',
            h('strong', did || 'They are sent.'),
            queue.messages_ready > 0 && ` ${plural(queue.messages_ready, 'message')} came since, or found no queue, and are here.`,
          ),
        ),
      !runs &&
        h(
          'div',
          { class: 'card' },
          queue.messages_ready === 0
            ? empty('The queue is empty.', h('p', { class: 'hint' }, 'Nothing has died, or all went home.'))
            : !homes
              ? notLoaded()
              : [
                  h(
                    'p',
                    { class: 'hint' },
                    looked < queue.messages_ready ? `The first ${number(looked)} of ` : '',
                    link(part(vhost, name, 'messages'), plural(queue.messages_ready, 'ready message')),
                    looked < queue.messages_ready ? ' died in:' : ':',
                  ),
                  places.show(homes),
                  start,
                ],
        ),
    ];
  };
}
