// Virtual hosts: the list, and one virtual host with its permissions, limits and settings.
import { path } from '../lib/api.js';
import { charts, counterSeries } from '../lib/chart.js';
import { act, confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { bytes, countOf, number, plural, rate, storedMessages } from '../lib/format.js';
import { describeLimits, limitsForm } from '../lib/limits.js';
import { badge, facts, link, section } from '../lib/components.js';
import { knownTotals, loadOutage, loadVhost } from '../lib/outage.js';
import { permissionsEditor } from '../lib/permissions.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @typedef {import('../lib/form.js').Field} Field */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Virtual Hosts', href: '#/vhosts', group: 'Admin', order: 20, tag: 'administrator', key: 'v' }],
  routes: { '#/vhosts': list, '#/vhosts/:name': vhostPage },
};

/** @type {[string, string][]} */
const TYPES = [
  ['classic', 'Classic'],
  ['quorum', 'Quorum'],
  ['stream', 'Stream'],
];

/** @param {string} name */
const address = (name) => `#/${path`vhosts/${name}`}`;

/** The reachable nodes on which the virtual host is not running. @param {VhostRow} vhost */
const stoppedNodes = (vhost) =>
  Object.entries(vhost.cluster_state ?? {})
    .filter(([, state]) => state !== 'running' && state !== 'nodedown')
    .map(([node]) => node);

/** @param {VhostRow} vhost */
const stateOf = (vhost) =>
  stoppedNodes(vhost).length === 0 ? badge('running') : badge('stopped', 'bad', `Not running on ${stoppedNodes(vhost).join(', ')}`);

/** Older brokers have no default queue type. @param {VhostRow} vhost */
const typeOf = (vhost) => (vhost.default_queue_type === 'undefined' ? '' : (vhost.default_queue_type ?? ''));

/** @param {VhostRow} vhost @returns {string[]} */
const tagsOf = (vhost) => vhost.tags ?? [];

/** The settings fields for a new or existing virtual host. @param {VhostRow} [vhost] @returns {Field[]} */
const settings = (vhost) => [
  { name: 'description', label: 'Description', value: vhost?.description },
  { name: 'tags', label: 'Tags', value: vhost && tagsOf(vhost).join(', '), hint: 'Free-form tags, separated by commas.' },
  {
    name: 'default_queue_type',
    label: 'Default queue type',
    kind: 'select',
    options: vhost && typeOf(vhost) ? TYPES : [['', 'Broker default'], ...TYPES],
    value: vhost && typeOf(vhost),
    hint: 'Applies to queues that are declared without a type.',
  },
];

/** @param {import('../lib/form.js').Values} values */
const toRequestBody = ({ description, tags, default_queue_type: type }) => ({
  description,
  tags: tags.replaceAll(' ', ''),
  ...(type ? { default_queue_type: type } : {}),
});

/** @param {Page} page */
function list(page) {
  /** @type {import('../lib/outage.js').Outage | null} */
  let outage = null;
  /** @type {Map<string, string[]>} */
  let users = new Map();
  /** @param {VhostRow} vhost */
  const usersOf = (vhost) => users.get(vhost.name) ?? [];
  const vhosts = table(page, {
    id: 'vhosts',
    label: 'virtual hosts',
    path: () => 'vhosts',
    prepare: (vhost) => knownTotals(vhost, outage),
    key: (/** @type {VhostRow} */ vhost) => vhost.name,
    columns: [
      { id: 'name', label: 'Name', show: (vhost) => link(address(vhost.name), vhost.name) },
      {
        id: 'users',
        label: 'Users',
        fixed: false,
        value: (vhost) => usersOf(vhost).join(', '),
        show: (vhost) => {
          const all = usersOf(vhost);
          if (all.length === 0) return badge('No users', 'warn', 'No user can connect to this virtual host until you set a permission.');
          return all.length > 3 ? `${all.slice(0, 3).join(', ')} and ${number(all.length - 3)} more` : all.join(', ');
        },
      },
      { id: 'cluster_state', label: 'State', fixed: false, value: (vhost) => stoppedNodes(vhost).join(', ') || 'running', show: stateOf },
      { id: 'default_queue_type', label: 'Default queue type', value: typeOf },
      { id: 'description', label: 'Description', hidden: true },
      { id: 'tags', label: 'Tags', value: (vhost) => tagsOf(vhost).join(', '), hidden: true },
      { id: 'tracing', label: 'Tracing', hidden: true, value: (vhost) => (vhost.tracing ? 'yes' : 'no') },
      { id: 'messages_ready', label: 'Ready', group: 'Messages', number: true },
      { id: 'messages_unacknowledged', label: 'Unacked', group: 'Messages', number: true },
      { id: 'messages', label: 'Total', group: 'Messages', number: true },
      { id: 'recv_oct_details.rate', label: 'From client', group: 'Network', number: true, format: byteRate, hidden: true },
      { id: 'send_oct_details.rate', label: 'To client', group: 'Network', number: true, format: byteRate, hidden: true },
      { id: 'message_stats.publish_details.rate', label: 'Publish', group: 'Message rates', number: true, format: rate },
      { id: 'message_stats.deliver_get_details.rate', label: 'Deliver / get', group: 'Message rates', number: true, format: rate },
    ],
  });
  const add = form({
    id: 'add-vhost',
    submit: 'Add virtual host',
    fields: [{ name: 'name', label: 'Name', required: true }, ...settings()],
    send: async ({ name, ...values }) => {
      if (page.vhosts.includes(name)) throw new Error(`Virtual host ${name} already exists.`);
      await page.api.put(path`vhosts/${name}`, toRequestBody(values));
      page.go(address(name));
      return `Virtual host ${name} added.`;
    },
  });
  return async () => {
    outage = await loadOutage(page);
    users = new Map();
    for (const { user, vhost } of await page.api.get('permissions')) users.set(vhost, [...(users.get(vhost) ?? []), user]);
    return [h('h1', 'Virtual Hosts'), await vhosts.load(), section('add-vhost', 'Add a new virtual host', add, { open: false })];
  };
}

/** @param {unknown} value bytes per second */
const byteRate = (value) => (typeof value === 'number' ? `${bytes(value)}/s` : '–');

const RATES = counterSeries('publish', 'confirm', 'deliver', 'deliver_no_ack', 'ack', 'redeliver', 'get', 'get_no_ack');

/** @param {Page} page */
function vhostPage(page) {
  const { name } = page.params;
  const at = path`vhosts/${name}`;
  const chart = charts(page, 'basic', { name, at, href: `#/${at}` });
  const permissions = permissionsEditor(page, { vhost: name });
  const topics = permissionsEditor(page, { vhost: name, topics: true });
  /** @type {HTMLElement | undefined} */
  let update;
  /** @type {HTMLElement | undefined} */
  let limit;

  /** @param {boolean} on */
  const trace = async (on) => {
    const text = 'Every published or delivered message will be copied to the exchange amq.rabbitmq.trace. This reduces throughput.';
    if (on && !(await confirm({ title: `Trace ${name}?`, text, action: 'Start tracing' }))) return;
    // Send the current settings too, because some brokers clear the fields that a PUT omits.
    const vhost = await page.api.get(at);
    await page.api.put(at, {
      ...toRequestBody({ ...vhost, default_queue_type: typeOf(vhost), tags: tagsOf(vhost).join(',') }),
      tracing: on,
    });
    page.refresh();
  };
  /** @param {boolean} on */
  const protect = async (on) => {
    const where = `${at}/deletion/protection`;
    await (on ? page.api.post(where) : page.api.delete(where));
    page.refresh();
  };
  const remove = async () => {
    const [vhost, queues] = await Promise.all([
      loadVhost(page, at),
      page.api.get(path`queues/${name}`, { page: 1, page_size: 1, columns: 'name' }),
    ]);
    const text = [
      h(
        'p',
        h('strong', plural(queues.total_count, 'queue'), queues.total_count > 0 && [' with ', countOf(storedMessages(vhost), 'message')]),
        ' will be deleted, along with all exchanges, bindings, policies and permissions of this virtual host.',
      ),
      h('p', 'Its connections will be closed.'),
    ];
    const type = queues.total_count > 0 ? name : undefined;
    if (
      (await confirm({ title: `Delete ${name}?`, text, action: 'Delete virtual host', type })) &&
      (await act(() => page.api.delete(at), `Virtual host ${name} deleted.`))
    )
      page.go('#/vhosts');
  };

  return async () => {
    const [vhost, set, rows, topicRows] = await Promise.all([
      loadVhost(page, at, chart.query('lengths', 'msg_rates')),
      page.api.get(path`vhost-limits/${name}`),
      page.api.get(`${at}/permissions`),
      page.api.get(`${at}/topic-permissions`),
    ]);
    const values = set[0]?.value;
    const stats = vhost.message_stats ?? {};
    const isProtected = vhost.protected_from_deletion;
    update ??= updateForm(page, vhost);
    limit ??= limitsForm(page, 'vhost', name, values);
    return [
      h('p', { class: 'crumbs' }, link('#/vhosts', 'Virtual Hosts')),
      h('div', { class: 'title' }, h('h1', name), stateOf(vhost), vhost.tracing && badge('tracing', 'warn'), chart.selector()),
      h('div', { class: 'charts' }, chart.lengths(vhost), chart.rates(stats, RATES)),
      section(
        'vhost-details',
        'Details',
        facts([
          ['Description', vhost.description],
          ['Tags', tagsOf(vhost).join(', ')],
          ['Default queue type', typeOf(vhost)],
          ['Limits', describeLimits('vhost', values) || 'None'],
          [
            'Tracing',
            [
              vhost.tracing ? 'on ' : 'off ',
              h('button', { 'data-testid': 'tracing', onclick: () => act(() => trace(!vhost.tracing)) }, vhost.tracing ? 'Stop' : 'Start'),
            ],
          ],
          [
            'Protected from deletion',
            isProtected !== undefined && [
              isProtected ? 'yes ' : 'no ',
              h(
                'button',
                { 'data-testid': 'protect', onclick: () => act(() => protect(!isProtected)) },
                isProtected ? 'Remove protection' : 'Protect',
              ),
            ],
          ],
        ]),
      ),
      section('vhost-permissions', 'Permissions', permissions.show(rows), { count: rows.length }),
      section('vhost-topic-permissions', 'Topic permissions', topics.show(topicRows), {
        count: topicRows.length,
        open: topicRows.length > 0,
      }),
      section('vhost-limits', 'Limits', limit, { open: false }),
      section('vhost-update', 'Update this virtual host', update, { open: false }),
      section(
        'vhost-delete',
        'Delete this virtual host',
        h(
          'div',
          { class: 'buttons' },
          h(
            'button',
            { class: 'danger', disabled: isProtected, 'data-testid': 'delete', onclick: () => act(remove) },
            'Delete virtual host',
          ),
          isProtected &&
            h('p', { class: 'hint' }, 'This virtual host is protected from deletion. Remove the protection under Details first.'),
        ),
        { open: false },
      ),
    ];
  };
}

/** @param {Page} page @param {VhostRow} vhost */
const updateForm = (page, vhost) =>
  form({
    id: 'update-vhost',
    submit: 'Update virtual host',
    keep: true,
    fields: settings(vhost),
    send: async (values) => {
      await page.api.put(path`vhosts/${vhost.name}`, toRequestBody(values));
      page.refresh();
      return `Virtual host ${vhost.name} updated.`;
    },
  });
