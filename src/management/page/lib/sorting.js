// Sorting and searching of table rows in the browser.
import { text } from './format.js';

/** Natural order: “q9” sorts before “q10”. */
const collator = new Intl.Collator(undefined, { numeric: true });

/** @param {unknown} a @param {unknown} b Missing values sort first, as in the API. */
export const compare = (a, b) =>
  typeof a === 'string' && typeof b === 'string'
    ? collator.compare(a, b)
    : Number(a ?? 0) - Number(b ?? 0) || text(a).localeCompare(text(b));

/** @param {string} pattern @param {boolean} regex @returns {((text: string) => boolean) | null} */
export function matcher(pattern, regex) {
  if (pattern === '') return null;
  if (!regex) return (value) => value.toLowerCase().includes(pattern.toLowerCase());
  try {
    const compiled = new RegExp(pattern, 'i');
    return (value) => compiled.test(value);
  } catch {
    return () => false;
  }
}
