// Charts that the user has pinned to the overview. `store.js` keeps the pins, and the data comes from each object's own API path.
import { recall, remember } from './store.js';

/**
 * @typedef {{ label: string, path: string, counted?: boolean, title?: string }} Metric a path in the API response, without `_details`
 * @typedef {import('./chart.js').ChartSubject & { id: string, title: string, figures: Metric[] }} Pin
 */

/** More pins would make the overview slow. */
export const PINS_MAX = 12;

/** @returns {Pin[]} */
export const pins = () => recall('pins', []);

/** @param {Pin} a @param {Pin} b */
const same = (a, b) => a.at === b.at && a.id === b.id;

/** @param {Pin} one */
export const isPinned = (one) => pins().some((other) => same(one, other));

/** Pins or unpins a chart. Above `PINS_MAX`, the oldest pin is dropped. @param {Pin} one */
export const pin = (one) =>
  remember('pins', isPinned(one) ? pins().filter((other) => !same(one, other)) : [...pins(), one].slice(-PINS_MAX));
