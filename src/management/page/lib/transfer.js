// Message transfers. A temporary shovel moves the messages that are in a queue now, and then deletes itself.
import { path } from './api.js';
import { act } from './dialog.js';
import { h } from './dom.js';
import { number, plural } from './format.js';
import { badge, meter } from './components.js';

/** The refresh interval while a transfer runs, ms. */
const POLL_INTERVAL = 1000;

/**
 * The checkbox that adds a move counter header to each message.
 * @param {import('./page.js').Page} page
 * @returns {import('./form.js').Field}
 */
export const moveCounterField = (page) => ({
  name: 'counted',
  label: 'Add a move counter',
  kind: 'check',
  when: () => page.leveret,
  hint: 'Increments the x-moved-count header of each moved message.',
});

/**
 * The shovel settings that all transfers share. The caller adds the destination.
 * @param {string} vhost
 * @param {string} name the source queue
 */
export function shovelDefaults(vhost, name) {
  const uri = `amqp:///${encodeURIComponent(vhost)}`;
  return { 'src-uri': uri, 'dest-uri': uri, 'src-queue': name, 'src-delete-after': 'queue-length', 'src-predeclared': true };
}

/**
 * Create it once per visit, and call `poll` on each refresh.
 * @param {import('./page.js').Page} page
 * @param {string} vhost
 * @param {string} shovel the shovel's name
 */
export function trackTransfer(page, vhost, shovel) {
  let [ran, timer, summary] = [false, 0, ''];
  const at = () => path`parameters/shovel/${vhost}/${shovel}`;

  /** @param {Record<string, unknown>} value */
  async function start(value) {
    // Otherwise the shovel would declare a destination queue that does not exist.
    if (value['dest-queue']) value = { ...value, 'dest-predeclared': true };
    await page.api.put(at(), { component: 'shovel', vhost, name: shovel, value });
    [ran, summary] = [true, ''];
    page.refresh();
  }

  /** Returns a summary of the finished transfer. Only Leveret reports one, and only after the shovel is deleted. */
  async function loadSummary() {
    if (summary || !ran || !page.leveret) return summary;
    const ended = await page.secondary('shovel result', () => page.api.maybe(path`leveret/shovels/${vhost}`));
    /** @type {EndedShovel | undefined} */
    const last = ended?.find((/** @type {EndedShovel} */ one) => one.name === shovel);
    if (last)
      summary = `${plural(last.forwarded, 'message')} sent${last.skipped > 0 ? `; ${number(last.skipped)} left in the queue` : ''}.`;
    return summary;
  }

  async function stop() {
    await page.api.delete(at());
    ran = false;
    page.refresh();
  }

  /**
   * Returns the transfer's status. `running` is true while the shovel exists, and `ran` stays true after it has finished. `summary` then
   * describes the result, if the broker reports it.
   */
  async function poll() {
    if (!page.user.can('policymaker'))
      return { running: false, ran: false, summary, shown: /** @type {import('./dom.js').Child} */ (false) };
    const [shovels, rows] = await Promise.all([
      page.api.get(path`parameters/shovel/${vhost}`),
      page.user.can('monitoring') ? page.secondary('shovel status', () => page.api.get(path`shovels/${vhost}`)) : [],
    ]);
    const found = shovels.find((/** @type {ParameterRow} */ one) => one.name === shovel);
    if (!found) return { running: false, ran, summary: await loadSummary(), shown: false };
    ran = true;
    clearTimeout(timer);
    timer = setTimeout(() => page.leaving.aborted || page.refresh(), POLL_INTERVAL);
    const row = rows?.find((/** @type {ShovelRow} */ one) => one.name === shovel);
    return { running: true, ran, summary: '', shown: progressPanel(found.value, row, stop) };
  }

  return {
    start,
    poll,
    /** Whether a transfer was started during this visit. */
    wasStarted: () => ran,
    /** Tracks a shovel that the broker created. @param {string} name */
    follow: (name) => {
      [shovel, ran, summary] = [name, true, ''];
      page.refresh();
    },
  };
}

/**
 * @param {Record<string, any>} value what defines the shovel
 * @param {ShovelRow | undefined} row its status, which only some users may read
 * @param {() => Promise<void>} stop
 */
function progressPanel(value, row, stop) {
  const { forwarded = 0, remaining = 0, examined: scanned = forwarded } = row ?? {};
  const all = scanned + /** @type {number} */ (remaining);
  const filtered = value.filter !== undefined;
  return h(
    'div',
    { class: 'attention fine', role: 'status', 'data-testid': 'progress' },
    row?.state === 'terminated'
      ? h('p', badge('failed', 'bad'), `${row.reason}. Retrying automatically.`)
      : h(
          'p',
          h('strong', `Sending messages to ${value['dest-queue'] ?? value['dest-exchange'] ?? 'their source queues'}.`),
          row?.state === 'running' &&
            (filtered
              ? ` ${number(scanned)} of ${number(all)} scanned, ${number(forwarded)} sent.`
              : ` ${number(forwarded)} of ${number(all)} sent.`),
        ),
    row?.state === 'running' && meter(scanned, all, '', 'good', 'Messages sent'),
    h(
      'div',
      { class: 'buttons' },
      h('button', { 'data-testid': 'stop', onclick: () => act(stop, 'Stopped. The remaining messages stay in this queue.') }, 'Stop'),
    ),
  );
}
