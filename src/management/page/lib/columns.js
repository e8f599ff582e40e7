// The groups of a table's columns, and the dialog that shows and hides columns.
import { open } from './dialog.js';
import { h } from './dom.js';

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

/**
 * @param {Column[]} columns
 * @param {(column: Column) => boolean} isShown
 * @param {(column: Column) => (event: Event) => void} toggle returns the handler of a column's checkbox
 */
export function openColumnChooser(columns, isShown, toggle) {
  open('Columns', (close) => [
    h(
      'div',
      { class: 'choices' },
      groups(columns).map(([group, members]) =>
        h(
          'fieldset',
          { key: group },
          h('legend', group || 'Columns'),
          members.map((column) =>
            h(
              'label',
              { key: column.id },
              h('input', { type: 'checkbox', checked: isShown(column), onchange: toggle(column) }),
              ' ',
              column.label || column.title,
            ),
          ),
        ),
      ),
    ),
    h('div', { class: 'buttons' }, h('button', { class: 'primary', onclick: close }, 'Done')),
  ]);
}
