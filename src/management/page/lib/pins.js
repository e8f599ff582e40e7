// Charts that the reader wants on the overview. What they show is read from the object's own path; that this is kept is told in
// `store.js`.
import { recall, remember } from './store.js';

/**
 * @typedef {{ label: string, path: string, counted?: boolean, title?: string }} Figure a path in the API's answer, without `_details`
 * @typedef {import('./chart.js').About & { id: string, title: string, figures: Figure[] }} Pin
 */

/** More would make the overview slow. */
export const PINS_MAX = 12;

/** @returns {Pin[]} */
export const pins = () => recall('pins', []);

/** @param {Pin} a @param {Pin} b */
const same = (a, b) => a.at === b.at && a.id === b.id;

/** @param {Pin} one */
export const isPinned = (one) => pins().some((other) => same(one, other));

/** Pins it, or takes it off; of too many the oldest goes. @param {Pin} one */
export const pin = (one) =>
  remember('pins', isPinned(one) ? pins().filter((other) => !same(one, other)) : [...pins(), one].slice(-PINS_MAX));
