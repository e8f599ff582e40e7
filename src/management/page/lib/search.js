// The parts of a table's search that depend on its columns.
import { h, textOf } from './dom.js';
import { pick, text } from './format.js';

/** @typedef {import('./table.js').Column} Column */

/**
 * Whether a cell's value, or the text that it shows, matches.
 * @param {Column} column
 * @param {any} row
 * @param {(text: string) => boolean} matches
 */
export function cellMatches(column, row, matches) {
  const value = column.value ? column.value(row) : pick(row, column.id);
  return matches(text(value)) || matches(textOf(column.show ? column.show(row) : column.format?.(value)));
}

/**
 * In a paginated list, the broker matches plain words against names only. This offers the same words as conditions on the other columns.
 * @param {string} pattern
 * @param {Column[]} columns the columns that are shown
 * @param {import('./filter.js').Fields} fields
 * @param {(pattern: string) => void} search
 */
export function otherColumnSearches(pattern, columns, fields, search) {
  const words = pattern.split(/\s+/).filter(Boolean);
  const buttons = columns.flatMap((column) => {
    const field = Object.keys(fields).find((name) => fields[name] === column.id);
    // A condition applies to the API's value, which differs from a computed one.
    if (!field || field === 'name' || column.number || column.value) return [];
    const onclick = () => search(words.map((word) => `${field}~${word}`).join(' '));
    return [h('button', { key: field, class: 'quiet', onclick }, column.label)];
  });
  return (
    buttons.length > 0 && h('p', { 'data-testid': 'other-columns' }, 'This search covers names only. Search another column: ', buttons)
  );
}
