// CSV export of a table.
import { date, text } from './format.js';
import { download } from './components.js';

/** @import { Column } from './table.js' */

/** Without a byte order mark, Excel does not read the file as UTF-8. */
const BOM = '\uFEFF';

/** Quotes a CSV field, and escapes values that a spreadsheet would evaluate as a formula. @param {string} value */
const quoted = (value) => {
  const safe = /^[=+\-@\t\r]/.test(value) && Number.isNaN(Number(value)) ? `'${value}` : value;
  return /[",\r\n]/.test(safe) ? `"${safe.replaceAll('"', '""')}"` : safe;
};

/** @param {Column<never>} column @param {unknown} value */
function cell(column, value) {
  const moment = (column.time || column.format === date) && value ? new Date(/** @type {string | number} */ (value)) : null;
  return moment && !Number.isNaN(moment.getTime()) ? moment.toISOString() : text(value);
}

/**
 * @template Row @param {string} name @param {Column<Row>[]} columns @param {Row[]} rows
 * @param {(column: Column<Row>, row: Row) => unknown} valueOf
 */
export function exportCsv(name, columns, rows, valueOf) {
  // Columns without a label hold buttons.
  const data = columns.filter((column) => column.label);
  const lines = [data.map((column) => column.label), ...rows.map((row) => data.map((column) => cell(column, valueOf(column, row))))];
  download(`${name}.csv`, BOM + lines.map((line) => line.map(quoted).join(',')).join('\r\n'), 'text/csv;charset=utf-8');
}
