// What happened while the samples of a chart were taken: it stands in all charts as lines.

/**
 * @typedef {{ at: number, kind: string, what: string }} Mark ms since 1970; `node`, `alarm`, `leader` or `policy`
 */

/** Charts are drawn more often than this, ms. */
const FRESH = 5000;
const KEPT_MAX = 2000;

/**
 * Reads in the background what happened, and tells it.
 * @param {import('./page.js').Page} page
 * @param {(marks: Mark[]) => void} tell
 * @returns {() => void} asks what is new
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
      // A node that has started tells again what it heard from others.
      const known = new Set(marks.map((one) => JSON.stringify(one)));
      const fresh = found.filter((/** @type {Mark} */ one) => !known.has(JSON.stringify(one)));
      marks = [...marks, ...fresh].slice(-KEPT_MAX);
    } else {
      // Other brokers tell only since when they run.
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
    // Charts are there without it.
    read().catch(() => {});
  };
}
