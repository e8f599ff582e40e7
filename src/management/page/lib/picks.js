// Actions on selected messages. The broker removes them from any position in the queue and leaves the other messages in place.
import { path } from './api.js';
import { confirm, open, toast } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { plural } from './format.js';
import { counting } from './journey.js';
import { another, exists, mayPublish } from './queue.js';
import { deaths } from './viewer.js';

/** Whether the broker can remove this message individually, which requires its broker set and position. @param {any} item */
export const alone = (item) => item.set !== undefined;

/**
 * @param {import('./page.js').Page} page
 * @param {{ vhost: string, name: string, again: () => void }} from `reload` loads the messages again
 */
export function picks(page, { vhost, name, again }) {
  /**
   * Applies an action and reports the result in toasts.
   * @param {any[]} items
   * @param {Record<string, string | boolean>} what
   * @param {string} done
   */
  async function act(items, what, done) {
    const messages = items.map(({ set, position }) => ({ set, position }));
    const answer = await page.api.post(path`leveret/queues/${vhost}/${name}/messages`, { ...what, messages });
    again();
    if (answer.done > 0) toast(`${plural(answer.done, 'message')} ${done}.`);
    if (answer.missing.length > 0) toast(`${plural(answer.missing.length, 'message')} had already left the queue.`, 'bad');
    if (answer.kept.length > 0) toast(`${plural(answer.kept.length, 'message')} stayed in the queue: ${answer.kept[0].reason}`, 'bad');
    return answer.kept.length === 0;
  }

  /** Runs a button's action and shows any error in a toast. @param {() => Promise<unknown>} what */
  const said = async (what) => {
    try {
      return await what();
    } catch (error) {
      toast(/** @type {Error} */ (error).message, 'bad');
      return false;
    }
  };

  /** @param {any[]} items */
  async function remove(items) {
    const some = plural(items.length, 'message');
    const text = h(
      'p',
      h('strong', some),
      ` will be permanently deleted from ${name}. Messages delivered to a consumer in the meantime are skipped.`,
    );
    if (!(await confirm({ title: `Delete ${some}?`, text, action: `Delete ${some}` }))) return false;
    return said(() => act(items, { action: 'delete' }, 'deleted'));
  }

  /** @param {any[]} items */
  async function move(items) {
    const title = `Move ${plural(items.length, 'message')}`;
    let moved = false;
    await open(title, (close) => [
      form({
        id: 'move-chosen',
        submit: title,
        cancel: close,
        fields: [
          another(page, vhost, name, { hint: 'Each message is removed from this queue after the destination has confirmed it.' }),
          counting(page),
        ],
        send: async ({ to, counted }) => {
          await exists(page, vhost, to);
          const what = { action: 'move', exchange: '', routing_key: to, add_count_header: Boolean(counted) };
          moved = await act(items, what, `moved to ${to}`);
          close();
        },
      }),
    ]);
    return moved;
  }

  /** Redrives each message to the queue that last dead-lettered it. @param {any[]} items */
  async function home(items) {
    /** @type {Map<string, any[]>} */
    const homes = new Map();
    for (const item of items) {
      const queue = deaths(item)[0]?.queue;
      if (typeof queue === 'string') homes.set(queue, [...(homes.get(queue) ?? []), item]);
    }
    const going = [...homes.values()].flat().length;
    if (going === 0) {
      toast('None of the selected messages was dead-lettered, so they have no source queue.', 'bad');
      return false;
    }
    const text = [
      [...homes].map(([queue, some]) => h('p', h('strong', plural(some.length, 'message')), ` to ${queue}`)),
      going < items.length && h('p', `${plural(items.length - going, 'message')} without a source queue will stay here.`),
    ];
    if (!(await confirm({ title: 'Redrive to the source queues?', text, action: `Redrive ${plural(going, 'message')}` }))) return false;
    return said(async () => {
      let all = true;
      for (const [queue, some] of homes) {
        await exists(page, vhost, queue);
        all = (await act(some, { action: 'move', exchange: '', routing_key: queue }, `redriven to ${queue}`)) && all;
      }
      return all;
    });
  }

  return {
    /** @type {import('./table.js').Action[]} */
    actions: [
      { label: 'Move…', run: move, allowed: () => mayPublish(page, vhost) },
      { label: 'Redrive…', run: home, allowed: () => mayPublish(page, vhost) },
      { label: 'Delete…', danger: true, run: remove },
    ],
    /** Deletes a message after its edited copy has been published. @param {any} item */
    replaced: (item) => act([item], { action: 'delete' }, 'replaced'),
  };
}
