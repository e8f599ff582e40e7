// The table and form for the bindings to a queue or exchange, or from an exchange.
import { path } from './api.js';
import { act, confirm } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { argument } from './format.js';
import { args, empty, link, to } from './components.js';
import { table } from './table.js';

/**
 * Create it once per visit. `show` takes the API's list of bindings.
 * @param {import('./page.js').Page} page
 * @param {{ vhost: string, name: string, kind: 'queue' | 'exchange', end: 'destination' | 'source' }} target the object that the page shows,
 *   and its end of the bindings
 */
export function bindings(page, { vhost, name, kind, end }) {
  const incoming = end === 'destination';
  /** @param {BindingRow} row */
  const remove = async (row) => {
    const source = row.source || 'amq.default';
    const text = `Messages with the routing key “${row.routing_key}” will no longer be routed from ${source} to ${row.destination}. Queued messages are not affected.`;
    if (!(await confirm({ title: 'Unbind', text, action: 'Unbind' }))) return;
    const letter = row.destination_type === 'queue' ? 'q' : 'e';
    await act(
      () => page.api.delete(path`bindings/${vhost}/e/${row.source}/${letter}/${row.destination}/${String(row.properties_key)}`),
      'Binding removed.',
    );
    page.refresh();
  };
  /** @param {BindingRow} row */
  const otherEnd = (row) => {
    const [type, at] = incoming ? ['exchange', row.source] : [row.destination_type, row.destination];
    return at === '' ? '(Default exchange binding)' : link(type === 'queue' ? to.queue(vhost, at) : to.exchange(vhost, at), at);
  };
  const list = table(page, {
    id: `bindings-${end}`,
    label: 'bindings',
    key: (/** @type {BindingRow} */ row) => JSON.stringify([row.source, row.destination_type, row.destination, row.properties_key]),
    columns: [
      { id: incoming ? 'source' : 'destination', label: incoming ? 'From' : 'To', show: otherEnd },
      ...(incoming ? [] : [{ id: 'destination_type', label: 'Type' }]),
      { id: 'routing_key', label: 'Routing key', show: (row) => h('code', row.routing_key) },
      { id: 'arguments', label: 'Arguments', value: (row) => argument(row.arguments), show: (row) => args(row.arguments) },
      {
        id: 'properties_key',
        label: '',
        fixed: false,
        value: () => '',
        title: 'Unbind',
        show: (row) =>
          row.source !== '' &&
          page.may('read', vhost, row.source) &&
          page.may('write', vhost, row.destination) &&
          h('button', { 'data-testid': 'unbind', onclick: () => remove(row) }, 'Unbind'),
      },
    ],
    empty: empty('No bindings.'),
  });
  const add = form({
    id: `bind-${end}`,
    submit: 'Bind',
    fields: [
      ...(incoming
        ? []
        : [
            /** @type {import('./form.js').Field} */ ({
              name: 'type',
              label: 'To',
              kind: 'select',
              options: [
                ['q', 'Queue'],
                ['e', 'Exchange'],
              ],
            }),
          ]),
      {
        name: 'other',
        label: incoming ? 'From exchange' : 'Name',
        required: true,
        suggest: async (text) =>
          (
            await page.api.get(path`${incoming ? 'exchanges' : 'queues'}/${vhost}`, { page: 1, page_size: 20, name: text, columns: 'name' })
          ).items.map((/** @type {QueueRow | ExchangeRow} */ one) => one.name),
      },
      { name: 'routing_key', label: 'Routing key' },
      { name: 'arguments', label: 'Arguments', kind: 'arguments' },
    ],
    send: async ({ type = kind === 'queue' ? 'q' : 'e', other: typed, routing_key, arguments: declaredArguments }) => {
      const [source, destination] = incoming ? [typed, name] : [name, typed];
      await page.api
        .post(path`bindings/${vhost}/e/${source}/${type}/${destination}`, { routing_key, arguments: declaredArguments })
        .catch(async (error) => {
          if (error.status !== 404) throw error;
          // The broker does not say which end is missing.
          const sourceExists = await page.api.get(path`exchanges/${vhost}/${source}`).then(
            () => true,
            (failure) => (failure.status === 404 ? false : Promise.reject(error)),
          );
          const missing = sourceExists ? `${type === 'q' ? 'Queue' : 'Exchange'} ${destination}` : `Exchange ${source}`;
          throw new Error(`${missing} does not exist in virtual host ${vhost}. Check the name, or declare it first.`);
        });
      page.refresh();
      return 'Binding added.';
    },
  });
  /** @param {BindingRow[]} rows */
  const show = (rows) => [
    list.show(rows),
    page.may('read', vhost, incoming ? undefined : name) &&
      page.may('write', vhost, incoming ? name : undefined) &&
      h(
        'details',
        { class: 'more', 'data-testid': `add-binding-${end}` },
        h('summary', incoming ? 'Add binding to this ' + kind : 'Add binding from this exchange'),
        add,
      ),
  ];
  return { show };
}
