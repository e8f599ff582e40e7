// Federation: the status of links, and the definitions of upstreams.
import { path } from '../lib/api.js';
import { act, confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { ACK_MODES, URI_HINT, createParameter, masked, withoutEmpty } from '../lib/endpoints.js';
import { form } from '../lib/form.js';
import { plural, text } from '../lib/format.js';
import { args, badge, empty, facts, link, section, to } from '../lib/components.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @typedef {import('../lib/form.js').Field} Field */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [
    { label: 'Federation Status', href: '#/federation', group: 'Admin', order: 44, tag: 'monitoring' },
    { label: 'Federation Upstreams', href: '#/federation-upstreams', group: 'Admin', order: 46, tag: 'policymaker' },
  ],
  routes: { '#/federation': status, '#/federation-upstreams': upstreams, '#/federation-upstreams/:vhost/:name': upstreamPage },
};

const COMPONENT = 'federation-upstream';
const DELETE_WARNING =
  'Deleting an upstream removes its links. After a few seconds, the queues that its exchange links declared at the upstream are deleted ' +
  'too, with any messages in them.';

/** The tone of each link state. Any other state is a failure. @type {Record<string, import('../lib/components.js').Tone>} */
const TONES = { running: 'good', starting: 'warn' };

/** @param {string} vhost @param {string} name */
const address = (vhost, name) => `#/${path`federation-upstreams/${vhost}/${name}`}`;

/** @param {string} vhost @param {string} name */
const parameterPath = (vhost, name) => path`parameters/${COMPONENT}/${vhost}/${name}`;

/** A link's state, with the reason why it failed or a warning. @param {FederationLinkRow} row */
function stateOf(row) {
  const problem = row.error || row.warning;
  return [badge(row.status, TONES[row.status] ?? 'bad'), problem && h('p', { class: 'failure' }, text(problem))];
}

/** The name of the exchange or queue that a link federates. @param {FederationLinkRow} row */
const downstreamName = (row) => row.exchange ?? row.queue ?? '';

/** Explains how to start the links to an upstream. @param {string} name */
const policyHint = (name) => ['To start its links, add a ', link('#/policies', 'policy'), ` that sets federation-upstream to ${name}.`];

/** @param {Page} page */
function status(page) {
  const may = page.user.can('policymaker');
  /** @param {FederationLinkRow} row */
  const restart = async (row) => {
    await act(
      () => page.api.delete(path`federation-links/vhost/${row.vhost}/${row.id}/${row.node}/restart`),
      `Restarting the link to ${row.upstream}.`,
    );
    page.refresh();
  };
  const list = table(page, {
    id: 'federation-links',
    label: 'links',
    key: (/** @type {FederationLinkRow} */ row) => `${row.node}/${row.vhost}/${row.id}`,
    columns: [
      { id: 'vhost', label: 'Virtual host', hidden: page.vhosts.length < 2 || page.vhost !== '' },
      { id: 'upstream', label: 'Upstream', show: (row) => (may ? link(address(row.vhost, row.upstream), row.upstream) : row.upstream) },
      { id: 'uri', label: 'URI', value: (row) => masked(row.uri) },
      { id: 'type', label: 'Type' },
      {
        id: 'downstream',
        label: 'Exchange or queue',
        value: downstreamName,
        show: (row) => link((row.type === 'queue' ? to.queue : to.exchange)(row.vhost, downstreamName(row)), downstreamName(row)),
      },
      { id: 'source', label: 'Name at the upstream', value: (row) => row.upstream_exchange ?? row.upstream_queue },
      { id: 'node', label: 'Node', hidden: true },
      { id: 'status', label: 'State', show: stateOf },
      { id: 'forwarded', label: 'Forwarded', group: 'Messages', number: true, hidden: !page.leveret },
      {
        id: 'lag',
        label: 'Lag',
        group: 'Messages',
        title: 'Messages that are waiting at the upstream or are in flight',
        number: true,
        hidden: !page.leveret,
      },
      { id: 'consumer_tag', label: 'Consumer tag', hidden: true },
      { id: 'error', label: 'Error', value: (row) => text(row.error), hidden: true },
      { id: 'id', label: 'ID', hidden: true },
      { id: 'timestamp', label: 'Last changed', title: 'Time of the last state change, on the node’s clock', hidden: true },
      {
        id: 'restart',
        label: '',
        title: 'Restart',
        fixed: false,
        value: () => '',
        show: (row) => may && h('button', { 'data-testid': 'restart', onclick: () => restart(row) }, 'Restart'),
      },
    ],
    empty: empty(
      'There are no federation links.',
      h('p', { class: 'hint' }, 'A link starts when a policy applies an upstream to an exchange or queue.'),
      may && h('p', link('#/federation-upstreams', 'Add an upstream')),
    ),
  });
  return async () => {
    const rows = await page.api.maybe(page.within('federation-links'));
    return [
      h('h1', 'Federation Status'),
      rows ? list.show(rows) : empty('Federation status is unavailable: the rabbitmq_federation_management plugin is not enabled.'),
    ];
  };
}

/** @param {Page} page */
function upstreams(page) {
  /** @param {ParameterRow[]} chosen */
  const remove = async (chosen) => {
    const action = `Delete ${plural(chosen.length, 'upstream')}`;
    const message = [h('p', chosen.map((row) => row.name).join(', ')), h('p', DELETE_WARNING)];
    if (!(await confirm({ title: `${action}?`, text: message, action }))) return false;
    return act(async () => {
      for (const { vhost, name } of chosen) await page.api.delete(parameterPath(vhost, name));
    }, 'Upstreams deleted.');
  };
  const list = table(page, {
    id: 'federation-upstreams',
    label: 'upstreams',
    columns: [
      { id: 'vhost', label: 'Virtual host', hidden: page.vhosts.length < 2 || page.vhost !== '' },
      { id: 'name', label: 'Name', show: (row) => link(address(row.vhost, row.name), row.name) },
      { id: 'uri', label: 'URI', value: (row) => masked(row.value.uri) },
      { id: 'value.ack-mode', label: 'Ack mode' },
      { id: 'value.prefetch-count', label: 'Prefetch count', number: true, hidden: true },
      { id: 'value.reconnect-delay', label: 'Reconnect delay', number: true, hidden: true },
      { id: 'value.trust-user-id', label: 'Trust user ID', hidden: true },
      { id: 'value.exchange', label: 'Exchange', sparse: true },
      { id: 'value.max-hops', label: 'Max hops', number: true, sparse: true },
      { id: 'value.expires', label: 'Expires', number: true, sparse: true },
      { id: 'value.message-ttl', label: 'Message TTL', number: true, sparse: true },
      { id: 'value.queue-type', label: 'Queue type', sparse: true },
      { id: 'value.queue', label: 'Queue', sparse: true },
      { id: 'value.consumer-tag', label: 'Consumer tag', hidden: true },
    ],
    actions: [{ label: 'Delete', danger: true, run: remove }],
    empty: empty(
      'There are no upstreams.',
      h('p', { class: 'hint' }, 'An upstream is a broker or virtual host from which federated exchanges and queues receive messages.'),
    ),
  });
  const add = addForm(page);
  return async () => [
    h('h1', 'Federation Upstreams'),
    list.show(await page.api.get(page.within(`parameters/${COMPONENT}`))),
    section('add-upstream', 'Add a new upstream', add, { open: false }),
  ];
}

/** An optional number field. @param {string} name @param {string} label @param {number} min @param {string} hint @returns {Field} */
const numberField = (name, label, min, hint) => ({
  name,
  label,
  kind: 'number',
  hint,
  check: (value) => (value !== '' && value < min ? `${label} must be at least ${min}.` : undefined),
});

/** @param {Page} page */
const addForm = (page) =>
  form({
    id: 'add-upstream',
    submit: 'Add upstream',
    fields: [
      { name: 'vhost', label: 'Virtual host', kind: 'select', options: page.vhosts, value: page.vhost || page.vhosts[0] },
      { name: 'name', label: 'Name', required: true },
      { name: 'uri', label: 'URI', required: true, hint: URI_HINT },
      numberField('prefetch-count', 'Prefetch count', 0, 'Maximum number of unacknowledged messages on a link.'),
      numberField('reconnect-delay', 'Reconnect delay', 0, 'In seconds.'),
      { name: 'ack-mode', label: 'Acknowledgement mode', kind: 'select', options: ACK_MODES },
      { name: 'trust-user-id', label: 'Trust user ID', kind: 'check', hint: 'Keeps the user-id property of messages from the upstream.' },
      { name: 'exchange', label: 'Upstream exchange', hint: 'For federated exchanges. Leave empty to use the federated exchange’s name.' },
      numberField('max-hops', 'Max hops', 1, 'For federated exchanges: how many links a message can cross. The default is 1.'),
      numberField('expires', 'Expires', 1, 'For federated exchanges: how long an unused link queue is kept, in milliseconds.'),
      numberField(
        'message-ttl',
        'Message TTL',
        0,
        'For federated exchanges: how long a message can wait at the upstream, in milliseconds.',
      ),
      {
        name: 'queue-type',
        label: 'Queue type',
        kind: 'select',
        options: [
          ['', 'Default'],
          ['classic', 'Classic'],
          ['quorum', 'Quorum'],
        ],
        hint: 'For federated exchanges: the type of the queue at the upstream.',
      },
      { name: 'queue', label: 'Upstream queue', hint: 'For federated queues. Leave empty to use the federated queue’s name.' },
      { name: 'consumer-tag', label: 'Consumer tag', hint: 'For federated queues: the tag of the link’s consumer at the upstream.' },
    ],
    send: async ({ vhost, name, ...typed }) => {
      await createParameter(page, 'Upstream', { component: COMPONENT, vhost, name, value: withoutEmpty(typed) });
      page.refresh();
      return ['Upstream ', link(address(vhost, name), name), ' added. ', policyHint(name)];
    },
  });

/** @param {Page} page */
function upstreamPage(page) {
  const { vhost, name } = page.params;
  const at = parameterPath(vhost, name);
  const remove = async () => {
    if (
      (await confirm({ title: `Delete ${name}?`, text: DELETE_WARNING, action: 'Delete upstream' })) &&
      (await act(() => page.api.delete(at), `Upstream ${name} deleted.`))
    )
      page.go('#/federation-upstreams');
  };
  return async () => {
    const { uri, ...settings } = (await page.api.get(at)).value;
    return [
      h('p', { class: 'crumbs' }, link('#/federation-upstreams', 'Federation Upstreams'), page.vhosts.length > 1 && ` › ${vhost}`),
      h('h1', name),
      section('upstream-details', 'Details', [
        facts([
          ['URI', masked(uri)],
          ['Settings', args(settings)],
        ]),
        h('p', { class: 'hint' }, policyHint(name)),
      ]),
      section(
        'upstream-delete',
        'Delete',
        [
          h('p', DELETE_WARNING),
          h(
            'div',
            { class: 'buttons' },
            h('button', { class: 'danger', 'data-testid': 'delete', onclick: () => act(remove) }, 'Delete upstream'),
          ),
        ],
        { open: false },
      ),
    ];
  };
}
