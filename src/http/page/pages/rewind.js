// A queue back in time: consumed messages come again. Nothing is done before the reader saw which.
import { path } from '../lib/api.js';
import { act, confirm, toast } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { age, bytes, date, number, plural } from '../lib/format.js';
import { journey } from '../lib/journey.js';
import { empty, facts, link, section } from '../lib/parts.js';
import { another, exists, head, part } from '../lib/queue.js';
import { HINT, moment } from '../lib/when.js';

/** @typedef {{ messages: number, message_bytes: number, first_published_at: number | null, last_published_at: number | null }} Rewound */

/** @type {import('../lib/page.js').PageModule} */
export default { routes: { '#/queues/:vhost/:name/rewind': rewind } };

/** “29 messages (4 KiB), published from … to …,” @param {Rewound} rewound */
const told = (rewound) => [
  h('strong', plural(rewound.messages, 'message')),
  ` (${bytes(rewound.message_bytes)})`,
  // An undo does not say it.
  rewound.first_published_at !== null && `, published from ${date(rewound.first_published_at)} to ${date(rewound.last_published_at)},`,
];

/** @param {import('../lib/page.js').Page} page */
function rewind(page) {
  const { vhost, name } = page.params;
  /** @param {Record<string, any>} what @returns {Promise<Rewound>} */
  const ask = (what) => page.api.post(path`leveret/queues/${vhost}/${name}/rewind`, what);
  /** What the reader asked about, and the answer. @type {{ to: string, would: Rewound } | null} */
  let preview = null;
  /** What can be taken back; undefined until it was asked. @type {Rewound | null | undefined} */
  let last;

  const choice = form({
    id: 'rewind',
    submit: 'Preview',
    keep: true,
    fields: [
      {
        name: 'ago',
        label: 'What came since',
        kind: 'select',
        value: '1h',
        options: [
          ['10m', 'Ten minutes ago'],
          ['1h', 'An hour ago'],
          ['1d', 'A day ago'],
          ['0', 'Ever: all that is kept'],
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
    // As it is now, not as it was at the preview.
    const would = await ask({ to, dry_run: true });
    const text = [
      h('p', told(would), ` become visible again in ${name}.`),
      h('p', 'Consumers get them before what is new, and do their work on them once more.'),
    ];
    preview.would = would;
    if (would.messages === 0) return page.refresh();
    if (!(await confirm({ title: `Rewind ${name}?`, text, action: `Bring back ${plural(would.messages, 'message')}` }))) return;
    const done = await ask({ to });
    toast(`${plural(done.messages, 'message')} came back.`);
    preview = null;
    last = undefined;
    await page.refresh();
  };
  const undo = async () => {
    const would = await ask({ undo: true, dry_run: true });
    if (would.messages > 0) {
      const text = h('p', told(would), ' are taken back. Those that consumers have got meanwhile are not.');
      if (!(await confirm({ title: 'Undo the rewind?', text, action: `Take back ${plural(would.messages, 'message')}` }))) return;
      toast(`${plural((await ask({ undo: true })).messages, 'message')} taken back.`);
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
      { name: 'since', label: 'What came since', value: '1h', required: true, hint: HINT },
      ...[
        ['routing_key', 'Routing key', 'Only these: a pattern such as order.#'],
        ['header', 'Header', 'Only these: name=value'],
        ['text', 'Text in the body', 'Only these'],
      ].map(([key, label, hint]) => ({ name: key, label, hint })),
      { name: 'rate', label: 'Messages a second', kind: 'number', hint: 'At most. Empty is as fast as it goes.' },
    ],
    send: async ({ since, ...values }) => {
      await exists(page, vhost, values.target);
      const what = { to: moment(since), ...Object.fromEntries(Object.entries(values).filter(([, value]) => value !== '')) };
      const { messages_kept: kept } = /** @type {any} */ (await ask({ ...what, dry_run: true }));
      const text = [
        h(
          'p',
          kept === undefined ? 'What is kept since then' : h('strong', plural(kept, 'message')),
          ` is looked at; copies of what fits go to ${values.target}.`,
        ),
        h('p', `${name} stays as it is.`),
      ];
      if (!(await confirm({ title: `Replay into ${values.target}?`, text, action: 'Replay' }))) return;
      const { shovel } = /** @type {any} */ (await ask(what));
      travel.follow(shovel);
    },
  });

  return async () => {
    if (!page.leveret) return [h('h1', 'Rewind'), empty('This broker keeps no consumed messages.')];
    const [queue, { runs, ran, did, shown }] = await Promise.all([page.api.get(path`queues/${vhost}/${name}`), travel.look()]);
    const kept = queue.arguments['x-rewind'] ?? queue.effective_policy_definition?.rewind;
    const top = head(page, queue, 'rewind', `Rewind ${name}`);
    if (!kept)
      return [
        top,
        h(
          'div',
          { class: 'card' },
          empty(
            'This queue does not keep what was consumed.',
            h(
              'p',
              { class: 'hint' },
              'Declare it with x-rewind, or give it a policy with rewind: milliseconds, 15 days at most. It keeps from then on.',
            ),
            page.user.can('policymaker') && link('#/policies', 'Policies'),
          ),
        ),
      ];
    // Who may not rewind is told when they try.
    if (last === undefined)
      await page.secondary('the last rewind', async () => (last = await ask({ undo: true, dry_run: true }).catch(() => null)));
    const consumed = Math.max(0, queue.messages_kept - queue.messages);
    return [
      top,
      last &&
        last.messages > 0 &&
        h(
          'div',
          { class: 'attention', 'data-testid': 'undoable' },
          h('p', 'The last rewind brought back ', told(last), ' that no consumer has got since.'),
          h('div', { class: 'buttons' }, h('button', { onclick: () => act(undo), 'data-testid': 'undo' }, 'Undo the rewind…')),
        ),
      h(
        'div',
        { class: 'card' },
        facts([
          ['Keeps what was consumed', `for ${age(kept)}`],
          [
            'Kept now',
            consumed > 0
              ? link(part(vhost, name, 'messages', { state: 'consumed' }), plural(consumed, 'consumed message'))
              : 'no consumed messages',
          ],
          ['Waiting now', `${plural(queue.messages_ready, 'ready message')}, ${number(queue.messages_unacknowledged)} unacked`],
        ]),
        choice,
      ),
      preview &&
        h(
          'div',
          { class: 'attention', role: 'status', 'data-testid': 'preview' },
          preview.would.messages === 0
            ? h('p', 'No message would come: what was published since then waits, is with consumers, or is no longer kept.')
            : [
                h('p', told(preview.would), ' would come again. Nothing is done yet.'),
                h(
                  'div',
                  { class: 'buttons' },
                  h('button', { class: 'danger', 'data-testid': 'rewind', onclick: () => act(go) }, `Rewind ${name}…`),
                  link(part(vhost, name, 'messages', { state: 'consumed', since: preview.to === '0' ? '' : preview.to }), 'Look at them'),
                ),
              ],
        ),
      shown,
      !runs &&
        ran &&
        h(
          'div',
          { class: 'attention fine', role: 'status', 'data-testid': 'replayed' },
          h('p', h('strong', 'The copies are there.'), did && ` ${did}`),
        ),
      page.user.can('policymaker') && !runs && section('replay', 'Replay into another queue', elsewhere, { open: false }),
    ];
  };
}
