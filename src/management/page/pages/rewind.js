// Rewinds a queue, so that consumed messages are delivered again. The user always sees a preview first.
import { path } from '../lib/api.js';
import { act, confirm, toast } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { age, bytes, date, number, plural, stored } from '../lib/format.js';
import { journey } from '../lib/journey.js';
import { empty, facts, link, section } from '../lib/parts.js';
import { another, exists, head, part } from '../lib/queue.js';
import { effective } from '../lib/settings.js';
import { HINT, moment } from '../lib/when.js';

/** @typedef {{ messages: number, message_bytes: number, first_published_at: number | null, last_published_at: number | null }} Rewound */

/** @type {import('../lib/page.js').PageModule} */
export default { routes: { '#/queues/:vhost/:name/rewind': rewind } };

/** “29 messages (4 KiB), published from … to …,” @param {Rewound} rewound */
const told = (rewound) => [
  h('strong', plural(rewound.messages, 'message')),
  ` (${bytes(rewound.message_bytes)})`,
  // The response to an undo has no publish times.
  rewound.first_published_at !== null && `, published from ${date(rewound.first_published_at)} to ${date(rewound.last_published_at)},`,
];

/** @param {import('../lib/page.js').Page} page */
function rewind(page) {
  const { vhost, name } = page.params;
  /** @param {Record<string, any>} what @returns {Promise<Rewound>} */
  const ask = (what) => page.api.post(path`leveret/queues/${vhost}/${name}/rewind`, what);
  /** The requested time, and the result of its dry run. @type {{ to: string, would: Rewound } | null} */
  let preview = null;
  /** The part of the last rewind that can still be undone, or undefined until it is loaded. @type {Rewound | null | undefined} */
  let last;

  const choice = form({
    id: 'rewind',
    submit: 'Preview',
    keep: true,
    fields: [
      {
        name: 'ago',
        label: 'Published since',
        kind: 'select',
        value: '1h',
        options: [
          ['10m', 'Ten minutes ago'],
          ['1h', 'An hour ago'],
          ['1d', 'A day ago'],
          ['0', 'The oldest retained message'],
          ['', 'Another time…'],
        ],
      },
      { name: 'to', label: 'Time', required: true, hint: HINT, when: ({ ago }) => ago === '' },
    ],
    send: async ({ ago, to }) => {
      const since = ago || moment(to);
      preview = { to: since, would: await ask({ to: since, dry_run: true }) };
      page.refresh();
    },
  });

  const go = async () => {
    if (!preview) return;
    const { to } = preview;
    // Repeat the dry run, because the preview may be stale.
    const would = await ask({ to, dry_run: true });
    const text = [
      h('p', told(would), ` will be requeued in ${name}.`),
      h('p', 'Consumers will receive and process them again, ahead of newer messages.'),
    ];
    preview.would = would;
    if (would.messages === 0) return page.refresh();
    if (!(await confirm({ title: `Rewind ${name}?`, text, action: `Requeue ${plural(would.messages, 'message')}` }))) return;
    const done = await ask({ to });
    toast(`${plural(done.messages, 'message')} requeued.`);
    preview = null;
    last = undefined;
    await page.refresh();
  };
  const undo = async () => {
    const would = await ask({ undo: true, dry_run: true });
    if (would.messages > 0) {
      const text = h('p', told(would), ' will be removed from the queue again. Messages delivered since the rewind are not affected.');
      if (!(await confirm({ title: 'Undo the rewind?', text, action: `Remove ${plural(would.messages, 'message')}` }))) return;
      toast(`${plural((await ask({ undo: true })).messages, 'message')} removed.`);
    }
    last = undefined;
    await page.refresh();
  };

  const travel = journey(page, vhost, `rewind ${name}`);
  const elsewhere = form({
    id: 'replay',
    submit: 'Replay…',
    keep: true,
    fields: [
      another(page, vhost, name, { name: 'target' }),
      { name: 'since', label: 'Published since', value: '1h', required: true, hint: HINT },
      ...[
        ['routing_key', 'Routing key', 'Optional filter: a pattern such as order.#'],
        ['header', 'Header', 'Optional filter: name=value'],
        ['text', 'Payload contains', 'Optional filter: text that the payload must contain'],
      ].map(([key, label, hint]) => ({ name: key, label, hint })),
      { name: 'rate', label: 'Messages per second', kind: 'number', hint: 'Maximum rate. Leave empty for no limit.' },
    ],
    send: async ({ since, ...values }) => {
      await exists(page, vhost, values.target);
      const what = { to: moment(since), ...Object.fromEntries(Object.entries(values).filter(([, value]) => value !== '')) };
      const { messages_kept: kept } = /** @type {any} */ (await ask({ ...what, dry_run: true }));
      const text = [
        h(
          'p',
          kept === undefined ? 'The retained messages' : h('strong', plural(kept, 'message')),
          ` will be scanned, and matches will be copied to ${values.target}.`,
        ),
        h('p', `${name} is not changed.`),
      ];
      if (!(await confirm({ title: `Replay into ${values.target}?`, text, action: 'Replay' }))) return;
      const { shovel } = /** @type {any} */ (await ask(what));
      travel.follow(shovel);
    },
  });

  return async () => {
    if (!page.leveret) return [h('h1', 'Rewind'), empty('This broker does not support rewind.')];
    const [queue, { runs, ran, did, shown }] = await Promise.all([page.api.get(path`queues/${vhost}/${name}`), travel.look()]);
    const kept = effective(queue, { key: 'rewind', capped: true })?.value;
    const top = head(page, queue, 'rewind', `Rewind ${name}`);
    if (!kept)
      return [
        top,
        h(
          'div',
          { class: 'card' },
          empty(
            'This queue does not retain consumed messages.',
            h(
              'p',
              { class: 'hint' },
              'To enable rewind, set a rewind window in the queue’s settings, with the x-rewind argument, or with a policy. ' +
                'Only messages consumed after that are retained.',
            ),
            page.user.can('policymaker') && link('#/policies', 'Policies'),
          ),
        ),
      ];
    // Ignore errors here. A user without permission sees the error on trying to rewind.
    if (last === undefined)
      await page.secondary('the last rewind', async () => (last = await ask({ undo: true, dry_run: true }).catch(() => null)));
    const consumed = Math.max(0, queue.messages_kept - stored(queue));
    return [
      top,
      last &&
        last.messages > 0 &&
        h(
          'div',
          { class: 'attention', 'data-testid': 'undoable' },
          h('p', 'Still waiting for delivery after the last rewind: ', told(last), '.'),
          h('div', { class: 'buttons' }, h('button', { onclick: () => act(undo), 'data-testid': 'undo' }, 'Undo the rewind…')),
        ),
      h(
        'div',
        { class: 'card' },
        facts([
          ['Rewind window', age(kept)],
          [
            'Retained',
            consumed > 0
              ? link(part(vhost, name, 'messages', { state: 'consumed' }), plural(consumed, 'consumed message'))
              : 'no consumed messages',
          ],
          ['Queued', `${plural(queue.messages_ready, 'ready message')}, ${number(queue.messages_unacknowledged)} unacked`],
        ]),
        choice,
      ),
      preview &&
        h(
          'div',
          { class: 'attention', role: 'status', 'data-testid': 'preview' },
          preview.would.messages === 0
            ? h('p', 'Nothing to rewind. Messages published since then are still queued, unacknowledged, or no longer retained.')
            : [
                h('p', told(preview.would), ' would be requeued. Nothing has been changed yet.'),
                h(
                  'div',
                  { class: 'buttons' },
                  h('button', { class: 'danger', 'data-testid': 'rewind', onclick: () => act(go) }, `Rewind ${name}…`),
                  link(
                    part(vhost, name, 'messages', { state: 'consumed', since: preview.to === '0' ? '' : preview.to }),
                    'View these messages',
                  ),
                ),
              ],
        ),
      shown,
      !runs &&
        ran &&
        h(
          'div',
          { class: 'attention fine', role: 'status', 'data-testid': 'replayed' },
          h('p', h('strong', 'Replay finished.'), did && ` ${did}`),
        ),
      page.user.can('policymaker') && !runs && section('replay', 'Replay into another queue', elsewhere, { open: false }),
    ];
  };
}
