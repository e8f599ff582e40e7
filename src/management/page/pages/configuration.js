// A node's effective configuration, with the source of each value.
import { h } from '../lib/dom.js';
import { plural } from '../lib/format.js';
import { badge, empty } from '../lib/components.js';
import { recall, remember } from '../lib/store.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [
    {
      label: 'Configuration',
      href: '#/configuration',
      group: 'Cluster',
      order: 60,
      tag: 'administrator',
      leveret: true,
      path: () => 'leveret/configuration',
    },
  ],
  routes: { '#/configuration': configuration },
};

/** Labels for the API's `source` values. @type {Record<string, string>} */
const SOURCES = { default: 'default', file: 'file', environment: 'environment', option: 'command line', command: 'command' };

/** @param {ConfigurationRow} key */
const source = (key) => [SOURCES[key.source] ?? key.source, key.place].filter(Boolean).join(': ');

/** @param {ConfigurationRow} key */
const awaitsRestart = (key) => key.after_restart !== null && key.after_restart !== undefined;

/** @param {Page} page */
function configuration(page) {
  const nodes = [...new Set((page.overview.listeners ?? []).map((one) => one.node))];
  const node = page.query.get('node') ?? '';
  let configuredOnly = recall('configuration.configuredOnly', true);
  const keys = table(page, {
    id: 'configuration',
    label: 'keys',
    key: (/** @type {ConfigurationRow} */ key) => key.key,
    columns: [
      { id: 'key', label: 'Key', show: (key) => h('code', { title: key.about || undefined }, key.key) },
      {
        id: 'value',
        label: 'Value',
        show: (key) => [
          h('code', key.value),
          ' ',
          awaitsRestart(key) &&
            badge(
              `${key.after_restart || 'empty'} after a restart`,
              'warn',
              'The configuration was reloaded, but this key takes effect only after a restart.',
            ),
          key.without_effect && badge('no effect', 'warn', key.without_effect),
        ],
      },
      { id: 'source', label: 'Source', value: source },
      { id: 'default', label: 'Default', hidden: true, show: (key) => h('code', key.default) },
      { id: 'about', label: 'Description', hidden: true },
      { id: 'needs_restart', label: 'Applied on', hidden: true, value: (key) => (key.needs_restart ? 'restart' : 'reload (SIGHUP)') },
    ],
    empty: empty('All keys have their default values.', h('p', { class: 'hint' }, 'Select “Show defaults” to list them.')),
  });
  /** @param {Event} event */
  const toggleDefaults = (event) => {
    remember('configuration.configuredOnly', (configuredOnly = !(/** @type {HTMLInputElement} */ (event.target).checked)));
    page.refresh();
  };
  /** @param {Event} event */
  const selectNode = (event) =>
    page.go(`#/configuration?${new URLSearchParams({ node: /** @type {HTMLSelectElement} */ (event.target).value })}`);
  return async () => {
    const all = await page.api.get('leveret/configuration', { node });
    const waiting = all.filter(awaitsRestart).length;
    return [
      h(
        'div',
        { class: 'title' },
        h('h1', 'Configuration'),
        h(
          'label',
          { class: 'check' },
          h('input', { type: 'checkbox', checked: !configuredOnly, onchange: toggleDefaults, 'data-testid': 'all-keys' }),
          ' Show defaults',
        ),
        nodes.length > 1 &&
          h(
            'select',
            {
              class: 'range',
              'aria-label': 'Node',
              'data-testid': 'configuration-node',
              value: node || page.overview.node,
              onchange: selectNode,
            },
            nodes.map((name) => h('option', { key: name, value: name }, name)),
          ),
      ),
      waiting > 0 &&
        h(
          'div',
          { class: 'attention' },
          h(
            'p',
            h('strong', `${plural(waiting, 'key')} will change when the node restarts.`),
            ' The configuration file was reloaded after the node started.',
          ),
        ),
      keys.show(configuredOnly ? all.filter((/** @type {ConfigurationRow} */ key) => key.source !== 'default' || awaitsRestart(key)) : all),
    ];
  };
}
