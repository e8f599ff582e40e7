// The column groups of a table.

/** @typedef {import('./table.js').Column} Column */

/** Groups adjacent columns that have the same `group`. @param {Column[]} columns @returns {[string, Column[]][]} */
export function groups(columns) {
  /** @type {[string, Column[]][]} */
  const found = [];
  for (const column of columns) {
    const group = column.group ?? '';
    if (found.length > 0 && found[found.length - 1][0] === group) found[found.length - 1][1].push(column);
    else found.push([group, [column]]);
  }
  return found;
}
