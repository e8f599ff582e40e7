// Cluster events, which all charts show as vertical lines.

/**
 * @typedef {{ at: number, kind: string, what: string }} ChartEvent `at` is in ms since 1970; `kind` is `node`, `alarm`, `leader` or `policy`
 */

/** Events are polled at most once in this many ms, because charts render more often. */
const POLL_INTERVAL = 5000;
const MAX_EVENTS = 2000;

/**
 * Loads events in the background and passes them to `onEvents`.
 * @param {import('./page.js').Page} page
 * @param {(marks: ChartEvent[]) => void} onEvents
 * @returns {() => void} polls for new events
 */
export function eventPoller(page, onEvents) {
  let lastPoll = 0;
  let next = '';
  /** @type {ChartEvent[]} */
  let events = [];

  async function read() {
    /** @type {EventPage | null} */
    const response = page.leveret ? await page.api.maybe('leveret/events', { after: next }) : null;
    if (response) {
      next = response.next;
      const found = response.items.map((one) => ({ at: one.time, kind: one.kind, what: `${one.about}: ${one.what}` }));
      // A restarted node repeats the events that it received from its peers.
      const known = new Set(events.map((one) => JSON.stringify(one)));
      const fresh = found.filter((one) => !known.has(JSON.stringify(one)));
      events = [...events, ...fresh].slice(-MAX_EVENTS);
    } else {
      // Other brokers report only the uptime of each node.
      const nodes = await page.api.get('nodes', { columns: 'name,uptime' });
      events = nodes
        .filter((/** @type {NodeRow} */ node) => node.uptime > 0)
        .map((/** @type {NodeRow} */ node) => ({ at: Date.now() - node.uptime, kind: 'node', what: `${node.name}: started` }));
    }
    onEvents(events);
  }

  return () => {
    if (!page.user.can('monitoring') || Date.now() - lastPoll < POLL_INTERVAL) return;
    lastPoll = Date.now();
    // Charts work without events, so errors are ignored.
    read().catch(() => {});
  };
}
