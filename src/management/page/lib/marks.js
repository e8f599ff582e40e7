// Cluster events, which all charts show as vertical lines.

/**
 * @typedef {{ at: number, kind: string, what: string }} Mark `at` is in ms since 1970; `kind` is `node`, `alarm`, `leader` or `policy`
 */

/** Events are polled at most once in this many ms, because charts render more often. */
const FRESH = 5000;
const KEPT_MAX = 2000;

/**
 * Loads events in the background and passes them to `onEvents`.
 * @param {import('./page.js').Page} page
 * @param {(marks: Mark[]) => void} tell
 * @returns {() => void} polls for new events
 */
export function happened(page, tell) {
  let asked = 0;
  let next = '';
  /** @type {Mark[]} */
  let marks = [];

  async function read() {
    const answer = page.leveret ? await page.api.maybe('leveret/events', { after: next }) : null;
    if (answer) {
      next = answer.next;
      const found = answer.items.map((/** @type {any} */ one) => ({ at: one.time, kind: one.kind, what: `${one.about}: ${one.what}` }));
      // A restarted node repeats the events that it received from its peers.
      const known = new Set(marks.map((one) => JSON.stringify(one)));
      const fresh = found.filter((/** @type {Mark} */ one) => !known.has(JSON.stringify(one)));
      marks = [...marks, ...fresh].slice(-KEPT_MAX);
    } else {
      // Other brokers report only the uptime of each node.
      const nodes = await page.api.get('nodes', { columns: 'name,uptime' });
      marks = nodes
        .filter((/** @type {any} */ node) => node.uptime > 0)
        .map((/** @type {any} */ node) => ({ at: Date.now() - node.uptime, kind: 'node', what: `${node.name}: started` }));
    }
    tell(marks);
  }

  return () => {
    if (!page.user.can('monitoring') || Date.now() - asked < FRESH) return;
    asked = Date.now();
    // Charts work without events, so errors are ignored.
    read().catch(() => {});
  };
}
