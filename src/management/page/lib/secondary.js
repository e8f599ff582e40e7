// Secondary requests: data that a page can be shown without. A slow or failed one does not hold back the rest of the page.
import { ApiError } from './api.js';
import { h } from './dom.js';

/** A page waits this long for a secondary request, so that it usually appears in one piece, ms. */
const GRACE = 700;

/**
 * @typedef {object} Entry
 * @property {number} round The refresh that started the latest request.
 * @property {Promise<unknown> | null} waiting Set while the request runs. Resolves when it ends or its grace period does.
 * @property {any} [value]
 * @property {Error} [error]
 */

/**
 * Tracks the secondary requests of one visit. Each runs at most once per refresh, and never twice at the same time.
 * @param {AbortSignal} leaving
 * @param {() => void} redraw called when a request ends after its grace period
 */
export function secondaryRequests(leaving, redraw) {
  /** @type {Map<string, Entry>} */
  const entries = new Map();
  /** The entries that the latest drawing of the page used. @type {Map<string, Entry>} */
  const used = new Map();
  let round = 0;

  /** @param {Entry} entry @param {() => Promise<unknown>} load */
  function start(entry, load) {
    let late = false;
    entry.round = round;
    entry.waiting = new Promise((resolve) => {
      const timer = setTimeout(() => resolve((late = true)), GRACE);
      load()
        .then(
          (value) => Object.assign(entry, { value, error: undefined }),
          (error) => {
            if (!(error instanceof ApiError) && !leaving.aborted) console.error(error);
            Object.assign(entry, { value: undefined, error });
          },
        )
        .then(() => {
          clearTimeout(timer);
          entry.waiting = null;
          resolve(undefined);
          if (late) redraw();
        });
    });
  }

  return {
    /** @type {import('./page.js').Page['secondary']} */
    async read(name, load) {
      const entry = entries.get(name) ?? { round: -1, waiting: null };
      entries.set(name, entry);
      used.set(name, entry);
      if (!entry.waiting && entry.round < round) start(entry, load);
      await entry.waiting;
      return entry.value;
    },
    /** Makes every request due again. */
    expire: () => void (round += 1),
    /** Call it before each drawing of the page. */
    begin: () => used.clear(),
    /** Names of the requests that are still running. */
    pending: () => [...used].filter(([, entry]) => entry.waiting).map(([name]) => name),
    /** One sentence for each distinct error, with the data that it affects. */
    failures: () =>
      [...Map.groupBy(used, ([, entry]) => entry.error?.message)]
        .filter(([message]) => message !== undefined)
        .map(([message, failed]) => `Could not load ${failed.map(([name]) => name).join(', ')}: ${message}`),
  };
}

/** Stands in for content whose secondary request is still running or has failed. */
export const notLoaded = () => h('p', { class: 'hint', 'data-testid': 'not-loaded' }, 'Not loaded yet.');
