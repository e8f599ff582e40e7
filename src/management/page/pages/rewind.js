// Rewinds a queue, so that consumed messages are delivered again. The user always sees a preview first.
import { path } from '../lib/api.js';
import { act, confirm, toast } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { age, bytes, date, number, plural, storedMessages } from '../lib/format.js';
import { trackTransfer } from '../lib/transfer.js';
import { empty, facts, link, section } from '../lib/components.js';
import { destinationField, requireQueue, queueHeader, queueTabHref } from '../lib/queue.js';
import { effective } from '../lib/settings.js';
import { TIME_HINT, toApiTime } from '../lib/time-input.js';

/** @type {import('../lib/page.js').PageModule} */
export default { routes: { '#/queues/:vhost/:name/rewind': rewind } };

/** “29 messages (4 KiB), published from … to …,” @param {RewindResult} rewound */
const describeRewound = (rewound) => [
  h('strong', plural(rewound.messages, 'message')),
  ` (${bytes(rewound.message_bytes)})`,
  // The response to an undo has no publish times.
  rewound.first_published_at !== null && `, published from ${date(rewound.first_published_at)} to ${date(rewound.last_published_at)},`,
];

/** @param {import('../lib/page.js').Page} page */
function rewind(page) {
  const { vhost, name } = page.params;
  /** @param {Record<string, unknown>} request @returns {Promise<RewindResult>} */
  const postRewind = (request) => page.api.post(path`leveret/queues/${vhost}/${name}/rewind`, request);
  /** The requested time, and the result of its dry run. @type {{ to: string, dryRun: RewindResult } | null} */
  let preview = null;
  /** The part of the last rewind that can still be undone, or undefined until it is loaded. @type {RewindResult | null | undefined} */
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
      { name: 'to', label: 'Time', required: true, hint: TIME_HINT, when: ({ ago }) => ago === '' },
    ],
    send: async ({ ago, to }) => {
      const since = ago || toApiTime(to);
      preview = { to: since, dryRun: await postRewind({ to: since, dry_run: true }) };
      page.refresh();
    },
  });

  const confirmRewind = async () => {
    if (!preview) return;
    const { to } = preview;
    // Repeat the dry run, because the preview may be stale.
    const dryRun = await postRewind({ to, dry_run: true });
    const text = [
      h('p', describeRewound(dryRun), ` will be requeued in ${name}.`),
      h('p', 'Consumers will receive and process them again, ahead of newer messages.'),
    ];
    preview.dryRun = dryRun;
    if (dryRun.messages === 0) return page.refresh();
    if (!(await confirm({ title: `Rewind ${name}?`, text, action: `Requeue ${plural(dryRun.messages, 'message')}` }))) return;
    const done = await postRewind({ to });
    toast(`${plural(done.messages, 'message')} requeued.`);
    preview = null;
    last = undefined;
    await page.refresh();
  };
  const undo = async () => {
    const dryRun = await postRewind({ undo: true, dry_run: true });
    if (dryRun.messages > 0) {
      const text = h(
        'p',
        describeRewound(dryRun),
        ' will be removed from the queue again. Messages delivered since the rewind are not affected.',
      );
      if (!(await confirm({ title: 'Undo the rewind?', text, action: `Remove ${plural(dryRun.messages, 'message')}` }))) return;
      toast(`${plural((await postRewind({ undo: true })).messages, 'message')} removed.`);
    }
    last = undefined;
    await page.refresh();
  };

  const transfer = trackTransfer(page, vhost, `rewind ${name}`);
  const replayForm = form({
    id: 'replay',
    submit: 'Replay…',
    keep: true,
    fields: [
      destinationField(page, vhost, name, { name: 'target' }),
      { name: 'since', label: 'Published since', value: '1h', required: true, hint: TIME_HINT },
      ...[
        ['routing_key', 'Routing key', 'Optional filter: a pattern such as order.#'],
        ['header', 'Header', 'Optional filter: name=value'],
        ['text', 'Payload contains', 'Optional filter: text that the payload must contain'],
      ].map(([key, label, hint]) => ({ name: key, label, hint })),
      { name: 'rate', label: 'Messages per second', kind: 'number', hint: 'Maximum rate. Leave empty for no limit.' },
    ],
    send: async ({ since, ...values }) => {
      await requireQueue(page, vhost, values.target);
      const request = { to: toApiTime(since), ...Object.fromEntries(Object.entries(values).filter(([, value]) => value !== '')) };
      const { messages_retained: retained } = await postRewind({ ...request, dry_run: true });
      const text = [
        h(
          'p',
          retained === undefined ? 'The retained messages' : h('strong', plural(retained, 'message')),
          ` will be scanned, and matches will be copied to ${values.target}.`,
        ),
        h('p', `${name} is not changed.`),
      ];
      if (!(await confirm({ title: `Replay into ${values.target}?`, text, action: 'Replay' }))) return;
      const { shovel } = await postRewind(request);
      transfer.follow(shovel);
    },
  });

  return async () => {
    if (!page.leveret) return [h('h1', 'Rewind'), empty('This broker does not support rewind.')];
    const [queue, { running, ran, summary, shown }] = await Promise.all([page.api.get(path`queues/${vhost}/${name}`), transfer.poll()]);
    const rewindWindow = effective(queue, { key: 'rewind', capped: true })?.value;
    const top = queueHeader(page, queue, 'rewind', `Rewind ${name}`);
    if (!rewindWindow)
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
      await page.secondary('the last rewind', async () => (last = await postRewind({ undo: true, dry_run: true }).catch(() => null)));
    const consumed = Math.max(0, queue.messages_retained - storedMessages(queue));
    return [
      top,
      last &&
        last.messages > 0 &&
        h(
          'div',
          { class: 'attention', 'data-testid': 'undoable' },
          h('p', 'Still waiting for delivery after the last rewind: ', describeRewound(last), '.'),
          h('div', { class: 'buttons' }, h('button', { onclick: () => act(undo), 'data-testid': 'undo' }, 'Undo the rewind…')),
        ),
      h(
        'div',
        { class: 'card' },
        facts([
          ['Rewind window', age(rewindWindow)],
          [
            'Retained',
            consumed > 0
              ? link(queueTabHref(vhost, name, 'messages', { state: 'consumed' }), plural(consumed, 'consumed message'))
              : Number.isNaN(consumed)
                ? 'unknown'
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
          preview.dryRun.messages === 0
            ? h('p', 'Nothing to rewind. Messages published since then are still queued, unacknowledged, or no longer retained.')
            : [
                h('p', describeRewound(preview.dryRun), ' would be requeued. Nothing has been changed yet.'),
                h(
                  'div',
                  { class: 'buttons' },
                  h('button', { class: 'danger', 'data-testid': 'rewind', onclick: () => act(confirmRewind) }, `Rewind ${name}…`),
                  link(
                    queueTabHref(vhost, name, 'messages', { state: 'consumed', since: preview.to === '0' ? '' : preview.to }),
                    'View these messages',
                  ),
                ),
              ],
        ),
      shown,
      !running &&
        ran &&
        h(
          'div',
          { class: 'attention fine', role: 'status', 'data-testid': 'replayed' },
          h('p', h('strong', 'Replay finished.'), summary && ` ${summary}`),
        ),
      page.user.can('policymaker') && !running && section('replay', 'Replay into another queue', replayForm, { open: false }),
    ];
  };
}
