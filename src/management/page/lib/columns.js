// The groups of a table's columns, and the dialog that shows and hides columns.
import { open } from './dialog.js';
import { h } from './dom.js';

/** @import { Column } from './table.js' */

/** Groups adjacent columns that have the same `group`. @template Row @param {Column<Row>[]} columns @returns {[string, Column<Row>[]][]} */
export function groups(columns) {
  /** @type {[string, Column<Row>[]][]} */
  const found = [];
  for (const column of columns) {
    const group = column.group ?? '';
    if (found.length > 0 && found[found.length - 1][0] === group) found[found.length - 1][1].push(column);
    else found.push([group, [column]]);
  }
  return found;
}

/**
 * @template Row @param {Column<Row>[]} columns
 * @param {(column: Column<Row>) => boolean} isShown
 * @param {(column: Column<Row>) => (event: Event) => void} toggle returns the handler of a column's checkbox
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
