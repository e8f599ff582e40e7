// Exchanges: the list, and one exchange with its bindings, a publish form and a routing test.
import { path } from '../lib/api.js';
import { bindings } from '../lib/bindings.js';
import { charts } from '../lib/chart.js';
import { act, actEach, confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { number, plural, rate } from '../lib/format.js';
import { publishForm } from '../lib/message.js';
import { args, badge, facts, link, section, to } from '../lib/components.js';
import { traceRoute } from '../lib/routing.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Exchanges', href: '#/exchanges', order: 30, key: 'e' }],
  routes: { '#/exchanges': list, '#/exchanges/:vhost/:name': exchangePage },
};

const DEFAULT = '(AMQP default)';

/** The exchange fields that search conditions can use. */
const FIELDS = {
  name: 'name',
  vhost: 'vhost',
  type: 'type',
  policy: 'policy',
  durable: 'durable',
  incoming: 'message_stats.publish_in_details.rate',
  outgoing: 'message_stats.publish_out_details.rate',
};

/** Whether the broker declares this exchange itself. Such exchanges cannot be deleted. @param {string} name */
const predeclared = (name) => name === '' || name.startsWith('amq.');

/** @param {ExchangeRow} exchange */
const features = (exchange) => [
  exchange.durable && badge('D', '', 'durable'),
  exchange.auto_delete && badge('AD', '', 'auto-delete'),
  exchange.internal && badge('I', '', 'internal: accepts messages only from other exchanges'),
  Object.entries(exchange.arguments ?? {}).map(([key, value]) =>
    badge(key === 'alternate-exchange' ? 'AE' : 'Args', '', `${key}: ${JSON.stringify(value)}`),
  ),
];

/** @param {Page} page */
function list(page) {
  /** @param {ExchangeRow[]} rows */
  const remove = async (rows) => {
    const deletable = rows.filter(({ name }) => !predeclared(name));
    const what = plural(deletable.length, 'exchange');
    const busy = deletable.filter((row) => row.message_stats?.publish_in_details?.rate > 0);
    const text = [
      deletable.length < rows.length && h('p', 'Predeclared exchanges cannot be deleted and are skipped.'),
      h(
        'p',
        deletable
          .slice(0, 8)
          .map(({ name }) => name)
          .join(', ') + (deletable.length > 8 ? ` and ${number(deletable.length - 8)} more` : ''),
      ),
      h('p', 'Their bindings will be deleted, and publishing to them will fail. Queued messages are not affected.'),
      busy.length > 0 && h('p', h('strong', `Clients are publishing to ${number(busy.length)} of them right now.`)),
    ];
    if (deletable.length === 0 || !(await confirm({ title: `Delete ${what}?`, text, action: `Delete ${what}` }))) return false;
    return actEach(
      deletable,
      (row) => page.api.delete(path`exchanges/${row.vhost}/${row.name}`),
      (count) => `${count} deleted.`,
    );
  };
  const exchanges = table(page, {
    id: 'exchanges',
    label: 'exchanges',
    path: () => page.within('exchanges'),
    fields: FIELDS,
    columns: [
      { id: 'vhost', label: 'Virtual host', hidden: page.vhosts.length < 2 || page.vhost !== '' },
      { id: 'name', label: 'Name', show: (/** @type {ExchangeRow} */ { vhost, name }) => link(to.exchange(vhost, name), name || DEFAULT) },
      { id: 'type', label: 'Type' },
      { id: 'arguments', label: 'Features', fixed: false, value: (row) => JSON.stringify(row.arguments), show: features },
      { id: 'policy', label: 'Policy', show: ({ vhost, policy }) => policy && link(to.policy(vhost, policy), policy) },
      { id: 'message_stats.publish_in_details.rate', label: 'Rate in', group: 'Message rates', number: true, format: rate },
      { id: 'message_stats.publish_out_details.rate', label: 'Rate out', group: 'Message rates', number: true, format: rate },
    ],
    actions: [{ label: 'Delete', danger: true, run: remove, allowed: ({ vhost, name }) => page.may('configure', vhost, name) }],
  });
  const add = addExchangeForm(page);
  return async () => [
    h('h1', 'Exchanges'),
    await exchanges.load(),
    page.vhosts.some((vhost) => page.may('configure', vhost)) && section('add-exchange', 'Add a new exchange', add, { open: false }),
  ];
}

/**
 * Known arguments, each with the exchange type that it applies to. '' means all types.
 * @type {[string, import('../lib/form.js').Argument][]}
 */
const ARGUMENTS = [
  ['', { key: 'alternate-exchange', label: 'Alternate exchange', help: 'receives messages that match no binding' }],
  [
    'x-delayed-message',
    { key: 'x-delayed-type', label: 'Delayed type', value: 'direct', help: 'exchange type used for routing after the delay' },
  ],
  ['x-consistent-hash', { key: 'hash-header', label: 'Hash header', help: 'header to hash instead of the routing key' }],
  [
    'x-consistent-hash',
    { key: 'hash-property', label: 'Hash property', value: 'message_id', help: 'property to hash instead of the routing key' },
  ],
  [
    'x-recent-history',
    {
      key: 'x-recent-history-length',
      label: 'History length',
      type: 'number',
      value: '20',
      help: 'number of recent messages sent to a new binding',
    },
  ],
  ['x-message-deduplication', { key: 'x-cache-size', label: 'Cache size', type: 'number', value: '10000', help: 'keys to remember' }],
  ['x-message-deduplication', { key: 'x-cache-ttl', label: 'Cache TTL', type: 'number', help: 'lifetime of a key, in milliseconds' }],
];

/** @param {Page} page */
function addExchangeForm(page) {
  const types = (page.overview.exchange_types ?? []).map((/** @type {any} */ one) => one.name);
  /** @type {[string, string][]} */
  const no = [
    ['false', 'No'],
    ['true', 'Yes'],
  ];
  return form({
    id: 'add-exchange',
    submit: 'Add exchange',
    fields: [
      { name: 'vhost', label: 'Virtual host', kind: 'select', options: page.vhosts, value: page.vhost || page.vhosts[0] },
      {
        name: 'name',
        label: 'Name',
        required: true,
        check: (name) =>
          new TextEncoder().encode(name).length > 255
            ? 'The name must be at most 255 bytes long.'
            : predeclared(name)
              ? 'Names that start with “amq.” are reserved.'
              : undefined,
      },
      {
        name: 'type',
        label: 'Type',
        kind: 'select',
        value: 'direct',
        options: types.length > 0 ? types : ['direct', 'fanout', 'headers', 'topic'],
      },
      {
        name: 'durable',
        label: 'Durability',
        kind: 'select',
        options: [
          ['true', 'Durable'],
          ['false', 'Transient'],
        ],
      },
      {
        name: 'auto_delete',
        label: 'Auto delete',
        kind: 'select',
        options: no,
        hint: 'Deletes the exchange when its last binding is removed.',
      },
      {
        name: 'internal',
        label: 'Internal',
        kind: 'select',
        options: no,
        hint: 'An internal exchange accepts messages only from other exchanges.',
      },
      {
        name: 'arguments',
        label: 'Arguments',
        kind: 'arguments',
        hints: ({ type }) => ARGUMENTS.filter(([of]) => of === '' || of === type).map(([, argument]) => argument),
      },
    ],
    send: async ({ vhost, name, type, durable, auto_delete, internal, arguments: declaredArguments }) => {
      await page.api.put(path`exchanges/${vhost}/${name}`, {
        type,
        durable: durable === 'true',
        auto_delete: auto_delete === 'true',
        internal: internal === 'true',
        arguments: declaredArguments,
      });
      page.refresh();
      return ['Exchange ', link(to.exchange(vhost, name), name), ' added. Next, bind a queue to it.'];
    },
  });
}

/** @param {Page} page */
function exchangePage(page) {
  const { vhost } = page.params;
  const name = page.params.name === 'amq.default' ? '' : page.params.name;
  const at = path`exchanges/${vhost}/${page.params.name}`;
  const chart = charts(page, 'basic');
  const incoming = bindings(page, { vhost, name, kind: 'exchange', end: 'destination' });
  const outgoing = bindings(page, { vhost, name, kind: 'exchange', end: 'source' });
  const publish = publishForm(page, { vhost, exchange: page.params.name });
  const routing = routingTest(page, vhost, name);

  const remove = async () => {
    const [exchange, outbound, inbound] = await Promise.all([
      page.api.get(at),
      page.api.get(`${at}/bindings/source`),
      page.api.get(`${at}/bindings/destination`),
    ]);
    const now = exchange.message_stats?.publish_in_details?.rate;
    const text = [
      h('p', h('strong', plural(outbound.length + inbound.length, 'binding')), ' will also be deleted. Queued messages are not affected.'),
      h(
        'p',
        now > 0 ? h('strong', `Clients are publishing to this exchange at ${rate(now)}. `) : 'This exchange is idle. ',
        'Publishing to it will fail.',
      ),
    ];
    if (
      (await confirm({ title: `Delete ${name}?`, text, action: 'Delete exchange', type: now > 0 ? name : undefined })) &&
      (await act(() => page.api.delete(at), `Exchange ${name} deleted.`))
    )
      page.go('#/exchanges');
  };

  return async () => {
    // Skip the bindings of the default exchange. Every queue is bound to it, so the list is uninformative and may be long.
    const [exchange, outbound, inbound] = await Promise.all([
      page.api.get(at, chart.query('msg_rates')),
      name && page.api.get(`${at}/bindings/source`),
      name && page.api.get(`${at}/bindings/destination`),
    ]);
    const stats = exchange.message_stats ?? {};
    return [
      h('p', { class: 'crumbs' }, link('#/exchanges', 'Exchanges'), page.vhosts.length > 1 && ` › ${vhost}`),
      h('div', { class: 'title' }, h('h1', name || DEFAULT), badge(exchange.type), chart.selector()),
      h(
        'div',
        { class: 'charts' },
        chart.rates(stats, [
          ['publish_in', 'Publish (in)', 'Messages published to this exchange'],
          ['publish_out', 'Publish (out)', 'Messages routed by this exchange, counted once per destination queue'],
        ]),
      ),
      section(
        'exchange-details',
        'Details',
        facts([
          ['Type', exchange.type],
          ['Features', features(exchange)],
          ['Arguments', args(exchange.arguments)],
          ['Policy', exchange.policy && link(to.policy(vhost, exchange.policy), exchange.policy)],
          [
            'Messages delayed',
            exchange.messages_delayed !== undefined && link(to.queue(vhost, `amq.delayed.${name}`), number(exchange.messages_delayed)),
          ],
          ['Virtual host', vhost],
        ]),
      ),
      name === ''
        ? section(
            'exchange-default',
            'Bindings',
            h(
              'p',
              'Every queue is implicitly bound to the default exchange, with its name as the routing key. ' +
                'The default exchange cannot be bound, unbound or deleted.',
            ),
          )
        : [
            section('exchange-source', 'Bindings from this exchange', outgoing.show(outbound), { count: outbound.length }),
            section('exchange-destination', 'Bindings to this exchange', incoming.show(inbound), { open: false, count: inbound.length }),
          ],
      section('exchange-routing', 'Test routing', routing.show(), { open: false }),
      page.may('write', vhost, name) &&
        section(
          'exchange-publish',
          'Publish message',
          exchange.internal ? h('p', 'This exchange is internal. Clients cannot publish to it directly.') : publish,
          { open: false },
        ),
      !predeclared(name) &&
        page.may('configure', vhost, name) &&
        section(
          'exchange-delete',
          'Delete this exchange',
          h(
            'div',
            { class: 'buttons' },
            h('button', { class: 'danger', 'data-testid': 'delete', onclick: () => act(remove) }, 'Delete exchange'),
          ),
          { open: false },
        ),
    ];
  };
}

/** The maximum number of non-matching bindings to show. */
const MAX_MISSES = 50;

/** The routing test. It is a dry run and publishes nothing. @param {Page} page @param {string} vhost @param {string} name */
function routingTest(page, vhost, name) {
  /** @type {Awaited<ReturnType<typeof traceRoute>> | null} */
  let found = null;

  /** Finds an exchange or queue by its exact name. @param {string} list @param {string} of @param {string} [columns] */
  const find = async (list, of, columns) => {
    const pattern = `^${of.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&')}$`;
    const { items } = await page.api.get(path`${list}/${vhost}`, { page: 1, page_size: 100, use_regex: true, name: pattern, columns });
    // The API matches patterns case-insensitively.
    return items.find((/** @type {ExchangeRow} */ one) => one.name === of);
  };

  /** @param {string} of the exchange @param {string[]} keys */
  async function read(of, keys) {
    if (of === '') {
      const queues = await Promise.all(keys.filter(Boolean).map((key) => find('queues', key, 'name')));
      const binding = { source: '', destination_type: 'queue', arguments: {} };
      return {
        type: 'direct',
        bindings: queues.filter(Boolean).map((queue) => ({ ...binding, destination: queue.name, routing_key: queue.name })),
      };
    }
    const exchange = await find('exchanges', of);
    if (!exchange) return null;
    // The argument takes precedence over the policy, and only policymakers can read the policy.
    const policy =
      exchange.policy && page.user.can('policymaker') ? await page.api.get(path`policies/${vhost}/${exchange.policy}`) : undefined;
    const alternate = exchange.arguments?.['alternate-exchange'] ?? policy?.definition['alternate-exchange'];
    return { ...exchange, alternate, bindings: await page.api.get(path`exchanges/${vhost}/${of}/bindings/source`) };
  }

  const testForm = form({
    id: 'route',
    submit: 'Test routing',
    keep: true,
    fields: [
      { name: 'key', label: 'Routing key', hint: 'Shows where a message would be routed. Nothing is published.' },
      { name: 'headers', label: 'Headers', kind: 'arguments' },
    ],
    send: async ({ key, headers }) => {
      const keys = [key, ...[headers.CC, headers.BCC].flat().filter((one) => typeof one === 'string')];
      found = await traceRoute(name, { key, headers }, (of) => read(of, keys));
      page.refresh();
    },
  });

  /** @param {string} type @param {string} at */
  const linkTo = (type, at) => link(type === 'queue' ? to.queue(vhost, at) : to.exchange(vhost, at), at || DEFAULT);

  /** @param {import('../lib/routing.js').BindingResult} verdict @param {number} at */
  const line = ({ binding, matches, reason }, at) =>
    h(
      'li',
      { key: at },
      matches === true ? badge('match', 'good') : matches ? badge('possible match', 'warn') : badge('no match'),
      h(
        'div',
        `${binding.destination_type} `,
        linkTo(binding.destination_type, binding.destination),
        binding.routing_key && [' with key ', h('code', binding.routing_key)],
        `: ${reason}`,
      ),
    );

  /** @param {import('../lib/routing.js').Step} step */
  const renderStep = ({ name: of, type, results, alternate }) => {
    const matched = results.filter(({ matches }) => matches);
    const missed = results.filter(({ matches }) => !matches);
    return h(
      'div',
      { key: of, class: 'message', 'data-testid': 'step' },
      type === 'missing'
        ? h('p', h('strong', of), ' does not exist, so the message is dropped.')
        : h('p', 'Exchange ', h('strong', linkTo('exchange', of)), ` (${type}):`, matched.length === 0 && ' no binding matches.'),
      h(
        'ul',
        { class: 'findings' },
        matched.map(line),
        missed.slice(0, MAX_MISSES).map((one, at) => line(one, matched.length + at)),
      ),
      missed.length > MAX_MISSES &&
        h(
          'p',
          { class: 'hint' },
          `${plural(missed.length - MAX_MISSES, 'more binding')} ${missed.length - MAX_MISSES === 1 ? 'does' : 'do'} not match.`,
        ),
      alternate !== undefined && h('p', 'The message is passed to the alternate exchange ', linkTo('exchange', alternate), '.'),
    );
  };

  const result = () => {
    if (!found) return null;
    const { steps, queues } = found;
    const queueLinks = [...queues].map(([queue, isCertain], at) => [at > 0 && ', ', linkTo('queue', queue), !isCertain && ' (possibly)']);
    return [
      h(
        'p',
        { 'data-testid': 'route' },
        queues.size > 0
          ? [badge('routed', 'good'), ` The message is routed to ${plural(queues.size, 'queue')}: `, queueLinks]
          : [
              badge('unroutable', 'bad'),
              ' The message reaches no queue. It is dropped, or returned to the publisher if the mandatory flag is set.',
            ],
      ),
      steps.map(renderStep),
    ];
  };
  return { show: () => [testForm, result()] };
}
