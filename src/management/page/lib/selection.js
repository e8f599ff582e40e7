// Actions on selected messages. The broker removes them from any position in the queue and leaves the other messages in place.
import { path } from './api.js';
import { confirm, open, toast } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { plural } from './format.js';
import { moveCounterField } from './transfer.js';
import { destinationField, requireQueue, mayPublish } from './queue.js';
import { deathHistory } from './viewer.js';

/** Whether the broker can remove this message individually, which requires its set and position. @param {BrowsedMessage} item */
export const isAddressable = (item) => item.set !== undefined;

/**
 * @param {import('./page.js').Page} page
 * @param {{ vhost: string, name: string, reload: () => void }} from `reload` loads the messages again
 */
export function selectionActions(page, { vhost, name, reload }) {
  /**
   * Applies an action and reports the result in toasts.
   * @param {BrowsedMessage[]} items
   * @param {Record<string, string | boolean>} request
   * @param {string} done
   */
  async function act(items, request, done) {
    const messages = items.map(({ set, position }) => ({ set, position }));
    /** @type {MessageActionResult} */
    const response = await page.api.post(path`leveret/queues/${vhost}/${name}/messages`, { ...request, messages });
    reload();
    if (response.done > 0) toast(`${plural(response.done, 'message')} ${done}.`);
    if (response.missing.length > 0) toast(`${plural(response.missing.length, 'message')} had already left the queue.`, 'bad');
    if (response.kept.length > 0)
      toast(`${plural(response.kept.length, 'message')} stayed in the queue: ${response.kept[0].reason}`, 'bad');
    return response.kept.length === 0;
  }

  /** Runs a button's action and shows any error in a toast. @param {() => Promise<unknown>} action */
  const reportErrors = async (action) => {
    try {
      return await action();
    } catch (error) {
      toast(/** @type {Error} */ (error).message, 'bad');
      return false;
    }
  };

  /** @param {BrowsedMessage[]} items */
  async function remove(items) {
    const countText = plural(items.length, 'message');
    const text = h(
      'p',
      h('strong', countText),
      ` will be permanently deleted from ${name}. Messages delivered to a consumer in the meantime are skipped.`,
    );
    if (!(await confirm({ title: `Delete ${countText}?`, text, action: `Delete ${countText}` }))) return false;
    return reportErrors(() => act(items, { action: 'delete' }, 'deleted'));
  }

  /** @param {BrowsedMessage[]} items */
  async function move(items) {
    const title = `Move ${plural(items.length, 'message')}`;
    let moved = false;
    await open(title, (close) => [
      form({
        id: 'move-chosen',
        submit: title,
        cancel: close,
        fields: [
          destinationField(page, vhost, name, { hint: 'Each message is removed from this queue after the destination has confirmed it.' }),
          moveCounterField(page),
        ],
        send: async ({ to, counted }) => {
          await requireQueue(page, vhost, to);
          const request = { action: 'move', exchange: '', routing_key: to, add_count_header: Boolean(counted) };
          moved = await act(items, request, `moved to ${to}`);
          close();
        },
      }),
    ]);
    return moved;
  }

  /** Redrives each message to the queue that last dead-lettered it. @param {BrowsedMessage[]} items */
  async function redrive(items) {
    /** @type {Map<string, BrowsedMessage[]>} */
    const bySourceQueue = new Map();
    for (const item of items) {
      const queue = deathHistory(item)[0]?.queue;
      if (typeof queue === 'string') bySourceQueue.set(queue, [...(bySourceQueue.get(queue) ?? []), item]);
    }
    const redrivable = [...bySourceQueue.values()].flat().length;
    if (redrivable === 0) {
      toast('None of the selected messages was dead-lettered, so they have no source queue.', 'bad');
      return false;
    }
    const text = [
      [...bySourceQueue].map(([queue, group]) => h('p', h('strong', plural(group.length, 'message')), ` to ${queue}`)),
      redrivable < items.length && h('p', `${plural(items.length - redrivable, 'message')} without a source queue will stay here.`),
    ];
    if (!(await confirm({ title: 'Redrive to the source queues?', text, action: `Redrive ${plural(redrivable, 'message')}` })))
      return false;
    return reportErrors(async () => {
      let all = true;
      for (const [queue, group] of bySourceQueue) {
        await requireQueue(page, vhost, queue);
        all = (await act(group, { action: 'move', exchange: '', routing_key: queue }, `redriven to ${queue}`)) && all;
      }
      return all;
    });
  }

  return {
    /** @type {import('./table.js').Action<BrowsedMessage>[]} */
    actions: [
      { label: 'Move…', run: move, allowed: () => mayPublish(page, vhost) },
      { label: 'Redrive…', run: redrive, allowed: () => mayPublish(page, vhost) },
      { label: 'Delete…', danger: true, run: remove },
    ],
    /** Deletes a message after its edited copy has been published. @param {BrowsedMessage} item */
    deleteOriginal: (item) => act([item], { action: 'delete' }, 'replaced'),
  };
}
